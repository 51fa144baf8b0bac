"""Tests for the HTML report."""

import re
import xml.etree.ElementTree as ET
from pathlib import Path

import pytest
from click.testing import CliRunner

from sim.__main__ import main
from sim.cluster.event_log import EventLog, MessageEvent, OperationEvent, ProcessEvent
from sim.faults import AnyFault, Kill, Partition
from sim.harness.registry import RunReport
from sim.runner.recording import Recording, write_recording
from sim.runner.report import selection
from sim.runner.report.document import render_report
from sim.runner.report.events import last_events
from sim.runner.report.selection import select_events


def make_event_log() -> EventLog:
    found = EventLog()
    for number in range(3):
        found.record_process(0.0, f"n{number}", is_up=True)
    found.record_message(
        MessageEvent(1.0, 1.25, "n0", "n1", "gossip", 120, "n2 suspect, says <n0>")
    )
    found.record_message(MessageEvent(2.0, 2.5, "n1", "n2", "ping", 80, "", True))
    found.record_view(1.5, "n1", "n2", "suspect")
    found.record_operation(OperationEvent("n1", "export", "a&b", 1.0, 3.0, "NotFound: nothing"))
    found.record_process(1.2, "n2", is_up=False)
    return found


def make_report() -> RunReport:
    faults = [
        {"kind": "kill", "at_s": 1.2, "node": "n2"},
        None,
        {"kind": "partition", "at_s": 2.0, "island": ["n0"], "for_s": 9.0},
    ]
    return RunReport(
        "owner-death",
        7,
        3,
        digest="d1ge57",
        virtual_s=4.0,
        violations=["3.000 s: it broke <badly>"],
        faults={"kill": {"armed": 1, "bit": 1}},
        metrics={"stat s": 0.5},
        schedule=faults,
    )


@pytest.fixture(scope="module")
def html() -> str:
    return render_report(make_report(), make_event_log(), Path("run.json"))


@pytest.fixture(scope="module")
def shapes(html: str) -> dict[str, list[ET.Element]]:
    """Return the SVG elements grouped by their first CSS class."""
    svg = ET.fromstring(html[html.index("<svg") : html.index("</svg>") + len("</svg>")])
    found: dict[str, list[ET.Element]] = {}
    for shape in svg:
        found.setdefault(shape.attrib["class"].split()[0], []).append(shape)
    return found


def title(shape: ET.Element) -> str | None:
    return shape.findtext("title")


def test_message_line_spans_send_and_arrival(
    shapes: dict[str, list[ET.Element]],
) -> None:
    gossip, ping = shapes["m"]
    assert title(gossip) == "1.0000 s n0 → n1 gossip, 120 B: n2 suspect, says <n0>"
    start_x, start_y, end_x, end_y = map(float, re.findall(r"[\d.]+", gossip.attrib["d"]))
    assert (start_x, end_x) == (1000, 1250)
    assert start_y < end_y
    assert gossip.attrib["class"] == "m g"
    assert ping.attrib["class"] == "m g q"


def test_diagram_draws_every_event_type(
    shapes: dict[str, list[ET.Element]],
) -> None:
    assert [re.findall(r"H(\d+)", life.attrib["d"]) for life in shapes["life"]] == [
        ["4000"], ["4000"], ["1200"],
    ]  # fmt: skip
    assert [title(mark) for mark in shapes["mark"]] == ["1.200 s: kill n2"]
    (band,) = shapes["band"]
    assert (band.attrib["x"], band.attrib["width"]) == ("2000", "2000")  # Clipped to the run.
    assert title(band) == "2.000 s: partition n0, for_s=9.0"
    assert [title(view) for view in shapes["view"]] == ["1.500 s: n1 sees n2 suspect"]
    assert [title(verb) for verb in shapes["verb"]] == [
        "1.000–3.000 s export a&b on n1: NotFound: nothing"
    ]
    assert [title(wrong) for wrong in shapes["wrong"]] == ["3.000 s: it broke <badly>"]


def test_initial_view_starts_at_first_fault(html: str) -> None:
    assert 'data-from="1.2000"' in html


def test_report_lists_events_before_violation(html: str) -> None:
    table = html[html.index("Last 10 events before the violation") :].partition("</table>")[0]
    assert re.findall(r"<td>(.+?)</td><td>(.+?)</td>", table)[-6:] == [
        ("1.2000 s", "fault: kill n2"),
        ("1.2000 s", "n2 exited"),
        ("1.2500 s", "n0 → n1 gossip, 120 B: n2 suspect, says &lt;n0&gt;"),
        ("1.5000 s", "n1 sees n2 suspect"),
        ("2.0000 s", "fault: partition n0, for_s=9.0"),
        ("3.0000 s", "export a&amp;b on n1: NotFound: nothing"),
    ]


def test_last_events_keeps_most_recent() -> None:
    crowded = EventLog(processes=[ProcessEvent(float(second), "n0", True) for second in range(100)])
    events = last_events(crowded, [], until_s=50.0, count=3)
    assert [at_s for at_s, _ in events] == [48.0, 49.0, 50.0]


def test_report_includes_commands_violation_and_metrics(html: str) -> None:
    for text in (
        "python -m sim replay run.json",
        "python -m sim shrink run.json",
        "it broke &lt;badly&gt;",
        "d1ge57",
        "<td>stat s</td>",
    ):
        assert text in html


def test_report_is_self_contained(html: str) -> None:
    assert not re.findall(r"https?://|@import|url\(|<link|src=", html)


def test_selection_prefers_non_routine_messages_near_violation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(selection, "MAX_MESSAGES", 3)
    crowded = EventLog(processes=[ProcessEvent(0.0, name, True) for name in ("n0", "n1")])
    for second in range(10):
        for kind, is_routine in (("gossip", False), ("ping", True)):
            sent = MessageEvent(second, second + 0.1, "n0", "n1", kind, 9, "", is_routine)
            crowded.record_message(sent)
    selected = select_events(crowded, [], [], focus_s=6.0)
    assert [(message.sent_s, message.kind) for message in selected.messages] == [
        (5, "gossip"), (6, "gossip"), (7, "gossip"),
    ]  # fmt: skip
    assert selected.omitted_messages == {"ping": 10, "gossip": 7}


def test_selection_prefers_nodes_in_faults_and_violations() -> None:
    crowd = EventLog(processes=[ProcessEvent(0.0, f"n{number}", True) for number in range(100)])
    faults: list[AnyFault] = [Kill(node="n70"), Partition(island=("n80",), for_s=1.0)]
    selected = select_events(crowd, faults, ["1.0 s: n90 is wrong"], focus_s=1.0)
    assert len(selected.nodes) == selection.MAX_NODES
    assert selected.nodes[-3:] == ["n70", "n80", "n90"]
    assert selected.omitted_nodes == 60


def test_report_command_writes_html(tmp_path: Path) -> None:
    file = tmp_path / "run.json"
    write_recording(
        Recording(scenario="owner-death", seed=3, nodes=3, faults=[Kill(node="n0")]), file
    )
    result = CliRunner().invoke(main, ["report", str(file)])
    assert result.exit_code == 0
    html = (tmp_path / "run.html").read_text()
    assert "kill n0" in html
    assert "n1 sees n0 suspect" in html
    assert len(html) < 2_000_000
    assert CliRunner().invoke(main, ["report", str(tmp_path / "none.json")]).exit_code == 2
