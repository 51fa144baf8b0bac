"""The three outcomes of reading a task record."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from gossipcache.dht.records.proposer import make_quorum_timeout_error
from gossipcache.dht.records.task_record import TaskRecord
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.manifest import SignedManifest


@dataclass(frozen=True, slots=True)
class _Response:
    record: TaskRecord | None

    @property
    def head(self) -> SignedManifest | None:
        """The record's manifest, unless the task is missing or deleted."""
        return None if self.record is None else self.record.manifest

    @property
    def version(self) -> int:
        """The record's version, or 0 if it is missing."""
        return 0 if self.record is None else self.record.version

    def get_live_manifest(self, now_s: float) -> SignedManifest | None:
        """Return `head`, unless it has expired."""
        return None if self.record is None else self.record.get_live_manifest(now_s)


@dataclass(frozen=True, slots=True)
class Confirmed(_Response):
    """A quorum has responded. If `record` is None, the task does not exist."""

    voters: tuple[NodeId, ...] = field(default=(), compare=False)
    """The schedulers among which the quorum is, if that is known. See `read_leases`."""


@dataclass(frozen=True, slots=True)
class Degraded(_Response):
    """The quorum needs a scheduler that is dead, so `record` is only the newest within reach."""

    is_vacant: bool = False
    """Whether a replica says that the task does not exist. Otherwise None means "unknown"."""


@dataclass(frozen=True, slots=True)
class Unreachable:
    """The read timed out."""


ReachableRead = Confirmed | Degraded
RecordRead = Confirmed | Degraded | Unreachable


def is_unknown(read: RecordRead | None) -> bool:
    """Return whether a record is degraded, and neither a replica nor a holder has supplied it."""
    return read == Degraded(record=None, is_vacant=False)


def require_reachable(read: RecordRead) -> ReachableRead:
    """Return `read`, or raise `TimedOut` if it is `Unreachable`."""
    if isinstance(read, Unreachable):
        raise make_quorum_timeout_error()
    return read


def select_reachable(reads: Mapping[TaskId, RecordRead]) -> dict[TaskId, ReachableRead]:
    """Return the reads that did not time out."""
    return {key: read for key, read in reads.items() if not isinstance(read, Unreachable)}
