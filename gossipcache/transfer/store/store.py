"""The parts of a store, and how they depend on each other.

Together they keep the catalog from claiming anything that a crash could undo: content is synced
before its row says so, and a row is removed before its content.
"""

from collections.abc import Callable
from functools import partial
from pathlib import PurePath

from gossipcache.model.config import StoreConfig
from gossipcache.system.filesystem import Disk
from gossipcache.transfer.store.catalog import Catalog, WritableCatalog
from gossipcache.transfer.store.committer import Committer
from gossipcache.transfer.store.download_finish import DownloadFinisher
from gossipcache.transfer.store.download_start import DownloadStarter
from gossipcache.transfer.store.files import ContentFiles, Staging
from gossipcache.transfer.store.garbage import GarbageCollector
from gossipcache.transfer.store.link_meter import LinkMeter
from gossipcache.transfer.store.linker import Linker
from gossipcache.transfer.store.quota import SpaceQuota
from gossipcache.transfer.store.reader import BlobReader
from gossipcache.transfer.store.references import ReferenceWriter
from gossipcache.transfer.store.rewriter import Rewriter
from gossipcache.transfer.store.segments import Segments
from gossipcache.transfer.store.sidecars import Sidecars
from gossipcache.transfer.store.verifier import Verifier


class Store:
    """A node's blobs and references. Use `recovery.open_store` to create one.

    Look rows up in `catalog`, which never blocks. Unless they say otherwise, the methods of the
    other parts block, are thread-safe, and raise `EntryNotFound` if the blob is not stored.
    """

    def __init__(
        self,
        disk: Disk,
        root: PurePath,
        catalog: WritableCatalog,
        wall_time: Callable[[], float],
        config: StoreConfig,
    ) -> None:
        self._catalog = catalog
        self.catalog: Catalog = catalog
        """The read-only view, for the node to hand to the services that look rows up."""
        self.files = files = ContentFiles(disk, root / "content")
        self.sidecars = sidecars = Sidecars(disk, files, catalog)
        self.segments = segments = Segments(disk, files, catalog)
        measure_unallocated = partial(_measure_unallocated, files, catalog)
        self.quota = quota = SpaceQuota(disk, root, config.min_free, catalog, measure_unallocated)
        self.link_meter = LinkMeter(files, catalog, quota, wall_time)
        self.linker = Linker(disk, files, catalog)
        self.reader = reader = BlobReader(files, catalog, sidecars, segments)
        self.garbage = garbage = GarbageCollector(files, catalog)
        self.references = references = ReferenceWriter(catalog, sidecars, garbage)
        self.rewriter = rewriter = Rewriter(
            wall_time, files, catalog, sidecars, segments, quota, garbage
        )
        self.verifier = Verifier(wall_time, files, catalog, sidecars, segments, reader, rewriter)
        self.committer = Committer(
            disk,
            wall_time,
            files,
            catalog,
            sidecars,
            segments,
            quota,
            reader,
            garbage,
            references,
            rewriter,
        )
        self.starter = DownloadStarter(
            wall_time,
            files,
            catalog,
            sidecars,
            segments,
            quota,
            reader,
            references,
            rewriter,
            self.verifier,
        )
        self.finisher = DownloadFinisher(files, catalog, segments, quota, reader, rewriter)

    def stage(self) -> Staging:
        """Return a place for new content, to be passed to `Committer.commit`."""
        return Staging(self.files, self.quota)

    def flush(self) -> None:
        """Save recent uses, and retry the writes that the disk refused."""
        with self._catalog.lock:
            self._catalog.flush()

    def has_refused_writes(self) -> bool:
        """Return `Catalog.has_unsaved_changes`, once no write is in progress."""
        with self._catalog.lock:
            return self._catalog.has_unsaved_changes

    def close(self) -> None:
        with self._catalog.lock:
            self.garbage.collect()
            self.files.close()
            self._catalog.close()


def _measure_unallocated(files: ContentFiles, catalog: Catalog) -> int:
    """Return the space that is charged to downloads, but that they have yet to write."""
    total_bytes = 0
    for blob in filter(None, map(catalog.find_blob, list(catalog.incomplete_blobs))):
        if blob.state == "partial":
            stats = [(blob.disk_bytes, files.stat(blob))]
            stats += [(item.disk_bytes, files.stat_segment(item)) for item in blob.segments]
            holes = (max(0, size - stat.allocated_bytes) for size, stat in stats if stat)
            total_bytes += max(0, sum(holes) - blob.unreserved_bytes)
    return total_bytes
