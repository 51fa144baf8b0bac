"""A structured log of a run, used to render the HTML report.

Unlike `sim.kernel.trace`, which sees only bytes, it records decoded messages, membership changes,
process starts and exits, and client operations. It is collected only when a report is requested.
Nodes are identified by machine name, and times are in virtual seconds.
"""

from dataclasses import dataclass, field
from typing import NamedTuple


class MessageEvent(NamedTuple):
    """A message delivered from one node to another."""

    sent_s: float
    arrived_s: float
    source: str
    target: str
    kind: str
    size: int
    """Bytes on the wire."""
    detail: str = ""
    """A short summary of the payload, if any."""
    is_routine: bool = False
    """True for background traffic, such as a probe with no piggybacked updates."""


class ViewEvent(NamedTuple):
    """A change in the state of `member` as seen by `viewer`."""

    at_s: float
    viewer: str
    member: str
    state: str


class ProcessEvent(NamedTuple):
    """The start or exit of a node process."""

    at_s: float
    node: str
    is_up: bool


class OperationEvent(NamedTuple):
    """A completed client operation. `failure` is empty on success."""

    node: str
    operation: str
    cid: str
    started_s: float
    ended_s: float
    failure: str


@dataclass(slots=True)
class EventLog:
    """The events of one run, each list in recording order."""

    messages: list[MessageEvent] = field(default_factory=list)
    views: list[ViewEvent] = field(default_factory=list)
    processes: list[ProcessEvent] = field(default_factory=list)
    operations: list[OperationEvent] = field(default_factory=list)
    _last_state: dict[tuple[str, str], str] = field(default_factory=dict)

    def record_message(self, message: MessageEvent) -> None:
        self.messages.append(message)

    def record_view(self, at_s: float, viewer: str, member: str, state: str) -> None:
        """Record the state of `member` as seen by `viewer`, if it has changed."""
        if viewer != member and self._last_state.get((viewer, member)) != state:
            self._last_state[viewer, member] = state
            self.views.append(ViewEvent(at_s, viewer, member, state))

    def record_process(self, at_s: float, node: str, *, is_up: bool) -> None:
        """Record a process start or exit. A start resets the node's last known view."""
        self.processes.append(ProcessEvent(at_s, node, is_up))
        if is_up:
            for viewer, member in [pair for pair in self._last_state if pair[0] == node]:
                del self._last_state[viewer, member]

    def record_operation(self, operation: OperationEvent) -> None:
        self.operations.append(operation)
