"""Give a download the space and the files that it writes its pieces to."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass

from msgspec.structs import replace

from gossipcache.errors import IntegrityError
from gossipcache.model.ids import BlobId
from gossipcache.protocol.blob import BlobInfo
from gossipcache.protocol.manifest import Manifest
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store.catalog import Durability, WritableCatalog
from gossipcache.transfer.store.files import ContentFiles, Staging
from gossipcache.transfer.store.quota import SpaceQuota
from gossipcache.transfer.store.reader import BlobReader, is_private
from gossipcache.transfer.store.references import ReferenceWriter
from gossipcache.transfer.store.rewriter import Rewriter
from gossipcache.transfer.store.rows import Blob, Location, Reference, Segment
from gossipcache.transfer.store.segments import Segments, find_covered_pieces
from gossipcache.transfer.store.sidecars import Sidecars
from gossipcache.transfer.store.verifier import Verifier


@dataclass
class DownloadStarter:
    """Creates partial blobs and resumes them. The caller protects the blob throughout."""

    wall_time: Callable[[], float]
    files: ContentFiles
    catalog: WritableCatalog
    sidecars: Sidecars
    segments: Segments
    quota: SpaceQuota
    reader: BlobReader
    references: ReferenceWriter
    rewriter: Rewriter
    verifier: Verifier

    def measure_download(self, manifest: Manifest, tree: DigestTree, protections: ExitStack) -> int:
        """Return the space that a new download needs. `protections` keeps its shared segments."""
        segments = self._find_segments(manifest, tree, protections)
        return _count_base_bytes(manifest.blob, tree, segments) + _count_new_bytes(segments)

    def _find_segments(
        self, manifest: Manifest, tree: DigestTree, protections: ExitStack
    ) -> list[Segment]:
        return [
            self.segments.share(Segment(*extent), manifest.blob, tree, protections, is_import=False)
            for extent in manifest.segments
        ]

    def begin_download(
        self, reference: Reference, tree: DigestTree, *, is_sparse: bool = False
    ) -> Blob:
        """Add a reference, and create its blob or prepare the partial one for more pieces.

        This reserves space for the whole blob. With `is_sparse`, it reserves none, and the caller
        uses `set_unreserved_bytes` before it writes.
        Raises `NoSpace`, or `EntryNotFound` if the reference's manifest was deleted.
        """
        info, blob_id = reference.signed.manifest.blob, reference.blob_id
        if tree.root != info.root or tree.leaf_count != info.leaf_count:
            raise IntegrityError("the digest tree does not match the manifest")
        blob = None
        if self.catalog.find_blob(blob_id) is None:
            blob = self._create_partial(reference, tree, is_sparse)
        if blob is None:
            self._prepare_resume(reference, tree)
            if not is_sparse:
                self.set_unreserved_bytes(blob_id, 0)
            is_complete = self.catalog.has_complete_blob(blob_id)
            self._add_reference(reference, {}, "required" if is_complete else "lazy")
        return self.catalog.get_blob(blob_id)

    def set_unreserved_bytes(self, blob_id: BlobId, size_bytes: int) -> None:
        """Charge a blob for all of its space but `size_bytes`, or raise `NoSpace`."""
        with self.catalog.lock, ExitStack() as stack:
            blob = self.catalog.get_blob(blob_id)
            extra_bytes = blob.unreserved_bytes - size_bytes
            if extra_bytes > 0:
                self.quota.reserve(extra_bytes)
                stack.callback(self.quota.release, extra_bytes)
            if extra_bytes and not blob.is_complete:
                self.catalog.update_blob(blob, "lazy", unreserved_bytes=size_bytes)

    def _add_reference(
        self, reference: Reference, rows: Mapping[BlobId, Blob], durability: Durability
    ) -> None:
        with self.catalog.lock:
            error = self.catalog.check_not_deleted(reference)
            if error:
                raise error
            self.references.insert([reference], rows, rows, durability)

    def _create_partial(
        self, reference: Reference, tree: DigestTree, is_sparse: bool
    ) -> Blob | None:
        """Create an empty blob, or return None if an import has stored it in the meantime."""
        manifest, staging = reference.signed.manifest, Staging(self.files, self.quota)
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
                Blob.create(info, Location(staging.number), disk_bytes, self.wall_time()),
                checkpoint=shared.to_bytes() if shared.count else b"",
                segments=staging.segments,
                unreserved_bytes=total_bytes if is_sparse else 0,
            )
            self.sidecars.create([(blob, tree, [reference])])
            with self.catalog.lock:
                if self.catalog.find_blob(blob.blob_id) is not None:
                    return None
                self._add_reference(reference, {blob.blob_id: blob}, "lazy")
                staging.mark_committed(blob)
        return blob

    def _prepare_resume(self, reference: Reference, tree: DigestTree) -> None:
        """Find out which pieces a stored blob has, and make sure that the rest can be written."""
        blob, _ = self.reader.check_files(reference.blob_id)
        self.sidecars.restore_tree(blob, tree)
        if blob.state == "suspect":
            self.verifier.verify(blob.blob_id)
        blob, stat = self.reader.check_files(blob.blob_id)
        can_stay = blob.is_complete or (
            is_private(blob, stat)
            and all(self.segments.can_keep(item, blob, tree) for item in blob.segments)
        )
        may_borrow = self.catalog.may_borrow(blob, [reference])
        if not can_stay or (blob.is_borrowed and not may_borrow):
            with self.reader.record_failure(blob.blob_id):
                self.rewriter.rewrite(blob, tree, may_borrow=may_borrow)
        blob = self.catalog.get_blob(blob.blob_id)
        if blob.state != "partial":
            return
        segments = tuple(
            replace(item, stamp=None) if self.segments.is_private(item) else item
            for item in blob.segments
        )
        # A rebuilt catalog charges only for the pieces that have been written.
        extra_bytes = max(0, _count_base_bytes(blob.info, tree, segments) - blob.disk_bytes)
        if extra_bytes or segments != blob.segments:
            self.catalog.update_blob(
                blob,
                "lazy",
                disk_bytes=blob.disk_bytes + extra_bytes,
                unreserved_bytes=blob.unreserved_bytes + extra_bytes,
                segments=segments,
            )


def _count_base_bytes(info: BlobInfo, tree: DigestTree, segments: Iterable[Segment]) -> int:
    """Return the space that a download needs besides `segments`. Pieces of zeros stay holes."""
    data_bytes = info.size - len(tree.find_zero_pieces(info)) * info.piece_size
    return max(0, data_bytes - sum(item.disk_bytes for item in segments))


def _count_new_bytes(segments: Iterable[Segment]) -> int:
    return sum(item.disk_bytes for item in segments if not item.file_number)
