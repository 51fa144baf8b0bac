"""Decide which files of an import reuse stored shards, and cut the others into new ones.

Nothing here does I/O. The arrays have one item for each file, because a million Python objects
would take more memory than the listing.
"""

from collections.abc import Collection, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossipcache.errors import ProtocolError
from gossipcache.protocol.blob import DIGEST_BYTES
from gossipcache.protocol.listing import Listing
from gossipcache.protocol.spread import Head, Shard, ShardTable

MIN_LIVE_FRACTION = 0.5
"""A shard of which a version needs less is not reused. That bounds the waste to half."""
_FILE_TYPE = np.dtype([("digest", f"S{DIGEST_BYTES}"), ("size", np.int64)])
_UNPLACED = -1
_BLOCK_FILES = 2**14
"""Digests are compared in blocks, because a copy of all of them would take 32 bytes for each."""


class BaseMatch(NamedTuple):
    """The unplaced files that a base has."""

    table: ShardTable
    offsets: NDArray[np.int64]
    """Where each file of the plan is in `table`, or `_UNPLACED`."""


class ContentPlan:
    """The place of each file of `listing`.

    Call `find_in` and `reuse` for each base, then `cut`, then `finish`.
    Until `finish`, an offset refers to the shards of all bases, followed by the new ones.
    """

    def __init__(self, listing: Listing) -> None:
        digests, sizes = bytearray(), bytearray()
        for block in _tabulate(listing):
            digests += block["digest"].tobytes()
            sizes += block["size"].tobytes()
        self._digests = np.frombuffer(digests, _FILE_TYPE["digest"])
        self._sizes = np.frombuffer(sizes, _FILE_TYPE["size"])
        self._order = np.argsort(self._digests, kind="stable")
        count = len(self._order)
        self._original = np.empty(count, np.int32)
        """The index of the first file with the same content."""
        for start in range(0, count, _BLOCK_FILES):
            # In sorted order, the searches hit the CPU's cache.
            indexes = self._order[start : start + _BLOCK_FILES]
            self._original[indexes] = self._find_nearest(self._digests[indexes])
        if not np.array_equal(self._sizes, self._sizes[self._original]):
            raise ProtocolError("invalid listing: files with one digest differ in size")
        is_original = self._original == np.arange(count)
        self._offsets = np.where(is_original & (self._sizes > 0), _UNPLACED, 0)
        self._shards: list[Shard] = []
        self._is_used = np.zeros(0, bool)
        self.is_new = np.zeros(count, bool)
        """Which files make up the new shards, in order. Set by `cut`."""

    @property
    def unplaced_bytes(self) -> int:
        return int(self._sizes[self._offsets == _UNPLACED].sum())

    @property
    def reused_shards(self) -> list[Shard]:
        pairs = zip(self._shards, self._is_used, strict=True)
        return list(dict.fromkeys(shard for shard, is_used in pairs if is_used))

    def _find_nearest(self, digests: NDArray[np.bytes_]) -> NDArray[np.int64]:
        """Return the index of the first file with each digest, or of any file if none has it."""
        ranks = np.searchsorted(self._digests, digests, sorter=self._order)
        return self._order[np.minimum(ranks, len(self._order) - 1)]

    def find_in(self, base: Head) -> BaseMatch:
        """Return the unplaced files that `base` has."""
        found = np.full(len(self._order), _UNPLACED)
        remaining = np.asarray(base.offsets).view(np.int64)
        for files in _tabulate(base.listing) if len(found) else ():
            offsets, remaining = remaining[: len(files)], remaining[len(files) :]
            indexes, sizes = self._find_nearest(files["digest"]), files["size"]
            is_match = (self._digests[indexes] == files["digest"]) & (self._sizes[indexes] == sizes)
            is_match &= (offsets >= 0) & (offsets <= base.table.size - sizes)
            is_match &= self._offsets[indexes] == _UNPLACED
            found[indexes[is_match]] = offsets[is_match]
        return BaseMatch(base.table, found)

    def reuse(self, base: BaseMatch, usable: Collection[Shard], *, keeps_sparse: bool) -> None:
        """Place the remaining files that `base` has in its `usable` shards.

        With `keeps_sparse`, a shard is reused however little of it is needed.
        """
        table, wanted = base.table, np.flatnonzero(base.offsets != _UNPLACED)
        offsets, sizes, starts = base.offsets[wanted], self._sizes[wanted], np.array(table.starts)
        first = np.searchsorted(starts, offsets, "right") - 1
        last = np.searchsorted(starts, offsets + sizes - 1, "right") - 1
        is_bad = np.array([shard not in usable for shard in table.shards], bool)
        bad_before = np.concatenate([[0], np.cumsum(is_bad)])
        is_kept = bad_before[last + 1] == bad_before[first]
        if not keeps_sparse:
            live_bytes = np.bincount(first, weights=sizes, minlength=len(table.shards))
            is_kept &= (live_bytes >= MIN_LIVE_FRACTION * np.diff(starts))[first]
        self._offsets[wanted[is_kept]] = offsets[is_kept] + ShardTable(self._shards).size
        opened = np.bincount(first[is_kept], minlength=len(starts))
        closed = np.bincount(last[is_kept] + 1, minlength=len(starts))
        self._is_used = np.concatenate([self._is_used, np.cumsum(opened - closed)[:-1] > 0])
        self._shards += table.shards

    def cut(self, shard_bytes: int) -> list[int]:
        """Place the remaining files in new shards of up to `shard_bytes`, and return their sizes.

        A larger file gets shards of its own, so it is freed as a whole.
        """
        self.is_new = self._offsets == _UNPLACED
        sizes = self._sizes[self.is_new]
        self._offsets[self.is_new] = ShardTable(self._shards).size + np.cumsum(sizes) - sizes
        shard_sizes, free_bytes = list[int](), 0
        for size in map(int, sizes):
            if size <= free_bytes:
                shard_sizes[-1] += size
                free_bytes -= size
            elif size <= shard_bytes:
                shard_sizes.append(size)
                free_bytes = shard_bytes - size
            else:
                shard_sizes += (min(shard_bytes, size - at) for at in range(0, size, shard_bytes))
                free_bytes = 0
        return shard_sizes

    def finish(self, new_shards: Sequence[Shard]) -> tuple[list[Shard], bytes]:
        """Return the shards and the offsets for `encode_head`, without the unused shards."""
        shards = [*self._shards, *new_shards]
        is_used = np.concatenate([self._is_used, np.ones(len(new_shards), bool)])
        starts = np.array(ShardTable(shards).starts)
        unused_before = np.cumsum(np.where(is_used, 0, np.diff(starts)))
        offsets = self._offsets[self._original]
        offsets -= unused_before[np.searchsorted(starts, offsets, "right") - 1]
        offsets[self._sizes == 0] = 0
        used = [shard for shard, is_kept in zip(shards, is_used, strict=True) if is_kept]
        return used, offsets.astype("<u8").tobytes()


def _tabulate(listing: Listing) -> Iterator[NDArray[np.void]]:
    rows = ((file.digest, file.size) for file in listing.files())
    while len(block := np.fromiter(islice(rows, _BLOCK_FILES), _FILE_TYPE)):
        yield block
