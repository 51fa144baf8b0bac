"""Read a cached file straight from the node's store, and verify it in this process.

A store file is open only during a read. A descriptor that an idle reader kept would hold on to the
space of a deleted or evicted entry, where the node could neither count nor free it. Opening by path
also gives nobody access that the store's permissions do not.
"""

import os
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate

from gossipcache.errors import IntegrityError
from gossipcache.model.results import StoredLocation
from gossipcache.system.accelerators import open_nonblocking
from gossipcache.transfer.merkle import DigestTree, hash_leaves

BLOCK_BYTES = 16 * 1024
MAX_DIVIDED_LEAVES = 8192
"""The digests of their blocks take 16 MiB, for leaves of 1 MiB."""

_block_digests: dict[bytes, DigestTree] = {}
"""By the digest of a verified leaf, so they hold for every file that has that leaf."""


class StoredFile:
    """One version of a file. Reads raise `IntegrityError` or `OSError` once the store lacks it.

    The first random read in a leaf verifies all of it, and notes the digest of each of its blocks.
    Later ones read and verify only the blocks that they need.
    """

    def __init__(self, location: StoredLocation) -> None:
        self._location = location
        self._leaves = DigestTree(location.digests)
        self._starts = list(accumulate((extent.size for extent in location.extents), initial=0))

    def read_leaf(self, offset: int) -> memoryview:
        """Return the bytes from `offset` to the end of its leaf, or to the end of the file."""
        leaf, start = divmod(self._location.offset + offset, self._location.leaf_size)
        return self._verify_leaf(leaf)[start:][: self._location.size - offset]

    def read_blocks(self, offset: int, count: int) -> memoryview:
        """Like `read_leaf`, but return at most `count` bytes, and hash less the next time."""
        leaf_size = self._location.leaf_size
        leaf, start = divmod(self._location.offset + offset, leaf_size)
        stop = min(start + min(count, self._location.size - offset), leaf_size)
        digest = self._leaves.get_leaf_digest(leaf)
        blocks = _block_digests.get(digest)
        if blocks is None:
            data = self._verify_leaf(leaf)
            if len(_block_digests) >= MAX_DIVIDED_LEAVES:
                _block_digests.clear()  # Unlike an LRU cache, this needs no lock.
            _block_digests[digest] = hash_leaves(data, BLOCK_BYTES)
            return data[start:stop]
        first, last = start - start % BLOCK_BYTES, min(stop + -stop % BLOCK_BYTES, leaf_size)
        data = self._read(leaf * leaf_size + first, leaf * leaf_size + last)
        if not blocks.has_leaves(first, data, BLOCK_BYTES):
            raise IntegrityError(f"cannot read offset {offset}: the stored data is corrupt")
        return data[start - first : stop - first]

    def _verify_leaf(self, leaf: int) -> memoryview:
        leaf_size = self._location.leaf_size
        data = self._read(leaf * leaf_size, (leaf + 1) * leaf_size)
        if not self._leaves.has_leaves(leaf * leaf_size, data, leaf_size):
            raise IntegrityError(f"cannot read leaf {leaf}: the stored data is corrupt")
        return data

    def _read(self, start: int, stop: int) -> memoryview:
        """Return a range of the extents, unverified but complete. The last leaf may be short."""
        stop = min(stop, self._starts[-1])
        data = read_extents(self._starts, self._locate, start, stop)
        if len(data) < stop - start:
            raise IntegrityError(f"cannot read offset {start}: the stored file is too short")
        return memoryview(data)

    def _locate(self, index: int) -> tuple[str, int]:
        extent = self._location.extents[index]
        return extent.path, extent.offset


def read_extents(
    starts: Sequence[int], locate: Callable[[int], tuple[str, int] | None], start: int, stop: int
) -> bytes:
    """Return a range of content, unverified, or as much of its start as the store has.

    `starts` has the offset of each extent, and then the end of the last. `locate` returns the file
    that has an extent, and its offset there.
    """
    parts, stop = [], min(stop, starts[-1])
    while start < stop:
        index = bisect_right(starts, start) - 1
        place = locate(index)
        if place is None:
            break
        path, offset = place
        descriptor = open_nonblocking(path, os.O_RDONLY | os.O_NOFOLLOW)
        try:
            count = min(stop, starts[index + 1]) - start
            part = os.pread(descriptor, count, offset + start - starts[index])
        finally:
            os.close(descriptor)
        if not part:
            break
        parts.append(part)
        start += len(part)
    return b"".join(parts)
