"""Holder announcements and download scheduling.

Holders announce changes in what they store to each task's replicas, in signed batches. Between
changes, a heartbeat with a digest of all their announcements keeps them alive. Heartbeats make no
new claims, so they are not signed. Both responses list the tasks whose record has changed since the
version that the holder announced.

    holder                             replica
    AnnounceRequest           ->
                              <-       AnnounceResponse
    HeartbeatRequest          ->
                              <-       HeartbeatResponse
    SampleTasksRequest        ->
                              <-       SampleTasksResponse

    any node                           replica
    HoldersRequest            ->
                              <-       HoldersResponse
    CopiesRequest             ->
                              <-       CopiesResponse
    AllHoldersRequest         ->
                              <-       CopiesResponse

A *copy* is a live holder whose entry is complete and current, and has the record's current blob.

A downloading child holds a *session* with one of the task's replicas, which assigns its parents.
A session is for one blob of one task.

    child                              replica
    RegisterPeerRequest       ->
                              <-       SessionResponse
    ReportPiecesRequest       ->       (repeated)
                              <-       SessionResponse
                              <-       AssignParents (when better parents are found)
    LeaveTask                 ->

Session messages are not signed, because they use the authenticated control connection and describe
only the sender. A replica drops a session that has been idle for 30 seconds. A child that gets
no response registers with the next replica, reporting all the pieces that it has. It keeps retrying
the owner, and returns to it, because children on different replicas cannot find each other.
"""

from typing import Annotated, Literal

from msgspec import Meta

from gossipcache.protocol.codec import CompactRecord, Count, Message, NodeIdBytes, PositiveCount
from gossipcache.protocol.manifest import (
    MAX_PIECES,
    BlobIdBytes,
    ClusterIdBytes,
    Generation,
    TaskIdBytes,
)
from gossipcache.protocol.messages.transfer import PieceIndex
from gossipcache.protocol.signing import Signed

ANNOUNCEMENT_DOMAIN = b"gossipcache/announcement/1"
MAX_TASKS_PER_MESSAGE = 800
MAX_OTHER_BLOBS = 16
ENCODED_ID_BYTES = 34
"""An upper bound on the encoded size of a task, blob or node ID."""
MAX_HOLDERS_PER_MESSAGE = 1000
MIN_COPIES_LIMIT = 16
"""A list of copies is never truncated to fewer nodes than this."""
MAX_REPLICAS = 16
ANNOUNCED_SET_DIGEST_BYTES = 16

PieceCount = Annotated[int, Meta(ge=0, le=MAX_PIECES)]
TaskIds = Annotated[tuple[TaskIdBytes, ...], Meta(max_length=MAX_TASKS_PER_MESSAGE)]
ReplicaIds = Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_REPLICAS)]
HolderIds = Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_HOLDERS_PER_MESSAGE)]


class AnnouncedTask(CompactRecord, frozen=True, gc=False):
    """A holder's report of the blobs that it has under one task."""

    task_id: TaskIdBytes
    version: Count
    """The version of the task's record that the holder knows."""
    blob_id: BlobIdBytes
    """The blob of the holder's current reference, or else of its newest one."""
    pieces: PieceCount
    piece_count: PieceCount
    is_current: bool
    other_blobs: Annotated[tuple[BlobIdBytes, ...], Meta(max_length=MAX_OTHER_BLOBS)] = ()
    """Further complete blobs, which are superseded or pending."""
    is_linked: bool = False
    """Whether the blob is a user's file from `import --link`, which that user may overwrite."""
    is_original: bool = False
    """Whether the holder imported the blob, and so never evicts it."""

    @property
    def complete(self) -> bool:
        return self.pieces == self.piece_count


class AnnounceBatch(CompactRecord, frozen=True, kw_only=True):
    """The changes to a node's holdings since its previous batch to the same replica."""

    fresh: bool = False
    """Whether this batch replaces all of the node's earlier announcements to the replica."""
    held: Annotated[tuple[AnnouncedTask, ...], Meta(max_length=MAX_TASKS_PER_MESSAGE)] = ()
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
    """The result of an announcement. Every task that is not in `refused` was accepted."""

    refused: TaskIds = ()
    """Tasks rejected because the responder is full or is not their replica. The holder should retry
    later or elsewhere."""
    unknown: TaskIds = ()
    """Tasks announced as current whose record is missing or older than the announced version."""
    changed: TaskIds = ()
    """Tasks whose record is newer than the announced version."""


class HeartbeatRequest(Message, frozen=True, kw_only=True, tag="heartbeat"):
    """A holder's renewal of all its announcements to a replica, sent every five seconds."""

    entries: Count
    set_digest: Annotated[
        bytes, Meta(min_length=ANNOUNCED_SET_DIGEST_BYTES, max_length=ANNOUNCED_SET_DIGEST_BYTES)
    ]
    """The digest of everything that the holder has announced to this replica."""


class HeartbeatResponse(Message, frozen=True, kw_only=True, tag="heartbeat_reply"):
    """Confirmation of the renewal. If `resync` is true, the holder must re-announce everything."""

    resync: bool = False
    changed: TaskIds = ()
    """Tasks whose record is newer than the announced version. They are repeated until the holder
    announces that version or withdraws them."""
    has_more: bool = False
    """Whether `changed` is truncated. The holder gets the next page with another heartbeat."""


class HoldersRequest(Message, frozen=True, kw_only=True, tag="ask_holders"):
    """A request to a replica for the nodes that have pieces of a task."""

    task_id: TaskIdBytes
    blob_id: BlobIdBytes | None = None
    """The blob to look for, by default the task's current one."""


class HolderEntry(CompactRecord, frozen=True):
    """A live node that has pieces of a task."""

    node_id: NodeIdBytes
    pieces: PieceCount
    """Meaningless for a complete copy of an old version, whose size a scheduler may not know."""
    complete: bool


class HoldersResponse(Message, frozen=True, kw_only=True, tag="holders_reply"):
    """The live holders known to the replica, those with complete copies first."""

    holders: Annotated[tuple[HolderEntry, ...], Meta(max_length=MAX_HOLDERS_PER_MESSAGE)]
    covered: bool = False
    """Whether every piece is available from at least one live holder."""
    replicas: ReplicaIds = ()
    """The task's replicas according to the responder's ring. Set only if the responder is not a
    replica itself."""


class CopiesRequest(Message, frozen=True, kw_only=True, tag="ask_copies"):
    """A request to a replica for the copies of several tasks."""

    task_ids: TaskIds
    only_counted: bool = False
    """Whether to list only the copies that count toward the required number, and no more than that.

    If several are required, each must be on another trusted machine, and must not be linked.
    """


class AllHoldersRequest(Message, frozen=True, kw_only=True, tag="ask_all_holders"):
    """A request to a replica for the nodes that have pieces of several tasks, online or not."""

    task_ids: TaskIds


class CopiesResponse(Message, frozen=True, kw_only=True, tag="copies_reply"):
    """The copies of as many of the requested tasks as fit, in the order of the request."""

    copies: Annotated[tuple[HolderIds | None, ...], Meta(max_length=MAX_TASKS_PER_MESSAGE)]
    """Each list may be truncated. For a `CopiesRequest`, it starts with the publisher and the
    trusted machines. None means that the responder is not a replica of that task."""


SampleKind = Literal["spare", "under_replicated"]


class SampleTasksRequest(Message, frozen=True, kw_only=True, tag="sample_tasks"):
    """A holder's request for a random sample of its own tasks.

    `spare` selects downloads that have more copies than their record requires, and tasks whose
    record has changed. `under_replicated` selects tasks that have fewer copies and that this holder
    should repair.
    """

    kind: SampleKind


class SampleTasksResponse(Message, frozen=True, kw_only=True, tag="sample_tasks_reply"):
    """The sampled tasks."""

    task_ids: TaskIds
    total: Count = 0
    """For `under_replicated`, the estimated number of tasks that the sample was drawn from."""


MAX_PIECE_RUNS = 4096
"""The maximum number of piece runs per message. A child sends the rest in its next report."""
MAX_PARENTS_PER_MESSAGE = 32
MAX_PARENT_REPORTS = 64
STRIPE_COUNT = 8
"""Cross-zone downloads are split into stripes. Piece `i` belongs to stripe `i % STRIPE_COUNT`."""

SessionNumber = PositiveCount


class PieceRun(CompactRecord, frozen=True):
    """A range of `count` consecutive pieces starting at `first`."""

    first: PieceIndex
    count: Annotated[int, Meta(ge=1, le=MAX_PIECES)]


class PieceNeed(CompactRecord, frozen=True):
    """The range of pieces that a download needs parents for. It is empty while readers are idle."""

    start: PieceCount = 0
    stop: PieceCount = MAX_PIECES
    is_blocked: bool = False
    """Whether the download waits for a piece that none of its parents delivers."""


class ParentReport(CompactRecord, frozen=True):
    """Transfer statistics for one parent since the last report."""

    parent: NodeIdBytes
    size_bytes: Count
    elapsed_ms: Count


PieceRuns = Annotated[tuple[PieceRun, ...], Meta(max_length=MAX_PIECE_RUNS)]
ParentIds = Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_PARENTS_PER_MESSAGE)]
StripeMask = Annotated[int, Meta(ge=0, le=2**STRIPE_COUNT - 1)]
SessionStatus = Literal["assigned", "unregistered", "not_replica", "deleted"]


class RegisterPeerRequest(Message, frozen=True, kw_only=True, tag="register_peer"):
    """A child's request to open a session, or to move one from another replica."""

    task_id: TaskIdBytes
    blob_id: BlobIdBytes
    generation: Generation
    """The generation of the child's manifest, which shows whether a tombstone applies to it."""
    publisher: NodeIdBytes
    """The signer of that manifest, which may have the blob before any holder announces it."""
    session: SessionNumber
    """A number chosen by the child. A new one replaces its previous session for the blob."""
    piece_count: PieceCount
    have: PieceRuns
    parents: ParentIds
    """The child's current parents, which the replica keeps unless it knows better ones."""
    need: PieceNeed = PieceNeed()


class ReportPiecesRequest(Message, frozen=True, kw_only=True, tag="report_pieces"):
    """A child's progress report.

    It is sent once per report interval while pieces arrive, and every five seconds otherwise.
    """

    task_id: TaskIdBytes
    blob_id: BlobIdBytes
    session: SessionNumber
    have: PieceRuns
    """The pieces received since the last report."""
    reports: Annotated[tuple[ParentReport, ...], Meta(max_length=MAX_PARENT_REPORTS)]
    failed: ParentIds
    """The parents that the child has temporarily stopped using."""
    need: PieceNeed = PieceNeed()


class SessionResponse(Message, frozen=True, kw_only=True, tag="session_reply"):
    """The status of a session and its assigned parents, best first."""

    status: SessionStatus
    version: Count = 0
    """A counter that increases with each assignment, so that stale ones can be ignored."""
    parents: ParentIds = ()
    far: ParentIds = ()
    """The parents in other zones. The child fetches the stripes in `shares` from them, and any
    pieces that they suggest, unless a parent in its own zone has those pieces."""
    shares: StripeMask = 0
    """A stripe mask. Bit `i` selects the pieces whose index modulo 8 is `i`."""
    replicas: ReplicaIds = ()
    """For the status `not_replica`, the task's replicas according to the responder's ring."""


class AssignParents(Message, frozen=True, kw_only=True, tag="assign_parents"):
    """A replica's notification of a new assignment, or of the task's deletion (`deleted`)."""

    task_id: TaskIdBytes
    session: SessionNumber
    version: Count
    parents: ParentIds
    far: ParentIds = ()
    shares: StripeMask = 0
    deleted: bool = False


class LeaveTask(Message, frozen=True, kw_only=True, tag="leave_task"):
    """A child's notification that its session has ended. `complete` means it has every piece."""

    task_id: TaskIdBytes
    blob_id: BlobIdBytes
    session: SessionNumber
    complete: bool
