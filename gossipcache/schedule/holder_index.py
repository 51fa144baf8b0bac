"""A scheduler's index of announced tasks and their holders' leases (sans-I/O)."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.codec import encode_unchecked
from gossipcache.protocol.messages.schedule import (
    MAX_TOMBSTONES_PER_MESSAGE,
    AnnounceBatch,
    AnnouncedTask,
    AnnounceResponse,
    DeletionProof,
    HeartbeatRequest,
    HeartbeatResponse,
)
from gossipcache.schedule.announced_set import AnnouncedSet
from gossipcache.schedule.swarm_state import ClusterState

LEASE_TTL_S = 30.0
"""How long a holder or download session stays registered without renewing its lease."""
MAX_TASKS_PER_PEER = 1_000_000
MAX_TOTAL_ENTRIES = 4_000_000
"""Soft limit on entries from all nodes. Above it, each node is limited to an equal quota."""
EVICTION_GRANT_TTL_S = 30.0
"""How long a holder's permission to evict its copy remains valid."""
MAX_TASKS_WITH_OFFLINE_HOLDERS = 100_000
MAX_OFFLINE_HOLDERS_PER_TASK = 8
"""Prevents a member with many keys from exhausting our memory."""
MAX_DELETION_PROOFS_BYTES = 24 * 1024
"""The size limit for the tombstones in one response, which leaves space for its task IDs."""


@dataclass(slots=True)
class _HolderLease:
    """The tasks that one node has announced, and the time at which they expire.

    The lease also tracks which of those tasks have since been deleted.
    """

    announced: AnnouncedSet = field(default_factory=AnnouncedSet)
    deleted_tasks: dict[TaskId, None] = field(default_factory=dict)
    expires_at: float = 0.0


class HolderIndex:
    """An index from each task to the nodes that have announced it.

    The number of entries per node is limited, and a node's entries expire with its lease.
    """

    def __init__(self, node_id: NodeId, cluster: ClusterState) -> None:
        self._node_id = node_id
        self._cluster = cluster
        self._leases: OrderedDict[NodeId, _HolderLease] = OrderedDict()
        """Ordered by expiry time."""
        self._holders: dict[TaskId, dict[NodeId, AnnouncedTask]] = {}
        self._entry_count = 0
        """Total number of (node, task) entries."""
        self._eviction_grants: OrderedDict[tuple[TaskId, NodeId], float] = OrderedDict()
        """The expiry time of each eviction grant, in ascending order."""
        self._offline_holders: OrderedDict[TaskId, dict[NodeId, None]] = OrderedDict()
        """For each task, the nodes that had a complete copy when they went offline."""

    def on_announce(self, batch: AnnounceBatch, sender: NodeId, now: float) -> AnnounceResponse:
        """Apply a batch of announcements. Raises `NotReady` if `sender` is not a live member."""
        self._cluster.require_live_member(sender)
        if batch.fresh:
            self._remove_node(sender)
        lease = self._renew_lease(sender, now)
        for task_id in batch.withdrawn:
            self._withdraw_entry(sender, lease, TaskId(task_id))
        return self._add_entries(sender, lease, batch)

    def on_heartbeat(
        self, heartbeat: HeartbeatRequest, sender: NodeId, now: float
    ) -> HeartbeatResponse:
        """Renew the sender's lease, or request a resync if its digest differs from ours.

        Raises `NotReady` if `sender` is not a live member.
        """
        self._cluster.require_live_member(sender)
        lease = self._leases.get(sender)
        if lease is None or not _matches_heartbeat(lease.announced, heartbeat):
            return HeartbeatResponse(resync=True)
        self._renew_lease(sender, now)
        return HeartbeatResponse(deleted=self._collect_deletion_proofs(lease.deleted_tasks))

    def iter_holders(self, task_id: TaskId) -> Iterator[tuple[NodeId, AnnouncedTask]]:
        """Yield the live nodes that have announced the task's current manifest."""
        current = self._cluster.get_manifest_hash_and_piece_count(task_id)
        if current is None and self._cluster.get_deletion_proof(task_id) is not None:
            return
        for node_id, held in self._holders.get(task_id, {}).items():
            # An announcement may predate the record, so it has to be checked again here.
            is_current = current in (None, (held.manifest_name, held.piece_count))
            if is_current and self._cluster.is_alive(node_id):
                yield node_id, held

    def list_copies(self, task_id: TaskId, manifest_name: bytes) -> list[NodeId]:
        """Return the live nodes that have announced a complete copy of the given manifest."""
        return [
            node_id
            for node_id, held in self._holders.get(task_id, {}).items()
            if held.complete
            and held.manifest_name == manifest_name
            and self._cluster.is_alive(node_id)
        ]

    def grant_eviction(
        self, task_id: TaskId, sender: NodeId, now: float, others: Collection[NodeId]
    ) -> bool:
        """Allow `sender` to evict its copy if all of `others` have a complete one.

        Nodes that hold a grant themselves do not count, so two holders can never rely on each
        other.
        """
        while self._eviction_grants and next(iter(self._eviction_grants.values())) <= now:
            self._eviction_grants.popitem(last=False)
        remaining = {
            node_id
            for node_id, held in self.iter_holders(task_id)
            if held.complete
            and node_id != sender
            and (task_id, node_id) not in self._eviction_grants
        }
        granted = remaining.issuperset(others)
        if granted:
            self._eviction_grants[task_id, sender] = now + EVICTION_GRANT_TTL_S
            self._eviction_grants.move_to_end((task_id, sender))
        return granted

    def mark_offline(self, node_id: NodeId) -> None:
        """Remove a node's entries, and remember which complete copies it had."""
        for task_id in self._remove_node(node_id):
            lost = self._offline_holders.setdefault(task_id, {})
            if len(lost) < MAX_OFFLINE_HOLDERS_PER_TASK:
                lost[node_id] = None
            self._offline_holders.move_to_end(task_id)
        while len(self._offline_holders) > MAX_TASKS_WITH_OFFLINE_HOLDERS:
            self._offline_holders.popitem(last=False)

    def _remove_node(self, node_id: NodeId) -> list[TaskId]:
        """Remove a node's entries, and return the tasks for which it had a complete copy."""
        complete: list[TaskId] = []
        lease = self._leases.pop(node_id, None) or _HolderLease()
        for task_id in lease.announced:
            held = self._holders.get(task_id, {}).get(node_id)
            if held is not None and held.complete and task_id not in lease.deleted_tasks:
                complete.append(task_id)
            self._remove_holder(task_id, node_id)
        return complete

    def list_offline_holders(self, task_id: TaskId) -> tuple[NodeId, ...]:
        """Return the nodes that had a complete copy of the task when they went offline."""
        return tuple(self._offline_holders.get(task_id, ()))

    def on_task_deleted(self, task_id: TaskId) -> None:
        """Flag the task's entries, so that each holder is notified on its next heartbeat.

        Offline holders are forgotten, because their copies would not match a later import.
        """
        self._offline_holders.pop(task_id, None)
        for node_id in self._holders.get(task_id, {}):
            self._leases[node_id].deleted_tasks[task_id] = None

    def on_task_replaced(self, task_id: TaskId) -> None:
        """Remove entries for superseded manifests, and forget offline holders.

        On its next heartbeat, each affected holder sees a digest mismatch, resyncs, and learns that
        its manifest is out of date.
        """
        self._offline_holders.pop(task_id, None)
        current = self._cluster.get_manifest_hash_and_piece_count(task_id)
        for node_id, held in list(self._holders.get(task_id, {}).items()):
            if current != (held.manifest_name, held.piece_count):
                self._withdraw_entry(node_id, self._leases[node_id], task_id)

    def next_timeout(self) -> float | None:
        """Return the time at which the next lease expires, if any."""
        return next((lease.expires_at for lease in self._leases.values()), None)

    def list_expired(self, now: float) -> tuple[NodeId, ...]:
        """Return the nodes whose lease has expired. The caller must `mark_offline` each one."""
        expired = []
        for node_id, lease in self._leases.items():
            if lease.expires_at > now:
                break
            expired.append(node_id)
        return tuple(expired)

    def _renew_lease(self, sender: NodeId, now: float) -> _HolderLease:
        lease = self._leases.setdefault(sender, _HolderLease())
        lease.expires_at = now + LEASE_TTL_S
        self._leases.move_to_end(sender)
        return lease

    def _add_entries(
        self, sender: NodeId, lease: _HolderLease, batch: AnnounceBatch
    ) -> AnnounceResponse:
        refused: list[TaskId] = []
        unknown: list[TaskId] = []
        mismatched: list[TaskId] = []
        deleted_tasks: dict[TaskId, None] = {}
        for held in batch.held:
            task_id = TaskId(held.task_id)
            current = self._cluster.get_manifest_hash_and_piece_count(task_id)
            if held.pieces > held.piece_count or not self._can_add_entry(lease, task_id):
                refused.append(task_id)
            elif current is None and self._cluster.get_deletion_proof(task_id) is not None:
                deleted_tasks[task_id] = None
            elif current not in (None, (held.manifest_name, held.piece_count)):
                mismatched.append(task_id)
            else:
                if current is None:
                    unknown.append(task_id)
                lease.announced.put(held)
                holders = self._holders.setdefault(task_id, {})
                self._entry_count += sender not in holders
                holders[sender] = held
                self._forget_offline_holder(task_id, sender)
                continue
            self._withdraw_entry(sender, lease, task_id)
        deleted = self._collect_deletion_proofs(deleted_tasks)
        proven = {proof.task_id for proof in deleted}
        refused.extend(task_id for task_id in deleted_tasks if task_id not in proven)
        return AnnounceResponse(
            refused=tuple(refused),
            unknown=tuple(unknown),
            mismatched=tuple(mismatched),
            deleted=deleted,
        )

    def _can_add_entry(self, lease: _HolderLease, task_id: TaskId) -> bool:
        if self._node_id not in self._cluster.replicas_of(task_id):
            return False
        limit = MAX_TASKS_PER_PEER
        if self._entry_count >= MAX_TOTAL_ENTRIES:
            limit = min(limit, MAX_TOTAL_ENTRIES // len(self._leases))
        return task_id in lease.announced or len(lease.announced) < limit

    def _withdraw_entry(self, sender: NodeId, lease: _HolderLease, task_id: TaskId) -> None:
        lease.announced.remove(task_id)
        lease.deleted_tasks.pop(task_id, None)
        self._forget_offline_holder(task_id, sender)
        self._remove_holder(task_id, sender)

    def _forget_offline_holder(self, task_id: TaskId, node_id: NodeId) -> None:
        """Stop listing `node_id` as an offline holder of the task."""
        lost = self._offline_holders.get(task_id)
        if lost is not None:
            lost.pop(node_id, None)
            if not lost:
                del self._offline_holders[task_id]

    def _remove_holder(self, task_id: TaskId, node_id: NodeId) -> None:
        holders = self._holders.get(task_id, {})
        self._entry_count -= holders.pop(node_id, None) is not None
        if not holders:
            self._holders.pop(task_id, None)

    def _collect_deletion_proofs(self, task_ids: dict[TaskId, None]) -> tuple[DeletionProof, ...]:
        proofs: list[DeletionProof] = []
        size = 0
        for task_id in task_ids:
            proof = self._cluster.get_deletion_proof(task_id)
            if proof is None:
                continue
            size += len(encode_unchecked(proof))
            if len(proofs) == MAX_TOMBSTONES_PER_MESSAGE or size > MAX_DELETION_PROOFS_BYTES:
                break
            proofs.append(proof)
        return tuple(proofs)


def _matches_heartbeat(announced: AnnouncedSet, heartbeat: HeartbeatRequest) -> bool:
    return len(announced) == heartbeat.entries and announced.digest == heartbeat.set_digest
