"""The scheduler state machine, which assigns parents to downloading nodes (sans-I/O).

Candidate parents are the holders in the `HolderTable` and other children that already have pieces.
A *reassignment* recomputes a child's parents and pushes the result if it has changed. This happens
when the child registers, when it loses a parent or is blocked, shortly after a new uploader
appears, and otherwise every `REASSIGN_INTERVAL_S`.
"""

import heapq
import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from math import inf
from typing import Any, Literal, NamedTuple

from gossipcache.errors import Busy, ProtocolError
from gossipcache.model.backoff import Backoff
from gossipcache.model.ids import BlobId, NodeId, TaskId
from gossipcache.protocol.bitmap import full_bitmap, runs_to_bitmap
from gossipcache.protocol.codec import encode_unchecked, take_response_page
from gossipcache.protocol.messages.diagnostics import MAX_LISTED_TRANSFERS, RunningTransfer
from gossipcache.protocol.messages.records import TaskName
from gossipcache.protocol.messages.schedule import (
    ENCODED_ID_BYTES,
    MAX_HOLDERS_PER_MESSAGE,
    MIN_COPIES_LIMIT,
    AnnounceBatch,
    AnnounceResponse,
    AssignParents,
    CopiesRequest,
    CopiesResponse,
    HolderEntry,
    HoldersResponse,
    LeaveTask,
    RegisterPeerRequest,
    ReportPiecesRequest,
    SampleTasksRequest,
    SampleTasksResponse,
    SessionResponse,
)
from gossipcache.schedule.assignments import ParentAssigner, get_parent_limit
from gossipcache.schedule.holder_table import HEARTBEAT_TIMEOUT_S, HolderTable
from gossipcache.schedule.session import MIN_REPORT_INTERVAL_S
from gossipcache.schedule.swarm_state import ChildSession, ClusterState, SwarmKey, TaskSwarm

REASSIGN_INTERVAL_S = 1.0
PARENT_BAN_BACKOFF = Backoff(first_s=5.0, longest_s=300.0)
STALL_TIMEOUT_S = 300.0
"""An upper bound on the time to download one piece, even on the slowest supported link."""
PARENTS_KEPT_ON_STALL = 2
STALLED_PARENT_BAN_S = 3600.0
"""How long a parent that delivered nothing to a stalled child is banned for that child."""
SURPLUS_COPIES_LISTED = 8
"""How many copies a replica lists beyond the number that the record requires."""


MAX_SESSIONS_PER_PEER = 1024
SESSION_OVERHEAD_PIECES = 2**15
"""The fixed cost of a session, counted in pieces. It limits a scheduler to 16,384 sessions."""
MAX_PIECES_PER_PEER = 2**26
"""Limit on the pieces in one peer's sessions, which bounds their bitmaps to 8 MiB."""
MAX_TOTAL_PIECES = 2**29
"""Limit on the pieces in all sessions, which bounds their bitmaps to 64 MiB.

At the limit, the peer with the most pieces loses its oldest session.
"""


@dataclass(frozen=True, slots=True)
class PushAssignment:
    """Send `message` to a child as a notification."""

    child_id: NodeId
    message: AssignParents


AssignmentReason = Literal[
    "registered", "parent_failed", "waiting", "parent_offline", "rescored", "needs_nothing"
]
"""What made the scheduler choose a child's parents. See docs/reference/logs.md."""


class Decision(NamedTuple):
    """A change to the parents that a child has or may have, for the driver to log."""

    event: Literal["parents assigned", "parent banned"]
    child: ChildSession
    parents: tuple[NodeId, ...]
    reason: AssignmentReason | Literal["stalled"]


class Scheduler:
    """The state machine that tracks holders and download sessions on one scheduler.

    It covers every task for which this node is a replica.
    """

    def __init__(
        self,
        node_id: NodeId,
        cluster: ClusterState,
        rng: random.Random,
    ) -> None:
        self._node_id = node_id
        self._cluster = cluster
        self.holders = HolderTable(node_id, cluster, rng, self._is_downloading)
        self._assigner = ParentAssigner(cluster, self.holders, rng)
        self._sessions = SessionTable()
        self._reassignments: list[tuple[float, NodeId, SwarmKey]] = []
        """A heap of scheduled reassignments. Entries that disagree with `reassign_at` are stale."""
        self.decisions: list[Decision] = []
        """The decisions that the driver has yet to log and remove, oldest first."""

    def on_announce(self, batch: AnnounceBatch, sender: NodeId, now: float) -> AnnounceResponse:
        """Apply a batch of announcements, and reschedule children that could use the sender."""
        response = self.holders.on_announce(batch, sender, now)
        refused = set(response.refused)
        accepted = [held for held in batch.held if held.task_id not in refused]
        for task_id in (*(held.task_id for held in accepted), *batch.withdrawn):
            for swarm in self._sessions.list_swarms(task_id):
                child = swarm.children.get(sender)
                if child is not None and child.is_complete:
                    self._close_session(child)
        for held in accepted:
            for blob_id in (held.blob_id, *held.other_blobs):
                self._on_new_uploader((held.task_id, blob_id), sender, now)
        return response

    def find_holders(self, task_id: TaskId, blob_id: BlobId | None = None) -> HoldersResponse:
        """Return the live nodes that have pieces of a blob, including those still downloading.

        The default is the task's current blob.
        """
        if not self._is_replica(task_id):
            return HoldersResponse(holders=(), replicas=self._cluster.replicas_of(task_id))
        missing_everywhere = -1
        found = {
            node_id: HolderEntry(node_id, held.pieces, held.complete)
            for node_id, held in self.holders.iter_holders(task_id, blob_id)
        }
        if blob_id is None:
            signed = self._cluster.get_manifest(task_id)
            blob_id = None if signed is None else signed.blob_id
        else:
            signed = self._cluster.find_manifest(task_id, blob_id)
        for child in self._sessions.iter_uploaders(task_id, blob_id):
            is_valid = signed is None or signed.manifest.piece_count == child.piece_count
            if not is_valid or not self._cluster.is_alive(child.node_id):
                continue
            known = found.get(child.node_id)
            missing_everywhere &= child.missing_pieces
            pieces = child.have.bit_count()
            if known is None or (not known.complete and known.pieces < pieces):
                complete = pieces == child.piece_count
                found[child.node_id] = HolderEntry(child.node_id, pieces, complete)
        publisher = b"" if signed is None else signed.publisher
        # Rank the publisher high, so that false claims cannot push it out of the truncated list.
        ranked = sorted(
            found.values(),
            key=lambda entry: (not entry.complete, entry.node_id != publisher, -entry.pieces),
        )
        covered = missing_everywhere == 0 or any(entry.complete for entry in ranked)
        return HoldersResponse(holders=tuple(ranked[:MAX_HOLDERS_PER_MESSAGE]), covered=covered)

    def find_copies(self, message: CopiesRequest) -> CopiesResponse:
        """Return the copies of as many of the requested tasks as fit in one response."""
        return build_copies_response(
            self._rank_copies(task_id, only_counted=message.only_counted)
            for task_id in message.task_ids
        )

    def _rank_copies(self, task_id: TaskId, *, only_counted: bool) -> tuple[NodeId, ...] | None:
        if not self._is_replica(task_id):
            return None
        current = self._cluster.get_manifest(task_id)
        if current is None:
            return ()
        copies = self.holders.list_copies(task_id, current.blob_id, current.manifest.piece_count)
        copies.sort(key=lambda node_id: (node_id != current.publisher, node_id))
        if only_counted:
            copies = self.holders.select_counted_copies(current, copies)
        limit = max(MIN_COPIES_LIMIT, current.manifest.copies + SURPLUS_COPIES_LISTED)
        limit = min(limit, MAX_HOLDERS_PER_MESSAGE)
        if len(copies) > limit:
            # A trusted member may count only trusted copies, so readers must not crowd them out.
            trusted = islice(self._cluster.iter_trusted_machines(copies), limit)
            copies = list(dict.fromkeys((copies[0], *trusted, *copies)))
        return tuple(copies[:limit])

    def sample_tasks(
        self, message: SampleTasksRequest, sender: NodeId, now: float
    ) -> SampleTasksResponse:
        if message.kind == "spare":
            return SampleTasksResponse(task_ids=self.holders.sample_spare(sender))
        task_ids, total = self.holders.sample_under_replicated(sender, now)
        return SampleTasksResponse(task_ids=task_ids, total=total)

    def list_transfers(self) -> tuple[RunningTransfer, ...]:
        """Return as many active downloads as fit in one response."""
        return take_response_page(
            islice(self._iter_transfers(), MAX_LISTED_TRANSFERS),
            lambda transfer: len(encode_unchecked(transfer)),
        )

    def _iter_transfers(self) -> Iterator[RunningTransfer]:
        for child in self._sessions.iter_sessions():
            signed = self._cluster.find_manifest(child.task_id, child.blob_id)
            signed = signed or self._cluster.get_manifest(child.task_id)
            if child.is_complete or signed is None:
                continue
            manifest = signed.manifest
            yield RunningTransfer(
                TaskName(manifest.cid, manifest.tag),
                manifest.content_size,
                child.node_id,
                child.parents,
                child.have.bit_count(),
                child.piece_count,
            )

    def list_complete_holders(self, task_id: TaskId) -> list[NodeId]:
        """Return the nodes that have every piece, or an empty list if we are not a replica."""
        if self._is_replica(task_id) and not self._sessions.list_swarms(task_id):
            return [node for node, held in self.holders.iter_holders(task_id) if held.complete]
        holders = self.find_holders(task_id).holders
        return [entry.node_id for entry in holders if entry.complete]

    def on_register(
        self, message: RegisterPeerRequest, sender: NodeId, now: float
    ) -> SessionResponse:
        """Open a session for a new child, or for one that is failing over from another replica.

        Raises:
            Busy: The peer or this scheduler has too many sessions.
            NotReady: The peer is not a live member.
            ProtocolError: The piece count does not match the manifest.
        """
        self._cluster.require_live_member(sender)
        task_id, blob_id = key = message.task_id, message.blob_id
        refusal = self._build_refusal(task_id, message.generation)
        if refusal is not None:
            return refusal
        signed = self._cluster.find_manifest(task_id, blob_id)
        if signed is not None and signed.manifest.piece_count != message.piece_count:
            raise ProtocolError(
                f"invalid piece count: expected {signed.manifest.piece_count},"
                f" got {message.piece_count}"
            )
        previous = self._sessions.get_child(sender, key)
        if previous is not None:
            self._close_session(previous)
        while (
            victim := self._sessions.choose_session_to_evict(sender, message.piece_count)
        ) is not None:
            self._close_session(victim)
        child = ChildSession(
            node_id=sender,
            task_id=task_id,
            blob_id=blob_id,
            generation=message.generation,
            publisher=message.publisher,
            session=message.session,
            piece_count=message.piece_count,
            have=runs_to_bitmap(message.have, message.piece_count),
            need=message.need,
            expires_at=now + HEARTBEAT_TIMEOUT_S,
            registered_at=now if previous is None else previous.registered_at,
            last_progress_at=now,
            zone=self._cluster.zone_of(sender),
            previous_parents=tuple(parent for parent in message.parents if parent != sender),
            version=previous.version if previous is not None else 0,
        )
        self._sessions.add(child)
        self._assign_parents(child, "registered", now)
        if child.have:
            self._on_new_uploader(child.swarm_key, sender, now)
        return _build_assignment(SessionResponse, child, status="assigned")

    def on_report(
        self, message: ReportPiecesRequest, sender: NodeId, now: float
    ) -> SessionResponse:
        """Record a child's progress and parent failures, and keep its session alive."""
        child = self._find_session(message, sender)
        if child is None:
            return SessionResponse(status="unregistered")
        refusal = self._build_refusal(child.task_id, child.generation)
        if refusal is not None:
            self._close_session(child)
            return refusal
        child.expires_at = now + HEARTBEAT_TIMEOUT_S
        for report in message.reports:
            parent = report.parent
            self._assigner.scores.record_transfer(
                parent, sender, report.size_bytes, report.elapsed_ms / 1000
            )
            if report.size_bytes and parent in child.last_received_at:
                child.last_received_at[parent] = now
        for parent in message.failed:
            self._ban_failed_parent(child, parent, now)
        child.need = message.need
        if any(parent in child.parents for parent in message.failed):
            self._assign_parents(child, "parent_failed", now)
        elif child.need.is_blocked or not child.parents:
            self._assign_parents(child, "waiting", now)
        had_none = not child.have
        before = child.have
        child.have |= runs_to_bitmap(message.have, child.piece_count)
        if child.have != before:
            child.last_progress_at = now
        if had_none and child.have:
            self._sessions.get_swarm(child.swarm_key).add_uploader(child)
            self._on_new_uploader(child.swarm_key, sender, now)
        return _build_assignment(SessionResponse, child, status="assigned")

    def on_leave(self, message: LeaveTask, sender: NodeId, now: float) -> None:
        """Close a child's session.

        A child that finished its download stays listed as a holder for one more timeout, to
        give its announcement time to arrive.
        """
        child = self._find_session(message, sender)
        if child is None:
            return
        if not message.complete:
            self._close_session(child)
            return
        child.have = full_bitmap(child.piece_count)
        self._sessions.get_swarm(child.swarm_key).add_uploader(child)
        child.is_complete = True
        child.depth = 0
        child.expires_at = now + HEARTBEAT_TIMEOUT_S
        self._assigner.remove_child(child)
        self._schedule_reassignment(child, child.expires_at)
        self._on_new_uploader(child.swarm_key, child.node_id, now)

    def on_member_down(self, node_id: NodeId, now: float) -> list[PushAssignment]:
        """Remove a member that died or left, and reassign its children."""
        self.holders.mark_offline(node_id)
        self._assigner.scores.remove_node(node_id)
        for child in self._sessions.get_peer_sessions(node_id):
            self._close_session(child)
        return self._replace_offline_parent(node_id, now)

    def on_record_changed(self, task_id: TaskId) -> list[PushAssignment]:
        """Queue change notices for the task's holders, and end the sessions of deleted versions."""
        self.holders.on_record_changed(task_id)
        return [
            effect
            for swarm in self._sessions.list_swarms(task_id)
            for child in tuple(swarm.children.values())
            if self._cluster.is_deleted(task_id, child.generation)
            for effect in self._close_deleted_session(child)
        ]

    def next_timeout(self) -> float:
        """Return the monotonic time at which to call `handle_timeout`, or infinity."""
        while self._reassignments and self._get_scheduled_child(self._reassignments[0]) is None:
            heapq.heappop(self._reassignments)
        reassignment = self._reassignments[0][0] if self._reassignments else inf
        return min(reassignment, self.holders.next_timeout(), self.holders.shortages.next_timeout())

    def handle_timeout(self, now: float) -> list[PushAssignment]:
        """Expire holders and sessions, and run the reassignments that are due."""
        effects: list[PushAssignment] = []
        self.holders.recount_next_batch()
        self.holders.shortages.review_next_batch(now)
        for node_id in self.holders.list_expired(now):
            self.holders.mark_offline(node_id)
            effects += self._replace_offline_parent(node_id, now)
        while self._reassignments and self._reassignments[0][0] <= now:
            child = self._get_scheduled_child(heapq.heappop(self._reassignments))
            if child is None:
                continue
            if child.expires_at <= now:
                self._close_session(child)
            elif self._cluster.is_deleted(child.task_id, child.generation):
                effects += self._close_deleted_session(child)
            elif not child.is_complete:
                effects += self._reassign_child(child, "rescored", now)
        return effects

    def _is_downloading(self, task_id: TaskId) -> bool:
        return bool(self._sessions.list_swarms(task_id))

    def _is_replica(self, task_id: TaskId) -> bool:
        return self._node_id in self._cluster.replicas_of(task_id)

    def _build_refusal(self, task_id: TaskId, generation: int) -> SessionResponse | None:
        if not self._is_replica(task_id):
            replicas = self._cluster.replicas_of(task_id)
            return SessionResponse(status="not_replica", replicas=replicas)
        if self._cluster.is_deleted(task_id, generation):
            return SessionResponse(status="deleted")
        return None

    def _find_session(
        self, message: ReportPiecesRequest | LeaveTask, sender: NodeId
    ) -> ChildSession | None:
        child = self._sessions.get_child(sender, (message.task_id, message.blob_id))
        if child is None or child.session != message.session or child.is_complete:
            return None
        return child

    def _close_deleted_session(self, child: ChildSession) -> list[PushAssignment]:
        self._close_session(child)
        message = AssignParents(
            task_id=child.task_id,
            session=child.session,
            version=child.version,
            parents=(),
            deleted=True,
        )
        return [] if child.is_complete else [PushAssignment(child.node_id, message)]

    def _close_session(self, child: ChildSession) -> None:
        self._assigner.remove_child(child)
        child.reassign_at = inf
        self._sessions.remove(child)

    def _ban_failed_parent(self, child: ChildSession, parent: NodeId, now: float) -> None:
        self._assigner.scores.record_failure(parent, child.node_id, now)
        ban = child.banned.get(parent)
        previous_s = 0.0 if ban is None else ban.duration_s
        child.ban(parent, now, PARENT_BAN_BACKOFF.compute_next_delay_s(previous_s))
        self.decisions.append(Decision("parent banned", child, (parent,), "parent_failed"))

    def _ban_stalled_parents(self, child: ChildSession, now: float) -> None:
        """Ban most of the idle parents of a child that has stalled.

        This catches parents that trickle data, which never causes a failure report.
        """
        if now < child.last_progress_at + STALL_TIMEOUT_S:
            return
        idle = [
            parent
            for parent in child.parents
            if now >= child.last_received_at.get(parent, now) + STALL_TIMEOUT_S
        ]
        # Keep a few, because the cause may be the child's own slow link.
        for parent in idle[PARENTS_KEPT_ON_STALL:]:
            child.ban(parent, now, STALLED_PARENT_BAN_S)
            self.decisions.append(Decision("parent banned", child, (parent,), "stalled"))

    def _on_new_uploader(self, key: SwarmKey, uploader: NodeId, now: float) -> None:
        """Bring forward the reassignment of children that could use `uploader` as a parent.

        Children in its zone that have no parent are reassigned immediately, up to its number of
        free slots. Others with too few parents are reassigned within a report interval.
        """
        free_slots, zone = (
            self._assigner.count_free_slots(uploader),
            self._cluster.zone_of(uploader),
        )
        for child in self._sessions.get_swarm(key).children.values():
            if child.is_complete or len(child.parents) >= get_parent_limit(child):
                continue
            earliest = child.last_assigned_at + MIN_REPORT_INTERVAL_S
            is_same_zone = child.zone == zone and child.node_id != uploader
            if free_slots > 0 and not child.parents and is_same_zone:
                free_slots -= 1
                earliest = now
            self._schedule_reassignment(child, min(child.reassign_at, max(now, earliest)))

    def _schedule_reassignment(self, child: ChildSession, at: float) -> None:
        if at != child.reassign_at:
            child.reassign_at = at
            heapq.heappush(self._reassignments, (at, child.node_id, child.swarm_key))

    def _get_scheduled_child(self, entry: tuple[float, NodeId, SwarmKey]) -> ChildSession | None:
        at, node_id, key = entry
        child = self._sessions.get_child(node_id, key)
        return child if child is not None and child.reassign_at == at else None

    def _replace_offline_parent(self, parent: NodeId, now: float) -> list[PushAssignment]:
        return [
            effect
            for child in self._assigner.get_children(parent)
            for effect in self._reassign_child(child, "parent_offline", now)
        ]

    def _reassign_child(
        self, child: ChildSession, reason: AssignmentReason, now: float
    ) -> list[PushAssignment]:
        if not self._assign_parents(child, reason, now):
            return []
        message = _build_assignment(
            AssignParents, child, task_id=child.task_id, session=child.session
        )
        return [PushAssignment(child.node_id, message)]

    def _assign_parents(self, child: ChildSession, reason: AssignmentReason, now: float) -> bool:
        """Recompute the child's parents and return whether they changed."""
        # Nothing would release the slots of a session that has been closed.
        assert self._sessions.get_child(child.node_id, child.swarm_key) is child
        child.last_assigned_at = now
        self._ban_stalled_parents(child, now)
        self._schedule_reassignment(child, now + REASSIGN_INTERVAL_S)
        result = self._assigner.assign(child, self._sessions.get_swarm(child.swarm_key), now)
        for other in result.preempted:
            self._schedule_reassignment(other, now)
        if result.changed:
            reason = reason if child.needed_pieces else "needs_nothing"
            self.decisions.append(Decision("parents assigned", child, child.parents, reason))
        return result.changed


def _build_assignment[M: (AssignParents, SessionResponse)](
    message_type: Callable[..., M], child: ChildSession, **fields: Any
) -> M:
    """Build a message of `message_type` that carries the child's current assignment."""
    cross_zone = child.cross_zone
    return message_type(
        version=child.version,
        parents=child.parents,
        far=cross_zone.parents,
        shares=cross_zone.stripes,
        **fields,
    )


class SessionTable:
    """A size-limited table of a scheduler's sessions, by task and by peer."""

    def __init__(self) -> None:
        self._by_task: dict[TaskId, dict[BlobId, TaskSwarm]] = {}
        self._by_peer: dict[NodeId, dict[SwarmKey, ChildSession]] = {}
        self._pieces_by_peer: Counter[NodeId] = Counter()
        self._total_pieces = 0

    def get_swarm(self, key: SwarmKey) -> TaskSwarm:
        """Return a swarm, or a temporary empty one if it has no sessions."""
        task_id, blob_id = key
        return self._by_task.get(task_id, {}).get(blob_id) or TaskSwarm()

    def list_swarms(self, task_id: TaskId) -> list[TaskSwarm]:
        """Return a swarm for each of the task's blobs that is being downloaded."""
        return list(self._by_task.get(task_id, {}).values())

    def iter_uploaders(self, task_id: TaskId, blob_id: BlobId | None) -> Iterator[ChildSession]:
        """Yield the children that have pieces of a blob, or of any blob if it is None."""
        for swarm_blob_id, swarm in self._by_task.get(task_id, {}).items():
            if blob_id in (None, swarm_blob_id):
                yield from swarm.uploaders.values()

    def iter_sessions(self) -> Iterator[ChildSession]:
        for swarms in self._by_task.values():
            for swarm in swarms.values():
                yield from swarm.children.values()

    def get_peer_sessions(self, node_id: NodeId) -> tuple[ChildSession, ...]:
        return tuple(self._by_peer.get(node_id, {}).values())

    def get_child(self, node_id: NodeId, key: SwarmKey) -> ChildSession | None:
        return self._by_peer.get(node_id, {}).get(key)

    def choose_session_to_evict(self, node_id: NodeId, piece_count: int) -> ChildSession | None:
        """Return the session to evict before adding a new one, or None if there is capacity.

        The victim is the oldest session of the peer with the most pieces. Raises `Busy` if the
        requesting peer has exceeded its own limits, or is itself the peer with the most pieces.
        """
        piece_count += SESSION_OVERHEAD_PIECES
        pieces = self._pieces_by_peer[node_id] + piece_count
        is_full = len(self._by_peer.get(node_id, ())) >= MAX_SESSIONS_PER_PEER
        if is_full or pieces > MAX_PIECES_PER_PEER:
            raise Busy("too many concurrent downloads from one node")
        if self._total_pieces + piece_count <= MAX_TOTAL_PIECES:
            return None
        heaviest_peer, heaviest_pieces = self._pieces_by_peer.most_common(1)[0]
        if heaviest_pieces <= pieces:
            raise Busy("too many concurrent downloads on this scheduler")
        return next(iter(self._by_peer[heaviest_peer].values()))

    def add(self, child: ChildSession) -> None:
        """Add a session. The peer must not already have one in the same swarm."""
        self._update_piece_counts(child, 1)
        assert self._total_pieces <= MAX_TOTAL_PIECES
        swarm = self._by_task.setdefault(child.task_id, {}).setdefault(child.blob_id, TaskSwarm())
        assert child.node_id not in swarm.children
        swarm.children[child.node_id] = child
        self._by_peer.setdefault(child.node_id, {})[child.swarm_key] = child
        if child.have:
            swarm.add_uploader(child)

    def remove(self, child: ChildSession) -> None:
        self._update_piece_counts(child, -1)
        swarms = self._by_task[child.task_id]
        swarm = swarms[child.blob_id]
        swarm.remove(child)
        if not swarm.children:
            del swarms[child.blob_id]
        if not swarms:
            del self._by_task[child.task_id]
        sessions = self._by_peer[child.node_id]
        del sessions[child.swarm_key]
        if not sessions:
            assert not self._pieces_by_peer[child.node_id]
            del self._by_peer[child.node_id]
            del self._pieces_by_peer[child.node_id]

    def _update_piece_counts(self, child: ChildSession, sign: int) -> None:
        pieces = sign * (child.piece_count + SESSION_OVERHEAD_PIECES)
        self._total_pieces += pieces
        self._pieces_by_peer[child.node_id] += pieces


def build_copies_response(rows: Iterable[tuple[NodeId, ...] | None]) -> CopiesResponse:
    """Return a response with as many of the leading rows as fit."""
    return CopiesResponse(
        copies=take_response_page(rows, lambda row: 3 + ENCODED_ID_BYTES * len(row or ()))
    )
