"""The state that a node's readers share: Merkle trees, verified leaves and a memory budget."""

from __future__ import annotations

from cachetools import LRUCache

from gossipcache.model.ids import BlobId
from gossipcache.transfer.merkle import DigestTree

MAX_BUFFER_BYTES = 16 * 2**20
"""Large, because each buffer costs two thread switches, during which we hold the GIL."""
MAX_TREES = 64
MAX_TREE_BYTES = 16 * 2**20
MAX_LEAVES = 32


def _weigh_tree(tree: DigestTree) -> int:
    """Return a size with which at least one tree fits, and at most `MAX_TREES`."""
    return min(max(len(tree.digests), MAX_TREE_BYTES // MAX_TREES), MAX_TREE_BYTES)


class ReadCache:
    """What earlier reads have loaded and verified. For the event loop only."""

    def __init__(self) -> None:
        self._buffer_bytes: dict[object, int] = {}
        """The size of each reader's buffer."""
        self.trees = LRUCache[BlobId, DigestTree](MAX_TREE_BYTES, _weigh_tree)
        self.leaves = LRUCache[tuple[BlobId, int], bytes](MAX_LEAVES)
        """The verified content of leaves."""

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
