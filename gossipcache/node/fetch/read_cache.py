"""The state that a node's readers share: Merkle trees, verified leaves and a memory budget."""

from cachetools import LRUCache

from gossipcache.model.ids import BlobId
from gossipcache.protocol.blob import MIN_LEAF_BYTES
from gossipcache.transfer.merkle import DigestTree

MAX_BUFFER_BYTES = 16 * 2**20
"""Large, because each buffer costs two thread switches, during which we hold the GIL."""
MAX_CACHED_DIGESTS = 4096
MAX_TREES = 64
MAX_TREE_BYTES = 16 * 2**20
MAX_CACHED_LEAF_BYTES = 32 * 2**20
MAX_CACHED_MEMBER_BYTES = 16 * 2**20


def _weigh_tree(tree: DigestTree) -> int:
    """Return a size with which at least one tree fits, and at most `MAX_TREES`."""
    return min(max(len(tree.digests), MAX_TREE_BYTES // MAX_TREES), MAX_TREE_BYTES)


def _weigh_leaf(leaf: bytes) -> int:
    """Return a size that also limits the number of leaves, each of which has an overhead."""
    return max(len(leaf), MIN_LEAF_BYTES)


class ReadCache:
    """What earlier reads have loaded and verified. For the event loop only."""

    def __init__(self) -> None:
        self._buffer_bytes: dict[object, int] = {}
        """The size of each reader's buffer."""
        self.trees = LRUCache[BlobId, DigestTree](MAX_TREE_BYTES, _weigh_tree)
        self.leaves = LRUCache[tuple[BlobId, int], bytes](MAX_CACHED_LEAF_BYTES, _weigh_leaf)
        """The verified content of leaves."""
        self.members = LRUCache[tuple[BlobId, int], bytes](MAX_CACHED_MEMBER_BYTES, _weigh_leaf)
        """Files of directories that bypass the store and were read in part, by their offset."""
        self.digests = LRUCache[tuple[BlobId, str], bool](MAX_CACHED_DIGESTS)
        """The digests that blobs were found to have while they bypassed the store."""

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
