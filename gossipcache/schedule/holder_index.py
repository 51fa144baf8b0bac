"""Core: what holders have announced to this replica, and how long that is valid."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from gossipcache.model.config import ScheduleConfig
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.codec import encode
from gossipcache.protocol.messages.schedule import (
    MAX_TOMBSTONES,
    AnnounceBatch,
    AnnouncedTask,
    AnnounceResponse,
    DeletionProof,
    HeartbeatRequest,
    HeartbeatResponse,
)
from gossipcache.schedule.announced_set import HeldSet
from gossipcache.schedule.swarm_state import View

MAX_ANNOUNCED = 4_000_000
"""Most tasks that all nodes together announce here. If there are more, each node may still announce
as many as it could if all had equal shares."""
RELEASE_S = 30.0
"""How long a holder may use the permission to drop its copy."""
MAX_LOST_TASKS = 100_000
"""For this many tasks, the replica remembers which holders went offline."""
MAX_LOST_HOLDERS = 8
"""For one task. More holders could only be many keys of one member, and would use up memory."""
MAX_TOMBSTONE_BYTES = 24 * 1024
"""Of all tombstones in one reply, beside its lists of task ids."""


@dataclass(slots=True)
class _Announcer:
    """The announcements of one node. `doomed`: its tasks that were deleted since then."""

    held: HeldSet = field(default_factory=HeldSet)
    doomed: dict[TaskId, None] = field(default_factory=dict)
    lease_until: float = 0.0


class Directory:
    """Which nodes have announced which task.

    Keeps at most `max_tasks_per_peer` entries for a node, and forgets nodes whose lease has ended.
    """

    def __init__(self, config: ScheduleConfig, me: NodeId, view: View) -> None:
        self._config = config
        self._me = me
        self._view = view
        self._announcers: OrderedDict[NodeId, _Announcer] = OrderedDict()
        """In the order in which their leases end."""
        self._holders: dict[TaskId, dict[NodeId, AnnouncedTask]] = {}
        self._count = 0
        """How many tasks all nodes have announced, each node's for itself."""
        self._releases: OrderedDict[tuple[TaskId, NodeId], float] = OrderedDict()
        """Which node may drop which copy, and until when; in the order of these times."""
        self._lost: OrderedDict[TaskId, dict[NodeId, None]] = OrderedDict()
        """For tasks without a complete copy: the nodes that had one when they went offline."""

    def announce(self, batch: AnnounceBatch, sender: NodeId, now: float) -> AnnounceResponse:
        """Accepts the entries of a batch. Raises `NotReady`."""
        self._view.check_member(sender)
        if batch.fresh:
            self._clear(sender)
        announcer = self._renew(sender, now)
        for task_id in batch.withdrawn:
            self._withdraw(sender, announcer, TaskId(task_id))
        return self._take_all(sender, announcer, batch)

    def heartbeat(
        self, heartbeat: HeartbeatRequest, sender: NodeId, now: float
    ) -> HeartbeatResponse:
        """Renews the lease of all that `sender` announced, if both sides have the same set. Raises
        `NotReady`."""
        self._view.check_member(sender)
        announcer = self._announcers.get(sender)
        if announcer is None or not _agrees(announcer.held, heartbeat):
            return HeartbeatResponse(resync=True)
        self._renew(sender, now)
        return HeartbeatResponse(deleted=self._proofs(announcer.doomed))

    def holders(self, task_id: TaskId) -> Iterator[tuple[NodeId, AnnouncedTask]]:
        """The alive nodes that announced the task's present manifest."""
        present = self._view.present(task_id)
        if present is None and self._view.deletion(task_id) is not None:
            return
        for node_id, held in self._holders.get(task_id, {}).items():
            # Announcements that came before the record are compared with it here.
            fits = present in (None, (held.manifest_name, held.piece_count))
            if fits and self._view.is_alive(node_id):
                yield node_id, held

    def copies(self, task_id: TaskId, manifest_name: bytes) -> list[NodeId]:
        """The alive nodes that announced all pieces of this manifest."""
        return [
            node_id
            for node_id, held in self._holders.get(task_id, {}).items()
            if held.complete
            and held.manifest_name == manifest_name
            and self._view.is_alive(node_id)
        ]

    def release(
        self, task_id: TaskId, sender: NodeId, now: float, others: Collection[NodeId]
    ) -> bool:
        """Whether `sender` may drop its complete copy, since those of `others` remain. None of them
        may have this permission itself, so that no two holders rely on each other."""
        while self._releases and next(iter(self._releases.values())) <= now:
            self._releases.popitem(last=False)
        left = {
            node_id
            for node_id, held in self.holders(task_id)
            if held.complete and node_id != sender and (task_id, node_id) not in self._releases
        }
        granted = left.issuperset(others)
        if granted:
            self._releases[task_id, sender] = now + RELEASE_S
            self._releases.move_to_end((task_id, sender))
        return granted

    def forget(self, node_id: NodeId) -> None:
        """A node went offline: removes all that it announced."""
        for task_id in self._clear(node_id):
            lost = self._lost.setdefault(task_id, {})
            if len(lost) < MAX_LOST_HOLDERS:
                lost[node_id] = None
            self._lost.move_to_end(task_id)
        while len(self._lost) > MAX_LOST_TASKS:
            self._lost.popitem(last=False)

    def _clear(self, node_id: NodeId) -> list[TaskId]:
        """Removes all that a node announced. Returns the tasks of which it had a complete copy."""
        complete: list[TaskId] = []
        announcer = self._announcers.pop(node_id, None) or _Announcer()
        for task_id in announcer.held:
            held = self._holders.get(task_id, {}).get(node_id)
            if held is not None and held.complete and task_id not in announcer.doomed:
                complete.append(task_id)
            self._remove_holder(task_id, node_id)
        return complete

    def lost_holders(self, task_id: TaskId) -> tuple[NodeId, ...]:
        """The nodes that had a complete copy of the task when they went offline."""
        return tuple(self._lost.get(task_id, ()))

    def task_deleted(self, task_id: TaskId) -> None:
        """Marks the entries of this task, so that each holder is told with its next heartbeat.

        Forgets the copies on offline nodes: they are no copies of what is imported later.
        """
        self._lost.pop(task_id, None)
        for node_id in self._holders.get(task_id, {}):
            self._announcers[node_id].doomed[task_id] = None

    def task_replaced(self, task_id: TaskId) -> None:
        """Removes the entries of earlier manifests. Their holders notice that with the next
        heartbeat, announce themselves again, and are told. Forgets the copies on offline nodes."""
        self._lost.pop(task_id, None)
        present = self._view.present(task_id)
        for node_id, held in list(self._holders.get(task_id, {}).items()):
            if present != (held.manifest_name, held.piece_count):
                self._withdraw(node_id, self._announcers[node_id], task_id)

    def next_timeout(self) -> float | None:
        """When the next lease ends."""
        return next((found.lease_until for found in self._announcers.values()), None)

    def expire(self, now: float) -> tuple[NodeId, ...]:
        """The nodes whose lease has ended. Call `forget` for each."""
        ended = []
        for node_id, announcer in self._announcers.items():
            if announcer.lease_until > now:
                break
            ended.append(node_id)
        return tuple(ended)

    def _renew(self, sender: NodeId, now: float) -> _Announcer:
        announcer = self._announcers.setdefault(sender, _Announcer())
        announcer.lease_until = now + self._config.lease_ttl_s
        self._announcers.move_to_end(sender)
        return announcer

    def _take_all(
        self, sender: NodeId, announcer: _Announcer, batch: AnnounceBatch
    ) -> AnnounceResponse:
        refused: list[TaskId] = []
        unknown: list[TaskId] = []
        mismatched: list[TaskId] = []
        doomed: dict[TaskId, None] = {}
        for held in batch.held:
            task_id = TaskId(held.task_id)
            present = self._view.present(task_id)
            if held.pieces > held.piece_count or not self._has_room(announcer, task_id):
                refused.append(task_id)
            elif present is None and self._view.deletion(task_id) is not None:
                doomed[task_id] = None
            elif present not in (None, (held.manifest_name, held.piece_count)):
                mismatched.append(task_id)
            else:
                if present is None:
                    unknown.append(task_id)
                announcer.held.put(held)
                holders = self._holders.setdefault(task_id, {})
                self._count += sender not in holders
                holders[sender] = held
                self._found(task_id, sender)
                continue
            self._withdraw(sender, announcer, task_id)
        deleted = self._proofs(doomed)
        told = {proof.task_id for proof in deleted}
        refused.extend(task_id for task_id in doomed if task_id not in told)
        return AnnounceResponse(
            refused=tuple(refused),
            unknown=tuple(unknown),
            mismatched=tuple(mismatched),
            deleted=deleted,
        )

    def _has_room(self, announcer: _Announcer, task_id: TaskId) -> bool:
        if self._me not in self._view.replicas_of(task_id):
            return False
        most = self._config.max_tasks_per_peer
        if self._count >= MAX_ANNOUNCED:
            most = min(most, MAX_ANNOUNCED // len(self._announcers))
        return task_id in announcer.held or len(announcer.held) < most

    def _withdraw(self, sender: NodeId, announcer: _Announcer, task_id: TaskId) -> None:
        announcer.held.remove(task_id)
        announcer.doomed.pop(task_id, None)
        self._found(task_id, sender)
        self._remove_holder(task_id, sender)

    def _found(self, task_id: TaskId, node_id: NodeId) -> None:
        """A node that was offline announces the task again."""
        lost = self._lost.get(task_id)
        if lost is not None:
            lost.pop(node_id, None)
            if not lost:
                del self._lost[task_id]

    def _remove_holder(self, task_id: TaskId, node_id: NodeId) -> None:
        holders = self._holders.get(task_id, {})
        self._count -= holders.pop(node_id, None) is not None
        if not holders:
            self._holders.pop(task_id, None)

    def _proofs(self, task_ids: dict[TaskId, None]) -> tuple[DeletionProof, ...]:
        proofs: list[DeletionProof] = []
        size = 0
        for task_id in task_ids:
            proof = self._view.deletion(task_id)
            if proof is None:
                continue
            size += len(encode(proof))
            if len(proofs) == MAX_TOMBSTONES or size > MAX_TOMBSTONE_BYTES:
                break
            proofs.append(proof)
        return tuple(proofs)


def _agrees(held: HeldSet, heartbeat: HeartbeatRequest) -> bool:
    return len(held) == heartbeat.entries and held.digest == heartbeat.set_digest
