"""The state that a node's readers share: Merkle trees, verified leaves and a memory budget."""

from __future__ import annotations

from collections import OrderedDict

from gossipcache.model.ids import BlobId
from gossipcache.transfer.merkle import DigestTree

MAX_BUFFER_BYTES = 16 * 2**20
"""Large, because each buffer costs two thread switches, during which we hold the GIL."""
MAX_TREES = 64
MAX_TREE_BYTES = 16 * 2**20
MAX_LEAVES = 32


class ReadCache:
    """What earlier reads have loaded and verified. For the event loop only."""

    def __init__(self) -> None:
        self._buffer_bytes: dict[object, int] = {}
        """The size of each reader's buffer."""
        self._trees: dict[BlobId, DigestTree] = {}
        self._leaves: OrderedDict[tuple[BlobId, int], bytes] = OrderedDict()
        """The verified content of leaves, least recently used first."""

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

    def find_leaf(self, blob_id: BlobId, leaf: int) -> bytes | None:
        data = self._leaves.get((blob_id, leaf))
        if data is not None:
            self._leaves.move_to_end((blob_id, leaf))
        return data

    def add_leaf(self, blob_id: BlobId, leaf: int, data: bytes) -> None:
        """Cache a verified leaf, evicting the least recently used one if necessary."""
        self._leaves[blob_id, leaf] = data
        if len(self._leaves) > MAX_LEAVES:
            self._leaves.popitem(last=False)
