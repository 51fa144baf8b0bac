"""Tests for the event log and the wiretap that feeds it."""

import pytest

from sim.cluster.event_log import EventLog, ProcessEvent, ViewEvent
from sim.harness.registry import RunReport, run_scenario
from sim.runner.discovery import find_scenario


@pytest.fixture(scope="module")
def logged_run() -> tuple[RunReport, EventLog]:
    event_log = EventLog()
    return run_scenario(find_scenario("owner-death"), seed=3, event_log=event_log), event_log


def test_event_log_does_not_change_digest(logged_run: tuple[RunReport, EventLog]) -> None:
    assert logged_run[0].digest == run_scenario(find_scenario("owner-death"), seed=3).digest


def test_wiretap_decodes_every_message(logged_run: tuple[RunReport, EventLog]) -> None:
    kinds = {message.kind for message in logged_run[1].messages}
    assert {"ping", "gossip", "read_registers", "piece", "announce"} <= kinds
    assert not [kind for kind in kinds if "unreadable" in kind]
    for message in logged_run[1].messages:
        assert message.sent_s < message.arrived_s
        assert message.source != message.target
        assert {message.source, message.target} <= {"n0", "n1", "n2", "n3", "n4"}


def test_wiretap_describes_accusations(logged_run: tuple[RunReport, EventLog]) -> None:
    killed = logged_run[0].schedule[0]["node"]
    details = [message.detail for message in logged_run[1].messages if not message.is_routine]
    assert any(f"{killed} suspect, reported by" in detail for detail in details)


def test_event_log_records_processes_views_and_operations(
    logged_run: tuple[RunReport, EventLog],
) -> None:
    report, event_log = logged_run
    kill = report.schedule[0]
    assert ProcessEvent(kill["at_s"], kill["node"], False) in event_log.processes
    assert {event.operation for event in event_log.operations} == {"import", "stat", "export"}
    assert all(event.failure == "" for event in event_log.operations)
    seen = {view.state for view in event_log.views if view.member == kill["node"]}
    assert {"alive", "suspect"} <= seen


def test_record_view_skips_unchanged_state() -> None:
    event_log = EventLog()
    for at_s, state in enumerate(["alive", "alive", "dead", "dead", "alive"]):
        event_log.record_view(at_s, "n0", "n1", state)
    assert event_log.views == [
        ViewEvent(0, "n0", "n1", "alive"),
        ViewEvent(2, "n0", "n1", "dead"),
        ViewEvent(4, "n0", "n1", "alive"),
    ]
    event_log.record_process(5.0, "n0", is_up=True)  # A restart resets the node's view.
    event_log.record_view(6, "n0", "n1", "alive")
    assert len(event_log.views) == 4


def test_event_log_works_with_light_transport() -> None:
    event_log = EventLog()
    report = run_scenario(find_scenario("large-churn"), seed=3, nodes=30, event_log=event_log)
    assert report.digest == run_scenario(find_scenario("large-churn"), seed=3, nodes=30).digest
    kill = next(fault for fault in report.schedule if fault["kind"] == "kill")
    assert ProcessEvent(kill["at_s"], kill["node"], False) in event_log.processes
    seen = {view.state for view in event_log.views if view.member == kill["node"]}
    assert {"alive", "suspect", "dead"} <= seen
    assert any(
        f"{kill['node']} suspect, reported by" in message.detail for message in event_log.messages
    )
