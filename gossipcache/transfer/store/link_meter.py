"""Find out which of the store's files are also a user's, and so do not count against the quota.

Users add and remove their hard links without telling us, so only stat(2) has the answer. It is not
saved, because it could change while the node is stopped.
"""

import threading
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from gossipcache.model.ids import BlobId
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.files import ContentFiles
from gossipcache.transfer.store.quota import SpaceQuota
from gossipcache.transfer.store.rows import Blob, Segment

MAX_UNTHROTTLED_FILES = 32
"""So few files cost less than a small import, so `refresh` looks at them every time."""
REFRESH_INTERVAL_PER_FILE_S = 0.001
"""For more files, this limits `refresh` to a few percent of one core."""


@dataclass
class LinkMeter:
    """Keeps the charges for linked files up to date. Its methods block and are thread-safe."""

    files: ContentFiles
    catalog: Catalog
    quota: SpaceQuota
    wall_time: Callable[[], float]

    def __post_init__(self) -> None:
        self._lock = threading.Lock()
        """Keeps an older measurement from overwriting a newer one."""
        self._measured_at = 0.0
        self._uncharged_count = 0
        """The number of files that `refresh` has to look at."""

    def measure(self) -> None:
        """Find the abandoned files and the exported blobs. This looks at every linkable blob."""
        with self._lock:
            self._measure(self.catalog.linkable_blobs)

    @property
    def is_stale(self) -> bool:
        """Whether `refresh` has work to do. This does not block."""
        if not self.catalog.borrowed.blobs and not self.catalog.exported_blobs:
            return False
        interval_s = (self._uncharged_count - MAX_UNTHROTTLED_FILES) * REFRESH_INTERVAL_PER_FILE_S
        age_s = abs(self.wall_time() - self._measured_at)  # The clock may have been set back.
        return age_s >= interval_s

    def refresh(self) -> None:
        """Charge for the files whose user has removed the last link, unless that was just done.

        Unlike `measure`, this finds no new exports, so it need not look at any other blob.
        """
        with self._lock:
            if self.is_stale:
                self._measure(self.catalog.exported_blobs)

    def _measure(self, export_candidates: Iterable[BlobId]) -> None:
        inodes: dict[int, int] = {}
        for blob in self._find_blobs(self.catalog.borrowed.blobs):
            inodes |= blob.borrowed_inodes
        borrowed_links = Counter(inodes.values())
        self._update_abandoned(inodes, borrowed_links)
        self._update_exported(self._find_blobs(export_candidates), borrowed_links)
        exported = self._find_blobs(self.catalog.exported_blobs)
        self._uncharged_count = len(inodes) + sum(len(blob.file_numbers) for blob in exported)
        self._measured_at = self.wall_time()

    def _find_blobs(self, blob_ids: Iterable[BlobId]) -> list[Blob]:
        return list(filter(None, map(self.catalog.find_blob, list(blob_ids))))

    def _update_abandoned(self, inodes: dict[int, int], borrowed_links: Counter[int]) -> None:
        sizes: dict[int, int] = {}
        for number, inode in inodes.items():
            stat = self.files.stat_number(number)
            if stat is not None and stat.links <= borrowed_links[inode]:
                sizes[inode] = stat.allocated_bytes
        self.catalog.borrowed.set_abandoned(sizes)

    def _update_exported(self, blobs: Iterable[Blob], borrowed_links: Counter[int]) -> None:
        """Update `Catalog.exported_blobs` and `SpaceQuota.exported_bytes`.

        A blob is exported while most of its space is hard-linked to a user's output. Removing it
        would free little, and an update of the output would then need room for a second copy.
        """

        def is_exported(file: Segment) -> bool:
            if file.is_borrowed:
                return False
            stat = self.files.stat_segment(file)
            # An output that was imported with --link has more links that are ours.
            return stat is not None and stat.links > 1 + borrowed_links[stat.inode]

        exported: list[tuple[BlobId, list[Segment]]] = []
        for blob in sorted(blobs, key=self.catalog.get_last_use):
            if not blob.is_complete:  # It cannot lend its files to the next version.
                continue
            number = blob.location.file_number
            base = Segment(0, blob.base_size, True, number, disk_bytes=blob.disk_bytes)
            files = [base, *blob.segments]
            linked = list(filter(is_exported, files))
            total_bytes = _count_charged_bytes(files) + self.catalog.borrowed.count_own_bytes(blob)
            if 2 * _count_charged_bytes(linked) > total_bytes:
                exported.append((blob.blob_id, linked))
        holders: dict[int, BlobId] = {}
        sizes: dict[int, int] = {}
        # Of the versions that share a file, only the one that the output has most of has to stay.
        for blob_id, linked in sorted(exported, key=lambda item: _count_charged_bytes(item[1])):
            for item in linked:
                holders[item.file_number] = blob_id
                sizes[item.file_number] = item.charged_bytes
        self.catalog.exported_blobs = dict.fromkeys(holders.values())
        self.quota.exported_bytes = sum(sizes.values())


def _count_charged_bytes(segments: Iterable[Segment]) -> int:
    return sum(item.charged_bytes for item in segments)
