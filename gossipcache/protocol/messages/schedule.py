"""Holder announcements and download scheduling.

Holders announce changes in what they store to each task's replicas, in signed batches. Between
changes, a heartbeat with a digest of all their announcements renews the lease. Heartbeats make no
new claims, so they are not signed.

    holder                             replica
    AnnounceRequest           ->
                              <-       AnnounceResponse
    HeartbeatRequest          ->
                              <-       HeartbeatResponse
    EvictRequest              ->
                              <-       EvictResponse

    any node                           replica
    HoldersRequest            ->
                              <-       HoldersResponse

A downloading child holds a *session* with one of the task's replicas, which assigns its parents.

    child                              replica
    RegisterPeerRequest       ->
                              <-       SessionResponse
    ReportPiecesRequest       ->       (repeated)
                              <-       SessionResponse
                              <-       AssignParents (when better parents are found)
    LeaveTask                 ->

Session messages are not signed, because they use the authenticated control connection and describe
only the sender. A replica drops a session that has been idle for a lease period. A child that gets
no response registers with the next replica, reporting all the pieces that it has.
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
MAX_ANNOUNCE_BATCH_ENTRIES = 800
"""Keeps a batch within the size limit of a control message."""
MAX_TOMBSTONES_PER_MESSAGE = 32
"""The maximum number of tombstones per response. The rest follow in the next one."""
MAX_HOLDERS_PER_MESSAGE = 1000
MAX_REPLICAS = 16
ANNOUNCED_SET_DIGEST_BYTES = 16

PieceCount = Annotated[int, Meta(ge=0, le=MAX_PIECES)]
TaskIds = Annotated[tuple[TaskIdBytes, ...], Meta(max_length=MAX_ANNOUNCE_BATCH_ENTRIES)]
ReplicaIds = Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_REPLICAS)]


class DeletionProof(MapRecord, frozen=True, kw_only=True):
    """Proof that a task was deleted. The receiver verifies both statements itself."""

    task_id: TaskIdBytes
    tombstone: Signed
    manifest: Signed


DeletionProofs = Annotated[tuple[DeletionProof, ...], Meta(max_length=MAX_TOMBSTONES_PER_MESSAGE)]


class AnnouncedTask(CompactRecord, frozen=True):
    """A holder's report of how many pieces it has of one version of a task."""

    task_id: TaskIdBytes
    manifest_name: Digest
    pieces: PieceCount
    piece_count: PieceCount

    @property
    def complete(self) -> bool:
        return self.pieces == self.piece_count


class AnnounceBatch(CompactRecord, frozen=True, kw_only=True):
    """The changes to a node's holdings since its previous batch to the same replica."""

    fresh: bool = False
    """Whether this batch replaces all of the node's earlier announcements to the replica."""
    held: Annotated[tuple[AnnouncedTask, ...], Meta(max_length=MAX_ANNOUNCE_BATCH_ENTRIES)] = ()
    withdrawn: TaskIds = ()


class Announcement(CompactRecord, frozen=True):
    """The payload that a holder signs, which binds a batch to a specific replica and cluster."""

    cluster_id: ClusterIdBytes
    replica: NodeIdBytes
    batch: AnnounceBatch


class AnnounceRequest(Message, frozen=True, kw_only=True, tag="announce"):
    """A holder's update to a replica, sent after its holdings or the ring have changed.

    The replica accepts it only on the signer's own connection, and neither stores nor forwards the
    signature.
    """

    signed: Signed
    """A signed `Announcement`."""


class AnnounceResponse(Message, frozen=True, kw_only=True, tag="announce_reply"):
    """The result of an announcement. Tasks that appear in none of the lists were accepted."""

    refused: TaskIds = ()
    """Tasks rejected because the responder is full or is not their replica. The holder should retry
    later or elsewhere."""
    unknown: TaskIds = ()
    """Accepted tasks for which the replica has no record. The holder should restore the records."""
    mismatched: TaskIds = ()
    """Tasks rejected because their record has a different manifest or piece count."""
    deleted: DeletionProofs = ()


class HeartbeatRequest(Message, frozen=True, kw_only=True, tag="heartbeat"):
    """A holder's renewal of all its announcements to a replica, sent once per lease interval."""

    entries: Count
    set_digest: Annotated[
        bytes, Meta(min_length=ANNOUNCED_SET_DIGEST_BYTES, max_length=ANNOUNCED_SET_DIGEST_BYTES)
    ]
    """The digest of everything that the holder has announced to this replica."""


class HeartbeatResponse(Message, frozen=True, kw_only=True, tag="heartbeat_reply"):
    """Confirmation of the renewal. If `resync` is true, the holder must re-announce everything."""

    resync: bool = False
    deleted: DeletionProofs = ()


class HoldersRequest(Message, frozen=True, kw_only=True, tag="ask_holders"):
    """A request to a replica for the nodes that have pieces of a task."""

    task_id: TaskIdBytes


class HolderEntry(CompactRecord, frozen=True):
    """A live node that has pieces of a task."""

    node_id: NodeIdBytes
    pieces: PieceCount
    complete: bool


class HoldersResponse(Message, frozen=True, kw_only=True, tag="holders_reply"):
    """The live holders known to the replica, those with complete copies first."""

    holders: Annotated[tuple[HolderEntry, ...], Meta(max_length=MAX_HOLDERS_PER_MESSAGE)]
    covered: bool = False
    """Whether every piece is available from at least one live holder."""
    replicas: ReplicaIds = ()
    """The task's replicas according to the responder's ring. Set only if the responder is not a
    replica itself."""


class EvictRequest(Message, frozen=True, kw_only=True, tag="ask_release"):
    """A holder's request to each replica for permission to evict its complete copy."""

    task_id: TaskIdBytes
    others: Annotated[
        tuple[NodeIdBytes, ...], Meta(min_length=1, max_length=MAX_HOLDERS_PER_MESSAGE)
    ]
    """The nodes that will still have copies. Each has passed a `StorageProofRequest`."""


class EvictResponse(Message, frozen=True, kw_only=True, tag="release_reply"):
    """A replica's vote on an eviction.

    The vote is granted if every node in `others` is alive, has a complete copy and does not hold a
    grant itself. A grant lasts 30 s. The holder needs grants from a majority of the task's
    replicas, so that two holders cannot concurrently evict the last copies.
    """

    granted: bool


MAX_PIECE_RUNS = 4096
"""The maximum number of piece runs per message. A child sends the rest in its next report."""
MAX_PARENTS_PER_MESSAGE = 32
MAX_PARENT_REPORTS = 64

SessionNumber = Annotated[int, Meta(ge=1, le=2**63 - 1)]


class PieceRun(CompactRecord, frozen=True):
    """A range of `count` consecutive pieces starting at `first`."""

    first: PieceIndex
    count: Annotated[int, Meta(ge=1, le=MAX_PIECES)]


class ParentReport(CompactRecord, frozen=True):
    """Transfer statistics for one parent since the last report."""

    parent: NodeIdBytes
    size_bytes: Count
    elapsed_ms: Count
    failures: Annotated[int, Meta(ge=0, le=2**32 - 1)]


class ParentFailure(CompactRecord, frozen=True):
    """A parent that the child has temporarily stopped using."""

    parent: NodeIdBytes
    reason: Annotated[str, Meta(max_length=200)]


PieceRuns = Annotated[tuple[PieceRun, ...], Meta(max_length=MAX_PIECE_RUNS)]
ParentIds = Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_PARENTS_PER_MESSAGE)]
StripeMask = Annotated[int, Meta(ge=0, le=2**STRIPE_COUNT - 1)]
SessionStatus = Literal["assigned", "unregistered", "not_replica", "deleted"]


class RegisterPeerRequest(Message, frozen=True, kw_only=True, tag="register_peer"):
    """A child's request to open a session, or to move one from another replica."""

    task_id: TaskIdBytes
    manifest_name: Digest
    session: SessionNumber
    """A number chosen by the child. A new one replaces its previous session for the task."""
    piece_count: PieceCount
    have: PieceRuns
    parents: ParentIds
    """The child's current parents, which the replica keeps unless it knows better ones."""


class ReportPiecesRequest(Message, frozen=True, kw_only=True, tag="report_pieces"):
    """A child's progress report.

    It is sent once per report interval while pieces arrive, and once per lease interval otherwise.
    """

    task_id: TaskIdBytes
    session: SessionNumber
    have: PieceRuns
    """The pieces received since the last report."""
    reports: Annotated[tuple[ParentReport, ...], Meta(max_length=MAX_PARENT_REPORTS)]
    failed: Annotated[tuple[ParentFailure, ...], Meta(max_length=MAX_PARENTS_PER_MESSAGE)]


class SessionResponse(Message, frozen=True, kw_only=True, tag="session_reply"):
    """The status of a session and its assigned parents, best first."""

    status: SessionStatus
    version: Count = 0
    """A counter that increases with each assignment, so that stale ones can be ignored."""
    parents: ParentIds = ()
    far: ParentIds = ()
    """The parents in other zones. The child fetches the stripes in `shares` from them, and any
    pieces that they offer, unless a parent in its own zone has those pieces."""
    shares: StripeMask = 0
    """A stripe mask. Bit `i` selects the pieces whose index modulo 8 is `i`."""
    replicas: ReplicaIds = ()
    """For the status `not_replica`, the task's replicas according to the responder's ring."""
    deleted: DeletionProof | None = None
    """For the status `deleted`, the proof of deletion."""


class AssignParents(Message, frozen=True, kw_only=True, tag="assign_parents"):
    """A replica's notification of a new assignment, or of the task's deletion (`deleted`)."""

    task_id: TaskIdBytes
    session: SessionNumber
    version: Count
    parents: ParentIds
    far: ParentIds = ()
    shares: StripeMask = 0
    deleted: DeletionProof | None = None


class LeaveTask(Message, frozen=True, kw_only=True, tag="leave_task"):
    """A child's notification that its session has ended. `complete` means it has every piece."""

    task_id: TaskIdBytes
    session: SessionNumber
    complete: bool
