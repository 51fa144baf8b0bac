"""A chronicle says what happened in a run, and changes nothing in it."""

from __future__ import annotations

import pytest

from sim.cluster.event_log import EventLog, ProcessEvent, ViewEvent
from sim.harness.registry import RunReport, run_scenario
from sim.runner.discovery import find


@pytest.fixture(scope="module")
def told() -> tuple[RunReport, EventLog]:
    chronicle = EventLog()
    return run_scenario(find("owner-death"), seed=3, event_log=chronicle), chronicle


def test_a_run_that_is_told_of_is_the_run(told: tuple[RunReport, EventLog]) -> None:
    assert told[0].digest == run_scenario(find("owner-death"), seed=3).digest


def test_each_message_is_read(told: tuple[RunReport, EventLog]) -> None:
    kinds = {message.kind for message in told[1].messages}
    assert {"ping", "gossip", "read_registers", "piece", "announce"} <= kinds
    assert not [kind for kind in kinds if "unreadable" in kind]
    for message in told[1].messages:
        assert message.sent_s < message.arrived_s
        assert message.source != message.target
        assert {message.source, message.target} <= {"n0", "n1", "n2", "n3", "n4"}


def test_gossip_is_told_in_words(told: tuple[RunReport, EventLog]) -> None:
    killed = told[0].schedule[0]["node"]
    said = [message.detail for message in told[1].messages if not message.is_routine]
    assert any(f"{killed} suspect, says" in detail for detail in said)


def test_lives_views_and_verbs_are_told(told: tuple[RunReport, EventLog]) -> None:
    report, chronicle = told
    kill = report.schedule[0]
    assert ProcessEvent(kill["at_s"], kill["node"], False) in chronicle.processes
    assert {verb.operation for verb in chronicle.operations} == {"import", "stat", "export"}
    assert all(verb.failure == "" for verb in chronicle.operations)
    seen = {view.state for view in chronicle.views if view.member == kill["node"]}
    assert {"alive", "suspect"} <= seen


def test_a_view_is_kept_where_it_changes() -> None:
    chronicle = EventLog()
    for at_s, state in enumerate(["alive", "alive", "dead", "dead", "alive"]):
        chronicle.record_view(at_s, "n0", "n1", state)
    assert chronicle.views == [
        ViewEvent(0, "n0", "n1", "alive"),
        ViewEvent(2, "n0", "n1", "dead"),
        ViewEvent(4, "n0", "n1", "alive"),
    ]
    chronicle.record_process(5.0, "n0", is_up=True)  # a new process has seen nobody
    chronicle.record_view(6, "n0", "n1", "alive")
    assert len(chronicle.views) == 4


def test_light_nodes_are_told_of_too() -> None:
    chronicle = EventLog()
    report = run_scenario(find("thousand-churn"), seed=3, nodes=30, event_log=chronicle)
    assert report.digest == run_scenario(find("thousand-churn"), seed=3, nodes=30).digest
    kill = next(fault for fault in report.schedule if fault["kind"] == "kill")
    assert ProcessEvent(kill["at_s"], kill["node"], False) in chronicle.processes
    seen = {view.state for view in chronicle.views if view.member == kill["node"]}
    assert {"alive", "suspect", "dead"} <= seen
    assert any(f"{kill['node']} suspect, says" in each.detail for each in chronicle.messages)
