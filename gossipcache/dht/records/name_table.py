"""Find one scheduler's records by name, by end of life and by retention.

The acceptor is keyed by task ID, which is a hash of the name. The table exists only in memory. It
follows the records in the background, and a listing first lets it catch up.
"""

from collections.abc import Callable, Sequence
from functools import lru_cache
from math import inf
from typing import NamedTuple

from msgspec.structs import replace
from sortedcontainers import SortedList, SortedSet

from gossipcache.dht.records.acceptor import Acceptor, get_replicas
from gossipcache.dht.records.task_record import TaskRecord, decode_record
from gossipcache.model.ids import (
    NODE_ID_BYTES,
    SHARD_CLAIM_PREFIX,
    BlobId,
    NodeId,
    TaskId,
    derive_task_id,
    is_shard,
)
from gossipcache.model.modes import get_mask
from gossipcache.protocol.codec import MAX_RESPONSE_ROWS_BYTES
from gossipcache.protocol.manifest import Manifest
from gossipcache.protocol.messages.records import (
    MAX_LISTED_ETAG_BYTES,
    MAX_LISTED_HOLDERS,
    MAX_TASKS_PER_PAGE,
    ListedTask,
    ListTasksRequest,
    ListTasksResponse,
    TaskName,
)

BATCH_SIZE = 200
"""How many records to process between Trio checkpoints (about 3 ms of work)."""
MAX_SCANNED_PER_PAGE = 2000
"""Limits the work per page, because most of the scanned entries may be deleted tasks."""
_SUMMARY_CACHE_SIZE = 4096
"""How many records can be listed again without being decoded. Each takes about 2 KB."""
_ROW_OVERHEAD_BYTES = 192
"""An upper bound on the encoded size of a listed task, excluding its name and holders."""

Name = tuple[str, str]
"""A task's cid and tag."""
HolderFinder = Callable[[TaskId, BlobId, int], Sequence[NodeId]]
"""Returns the nodes that have a complete copy of a task's blob, given its number of pieces."""


class _Summary(NamedTuple):
    """What a listing needs of a record that has a manifest."""

    row: ListedTask
    """Without the holders, which change independently of the record."""
    blob_id: BlobId
    piece_count: int
    expires_at: float


class NameTable:
    """The tasks stored in an acceptor, sorted by cid and tag.

    `get_offer` returns the record to serve in place of the acceptor's, if holders have made offers.
    `on_spread_changed` is called for a record whose change may have left shards without a name.
    """

    def __init__(
        self,
        acceptor: Acceptor,
        get_offer: Callable[[TaskId], TaskRecord | None],
        on_spread_changed: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_spread_changed = on_spread_changed
        self._get_offer = get_offer
        self._acceptor = acceptor
        self._entries = SortedList()
        """The names to list. Deleted tasks are removed lazily, when a listing encounters them."""
        self._tombstones = SortedList()
        """The names of deleted tasks. Purged ones are removed lazily."""
        self._tombstone_names: dict[TaskId, Name] = {}
        self._ends_at: dict[TaskId, float] = {}
        """When each task was deleted or expires. Purged tasks are removed lazily."""
        self._index_members: set[TaskId] = set()
        self._spread_names = SortedSet()
        """The names of which the current or the previous version is a spread directory."""
        self.has_spread_records = False
        """Whether there is, or was since the start, a spread directory, a shard or a claim."""

    @property
    def has_index_members(self) -> bool:
        """Whether any task has the retention "indexed"."""
        return any(key in self._acceptor.registers for key in self._index_members)

    def list_spread_tasks(self) -> list[TaskId]:
        """Return the tasks of which the current or the previous version is a spread directory."""
        return [derive_task_id(*name) for name in self._spread_names]

    def is_vacant(self, subtree: str) -> bool:
        """Return whether no record, even of a deletion, has a name below `subtree`."""
        if self._acceptor.unprocessed_keys:
            return False
        # "0" is the character that follows the slash.
        first, end = (f"{subtree}/",), (f"{subtree}0",)
        return not any(any(names.irange(first, end)) for names in (self._entries, self._tombstones))

    def list_ended(self, before_s: float) -> list[TaskId]:
        """Return the tasks that were deleted or expired before the Unix time `before_s`."""
        ended = [key for key, ends_at in self._ends_at.items() if ends_at <= before_s]
        for key in ended:
            if key not in self._acceptor.registers:
                self._forget_state(key)
        return [key for key in ended if key in self._ends_at]

    def process_next_batch(self) -> bool:
        """Process a batch of new records, newest first, and return whether any remain."""
        unprocessed, registers = self._acceptor.unprocessed_keys, self._acceptor.registers
        for _ in range(min(BATCH_SIZE, len(unprocessed))):
            key, _ = unprocessed.popitem()
            record = decode_record(registers[key].value)
            if record is not None:
                self._add_record(key, record)
        if not unprocessed:
            unprocessed.clear()  # Deleting keys does not shrink a dict.
        return bool(unprocessed)

    def _forget_state(self, key: TaskId) -> None:
        self._ends_at.pop(key, None)
        self._index_members.discard(key)
        if key in self._tombstone_names:
            self._tombstones.discard(self._tombstone_names.pop(key))

    def _add_record(self, key: TaskId, record: TaskRecord) -> None:
        self._forget_state(key)
        manifest = record.last_manifest.manifest
        self._track_spread(record)
        if record.manifest is None:
            self._ends_at[key] = record.version / 1000
            self._tombstone_names[key] = name = manifest.cid, manifest.tag
            self._tombstones.add(name)
            return
        if manifest.expires_at is not None:
            self._ends_at[key] = manifest.expires_at
        if manifest.retention == "indexed":
            self._index_members.add(key)
        self.add_name(manifest)

    def _track_spread(self, record: TaskRecord) -> None:
        manifest, previous = record.last_manifest.manifest, record.previous
        name = manifest.cid, manifest.tag
        is_spread = manifest.is_spread or (previous is not None and previous.manifest.is_spread)
        was_spread = name in self._spread_names
        if is_spread and record.manifest is not None:
            self._spread_names.add(name)
        elif was_spread:
            self._spread_names.remove(name)
        if is_spread or was_spread or manifest.cid.startswith(SHARD_CLAIM_PREFIX):
            self.has_spread_records = True
            self._on_spread_changed()
        elif is_shard(manifest.cid):
            self.has_spread_records = True

    def add_name(self, manifest: Manifest) -> None:
        name = manifest.cid, manifest.tag
        if name not in self._entries:
            self._entries.add(name)

    def list_page(
        self,
        message: ListTasksRequest,
        now_s: float,
        get_holders: HolderFinder,
    ) -> ListTasksResponse:
        """Return the next tasks in name order, as many as fit in one message."""
        names = self._spread_names if message.only_spread else self._entries
        start = names.bisect_left((message.prefix,))
        if message.after is not None:
            start = max(start, names.bisect_right((message.after.cid, message.after.tag)))
        following: list[Name] = names[start : start + MAX_SCANNED_PER_PAGE + 1]
        scanned = following[:MAX_SCANNED_PER_PAGE]
        last = scanned[-1] if len(following) > len(scanned) else None
        previous: Name | None = None
        tasks: list[ListedTask] = []
        remaining_bytes = MAX_RESPONSE_ROWS_BYTES
        for name in scanned:
            if not name[0].startswith(message.prefix):
                last = None
                break
            task = self._build_listed_task(name, now_s, get_holders)
            if task is not None:
                remaining_bytes -= _estimate_row_size(task)
                if remaining_bytes < 0 or len(tasks) == MAX_TASKS_PER_PAGE:
                    last = previous
                    break
                tasks.append(task)
            previous = name
        return ListTasksResponse(
            tasks=tuple(tasks), until=None if last is None else TaskName(*last)
        )

    def _build_listed_task(
        self,
        name: Name,
        now_s: float,
        get_holders: HolderFinder,
    ) -> ListedTask | None:
        key = derive_task_id(*name)
        offer = self._get_offer(key)
        if offer is None:
            summary = _summarize_encoded(self._acceptor.get_register(key).value)
        else:
            summary = _summarize(offer)
        if summary is None:
            if offer is None:  # An offered deletion may never reach the register.
                self._entries.discard(name)
            return None
        if summary.expires_at <= now_s:
            return None
        acceptor = self._acceptor
        if offer is None and acceptor.me not in get_replicas(acceptor.ring.members, key):
            return None  # We no longer replicate this record, so it may be stale.
        holders = get_holders(key, summary.blob_id, summary.piece_count)
        return replace(
            summary.row, copies=len(holders), holders=tuple(holders[:MAX_LISTED_HOLDERS])
        )


@lru_cache(_SUMMARY_CACHE_SIZE)
def _summarize_encoded(value: bytes) -> _Summary | None:
    record = decode_record(value)
    return None if record is None else _summarize(record)


def _summarize(record: TaskRecord) -> _Summary | None:
    """Return None if the task is deleted."""
    if record.manifest is None:
        return None
    manifest = record.manifest.manifest
    row = ListedTask(
        name=TaskName(manifest.cid, manifest.tag),
        version=record.version,
        size=manifest.reported_size,
        created_at=manifest.created_at,
        publisher=record.manifest.publisher,
        copies=0,
        holders=(),
        kind=manifest.kind,
        digest=manifest.digest,
        etag=dict(manifest.metadata).get("etag", "")[:MAX_LISTED_ETAG_BYTES],
        retention=manifest.retention,
        upstream=manifest.upstream,
        last_change=record.history[-1].version,
        mask=get_mask(manifest),
        is_spread=manifest.is_spread,
    )
    expires_at = inf if manifest.expires_at is None else manifest.expires_at
    return _Summary(row, record.manifest.blob_id, manifest.piece_count, expires_at)


def _estimate_row_size(task: ListedTask) -> int:
    """Return an upper bound on the encoded size of `task`, in bytes."""
    name_bytes = len((task.name.cid + task.name.tag + task.etag + task.upstream).encode())
    return name_bytes + len(task.holders) * (NODE_ID_BYTES + 1) + _ROW_OVERHEAD_BYTES
