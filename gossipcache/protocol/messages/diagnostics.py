"""Queries for status output, error messages and `gossipcache doctor`.

    any node                           each scheduler
    ListTransfersRequest      ->
                              <-       ListTransfersResponse
    ListChangesRequest        ->
                              <-       ListChangesResponse

    any node                           replica
    AvailabilityRequest       ->
                              <-       AvailabilityResponse

    any node                           any other node
    StatusRequest             ->
                              <-       StatusResponse
    ClockRequest              ->
                              <-       ClockResponse
    DialBackRequest           ->
                              <-       DialBackDatagram, DialBackResponse
    PathProbeRequest          ->
                              <-       PathProbeResponse

Each scheduler lists only what it knows, and the requester merges the results. All responses are
informational: they affect only what is shown to the user.
"""

from typing import Annotated

from msgspec import Meta

from gossipcache.protocol.codec import CompactRecord, Count, Message, NodeIdBytes
from gossipcache.protocol.manifest import BlobIdBytes, TaskIdBytes
from gossipcache.protocol.messages.records import (
    MAX_HISTORY_ENTRIES,
    Cid,
    RecordRevision,
    Tag,
    TaskName,
)
from gossipcache.protocol.messages.schedule import ParentIds

MAX_LISTED_TRANSFERS = 500
MAX_CHANGED_TASKS = 100


class ListTransfersRequest(Message, frozen=True, kw_only=True, tag="list_transfers"):
    """A request for the downloads that have a session on the receiving scheduler."""


class RunningTransfer(CompactRecord, frozen=True):
    """One node's download of one task."""

    name: TaskName
    size: Count
    node: NodeIdBytes
    parents: ParentIds
    """The parents currently assigned to the node."""
    pieces: Count
    """The number of pieces downloaded so far."""
    piece_count: Count


class ListTransfersResponse(Message, frozen=True, kw_only=True, tag="transfers_listed"):
    """The running downloads. A long list is truncated."""

    transfers: Annotated[tuple[RunningTransfer, ...], Meta(max_length=MAX_LISTED_TRANSFERS)]


class ListChangesRequest(Message, frozen=True, kw_only=True, tag="list_changes"):
    """A request for the most recently changed records on the receiving scheduler."""


class ChangedTask(CompactRecord, frozen=True):
    """A task and its recent revisions, oldest first."""

    name: TaskName
    history: Annotated[tuple[RecordRevision, ...], Meta(max_length=MAX_HISTORY_ENTRIES)]


class ListChangesResponse(Message, frozen=True, kw_only=True, tag="changes_listed"):
    """The most recently changed tasks, newest first."""

    tasks: Annotated[tuple[ChangedTask, ...], Meta(max_length=MAX_CHANGED_TASKS)]


MAX_LISTED_TAGS = 8
MAX_OFFLINE_COPIES = 8


class AvailabilityRequest(Message, frozen=True, kw_only=True, tag="ask_cause"):
    """A request for details of a task that is unavailable or about to be deleted.

    It is sent to the task's replicas. Before `once` replaces a name, it is also sent to the nodes
    that may hold `blob_id`.
    """

    task_id: TaskIdBytes
    cid: Cid
    blob_id: BlobIdBytes | None = None


class OfflineCopy(CompactRecord, frozen=True):
    """An offline node that was last known to hold a complete copy."""

    node_id: NodeIdBytes
    name: Annotated[str, Meta(max_length=64)]
    address: Annotated[str, Meta(max_length=300)]
    offline_ms: Count
    """How long the node has been offline."""


class AvailabilityResponse(Message, frozen=True, kw_only=True, tag="known_cause"):
    """A node's information about why a task may be unavailable."""

    tags: Annotated[tuple[Tag, ...], Meta(max_length=MAX_LISTED_TAGS)] = ()
    """The tags of live tasks with the same cid. An empty string represents the untagged task."""
    expired_at: Count = 0
    """The Unix time at which the task expired, or 0 if it has not."""
    offline: Annotated[tuple[OfflineCopy, ...], Meta(max_length=MAX_OFFLINE_COPIES)] = ()
    is_publisher_forgotten: bool = False
    """A node that has joined or restarted since `cluster forget` cannot know this by itself."""
    has_blob: bool = False
    """Whether the responder has all of the requested blob under this task."""
    has_bad_sector: bool = False
    """Whether the responder's disk works, but cannot read some pieces of the requested blob."""


MAX_LISTED_CONFLICTS = 10
MAX_OFFLINE_SCHEDULERS = 64
MAX_SAMPLED_NAMES = 3
MAX_SHORT_SHARDS = 1024
MAX_AWAITED_MACHINES = 64

MachineName = Annotated[str, Meta(max_length=64)]
Rates = Annotated[tuple[Count, ...], Meta(max_length=60)]


class StatusRequest(Message, frozen=True, kw_only=True, tag="get_status"):
    """A request for the receiver's disk use, traffic and view of the records."""

    needs_room: bool = False
    """Whether to wait until `evictable_bytes` is measured, however long that takes."""


class MirrorCounts(CompactRecord, frozen=True):
    """The totals of a node's `mirror_*` counters since it started."""

    hits: Count = 0
    misses: Count = 0
    sent_bytes: Count = 0
    origin_bytes: Count = 0


class PatchCounts(CompactRecord, frozen=True):
    """The totals of a node's `patch_bytes` counter since it started."""

    received_bytes: Count = 0
    rebuilt_bytes: Count = 0


class NameSample(CompactRecord, frozen=True):
    """A number of names, and a few of them."""

    count: Count = 0
    names: Annotated[tuple[TaskName, ...], Meta(max_length=MAX_SAMPLED_NAMES)] = ()


class MissingCopies(CompactRecord, frozen=True):
    """The names that lack copies, among those of which a scheduler is the first live replica."""

    without_copy: NameSample = NameSample()
    too_few: NameSample = NameSample()
    """These have a copy, but fewer than their manifests ask for."""
    awaited: Annotated[tuple[MachineName, ...], Meta(max_length=MAX_AWAITED_MACHINES)] = ()
    """The offline machines that may bring copies back. Empty if no copy is missing."""
    is_announcing: bool = False
    """Whether an online machine may have copies that it has yet to announce."""


class ShortShardsRequest(Message, frozen=True, kw_only=True, tag="list_short_shards"):
    """A request for the shards that lack copies, and that no other scheduler reports."""

    after: TaskIdBytes | None = None
    """The last task of the previous page."""


class ShortShardsResponse(Message, frozen=True, kw_only=True, tag="short_shards"):
    """One page of the shards that lack copies."""

    shards: Annotated[tuple[tuple[TaskIdBytes, bool], ...], Meta(max_length=MAX_SHORT_SHARDS)]
    """Their task ids in order, each with whether any copy is left."""
    has_more: bool


class StatusResponse(Message, frozen=True, kw_only=True, tag="status"):
    """The responder's status. `epoch`, `is_degraded` and `offline` count only from a scheduler."""

    version: Annotated[str, Meta(max_length=64)]
    store_bytes: Count
    quota_bytes: Count
    disk_free_bytes: Count | None
    send_rates: Rates
    """Bytes per second in each of the latest five-second intervals, newest first."""
    receive_rates: Rates
    conflicts: Annotated[tuple[TaskName, ...], Meta(max_length=MAX_LISTED_CONFLICTS)]
    """The latest conflict copies that the responder has created."""
    conflict_count: Count
    """How many it has created in the last hour."""
    epoch: Count
    is_degraded: bool
    offline: Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_OFFLINE_SCHEDULERS)]
    """The offline schedulers that the ring still needs."""
    mirror: MirrorCounts = MirrorCounts()
    patches: PatchCounts = PatchCounts()
    evictable_bytes: Count = 0
    """How much of `store_bytes` would make way for an import. Older nodes give an upper bound."""
    missing_copies: MissingCopies = MissingCopies()
    """It counts only from a scheduler."""


NONCE_BYTES = 16

Nonce = Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]


class ClockRequest(Message, frozen=True, kw_only=True, tag="ask_clock"):
    """A request for the receiver's wall-clock time, used to detect clock skew."""


class ClockResponse(Message, frozen=True, kw_only=True, tag="clock_reading"):
    """The responder's wall-clock time."""

    wall_time_ms: Annotated[int, Meta(ge=0, lt=2**53)]
    """Milliseconds since the Unix epoch."""


PATH_PROBE_BYTES = 32 * 1024
"""Enough for several full-size packets, even with jumbo frames."""

Padding = Annotated[bytes, Meta(max_length=PATH_PROBE_BYTES)]


class PathProbeRequest(Message, frozen=True, kw_only=True, tag="path_probe"):
    """A request to echo `padding`, which tests that large packets pass in both directions."""

    padding: Padding


class PathProbeResponse(Message, frozen=True, kw_only=True, tag="path_probed"):
    """The padding of the request."""

    padding: Padding


class DialBackRequest(Message, frozen=True, kw_only=True, tag="ask_call_back"):
    """A request to test whether the sender is reachable at the address in its member record.

    The receiver connects to that address, sends a `DialBackDatagram` with `nonce` to it, and
    responds within `timeout_ms`.
    """

    nonce: Nonce
    timeout_ms: Annotated[int, Meta(ge=1, le=10_000)]


class DialBackResponse(Message, frozen=True, kw_only=True, tag="called_back"):
    """The result of the connection attempt."""

    failure: Annotated[str, Meta(max_length=500)] = ""
    """The reason for the failure, or empty on success."""
    on_request: bool = False
    """Whether the responder can still reach the requester through `ReverseDialRequest`."""


class DialBackDatagram(Message, frozen=True, kw_only=True, tag="call_back"):
    """The datagram sent for a `DialBackRequest`, to test UDP reachability."""

    nonce: Nonce
