"""Reading, writing, watching and listing task records.

    any node                           scheduler
    ReadRecordsRequest        ->
                              <-       ReadRecordsResponse
    WriteRecordsRequest       ->
                              <-       WriteRecordsResponse
    WatchRecordRequest        ->
                              <-       WatchRecordResponse

    any node                           each live replica of a degraded record
    PeekRecordsRequest        ->
                              <-       PeekRecordsResponse
    OfferRecordsRequest       ->
                              <-       OfferRecordsResponse

    any node                           each scheduler
    ListTasksRequest          ->
                              <-       ListTasksResponse

Reads and writes are batched, with a separate result for each task. Listings are sorted and
paginated. Each scheduler lists the records that it replicates, so every task appears three times
and the requester merges the pages.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Annotated, Literal, TypeVar

from msgspec import Meta

from gossipcache.model.fields import Digest
from gossipcache.model.ids import (
    MAX_CID_BYTES,
    MAX_TAG_BYTES,
    TaskId,
    derive_task_id,
    format_task_name,
)
from gossipcache.model.modes import Mask
from gossipcache.protocol.codec import (
    MAX_RESPONSE_ROWS_BYTES,
    CompactRecord,
    Count,
    MapRecord,
    Message,
    NodeIdBytes,
)
from gossipcache.protocol.manifest import MAX_UPSTREAM_CHARS, TaskIdBytes
from gossipcache.protocol.signing import Signed
from gossipcache.protocol.versions import Context
from gossipcache.requests import Retention

MAX_TASKS_PER_MESSAGE = 128
MAX_RECORD_BYTES = 48 * 1024
"""The size limit of an encoded record. A typical one is about 600 bytes."""
MAX_HISTORY_ENTRIES = 8
MAX_VOTERS = 64
WRITE_ID_BYTES = 8

T = TypeVar("T")

Batch = Annotated[tuple[T, ...], Meta(max_length=MAX_TASKS_PER_MESSAGE)]
"""One item for each task of a message."""
TaskIdBatch = Batch[TaskIdBytes]
EncodedRecord = Annotated[bytes, Meta(max_length=MAX_RECORD_BYTES)]
"""An encoded `RecordValue`, or empty if the record does not exist."""
WriteId = Annotated[bytes, Meta(min_length=WRITE_ID_BYTES, max_length=WRITE_ID_BYTES)]
DigestText = Annotated[str, Meta(max_length=80)]
ErrorCode = Annotated[str, Meta(max_length=40)]
"""An error code, or empty on success."""
Epoch = Count
"""A succession of rings in which records are linearizable (see `dht.records.epoch`), or 0."""


def split_into_messages[T](
    items: Iterable[T], get_size_bytes: Callable[[T], int] = lambda _item: 0
) -> Iterator[list[T]]:
    """Group `items` into batches that respect both `MAX_TASKS_PER_MESSAGE` and the size limit."""
    batch: list[T] = []
    batch_bytes = 0
    for item in items:
        size_bytes = get_size_bytes(item)
        is_full = len(batch) == MAX_TASKS_PER_MESSAGE
        if batch and (is_full or batch_bytes + size_bytes > MAX_RESPONSE_ROWS_BYTES):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(item)
        batch_bytes += size_bytes
    if batch:
        yield batch


class RecordRevision(CompactRecord, frozen=True):
    """An entry in a record's history. `digest` is the content digest, or empty for a deletion."""

    version: Count
    at_s: Count
    """The Unix time of the write, according to a scheduler's clock."""
    publisher: NodeIdBytes
    digest: DigestText
    write_id: WriteId
    generation: Count = 0
    """The generation of the manifest that was published or renewed, or 0 for a deletion."""


class RecordValue(CompactRecord, frozen=True, kw_only=True):
    """A task's record: either a manifest, or a tombstone and the deleted manifest.

    Additional fields are ignored for forward compatibility.
    """

    version: Count
    """The previous version plus one, or the Unix time in milliseconds if that is greater."""
    manifest: Signed
    renewal: Signed | None = None
    tombstone: Signed | None = None
    previous: Signed | None = None
    """The manifest that `manifest` replaced, which `rollback` and `export --version` can reach."""
    previous_renewal: Signed | None = None
    history: Annotated[tuple[RecordRevision, ...], Meta(max_length=MAX_HISTORY_ENTRIES)] = ()
    """The most recent revisions, ending with this one."""
    replaced: Context = ()
    """The union of the contexts that have reached the record. Raising it keeps `version`."""


class IfAbsentOrSame(CompactRecord, frozen=True, tag="absent_or_same"):
    """The condition that the task does not exist, or has the same content already."""


class IfAbsent(CompactRecord, frozen=True, tag="absent"):
    """The condition that the task does not exist."""


class IfDigest(CompactRecord, frozen=True, tag="digest"):
    """The condition that the task's content has this digest."""

    digest: DigestText


class IfVersion(CompactRecord, frozen=True, tag="version"):
    """The condition that the task is at this version."""

    version: Count
    """The generation of the manifest to replace, or the version of the record to delete."""


class Unconditional(CompactRecord, frozen=True, tag="any"):
    """The condition that always holds."""


WriteCondition = IfAbsentOrSame | IfAbsent | IfDigest | IfVersion | Unconditional


class RecordChange(MapRecord, frozen=True, kw_only=True):
    """A write of a manifest, renewal or tombstone to one task's record."""

    task_id: TaskIdBytes
    write_id: WriteId
    """A random idempotency key. If it is in the record's history, an earlier attempt succeeded."""
    manifest: Signed | None = None
    """The new manifest, or the one that `tombstone` deletes."""
    renewal: Signed | None = None
    tombstone: Signed | None = None
    condition: WriteCondition = IfAbsentOrSame()
    """What the record may hold. A tombstone heeds only `IfVersion`, and a renewal no condition."""
    is_replay: bool = False
    """Whether a holder is submitting a write that the record's epoch has not confirmed."""
    previous: Signed | None = None
    """The previous version of a replayed `manifest`, if the holder has it."""
    has_conflict_copy: bool = False
    """Whether a replayed `manifest` is kept under another tag now, and so counts as replaced."""
    disproves: Digest | None = None
    """The hash of a forged manifest to replace. A scheduler sets this together with `is_replay`
    after verifying that the cid is the digest of the content of `manifest`."""
    seen: Count | None = None
    """The record version that the sender knew before its first attempt."""
    displaces: Digest | None = None
    """The hash of a repeat that is kept under another tag now. If it is still the head, a replayed
    `manifest` that is a later change takes its place."""


class ReadRecordsRequest(Message, frozen=True, kw_only=True, tag="read_records"):
    """A request for the records of a batch of tasks."""

    task_ids: TaskIdBatch


class ReadRecordsResponse(Message, frozen=True, kw_only=True, tag="records_read"):
    """The requested records, in request order, truncated to fit in one message.

    A record is None if no quorum was reached. `degraded` lists those whose quorum needs a
    scheduler that is declared dead, so that retrying is pointless.

    `wall_s` is the low median of the schedulers' clocks,
    as a Unix timestamp, and determines expiry. `latest_wall_s` is the high median, at which a new
    TTL starts. `is_time_confirmed` is true if at least two clocks were read, or if the cluster has
    only one scheduler.

    `voters` are the schedulers whose answers made up the quorums, or empty if that is not known.
    """

    values: Batch[EncodedRecord | None]
    wall_s: Count
    latest_wall_s: Count
    is_time_confirmed: bool
    epoch: Epoch
    degraded: TaskIdBatch = ()
    voters: Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_VOTERS)] = ()


class PeekRecordsRequest(Message, frozen=True, kw_only=True, tag="peek_records"):
    """A request for one scheduler's newest version of some degraded records."""

    task_ids: TaskIdBatch


class PeekedRecord(CompactRecord, frozen=True):
    """A record that no quorum has vouched for.

    `epoch` is 0 if the record is provisional, or if it is missing and the responder is not one of
    its replicas.
    """

    value: EncodedRecord
    epoch: Epoch
    is_offered: bool = False
    """Whether it comes from a holder rather than from a register."""


class PeekRecordsResponse(Message, frozen=True, kw_only=True, tag="records_peeked"):
    """The requested records, in request order, truncated to fit in one message."""

    records: Batch[PeekedRecord]


class RecordOffer(CompactRecord, frozen=True):
    """A holder's write, and the epoch that confirmed it, or 0 if it is provisional."""

    manifest: Signed
    renewal: Signed | None
    epoch: Epoch
    tombstone: Signed | None = None
    """Set if the write is the deletion of `manifest`."""


class OfferRecordsRequest(Message, frozen=True, kw_only=True, tag="offer_records"):
    """A request to serve writes from memory for as long as their records are degraded."""

    offers: Batch[RecordOffer]


class OfferRecordsResponse(Message, frozen=True, kw_only=True, tag="records_offered"):
    """The tasks for which the responder now serves the offered write or a newer one."""

    accepted: TaskIdBatch


class ForgetRequest(Message, frozen=True, kw_only=True, tag="forget_members"):
    """A request to treat members as gone for good. A peer may name only itself, as it leaves."""

    nodes: Annotated[tuple[NodeIdBytes, ...], Meta(max_length=1000)]
    replays: bool = False
    """Whether to respond only after replaying the references that the current epoch may lack."""


class ForgetResponse(Message, frozen=True, kw_only=True, tag="members_forgotten"):
    """An acknowledgement of a `ForgetRequest`."""


class WatchRecordRequest(Message, frozen=True, kw_only=True, tag="await_version"):
    """A long poll that returns once the record is newer than `version`, or after 30 s."""

    task_id: TaskIdBytes
    version: Count


class WatchRecordResponse(Message, frozen=True, kw_only=True, tag="version_known"):
    """A signal that the record may have changed and should be read again."""


class WriteRecordsRequest(Message, frozen=True, kw_only=True, tag="write_records"):
    """A request to apply a batch of record changes."""

    changes: Batch[RecordChange]


class WriteResult(CompactRecord, frozen=True):
    """The record after a write, or the error that prevented the write.

    `value` is empty if the requester can derive it from what it wrote, and after any error but
    `StaleVersion`. `version` is the record's latest version.
    """

    version: Count
    value: EncodedRecord
    code: ErrorCode
    message: Annotated[str, Meta(max_length=1000)]


class WriteRecordsResponse(Message, frozen=True, kw_only=True, tag="records_written"):
    """The result of each change, in request order, truncated to fit in one message.

    `has_waited` means that a replica has waited for read leases meanwhile.
    """

    results: Batch[WriteResult]
    epoch: Epoch
    has_waited: bool = False


MAX_TASKS_PER_PAGE = 1000
MAX_LISTED_ETAG_BYTES = 80
MAX_LISTED_HOLDERS = 8
"""How many holders a listing names per task. Any others are only counted."""

Cid = Annotated[str, Meta(max_length=MAX_CID_BYTES)]
Tag = Annotated[str, Meta(max_length=MAX_TAG_BYTES)]


class TaskName(CompactRecord, frozen=True, order=True):
    """A task's cid and tag. Names are ordered by Unicode code point."""

    cid: Cid
    tag: Tag

    @property
    def task_id(self) -> TaskId:
        """Raises `UsageError` if the name is invalid."""
        return derive_task_id(self.cid, self.tag)

    @property
    def display_name(self) -> str:
        """The name for a message, for example `'model' (tag v1)`."""
        return format_task_name(self.cid, self.tag)


class ListTasksRequest(Message, frozen=True, kw_only=True, tag="list_tasks"):
    """A request for a page of tasks whose cid starts with `prefix`, following the name `after`."""

    prefix: Cid
    after: TaskName | None
    only_spread: bool = False
    """Whether to omit the tasks of which neither version is a spread directory."""


class ListedTask(CompactRecord, frozen=True):
    """One entry in a task listing. Deleted and expired tasks are not listed."""

    name: TaskName
    version: Count
    """The version of the task's record."""
    size: Count
    """The size of the content. For an index, the total size of what it lists."""
    created_at: Count
    """The Unix time of publication, according to the publisher's clock."""
    publisher: NodeIdBytes
    copies: Count
    """The number of live nodes with a complete copy."""
    holders: Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_LISTED_HOLDERS)]
    """The IDs of up to eight of the nodes with a complete copy."""
    kind: Literal["file", "tree", "index"] = "file"
    digest: DigestText = ""
    etag: Annotated[str, Meta(max_length=MAX_LISTED_ETAG_BYTES)] = ""
    """The "etag" in the manifest's metadata, if any."""
    retention: Retention = "keep"
    upstream: Annotated[str, Meta(max_length=MAX_UPSTREAM_CHARS)] = ""
    """The model, image or bucket that a mirror fetched the task for, if any."""
    last_change: Count = 0
    """The latest version in the record's history."""
    mask: Mask = 0
    """The permissions that no copy of a file may have; see `model.modes`."""
    is_spread: bool = False
    """Whether this is a spread directory. `copies` and `holders` are then those of its head."""


class ListTasksResponse(Message, frozen=True, kw_only=True, tag="tasks_listed"):
    """A page of tasks, sorted by name."""

    tasks: Annotated[tuple[ListedTask, ...], Meta(max_length=MAX_TASKS_PER_PAGE)]
    until: TaskName | None
    """The last name that this page covers, or None if it is the last page."""
    is_degraded: bool = False
    """Whether some records are degraded, so that the listing may be out of date."""
    offline: Annotated[tuple[NodeIdBytes, ...], Meta(max_length=1000)] = ()
    """The offline ring members, if some records are degraded."""
