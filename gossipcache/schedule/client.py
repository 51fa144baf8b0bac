"""Shell, peer side: a node's announcements, its questions for holders, and its sessions."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

import trio

from gossipcache.errors import GossipcacheError, NodeUnreachable, TaskNotFound, TimedOut
from gossipcache.model.config import ScheduleConfig
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.net.interface import Links, Peer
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
    DropDeleted,
    Effect,
    RestoreRecord,
    Send,
)
from gossipcache.schedule.session import Ask, Conversation
from gossipcache.schedule.signing import sign_announcement
from gossipcache.schedule.swarm_state import RingView
from gossipcache.system.concurrency import Wakeup, log_errors, run_and_log_errors, supervise
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics

REQUEST_TIMEOUT_S = 5.0
LEAVE_TIMEOUT_S = 2.0
STRAGGLER_WAIT_S = 0.3
"""How long a lookup waits for the other replicas after the first answer."""
FLUSH_WAIT_S = 0.1
"""How long a flush waits for the other replicas after the first one knows the announcement."""
LAST_WAIT_S = 0.05
"""The same for a lookup after most replicas have answered, if the known holders have all pieces."""
MAX_ASKED = 9
MAX_RESTORES = 4
MAX_DROPS = 16
OnDeleted = Callable[[Signed, Signed], Awaitable[None]]
"""Called with a tombstone and its manifest, both not checked yet. Drops the task and calls
`AnnounceService.drop`, or ignores the tombstone if it does not apply."""
Work = Callable[[], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class HolderInfo:
    """An alive node with pieces of a task, as the replicas know it."""

    node_id: NodeId
    pieces: int
    complete: bool


@dataclass(frozen=True, slots=True)
class Holders:
    """The alive nodes with pieces of a task, complete ones first, from all replicas that answered.
    `covered`: together they have every piece."""

    known: tuple[HolderInfo, ...]
    covered: bool
    offline: tuple[NodeId, ...] = ()
    """Nodes that are alive for the replicas, and no longer for this node."""


class AnnounceService:
    """The peer side: announces what this node holds, asks who holds a task, and runs the sessions
    of downloads. `restore(task_id)` is called if a replica lacks the record of a task that is held
    here."""

    def __init__(
        self,
        env: Env,
        config: ScheduleConfig,
        identity: Identity,
        cluster_id: bytes,
        links: Links,
        metrics: Metrics,
        *,
        ring: Callable[[], RingView],
        is_alive: Callable[[NodeId], bool],
        on_deleted: OnDeleted,
        restore: Callable[[TaskId], Awaitable[None]],
    ) -> None:
        self._env = env
        self._config = config
        self._identity = identity
        self._cluster_id = cluster_id
        self._links = links
        self._metrics = metrics
        self._ring = ring
        self._is_alive = is_alive
        self._on_deleted = on_deleted
        self._restore = restore
        self._core = Announcer(config, self._replicas_of, is_alive, env.rng)
        self._alarm = Wakeup()
        self._settled = trio.Event()

        self._restores = Repairs(MAX_RESTORES, metrics)
        self._drops = Repairs(MAX_DROPS, metrics)
        self._sessions: dict[int, Session] = {}
        self._last_session = 0
        self._epoch: bytes | None = None
        self._nursery: trio.Nursery | None = None
        links.handle(AssignParents, self._on_assign)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Sends announcements and heartbeats, and keeps sessions going, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            await supervise(self._metrics, "announcing", partial(self._announce, nursery))

    async def _announce(self, nursery: trio.Nursery) -> None:
        while True:
            now = trio.current_time()
            self._perform(nursery, self._core.handle_timeout(now))
            await self._alarm.wait_until(self._core.next_timeout())

    def set(
        self, task_id: TaskId, manifest_name: bytes, pieces_have: int, piece_count: int
    ) -> None:
        """This node now has this many pieces of a manifest."""
        held = AnnouncedTask(task_id, manifest_name, pieces_have, piece_count)
        self._core.hold(held, trio.current_time())
        self._alarm.notify()

    def drop(self, task_id: TaskId) -> None:
        """This node no longer holds the task."""
        self._core.drop(task_id)
        self._alarm.notify()

    def on_ring_change(self) -> None:
        """The ring changed, or members died or came back."""
        epoch = self._ring().epoch
        if epoch != self._epoch:
            self._epoch = epoch
            self._core.ring_changed(trio.current_time())
        else:
            self._core.members_changed(trio.current_time())
        self._alarm.notify()
        for session in self._sessions.values():
            session.ring_changed()

    def is_taken(self, task_id: TaskId) -> bool:
        """Whether a replica with the task's record has accepted this node's copy since the node
        started. Before that, the task may have been deleted while this node was away."""
        return self._core.is_taken(task_id, trio.current_time())

    async def flush(self, task_id: TaskId, timeout_s: float) -> None:
        """Returns when the replicas know what was `set` or dropped. Does not wait for unreachable
        replicas once one has answered, and only shortly for slow ones. Raises `TimedOut`."""
        if await self.flush_all((task_id,), timeout_s):
            raise not_announced()

    async def flush_all(self, task_ids: Collection[TaskId], timeout_s: float) -> frozenset[TaskId]:
        """`flush` for many tasks at once. Returns the tasks that no replica accepted in time."""
        core = self._core
        open_ones = dict.fromkeys(task_ids)
        with trio.move_on_after(timeout_s) as scope:
            while open_ones := {one: None for one in open_ones if not core.is_settled(one)}:
                if all(core.is_told(one) for one in open_ones):
                    straggling_until = trio.current_time() + FLUSH_WAIT_S
                    scope.deadline = min(scope.deadline, straggling_until)
                await self._settled.wait()
        return frozenset(one for one in open_ones if not core.is_told(one))

    async def holders(self, task_id: TaskId, timeout_s: float) -> Holders:
        """The nodes that have pieces of the task now. Raises `NodeUnreachable` if no replica
        answers."""
        replicas = [replica for replica in self._replicas_of(task_id) if self._is_alive(replica)]
        found: dict[NodeId, HolderInfo] = {}
        asked: dict[NodeId, None] = {}
        answers = 0
        covered = False

        async def ask(replica: NodeId) -> None:
            nonlocal answers, covered
            try:
                reply = await self._links.request(
                    replica, HoldersRequest(task_id=task_id), HoldersResponse, timeout_s
                )
            except GossipcacheError:
                return
            ask_all(NodeId(node_id) for node_id in reply.replicas)
            if reply.replicas:
                return
            answers += 1
            covered |= reply.covered
            for entry in reply.holders:
                info = HolderInfo(NodeId(entry.node_id), entry.pieces, entry.complete)
                known = found.get(info.node_id)
                if known is None or known.pieces < info.pieces:
                    found[info.node_id] = info
            suffices = covered and answers > len(replicas) // 2
            wait_s = LAST_WAIT_S if suffices else STRAGGLER_WAIT_S
            scope = nursery.cancel_scope
            scope.deadline = min(scope.deadline, trio.current_time() + wait_s)

        def ask_all(nodes: Iterable[NodeId]) -> None:
            for node in nodes:
                if node not in asked and len(asked) < MAX_ASKED:
                    asked[node] = None
                    nursery.start_soon(ask, node)

        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.deadline = trio.current_time() + timeout_s
            ask_all(replicas)
        if replicas and not answers:
            raise NodeUnreachable("no replica of the task's record tells who holds it")
        alive = [info for info in found.values() if self._is_alive(info.node_id)]
        return Holders(
            tuple(sorted(alive, key=lambda info: (not info.complete, -info.pieces))),
            covered,
            tuple(node for node in found if not self._is_alive(node)),
        )

    async def release(self, task_id: TaskId, others: Sequence[NodeId], timeout_s: float) -> bool:
        """Whether this node may drop its complete copy within the next 30 s.

        More than half of the replicas must know complete copies on all `others`, which are alive
        and have no such permission. A replica that does not answer counts as a no.
        """
        replicas = self._replicas_of(task_id)
        question = EvictRequest(task_id=task_id, others=tuple(others))
        granted = 0

        async def ask(replica: NodeId) -> None:
            nonlocal granted
            try:
                reply = await self._links.request(replica, question, EvictResponse, timeout_s)
            except GossipcacheError:
                return
            granted += reply.granted

        async with trio.open_nursery() as nursery:
            for replica in replicas:
                nursery.start_soon(ask, replica)
        return granted > len(replicas) // 2

    @asynccontextmanager
    async def session(
        self, manifest: SignedManifest, have: Collection[int]
    ) -> AsyncIterator[ParentSource]:
        """Takes part in the swarm of a task, for a download that already has the pieces `have`. If
        the task was deleted, this node's pieces are removed before the session ends."""
        if self._nursery is None:
            raise RuntimeError("sessions need the service to run")
        self._last_session = number = max(self._last_session + 1, int(self._env.wall_time() * 1e6))
        session = Session(
            self._env,
            self._config,
            self._links,
            manifest,
            have,
            number=number,
            replicas_of=self._replicas_of,
            is_alive=self._is_alive,
        )
        scope = trio.CancelScope()
        self._sessions[number] = session
        self._nursery.start_soon(_run_session, self._metrics, session, scope)
        try:
            yield session
        finally:
            del self._sessions[number]
            scope.cancel()
            if session.deletion is not None:
                with trio.CancelScope(shield=True):
                    await self._drop_deleted(session.deletion)

    def _replicas_of(self, task_id: TaskId) -> tuple[NodeId, ...]:
        return self._ring().replicas(task_id)

    async def _on_assign(self, peer: Peer, message: AssignParents) -> None:
        session = self._sessions.get(message.session)
        if session is not None and session.task_id == message.task_id:
            session.assigned(message, peer.node_id)

    def _perform(self, nursery: trio.Nursery, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Send():
                    nursery.start_soon(self._send, nursery, effect)
                case RestoreRecord(task_id):
                    self._restores.add(nursery, task_id, partial(self._restore, task_id))
                case DropDeleted(proof):
                    drop = partial(self._drop_deleted, proof)
                    self._drops.add(nursery, TaskId(proof.task_id), drop)

    async def _send(self, nursery: trio.Nursery, sent: Send) -> None:
        with log_errors(self._metrics, "an announcement"), suppress(GossipcacheError):
            reply = await self._request(sent)
            self._perform(nursery, self._core.answered(sent, reply, trio.current_time()))
        # Changes nothing after an answer. Without one, nothing else would be sent to this replica.
        self._core.failed(sent, trio.current_time())
        self._alarm.notify()
        self._settled.set()
        self._settled = trio.Event()

    async def _request(self, sent: Send) -> AnnounceResponse | HeartbeatResponse:
        replica, message = sent.replica, sent.message
        if not isinstance(message, AnnounceBatch):
            return await self._links.request(replica, message, HeartbeatResponse, REQUEST_TIMEOUT_S)
        request = sign_announcement(
            message, self._identity, cluster_id=self._cluster_id, replica=replica
        )
        return await self._links.request(replica, request, AnnounceResponse, REQUEST_TIMEOUT_S)

    async def _drop_deleted(self, proof: DeletionProof) -> None:
        try:
            await self._on_deleted(proof.tombstone, proof.manifest)
        except (GossipcacheError, OSError):  # The replicas tell it again with each heartbeat.
            self._metrics.count("deletions_not_carried_out")


def not_announced() -> TimedOut:
    """The error for a task that is stored here, but that no replica accepted in time."""
    return TimedOut(
        "no scheduler has taken the announcement of the task yet",
        "it is retried; see `gossipcache members` for schedulers that are alive",
    )


class Session:
    """The part of one download in its swarm: a `Swarm` over a `Conversation`. It
    survives the death of a replica."""

    def __init__(
        self,
        env: Env,
        config: ScheduleConfig,
        links: Links,
        manifest: SignedManifest,
        have: Collection[int],
        *,
        number: int,
        replicas_of: Callable[[TaskId], tuple[NodeId, ...]],
        is_alive: Callable[[NodeId], bool],
    ) -> None:
        self._links = links
        self._cid = manifest.manifest.cid
        self._core = Conversation(
            config,
            manifest,
            have,
            number=number,
            replicas_of=replicas_of,
            is_alive=is_alive,
            rng=env.rng,
        )
        self.task_id = manifest.task_id
        self._alarm = Wakeup()
        self._told: tuple[tuple[NodeId, ...] | None, CrossZonePlan] = (None, NO_CROSS_ZONE_PLAN)
        self._assigned = trio.Event()

    @property
    def deletion(self) -> DeletionProof | None:
        """The proof that the task was deleted, if there is one."""
        return self._core.deletion

    async def next_parents(self) -> tuple[NodeId, ...]:
        """See `ParentSource.next_parents`. Raises `TaskNotFound`."""
        while self._assignment == self._told and self.deletion is None:
            await self._assigned.wait()
        if self.deletion is not None:
            raise TaskNotFound(
                f"the task {self._cid!r} was deleted", "import it again to have it back"
            )
        self._told = self._assignment
        return self._core.parents or ()

    @property
    def cross_zone_plan(self) -> CrossZonePlan:
        """See `ParentSource.cross_zone_plan`."""
        return self._core.border

    def report_pieces(self, have: Collection[int], reports: tuple[PieceReport, ...]) -> None:
        """See `ParentSource.report_pieces`."""
        self._core.report_pieces(have, reports)
        self._alarm.notify()

    def report_failure(self, parent: NodeId, reason: str) -> None:
        """See `ParentSource.report_failure`."""
        self._core.report_failure(parent, reason)
        self._alarm.notify()

    def assigned(self, message: AssignParents, sender: NodeId) -> None:
        """A replica pushed new parents."""
        self._core.assigned(message, sender)
        self._look_up()

    def ring_changed(self) -> None:
        """The owner of the task may have changed."""
        self._core.ring_changed()
        self._alarm.notify()

    async def run(self) -> None:
        """Registers and reports until cancelled, or until the task turns out to be deleted."""
        while self.deletion is None:
            ask = self._core.next_ask(trio.current_time())
            if ask is not None:
                await self._ask(ask)
            else:
                await self._alarm.wait_until(self._core.next_timeout())

    async def leave(self) -> None:
        """Tells the replica that the session is over. Errors are ignored."""
        farewell = self._core.leave()
        if farewell is None:
            return
        try:
            await self._links.notify(*farewell)
        except GossipcacheError:
            pass  # the replica forgets the session when its lease ends

    async def _ask(self, ask: Ask) -> None:
        try:
            reply = await self._links.request(
                ask.replica, ask.message, SessionResponse, ask.timeout_s
            )
        except GossipcacheError:
            self._core.unanswered(trio.current_time())
        else:
            self._core.answered(reply, trio.current_time())
        self._look_up()

    @property
    def _assignment(self) -> tuple[tuple[NodeId, ...] | None, CrossZonePlan]:
        return self._core.parents, self._core.border

    def _look_up(self) -> None:
        """Wakes those who wait for parents, if there is something new."""
        if self._assignment != self._told or self.deletion is not None:
            self._assigned.set()
            self._assigned = trio.Event()
        if self.deletion is not None:
            self._alarm.notify()


async def _run_session(metrics: Metrics, session: Session, scope: trio.CancelScope) -> None:
    with scope:
        await supervise(metrics, "the session of a download", session.run)
    with trio.move_on_after(LEAVE_TIMEOUT_S):
        await run_and_log_errors(metrics, "the end of a session", session.leave)


class Repairs:
    """One kind of work on many tasks, a few at a time. A task that waits is an entry in a queue,
    not a trio task."""

    def __init__(self, at_once: int, metrics: Metrics) -> None:
        self._at_once, self._metrics = at_once, metrics
        self._running = 0
        self._queue: deque[tuple[TaskId, Work]] = deque()
        self._known: set[TaskId] = set()
        """The tasks that wait or are being worked on."""

    def add(self, nursery: trio.Nursery, task_id: TaskId, work: Work) -> None:
        """Runs `work` for the task, unless such work waits or runs already."""
        if task_id in self._known:
            return
        self._known.add(task_id)
        self._queue.append((task_id, work))
        if self._running < self._at_once:
            self._running += 1
            nursery.start_soon(self._run)

    async def _run(self) -> None:
        try:
            while self._queue:
                task_id, work = self._queue.popleft()
                try:
                    with log_errors(self._metrics, "the repair of an announcement"):
                        await self._try(work)
                finally:
                    self._known.discard(task_id)
        finally:
            self._running -= 1

    async def _try(self, work: Work) -> None:
        try:
            await work()
        except (GossipcacheError, OSError):
            self._metrics.count("announcement_repairs_failed")
