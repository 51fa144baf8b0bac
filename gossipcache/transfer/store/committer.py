"""Add complete blobs and their references to the store, in batches that share their syncs.

Content is normally synced before its row is written. The one exception is a new blob, which is
readable while it is still being synced. Its state is "written", and `recovery` verifies it after a
crash.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from gossipcache.errors import (
    EntryNotFound,
    GossipcacheError,
    IntegrityError,
    NoSpace,
    from_os_error,
)
from gossipcache.model.ids import BlobId
from gossipcache.protocol.blob import BlobInfo
from gossipcache.system.filesystem import Disk, DiskFile
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store import integrity
from gossipcache.transfer.store.catalog import Durability, WritableCatalog
from gossipcache.transfer.store.files import ContentFiles, Staging, round_up_to_block
from gossipcache.transfer.store.garbage import GarbageCollector
from gossipcache.transfer.store.quota import SpaceQuota
from gossipcache.transfer.store.reader import BlobReader
from gossipcache.transfer.store.references import ReferenceWriter
from gossipcache.transfer.store.rewriter import Rewriter
from gossipcache.transfer.store.rows import Blob, LinkStamp, Location, Reference, Segment
from gossipcache.transfer.store.segments import Segments
from gossipcache.transfer.store.sidecars import Sidecars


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


class _Batch(NamedTuple):
    """A commit whose content has been written, but is neither synced nor in the catalog."""

    references: Sequence[Reference]
    blob_ids: Sequence[BlobId]
    """The blobs of the references that are not known to be deleted."""
    supplied: Mapping[BlobId, NewBlob]
    rows: Mapping[BlobId, Blob]
    """The rows of the supplied blobs that a stored copy did not make redundant."""
    stagings: Mapping[BlobId, Staging]
    errors: Mapping[BlobId, GossipcacheError]

    @property
    def durable_numbers(self) -> set[int]:
        """The files that need no sync, because they were adopted from complete blobs."""
        return {number for item in self.stagings.values() for number in item.adopted_numbers}


class _Insertion(NamedTuple):
    """What became of a batch in the catalog."""

    accepted: list[Reference]
    failures: dict[int, GossipcacheError]
    """The errors of the other references, by position."""
    overtaken: dict[BlobId, Blob | None]
    """The row that each new row has replaced, if any."""


@dataclass
class Committer:
    """Stores imports, small downloads and further names for stored blobs."""

    disk: Disk
    wall_time: Callable[[], float]
    files: ContentFiles
    catalog: WritableCatalog
    sidecars: Sidecars
    segments: Segments
    quota: SpaceQuota
    reader: BlobReader
    garbage: GarbageCollector
    references: ReferenceWriter
    rewriter: Rewriter

    def commit(
        self, references: Sequence[Reference], blobs: Iterable[NewBlob] = ()
    ) -> dict[int, GossipcacheError]:
        """Durably add references, and those of their blobs that are not already stored intact.

        A reference that exists already is merged with the new one. The number of syncs does not
        depend on the size of the batch.

        Returns:
            The error of each reference that was not added, by position: `NoSpace`, or
            `EntryNotFound` if its manifest was deleted or its blob is neither stored nor given.

        Raises:
            NoSpace, OSError: The disk failed, and nothing was added.
        """
        by_blob: defaultdict[BlobId, list[Reference]] = defaultdict(list)
        for reference in references:
            if self.catalog.check_not_deleted(reference) is None:
                by_blob[reference.blob_id].append(reference)
        supplied = {new.info.blob_id: new for new in blobs if new.info.blob_id in by_blob}
        with ExitStack() as stack:
            stack.callback(self.garbage.collect)
            for blob_id in by_blob:
                stack.enter_context(self.catalog.protect(blob_id))
            needed = {k: new for k, new in supplied.items() if not self._can_reuse(new, by_blob[k])}
            rows, stagings, errors = self._write_content(needed, by_blob, stack)
            for blob_id, added in by_blob.items():
                error = None if blob_id in needed else self._prepare_sharing(blob_id, added)
                if error:
                    errors[blob_id] = error
            batch = _Batch(references, list(by_blob), supplied, rows, stagings, errors)
            insertion = self._insert_then_sync(batch)
            if insertion is None:
                insertion = self._sync_then_insert(batch)
            for blob_id in by_blob:
                # A new link may have replaced a damaged copy, or raced with another name.
                if blob_id not in errors:
                    self._prepare_sharing(blob_id, (), insertion.overtaken.get(blob_id))
        return insertion.failures

    def _insert_then_sync(self, batch: _Batch) -> _Insertion | None:
        """Commit a batch of new blobs. Return None, and do nothing, for any other batch.

        New blobs are synced along with the journal, which saves waiting twice. Nothing is lost if
        they turn out to be torn, whereas a replaced file would be.
        """
        with self.catalog.lock:
            if not batch.rows or any(map(self.catalog.find_blob, batch.blob_ids)):
                return None
            rows = {key: replace(blob, state="written") for key, blob in batch.rows.items()}
            insertion = self._insert(batch, rows, "lazy")
        self._sync_new(rows.values(), insertion.accepted, batch.durable_numbers)
        return insertion

    def _sync_then_insert(self, batch: _Batch) -> _Insertion:
        """Commit a batch that may replace the files of stored blobs."""
        self.files.sync(batch.rows.values(), skipped=batch.durable_numbers)
        with self.catalog.lock:
            return self._insert(batch, batch.rows, "required")

    def _insert(
        self, batch: _Batch, rows: Mapping[BlobId, Blob], durability: Durability
    ) -> _Insertion:
        """Write the `rows` and the references of a batch. The caller holds the catalog's lock."""
        overtaken = {key: self.catalog.find_blob(key) for key in rows}
        accepted, failures = self._partition_references(batch.references, batch.errors)
        blobs, replaced = dict(rows), []
        for blob_id, new in batch.supplied.items():
            old = self.catalog.find_blob(blob_id)
            if old is not None:
                digests = tuple(dict.fromkeys((*old.digests, *new.digests)))
                blobs[blob_id] = replace(
                    rows.get(blob_id, old), digests=digests, last_use=self.wall_time()
                )
                if blobs[blob_id].location != old.location:
                    replaced.append(old)
        self.references.insert(accepted, blobs, rows, durability)
        for old in replaced:
            self.garbage.retire(old)
        for blob_id, staging in batch.stagings.items():
            staging.mark_committed(rows[blob_id])
        return _Insertion(accepted, failures, overtaken)

    def _sync_new(
        self, blobs: Collection[Blob], references: Sequence[Reference], durable: Collection[int]
    ) -> None:
        """Make written blobs and their references durable, or else remove the references."""
        try:
            with self.catalog.sync_externally() as journal_path:
                self.files.sync(blobs, journal_path, skipped=durable)
        except NoSpace, OSError:
            with self.catalog.lock:
                for blob in blobs:
                    self.catalog.update_blob(blob, "lazy", state="partial")
                stored = (self.catalog.find_reference(r.task_id, r.blob_id) for r in references)
                self.catalog.write("best_effort", removed=list(filter(None, stored)))
            raise
        with self.catalog.lock:
            latest = (self.catalog.get_blob(blob.blob_id) for blob in blobs)
            self.catalog.write(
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
            error = self.catalog.check_not_deleted(item) or blob_errors.get(item.blob_id)
            if error:
                failures[position] = error
            else:
                accepted.append(item)
        return accepted, failures

    def _can_reuse(self, new: NewBlob, references: Sequence[Reference]) -> bool:
        """Return whether the stored copy makes `new` redundant.

        The copy is verified first, because importing a file again is how users repair it.
        """
        blob = self.catalog.find_blob(new.info.blob_id)
        if blob is None or blob.state != "complete":
            return False
        if blob.is_borrowed and not new.is_borrowed:
            return False  # A copy replaces a link, whose file the user can modify.
        referrers = (*self.catalog.list_referrers(blob.blob_id), *references)
        has_one_name = len({item.task_id for item in referrers}) == 1
        if new.is_borrowed and has_one_name:
            return False  # A new link takes over, because no other name depends on the blob.
        try:
            self.reader.load_tree(blob.blob_id)
            with closing(self.reader.open(blob.blob_id)) as file:
                _verify_unshared(file, blob, new)
        except IntegrityError, OSError:
            return False
        return True

    def _prepare_sharing(
        self, blob_id: BlobId, added: Sequence[Reference], replaced: Blob | None = None
    ) -> GossipcacheError | None:
        """Return the reason why a stored blob cannot take the references `added`, if any.

        A user's files are copied before they get a name that the user's edits must not harm.
        That includes the names of a copy that they have just `replaced`, and files that root has
        linked.
        """
        must_stay = any(reference.is_lasting_import for reference in added)
        try:
            blob = self.catalog.get_blob(blob_id)
            if blob.is_borrowed and not self.catalog.may_borrow(replaced or blob, added):
                self.rewriter.rewrite(blob, self.reader.load_tree(blob_id), may_borrow=False)
                self.reader.open_complete(blob_id).close()
            elif must_stay and self.files.has_links_of_root(blob):
                self.rewriter.rewrite(blob, self.reader.load_tree(blob_id), keeps_links=False)
                self.reader.open_complete(blob_id).close()
        except (NoSpace, EntryNotFound) as error:
            return error
        except OSError as error:
            return from_os_error(error)
        except IntegrityError as error:
            return EntryNotFound(f"cannot copy a file that was imported as a link: {error}")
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
                Blob.create(new.info, location, self._measure_disk_bytes(new), self.wall_time()),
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
                item = self.segments.share(staged, new.info, new.tree, protections, is_import=True)
            segments.append(replace(by_key.setdefault(item.key, item), offset=item.offset))
        return tuple(segments)

    def _measure_disk_bytes(self, new: NewBlob) -> int:
        if isinstance(new.content, bytes):
            return round_up_to_block(len(new.content))
        stat = self.disk.stat(new.content.path)
        segment_bytes = sum(segment.size for segment in new.content.segments)
        if stat is None or stat.size + segment_bytes != new.info.size:
            raise IntegrityError("the staged file was modified before it could be stored")
        return 0 if new.link else stat.allocated_bytes


def _verify_unshared(file: DiskFile, blob: Blob, new: NewBlob) -> None:
    """Verify a stored copy of `new`, except for the segments that the import adopted from it."""
    adopted = new.content.adopted_numbers if isinstance(new.content, Staging) else ()
    leaves = set(range(blob.info.leaf_count))
    for item in blob.segments:
        if item.file_number in adopted:
            leaves.difference_update(item.get_leaves(blob.info.leaf_size))
    integrity.verify_leaves(file, blob.info, new.tree, sorted(leaves))
