"""The three outcomes of reading a task record."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from gossipcache.dht.records.proposer import make_quorum_timeout_error
from gossipcache.dht.records.task_record import TaskRecord
from gossipcache.model.ids import TaskId


@dataclass(frozen=True, slots=True)
class Confirmed:
    """A quorum has responded. If `record` is None, the task does not exist."""

    record: TaskRecord | None


@dataclass(frozen=True, slots=True)
class Degraded:
    """The quorum needs a scheduler that is dead, so `record` is only the newest within reach."""

    record: TaskRecord | None
    is_vacant: bool = False
    """Whether a replica says that the task does not exist. Otherwise None means "unknown"."""


@dataclass(frozen=True, slots=True)
class Unreachable:
    """The read timed out."""


ReachableRead = Confirmed | Degraded
RecordRead = Confirmed | Degraded | Unreachable


def require_reachable(read: RecordRead) -> ReachableRead:
    """Return `read`, or raise `TimedOut` if it is `Unreachable`."""
    if isinstance(read, Unreachable):
        raise make_quorum_timeout_error()
    return read


def select_reachable(reads: Mapping[TaskId, RecordRead]) -> dict[TaskId, ReachableRead]:
    """Return the reads that did not time out."""
    return {key: read for key, read in reads.items() if not isinstance(read, Unreachable)}
