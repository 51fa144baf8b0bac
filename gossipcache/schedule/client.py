"""The peer side of scheduling: announcements, holder lookups and download sessions."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

import trio

from gossipcache.errors import GossipcacheError, NodeUnreachable, TaskNotFound, TimedOut
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.schedule import (
    AnnounceBatch,
    AnnouncedTask,
    AnnounceResponse,
    AssignParents,
    DeletionProof,
    EvictRequest,
    EvictResponse,
    HeartbeatResponse,
    HoldersRequest,
    HoldersResponse,
    SessionResponse,
)
from gossipcache.protocol.signing import Identity, Signed
from gossipcache.protocol.swarm import NO_CROSS_ZONE_PLAN, CrossZonePlan, ParentSource, PieceReport
from gossipcache.schedule.announcer import (
    Announcer,
    AnnouncerEffect,
    DropDeletedTask,
    RestoreRecord,
    SendToReplica,
)
from gossipcache.schedule.session import SendSessionRequest, SessionState
from gossipcache.schedule.signing import sign_announcement
from gossipcache.schedule.swarm_state import RingView
from gossipcache.system.concurrency import Wakeup, log_errors, run_and_log_errors, supervise
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics

REQUEST_TIMEOUT_S = 5.0
LEAVE_TIMEOUT_S = 2.0
SLOW_REPLICA_WAIT_S = 0.3
"""How long a lookup waits for the remaining replicas after the first response."""
SLOW_REPLICA_FLUSH_WAIT_S = 0.1
"""How long a flush waits for the remaining replicas once one has accepted the announcement."""
SLOW_REPLICA_QUORUM_WAIT_S = 0.05
"""How long a lookup keeps waiting once a majority has responded and every piece has a holder."""
MAX_REPLICAS_PER_LOOKUP = 9
MAX_CONCURRENT_RESTORES = 4
MAX_CONCURRENT_DELETIONS = 16
DeletionHandler = Callable[[Signed, Signed], Awaitable[None]]
"""Called with an unverified tombstone and its manifest.

If the tombstone applies, the handler drops the task and calls `SchedulerClient.withdraw`.
"""
Job = Callable[[], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class HolderInfo:
    """A live node that the replicas report as having pieces of a task."""

    node_id: NodeId
    pieces: int
    complete: bool


@dataclass(frozen=True, slots=True)
class HolderLookup:
    """The holders of a task, merged from all replicas that responded."""

    online: tuple[HolderInfo, ...]
    """Live holders, complete ones first."""
    has_all_pieces: bool
    offline: tuple[NodeId, ...] = ()
    """Holders that the replicas reported but that this node considers dead."""


class SchedulerClient:
    """A node's client for the schedulers.

    It announces local tasks, looks up holders, and runs the sessions of downloads.

    Args:
        on_deleted: Called when a replica reports that a local task was deleted.
        restore: Called when a replica is missing the record of a local task.
    """

    def __init__(
        self,
        env: Env,
        identity: Identity,
        cluster_id: bytes,
        transport: RpcTransport,
        metrics: Metrics,
        *,
        ring: Callable[[], RingView],
        is_alive: Callable[[NodeId], bool],
        on_deleted: DeletionHandler,
        restore: Callable[[TaskId], Awaitable[None]],
    ) -> None:
        self._env = env
        self._identity = identity
        self._cluster_id = cluster_id
        self._transport = transport
        self._metrics = metrics
        self._ring = ring
        self._is_alive = is_alive
        self._on_deleted = on_deleted
        self._restore_record = restore
        self._announcer = Announcer(self._get_replicas, is_alive, env.rng)
        self._wakeup = Wakeup()
        self._request_finished = trio.Event()

        self._restore_queue = WorkQueue(MAX_CONCURRENT_RESTORES, metrics)
        self._drop_queue = WorkQueue(MAX_CONCURRENT_DELETIONS, metrics)
        self._sessions: dict[int, SchedulerSession] = {}
        self._last_session_id = 0
        self._epoch: bytes | None = None
        self._nursery: trio.Nursery | None = None
        transport.register_handler(AssignParents, self._on_assign_parents)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Send announcements and heartbeats, and run sessions, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            await supervise(self._metrics, "announce loop", partial(self._announce_loop, nursery))

    async def _announce_loop(self, nursery: trio.Nursery) -> None:
        while True:
            now = trio.current_time()
            self._apply_effects(nursery, self._announcer.handle_timeout(now))
            await self._wakeup.wait_until(self._announcer.next_timeout())

    def announce(
        self, task_id: TaskId, manifest_name: bytes, pieces_have: int, piece_count: int
    ) -> None:
        """Announce in the background that this node has `pieces_have` pieces of a task."""
        held = AnnouncedTask(task_id, manifest_name, pieces_have, piece_count)
        self._announcer.announce(held, trio.current_time())
        self._wakeup.notify()

    def withdraw(self, task_id: TaskId) -> None:
        """Announce in the background that this node no longer holds a task."""
        self._announcer.withdraw(task_id)
        self._wakeup.notify()

    def on_ring_change(self) -> None:
        """Update announcements and sessions after a change of ring or membership."""
        epoch = self._ring().epoch
        if epoch != self._epoch:
            self._epoch = epoch
            self._announcer.on_ring_changed(trio.current_time())
        else:
            self._announcer.on_members_changed(trio.current_time())
        self._wakeup.notify()
        for session in self._sessions.values():
            session.on_ring_changed()

    def is_confirmed(self, task_id: TaskId) -> bool:
        """Return whether a replica that has the task's record has recently accepted our copy.

        Until then, the task may have been deleted while this node was offline.
        """
        return self._announcer.is_recently_acknowledged(task_id, trio.current_time())

    async def flush(self, task_id: TaskId, timeout_s: float) -> None:
        """Wait until the task's announcement or withdrawal has reached its replicas.

        Once one replica has accepted it, unreachable replicas are skipped and slow ones get only a
        short grace period. Raises `TimedOut` if none accepts it in time.
        """
        if await self.flush_all((task_id,), timeout_s):
            raise make_announce_timeout_error()

    async def flush_all(self, task_ids: Collection[TaskId], timeout_s: float) -> frozenset[TaskId]:
        """Flush several tasks and return those that no replica accepted in time."""
        announcer = self._announcer
        pending = dict.fromkeys(task_ids)
        with trio.move_on_after(timeout_s) as scope:
            while pending := {
                task_id: None for task_id in pending if not announcer.is_update_delivered(task_id)
            }:
                if all(announcer.is_announced(task_id) for task_id in pending):
                    straggler_deadline = trio.current_time() + SLOW_REPLICA_FLUSH_WAIT_S
                    scope.deadline = min(scope.deadline, straggler_deadline)
                await self._request_finished.wait()
        return frozenset(task_id for task_id in pending if not announcer.is_announced(task_id))

    async def find_holders(self, task_id: TaskId, timeout_s: float) -> HolderLookup:
        """Query the task's replicas for its holders. Raises `NodeUnreachable` if none responds."""
        replicas = [replica for replica in self._get_replicas(task_id) if self._is_alive(replica)]
        found: dict[NodeId, HolderInfo] = {}
        queried: dict[NodeId, None] = {}
        response_count = 0
        covered = False

        async def query_replica(replica: NodeId) -> None:
            nonlocal response_count, covered
            try:
                response = await self._transport.request(
                    replica, HoldersRequest(task_id=task_id), HoldersResponse, timeout_s
                )
            except GossipcacheError:
                return
            query_all(NodeId(node_id) for node_id in response.replicas)
            if response.replicas:
                return
            response_count += 1
            covered |= response.covered
            for entry in response.holders:
                info = HolderInfo(NodeId(entry.node_id), entry.pieces, entry.complete)
                known = found.get(info.node_id)
                if known is None or known.pieces < info.pieces:
                    found[info.node_id] = info
            has_quorum = covered and response_count > len(replicas) // 2
            wait_s = SLOW_REPLICA_QUORUM_WAIT_S if has_quorum else SLOW_REPLICA_WAIT_S
            scope = nursery.cancel_scope
            scope.deadline = min(scope.deadline, trio.current_time() + wait_s)

        def query_all(nodes: Iterable[NodeId]) -> None:
            for node in nodes:
                if node not in queried and len(queried) < MAX_REPLICAS_PER_LOOKUP:
                    queried[node] = None
                    nursery.start_soon(query_replica, node)

        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.deadline = trio.current_time() + timeout_s
            query_all(replicas)
        if replicas and not response_count:
            raise NodeUnreachable("cannot locate the file: no scheduler responded")
        alive = [info for info in found.values() if self._is_alive(info.node_id)]
        return HolderLookup(
            tuple(sorted(alive, key=lambda info: (not info.complete, -info.pieces))),
            covered,
            tuple(node for node in found if not self._is_alive(node)),
        )

    async def request_eviction(
        self, task_id: TaskId, others: Sequence[NodeId], timeout_s: float
    ) -> bool:
        """Request permission to evict our complete copy within the next 30 seconds.

        A majority of the replicas must confirm that all of `others` are alive, have a complete
        copy, and hold no eviction grant themselves. A replica that does not respond counts as a
        refusal.
        """
        replicas = self._get_replicas(task_id)
        request = EvictRequest(task_id=task_id, others=tuple(others))
        granted = 0

        async def query_replica(replica: NodeId) -> None:
            nonlocal granted
            try:
                response = await self._transport.request(replica, request, EvictResponse, timeout_s)
            except GossipcacheError:
                return
            granted += response.granted

        async with trio.open_nursery() as nursery:
            for replica in replicas:
                nursery.start_soon(query_replica, replica)
        return granted > len(replicas) // 2

    @asynccontextmanager
    async def open_session(
        self, manifest: SignedManifest, have: Collection[int]
    ) -> AsyncIterator[ParentSource]:
        """Open a scheduler session for a download that already has the pieces in `have`.

        If the task turns out to be deleted, its local pieces are removed on exit.
        """
        if self._nursery is None:
            raise RuntimeError("the scheduler client is not running")
        self._last_session_id = session_id = max(
            self._last_session_id + 1, int(self._env.wall_time() * 1e6)
        )
        session = SchedulerSession(
            self._env,
            self._transport,
            manifest,
            have,
            session_id=session_id,
            replicas_of=self._get_replicas,
            is_alive=self._is_alive,
        )
        scope = trio.CancelScope()
        self._sessions[session_id] = session
        self._nursery.start_soon(_run_session, self._metrics, session, scope)
        try:
            yield session
        finally:
            del self._sessions[session_id]
            scope.cancel()
            if session.deletion_proof is not None:
                with trio.CancelScope(shield=True):
                    await self._drop_deleted_task(session.deletion_proof)

    def _get_replicas(self, task_id: TaskId) -> tuple[NodeId, ...]:
        return self._ring().replicas(task_id)

    async def _on_assign_parents(self, peer: Peer, message: AssignParents) -> None:
        session = self._sessions.get(message.session)
        if session is not None and session.task_id == message.task_id:
            session.on_assignment(message, peer.node_id)

    def _apply_effects(self, nursery: trio.Nursery, effects: list[AnnouncerEffect]) -> None:
        for effect in effects:
            match effect:
                case SendToReplica():
                    nursery.start_soon(self._send_and_handle_response, nursery, effect)
                case RestoreRecord(task_id):
                    self._restore_queue.add(
                        nursery, task_id, partial(self._restore_record, task_id)
                    )
                case DropDeletedTask(proof):
                    drop = partial(self._drop_deleted_task, proof)
                    self._drop_queue.add(nursery, TaskId(proof.task_id), drop)

    async def _send_and_handle_response(self, nursery: trio.Nursery, sent: SendToReplica) -> None:
        with log_errors(self._metrics, "announcement"), suppress(GossipcacheError):
            response = await self._send_request(sent)
            self._apply_effects(
                nursery, self._announcer.on_response(sent, response, trio.current_time())
            )
        # This is a no-op after a response. After an error, it unblocks the replica's queue.
        self._announcer.on_failure(sent, trio.current_time())
        self._wakeup.notify()
        self._request_finished.set()
        self._request_finished = trio.Event()

    async def _send_request(self, sent: SendToReplica) -> AnnounceResponse | HeartbeatResponse:
        replica, message = sent.replica, sent.message
        if not isinstance(message, AnnounceBatch):
            return await self._transport.request(
                replica, message, HeartbeatResponse, REQUEST_TIMEOUT_S
            )
        request = sign_announcement(
            message, self._identity, cluster_id=self._cluster_id, replica=replica
        )
        return await self._transport.request(replica, request, AnnounceResponse, REQUEST_TIMEOUT_S)

    async def _drop_deleted_task(self, proof: DeletionProof) -> None:
        try:
            await self._on_deleted(proof.tombstone, proof.manifest)
        except (GossipcacheError, OSError):  # The next heartbeat response triggers a retry.
            self._metrics.count("deletions_failed")


def make_announce_timeout_error() -> TimedOut:
    return TimedOut(
        "no scheduler has acknowledged the file yet",
        "the node keeps retrying; run 'gossipcache members' to check the schedulers",
    )


class SchedulerSession:
    """The `ParentSource` for one download, which performs the I/O for a `SessionState`.

    If its replica dies, the session fails over to the next one.
    """

    def __init__(
        self,
        env: Env,
        transport: RpcTransport,
        manifest: SignedManifest,
        have: Collection[int],
        *,
        session_id: int,
        replicas_of: Callable[[TaskId], tuple[NodeId, ...]],
        is_alive: Callable[[NodeId], bool],
    ) -> None:
        self._transport = transport
        self._cid = manifest.manifest.cid
        self._state = SessionState(
            manifest,
            have,
            session_id=session_id,
            replicas_of=replicas_of,
            is_alive=is_alive,
            rng=env.rng,
        )
        self.task_id = manifest.task_id
        self._wakeup = Wakeup()
        self._last_returned: tuple[tuple[NodeId, ...] | None, CrossZonePlan] = (
            None,
            NO_CROSS_ZONE_PLAN,
        )
        self._assignment_changed = trio.Event()

    @property
    def deletion_proof(self) -> DeletionProof | None:
        """Proof that the task was deleted, if a replica has sent one."""
        return self._state.deletion

    async def next_parents(self) -> tuple[NodeId, ...]:
        while self._assignment == self._last_returned and self.deletion_proof is None:
            await self._assignment_changed.wait()
        if self.deletion_proof is not None:
            raise TaskNotFound(f"{self._cid!r} was deleted", "import it again to restore it")
        self._last_returned = self._assignment
        return self._state.parents or ()

    @property
    def cross_zone_plan(self) -> CrossZonePlan:
        return self._state.cross_zone_plan

    def report_pieces(self, have: Collection[int], reports: tuple[PieceReport, ...]) -> None:
        self._state.report_pieces(have, reports)
        self._wakeup.notify()

    def report_failure(self, parent: NodeId, reason: str) -> None:
        self._state.report_failure(parent, reason)
        self._wakeup.notify()

    def on_assignment(self, message: AssignParents, sender: NodeId) -> None:
        """Apply an assignment that a replica pushed."""
        self._state.on_assignment(message, sender)
        self._notify_waiters()

    def on_ring_changed(self) -> None:
        """Check whether the session should move to a different replica."""
        self._state.on_ring_changed()
        self._wakeup.notify()

    async def run(self) -> None:
        """Register and send reports until cancelled or until the task is deleted."""
        while self.deletion_proof is None:
            request = self._state.next_request(trio.current_time())
            if request is not None:
                await self._send_request(request)
            else:
                await self._wakeup.wait_until(self._state.next_timeout())

    async def leave(self) -> None:
        """Notify the replica that the session has ended, on a best-effort basis."""
        notification = self._state.build_leave_message()
        if notification is None:
            return
        try:
            await self._transport.notify(*notification)
        except GossipcacheError:
            pass  # The replica drops the session when its lease expires.

    async def _send_request(self, request: SendSessionRequest) -> None:
        try:
            response = await self._transport.request(
                request.replica,
                request.message,
                SessionResponse,
                request.timeout_s,
            )
        except GossipcacheError:
            self._state.on_request_failed(trio.current_time())
        else:
            self._state.on_response(response, trio.current_time())
        self._notify_waiters()

    @property
    def _assignment(self) -> tuple[tuple[NodeId, ...] | None, CrossZonePlan]:
        return self._state.parents, self._state.cross_zone_plan

    def _notify_waiters(self) -> None:
        """Wake callers of `next_parents` if the assignment changed or the task was deleted."""
        if self._assignment != self._last_returned or self.deletion_proof is not None:
            self._assignment_changed.set()
            self._assignment_changed = trio.Event()
        if self.deletion_proof is not None:
            self._wakeup.notify()


async def _run_session(
    metrics: Metrics, session: SchedulerSession, scope: trio.CancelScope
) -> None:
    with scope:
        await supervise(metrics, "download session", session.run)
    with trio.move_on_after(LEAVE_TIMEOUT_S):
        await run_and_log_errors(metrics, "leaving a download session", session.leave)


class WorkQueue:
    """A job queue with bounded concurrency and at most one job per task ID.

    Waiting jobs are queue entries rather than Trio tasks, so a large backlog is cheap.
    """

    def __init__(self, max_workers: int, metrics: Metrics) -> None:
        self._max_workers, self._metrics = max_workers, metrics
        self._worker_count = 0
        self._queue: deque[tuple[TaskId, Job]] = deque()
        self._active_ids: set[TaskId] = set()
        """Task IDs with a queued or running job."""

    def add(self, nursery: trio.Nursery, task_id: TaskId, job: Job) -> None:
        """Queue `job`, unless one is already queued or running for `task_id`."""
        if task_id in self._active_ids:
            return
        self._active_ids.add(task_id)
        self._queue.append((task_id, job))
        if self._worker_count < self._max_workers:
            self._worker_count += 1
            nursery.start_soon(self._run_worker)

    async def _run_worker(self) -> None:
        try:
            while self._queue:
                task_id, job = self._queue.popleft()
                try:
                    with log_errors(self._metrics, "announcement repair"):
                        await self._run_job(job)
                finally:
                    self._active_ids.discard(task_id)
        finally:
            self._worker_count -= 1

    async def _run_job(self, job: Job) -> None:
        try:
            await job()
        except (GossipcacheError, OSError):
            self._metrics.count("announcement_repairs_failed")
