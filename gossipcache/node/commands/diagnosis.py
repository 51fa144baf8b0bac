"""Explain why a task is or is not available."""

from dataclasses import dataclass

from gossipcache.dht.records.client import RecordClient
from gossipcache.errors import NodeUnreachable
from gossipcache.model.ids import NodeId
from gossipcache.model.results import ProbedNode, TaskDiagnosis
from gossipcache.node.commands.export_failures import ExportFailures
from gossipcache.node.commands.follow import try_read_record
from gossipcache.node.copies.locator import Copy, CopyLocator
from gossipcache.node.members import Members
from gossipcache.node.spread.census import ShardCensus
from gossipcache.requests import TaskQuery
from gossipcache.system.concurrency import map_concurrent


@dataclass
class TaskDiagnoser:
    """Probes the nodes that a task depends on."""

    members: Members
    export_failures: ExportFailures
    records: RecordClient
    locator: CopyLocator
    census: ShardCensus

    async def diagnose_availability(self, query: TaskQuery) -> TaskDiagnosis:
        """Probe the schedulers and holders of a task, to explain why it is or is not available."""
        task_id = query.task_id
        try:
            copies = (await self.locator.locate(query.cid, query.tag)).copies
        except NodeUnreachable:
            copies = ()
        by_node = {copy.node_id: copy for copy in (*copies, *await self._locate_shards(query))}
        copies = tuple(by_node.values())
        live = [copy.node_id for copy in copies if not copy.offline_cause]
        offline = [
            ProbedNode(copy.node_id.hex(), copy.name, copy.address, copy.offline_cause)
            for copy in copies
            if copy.offline_cause
        ]
        replicas = list(self.members.get_record_replicas(task_id))

        async def probe(node: NodeId) -> ProbedNode:
            address = self.members.format_address(node)
            error = await self.locator.probe_node(node)
            failure = "" if error is None else error.message
            return ProbedNode(node.hex(), self.members.get_name(node), address, failure)

        nodes = list(dict.fromkeys((*replicas, *live)))
        results = dict(zip(nodes, await map_concurrent(nodes, probe), strict=True))
        return TaskDiagnosis(
            schedulers=tuple(results[node] for node in replicas),
            holders=(*(results[node] for node in live), *offline),
            failed_export=self.export_failures.get(task_id),
        )

    async def _locate_shards(self, query: TaskQuery) -> list[Copy]:
        """Return the copies of a directory's shards, online or not, if it is known to be spread."""
        signed = self.records.get_live_manifest(await try_read_record(self.records, query.task_id))
        if signed is None or not signed.manifest.is_spread:
            return []
        shards = await self.census.try_list_shards(signed) or ()
        found = await self.locator.locate_many(shard.task_id for shard in shards)
        return [copy for copies in found.values() for copy in copies]
