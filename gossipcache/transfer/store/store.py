"""The operations that change a store, keeping its catalog and its files consistent.

The catalog never claims anything that a crash could undo: content is synced before its row is
written, and a row is removed before its content. The one exception is a new blob, which is
readable while it is still being synced. Its state is "written", and `recovery` verifies it after a
crash.

A user can modify a file that is hard-linked into the store. We trust such a file while its inode,
size and modification time are unchanged, and otherwise mark the blob as suspect.
"""

from __future__ import annotations

import errno
import logging
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import PurePath

from msgspec.structs import replace

from gossipcache.errors import GossipcacheError, IntegrityError, NoSpace, TaskNotFound
from gossipcache.model.config import StoreConfig
from gossipcache.model.ids import BlobId, TaskId
from gossipcache.protocol.bitmap import PieceSet
from gossipcache.protocol.blob import BlobInfo
from gossipcache.protocol.manifest import Manifest
from gossipcache.system.filesystem import Disk, DiskFile, FileStat
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store import integrity
from gossipcache.transfer.store.catalog import Catalog, Durability, WritableCatalog
from gossipcache.transfer.store.files import ContentFiles, Staging, may_be_linked, round_up_to_block
from gossipcache.transfer.store.link_meter import LinkMeter
from gossipcache.transfer.store.quota import SpaceQuota
from gossipcache.transfer.store.rows import (
    Blob,
    Deletion,
    LinkStamp,
    Location,
    Reference,
    RemovalReason,
    Segment,
    merge_reference,
)
from gossipcache.transfer.store.segments import Segments, find_covered_pieces
from gossipcache.transfer.store.sidecars import Sidecars

_log = logging.getLogger(__name__)
# Other loggers collapse repeated events into one line.
_audit_log = logging.getLogger("gossipcache.audit")

MIN_DETACHED_LEAVES = 64
"""Copying a smaller file does not delay an export noticeably."""

ReferenceUpdate = Callable[[TaskId, Sequence[Reference]], Sequence[Reference | RemovalReason]]
"""Maps each of a task's references to its new value, or to the reason for removing it."""


@dataclass(frozen=True, slots=True)
class NewBlob:
    """Complete, hashed content that is ready to be committed."""

    info: BlobInfo
    tree: DigestTree
    content: bytes | Staging
    """Small content in memory, or a staged file."""
    digests: tuple[str, ...] = ()
    """The content digests that this node has computed."""
    link: LinkStamp | None = None
    """Set if the staged file is a hard link to a user's file."""

    @property
    def is_borrowed(self) -> bool:
        """Whether the staged file or one of its segments is a user's."""
        segments = self.content.segments if isinstance(self.content, Staging) else ()
        return self.link is not None or any(item.is_borrowed for item in segments)


class Store:
    """A node's blobs and references. Use `recovery.open_store` to create one.

    Look rows up in a `Catalog`. Except for `protect`, all methods block and are thread-safe.
    Protect a blob from before it is looked up until its file is closed. Methods raise
    `TaskNotFound` if the blob is not stored.
    """

    def __init__(
        self,
        disk: Disk,
        root: PurePath,
        catalog: WritableCatalog,
        wall_time: Callable[[], float],
        config: StoreConfig,
    ) -> None:
        self._disk = disk
        self._wall_time = wall_time
        self._lock = threading.RLock()
        """Serializes changes to the catalog."""
        self._rewrite_lock = threading.Lock()
        self._retired: list[Blob] = []
        """Old rows whose content could not be freed yet."""
        self.unsynced: dict[BlobId, None] = {}
        """Written blobs that could not be synced at startup. `sync_download` repairs them."""
        self._movable: dict[BlobId, dict[int, PurePath]] = {}
        """The detached files that no export has claimed yet, by their offset in the blob."""
        self.files = ContentFiles(disk, root / "content")
        self._catalog = catalog
        self.catalog: Catalog = catalog
        """The read-only view, for the node to hand to the services that look rows up."""
        self.sidecars = Sidecars(disk, self.files, self._catalog)
        self.segments = Segments(disk, self.files, self._catalog)
        self.quota = SpaceQuota(disk, root, config.min_free, catalog, self._measure_unallocated)
        self.link_meter = LinkMeter(self.files, catalog, self.quota, wall_time)

    def close(self) -> None:
        with self._lock:
            self.collect_garbage()
            self.files.close()
            self._catalog.close()

    def set_quota(self, limit_bytes: int) -> None:
        self.quota.limit_bytes = limit_bytes

    def is_on_device(self, device: int | None) -> bool:
        stat = self._disk.stat(self.files.directory)
        return stat is not None and stat.device == device

    def _measure_unallocated(self) -> int:
        blobs = filter(None, map(self._catalog.find_blob, list(self._catalog.incomplete_blobs)))
        total_bytes = 0
        for blob in blobs:
            if blob.state == "partial":
                files = [(blob.disk_bytes, self.files.stat(blob))]
                files += [(s.disk_bytes, self.files.stat_segment(s)) for s in blob.segments]
                holes = (max(0, size - stat.allocated_bytes) for size, stat in files if stat)
                total_bytes += max(0, sum(holes) - blob.unreserved_bytes)
        return total_bytes

    # Reading

    def protect(self, blob_id: BlobId) -> AbstractContextManager[None]:
        """Protect a blob from removal; see `Catalog.protect`."""
        return self._catalog.protect(blob_id)

    def open(self, blob_id: BlobId, *, for_download: bool = False) -> DiskFile:
        """Open a blob's content. With `for_download`, a partial blob is opened for writing too.

        Raises `IntegrityError` if the blob is suspect, or if its file turns out to be missing,
        resized or modified through a link. `verify` then finds the pieces that are still intact.
        """
        blob, stat = self._check_files(blob_id)
        if blob.state == "suspect":
            raise IntegrityError(
                "the cached file was modified by another program", "run 'gossipcache verify'"
            )
        is_writable = for_download and blob.state == "partial" and _is_private(blob, stat)
        return self.files.open(blob, "write" if is_writable else "read")

    def _check_files(self, blob_id: BlobId) -> tuple[Blob, FileStat | None]:
        """Return a blob and the metadata of its file, marking it as suspect if they disagree."""
        while True:
            blob = self._catalog.get_blob(blob_id)
            stat = self.files.stat(blob)
            if blob.state == "suspect":
                return blob, stat
            if _is_unmodified(blob, stat) and all(map(self.segments.is_unmodified, blob.segments)):
                return blob, stat
            self._update_blob(blob, "best_effort", state="suspect", checkpoint=b"")

    def open_complete(self, blob_id: BlobId) -> DiskFile:
        """Open a blob like `open`, but raise `TaskNotFound` if it is partial."""
        if self._catalog.get_blob(blob_id).state == "partial":
            raise TaskNotFound("the content is not fully cached on this node")
        return self.open(blob_id)

    def read_small(self, blob_id: BlobId) -> bytes:
        """Read and verify a whole blob. Raises `IntegrityError` if it is corrupt."""
        with self.protect(blob_id), closing(self.open_complete(blob_id)) as file:
            info = self._catalog.get_blob(blob_id).info
            data = file.read_at(0, info.size)
        if integrity.match_content(info, data) is None:
            raise integrity.make_corruption_error("the file")
        return data

    def load_tree(self, blob_id: BlobId) -> DigestTree:
        """Return a blob's Merkle tree. Raises `IntegrityError` if it is corrupt or unreadable."""
        return self.sidecars.load_tree(self._catalog.get_blob(blob_id))

    def open_with_tree(self, blob_id: BlobId) -> tuple[DigestTree, DiskFile]:
        """Call `load_tree` and `open`. A corrupt tree makes the blob suspect, which rebuilds it."""
        blob = self._catalog.get_blob(blob_id)
        try:
            tree = self.load_tree(blob_id)
        except IntegrityError as error:
            if blob.state == "complete" and error.__cause__ is None:
                self._update_blob(blob, "lazy", state="suspect")
            raise
        return tree, self.open(blob_id)

    def prepare_link(self, blob_id: BlobId, file: DiskFile, mode: int) -> None:
        """Give the open file of a complete blob the read-only `mode`, so that users may link it.

        Raises:
            OSError: The blob is packed, has moved to another file, or already has links with other
                permissions. All links to a file share one mode.
        """
        with self._lock:
            blob, stat = self._catalog.get_blob(blob_id), file.stat()
            current = self.files.stat(blob)
            if blob.is_packed or blob.segments or not current or current.file_id != stat.file_id:
                raise OSError(errno.EXDEV, "the content has no file of its own")
            if blob.link is None:
                self._disk.set_mode(self.files.get_path(blob.location.file_number), mode)
                # Syncing the journal would wait for a new blob's data. Instead, `recovery`
                # recognizes a linked file by its mode.
                durability: Durability = "required" if blob.state == "complete" else "lazy"
                self._catalog.write(
                    durability, blobs=[replace(blob, link=LinkStamp.from_stat(stat))]
                )
            elif stat.mode & 0o555 != mode & 0o555:
                raise OSError(errno.EPERM, "its existing links have other permissions")

    def prepare_segment_link(self, blob_id: BlobId, offset: int, file: DiskFile, mode: int) -> None:
        """Call this instead of `prepare_link` for the open file of the segment at `offset`.

        Nothing is recorded, because every segment of a complete blob has a stamp.
        """
        with self._lock:
            stat = file.stat()
            for segment in self._catalog.get_blob(blob_id).segments:
                is_wanted = segment.is_file and segment.offset == offset
                if is_wanted and segment.stamp == LinkStamp.from_stat(stat):
                    break
            else:
                raise OSError(errno.EXDEV, "the segment has been modified or replaced")
            if not (segment.is_borrowed or may_be_linked(stat)):
                self._disk.set_mode(self.files.get_path(segment.file_number), mode)
            elif stat.mode & 0o555 != mode & 0o555:
                raise OSError(errno.EPERM, "its existing links have other permissions")

    # Adding complete blobs and references

    def stage(self) -> Staging:
        return Staging(self.files, self.quota)

    def commit(
        self, references: Sequence[Reference], blobs: Iterable[NewBlob] = ()
    ) -> dict[int, GossipcacheError]:
        """Durably add references, and those of their blobs that are not already stored intact.

        A reference that exists already is merged with the new one. The number of syncs does not
        depend on the size of the batch.

        Returns:
            The error of each reference that was not added, by position: `NoSpace`, or
            `TaskNotFound` if its manifest was deleted or its blob is neither stored nor given.

        Raises:
            NoSpace, OSError: The disk failed, and nothing was added.
        """
        by_blob: defaultdict[BlobId, list[Reference]] = defaultdict(list)
        for reference in references:
            if self._check_not_deleted(reference) is None:
                by_blob[reference.blob_id].append(reference)
        supplied = {new.info.blob_id: new for new in blobs if new.info.blob_id in by_blob}
        with ExitStack() as stack:
            stack.callback(self.collect_garbage)
            for blob_id in by_blob:
                stack.enter_context(self.protect(blob_id))
            needed = {k: new for k, new in supplied.items() if not self._can_reuse(new, by_blob[k])}
            rows, stagings, errors = self._write_content(needed, by_blob, stack)
            for blob_id, added in by_blob.items():
                error = None if blob_id in needed else self._prepare_sharing(blob_id, added)
                if error:
                    errors[blob_id] = error
            durable = {number for item in stagings.values() for number in item.adopted_numbers}
            with ExitStack() as locked:
                locked.enter_context(self._lock)
                # New blobs are synced along with the journal, which saves waiting twice. Nothing
                # is lost if they turn out to be torn, whereas a replaced file would be.
                is_new = bool(rows) and not any(map(self._catalog.find_blob, by_blob))
                if is_new:
                    rows = {key: replace(blob, state="written") for key, blob in rows.items()}
                elif rows:
                    locked.close()
                    self.files.sync(rows.values(), skipped=durable)
                    locked.enter_context(self._lock)
                overtaken = {key: self._catalog.find_blob(key) for key in rows}
                accepted, failures = self._partition_references(references, errors)
                self._insert_rows(rows, accepted, supplied, "lazy" if is_new else "required")
                for blob_id, staging in stagings.items():
                    staging.mark_committed(rows[blob_id])
            if is_new:
                self._sync_new(rows.values(), accepted, durable)
            for blob_id in by_blob:
                # A new link may have replaced a damaged copy, or raced with another name.
                if blob_id not in errors:
                    self._prepare_sharing(blob_id, (), overtaken.get(blob_id))
        return failures

    def _sync_new(
        self, blobs: Collection[Blob], references: Sequence[Reference], durable: Collection[int]
    ) -> None:
        """Make written blobs and their references durable, or else remove the references."""
        try:
            with self._catalog.sync_externally(self._lock) as journal_path:
                self.files.sync(blobs, journal_path, skipped=durable)
        except (NoSpace, OSError):
            with self._lock:
                for blob in blobs:
                    self._update_blob(blob, "lazy", state="partial")
                stored = (self._catalog.find_reference(r.task_id, r.blob_id) for r in references)
                self._catalog.write("best_effort", removed=list(filter(None, stored)))
            raise
        with self._lock:
            latest = (self._catalog.get_blob(blob.blob_id) for blob in blobs)
            self._catalog.write(
                "lazy",
                blobs=[
                    replace(now, state="complete")
                    for blob, now in zip(blobs, latest, strict=True)
                    if (now.location, now.state) == (blob.location, blob.state)
                ],
            )

    def _partition_references(
        self, references: Sequence[Reference], blob_errors: Mapping[BlobId, GossipcacheError]
    ) -> tuple[list[Reference], dict[int, GossipcacheError]]:
        """Return the references that can be added, and the errors of the others by position."""
        accepted, failures = [], {}
        for position, item in enumerate(references):
            error = self._check_not_deleted(item) or blob_errors.get(item.blob_id)
            if error:
                failures[position] = error
            else:
                accepted.append(item)
        return accepted, failures

    def _check_not_deleted(self, reference: Reference) -> TaskNotFound | None:
        if not self._catalog.is_deleted(reference):
            return None
        return TaskNotFound(f"{reference.signed.manifest.cid!r} was deleted")

    def _can_reuse(self, new: NewBlob, references: Sequence[Reference]) -> bool:
        """Return whether the stored copy makes `new` redundant.

        The copy is verified first, because importing a file again is how users repair it.
        """
        blob = self._catalog.find_blob(new.info.blob_id)
        if blob is None or blob.state != "complete":
            return False
        if blob.is_borrowed and not new.is_borrowed:
            return False  # A copy replaces a link, whose file the user can modify.
        referrers = (*self._catalog.list_referrers(blob.blob_id), *references)
        has_one_name = len({item.task_id for item in referrers}) == 1
        if new.is_borrowed and has_one_name:
            return False  # A new link takes over, because no other name depends on the blob.
        try:
            self.load_tree(blob.blob_id)
            with closing(self.open(blob.blob_id)) as file:
                _verify_unshared(file, blob, new)
        except (IntegrityError, OSError):
            return False
        return True

    def _may_borrow(self, blob: Blob, added: Sequence[Reference]) -> bool:
        """Return whether a blob may depend on a user's files once it has the references `added`.

        A file may while it has one name. A directory that is linked already may also have further
        names that were imported here, because a second tag of a model must not need a second copy.
        """
        references = (*self._catalog.list_referrers(blob.blob_id), *added)
        names = {item.task_id for item in references}
        imported = {item.task_id for item in references if item.is_imported}
        is_linked_directory = blob.is_borrowed and bool(blob.segments)
        return len(names) <= 1 or (is_linked_directory and names == imported)

    def _prepare_sharing(
        self, blob_id: BlobId, added: Sequence[Reference], replaced: Blob | None = None
    ) -> GossipcacheError | None:
        """Return the reason why a stored blob cannot take the references `added`, if any.

        A user's files are copied before they get a name that the user's edits must not harm.
        That includes the names of a copy that they have just `replaced`.
        """
        try:
            blob = self._catalog.get_blob(blob_id)
            if blob.is_borrowed and not self._may_borrow(replaced or blob, added):
                self._rewrite(blob, self.load_tree(blob_id), may_borrow=False)
                self.open_complete(blob_id).close()
        except (NoSpace, TaskNotFound) as error:
            return error
        except (IntegrityError, OSError) as error:
            return TaskNotFound(f"cannot copy a file that was imported with --link: {error}")
        return None

    def _write_content(
        self,
        blobs: Mapping[BlobId, NewBlob],
        references: Mapping[BlobId, Sequence[Reference]],
        cleanup: ExitStack,
    ) -> tuple[dict[BlobId, Blob], dict[BlobId, Staging], dict[BlobId, GossipcacheError]]:
        """Give each blob a file with a sidecar. Return the new rows, their files and the errors."""
        small = {key: new.content for key, new in blobs.items() if isinstance(new.content, bytes)}
        packed = self.files.write_packs(small, self.quota, cleanup)
        rows: dict[BlobId, Blob] = {}
        stagings: dict[BlobId, Staging] = {}
        errors: dict[BlobId, GossipcacheError] = {}
        for blob_id, new in blobs.items():
            if isinstance(new.content, Staging):
                staging, location = new.content, Location(new.content.number)
            else:
                result = packed[blob_id]
                if isinstance(result, NoSpace):
                    errors[blob_id] = result
                    continue
                staging, location = result
            stagings[blob_id] = staging
            rows[blob_id] = replace(
                self._create_row(new.info, location, self._measure_disk_bytes(new)),
                state="complete",
                digests=new.digests,
                link=new.link,
                is_borrowed=new.is_borrowed,
                segments=self._share_segments(new, staging, cleanup),
            )
        self.sidecars.create((blob, blobs[key].tree, references[key]) for key, blob in rows.items())
        return rows, stagings, errors

    def _share_segments(
        self, new: NewBlob, staging: Staging, protections: ExitStack
    ) -> tuple[Segment, ...]:
        """Return the staged segments, replacing each one that is stored intact or repeated."""
        by_key: dict[bytes, Segment] = {}
        segments = []
        for item in staging.segments:
            if not item.key:  # Otherwise, the import adopted it unread from its base.
                staged = self.segments.freeze(item)
                item = self.segments.share(staged, new.info, new.tree, protections, verify=True)
            segments.append(replace(by_key.setdefault(item.key, item), offset=item.offset))
        return tuple(segments)

    def _measure_disk_bytes(self, new: NewBlob) -> int:
        if isinstance(new.content, bytes):
            return round_up_to_block(len(new.content))
        stat = self._disk.stat(new.content.path)
        segment_bytes = sum(segment.size for segment in new.content.segments)
        if stat is None or stat.size + segment_bytes != new.info.size:
            raise IntegrityError("the staged file was modified before it could be stored")
        return 0 if new.link else stat.allocated_bytes

    def _create_row(self, info: BlobInfo, location: Location, disk_bytes: int) -> Blob:
        now = self._wall_time()
        return Blob(
            blob_id=info.blob_id,
            info=info,
            location=location,
            state="partial",
            disk_bytes=disk_bytes,
            last_use=now,
            verified_at=now,
        )

    def _insert_rows(
        self,
        rows: Mapping[BlobId, Blob],
        references: Sequence[Reference],
        supplied: Mapping[BlobId, NewBlob],
        durability: Durability = "required",
    ) -> None:
        """Write new blob rows and merge references into the catalog. The caller holds the lock."""
        blobs, replaced = dict(rows), []
        for blob_id, new in supplied.items():
            old = self._catalog.find_blob(blob_id)
            if old is not None:
                digests = tuple(dict.fromkeys((*old.digests, *new.digests)))
                blobs[blob_id] = replace(
                    rows.get(blob_id, old), digests=digests, last_use=self._wall_time()
                )
                if blobs[blob_id].location != old.location:
                    replaced.append(old)
        merged: dict[TaskId, list[Reference]] = {}
        for item in references:
            existing = merged.get(item.task_id) or self._catalog.get_references(item.task_id)
            merged[item.task_id] = merge_reference(existing, item)
        changed = [
            item
            for task_id, items in merged.items()
            for item in items
            if item != self._catalog.find_reference(task_id, item.blob_id)
        ]
        self.sidecars.add_references(item for item in changed if item.blob_id not in rows)
        self._catalog.write(durability, blobs=blobs.values(), references=changed)
        self._retired += replaced

    # Downloads. The caller protects the blob throughout.

    def measure_download(self, manifest: Manifest, tree: DigestTree, protections: ExitStack) -> int:
        """Return the space that a new download needs. `protections` keeps its shared segments."""
        segments = self._find_segments(manifest, tree, protections)
        return _count_base_bytes(manifest.blob, tree, segments) + _count_new_bytes(segments)

    def _find_segments(
        self, manifest: Manifest, tree: DigestTree, protections: ExitStack
    ) -> list[Segment]:
        return [
            self.segments.share(Segment(*extent), manifest.blob, tree, protections, verify=False)
            for extent in manifest.segments
        ]

    def begin_download(
        self, reference: Reference, tree: DigestTree, *, is_sparse: bool = False
    ) -> Blob:
        """Add a reference, and create its blob or prepare the partial one for more pieces.

        This reserves space for the whole blob. With `is_sparse`, it reserves none, and the caller
        uses `set_unreserved_bytes` before it writes.
        Raises `NoSpace`, or `TaskNotFound` if the reference's manifest was deleted.
        """
        info, blob_id = reference.signed.manifest.blob, reference.blob_id
        if tree.root != info.root or tree.leaf_count != info.leaf_count:
            raise IntegrityError("the digest tree does not match the manifest")
        blob = None
        if self._catalog.find_blob(blob_id) is None:
            blob = self._create_partial(reference, tree, is_sparse)
        if blob is None:
            self._prepare_resume(reference, tree)
            if not is_sparse:
                self.set_unreserved_bytes(blob_id, 0)
            is_complete = self._catalog.has_complete_blob(blob_id)
            self._add_reference(reference, {}, "required" if is_complete else "lazy")
        return self._catalog.get_blob(blob_id)

    def set_unreserved_bytes(self, blob_id: BlobId, size_bytes: int) -> None:
        """Charge a blob for all of its space but `size_bytes`, or raise `NoSpace`."""
        with self._lock, ExitStack() as stack:
            blob = self._catalog.get_blob(blob_id)
            extra_bytes = blob.unreserved_bytes - size_bytes
            if extra_bytes > 0:
                self.quota.reserve(extra_bytes)
                stack.callback(self.quota.release, extra_bytes)
            if extra_bytes and not blob.is_complete:
                self._update_blob(blob, "lazy", unreserved_bytes=size_bytes)

    def _add_reference(
        self, reference: Reference, rows: Mapping[BlobId, Blob], durability: Durability
    ) -> None:
        with self._lock:
            error = self._check_not_deleted(reference)
            if error:
                raise error
            self._insert_rows(rows, [reference], {}, durability)

    def _create_partial(
        self, reference: Reference, tree: DigestTree, is_sparse: bool
    ) -> Blob | None:
        """Create an empty blob, or return None if an import has stored it in the meantime."""
        manifest, staging = reference.signed.manifest, self.stage()
        info = manifest.blob
        with ExitStack() as stack:
            stack.callback(staging.discard)
            segments = self._find_segments(manifest, tree, stack)
            disk_bytes = _count_base_bytes(info, tree, segments)
            total_bytes = disk_bytes + _count_new_bytes(segments)
            if not is_sparse:
                staging.reserve(total_bytes)
            staging.create(info.size, segments).close()
            shared = find_covered_pieces(info, [item for item in segments if item.file_number])
            blob = replace(
                self._create_row(info, Location(staging.number), disk_bytes),
                checkpoint=shared.to_bytes() if shared.count else b"",
                segments=staging.segments,
                unreserved_bytes=total_bytes if is_sparse else 0,
            )
            self.sidecars.create([(blob, tree, [reference])])
            with self._lock:
                if self._catalog.find_blob(blob.blob_id) is not None:
                    return None
                self._add_reference(reference, {blob.blob_id: blob}, "lazy")
                staging.mark_committed(blob)
        return blob

    def _prepare_resume(self, reference: Reference, tree: DigestTree) -> None:
        """Find out which pieces a stored blob has, and make sure that the rest can be written."""
        blob, _ = self._check_files(reference.blob_id)
        self.sidecars.restore_tree(blob, tree)
        if blob.state == "suspect":
            self.verify(blob.blob_id)
        blob, stat = self._check_files(blob.blob_id)
        can_stay = blob.is_complete or (
            _is_private(blob, stat)
            and all(self.segments.can_keep(item, blob, tree) for item in blob.segments)
        )
        may_borrow = self._may_borrow(blob, [reference])
        if not can_stay or (blob.is_borrowed and not may_borrow):
            self._rewrite(blob, tree, may_borrow=may_borrow)
        blob = self._catalog.get_blob(blob.blob_id)
        if blob.state != "partial":
            return
        segments = tuple(
            replace(item, stamp=None) if self.segments.is_private(item) else item
            for item in blob.segments
        )
        # A rebuilt catalog charges only for the pieces that have been written.
        extra_bytes = max(0, _count_base_bytes(blob.info, tree, segments) - blob.disk_bytes)
        if extra_bytes or segments != blob.segments:
            self._update_blob(
                blob,
                "lazy",
                disk_bytes=blob.disk_bytes + extra_bytes,
                unreserved_bytes=blob.unreserved_bytes + extra_bytes,
                segments=segments,
            )

    def _rewrite(self, old: Blob, tree: DigestTree, *, may_borrow: bool = True) -> None:
        """Move a blob to a new, private, durable file, keeping the pieces that are intact.

        Its segments are moved only if necessary, or if they are borrowed without `may_borrow`.
        """
        info, staging = old.info, self.stage()
        with self._rewrite_lock, ExitStack() as stack:
            stack.callback(staging.discard)
            if self._catalog.get_blob(old.blob_id).location != old.location:
                return
            segments, extra_bytes = self._plan_rewrite(old, tree, may_borrow)
            if extra_bytes > 0:
                staging.reserve(extra_bytes)
            pieces = _get_claimed_pieces(old)
            have = PieceSet.empty(info.piece_count)
            with (
                closing(staging.create(info.size, segments)) as copy,
                suppress(FileNotFoundError),
                closing(self.files.open(old, "read")) as file,
            ):
                copy.enable_write_behind()
                have = have.with_pieces(
                    integrity.copy_intact_pieces(file, copy, info, tree, pieces)
                )
                copy.sync()  # The last pages must be clean before they can be dropped.
                copy.drop_cache(info.size)
                file.drop_cache(info.size)
            has_lost_pieces = old.has_lost_pieces or have != pieces
            blob = replace(
                self._create_row(info, Location(staging.number), round_up_to_block(old.base_size)),
                state="complete" if have.complete else "partial",
                checkpoint=b"" if have.complete else have.to_bytes(),
                has_lost_pieces=not have.complete and has_lost_pieces,
                is_borrowed=any(item.is_borrowed for item in segments),
                segments=tuple(map(self.segments.freeze, staging.segments)),
                unreserved_bytes=0 if have.complete else old.unreserved_bytes,
            )
            self.sidecars.create([(blob, tree, ())])
            self.files.sync([blob])
            with self._lock:
                current = self._catalog.get_blob(old.blob_id)
                if current.location != old.location:
                    return
                blob = replace(blob, digests=current.digests, last_use=current.last_use)
                self._catalog.write("required", blobs=[blob])
                staging.mark_committed(blob)
                self._retired.append(current)
                self.unsynced.pop(blob.blob_id, None)

    def _plan_rewrite(
        self, old: Blob, tree: DigestTree, may_borrow: bool
    ) -> tuple[list[Segment], int]:
        """Return the segments of a rewritten blob, and the extra space that it needs.

        A segment that has to move has no file number yet.
        """
        segments, extra_bytes = [], old.base_size - old.disk_bytes
        for item in old.segments:
            is_shared = self._catalog.is_shared(item)
            is_synced = is_shared or old.blob_id not in self.unsynced
            is_durable = is_synced and not self.files.is_detached(item.file_number)
            is_allowed = may_borrow or not item.is_borrowed
            if is_durable and is_allowed and self.segments.can_keep(item, old, tree):
                segments.append(self.segments.stamp(item))
            else:
                segments.append(replace(item, file_number=0, stamp=None, is_borrowed=False))
                if is_shared or item.is_borrowed:  # The old file stays.
                    extra_bytes += item.disk_bytes
        return segments, extra_bytes

    def _update_blob(self, seen: Blob, durability: Durability, **changes: object) -> None:
        """Change a row, unless its blob has moved or changed state since `seen` was read."""
        with self._lock:
            blob = self._catalog.get_blob(seen.blob_id)
            has_same_files = (blob.location, blob.segments) == (seen.location, seen.segments)
            if has_same_files and blob.state == seen.state:
                self._catalog.write(durability, blobs=[replace(blob, **changes)])

    def checkpoint_pieces(self, blob_id: BlobId, pieces: Collection[int]) -> None:
        """Sync a partial blob, and then record that `pieces` are durable."""
        blob = self._catalog.get_blob(blob_id)
        if blob.state == "partial":
            self.files.sync([blob])
            with self._lock:
                durable = self._catalog.get_blob(blob_id).durable.with_pieces(pieces)
                self._update_blob(blob, "required", checkpoint=durable.to_bytes())

    def finish_download(
        self, blob_id: BlobId, digests: Sequence[str] = (), output_device: int | None = None
    ) -> None:
        """Make a blob readable once every piece is written. Call `sync_download` next.

        `digests` are any content digests that the caller computed along the way. For
        `output_device`, see `_detach`.
        """
        with self._lock:
            blob, stat = self._check_files(blob_id)
            if blob.state == "partial" and stat is not None:
                if output_device is not None:
                    with suppress(NoSpace, OSError):
                        self._detach(blob, output_device)
                is_detached = self.files.is_detached(blob.location.file_number)
                known = tuple(dict.fromkeys((*blob.digests, *digests)))
                segments = tuple(map(self.segments.freeze, blob.segments))
                self._update_blob(
                    blob,
                    "lazy",
                    state="written",
                    digests=known,
                    has_lost_pieces=False,
                    unreserved_bytes=0,
                    link=LinkStamp.from_stat(stat) if is_detached else blob.link,
                    segments=segments,
                )
        if not self._catalog.has_complete_blob(blob_id):
            raise IntegrityError("the cached file was modified during the download", "try again")

    def _detach(self, blob: Blob, device: int) -> None:
        """Hand the large files of a blob to an export, which can move them to its output.

        The export then does not wait for a second copy, because `sync_download` makes it later.
        Nothing happens unless the store is on `device` and cannot make reflinks. There must be
        space for two more copies, because a client that cannot move the files copies them.
        """
        whole = Segment(0, blob.size, True, blob.location.file_number)
        segments = blob.segments or (whole,)
        large_files = [item for item in segments if item.is_file]
        files = list(filter(self.segments.is_private, large_files))
        stat, stats = self.files.stat(blob), filter(None, map(self.files.stat_segment, files))
        # Our copy includes the small files of a directory, so they must not be most of it.
        small_bytes = blob.base_size if blob.segments else 0
        min_bytes = max(MIN_DETACHED_LEAVES * blob.info.leaf_size, small_bytes)
        if stat is None or stat.device != device:
            return
        if sum(item.allocated_bytes for item in stats) < min_bytes:
            return
        spare_bytes = self.quota.measure_free_bytes() - self.quota.measure_min_free_bytes()
        if spare_bytes < 2 * blob.size or self.files.supports_reflinks():
            return
        for item in files:
            self.files.detach(item.file_number)
        paths = {item.offset: self.files.get_path(item.file_number) for item in files}
        self._movable[blob.blob_id] = paths

    def is_detached(self, blob_id: BlobId) -> bool:
        """Return whether a blob is read from files that may be a user's. This does not block."""
        blob = self._catalog.find_blob(blob_id)
        return blob is not None and any(map(self.files.is_detached, blob.file_numbers))

    def claim_movable_files(self, blob_id: BlobId) -> dict[int, PurePath]:
        """Return the paths of the detached files by offset, only once. This does not block."""
        return self._movable.pop(blob_id, {})

    def _copy_detached(self, blob: Blob) -> None:
        """Replace the detached files of a blob with private copies, or else give up its pieces."""
        try:
            self._rewrite(blob, self.load_tree(blob.blob_id))
        except (GossipcacheError, OSError):
            self.abort_download(blob.blob_id)
            raise
        finally:
            self._movable.pop(blob.blob_id, None)
        if not self._catalog.has_complete_blob(blob.blob_id):
            raise IntegrityError("the exported file was modified before it could be cached")

    def sync_download(self, blob_id: BlobId) -> None:
        """Make a written blob durable. If that fails, it becomes partial again."""
        blob = self._catalog.get_blob(blob_id)
        if self.is_detached(blob_id):
            self._copy_detached(blob)
        elif blob.state == "written" and blob_id in self.unsynced:
            self._rewrite(blob, self.load_tree(blob_id))
        elif blob.state == "written":
            try:
                self.files.sync([blob])
            except (NoSpace, OSError):
                # A second fsync would succeed without writing what the first one lost.
                self.abort_download(blob_id)
                raise
            self._update_blob(blob, "required", state="complete", checkpoint=b"")
        self.unsynced.pop(blob_id, None)

    def abort_download(self, blob_id: BlobId) -> None:
        """Undo `finish_download` after a failed sync, keeping only the checkpointed pieces."""
        blob = self._catalog.get_blob(blob_id)
        if self.is_detached(blob_id):
            # A later download must not write to the user's files, so we forget them.
            self._movable.pop(blob_id, None)
            self.unsynced.pop(blob_id, None)
            self._update_blob(blob, "lazy", state="partial", checkpoint=b"")
            for number in filter(self.files.is_detached, blob.file_numbers):
                self.files.remove(number)
        elif blob.state == "written":
            self._update_blob(blob, "lazy", state="partial")

    # Verifying

    def verify(self, blob_id: BlobId) -> tuple[int, ...]:
        """Hash a blob's pieces, drop the corrupt ones, and return their indexes.

        Raises `IntegrityError` if a linked file is being modified at this moment.
        """
        with self.protect(blob_id):
            blob = self._catalog.get_blob(blob_id)
            pieces = _get_claimed_pieces(blob)
            before = self.files.stat(blob)
            segments = self._restamp_segments(blob)
            corrupt = self._find_corrupt_pieces(blob, pieces, before)
            stat = self.files.stat(blob)
            link, has_changed = None, False
            if blob.link is not None and stat is not None:
                link = LinkStamp.from_stat(stat)
                has_changed = before is None or link != LinkStamp.from_stat(before)
            if has_changed or segments != self._restamp_segments(blob):
                raise IntegrityError("a file that is linked into the cache is being modified")
            changes: dict[str, object] = {"verified_at": self._wall_time(), "segments": segments}
            if blob.link is not None:  # Otherwise, `prepare_link` may have set it by now.
                changes["link"] = link
            has_right_size = stat is not None and stat.size == blob.base_size
            has_right_size = has_right_size and all(map(self.segments.has_right_size, segments))
            is_intact = not corrupt and pieces.complete and blob.state != "partial"
            changes |= self._settle_state(blob, corrupt, is_sound=is_intact and has_right_size)
            self._update_blob(blob, "best_effort" if "state" in changes else "lazy", **changes)
            if is_intact and not has_right_size:  # Something was appended to the file.
                with suppress(IntegrityError, NoSpace, OSError):
                    self._rewrite(self._catalog.get_blob(blob_id), self.load_tree(blob_id))
        return corrupt

    def _settle_state(
        self, blob: Blob, corrupt: tuple[int, ...], *, is_sound: bool
    ) -> dict[str, object]:
        """Sync a verified blob if it was suspect, and return the changes to its row."""
        is_suspect = blob.state == "suspect"
        # A suspect blob may have been a download, whose pieces are only in the page cache.
        is_synced = is_suspect and self._try_sync(blob)
        if is_sound:
            if not is_suspect:
                return {}
            if not is_synced:
                self.unsynced[blob.blob_id] = None
            state = "complete" if is_synced else "written"
            return {
                "state": state,
                "checkpoint": b"",
                "has_lost_pieces": False,
                "unreserved_bytes": 0,
            }
        if blob.state == "partial" and not corrupt:
            return {}
        durable = _get_claimed_pieces(blob) if is_synced else blob.durable
        return {
            "state": "partial",
            "checkpoint": durable.without_pieces(corrupt).to_bytes(),
            "has_lost_pieces": blob.has_lost_pieces or bool(corrupt),
        }

    def _restamp_segments(self, blob: Blob) -> tuple[Segment, ...]:
        """Return a blob's segments with new stamps, except those that a download is writing to."""
        return tuple(
            self.segments.stamp(item) if item.stamp or blob.state != "partial" else item
            for item in blob.segments
        )

    def _try_sync(self, blob: Blob) -> bool:
        try:
            self.files.sync([blob])
        except (NoSpace, OSError):
            return False
        return True

    def _find_corrupt_pieces(
        self, blob: Blob, pieces: PieceSet, stat: FileStat | None
    ) -> tuple[int, ...]:
        if stat is None or stat.kind != "file":
            return tuple(pieces)
        try:
            with closing(self.files.open(blob, "read")) as file:
                try:
                    tree = self.load_tree(blob.blob_id)
                except IntegrityError:
                    tree = integrity.compute_tree(file, blob.info)
                    if tree.root != blob.info.root:
                        raise
                    with suppress(NoSpace, OSError):
                        self.sidecars.restore_tree(blob, tree)
                return integrity.find_corrupt_pieces(file, blob.info, tree, pieces)
        except (IntegrityError, OSError) as error:
            integrity.raise_unless_corruption(error)
            return tuple(pieces)

    def verify_digest(self, manifest: Manifest) -> None:
        """Check that a complete blob has the digest that `manifest` claims, and remember it.

        Raises `IntegrityError` if the claim is false or the stored copy is corrupt.
        """
        blob_id = manifest.blob.blob_id
        with self.protect(blob_id):
            if manifest.digest in self._catalog.get_blob(blob_id).digests:
                return
            tree = self.load_tree(blob_id)
            with closing(self.open_complete(blob_id)) as file:
                integrity.verify_digest(file, manifest)
                # The digest describes the blob only if the file still is the blob.
                integrity.verify_all_pieces(file, manifest.blob, tree)
            with self._lock:
                blob = self._catalog.get_blob(blob_id)
                digests = tuple(dict.fromkeys((*blob.digests, manifest.digest)))
                self._update_blob(blob, "lazy", digests=digests)

    # Changing and removing references

    def update_references(
        self, task_ids: Iterable[TaskId], update: ReferenceUpdate, durability: Durability = "lazy"
    ) -> list[TaskId]:
        """Apply `update` to each task atomically, and return the tasks that changed.

        Removals are always synced if the disk allows it, and free the blobs that lose their last
        reference.
        """
        changed: list[Reference] = []
        removed: list[tuple[Reference, RemovalReason]] = []
        with self._lock:
            for task_id in dict.fromkeys(task_ids):
                before = self._catalog.get_references(task_id)
                for old, new in zip(before, update(task_id, before), strict=True):
                    if not isinstance(new, Reference):
                        removed.append((old, new))
                    elif new != old:
                        changed.append(new)
            self.sidecars.add_references(changed)
            self._write_references(changed, removed, durability)
        return list(dict.fromkeys(item.task_id for item in (*changed, *(r for r, _ in removed))))

    def evict(
        self, blobs: Mapping[BlobId, Sequence[tuple[Reference, RemovalReason]]]
    ) -> list[BlobId]:
        """Remove blobs along with all their references, and return those that were removed.

        A blob is skipped if it is protected, or if its references have changed.
        """
        with self._lock:
            evicted = [
                blob_id
                for blob_id, removals in blobs.items()
                if not self._catalog.is_protected(blob_id)
                and self._catalog.list_referrers(blob_id) == [item for item, _ in removals]
            ]
            removed = [removal for blob_id in evicted for removal in blobs[blob_id]]
            self._write_references([], removed, "lazy")
        return evicted

    def _write_references(
        self,
        changed: Sequence[Reference],
        removed: Sequence[tuple[Reference, RemovalReason]],
        durability: Durability,
    ) -> None:
        if removed and durability == "lazy":
            durability = "best_effort"
        self._catalog.write(durability, references=changed, removed=[item for item, _ in removed])
        for item, reason in removed:
            if reason != "spare" and item.state != "patch":
                _log_removal(item, reason)
        self.collect_garbage()

    @property
    def has_garbage(self) -> bool:
        """Whether `collect_garbage` has work to do. This does not block."""
        retired = [blob.blob_id for blob in self._retired]
        has_unused_files = bool(self.files.undeleted) or not all(
            map(self._catalog.is_protected, retired)
        )
        return has_unused_files or self._catalog.has_garbage

    def collect_garbage(self) -> None:
        """Free the content that is neither referenced nor protected."""
        with self._lock:
            for number in list(self.files.undeleted):
                self.files.discard(number)
            retired, self._retired = self._retired, []
            unused: list[Blob] = []
            for blob in retired:
                if self._catalog.is_protected(blob.blob_id):
                    self._retired.append(blob)
                else:
                    unused.append(blob)
            for blob in self._catalog.remove_garbage():
                self.unsynced.pop(blob.blob_id, None)
                unused.append(blob)
            protected = {item.file_number for blob in self._retired for item in blob.segments}
            for blob in unused:
                try:
                    for item in blob.segments:
                        if not self._catalog.is_stored(item) and item.file_number not in protected:
                            self.files.remove(item.file_number)
                    self.files.free(blob)
                except OSError as error:
                    _log.warning("cannot free the space of a removed file: %s", error)
                    self._retired.append(blob)
            if unused:
                # A full disk may now have room for the deletion that led here.
                self._catalog.write("lazy")

    # Bookkeeping. See the methods of `WritableCatalog` with the same names.

    def flush(self) -> None:
        with self._lock:
            self._catalog.flush()

    def add_deletions(self, deletions: Iterable[Deletion]) -> None:
        with self._lock:
            self._catalog.add_deletions(deletions)

    def remove_deletions(self, should_remove: Callable[[Deletion], bool]) -> None:
        with self._lock:
            self._catalog.remove_deletions(should_remove)


def _verify_unshared(file: DiskFile, blob: Blob, new: NewBlob) -> None:
    """Verify a stored copy of `new`, except for the segments that the import adopted from it."""
    adopted = new.content.adopted_numbers if isinstance(new.content, Staging) else ()
    leaves = set(range(blob.info.leaf_count))
    for item in blob.segments:
        if item.file_number in adopted:
            leaves.difference_update(item.get_leaves(blob.info.leaf_size))
    integrity.verify_leaves(file, blob.info, new.tree, sorted(leaves))


def _count_base_bytes(info: BlobInfo, tree: DigestTree, segments: Iterable[Segment]) -> int:
    """Return the space that a download needs besides `segments`. Pieces of zeros stay holes."""
    data_bytes = info.size - len(tree.find_zero_pieces(info)) * info.piece_size
    return max(0, data_bytes - sum(item.disk_bytes for item in segments))


def _count_new_bytes(segments: Iterable[Segment]) -> int:
    return sum(item.disk_bytes for item in segments if not item.file_number)


def _is_private(blob: Blob, stat: FileStat | None) -> bool:
    """Return whether pieces can be written in place, which we never do to a pack or a link."""
    if stat is None or stat.size != blob.base_size:
        return False
    return not blob.is_packed and blob.link is None and not may_be_linked(stat)


def _is_unmodified(blob: Blob, stat: FileStat | None) -> bool:
    if stat is None or stat.kind != "file" or stat.size != blob.base_size:
        return False
    return blob.link is None or blob.link == LinkStamp.from_stat(stat)


def _log_removal(reference: Reference, reason: RemovalReason) -> None:
    manifest = reference.signed.manifest
    fields = {
        "reason": reason,
        "cid": manifest.cid,
        "tag": manifest.tag,
        "size": manifest.size,
        "digest": manifest.digest,
    }
    _audit_log.info("remove", extra={"fields": fields})


def _get_claimed_pieces(blob: Blob) -> PieceSet:
    """Return the pieces that are worth hashing. A suspect blob may have any of them."""
    return PieceSet.full(blob.info.piece_count) if blob.state == "suspect" else blob.have
