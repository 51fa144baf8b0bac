"""What holders tell the replicas of their tasks, and what anyone may ask about it.

    holder                             replica
    Announce                  ->
                              <-       AnnounceReply
    Heartbeat                 ->
                              <-       HeartbeatReply

    any node                           replica
    AskHolders                ->
                              <-       HoldersReply

    holder                             replica
    AskRelease                ->
                              <-       ReleaseReply

A holder sends each replica what has changed. Between these messages, a heartbeat with a hash over
all that it has announced there renews everything. Batches are signed. Heartbeats claim nothing new,
and are not.

One *session*: a child's membership in the swarm of a task, held at one of its replicas.

    child                              replica
    RegisterPeer              ->
                              <-       SessionReply
    ReportPieces (repeated)   ->
                              <-       SessionReply
                              <-       AssignParents (whenever better parents are known)
    LeaveTask                 ->

All travel on the authenticated control connection and speak only of the sender itself, so
nothing here is signed. A replica forgets a session that is silent for a lease; a child that
gets no answer registers with the next replica, with all the pieces it has by then.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from gossipcache.protocol.codec import CompactRecord, MapRecord, Message
from gossipcache.protocol.manifest import (
    MAX_PIECES,
    ClusterIdBytes,
    Count,
    Digest,
    NodeIdBytes,
    TaskIdBytes,
)
from gossipcache.protocol.messages.transfer import PieceIndex
from gossipcache.protocol.signing import Signed
from gossipcache.protocol.swarm import STRIPE_COUNT

ANNOUNCEMENT_DOMAIN = b"gossipcache/announcement/1"
MAX_BATCH_ENTRIES = 800
"""Most entries in one batch, so that it fits into a control message."""
MAX_TOMBSTONES = 32
"""Most tombstones in one reply. More follow with the next reply."""
MAX_HOLDERS = 1000
MAX_REPLICAS = 16
SET_DIGEST_BYTES = 16

PieceCount = Annotated[int, Meta(ge=0, le=MAX_PIECES)]
TaskIds = Annotated[tuple[TaskIdBytes, ...], Meta(max_length=MAX_BATCH_ENTRIES)]
ReplicaIds = Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_REPLICAS)]


class DeletionProof(MapRecord, frozen=True, kw_only=True):
    """The proof that a task was deleted. The receiver checks both statements itself."""

    task_id: TaskIdBytes
    tombstone: Signed
    manifest: Signed


DeletionProofs = Annotated[tuple[DeletionProof, ...], Meta(max_length=MAX_TOMBSTONES)]


class AnnouncedTask(CompactRecord, frozen=True):
    """ "I hold this many pieces of this manifest of this task"."""

    task_id: TaskIdBytes
    manifest_name: Digest
    pieces: PieceCount
    piece_count: PieceCount

    @property
    def complete(self) -> bool:
        """Whether all pieces are there."""
        return self.pieces == self.piece_count


class AnnounceBatch(CompactRecord, frozen=True, kw_only=True):
    """The changes to what a node holds since its previous batch to the same replica."""

    fresh: bool = False
    """Forget all that this node announced to this replica before."""
    held: Annotated[tuple[AnnouncedTask, ...], Meta(max_length=MAX_BATCH_ENTRIES)] = ()
    withdrawn: TaskIds = ()


class Announcement(CompactRecord, frozen=True):
    """The statement that a holder signs: a batch, bound to one replica of one cluster."""

    cluster_id: ClusterIdBytes
    replica: NodeIdBytes
    batch: AnnounceBatch


class AnnounceRequest(Message, frozen=True, kw_only=True, tag="announce"):
    """Holder, to each replica of these tasks, after its holdings or the ring have changed.

    The replica accepts it only on the signer's own connection, and neither stores nor forwards the
    signature.
    """

    signed: Signed
    """An `Announcement`."""


class AnnounceResponse(Message, frozen=True, kw_only=True, tag="announce_reply"):
    """Replica: the result. Tasks in none of the lists were accepted."""

    refused: TaskIds = ()
    """Not kept here, or no room. Try again later or elsewhere."""
    unknown: TaskIds = ()
    """Accepted, but the record is missing here. The holder restores it."""
    mismatched: TaskIds = ()
    """Not accepted: the record here has another manifest, or another number of pieces."""
    deleted: DeletionProofs = ()


class HeartbeatRequest(Message, frozen=True, kw_only=True, tag="heartbeat"):
    """Holder, in each lease interval, to each replica with its announcements: all of them are still
    true."""

    entries: Count
    set_digest: Annotated[bytes, Meta(min_length=SET_DIGEST_BYTES, max_length=SET_DIGEST_BYTES)]
    """The hash of all that the holder has announced to this replica."""


class HeartbeatResponse(Message, frozen=True, kw_only=True, tag="heartbeat_reply"):
    """Replica: the lease is renewed. With `resync`, everything must be announced again."""

    resync: bool = False
    deleted: DeletionProofs = ()


class HoldersRequest(Message, frozen=True, kw_only=True, tag="ask_holders"):
    """Any node, to a replica: who has pieces of this task?"""

    task_id: TaskIdBytes


class HolderEntry(CompactRecord, frozen=True):
    """One alive node that has pieces of a task."""

    node_id: NodeIdBytes
    pieces: PieceCount
    complete: bool


class HoldersResponse(Message, frozen=True, kw_only=True, tag="holders_reply"):
    """Replica: the alive holders it knows, complete ones first (at most `MAX_HOLDERS`)."""

    holders: Annotated[tuple[HolderEntry, ...], Meta(max_length=MAX_HOLDERS)]
    covered: bool = False
    """Whether the alive holders together have every piece."""
    replicas: ReplicaIds = ()
    """If this node is not a replica of the task: the replicas on its ring."""


class EvictRequest(Message, frozen=True, kw_only=True, tag="ask_release"):
    """Complete holder, to each replica, before it drops its copy."""

    task_id: TaskIdBytes
    others: Annotated[tuple[NodeIdBytes, ...], Meta(min_length=1, max_length=MAX_HOLDERS)]
    """The nodes whose copies remain. They have shown these to the sender (`StorageProofRequest`)."""


class EvictResponse(Message, frozen=True, kw_only=True, tag="release_reply"):
    """Replica: `granted` if all these others are complete and alive holders without a grant.

    A grant is valid for 30 s. The holder needs grants of more than half of the task's replicas, so
    that two holders cannot both drop the last copies.
    """

    granted: bool


MAX_PIECE_RUNS = 4096
"""Most runs of pieces in one message. A child sends more in the next report."""
MAX_PARENTS = 32
MAX_PARENT_REPORTS = 64

SessionNumber = Annotated[int, Meta(ge=1, le=2**63 - 1)]


class PieceRun(CompactRecord, frozen=True):
    """`count` consecutive pieces from `first` on."""

    first: PieceIndex
    count: Annotated[int, Meta(ge=1, le=MAX_PIECES)]


class ParentReport(CompactRecord, frozen=True):
    """What one parent gave since the last report."""

    parent: NodeIdBytes
    size_bytes: Count
    elapsed_ms: Count
    failures: Annotated[int, Meta(ge=0, le=2**32 - 1)]


class ParentFailure(CompactRecord, frozen=True):
    """The child does not use this parent for a while."""

    parent: NodeIdBytes
    reason: Annotated[str, Meta(max_length=200)]


PieceRuns = Annotated[tuple[PieceRun, ...], Meta(max_length=MAX_PIECE_RUNS)]
ParentIds = Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_PARENTS)]
StripeMask = Annotated[int, Meta(ge=0, le=2**STRIPE_COUNT - 1)]
SessionStatus = Literal["assigned", "unregistered", "not_replica", "deleted"]


class RegisterPeerRequest(Message, frozen=True, kw_only=True, tag="register_peer"):
    """Child: opens a session, or moves one here from another replica."""

    task_id: TaskIdBytes
    manifest_name: Digest
    session: SessionNumber
    """A number chosen by the child. A new number replaces its earlier session for the task."""
    piece_count: PieceCount
    have: PieceRuns
    parents: ParentIds
    """The child's current parents. The replica leaves them if it knows no better ones."""


class ReportPiecesRequest(Message, frozen=True, kw_only=True, tag="report_pieces"):
    """Child: sent in each report interval while pieces come in, otherwise in each lease
    interval."""

    task_id: TaskIdBytes
    session: SessionNumber
    have: PieceRuns
    """New pieces since the last report."""
    reports: Annotated[tuple[ParentReport, ...], Meta(max_length=MAX_PARENT_REPORTS)]
    failed: Annotated[tuple[ParentFailure, ...], Meta(max_length=MAX_PARENTS)]


class SessionResponse(Message, frozen=True, kw_only=True, tag="session_reply"):
    """Replica: the state of the session, and the current parents, best first."""

    status: SessionStatus
    version: Count = 0
    """Grows with each assignment of a session. Older ones are void."""
    parents: ParentIds = ()
    far: ParentIds = ()
    """The parents in other zones. They are asked for `shares`, and for pieces that they offer,
    unless a parent in the child's own zone has these."""
    shares: StripeMask = 0
    """Bit `i` stands for the pieces whose index is `i` modulo 8."""
    replicas: ReplicaIds = ()
    """With `not_replica`: the replicas of the task on this node's ring."""
    deleted: DeletionProof | None = None
    """With `deleted`: the proof of the deletion."""


class AssignParents(Message, frozen=True, kw_only=True, tag="assign_parents"):
    """Replica, without a request: use these parents from now on. With `deleted`: the task was
    deleted."""

    task_id: TaskIdBytes
    session: SessionNumber
    version: Count
    parents: ParentIds
    far: ParentIds = ()
    shares: StripeMask = 0
    deleted: DeletionProof | None = None


class LeaveTask(Message, frozen=True, kw_only=True, tag="leave_task"):
    """Child: the session ends. A notification. `complete`: it now has every piece."""

    task_id: TaskIdBytes
    session: SessionNumber
    complete: bool
