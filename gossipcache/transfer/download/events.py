"""Inputs (events) and outputs (effects) of `DownloadCore`. Sets of pieces are integer bitmaps."""

from typing import Literal

from msgspec import Struct

from gossipcache.model.ids import NodeId
from gossipcache.protocol.swarm import NO_CROSS_ZONE_PLAN, CrossZonePlan
from gossipcache.transfer.download.progress import FaultCause


class DigestTreeReady(Struct, frozen=True):
    """The digest tree is complete and the store is being opened, which may be slow."""


class StoreReady(Struct, frozen=True):
    """The store is open and already holds the pieces in `present`.

    No pieces are requested before this event, although parents are connected. It is repeated
    whenever pieces are copied from other local blobs.
    """

    present: int


class ParentsAssigned(Struct, frozen=True):
    """The scheduler replaced the list of parents, which is sorted best first."""

    parents: tuple[NodeId, ...]
    cross_zone_plan: CrossZonePlan = NO_CROSS_ZONE_PLAN
    """Which parents are in other zones, and which pieces to fetch from them."""


class ChannelOpened(Struct, frozen=True):
    """A parent opened the blob on connection number `slot`, counting from 0."""

    parent: NodeId
    slot: int
    rtt_s: float


class ParentHasPieces(Struct, frozen=True):
    """A parent advertised additional pieces."""

    parent: NodeId
    pieces: int


class SuperSeedingAnnounced(Struct, frozen=True):
    """A parent is super-seeding, and suggests its pieces gradually through `ParentHasPieces`."""

    parent: NodeId


class BytesReceived(Struct, frozen=True):
    """Data arrived from a parent, which shows that it has not stalled."""

    parent: NodeId
    size_bytes: int = 0


class RequestQueued(Struct, frozen=True):
    """A request, and all later ones on its connection, are waiting for an upload slot.

    Repeated every few seconds, and a final time with `is_dequeued` when the upload starts.
    """

    parent: NodeId
    request_id: int
    is_dequeued: bool = False


class PieceReceived(Struct, frozen=True):
    """A requested piece arrived. If it is valid, it has been written."""

    request_id: int
    is_valid: bool = True
    saved_bytes: int = 0
    """By how much compression has shortened it."""


class DiskBusy(Struct, frozen=True):
    """A parent's data is being written to disk, so the delay does not count as a stall."""

    parent: NodeId


class RequestRejected(Struct, frozen=True):
    """A parent does not have the requested piece."""

    parent: NodeId
    request_id: int


class ParentRefused(Struct, frozen=True):
    """A parent declined to serve the blob, and its channels are closing.

    The code `busy` is temporary; `not_found`, `damaged` and `unreadable` are permanent.
    """

    parent: NodeId
    code: str


class ParentLost(Struct, frozen=True):
    """A parent was unreachable, disconnected, or violated the protocol."""

    parent: NodeId
    graceful: bool = False
    """The parent closed an idle channel, which does not count as a fault."""
    cause: FaultCause = "broken"
    """A hostile parent violated the protocol or sent a corrupt tree page, and is to be banned."""


class BufferBudgetChanged(Struct, frozen=True):
    """The limit on requests in flight changed."""

    pieces: int


class DemandChanged(Struct, frozen=True):
    """Readers are now waiting for a different set of pieces.

    `pieces` takes priority over all other pieces.
    """

    pieces: int
    fetch_all: bool = True
    """Whether to fetch the remaining pieces as well."""
    may_seek: bool = False
    """Whether a reader may soon need other pieces, which long requests would delay."""
    wanted: int = 0
    """The pieces that readers will need, which are fetched even without `fetch_all`."""


class RateLimitChanged(Struct, frozen=True):
    """The rate limit changed, so the time of the next request must be recomputed."""


Event = (
    DigestTreeReady
    | StoreReady
    | ParentsAssigned
    | ChannelOpened
    | ParentHasPieces
    | SuperSeedingAnnounced
    | BytesReceived
    | RequestQueued
    | PieceReceived
    | DiskBusy
    | RequestRejected
    | ParentRefused
    | ParentLost
    | BufferBudgetChanged
    | DemandChanged
    | RateLimitChanged
)


class ConnectToParent(Struct, frozen=True):
    """Open `connections` channels to a parent, and open the blob on each."""

    parent: NodeId
    connections: int


class FetchPiece(Struct, frozen=True):
    """Request `count` consecutive pieces from a parent on connection number `slot`."""

    parent: NodeId
    slot: int
    index: int
    request_id: int
    count: int = 1


class RecordPiece(Struct, frozen=True):
    """Make available `count` pieces that have been written, and took `elapsed_s`."""

    parent: NodeId
    index: int
    elapsed_s: float
    count: int = 1
    saved_bytes: int = 0


class CancelPieceRequest(Struct, frozen=True):
    """Cancel a request and discard its response."""

    parent: NodeId
    slot: int
    request_id: int


DropReason = FaultCause | Literal["replaced", "idle"]
"""A fault of the parent, or one of two reasons for which it is not to blame.

- replaced: it is no longer assigned, and a new parent needs its place.
- idle: it offers nothing that a stalled download needs, so we reconnect.
"""


class DropParent(Struct, frozen=True):
    """Disconnect from a parent and abandon its requests."""

    parent: NodeId
    reason: DropReason


class ReportLongQueue(Struct, frozen=True):
    """Ask the scheduler to replace a parent that has kept our requests queued for long."""

    parent: NodeId


class ReportSilence(Struct, frozen=True):
    """Log that a parent has stalled, so that its pieces are now requested from others too."""

    parent: NodeId


class ReportCorruption(Struct, frozen=True):
    """Tell a parent that one of `count` pieces that it sent was corrupt."""

    parent: NodeId
    index: int
    count: int


class SendHave(Struct, frozen=True):
    """Tell a parent not to suggest `pieces`."""

    parent: NodeId
    pieces: int


class SendWant(Struct, frozen=True):
    """Tell a parent to suggest only `pieces` and those of earlier `SendWant` effects."""

    parent: NodeId
    pieces: int


class DiagnoseStall(Struct, frozen=True):
    """Diagnose why the download has stalled. If `timed_out` is set, also abort it."""

    timed_out: bool


class FinishDownload(Struct, frozen=True):
    """Complete the download, because all pieces are present."""


Effect = (
    ConnectToParent
    | FetchPiece
    | RecordPiece
    | CancelPieceRequest
    | DropParent
    | ReportLongQueue
    | ReportSilence
    | ReportCorruption
    | SendHave
    | SendWant
    | DiagnoseStall
    | FinishDownload
)
