"""Format the events of a run as text."""

from collections.abc import Iterable
from typing import Any

import msgspec

from sim.cluster.event_log import EventLog, MessageEvent, OperationEvent, ViewEvent
from sim.faults import AnyFault, fault_kind

TIMESTAMP_TOLERANCE_S = 0.0005
"""Violation timestamps are rounded to milliseconds."""


def last_events(
    event_log: EventLog, faults: Iterable[AnyFault], until_s: float, count: int
) -> list[tuple[float, str]]:
    """Return the last `count` non-routine events up to `until_s`, as (time, text) pairs."""
    events = [(fault.at_s, f"fault: {format_fault(fault)}") for fault in faults]
    events += [
        (event.at_s, f"{event.node} {'started' if event.is_up else 'exited'}")
        for event in event_log.processes
    ]
    events += [
        (event.started_s, f"{format_operation(event)} started") for event in event_log.operations
    ]
    events += [(event.ended_s, format_outcome(event)) for event in event_log.operations]
    events += [(event.at_s, format_view_change(event)) for event in event_log.views]
    events += [
        (event.arrived_s, format_message(event))
        for event in event_log.messages
        if not event.is_routine
    ]
    before = [event for event in events if event[0] <= until_s + TIMESTAMP_TOLERANCE_S]
    return sorted(before, key=lambda event: event[0])[-count:]


def format_fault(fault: AnyFault) -> str:
    """Format a fault as its kind followed by its parameters."""
    plain: dict[str, Any] = msgspec.to_builtins(fault)
    parts = [
        _format_parameter(name, value)
        for name, value in plain.items()
        if name not in ("kind", "at_s") and value is not False
    ]
    return f"{fault_kind(fault)} {', '.join(parts)}".strip()


def format_message(message: MessageEvent) -> str:
    """Format a message with its sender, receiver, kind and size."""
    detail = f": {message.detail}" if message.detail else ""
    return f"{message.source} → {message.target} {message.kind}, {message.size} B{detail}"


def format_view_change(view: ViewEvent) -> str:
    return f"{view.viewer} sees {view.member} {view.state}"


def format_operation(operation: OperationEvent) -> str:
    return f"{operation.operation} {operation.cid} on {operation.node}"


def format_outcome(operation: OperationEvent) -> str:
    """Format a client operation together with its result."""
    return f"{format_operation(operation)}: {operation.failure or 'ok'}"


def _format_parameter(name: str, value: Any) -> str:
    if name in ("node", "island"):
        return value if isinstance(value, str) else "+".join(value)
    return name if value is True else f"{name}={value}"
