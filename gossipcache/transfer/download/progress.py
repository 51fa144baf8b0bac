"""Progress reports, stall reports and results of downloads."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, Protocol

from gossipcache.errors import GossipcacheError, NodeUnreachable
from gossipcache.model.ids import NodeId
from gossipcache.protocol.manifest import SignedManifest

FaultCause = Literal[
    "unreachable", "silent", "broken", "hostile", "missing", "damaged", "unreadable", "busy"
]
"""Why a parent failed to deliver.

- unreachable: the connection could not be established.
- silent: the parent stopped responding.
- broken: the connection was lost.
- hostile: the parent violated the protocol.
- missing: it does not have the blob or piece.
- damaged: its data is corrupt.
- unreadable: its disk reports errors.
- busy: it has too many children.
"""


@dataclass(frozen=True, slots=True)
class ParentFault:
    """The most recent failure of a parent."""

    parent: NodeId
    cause: FaultCause
    at: float
    """Seconds on the monotonic clock."""


@dataclass(frozen=True, slots=True)
class Stall:
    """A report that a download is receiving nothing. It recurs, at growing intervals.

    The download keeps trying until its owner calls `abort`. Both `explain` and `abort` do nothing
    if the download has ended or advanced since the report.
    """

    signed: SignedManifest
    faults: Sequence[ParentFault]
    duration_s: float
    timed_out: bool
    """Whether the stall has lasted for `no_progress_timeout_s`. If so, the owner must give up."""
    explain: Callable[[str], None]
    """Sets `DownloadProgress.waits_for`."""
    abort: Callable[[GossipcacheError], None]
    """Fails the download for all of its callers."""
    give_up: Callable[[GossipcacheError], None]
    """Like `abort`, but spares the callers that still wait for the end of an outage."""
    has_waiters: bool = False
    """Whether someone needs the blob under another name, and so waits for this download to end."""


def abort_on_timeout(stall: Stall) -> None:
    """Handle a stall without looking for its cause."""
    if stall.timed_out:
        cid = stall.signed.manifest.cid
        stall.abort(NodeUnreachable(f"cannot download {cid!r}: no node is sending data"))
    else:
        stall.explain("any holder")


class DownloadTraffic(Protocol):
    """What each node has sent for a download."""

    @property
    def bytes_by_source(self) -> Mapping[NodeId, int]: ...

    @property
    def saved_by_source(self) -> Mapping[NodeId, int]:
        """How much of `bytes_by_source` compression has kept off the wire."""


@dataclass(frozen=True, slots=True)
class DownloadProgress:
    """A progress report. `done_bytes` includes data that was already stored locally."""

    done_bytes: int
    bytes_by_source: Mapping[NodeId, int]
    waits_for: str = ""
    """The nodes that a stalled download is waiting for, or empty while pieces are arriving."""
    busy_parent: NodeId | None = None
    """The parent at which the download is waiting for its turn. That is not a stall."""
    traffic: DownloadTraffic | None = field(default=None, compare=False)
    """The download's own counts, which go on rising if it outlasts its caller."""


@dataclass(frozen=True, slots=True)
class DownloadResult:
    """The result of a completed download, which records where its bytes came from."""

    bytes_by_source: dict[NodeId, int] = field(default_factory=dict)
    resumed_bytes: int = 0
    is_cached: bool = True
    """False if the download bypassed the store."""
    saved_by_source: Mapping[NodeId, int] = field(default_factory=dict)


DownloadProgressCallback = Callable[[DownloadProgress], None]
StallCallback = Callable[[Stall], None]
DownloadWrittenCallback = Callable[[DownloadResult], None]
