"""The store's rows, kept in a journal.

Rows stay encoded in memory, where they take less than half of the space of Python objects, and are
decoded on each lookup. All references of a task share one journal entry, so they change atomically.

Lookups never block, so the event loop may call them. Only the parts of `Store` have the
`WritableCatalog`. They run in worker threads, and hold its `lock` while they change rows.

An addition reaches the journal before it becomes visible. A removal takes effect even if the
journal cannot be written, because removals are how a full disk recovers. If we crash before the
deferred write, the next start drops the rows whose content is gone.
"""

import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from itertools import islice
from pathlib import PurePath
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from gossipcache.errors import EntryNotFound, NoSpace
from gossipcache.model.ids import BlobId, TaskId
from gossipcache.system.filesystem import Disk
from gossipcache.system.journal import Journal
from gossipcache.transfer.store.borrowed import BorrowedFiles
from gossipcache.transfer.store.name_index import NameIndex
from gossipcache.transfer.store.rows import Blob, Deletion, Reference, Segment
from gossipcache.transfer.store.usage_tally import UsageTally, is_plain

# The first byte of a journal key.
_BLOB, _TASK, _DELETION, _INITIALIZED = b"b", b"t", b"d", b"i"

Durability = Literal["required", "best_effort", "lazy"]
"""How a change is written.

required     Sync it, or raise `NoSpace` or `OSError` and change nothing.
best_effort  Sync it. If the disk fails, apply it anyway and write it later.
lazy         Like `best_effort`, without the sync.
"""


_encode = msgspec.msgpack.Encoder().encode
_decode_blob = lru_cache(32)(msgspec.msgpack.Decoder(Blob).decode)
"""A read looks its blob up several times, and the row of a large directory is long."""
_decode_references = msgspec.msgpack.Decoder(tuple[Reference, ...]).decode
_decode_deletion = msgspec.msgpack.Decoder(Deletion).decode


class Catalog:
    """A read-only view of the blobs, references and known deletions of a store.

    Its users can protect a blob and record a use, but cannot change a row. The attributes are live
    views that worker threads update, so copy one with `list` before iterating.

    Attributes:
        incomplete_blobs: The blobs in any state but "complete".
        unsynced_blobs: Written blobs whose files must be replaced; see `sync_download`.
        unreadable_blobs: The blobs that have a piece on a bad sector.
        linkable_blobs: The blobs that have segments or a link.
        exported_blobs: Those that hold the files of an output; see `LinkMeter`.
        borrowed: The files from `import --link`, and what they are charged.
        usage: The space that is taken for each reason.
        superseded_tasks: The tasks with a reference that is pending or not current.
        cache_tasks: The tasks with a reference whose retention is "cache".
        indexed_tasks: The tasks with a reference whose retention is "indexed".
        spread_tasks: The tasks with a reference to the head of a spread directory.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._used_bytes = 0
        self.task_count = 0
        """The number of tasks with a reference."""
        self._incomplete_blobs: dict[BlobId, None] = {}
        self._unsynced_blobs: dict[BlobId, None] = {}
        self._unreadable_blobs: dict[BlobId, None] = {}
        self._large_blobs: dict[BlobId, None] = {}
        """The blobs with more than one leaf."""
        self._large_tasks: dict[str, dict[TaskId, None]] = {}
        """The tasks that refer to one of those, by cid."""
        self._linkable_blobs: dict[BlobId, None] = {}
        self._superseded_tasks: dict[TaskId, None] = {}
        self._cache_tasks: dict[TaskId, None] = {}
        self._indexed_tasks: dict[TaskId, None] = {}
        self._spread_tasks: dict[TaskId, None] = {}
        self._expiring_tasks: dict[int, dict[TaskId, None]] = {}
        """The tasks with a TTL, grouped by `_get_expiry_bucket`."""
        self._referrers: dict[bytes, bytes | dict[bytes, None] | None] = {}
        """The tasks of each blob, as journal keys. Most have one, and a dict costs 200 bytes."""
        self._names = NameIndex()
        self._unreferenced: dict[BlobId, None] = {}
        self._segment_holders: dict[bytes, dict[BlobId, None]] = {}
        self._blobs_per_segment_file: Counter[int] = Counter()
        self._protections: Counter[BlobId] = Counter()
        self._protection_lock = threading.Lock()
        self._unsaved_uses: dict[BlobId, float] = {}
        self._deferred: dict[bytes, bytes | None] = {}
        """Changes that the journal could not take."""
        self.incomplete_blobs: Final = self._incomplete_blobs.keys()
        self.unsynced_blobs: Final = self._unsynced_blobs.keys()
        self.unreadable_blobs: Final = self._unreadable_blobs.keys()
        self.linkable_blobs: Final = self._linkable_blobs.keys()
        self.exported_blobs: Collection[BlobId] = ()
        self.borrowed: Final = BorrowedFiles()
        self.usage: Final = UsageTally()
        self.superseded_tasks: Final = self._superseded_tasks.keys()
        self.cache_tasks: Final = self._cache_tasks.keys()
        self.indexed_tasks: Final = self._indexed_tasks.keys()
        self.spread_tasks: Final = self._spread_tasks.keys()

    # Lookups

    @property
    def used_bytes(self) -> int:
        """The space that is charged to all blobs."""
        return self._used_bytes + self.borrowed.abandoned_bytes

    def estimate_downloaded_bytes(self) -> int:
        """Return the space that imports do not take. Some of it may be pinned, or a last copy."""
        linkable = filter(None, map(self.find_blob, list(self.linkable_blobs)))
        untallied = (blob for blob in linkable if not is_plain(blob))
        imported_bytes = self.usage.bytes_by_reason["imported"]
        for blob in untallied:
            if self.usage.get_reason(blob.blob_id) == "imported":
                imported_bytes += self.count_own_bytes(blob)
        return max(0, self.used_bytes - imported_bytes)

    @property
    def is_initialized(self) -> bool:
        """False for a new journal, which may lack content that is on disk."""
        return self._get_value(_INITIALIZED) is not None

    def find_blob(self, blob_id: BlobId) -> Blob | None:
        value = self._get_value(_BLOB + blob_id)
        return None if value is None else _decode_blob(value)

    def get_blob(self, blob_id: BlobId) -> Blob:
        """Return a blob, or raise `EntryNotFound`."""
        blob = self.find_blob(blob_id)
        if blob is None:
            raise EntryNotFound("the content is not cached on this node")
        return blob

    def is_borrowed(self, blob_id: BlobId) -> bool:
        """Return whether the blob depends on a user's file, from `import --link`."""
        blob = self.find_blob(blob_id)
        return blob is not None and blob.is_borrowed

    def has_complete_blob(self, blob_id: BlobId) -> bool:
        blob = self.find_blob(blob_id)
        return blob is not None and blob.is_complete

    def has_durable_blob(self, blob_id: BlobId) -> bool:
        """Return whether the blob is complete, and has been synced too."""
        blob = self.find_blob(blob_id)
        return blob is not None and blob.state == "complete"

    def has_digest(self, blob_id: BlobId, digest: str) -> bool:
        """Return whether this node has hashed the blob itself, and found that it has `digest`."""
        blob = self.find_blob(blob_id)
        return blob is not None and digest in blob.digests

    def iter_blobs(self) -> Iterator[Blob]:
        return filter(None, (self.find_blob(BlobId(key)) for key in self._list_ids(_BLOB)))

    def get_references(self, task_id: TaskId) -> tuple[Reference, ...]:
        """Return a task's references, newest generation first."""
        value = self._get_value(_TASK + task_id)
        return () if value is None else _decode_references(value)

    def find_reference(self, task_id: TaskId, blob_id: BlobId) -> Reference | None:
        return next(
            (item for item in self.get_references(task_id) if item.blob_id == blob_id), None
        )

    def find_current(self, task_id: TaskId) -> Reference | None:
        """Return a task's newest current reference. The record may have changed since."""
        return next((item for item in self.get_references(task_id) if item.is_current), None)

    def list_large_tasks(self, cid: str) -> list[TaskId]:
        """Return the task of each tag of `cid` that refers to a blob with several leaves."""
        return list(self._large_tasks.get(cid, ()))

    def get_known_version(self, task_id: TaskId) -> int:
        """Return the record version that a task's references reflect, or 0."""
        return max((item.version for item in self.get_references(task_id)), default=0)

    def list_tasks_by_prefix(self, prefix: str) -> list[TaskId]:
        """Return the tasks whose name starts with `prefix`; see `NameIndex`."""
        return self._names.list_tasks(prefix)

    def list_task_ids(self) -> list[TaskId]:
        return list(map(TaskId, self._list_ids(_TASK)))

    def iter_current(self) -> Iterator[Reference]:
        """Yield every current reference."""
        groups = map(self.get_references, self.list_task_ids())
        return (item for references in groups for item in references if item.is_current)

    def list_unexpired(self, now_s: float, prefix: str = "") -> list[Reference]:
        """Return the newest current reference of each task under `prefix`, unless it is expired."""
        task_ids = self.list_tasks_by_prefix(prefix) if prefix else self.list_task_ids()
        newest = filter(None, map(self.find_current, task_ids))
        return [item for item in newest if not item.is_expired(now_s)]

    @property
    def has_expiring_tasks(self) -> bool:
        return bool(self._expiring_tasks)

    def list_expiring_tasks(self, now_s: float) -> list[TaskId]:
        """Return the tasks with an expired reference, and some that are about to have one."""
        due = [bucket for bucket in list(self._expiring_tasks) if bucket <= now_s]
        return [task_id for bucket in due for task_id in list(self._expiring_tasks.get(bucket, ()))]

    def is_referenced(self, blob_id: BlobId, task_id: TaskId | None = None) -> bool:
        """Return whether the given task refers to a blob, or by default whether any task does."""
        if task_id is None:
            return self._referrers.get(_BLOB + blob_id) is not None
        return self.find_reference(task_id, blob_id) is not None

    def list_referrers(self, blob_id: BlobId) -> list[Reference]:
        """Return all references to a blob."""
        task_ids = self._list_referring_tasks(blob_id, None)
        found = (self.find_reference(task_id, blob_id) for task_id in task_ids)
        return list(filter(None, found))

    def is_imported(self, blob_id: BlobId) -> bool:
        """Return whether a blob was imported on this node, under a name that it still has."""
        return any(item.is_imported for item in self.list_referrers(blob_id))

    def may_borrow(self, blob: Blob, added: Sequence[Reference]) -> bool:
        """Return whether a blob may depend on a user's files once it has the references `added`.

        A file may while it has one name. A directory that is linked already may also have further
        names that were imported here, because a second tag of a model must not need a second copy.
        """
        references = (*self.list_referrers(blob.blob_id), *added)
        names = {item.task_id for item in references}
        imported = {item.task_id for item in references if item.is_imported}
        is_linked_directory = blob.is_borrowed and bool(blob.segments)
        return len(names) <= 1 or (is_linked_directory and names == imported)

    def find_referrer(self, blob_id: BlobId) -> Reference | None:
        """Return any one reference to a blob."""
        task_ids = self._list_referring_tasks(blob_id, 1)
        return self.find_reference(task_ids[0], blob_id) if task_ids else None

    def _list_referring_tasks(self, blob_id: BlobId, limit: int | None) -> list[TaskId]:
        referrers = self._referrers.get(_BLOB + blob_id) or {}
        keys = list(islice(referrers, limit)) if isinstance(referrers, dict) else [referrers]
        return [TaskId(key[1:]) for key in keys]

    def list_segment_holders(self, key: bytes) -> list[BlobId]:
        return list(self._segment_holders.get(key, ()))

    def is_stored(self, segment: Segment) -> bool:
        """Return whether any blob uses the file of `segment`."""
        return segment.file_number in self._blobs_per_segment_file

    def is_shared(self, segment: Segment) -> bool:
        """Return whether several blobs use the file of `segment`."""
        return self._blobs_per_segment_file[segment.file_number] > 1

    def count_own_bytes(self, blob: Blob) -> int:
        """Return the space that removing `blob` would free, or has freed."""
        is_kept = self.is_shared if self.find_blob(blob.blob_id) else self.is_stored
        own = {item.file_number: item.charged_bytes for item in blob.segments if not is_kept(item)}
        return blob.charged_bytes + sum(own.values()) + self.borrowed.count_own_bytes(blob)

    def is_deleted(self, reference: Reference) -> bool:
        """Return whether the manifest of `reference` is known to be deleted."""
        deletion = self.find_deletion(reference.task_id)
        return deletion is not None and deletion.covers(reference.signed)

    def check_not_deleted(self, reference: Reference) -> EntryNotFound | None:
        """Return the error for adding `reference`, if it is known to be deleted."""
        if not self.is_deleted(reference):
            return None
        return EntryNotFound(f"{reference.signed.manifest.cid!r} was deleted")

    def iter_deletions(self) -> Iterator[tuple[TaskId, Deletion]]:
        for task_id in self.list_deleted_tasks():
            deletion = self.find_deletion(task_id)
            if deletion is not None:
                yield task_id, deletion

    def list_deleted_tasks(self) -> list[TaskId]:
        """Return the tasks with a known deletion, in the order of their first deletion."""
        return list(map(TaskId, self._list_ids(_DELETION)))

    def find_deletion(self, task_id: TaskId) -> Deletion | None:
        value = self._get_value(_DELETION + task_id)
        return None if value is None else _decode_deletion(value)

    @property
    def has_unsaved_changes(self) -> bool:
        """Whether the disk has refused changes, which a restart would undo."""
        return bool(self._deferred)

    def _get_value(self, key: bytes) -> bytes | None:
        deferred = self._deferred  # A write replaces it only after it has updated the journal.
        return deferred[key] if key in deferred else self._journal.get(key)

    def _list_ids(self, kind: bytes) -> list[bytes]:
        deferred = dict(self._deferred)
        keys = [key for key in self._journal.list_keys() if key not in deferred]
        keys += [key for key, value in deferred.items() if value is not None]
        return [key[1:] for key in keys if key.startswith(kind)]

    # Protections and uses, which the event loop may change

    @contextmanager
    def protect(self, blob_id: BlobId) -> Iterator[None]:
        """Keep a blob's content on disk for the duration of the block, even if it loses its names.

        The blob need not exist yet.
        """
        with self._protection_lock:
            self._protections[blob_id] += 1
        try:
            yield
        finally:
            with self._protection_lock:
                self._protections[blob_id] -= 1
                if not self._protections[blob_id]:
                    del self._protections[blob_id]

    def is_protected(self, blob_id: BlobId) -> bool:
        return blob_id in self._protections

    def touch(self, blob_id: BlobId, now_s: float) -> None:
        """Record a use of a blob. It is saved by the next `flush`."""
        blob = self.find_blob(blob_id)
        if blob is not None and now_s > self.get_last_use(blob):
            self._unsaved_uses[blob_id] = now_s

    def get_last_use(self, blob: Blob) -> float:
        return max(blob.last_use, self._unsaved_uses.get(blob.blob_id, 0.0))

    @property
    def has_garbage(self) -> bool:
        """Whether some blob is neither referenced nor protected."""
        return not all(map(self.is_protected, list(self._unreferenced)))


class WritableCatalog(Catalog):
    """The catalog as the parts of its `Store` see it, with the methods that change rows."""

    def __init__(self, disk: Disk, path: PurePath) -> None:
        """Load or create the journal at `path`. Raises the errors of `Journal.open`."""
        super().__init__(Journal.open(disk, path, reserve=True))
        self._path = path
        self.lock = threading.RLock()
        """Serializes changes. Hold it from reading a row until its new value is written."""
        # Blobs come first, because the lookups of a task depend on them.
        for key, value in sorted(self._journal.items(), key=lambda item: item[0][0]):
            self._update_lookups(key, None, value)
        # Sorting once is much faster than inserting each name.
        self._names = NameIndex(self.get_references(key)[0] for key in self.list_task_ids())

    def close(self) -> None:
        try:
            self.flush()
        finally:
            self._journal.close()

    def write(
        self,
        durability: Durability,
        *,
        blobs: Collection[Blob] = (),
        references: Collection[Reference] = (),
        removed: Collection[Reference] = (),
    ) -> None:
        """Add or replace `blobs` and `references`, and remove the references in `removed`."""
        updates: dict[TaskId, dict[BlobId, Reference | None]] = {}
        for item in references:
            updates.setdefault(item.task_id, {})[item.blob_id] = item
        for item in removed:
            updates.setdefault(item.task_id, {})[item.blob_id] = None
        # A crash keeps a prefix of the changes. In this order, every reference has its blob.
        changes: dict[bytes, bytes | None] = {_BLOB + blob.blob_id: _encode(blob) for blob in blobs}
        for task_id, update in updates.items():
            unchanged = [old for old in self.get_references(task_id) if old.blob_id not in update]
            rows = sorted([*filter(None, update.values()), *unchanged], key=lambda r: -r.generation)
            changes[_TASK + task_id] = _encode(rows) if rows else None
        self._apply_changes(changes, durability)

    def update_blob(self, seen: Blob, durability: Durability, **changes: object) -> None:
        """Change a row, unless its blob has moved or changed state since `seen` was read."""
        with self.lock:
            blob = self.get_blob(seen.blob_id)
            has_same_files = (blob.location, blob.segments) == (seen.location, seen.segments)
            if has_same_files and blob.state == seen.state:
                self.write(durability, blobs=[replace(blob, **changes)])

    def set_unsynced(self, blob_id: BlobId, is_unsynced: bool) -> None:
        """Add a blob to `unsynced_blobs`, or remove it. This needs no lock."""
        _set_member(self._unsynced_blobs, blob_id, is_unsynced)

    @contextmanager
    def sync_externally(self) -> Iterator[PurePath]:
        """Yield the journal's path for the caller to sync, without holding `lock`."""
        with self.lock:
            if self._deferred:
                self._write_journal({}, "required")
            position = self._journal.write_position
        try:
            yield self._path
        except BaseException:
            with self.lock:
                self._journal.record_sync_failure()
            raise
        with self.lock:
            self._journal.record_external_sync(position)

    def remove_garbage(self) -> list[Blob]:
        """Remove and return the blobs that are neither referenced nor protected."""
        # A reader that protects a blob and sees its row can rely on it.
        with self._protection_lock:
            garbage = [
                self.get_blob(key) for key in self._unreferenced if key not in self._protections
            ]
            for blob in garbage:
                self._deferred[_BLOB + blob.blob_id] = None
                self._track_blob(_BLOB + blob.blob_id, blob, None)
                self.set_unsynced(blob.blob_id, False)
        if garbage:
            self._write_journal({}, "best_effort")
        return garbage

    def mark_initialized(self) -> None:
        self._write_journal({_INITIALIZED: b""}, "best_effort")

    def add_deletions(self, deletions: Iterable[Deletion]) -> None:
        """Remember deletions, to replay them and to refuse the deleted content."""
        changes: dict[bytes, bytes | None] = {}
        for deletion in deletions:
            task_id = deletion.tombstone.task_id
            old = self.find_deletion(task_id)
            if old is None or deletion.supersedes(old):
                changes[_DELETION + task_id] = _encode(deletion)
        if changes:
            self._write_journal(changes, "best_effort")

    def remove_deletions(self, should_remove: Callable[[Deletion], bool]) -> None:
        """Forget the deletions for which `should_remove` returns true."""
        keys = [_DELETION + key for key, item in self.iter_deletions() if should_remove(item)]
        if keys:
            self._write_journal(dict.fromkeys(keys), "best_effort")

    def flush(self) -> None:
        """Save recent uses, and retry the writes that the disk refused."""
        uses = dict(self._unsaved_uses)
        blobs = [
            replace(blob, last_use=max(uses[blob.blob_id], blob.last_use))
            for blob in filter(None, map(self.find_blob, uses))
        ]
        self.write("lazy", blobs=blobs)
        for blob_id, used_at in uses.items():
            if self._unsaved_uses[blob_id] == used_at:
                del self._unsaved_uses[blob_id]

    def _apply_changes(self, changes: dict[bytes, bytes | None], durability: Durability) -> None:
        before = list(map(self._get_value, changes))
        self._write_journal(changes, durability)
        for (key, value), old in zip(changes.items(), before, strict=True):
            self._update_lookups(key, old, value)
            if key.startswith(_TASK):
                self._names.replace(_decode_newest(old), _decode_newest(value))

    def _write_journal(self, changes: dict[bytes, bytes | None], durability: Durability) -> None:
        sync = durability != "lazy" or bool(self._deferred)
        try:
            if changes or sync:
                self._journal.write((self._deferred | changes).items(), sync)
        except NoSpace, OSError:
            if durability == "required":
                raise
            self._deferred |= changes
        else:
            self._deferred = {}

    def _update_lookups(self, key: bytes, old: bytes | None, new: bytes | None) -> None:
        if key.startswith(_BLOB):
            self._track_blob(key, *(_decode_blob(row) if row else None for row in (old, new)))
        elif key.startswith(_TASK):
            self._track_task(key, *(_decode_references(row) if row else () for row in (old, new)))

    def _track_blob(self, key: bytes, old: Blob | None, new: Blob | None) -> None:
        blob_id = BlobId(key[1:])
        old_bytes = 0 if old is None else old.charged_bytes
        new_bytes = 0 if new is None else new.charged_bytes
        self._used_bytes += new_bytes - old_bytes
        # Insert the journal's own key object, because an equal copy would cost 80 bytes.
        is_referenced = self._referrers.setdefault(key, None) is not None
        if new is None and not is_referenced:
            del self._referrers[key]
        self._replace_segments(blob_id, old.segments if old else (), new.segments if new else ())
        self.borrowed.track(blob_id, old, new)
        self.usage.count_blob(old, -1)
        self.usage.count_blob(new, 1)
        _set_member(self._incomplete_blobs, blob_id, new is not None and new.state != "complete")
        _set_member(self._unreadable_blobs, blob_id, bool(new and new.unreadable))
        _set_member(self._large_blobs, blob_id, new is not None and new.info.leaf_count > 1)
        _set_member(self._linkable_blobs, blob_id, bool(new and (new.link or new.segments)))
        _set_member(self._unreferenced, blob_id, new is not None and not is_referenced)

    def _replace_segments(
        self, blob_id: BlobId, old: tuple[Segment, ...], new: tuple[Segment, ...]
    ) -> None:
        if old == new:
            return
        counts = self._blobs_per_segment_file
        # Add first, so that a concurrent lookup never finds a shared file private.
        for sign, segments in ((1, new), (-1, old)):
            for number, item in {item.file_number: item for item in segments}.items():
                was_stored = number in counts
                counts[number] += sign
                if not counts[number]:
                    del counts[number]
                self._used_bytes += ((number in counts) - was_stored) * item.charged_bytes
        keys = {item.key for item in new}
        for key in dict.fromkeys(item.key for item in (*old, *new)):
            holders = self._segment_holders.setdefault(key, {})
            _set_member(holders, blob_id, key in keys)
            if not holders:
                del self._segment_holders[key]

    def _track_task(
        self, key: bytes, old: tuple[Reference, ...], references: tuple[Reference, ...]
    ) -> None:
        task_id = TaskId(key[1:])
        self.task_count += bool(references) - bool(old)
        for sign, items in ((1, references), (-1, old)):
            for item in items:
                self.usage.count_reference(item, self.find_blob(item.blob_id), sign)
        had, has = ([item.blob_id for item in items] for items in (old, references))
        for blob_id in (*had, *has):
            if (blob_id in had) != (blob_id in has):
                self._set_referrer(blob_id, key, blob_id in has)
        is_large = any(blob_id in self._large_blobs for blob_id in has)
        for item in (references or old)[:1]:  # All have the same cid.
            tags = self._large_tasks.setdefault(item.cid, {})
            _set_member(tags, task_id, is_large)
            if not tags:
                del self._large_tasks[item.cid]
        is_superseded = any(item.is_pending or not item.is_current for item in references)
        _set_member(self._superseded_tasks, task_id, is_superseded)
        retentions = [item.retention for item in references]
        _set_member(self._cache_tasks, task_id, "cache" in retentions)
        _set_member(self._indexed_tasks, task_id, "indexed" in retentions)
        _set_member(self._spread_tasks, task_id, any(item.is_spread for item in references))
        self._move_expiring_task(task_id, _get_expiry_bucket(old), _get_expiry_bucket(references))

    def _move_expiring_task(self, task_id: TaskId, old: int | None, new: int | None) -> None:
        if new is not None:
            self._expiring_tasks.setdefault(new, {})[task_id] = None
        if old is not None and old != new:
            del self._expiring_tasks[old][task_id]
            if not self._expiring_tasks[old]:
                del self._expiring_tasks[old]

    def _set_referrer(self, blob_id: BlobId, task_key: bytes, is_referrer: bool) -> None:
        key = _BLOB + blob_id
        referrers = self._referrers.get(key) or {}
        if not isinstance(referrers, dict):
            referrers = {referrers: None}
        _set_member(referrers, task_key, is_referrer)
        self._referrers[key] = referrers if len(referrers) > 1 else next(iter(referrers), None)
        is_garbage = not referrers and self._get_value(key) is not None
        _set_member(self._unreferenced, blob_id, is_garbage)


def _decode_newest(row: bytes | None) -> Reference | None:
    return _decode_references(row)[0] if row else None


def _get_expiry_bucket(references: Iterable[Reference]) -> int | None:
    """Return the start of the minute in which the first of `references` expires, if any does."""
    times = [item.expires_at for item in references if item.expires_at is not None]
    return min(times) // 60 * 60 if times else None


def _set_member[K](members: dict[K, None], key: K, is_member: bool) -> None:
    if is_member:
        members[key] = None
    else:
        members.pop(key, None)
