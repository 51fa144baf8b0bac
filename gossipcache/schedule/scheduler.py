"""Core: the replica's side of downloads. Assigns parents to each child that downloads a task.

Inputs carry the monotonic time `now` and return effects. The possible parents of a task are the
holders that announced it (`Directory`), and its children with the pieces they have. A child is
*reviewed* when it registers, when it loses a parent, soon after a new node can give pieces, and
otherwise once a second. A review chooses the parents again, and pushes the choice if it has
changed.
"""

from __future__ import annotations

import heapq
import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any, TypeVar

from gossipcache.errors import Busy, ProtocolError
from gossipcache.model.config import ScheduleConfig
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.bitmap import all_pieces, bitmap_of_runs
from gossipcache.protocol.codec import encode, take_page
from gossipcache.protocol.messages.diagnostics import MAX_LISTED_TRANSFERS, RunningTransfer
from gossipcache.protocol.messages.records import TaskName
from gossipcache.protocol.messages.schedule import (
    MAX_HOLDERS,
    AnnounceBatch,
    AnnounceResponse,
    AssignParents,
    EvictRequest,
    HeartbeatRequest,
    HeartbeatResponse,
    HolderEntry,
    HoldersResponse,
    LeaveTask,
    RegisterPeerRequest,
    ReportPiecesRequest,
    SessionResponse,
)
from gossipcache.schedule.assignments import Assignments
from gossipcache.schedule.holder_index import Directory
from gossipcache.schedule.swarm_state import Child, Swarm, View

REVIEW_INTERVAL_S = 1.0
BAN_S = 5.0
MAX_BAN_S = 300.0
HOPELESS_S = 300.0
"""How long a piece may take at the slowest rate."""
KEPT_PARENTS = 2
TIRED_S = 3600.0
"""A parent that gave a child nothing is not assigned to it again for this long."""

M = TypeVar("M", AssignParents, SessionResponse)

MAX_SESSIONS_PER_PEER = 1024
SESSION_PIECES = 2**15
"""A session counts as so many pieces more than it has. So there are 16,384 at most."""
MAX_PIECES_PER_PEER = 2**26
"""Most pieces in all sessions of one peer. Their bit sets then take up to 8 MiB."""
MAX_PIECES_IN_ALL = 2**29
"""Most pieces in all sessions. Their bit sets then take up to 64 MiB. If there are more, the peer
with the most pieces loses its oldest session."""


@dataclass(frozen=True, slots=True)
class Push:
    """Send `message` to the child `to`, without a request."""

    to: NodeId
    message: AssignParents


Effect = Push


class Scheduler:
    """The downloads of all tasks whose replica this node is. `view`: what the rest of the node
    knows."""

    def __init__(
        self,
        config: ScheduleConfig,
        me: NodeId,
        view: View,
        rng: random.Random,
    ) -> None:
        self._config = config
        self._me = me
        self._view = view
        self._rng = rng
        self._directory = Directory(config, me, view)
        self._assignments = Assignments(config, view, self._directory, rng)
        self._swarms = Swarms()
        self._reviews: list[tuple[float, NodeId, TaskId]] = []
        """A heap. An entry is void if the child's `review_at` has changed."""

    def announce(self, batch: AnnounceBatch, sender: NodeId, now: float) -> AnnounceResponse:
        """A batch of announcements came in. Children that can use the new holder are reviewed
        soon."""
        reply = self._directory.announce(batch, sender, now)
        deleted = (proof.task_id for proof in reply.deleted)
        not_taken = {*reply.refused, *reply.mismatched, *deleted}
        taken = [TaskId(held.task_id) for held in batch.held if held.task_id not in not_taken]
        for task_id in (*taken, *batch.withdrawn):
            child = self._swarms.child(sender, TaskId(task_id))
            if child is not None and child.done:
                self._end(child)
        for task_id in taken:
            self._children_may_gain(task_id, sender, now)
        return reply

    def heartbeat(
        self, heartbeat: HeartbeatRequest, sender: NodeId, now: float
    ) -> HeartbeatResponse:
        """A heartbeat came in."""
        return self._directory.heartbeat(heartbeat, sender, now)

    def holders(self, task_id: TaskId) -> HoldersResponse:
        """The alive nodes that have pieces: holders that announced the task, and children."""
        if not self._keeps(task_id):
            return HoldersResponse(holders=(), replicas=self._view.replicas_of(task_id))
        lacking = -1
        found = {
            node_id: HolderEntry(node_id, held.pieces, held.complete)
            for node_id, held in self._directory.holders(task_id)
        }
        present = self._view.present(task_id)
        for child in self._swarms.of_task(task_id).givers.values():
            fits = present in (None, (child.manifest_name, child.piece_count))
            if not fits or not self._view.is_alive(child.node_id):
                continue
            known = found.get(child.node_id)
            lacking &= child.missing
            pieces = child.have.bit_count()
            if known is None or known.pieces < pieces:
                complete = pieces == child.piece_count
                found[child.node_id] = HolderEntry(child.node_id, pieces, complete)
        record = self._view.record_of(task_id)
        manifest = None if record is None else record.manifest
        publisher = b"" if manifest is None else manifest.publisher
        # Many others can pretend to have the content, and not all are named.
        ranked = sorted(
            found.values(),
            key=lambda entry: (not entry.complete, entry.node_id != publisher, -entry.pieces),
        )
        covered = lacking == 0 or any(entry.complete for entry in ranked)
        return HoldersResponse(holders=tuple(ranked[:MAX_HOLDERS]), covered=covered)

    def transfers(self) -> tuple[RunningTransfer, ...]:
        """The downloads that have a session here."""
        return take_page(
            islice(self._running(), MAX_LISTED_TRANSFERS), lambda one: len(encode(one))
        )

    def _running(self) -> Iterator[RunningTransfer]:
        for child in self._swarms.all():
            record = self._view.record_of(child.task_id)
            if child.done or record is None or record.manifest is None:
                continue
            manifest = record.manifest.manifest
            yield RunningTransfer(
                TaskName(manifest.cid, manifest.tag),
                manifest.size,
                child.node_id,
                child.parents,
                child.have.bit_count(),
                child.piece_count,
            )

    def copies(self, task_id: TaskId, manifest_name: bytes) -> list[NodeId]:
        """See `Directory.copies`."""
        return self._directory.copies(task_id, manifest_name)

    def complete_holders(self, task_id: TaskId) -> list[NodeId]:
        """The holders that have all pieces. None if this node is not a replica of the task."""
        if self._keeps(task_id) and not self._swarms.of_task(task_id).givers:
            return [node for node, held in self._directory.holders(task_id) if held.complete]
        holders = self.holders(task_id).holders
        return [NodeId(entry.node_id) for entry in holders if entry.complete]

    def lost_holders(self, task_id: TaskId) -> tuple[NodeId, ...]:
        """See `Directory.lost_holders`."""
        return self._directory.lost_holders(task_id)

    def release(self, message: EvictRequest, sender: NodeId, now: float) -> bool:
        """Whether `sender` may drop its complete copy; see `Directory.release`. Raises
        `NotReady`."""
        self._view.check_member(sender)
        task_id = TaskId(message.task_id)
        if not self._keeps(task_id):
            return False
        others = [NodeId(node_id) for node_id in message.others]
        return self._directory.release(task_id, sender, now, others)

    def register(self, message: RegisterPeerRequest, sender: NodeId, now: float) -> SessionResponse:
        """A child opens a session, or comes from another replica.

        Raises `Busy` if this child has too many sessions here, `ProtocolError` if the number of
        pieces is wrong, and `NotReady`.
        """
        self._view.check_member(sender)
        task_id = TaskId(message.task_id)
        refusal = self._refusal(task_id)
        if refusal is not None:
            return refusal
        match self._view.present(task_id):
            case (message.manifest_name, pieces) if pieces != message.piece_count:
                raise ProtocolError("the task has another number of pieces")
        earlier = self._swarms.child(sender, task_id)
        if earlier is not None:
            self._end(earlier)
        while (displaced := self._swarms.displaced_by(sender, message.piece_count)) is not None:
            self._end(displaced)
        child = Child(
            node_id=sender,
            task_id=task_id,
            session=message.session,
            manifest_name=message.manifest_name,
            piece_count=message.piece_count,
            have=bitmap_of_runs(message.have, message.piece_count),
            lease_until=now + self._config.lease_ttl_s,
            since=now if earlier is None else earlier.since,
            gained_at=now,
            zone=self._view.zone_of(sender),
            claimed=tuple(NodeId(parent) for parent in message.parents if parent != sender),
            version=earlier.version if earlier is not None else 0,
        )
        self._swarms.add(child)
        self._assign(child, now)
        if child.have:
            self._children_may_gain(task_id, sender, now)
        return _told(SessionResponse, child, status="assigned")

    def report(self, message: ReportPiecesRequest, sender: NodeId, now: float) -> SessionResponse:
        """A child reports new pieces, and the parents that gave them."""
        task_id = TaskId(message.task_id)
        child = self._session(task_id, sender, message.session)
        refusal = self._refusal(task_id)
        if refusal is not None:
            if child is not None:
                self._end(child)
            return refusal
        if child is None:
            return SessionResponse(status="unregistered")
        child.lease_until = now + self._config.lease_ttl_s
        for report in message.reports:
            parent = NodeId(report.parent)
            self._assignments.standings.measured(
                parent, sender, report.size_bytes, report.elapsed_ms / 1000
            )
            if report.size_bytes and parent in child.fed_at:
                child.fed_at[parent] = now
            if report.failures:
                self._assignments.standings.complained(parent, sender, now)
        for failure in message.failed:
            self._ban(child, NodeId(failure.parent), now)
        if any(NodeId(failure.parent) in child.parents for failure in message.failed):
            self._assign(child, now)
        had_none = not child.have
        before = child.have
        child.have |= bitmap_of_runs(message.have, child.piece_count)
        if child.have != before:
            child.gained_at = now
        if had_none and child.have:
            self._swarms.of_task(task_id).gives(child)
            self._children_may_gain(task_id, sender, now)
        return _told(SessionResponse, child, status="assigned")

    def leave(self, message: LeaveTask, sender: NodeId, now: float) -> None:
        """A session ends. A complete child still counts as a holder for one lease, until its own
        announcement is here."""
        child = self._session(TaskId(message.task_id), sender, message.session)
        if child is None:
            return
        if not message.complete:
            self._end(child)
            return
        child.have = all_pieces(child.piece_count)
        self._swarms.of_task(child.task_id).gives(child)
        child.done = True
        child.depth = 0
        child.lease_until = now + self._config.lease_ttl_s
        self._assignments.end(child)
        self._review_at(child, child.lease_until)
        self._children_may_gain(child.task_id, child.node_id, now)

    def member_down(self, node_id: NodeId, now: float) -> list[Effect]:
        """A member died or left. It is no longer assigned as a parent."""
        self._directory.forget(node_id)
        self._assignments.standings.forget(node_id)
        for child in self._swarms.of_peer(node_id):
            self._end(child)
        return self._reassign(self._assignments.fed_by(node_id), now)

    def generation_over(self, task_id: TaskId) -> list[Effect]:
        """The record of the task has a tombstone: all sessions end. Or it has a later manifest: the
        holders of the earlier one have to announce themselves again."""
        proof = self._view.deletion(task_id)
        if proof is None:
            self._directory.task_replaced(task_id)
            return []
        self._directory.task_deleted(task_id)
        effects: list[Effect] = []
        for child in tuple(self._swarms.of_task(task_id).children.values()):
            self._end(child)
            message = AssignParents(
                task_id=task_id,
                session=child.session,
                version=child.version,
                parents=(),
                deleted=proof,
            )
            if not child.done:
                effects.append(Push(child.node_id, message))
        return effects

    def next_timeout(self) -> float | None:
        """When `handle_timeout` is due (monotonic s), or None."""
        while self._reviews and self._due_child(self._reviews[0]) is None:
            heapq.heappop(self._reviews)
        review = self._reviews[0][0] if self._reviews else None
        lease = self._directory.next_timeout()
        return min((at for at in (review, lease) if at is not None), default=None)

    def handle_timeout(self, now: float) -> list[Effect]:
        """Removes what has expired, and reviews the children whose time has come."""
        effects: list[Effect] = []
        for node_id in self._directory.expire(now):
            self._directory.forget(node_id)
            effects += self._reassign(self._assignments.fed_by(node_id), now)
        while self._reviews and self._reviews[0][0] <= now:
            child = self._due_child(heapq.heappop(self._reviews))
            if child is None:
                continue
            if child.lease_until <= now:
                self._end(child)
            elif self._view.deletion(child.task_id) is not None:
                effects += self.generation_over(child.task_id)
            elif not child.done:
                effects += self._review(child, now)
        return effects

    def _keeps(self, task_id: TaskId) -> bool:
        return self._me in self._view.replicas_of(task_id)

    def _refusal(self, task_id: TaskId) -> SessionResponse | None:
        if not self._keeps(task_id):
            replicas = self._view.replicas_of(task_id)
            return SessionResponse(status="not_replica", replicas=replicas)
        proof = self._view.deletion(task_id)
        return SessionResponse(status="deleted", deleted=proof) if proof is not None else None

    def _session(self, task_id: TaskId, sender: NodeId, session: int) -> Child | None:
        child = self._swarms.child(sender, task_id)
        return child if child is not None and child.session == session and not child.done else None

    def _end(self, child: Child) -> None:
        self._assignments.end(child)
        child.review_at = float("inf")
        self._swarms.remove(child)

    def _ban(self, child: Child, parent: NodeId, now: float) -> None:
        self._assignments.standings.complained(parent, child.node_id, now)
        ban = child.banned.get(parent)
        pause_s = BAN_S if ban is None else min(MAX_BAN_S, 2 * ban.pause_s)
        child.ban(parent, now, pause_s)

    def _tire(self, child: Child, now: float) -> None:
        """If a child has got nothing for very long, replaces most of the parents that gave it
        nothing. (A parent that sends very slowly causes no complaint.)"""
        if now < child.gained_at + HOPELESS_S:
            return
        idle = [
            parent for parent in child.parents if now >= child.fed_at.get(parent, now) + HOPELESS_S
        ]
        # Some stay, since pieces take this long if all links are slow.
        for parent in idle[KEPT_PARENTS:]:
            child.ban(parent, now, TIRED_S)

    def _children_may_gain(self, task_id: TaskId, giver: NodeId, now: float) -> None:
        """`giver` can now give pieces. Children without a parent are reviewed at once, as many as
        it has room for. Others that lack parents are reviewed soon."""
        room, zone = self._assignments.room(giver), self._view.zone_of(giver)
        for child in self._swarms.of_task(task_id).children.values():
            if child.done or len(child.parents) >= self._config.max_parents:
                continue
            earliest = child.reviewed_at + self._config.report_interval_s
            is_near = child.zone == zone and child.node_id != giver
            if room > 0 and not child.parents and is_near:
                room -= 1
                earliest = now
            self._review_at(child, min(child.review_at, max(now, earliest)))

    def _review_at(self, child: Child, at: float) -> None:
        if at != child.review_at:
            child.review_at = at
            heapq.heappush(self._reviews, (at, child.node_id, child.task_id))

    def _due_child(self, entry: tuple[float, NodeId, TaskId]) -> Child | None:
        at, node_id, task_id = entry
        child = self._swarms.child(node_id, task_id)
        return child if child is not None and child.review_at == at else None

    def _reassign(self, fed: Iterable[tuple[NodeId, TaskId]], now: float) -> list[Effect]:
        effects: list[Effect] = []
        for node_id, task_id in fed:
            child = self._swarms.child(node_id, task_id)
            effects += self._review(child, now) if child is not None else []
        return effects

    def _review(self, child: Child, now: float) -> list[Effect]:
        if not self._assign(child, now):
            return []
        message = _told(AssignParents, child, task_id=child.task_id, session=child.session)
        return [Push(child.node_id, message)]

    def _assign(self, child: Child, now: float) -> bool:
        """Chooses the child's parents again. Returns whether they have changed."""
        child.reviewed_at = now
        self._tire(child, now)
        self._review_at(child, now + REVIEW_INTERVAL_S)
        present = self._view.present(child.task_id)
        is_replaced = present is not None and present[0] != child.manifest_name
        if is_replaced and any(map(self._view.is_alive, child.parents)):
            return False  # The child's parents give the old content to it. Few others have that.
        assigned = self._assignments.assign(child, self._swarms.of_task(child.task_id), now)
        for other in assigned.robbed:
            self._review_at(other, now)
        return assigned.changed


def _told(make: Callable[..., M], child: Child, **more: Any) -> M:
    """The message with the child's parents."""
    border = child.border
    return make(
        version=child.version,
        parents=child.parents,
        far=border.parents,
        shares=border.stripes,
        **more,
    )


class Swarms:
    """All sessions by task and by peer, with their limits."""

    def __init__(self) -> None:
        self._of_task: dict[TaskId, Swarm] = {}
        self._of_peer: dict[NodeId, dict[TaskId, Child]] = {}
        self._pieces: Counter[NodeId] = Counter()
        """The number of pieces in all sessions of each peer."""
        self._piece_count = 0
        """The same of all peers."""

    def of_task(self, task_id: TaskId) -> Swarm:
        """The sessions of a task; an empty swarm if there are none."""
        return self._of_task.get(task_id) or Swarm()

    def all(self) -> Iterator[Child]:
        """All sessions."""
        for swarm in self._of_task.values():
            yield from swarm.children.values()

    def of_peer(self, node_id: NodeId) -> tuple[Child, ...]:
        """All sessions of a peer."""
        return tuple(self._of_peer.get(node_id, {}).values())

    def child(self, node_id: NodeId, task_id: TaskId) -> Child | None:
        """The session of a peer for a task."""
        return self._of_peer.get(node_id, {}).get(task_id)

    def displaced_by(self, node_id: NodeId, piece_count: int) -> Child | None:
        """The session that has to end before the peer opens one with this many pieces: the oldest
        of the peer that has the most pieces. None if there is room.

        Raises `Busy` if the peer itself has too many.
        """
        piece_count += SESSION_PIECES
        pieces = self._pieces[node_id] + piece_count
        is_full = len(self._of_peer.get(node_id, ())) >= MAX_SESSIONS_PER_PEER
        if is_full or pieces > MAX_PIECES_PER_PEER:
            raise Busy("too many downloads of one node at this scheduler")
        if self._piece_count + piece_count <= MAX_PIECES_IN_ALL:
            return None
        greedy, most = self._pieces.most_common(1)[0]
        if most <= pieces:
            raise Busy("too many downloads at this scheduler")
        return next(iter(self._of_peer[greedy].values()))

    def add(self, child: Child) -> None:
        """Adds a new session. Its peer has no other one for the task."""
        self._count(child, 1)
        swarm = self._of_task.setdefault(child.task_id, Swarm())
        swarm.children[child.node_id] = child
        self._of_peer.setdefault(child.node_id, {})[child.task_id] = child
        if child.have:
            swarm.gives(child)

    def remove(self, child: Child) -> None:
        """Removes a session that has ended."""
        self._count(child, -1)
        swarm = self._of_task[child.task_id]
        swarm.remove(child)
        if not swarm.children:
            del self._of_task[child.task_id]
        sessions = self._of_peer[child.node_id]
        del sessions[child.task_id]
        if not sessions:
            del self._of_peer[child.node_id]
            del self._pieces[child.node_id]

    def _count(self, child: Child, sign: int) -> None:
        pieces = sign * (child.piece_count + SESSION_PIECES)
        self._piece_count += pieces
        self._pieces[child.node_id] += pieces
