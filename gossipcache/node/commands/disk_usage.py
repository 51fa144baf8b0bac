"""Report what takes space on this node, and why."""

from dataclasses import dataclass
from functools import partial
from pathlib import PurePath

from gossipcache.model.results import DiskUsage, UsageReason, UsageRow
from gossipcache.node.references.pins import PinTable
from gossipcache.node.space.usage import UsageMeter
from gossipcache.node.spread.census import ShardCensus, StoredShard
from gossipcache.system.env import Env
from gossipcache.transfer.store.store import Store


@dataclass
class UsageReporter:
    """Runs a `UsageMeter` that counts each shard under its directory's name."""

    env: Env
    store: Store
    pin_table: PinTable
    census: ShardCensus

    async def measure_usage(
        self, home: PurePath, checkout_roots: list[PurePath], prefix: str | None = ""
    ) -> DiskUsage:
        """Measure what takes space, and why. Return the rows under `prefix`, or none for None."""
        shards = {} if prefix is None else await self.census.list_stored_shards()
        shard_rows = {task_id: self._describe_shard(item) for task_id, item in shards.items()}
        meter = UsageMeter(self.env.disk, self.store, self.pin_table.is_pinned, shard_rows)
        return await self.env.workers.run(partial(meter.measure, home, checkout_roots, prefix))

    def _describe_shard(self, shard: StoredShard) -> UsageRow:
        size = shard.users[0].size if shard.users else 0
        is_pinned = self.pin_table.is_member(shard.reference.task_id)
        is_previous = {user.version for user in shard.users} == {"previous"}
        reason: UsageReason = "previous" if is_previous else "cached"
        return UsageRow(shard.name.cid, shard.name.tag, reason, size, pinned=is_pinned)
