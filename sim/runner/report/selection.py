"""Choose which nodes and events to draw when a run is too large to show in full."""

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from sim.cluster.event_log import EventLog, MessageEvent, ViewEvent
from sim.faults import AnyFault
from sim.runner.shrinking.candidates import referenced_nodes

MAX_NODES = 40
MAX_MESSAGES = 6000
"""Each message adds about 150 bytes to the report."""
MAX_VIEW_CHANGES = 3000
_NODE_NAME_RE = re.compile(r"\bn(\d+)\b")


@dataclass(frozen=True, slots=True)
class DiagramSelection:
    """The events to draw, and counts of those omitted."""

    nodes: list[str]
    """Node names in row order."""
    omitted_nodes: int
    messages: list[MessageEvent]
    views: list[ViewEvent]
    omitted_messages: dict[str, int]
    """Number of omitted messages by kind."""
    omitted_views: int


def select_events(
    event_log: EventLog, faults: Iterable[AnyFault], violations: list[str], focus_s: float
) -> DiagramSelection:
    """Select the most relevant nodes and events, up to the size limits.

    Nodes involved in a fault, violation or client operation take priority. Messages are ranked with
    routine traffic last, then by distance from `focus_s`.
    """
    all_nodes = sorted({event.node for event in event_log.processes}, key=_node_sort_key)
    named = {f"n{number}" for fault in faults for number in referenced_nodes(fault)}
    named |= {f"n{number}" for item in violations for number in _NODE_NAME_RE.findall(item)}
    named |= {operation.node for operation in event_log.operations}
    nodes = sorted(all_nodes, key=lambda name: (name not in named, _node_sort_key(name)))[
        :MAX_NODES
    ]
    shown = set(nodes)
    between = [item for item in event_log.messages if {item.source, item.target} <= shown]
    ranked = sorted(between, key=lambda item: (item.is_routine, abs(item.arrived_s - focus_s)))
    kept = sorted(ranked[:MAX_MESSAGES])
    views = sorted(
        (item for item in event_log.views if item.viewer in shown),
        key=lambda item: (item.member not in shown, abs(item.at_s - focus_s)),
    )[:MAX_VIEW_CHANGES]
    left_out = Counter(item.kind for item in event_log.messages)
    left_out.subtract(item.kind for item in kept)
    return DiagramSelection(
        sorted(nodes, key=_node_sort_key),
        len(all_nodes) - len(nodes),
        kept,
        sorted(views),
        {kind: count for kind, count in left_out.most_common() if count},
        len(event_log.views) - len(views),
    )


def _node_sort_key(name: str) -> tuple[int, str]:
    found = _NODE_NAME_RE.fullmatch(name)
    return (int(found[1]) if found else -1, name)
