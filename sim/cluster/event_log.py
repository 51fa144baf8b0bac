"""What happened in a run, in words: what the page of a report is drawn from.

The witness of a run (`sim.kernel.trace`) knows bytes; this knows messages, views, lives and verbs. It is
kept only when a report is made. Each driver feeds it what it has: whole nodes by
`sim.cluster.wiretap`, which reads their wires. Nodes go by the names of their machines; instants are
virtual seconds.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple


class MessageEvent(NamedTuple):
    """Something that one node sent to another, and that arrived."""

    sent_s: float
    arrived_s: float
    source: str
    target: str
    kind: str
    size: int
    """Bytes on the wire."""
    detail: str = ""
    """What it says, if that is worth a word."""
    is_routine: bool = False
    """Whether it says nothing new: a probe that carries no gossip, an empty answer."""


class ViewEvent(NamedTuple):
    """From now on `viewer` sees `member` in `state`."""

    at_s: float
    viewer: str
    member: str
    state: str


class ProcessEvent(NamedTuple):
    """A node's process started or ended."""

    at_s: float
    node: str
    is_up: bool


class OperationEvent(NamedTuple):
    """What a user asked of a node, and what came of it ("" if all was well)."""

    node: str
    operation: str
    cid: str
    started_s: float
    ended_s: float
    failure: str


@dataclass(slots=True)
class EventLog:
    """All of a run, each list in the order in which it was told."""

    messages: list[MessageEvent] = field(default_factory=list)
    views: list[ViewEvent] = field(default_factory=list)
    processes: list[ProcessEvent] = field(default_factory=list)
    operations: list[OperationEvent] = field(default_factory=list)
    _last_state: dict[tuple[str, str], str] = field(default_factory=dict)

    def record_message(self, message: MessageEvent) -> None:
        """A message arrived."""
        self.messages.append(message)

    def record_view(self, at_s: float, viewer: str, member: str, state: str) -> None:
        """How a node sees a member now; told again and again, kept where it changed."""
        if viewer != member and self._last_state.get((viewer, member)) != state:
            self._last_state[viewer, member] = state
            self.views.append(ViewEvent(at_s, viewer, member, state))

    def record_process(self, at_s: float, node: str, *, is_up: bool) -> None:
        """A node's process started, knowing nothing, or ended."""
        self.processes.append(ProcessEvent(at_s, node, is_up))
        if is_up:
            for viewer, member in [pair for pair in self._last_state if pair[0] == node]:
                del self._last_state[viewer, member]

    def record_operation(self, operation: OperationEvent) -> None:
        """A verb ended, well or not."""
        self.operations.append(operation)
