"""Measure how much of the store must stay, and so is no room for new content.

Whether a download may go depends on the copies that other machines have, which only the schedulers
know. We ask them when somebody wants the figure, so an idle node does nothing. A large store is
estimated from a systematic sample with probabilities proportional to size (Madow, 1949), which
includes every large blob.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import trio

from gossipcache.model.ids import NodeId, TaskId
from gossipcache.node.copies.confirmations import CopyConfirmer
from gossipcache.node.space.evictor import Evictor, Removal
from gossipcache.schedule.client import SchedulerClient
from gossipcache.system.concurrency import BackgroundTasks
from gossipcache.system.env import Env
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Blob, Reference
from gossipcache.transfer.store.usage_tally import is_plain

SAMPLE_SIZE = 1024
REUSE_PER_TASK_S = 0.0002
"""For how long a result is reused. This limits a console's polls to a few percent of one core."""


class _SampledBlob(NamedTuple):
    blob: Blob
    scale: float
    """For how many blobs like itself it stands."""
    removals: Mapping[Reference, Removal] | None
    """See `Evictor.plan_last_resort`."""


@dataclass
class RoomMeter:
    """Tells how much eviction could free for a write with `Priority.KEEP`."""

    env: Env
    scheduler_client: SchedulerClient
    catalog: Catalog
    confirmer: CopyConfirmer
    evictor: Evictor
    background: BackgroundTasks

    def __post_init__(self) -> None:
        self._kept_bytes: float = math.inf
        """What must stay besides the plain imports, of which the catalog keeps a running total."""
        self._valid_until = -math.inf
        self._running: trio.Event | None = None

    async def measure_evictable_bytes(self, deadline: float = math.inf) -> int:
        """Return how much of the store may go. What is being read counts, since it gives way.

        At `deadline`, this falls back on the last measurement, or on 0.
        """
        if self._running is None and trio.current_time() >= self._valid_until:
            done = trio.Event()
            self.background.start_soon("measuring the room", self._measure, done)
            self._running = done
        if self._running is not None:
            with trio.move_on_at(deadline):
                await self._running.wait()
        imported_bytes = self.catalog.usage.bytes_by_reason["imported"]
        return round(max(0, self.catalog.used_bytes - imported_bytes - self._kept_bytes))

    async def _measure(self, done: trio.Event) -> None:
        try:
            sample = await self.env.workers.run(self._draw_sample)
            task_ids = [item.task_id for sampled in sample for item in sampled.removals or ()]
            copies = await self.scheduler_client.find_copies(dict.fromkeys(task_ids))
            kept = (sampled for sampled in sample if not self._may_go(sampled, copies))
            self._kept_bytes = self._sum_bytes(kept)
            unsampled_count = max(0, self.catalog.task_count - SAMPLE_SIZE)
            self._valid_until = trio.current_time() + unsampled_count * REUSE_PER_TASK_S
        finally:
            self._running = None
            done.set()

    def _draw_sample(self) -> list[_SampledBlob]:
        """Return blobs that stand for all but the plain imports. This blocks."""
        catalog, plan = self.catalog, self.evictor.plan_last_resort
        # The others share files or lack pieces, so that none of them can stand for another.
        others = dict.fromkeys([*catalog.incomplete_blobs, *catalog.linkable_blobs])
        sample = [
            _SampledBlob(blob, 1, plan(blob))
            for blob in filter(None, map(catalog.find_blob, others))
        ]
        downloads = filter(None, map(catalog.find_blob, catalog.usage.list_unimported_blobs()))
        sizes = {blob.blob_id: blob.disk_bytes for blob in downloads if is_plain(blob)}
        step_bytes = sum(sizes.values()) / SAMPLE_SIZE if len(sizes) > SAMPLE_SIZE else 0
        position_bytes = step_bytes / 2
        for blob_id, size_bytes in sizes.items():
            if size_bytes < step_bytes:
                position_bytes += size_bytes
                if position_bytes < step_bytes:
                    continue
                position_bytes -= step_bytes
            blob = catalog.find_blob(blob_id)
            if blob is not None and size_bytes:
                sample.append(_SampledBlob(blob, max(1, step_bytes / size_bytes), plan(blob)))
        return sample

    def _may_go(self, sampled: _SampledBlob, copies: Mapping[TaskId, Sequence[NodeId]]) -> bool:
        if sampled.removals is None:
            return False
        for reference, removal in sampled.removals.items():
            holders = copies.get(reference.task_id, ())
            if reference.state == "previous" and not holders:  # It is all that its name has left.
                return False
            counted = self.confirmer.select_holders(reference, holders)
            if self.confirmer.count_machines(counted) < removal.required_copies:
                return False
        return True

    def _sum_bytes(self, sample: Iterable[_SampledBlob]) -> float:
        total_bytes = 0.0
        segment_bytes: dict[int, int] = {}
        for blob, scale, _ in sample:
            total_bytes += scale * blob.charged_bytes + self.catalog.borrowed.count_own_bytes(blob)
            segment_bytes |= {item.file_number: item.charged_bytes for item in blob.segments}
        return total_bytes + sum(segment_bytes.values())
