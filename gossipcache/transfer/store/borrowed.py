"""Charge for the files of `import --link` once the store has their last link.

A *borrowed* file takes no space of ours while its user has a link to it. When the user deletes or
replaces it, it becomes *abandoned*. Nothing tells us so, which is why `LinkMeter` has to look.

Files are identified by their inode, because several versions and names may each link the same one.
"""

import threading
from collections import Counter
from collections.abc import Mapping
from typing import Final

from gossipcache.model.ids import BlobId
from gossipcache.transfer.store.rows import Blob


class BorrowedFiles:
    """The borrowed files of a catalog. All methods are thread-safe, and none blocks.

    Attributes:
        blobs: The blobs that have a borrowed file. Copy this live view before iterating.
        abandoned_bytes: The space of the abandoned files that a blob still uses.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._blobs: dict[BlobId, None] = {}
        self._blobs_per_inode: Counter[int] = Counter()
        self._abandoned: dict[int, int] = {}
        """The space of each abandoned inode. An entry outlives its blobs, for `count_own_bytes`."""
        self.blobs: Final = self._blobs.keys()
        self.abandoned_bytes = 0

    def track(self, blob_id: BlobId, old: Blob | None, new: Blob | None) -> None:
        """Follow a change of a blob's row."""
        old_inodes = _list_inodes(old) if old else []
        new_inodes = _list_inodes(new) if new else []
        if old_inodes == new_inodes:
            return
        with self._lock:
            for inode in new_inodes:
                if inode not in self._blobs_per_inode:
                    self._abandoned.pop(inode, None)  # The file system has reused the number.
                self._blobs_per_inode[inode] += 1
            for inode in old_inodes:
                self._blobs_per_inode[inode] -= 1
                if not self._blobs_per_inode[inode]:
                    del self._blobs_per_inode[inode]
                    self.abandoned_bytes -= self._abandoned.get(inode, 0)
            if new_inodes:
                self._blobs[blob_id] = None
            else:
                del self._blobs[blob_id]

    def set_abandoned(self, sizes: Mapping[int, int]) -> None:
        """Replace the known abandoned files with `sizes`, which gives the space of each inode."""
        with self._lock:
            in_use = self._blobs_per_inode
            self._abandoned = {inode: size for inode, size in sizes.items() if inode in in_use}
            self.abandoned_bytes = sum(self._abandoned.values())

    def has_abandoned_file(self, blob: Blob) -> bool:
        return any(inode in self._abandoned for inode in _list_inodes(blob))

    def count_own_bytes(self, blob: Blob) -> int:
        """Return the space of the abandoned files that no other blob uses."""
        own_count = 1 if blob.blob_id in self._blobs else 0
        own = [inode for inode in _list_inodes(blob) if self._blobs_per_inode[inode] == own_count]
        return sum(self._abandoned.get(inode, 0) for inode in own)


def _list_inodes(blob: Blob) -> list[int]:
    return list(dict.fromkeys(blob.borrowed_inodes.values()))
