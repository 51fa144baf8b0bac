"""The node's part of `import --spread`: say where there is room, and move new files there.

A file is published here like any other. We drop our copy only after the machines that were chosen
for it have confirmed theirs (`copies.confirmations`), so any machine may die at any point.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from gossipcache.dht.membership.service import MembershipService
from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import BlobId, NodeId
from gossipcache.model.results import StorageMachine
from gossipcache.node.copies.confirmations import CopyConfirmer
from gossipcache.node.copies.replicator import CopyGoal, Replicator
from gossipcache.node.members import Members
from gossipcache.node.references.pins import PinTable
from gossipcache.node.references.reconciler import Reconciler
from gossipcache.protocol.messages.diagnostics import StatusRequest, StatusResponse
from gossipcache.system.concurrency import map_concurrent
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Reference, RemovalReason

MAX_CONCURRENT_POLLS = 64


@dataclass
class Handover:
    """Moves the files that this node has published to the machines that are to keep them."""

    membership: MembershipService
    members: Members
    catalog: Catalog
    pin_table: PinTable
    reconciler: Reconciler
    confirmer: CopyConfirmer
    replicator: Replicator

    async def list_machines(self) -> tuple[StorageMachine, ...]:
        """Return one node of each trusted machine that responds, with its room."""
        nodes = self.replicator.list_storage_nodes()
        if "peer" in self.membership.me.roles:
            nodes.insert(0, self.members.node_id)
        trusted = list(self.membership.iter_trusted_machines(nodes))
        machines = await map_concurrent(trusted, self.poll_machine, limit=MAX_CONCURRENT_POLLS)
        return tuple(filter(None, machines))

    async def poll_machine(self, node: NodeId) -> StorageMachine | None:
        """Return a node with its room, or None if it does not say."""
        try:
            request = StatusRequest(needs_room=True)
            status = await self.members.request_while_alive(node, request, StatusResponse)
        except GossipcacheError:
            return None
        if status.disk_free_bytes is None:
            return None
        free_bytes = min(status.quota_bytes - status.store_bytes, status.disk_free_bytes)
        return StorageMachine(
            id=node.hex(),
            name=self.members.get_name(node),
            zone=self.membership.zone_of(node),
            room_bytes=max(0, free_bytes + status.evictable_bytes),
            quota_bytes=status.quota_bytes,
            is_local=node == self.members.node_id,
        )

    async def complete(self, goals: Sequence[CopyGoal], *, is_import: bool) -> None:
        """Create the copies of `goals`, and drop ours if enough other machines have taken one.

        The `preferred` nodes of a goal are those that were chosen, and we are among its `holders`.
        For `is_import`, see `ReplicateRequest`.
        """
        me = self.members.node_id
        leaving = [goal for goal in goals if me not in goal.preferred]
        for goal in goals:
            # A node that has only kept a pending copy has not been told that the file stays there.
            goal.holders = [] if goal in leaving else [me]
            goal.is_handoff = goal in leaving
        await self.replicator.ensure_copies(goals, is_import=is_import)
        await self._drop_copies([goal for goal in leaving if not goal.missing_count])
        for goal in leaving:
            if goal.missing_count:
                self.replicator.add_holder(goal, me)

    async def _drop_copies(self, goals: Sequence[CopyGoal]) -> None:
        required_counts: dict[Reference, int] = {}
        for goal in goals:
            reference = self.catalog.find_reference(goal.signed.task_id, goal.signed.blob_id)
            if reference is not None and reference.is_current:
                required_counts[reference] = reference.copies

        async def drop(blob_ids: list[BlobId]) -> None:
            confirmed_blobs = set(blob_ids)
            confirmed = {
                (item.task_id, item.manifest_hash)
                for item in required_counts
                if item.blob_id in confirmed_blobs
            }

            def plan(item: Reference) -> Reference | RemovalReason:
                must_stay = item.is_pending or self.pin_table.is_pinned(item)
                is_confirmed = (item.task_id, item.manifest_hash) in confirmed
                return "spare" if is_confirmed and not must_stay else item

            await self.reconciler.update([task_id for task_id, _ in sorted(confirmed)], plan)

        await self.confirmer.drop_when_confirmed(required_counts, drop, wait=True)
