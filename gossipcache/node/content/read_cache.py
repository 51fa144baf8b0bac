"""The state that a node's readers share: Merkle trees, verified leaves and a memory budget."""

from __future__ import annotations

from collections import OrderedDict

import trio

from gossipcache.model.ids import BlobId
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.segmented_file import split_range
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store.files import may_be_linked

MAX_BUFFER_BYTES = 16 * 2**20
"""Large, because each buffer costs two thread switches, during which we hold the GIL."""
MAX_TREES = 64
MAX_TREE_BYTES = 16 * 2**20
MAX_VERIFIED_LEAVES = 2**14
VERIFIED_LEAF_TTL_S = 10.0
"""Short, because a disk can corrupt a leaf unnoticed once it has left the page cache."""

FileStamps = frozenset[tuple[int, int, int, int]]
"""The inode, size, mtime and ctime of each file that stores part of a range."""


class ReadCache:
    """What earlier reads have loaded and verified. For the event loop only."""

    def __init__(self) -> None:
        self._buffer_bytes: dict[object, int] = {}
        """The size of each reader's buffer."""
        self._trees: dict[BlobId, DigestTree] = {}
        self._leaves: OrderedDict[tuple[BlobId, int], tuple[FileStamps, float]] = OrderedDict()
        """The stamps and expiry time of each verified leaf, oldest first."""

    def reserve_buffer(self, reader: object, wanted_bytes: int, cpu_count: int) -> int:
        """Return how much `reader` may buffer from now on, which may be 0.

        Readers share one buffer of the maximum size per CPU.
        """
        self.release_buffer(reader)
        sizes, budget_bytes = self._buffer_bytes, cpu_count * MAX_BUFFER_BYTES
        fair_bytes = min(budget_bytes // (len(sizes) + 1), budget_bytes - sum(sizes.values()))
        sizes[reader] = min(wanted_bytes, fair_bytes, MAX_BUFFER_BYTES)
        return sizes[reader]

    def release_buffer(self, reader: object) -> None:
        self._buffer_bytes.pop(reader, None)

    def find_tree(self, blob_id: BlobId) -> DigestTree | None:
        return self._trees.get(blob_id)

    def add_tree(self, blob_id: BlobId, tree: DigestTree) -> None:
        """Cache a tree, evicting the least recently added ones if necessary."""
        trees = self._trees
        trees.pop(blob_id, None)
        trees[blob_id] = tree
        while len(trees) > MAX_TREES or (
            len(trees) > 1 and sum(len(item.digests) for item in trees.values()) > MAX_TREE_BYTES
        ):
            del trees[next(iter(trees))]

    def add_verified(self, blob_id: BlobId, leaves: range, stamps: FileStamps) -> None:
        """Record that `leaves` were intact. `stamps` must date from before they were read."""
        entry = stamps, trio.current_time() + VERIFIED_LEAF_TTL_S
        for leaf in leaves:
            self._leaves[blob_id, leaf] = entry
            self._leaves.move_to_end((blob_id, leaf))
        while len(self._leaves) > MAX_VERIFIED_LEAVES:
            self._leaves.popitem(last=False)

    def find_verified(self, blob_id: BlobId, leaf: int) -> FileStamps | None:
        """Return the stamps with which a leaf was verified, if that was recently."""
        stamps, expires_at = self._leaves.get((blob_id, leaf), (None, 0.0))
        return stamps if trio.current_time() < expires_at else None


def read_stamps(file: DiskFile, start: int, stop: int) -> FileStamps | None:
    """Return the stamps of a range, or None if a user may have a link to one of its files.

    Stamps prove nothing about such a file, because a write through mmap(2) need not change them.
    """
    stats = [part.stat() for part, _, _ in split_range(file, start, stop - start)]
    if any(map(may_be_linked, stats)):
        return None
    return frozenset((stat.inode, stat.size, stat.mtime_ns, stat.ctime_ns) for stat in stats)
