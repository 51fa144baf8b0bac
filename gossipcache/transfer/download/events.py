"""The events and effects of `DownloadCore`."""

from __future__ import annotations

from msgspec import Struct

from gossipcache.model.ids import NodeId
from gossipcache.protocol.swarm import NO_CROSS_ZONE_PLAN, CrossZonePlan
from gossipcache.transfer.download.progress import FaultCause


class DigestTreeReady(Struct, frozen=True):
    """The digest tree is complete. Opening the store now can take long."""


class StoreReady(Struct, frozen=True):
    """The store can take pieces, and has the pieces in `present` (bitmap) already. Parents are
    opened before this, pieces are asked for after it. It comes again when pieces were copied from
    other tasks of this node."""

    present: int


class ParentsAssigned(Struct, frozen=True):
    """The schedulers have assigned these parents, best first. Replaces the assignment before."""

    parents: tuple[NodeId, ...]
    border: CrossZonePlan = NO_CROSS_ZONE_PLAN
    """The parents in other zones, and the pieces to fetch from them."""


class SlotOpened(Struct, frozen=True):
    """Connection `slot` (from 0) to a parent is open, with the task."""

    parent: NodeId
    slot: int
    rtt_s: float


class ParentHasPieces(Struct, frozen=True):
    """A parent has these `pieces` (bitmap), besides earlier ones."""

    parent: NodeId
    pieces: int


class SuperSeedingAnnounced(Struct, frozen=True):
    """A parent has all pieces, and says by `ParentHasPieces` which ones to ask for first."""

    parent: NodeId


class ParentProgressed(Struct, frozen=True):
    """`size_bytes` have come from a parent. So it has not stalled."""

    parent: NodeId
    size_bytes: int = 0


class RequestQueued(Struct, frozen=True):
    """A request still waits in the queue of a parent, and so do later ones on the same connection.
    Comes every few seconds, and with `is_over` when the piece begins."""

    parent: NodeId
    request_id: int
    is_dequeued: bool = False


class PieceReceived(Struct, frozen=True):
    """A requested piece has come, but is not verified yet."""

    request_id: int


class PieceChecked(Struct, frozen=True):
    """A piece was verified and written, or found to be wrong."""

    request_id: int
    valid: bool


class RequestRejected(Struct, frozen=True):
    """A parent does not have the requested piece."""

    parent: NodeId
    request_id: int


class ParentRefused(Struct, frozen=True):
    """A parent does not serve the task: permanently (`not_found_error`, `damaged`, `unreadable`) or for
    now (`busy`). Its channels close."""

    parent: NodeId
    code: str


class ParentLost(Struct, frozen=True):
    """A parent could not be reached, broke the connection, or broke the protocol."""

    parent: NodeId
    graceful: bool = False
    """The parent closed an idle channel, which is no fault."""
    hostile: bool = False
    """The parent broke the protocol or sent a wrong page of the digest tree. The download never
    tries this parent again."""
    cause: FaultCause = "broken"


class BufferBudgetChanged(Struct, frozen=True):
    """At most `pieces` may now be in flight or being verified."""

    pieces: int


class DemandChanged(Struct, frozen=True):
    """Readers wait for these `pieces` (bitmap), and for no others. They come before all others."""

    pieces: int
    fetch_all: bool = True
    """Whether the rest is wanted too."""


class RateLimitChanged(Struct, frozen=True):
    """Pieces may be asked for sooner, or only later, than it was."""


Event = (
    DigestTreeReady
    | StoreReady
    | ParentsAssigned
    | SlotOpened
    | ParentHasPieces
    | SuperSeedingAnnounced
    | ParentProgressed
    | RequestQueued
    | PieceReceived
    | PieceChecked
    | RequestRejected
    | ParentRefused
    | ParentLost
    | BufferBudgetChanged
    | DemandChanged
    | RateLimitChanged
)


class OpenParent(Struct, frozen=True):
    """Open `connections` channels to a parent, each with the task."""

    parent: NodeId
    connections: int


class FetchPiece(Struct, frozen=True):
    """Ask a parent for a piece on its connection `slot`."""

    parent: NodeId
    slot: int
    index: int
    request_id: int


class CheckPiece(Struct, frozen=True):
    """Verify and write a piece that took the parent `elapsed_s`."""

    parent: NodeId
    index: int
    request_id: int
    elapsed_s: float


class CancelPiece(Struct, frozen=True):
    """Tell a parent that a request is no longer needed. Its answer is ignored."""

    parent: NodeId
    slot: int
    request_id: int


class DropParent(Struct, frozen=True):
    """Close the connections to a parent. All its requests are void. `fault`: None if it did
    well."""

    parent: NodeId
    fault: str | None


class SendHave(Struct, frozen=True):
    """Tell a parent not to offer these pieces (bitmap)."""

    parent: NodeId
    pieces: int


class DiagnoseStall(Struct, frozen=True):
    """Nothing has come in for a while, and no parent is about to give. Find out whether waiting
    makes sense. `is_over`: end the download."""

    timed_out: bool


class FinishDownload(Struct, frozen=True):
    """Every piece is present."""


Effect = (
    OpenParent
    | FetchPiece
    | CheckPiece
    | CancelPiece
    | DropParent
    | SendHave
    | DiagnoseStall
    | FinishDownload
)
