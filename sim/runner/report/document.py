"""Assemble the HTML report: violations, replay commands, diagram and summary tables."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from html import escape
from pathlib import Path

import msgspec

from sim.cluster.event_log import EventLog
from sim.faults import AnyFault
from sim.harness.registry import RunReport
from sim.runner.discovery import find_scenario
from sim.runner.recording import format_replay_command, format_shrink_command
from sim.runner.report.diagram import Diagram
from sim.runner.report.events import format_fault, last_events
from sim.runner.report.selection import DiagramSelection, select_events

_ASSETS_DIR = Path(__file__).parent
_TIMESTAMPED_VIOLATION_RE = re.compile(r"^(\d+\.\d+) s: (.*)$", re.DOTALL)
_ZOOM_PRESETS = (("10 s", 10.0), ("3 s", 3.0), ("1 s", 1.0), ("0.3 s", 0.3), ("0.1 s", 0.1))
_VIOLATION_LEAD_IN_S = 6.0
"""Time shown before the violation when no fault precedes it."""
_LAST_EVENT_COUNT = 30
_LEGEND = (
    ("g", "gossip", "gossip"),
    ("q", "gossip", "routine probes"),
    ("c", "control", "RPCs"),
    ("p", "piece", "pieces"),
    ("view", "suspect", "membership changes"),
)


def render_report(report: RunReport, event_log: EventLog, file: Path) -> str:
    """Return the HTML report for the run recorded in `file`."""
    faults = [fault for fault in _parse_schedule(report) if fault is not None]
    violations = [_split_timestamp(item, report.virtual_s) for item in report.violations]
    focus_s = violations[0][0] if violations else report.virtual_s
    selection = select_events(event_log, faults, report.violations, focus_s)
    diagram = Diagram(event_log, selection, faults, violations, report.virtual_s)
    title = f"{report.scenario}, seed {report.seed}, {report.nodes} nodes"
    parts = [
        "<!doctype html>",
        f'<html lang="en"><head><meta charset="utf-8"><title>{escape(title)}</title>',
        '<meta name="viewport" content="width=device-width">',
        f"<style>{(_ASSETS_DIR / 'page.css').read_text()}</style></head><body>",
        *_render_header(report, title, file),
        *_render_plot(diagram, report.virtual_s, focus_s, _initial_view_start_s(faults, focus_s)),
        *_render_omissions(selection),
        *_render_last_events(event_log, faults, violations, focus_s),
        '<div class="tables">',
        *_render_fault_tables(report, faults),
        *_render_message_table(event_log, selection),
        *_render_table("Metrics", ["metric", "value"], sorted(report.metrics.items())),
        "</div>",
        f"<script>{(_ASSETS_DIR / 'page.js').read_text()}</script></body></html>",
    ]
    return "\n".join(parts) + "\n"


def _parse_schedule(report: RunReport) -> list[AnyFault | None]:
    return msgspec.convert(report.schedule, list[AnyFault | None])


def _split_timestamp(violation: str, ended_s: float) -> tuple[float, str]:
    found = _TIMESTAMPED_VIOLATION_RE.match(violation)
    return (float(found[1]), found[2]) if found else (ended_s, violation)


def _initial_view_start_s(faults: list[AnyFault], focus_s: float) -> float:
    """Return the time of the first fault before the violation, where the diagram opens."""
    before = [fault.at_s for fault in faults if fault.at_s < focus_s]
    return min(before, default=max(0.0, focus_s - _VIOLATION_LEAD_IN_S))


def _render_header(report: RunReport, title: str, file: Path) -> Iterator[str]:
    yield f"<h1>{escape(title)}</h1>"
    yield f'<p class="soft">{escape(find_scenario(report.scenario).summary)}</p>'
    for violation in report.violations:
        yield f'<p class="verdict">{escape(violation)}</p>'
    if not report.violations:
        yield '<p class="held">all invariants held</p>'
    yield f"<pre>{escape(format_replay_command(file))}\n{escape(format_shrink_command(file))}</pre>"
    yield (
        f'<p class="soft">digest <code>{report.digest}</code> over {report.events} events in '
        f"{report.virtual_s:.3f} virtual seconds</p>"
    )


def _render_plot(diagram: Diagram, ended_s: float, focus_s: float, start_s: float) -> Iterator[str]:
    width_s = max(0.05, (focus_s - start_s) * 1.08)
    yield '<div class="bar">'
    yield '<button data-span="0">full run</button><span class="soft">last:</span>'
    yield from (f'<button data-span="{span}">{text}</button>' for text, span in _ZOOM_PRESETS)
    yield '<button data-by="0.5">+</button><button data-by="2">−</button>'
    for kind, color, text in _LEGEND:
        key = f'<span class="key" style="background: var(--{color})"></span>'
        yield f'<label><input type="checkbox" data-hides="{kind}" checked>{key}{text}</label>'
    yield "</div>"
    yield '<div class="diagram"><div class="names">'
    for name, row in diagram.rows.items():
        yield f'<span style="top: {row}px">{escape(name)}</span>'
    yield (
        f'</div><div class="plot" data-total="{ended_s:.4f}" data-focus="{focus_s:.4f}" '
        f'data-height="{diagram.height_px}" data-from="{start_s:.4f}" '
        f'data-width="{width_s:.4f}" style="--a: {start_s:.4f}; --w: {width_s:.4f}">'
    )
    yield (
        f'<svg style="height: {diagram.height_px}px" preserveAspectRatio="none" '
        f'viewBox="{start_s * 1000:.1f} 0 {width_s * 1000:.1f} {diagram.height_px}">'
    )
    yield from diagram.render_shapes()
    yield "</svg>"
    for label in diagram.labels():
        style = f"--t: {label.at_s:.4f}; --e: {label.end_s:.4f}; top: {label.y_px:.1f}px"
        yield f'<span class="{label.kind}" style="{style}">{escape(label.text)}</span>'
    yield '<div class="axis"></div></div></div>'
    yield '<p class="word"></p>'
    yield (
        '<p class="soft">Horizontal lines are nodes, with time running left to right. Diagonal '
        "lines are messages, drawn from send to delivery. Ticks above a node show it marking a "
        "member alive (green), suspect (amber) or dead (red). Bars below it are client operations. "
        "Hover for details, drag to pan, and zoom with Ctrl+scroll, Shift+scroll or a "
        "double-click.</p>"
    )


def _render_omissions(selection: DiagramSelection) -> Iterator[str]:
    messages = sum(selection.omitted_messages.values())
    if messages or selection.omitted_views or selection.omitted_nodes:
        yield (
            f'<p class="soft">Not shown: {selection.omitted_nodes} nodes, '
            f"{selection.omitted_views} membership changes and {messages} messages. Omitted "
            "messages involve hidden nodes, are routine, or are far from the violation. They are "
            "counted in the table below.</p>"
        )


def _render_last_events(
    event_log: EventLog,
    faults: list[AnyFault],
    violations: list[tuple[float, str]],
    focus_s: float,
) -> Iterator[str]:
    rows = [
        (f"{at_s:.4f} s", text)
        for at_s, text in last_events(event_log, faults, focus_s, _LAST_EVENT_COUNT)
    ]
    end = "violation" if violations else "end"
    yield from _render_table(f"Last {len(rows)} events before the {end}", ["time", "event"], rows)


def _render_fault_tables(report: RunReport, faults: list[AnyFault]) -> Iterator[str]:
    listed = [(f"{fault.at_s:.3f} s", format_fault(fault)) for fault in faults]
    yield from _render_table("Faults", ["injected at", "fault"], listed)
    counts = [(kind, item["armed"], item["bit"]) for kind, item in report.faults.items()]
    yield from _render_table("Faults by kind", ["kind", "injected", "took effect"], counts)


def _render_message_table(event_log: EventLog, selection: DiagramSelection) -> Iterator[str]:
    counts = Counter(message.kind for message in event_log.messages)
    sizes: Counter[str] = Counter()
    for message in event_log.messages:
        sizes[message.kind] += message.size
    rows = [
        (kind, count, selection.omitted_messages.get(kind, 0), sizes[kind])
        for kind, count in counts.most_common()
    ]
    yield from _render_table("Messages", ["kind", "delivered", "omitted", "bytes"], rows)


def _render_table(
    title: str, headers: list[str], rows: Iterable[tuple[str | float, ...]]
) -> Iterator[str]:
    filled = list(rows)
    if not filled:
        return
    yield f"<div><h2>{title}</h2><table><tr>"
    for head, value in zip(headers, filled[0], strict=True):
        yield "<th>" if isinstance(value, str) else '<th class="number">'
        yield f"{head}</th>"
    yield "</tr>"
    for row in filled:
        yield f"<tr>{''.join(map(_render_cell, row))}</tr>"
    yield "</table></div>"


def _render_cell(value: str | float) -> str:
    if isinstance(value, str):
        return f"<td>{escape(value)}</td>"
    return f'<td class="number">{value:,.10g}</td>'
