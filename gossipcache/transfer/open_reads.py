"""The reads that protect a blob, but could go on without it if its space is needed.

They are those of this node's users, and the uploads to other nodes. The evictor *displaces* them:
each ends its protection, and gets the rest from another holder. Only the event loop uses this.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager

import trio
from cachetools import TTLCache

from gossipcache.model.ids import BlobId
from gossipcache.system.concurrency import Notifier, count_during

MAX_RECENT_BLOBS = 1024
RECENT_S = 10.0
"""Longer than a download lingers, or waits to be announced."""

GiveWay = Callable[[], Awaitable[None]]
"""Ends a read's protection, at once or when its current disk access is done."""


class OpenReads:
    """The reads that can be displaced, by their blobs."""

    def __init__(self) -> None:
        self._reads: dict[BlobId, dict[GiveWay, None]] = {}
        self._exempt = Counter[BlobId]()
        self._recent = TTLCache[BlobId, None](MAX_RECENT_BLOBS, RECENT_S, trio.current_time)
        self._blocked: Collection[BlobId] = ()
        self._unblocked = Notifier()

    @contextmanager
    def register(self, blob_id: BlobId, give_way: GiveWay) -> Iterator[None]:
        """Let a read be displaced during the block."""
        reads = self._reads.setdefault(blob_id, {})
        reads[give_way] = None
        try:
            yield
        finally:
            del reads[give_way]
            if not reads:
                del self._reads[blob_id]
            self._recent[blob_id] = None

    def exempt(self, blob_id: BlobId) -> AbstractContextManager[None]:
        """Say that the block needs a blob in the store, so displacing its reads frees nothing."""
        return count_during(self._exempt, blob_id)

    def is_exempt(self, blob_id: BlobId) -> bool:
        return blob_id in self._exempt

    def is_open(self, blob_id: BlobId) -> bool:
        return blob_id in self._reads

    def list_blobs(self) -> list[BlobId]:
        """Return the blobs that are being read, or have just been."""
        return list(dict.fromkeys([*self._reads, *self._recent]))

    @contextmanager
    def block(self, blob_ids: Collection[BlobId]) -> Iterator[None]:
        """Make new reads of these blobs wait. The evictor's lock keeps blocks from overlapping."""
        self._blocked = blob_ids
        try:
            yield
        finally:
            self._blocked = ()
            self._unblocked.notify_all()

    async def wait_until_unblocked(self, blob_id: BlobId) -> None:
        while blob_id in self._blocked:
            await self._unblocked.wait()

    async def displace(self, blob_id: BlobId) -> None:
        """Tell each read of a blob to give way."""
        for give_way in list(self._reads.get(blob_id, ())):
            await give_way()
