"""Decide whether a read goes through a full store, or bypasses it.

Under plain LRU, passes over more than the quota evict each file before its next read. So:

1. New content is stored, and so is a large file. Machines can share only what they store.
2. A small file that was evicted or refused bypasses the store, until it has been read twice.
3. It may then displace what has not been used since the first of those reads.

Each pass uses all that is stored, and two reads of a file with a third after them span a whole
pass. A set of files that is read in passes therefore never displaces itself, whatever the order.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from gossipcache.model.ids import BlobId
from gossipcache.node.space.bypass_history import BypassCost
from gossipcache.node.space.evictor import Evictor
from gossipcache.transfer.store.quota import SpaceQuota
from gossipcache.transfer.store.rows import Reference

READS_BEFORE_RETURN = 2
MAX_SMALL_FILE_BYTES = 2**30
MIN_SMALL_FILES_PER_QUOTA = 8


class Miss(NamedTuple):
    """A read of content that the store lacks."""

    reference: Reference
    file_bytes: int
    """The size of the file, which may be one of a directory."""
    needed_bytes: int
    """The space that the read would take."""


@dataclass
class BypassPolicy:
    """Applies to reads, but not to exports, pins or copies."""

    quota: SpaceQuota
    evictor: Evictor

    def __post_init__(self) -> None:
        self.history = self.evictor.bypass_history

    async def choose_bypassing(self, misses: Sequence[Miss]) -> set[BlobId]:
        """Return the blobs whose reads bypass the store. This may evict for those that return."""
        if self.evictor.is_displacing:  # The room is for a write.
            return {miss.reference.blob_id for miss in misses}
        costs = {miss: self._find_cost(miss) for miss in misses}
        known = {miss: cost for miss, cost in costs.items() if cost is not None}
        if not (known or self.evictor.is_exhausted):
            return set()
        if await self.evictor.has_space_for(sum(miss.needed_bytes for miss in misses)):
            return set()
        if self.evictor.is_exhausted:
            for miss in misses:
                self.history.add(miss.reference.blob_id)
            return {miss.reference.blob_id for miss in misses}
        bypassing = {miss.reference.blob_id for miss in known}
        due = {miss: cost for miss, cost in known.items() if self._is_due(miss, cost)}
        if not due:
            return bypassing
        needed_bytes = sum(miss.needed_bytes for miss in due)
        since_s = min(cost.since_s for cost in due.values())
        has_room = await self.evictor.evict_unused_for(needed_bytes, since_s)
        for blob_id in (miss.reference.blob_id for miss in due):
            if has_room:
                self.history.remove(blob_id)
                bypassing.discard(blob_id)
            else:
                self.history.restart(blob_id)
        return bypassing

    def _find_cost(self, miss: Miss) -> BypassCost | None:
        """Return what a file has cost since it had no room, or None if we try to store it."""
        max_bytes = min(MAX_SMALL_FILE_BYTES, self.quota.limit_bytes // MIN_SMALL_FILES_PER_QUOTA)
        if miss.file_bytes >= max_bytes and miss.needed_bytes <= self.quota.limit_bytes:
            return None
        return self.history.find_cost(miss.reference.blob_id)

    def _is_due(self, miss: Miss, cost: BypassCost) -> bool:
        if miss.needed_bytes > self.quota.limit_bytes:
            return False
        # Of a huge directory, no more than the quota could have been hits.
        read_bytes = min(miss.reference.size, self.quota.limit_bytes)
        return cost.size_bytes >= READS_BEFORE_RETURN * read_bytes
