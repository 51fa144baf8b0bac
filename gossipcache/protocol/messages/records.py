"""The records of tasks, between any node and a scheduler.

        any node                           scheduler
        ReadRecords               ->
                                  <-       RecordsRead
        WriteRecords              ->
                                  <-       RecordsWritten
        AwaitVersion              ->
                                  <-       VersionKnown

One message can name many tasks. Each has a result of its own.

The names of all tasks, in order and in pages.

        any node                           each scheduler
        ListTasks                 ->
                                  <-       TasksListed

A scheduler lists the tasks whose records it keeps. So each task comes from three schedulers, and
the asker merges their pages.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from gossipcache.model.ids import MAX_CID_BYTES, MAX_TAG_BYTES
from gossipcache.protocol.codec import CompactRecord, MapRecord, Message
from gossipcache.protocol.manifest import Count, Digest, NodeIdBytes, TaskIdBytes
from gossipcache.protocol.signing import Signed

MAX_TASKS_PER_MESSAGE = 128
"""Most tasks in one message."""
MAX_RECORD_BYTES = 48 * 1024
"""The longest record. Most have about 700 bytes."""
MAX_HISTORY_ENTRIES = 8
WRITE_ID_BYTES = 8

TaskIdBatch = Annotated[tuple[TaskIdBytes, ...], Meta(max_length=MAX_TASKS_PER_MESSAGE)]
EncodedRecord = Annotated[bytes, Meta(max_length=MAX_RECORD_BYTES)]
"""An encoded `RecordValue`. Empty: there is no record."""
WriteId = Annotated[bytes, Meta(min_length=WRITE_ID_BYTES, max_length=WRITE_ID_BYTES)]
ErrorCode = Annotated[str, Meta(max_length=40)]
"""The code of an error; empty if there is none."""


class RecordRevision(CompactRecord, frozen=True):
    """One version of a record. `digest` is that of the content; empty for a deletion."""

    version: Count
    at_s: Count
    """When it was written, in seconds since 1970, by the clock of a scheduler."""
    publisher: NodeIdBytes
    digest: Annotated[str, Meta(max_length=80)]
    write_id: WriteId


class RecordValue(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The record of a task: a manifest, or a tombstone with the deleted manifest.

    Fields that this program does not know are ignored, so that newer nodes can add some.
    """

    version: Count
    """The last version + 1, or the milliseconds since 1970 if these are more."""
    manifest: Signed | None = None
    renewal: Signed | None = None
    tombstone: Signed | None = None
    history: Annotated[tuple[RecordRevision, ...], Meta(max_length=MAX_HISTORY_ENTRIES)] = ()
    """The last versions, this one last."""


class RecordChange(MapRecord, frozen=True, kw_only=True):
    """A write to the record of one task: a manifest, the renewal of the present one, or a
    tombstone."""

    task_id: TaskIdBytes
    write_id: WriteId
    """Random. If the record names it already, an earlier try has succeeded."""
    manifest: Signed | None = None
    renewal: Signed | None = None
    tombstone: Signed | None = None
    condition: Annotated[str, Meta(max_length=80)] = ""
    """What may stand there now. Empty: nothing, or the same content. "none": nothing. "any":
    everything. Otherwise content with this digest. With a tombstone: the version of the record,
    or empty."""
    is_restore: bool = False
    """A holder restores a record that the schedulers have lost: `manifest`, with its
    `renewal` if there is one."""
    disproves: Digest | None = None
    """The name of a false manifest. A scheduler sends this with `is_restore`, after it has verified
    that the cid names the content of `manifest`."""
    seen: Count | None = None
    """The version that the sender knew before its first try."""


class ReadRecordsRequest(Message, frozen=True, kw_only=True, tag="read_records"):
    """What are the records of these tasks? Answered by `ReadRecordsResponse`."""

    task_ids: TaskIdBatch


class ReadRecordsResponse(Message, frozen=True, kw_only=True, tag="records_read"):
    """The records of the first tasks requested, as many as fit; None without a quorum.

    `wall_s` is the low median of the schedulers' clocks, in seconds since 1970, and determines
    expiry. `latest_wall_s` is the high median, at which a new TTL starts. `is_time_confirmed`: at
    least two clocks were read, or the cluster has only one scheduler.
    """

    values: Annotated[tuple[EncodedRecord | None, ...], Meta(max_length=MAX_TASKS_PER_MESSAGE)]
    wall_s: Count
    latest_wall_s: Count
    is_time_confirmed: bool


class WatchRecordRequest(Message, frozen=True, kw_only=True, tag="await_version"):
    """Answer by `WatchRecordResponse` as soon as you store a later version than this of the record, or
    after 30 s."""

    task_id: TaskIdBytes
    version: Count


class WatchRecordResponse(Message, frozen=True, kw_only=True, tag="version_known"):
    """Read the record next: there can be a later version."""


class WriteRecordsRequest(Message, frozen=True, kw_only=True, tag="write_records"):
    """Change these records. Answered by `WriteRecordsResponse`."""

    changes: Annotated[tuple[RecordChange, ...], Meta(max_length=MAX_TASKS_PER_MESSAGE)]


class WriteResult(CompactRecord, frozen=True):
    """The record after the write, or the reason why it was not changed. `value` is empty if it is
    what the sender wrote. `version`: the last version of the record."""

    version: Count
    value: EncodedRecord
    code: ErrorCode
    message: Annotated[str, Meta(max_length=1000)]


class WriteRecordsResponse(Message, frozen=True, kw_only=True, tag="records_written"):
    """Results for the first changes of the request, as many as fit."""

    results: Annotated[tuple[WriteResult, ...], Meta(max_length=MAX_TASKS_PER_MESSAGE)]


MAX_TASKS_PER_PAGE = 1000
"""Most tasks on one page."""
MAX_LISTED_HOLDERS = 8
"""So many holders of a task are named. The others are only counted."""

Cid = Annotated[str, Meta(max_length=MAX_CID_BYTES)]
Tag = Annotated[str, Meta(max_length=MAX_TAG_BYTES)]


class TaskName(CompactRecord, frozen=True, order=True):
    """The name of a task. Names are in the order of their characters' Unicode numbers."""

    cid: Cid
    tag: Tag


class ListTasksRequest(Message, frozen=True, kw_only=True, tag="list_tasks"):
    """Which tasks do you know whose cid begins with `prefix`, and whose name comes after `after`?
    Answered by `ListTasksResponse`."""

    prefix: Cid
    after: TaskName | None


class ListedTask(CompactRecord, frozen=True):
    """A task that was not deleted and has not expired."""

    name: TaskName
    version: Count
    """The version of its record."""
    size: Count
    created_at: Count
    """When it was published, in seconds since 1970, by the clock of the publisher."""
    publisher: NodeIdBytes
    copies: Count
    """How many alive nodes have all of it."""
    holders: Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_LISTED_HOLDERS)]
    """Some of these nodes."""


class ListTasksResponse(Message, frozen=True, kw_only=True, tag="tasks_listed"):
    """One page, by name."""

    tasks: Annotated[tuple[ListedTask, ...], Meta(max_length=MAX_TASKS_PER_PAGE)]
    until: TaskName | None
    """The page has all tasks up to this name. None: there are no more."""
