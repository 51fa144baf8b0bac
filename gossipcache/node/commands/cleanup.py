"""The background loop that attends to released, unsynced and suspect blobs."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio

from gossipcache.errors import GossipcacheError
from gossipcache.model.backoff import Backoff
from gossipcache.model.ids import BlobId
from gossipcache.node.commands.scrub import Scrubber
from gossipcache.node.commands.verify import MAX_CONCURRENT_REPAIRS
from gossipcache.node.references.reconciler import Reconciler
from gossipcache.system.concurrency import for_each_concurrent
from gossipcache.system.env import Env
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.store import Store

POLL_INTERVAL_S = 2.0
"""How often to check for released, unsynced and suspect blobs."""
RETRY_BACKOFF = Backoff(first_s=POLL_INTERVAL_S, longest_s=60.0)
"""Bounds how long a blob stays withheld from other nodes once its disk works again."""


class _RetrySchedule:
    """An exponential backoff for each blob, which ends once the blob has needed no attempt."""

    def __init__(self) -> None:
        self._delays_s: dict[BlobId, float] = {}
        self._retry_at: dict[BlobId, float] = {}

    def select_due(self, blob_ids: Sequence[BlobId]) -> list[BlobId]:
        """Return those of `blob_ids` that may be tried now, and schedule their next attempt."""
        now, waiting = trio.current_time(), set(blob_ids)
        for blob_id, retry_at in list(self._retry_at.items()):
            if retry_at + self._delays_s[blob_id] <= now and blob_id not in waiting:
                del self._retry_at[blob_id], self._delays_s[blob_id]
        due = [key for key in blob_ids if self._retry_at.get(key, now) <= now]
        for blob_id in due:
            delay_s = RETRY_BACKOFF.compute_next_delay_s(self._delays_s.get(blob_id, 0.0))
            self._delays_s[blob_id], self._retry_at[blob_id] = delay_s, now + delay_s
        return due


@dataclass
class StoreCleaner:
    """Frees, syncs and rechecks blobs, and backs off from those that keep failing."""

    env: Env
    store: Store
    catalog: Catalog
    reconciler: Reconciler
    scrubber: Scrubber

    async def cleanup_loop(self) -> None:
        """Free released blobs, and recheck those that cannot be served, until cancelled."""
        store, run = self.store, self.env.workers.run
        syncs, scrubs = _RetrySchedule(), _RetrySchedule()
        while True:
            for blob_id in syncs.select_due(list(store.catalog.unsynced_blobs)):
                with suppress(GossipcacheError, OSError), store.catalog.protect(blob_id):
                    await run(partial(store.finisher.sync_download, blob_id))
                    self.reconciler.announce_blob(blob_id)
            if store.garbage.has_garbage:
                await run(store.garbage.collect)
            due = scrubs.select_due(self._list_doubtful_blobs())
            await for_each_concurrent(due, self._recheck, limit=MAX_CONCURRENT_REPAIRS)
            await trio.sleep(POLL_INTERVAL_S)

    def _list_doubtful_blobs(self) -> list[BlobId]:
        """Return the blobs that are suspect, have unreadable pieces, or have failed a read."""
        doubtful = dict.fromkeys(self.catalog.unreadable_blobs)
        failed = self.store.reader.failed_blobs
        for blob_id in (*self.catalog.incomplete_blobs, *sorted(failed)):
            blob = self.catalog.find_blob(blob_id)
            if blob is None:
                failed.discard(blob_id)
            elif blob.state == "written" and blob_id not in self.catalog.unsynced_blobs:
                continue  # Until it is synced, a scrub would drop its intact pieces too.
            elif blob.state == "suspect" or blob_id in failed:
                doubtful[blob_id] = None
        return list(doubtful)

    async def _recheck(self, blob_id: BlobId) -> None:
        blob, failed = self.catalog.find_blob(blob_id), self.store.reader.failed_blobs
        if blob is not None:
            is_retry = blob.state != "suspect" and blob_id not in failed
            failed.discard(blob_id)
            await self.scrubber.scrub(blob, is_retry=is_retry)
