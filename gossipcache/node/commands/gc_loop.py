"""The background loop that collects garbage in this node's store."""

import math
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio

from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.mutations import TOMBSTONE_RETENTION_S
from gossipcache.errors import GossipcacheError
from gossipcache.model.config import StoreConfig
from gossipcache.node.space.evictor import Evictor
from gossipcache.system.concurrency import log_errors
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Deletion
from gossipcache.transfer.store.store import Store

COMPACTION_INTERVAL_S = 24 * 3600.0


@dataclass
class PeriodicCollector:
    """Runs the evictor, flushes the store and drops expired deletions."""

    env: Env
    config: StoreConfig
    metrics: Metrics
    records: RecordClient
    store: Store
    catalog: Catalog
    evictor: Evictor

    async def gc_loop(self) -> None:
        """Collect garbage and save the store's bookkeeping periodically, until cancelled."""
        store, run = self.store, self.env.workers.run
        compacted_at = -math.inf
        if self.catalog.used_bytes:
            with suppress(GossipcacheError):  # Uses are not recorded until the time is known.
                await self.records.sync_clock(self.records.short_timeout_s)
        while True:
            # Holders that ask to evict their copies at the same moment may all be refused.
            await trio.sleep(self.config.gc_interval_s * self.env.rng.uniform(0.8, 1.2))
            with log_errors(self.metrics, "garbage collection"):
                await self.evictor.collect_garbage(is_exhaustive=False)
            await run(store.flush)
            if trio.current_time() >= compacted_at + COMPACTION_INTERVAL_S:
                compacted_at = trio.current_time()
                await run(partial(store.references.remove_deletions, self._is_deletion_expired))

    def _is_deletion_expired(self, deletion: Deletion) -> bool:
        """Return whether a deletion has been replayed, and its record is due to be purged."""
        expires_at = deletion.tombstone.tombstone.deleted_at + TOMBSTONE_RETENTION_S
        return bool(deletion.epoch) and expires_at < self.records.clock.confirmed_time()
