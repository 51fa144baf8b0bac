"""What happened in a run, in words."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec

from sim.cluster.event_log import EventLog, MessageEvent, OperationEvent, ViewEvent
from sim.faults import AnyFault, kind_of

ROUNDED_S = 0.0005
"""A violation names its instant in milliseconds."""


def last_events(
    chronicle: EventLog, faults: Iterable[AnyFault], until_s: float, count: int
) -> list[tuple[float, str]]:
    """The last events up to `until_s`, each with its instant. Messages without news are left
    out."""
    found = [(fault.at_s, f"fault: {told(fault)}") for fault in faults]
    found += [
        (life.at_s, f"{life.node} {'starts' if life.is_up else 'ends'}")
        for life in chronicle.processes
    ]
    found += [(each.started_s, f"{asked(each)} begins") for each in chronicle.operations]
    found += [(each.ended_s, came_of(each)) for each in chronicle.operations]
    found += [(each.at_s, seen(each)) for each in chronicle.views]
    found += [(each.arrived_s, said(each)) for each in chronicle.messages if not each.is_routine]
    before = [event for event in found if event[0] <= until_s + ROUNDED_S]
    return sorted(before, key=lambda event: event[0])[-count:]


def told(fault: AnyFault) -> str:
    """A fault: its kind and what sets it apart."""
    plain: dict[str, Any] = msgspec.to_builtins(fault)
    parts = [
        _parameter(name, value)
        for name, value in plain.items()
        if name not in ("kind", "at_s") and value is not False
    ]
    return f"{kind_of(fault)} {', '.join(parts)}".strip()


def said(message: MessageEvent) -> str:
    """A message: who sent what to whom."""
    detail = f": {message.detail}" if message.detail else ""
    return f"{message.source} → {message.target} {message.kind}, {message.size} B{detail}"


def seen(view: ViewEvent) -> str:
    """A change of a view."""
    return f"{view.viewer} sees {view.member} {view.state}"


def asked(verb: OperationEvent) -> str:
    """What a user asked of a node."""
    return f"{verb.operation} {verb.cid} on {verb.node}"


def came_of(verb: OperationEvent) -> str:
    """The same with its result."""
    return f"{asked(verb)}: {verb.failure or 'done'}"


def _parameter(name: str, value: Any) -> str:
    if name in ("node", "island"):
        return value if isinstance(value, str) else "+".join(value)
    return name if value is True else f"{name}={value}"
