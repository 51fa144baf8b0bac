"""The background loop that finds corruption in content that nobody reads."""

import heapq
import logging
from dataclasses import dataclass
from functools import partial
from operator import attrgetter

import trio

from gossipcache.dht.records.client import RecordClient
from gossipcache.errors import GossipcacheError
from gossipcache.model.config import StoreConfig
from gossipcache.node.commands.verify import repair_blob
from gossipcache.node.fetch.fetcher import Fetcher
from gossipcache.system.concurrency import result_or_error
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Blob

_log = logging.getLogger(__name__)

SCRUB_AGE_S = 30 * 24 * 3600.0
"""How long after its last verification content is checked again in the background."""
SCRUB_SCAN_INTERVAL_S = 3600.0
MAX_SCRUBBED_PER_SCAN = 50_000
SCRUB_BYTES_PER_S = 2**20
"""The average rate of scrubbing, at which 2.5 TiB can be verified in 30 days."""


@dataclass
class Scrubber:
    """Verifies stored blobs, and logs and repairs those that are corrupt."""

    env: Env
    config: StoreConfig
    metrics: Metrics
    records: RecordClient
    catalog: Catalog
    fetcher: Fetcher

    async def scrub_loop(self) -> None:
        """Slowly verify the blobs that have gone unverified for `SCRUB_AGE_S`, until cancelled."""
        config = self.config
        while True:
            before_s = self.records.clock.now() - SCRUB_AGE_S
            find_due = partial(_find_unverified_blobs, self.catalog, before_s)
            for blob in await self.env.workers.run(find_due):
                await self.scrub(blob)
                await trio.sleep(min(config.gc_interval_s, max(1.0, blob.size / SCRUB_BYTES_PER_S)))
            await trio.sleep(SCRUB_SCAN_INTERVAL_S)

    async def scrub(self, blob: Blob, *, is_retry: bool = False) -> None:
        """Verify one blob. With `is_retry`, read only the pieces that were unreadable."""
        verify = partial(self.fetcher.drop_corrupt_pieces, blob.blob_id, is_retry=is_retry)
        corrupt = await result_or_error(verify)
        names = [item for item in self.catalog.list_referrers(blob.blob_id) if item.is_current]
        fields: dict[str, object] = {"entry_id": names[0].task_id} if names else {}
        if isinstance(corrupt, GossipcacheError):
            level = logging.DEBUG if is_retry else logging.WARNING
            fields["cause"] = corrupt.message
            _log.log(level, "cannot verify stored file", extra={"fields": fields})
        elif corrupt:
            self.metrics.pieces_corrupt.inc(len(corrupt))
            _log.warning(
                "stored file is corrupt", extra={"fields": fields | {"pieces": len(corrupt)}}
            )
            if names and blob.state != "partial":
                await repair_blob(self.fetcher, names[0])


def _find_unverified_blobs(catalog: Catalog, before_s: float) -> list[Blob]:
    """Return the blobs that were last verified before `before_s`, oldest first. This blocks."""
    blobs = catalog.iter_blobs()
    due = (blob for blob in blobs if blob.verified_at < before_s and blob.state != "suspect")
    return heapq.nsmallest(MAX_SCRUBBED_PER_SCAN, due, key=attrgetter("verified_at"))
