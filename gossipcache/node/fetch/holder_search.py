"""Look up the holders of many tasks at once, for the transfers that have to choose among them."""

from dataclasses import dataclass

from gossipcache.model.ids import NodeId, TaskId
from gossipcache.node.batcher import Batcher
from gossipcache.schedule.client import SchedulerClient


@dataclass
class HolderSearch:
    """Combines concurrent lookups into one request to each scheduler."""

    node_id: NodeId
    scheduler_client: SchedulerClient
    batcher: Batcher

    async def find_other_holders(self, task_id: TaskId) -> list[NodeId]:
        """Return the other live nodes with a complete copy, or none if no scheduler responds."""
        holders = await self.batcher.submit("find holders", self._find_holders, task_id)
        return [node for node in holders if node != self.node_id]

    async def _find_holders(self, task_ids: list[TaskId]) -> list[list[NodeId]]:
        copies = await self.scheduler_client.find_copies(task_ids)
        return [copies.get(task_id, []) for task_id in task_ids]
