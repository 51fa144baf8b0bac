"""Report the shards that lack copies under the names of their directories.

Each shard has its own schedulers, and they do not know which names list it. So the scheduler that
reports a directory's head also asks the others for the shards that they have filed, and looks for
them in the directory's table. A directory thus counts once, and a shard without a name not at all.

We ask only when somebody wants a report, so an idle cluster sends nothing.
"""

from collections.abc import Mapping
from dataclasses import dataclass

import trio

from gossipcache.dht.membership.service import MembershipService
from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.server import RecordServer
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.node.members import Members
from gossipcache.node.spread.census import MAX_CONCURRENT_TABLES, ShardCensus
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.diagnostics import (
    MissingCopies,
    ShortShardsRequest,
    ShortShardsResponse,
)
from gossipcache.schedule.server import SchedulerServer
from gossipcache.schedule.shortages import Shortage
from gossipcache.system.concurrency import BackgroundTasks, for_each_concurrent


@dataclass
class LossReporter:
    """Adds the spread directories to a scheduler's report of missing copies."""

    membership: MembershipService
    members: Members
    records: RecordClient
    record_server: RecordServer
    scheduler: SchedulerServer
    background: BackgroundTasks
    census: ShardCensus

    def __post_init__(self) -> None:
        self._shortages: Mapping[TaskId, Shortage] = {}
        """What each directory lacked when we last looked."""
        self._running: trio.Event | None = None

    async def report_missing_copies(self, deadline: float) -> MissingCopies:
        """Return the names that lack copies. At `deadline`, use the last review of the shards."""
        heads = self._list_reported_heads()
        if heads and self._running is None:
            self._running = trio.Event()
            self.background.start_soon("counting shards", self._review, heads, self._running)
        if heads and self._running is not None:
            with trio.move_on_at(deadline):
                await self._running.wait()
        self._shortages = {key: item for key, item in self._shortages.items() if key in heads}
        return self.scheduler.report_missing_copies(self._shortages)

    def count_under_replicated(self) -> int:
        """Return how many directories lack copies only of shards. Holders count the heads."""
        return sum(
            shortage == "too_few" and not self.scheduler.is_short_of_copies(task_id)
            for task_id, shortage in self._shortages.items()
        )

    def _list_reported_heads(self) -> dict[TaskId, SignedManifest]:
        """Return the spread directories of which this node is the first live replica."""
        heads = {}
        for task_id in self.record_server.list_spread_tasks():
            live = filter(self.membership.is_alive, self.members.get_record_replicas(task_id))
            if next(live, None) == self.members.node_id:
                signed = self.records.get_live_manifest(self.record_server.get_record(task_id))
                if signed is not None and signed.manifest.is_spread:
                    heads[task_id] = signed
        return heads

    async def _review(self, heads: Mapping[TaskId, SignedManifest], done: trio.Event) -> None:
        has_copy: dict[TaskId, bool] = {}
        shortages: dict[TaskId, Shortage] = {}

        async def examine(task_id: TaskId) -> None:
            # A head that is lost is reported like any other entry.
            shards = await self.census.try_list_shards(heads[task_id]) or ()
            short = has_copy.keys() & (shard.task_id for shard in shards)
            if short:
                is_whole = all(has_copy[key] for key in short)
                shortages[task_id] = "too_few" if is_whole else "no_copy"

        try:
            await for_each_concurrent(
                self.membership.schedulers(), lambda node: self._collect(node, has_copy)
            )
            if has_copy:
                await for_each_concurrent(heads, examine, limit=MAX_CONCURRENT_TABLES)
            self._shortages = dict(sorted(shortages.items()))
        finally:
            self._running = None
            done.set()

    async def _collect(self, scheduler: NodeId, has_copy: dict[TaskId, bool]) -> None:
        """Note of each shard that `scheduler` reports whether it still has a copy."""
        request = ShortShardsRequest()
        while True:
            responses = await self.members.request_all(
                [scheduler], request, ShortShardsResponse, RPC_TIMEOUT_S
            )
            page = responses.get(scheduler)
            if page is None:
                return
            has_copy.update(page.shards)
            if not (page.has_more and page.shards):
                return
            request = ShortShardsRequest(after=page.shards[-1][0])
