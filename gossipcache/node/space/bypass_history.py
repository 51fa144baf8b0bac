"""Remember which blobs have had no room in the store, and what reading them has cost since."""

import math
from collections.abc import Callable
from typing import NamedTuple

from cachetools import LRUCache

from gossipcache.model.ids import BlobId

MAX_BLOBS = 100_000
"""They take about 30 MiB. A blob that has been forgotten counts as new."""


class BypassCost(NamedTuple):
    """How much of a blob has been read past the store, and the Unix time of the first read."""

    size_bytes: int = 0
    since_s: float = math.inf


class BypassHistory:
    """The blobs that were evicted or refused, like the ghost entries of ARC. It is not saved."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._costs = LRUCache[BlobId, BypassCost](MAX_BLOBS)

    def find_cost(self, blob_id: BlobId) -> BypassCost | None:
        return self._costs.get(blob_id)

    def add(self, blob_id: BlobId) -> None:
        """Start counting for a blob, unless that has begun."""
        self._costs.setdefault(blob_id, BypassCost())

    def restart(self, blob_id: BlobId) -> None:
        self._costs[blob_id] = BypassCost()

    def remove(self, blob_id: BlobId) -> None:
        self._costs.pop(blob_id, None)

    def record_read(self, blob_id: BlobId, size_bytes: int) -> None:
        """Count bytes that a reader got without the store, if the blob has been added."""
        cost = self._costs.get(blob_id)
        if cost is not None:
            since_s = min(cost.since_s, self._now())
            self._costs[blob_id] = BypassCost(cost.size_bytes + size_bytes, since_s)
