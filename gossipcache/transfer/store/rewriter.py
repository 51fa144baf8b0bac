"""Move a blob to new files, when its own must not be written to or cannot be trusted.

That is so for a pack, a file that a user has linked or may move, and a file whose sync has failed.
"""

import threading
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field

from msgspec.structs import replace

from gossipcache.protocol.bitmap import PieceSet
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store import integrity
from gossipcache.transfer.store.catalog import WritableCatalog
from gossipcache.transfer.store.files import ContentFiles, Staging, round_up_to_block
from gossipcache.transfer.store.garbage import GarbageCollector
from gossipcache.transfer.store.quota import SpaceQuota
from gossipcache.transfer.store.rows import Blob, Location, Segment
from gossipcache.transfer.store.segments import Segments
from gossipcache.transfer.store.sidecars import Sidecars


@dataclass
class Rewriter:
    """Copies blobs within the store, one at a time."""

    wall_time: Callable[[], float]
    files: ContentFiles
    catalog: WritableCatalog
    sidecars: Sidecars
    segments: Segments
    quota: SpaceQuota
    garbage: GarbageCollector
    _rewrite_lock: threading.Lock = field(default_factory=threading.Lock)

    def rewrite(
        self, old: Blob, tree: DigestTree, *, may_borrow: bool = True, keeps_links: bool = True
    ) -> None:
        """Move a blob to a new, private, durable file, keeping the pieces that are intact.

        Its segments are moved only if necessary, or if they are borrowed without `may_borrow`.
        Without `keeps_links`, so are all that a user may have linked.
        """
        info, staging = old.info, Staging(self.files, self.quota)
        with self._rewrite_lock, ExitStack() as stack:
            stack.callback(staging.discard)
            if self.catalog.get_blob(old.blob_id).location != old.location:
                return
            segments, extra_bytes = self._plan_rewrite(old, tree, may_borrow, keeps_links)
            if extra_bytes > 0:
                staging.reserve(extra_bytes)
            pieces = old.claimed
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
            disk_bytes = round_up_to_block(old.base_size)
            blob = replace(
                Blob.create(info, Location(staging.number), disk_bytes, self.wall_time()),
                state="complete" if have.complete else "partial",
                checkpoint=b"" if have.complete else have.to_bytes(),
                has_lost_pieces=not have.complete and has_lost_pieces,
                is_borrowed=any(item.is_borrowed for item in segments),
                segments=tuple(map(self.segments.freeze, staging.segments)),
                unreserved_bytes=0 if have.complete else old.unreserved_bytes,
            )
            self.sidecars.create([(blob, tree, ())])
            self.files.sync([blob])
            with self.catalog.lock:
                current = self.catalog.get_blob(old.blob_id)
                if current.location != old.location:
                    return
                blob = replace(blob, digests=current.digests, last_use=current.last_use)
                self.catalog.write("required", blobs=[blob])
                staging.mark_committed(blob)
                self.garbage.retire(current)
                self.catalog.set_unsynced(blob.blob_id, False)

    def _plan_rewrite(
        self, old: Blob, tree: DigestTree, may_borrow: bool, keeps_links: bool
    ) -> tuple[list[Segment], int]:
        """Return the segments of a rewritten blob, and the extra space that it needs.

        A segment that has to move has no file number yet.
        """
        segments, extra_bytes = [], old.base_size - (old.disk_bytes if keeps_links else 0)
        for item in old.segments:
            is_shared = self.catalog.is_shared(item)
            is_synced = is_shared or old.blob_id not in self.catalog.unsynced_blobs
            is_durable = is_synced and not self.files.is_detached(item.file_number)
            must_own = item.is_borrowed and not may_borrow
            must_unlink = item.is_file and not keeps_links
            must_move = must_own or must_unlink or not is_durable
            if not must_move and self.segments.can_keep(item, old, tree):
                segments.append(self.segments.stamp(item))
            else:
                segments.append(replace(item, file_number=0, stamp=None, is_borrowed=False))
                if is_shared or item.is_borrowed or not keeps_links:  # The old file stays.
                    extra_bytes += item.disk_bytes
        return segments, extra_bytes
