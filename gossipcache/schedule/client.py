"""The peer side of scheduling: announcements, holder lookups and download sessions."""

from collections.abc import (
    AsyncIterator,
    Callable,
    Collection,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager, suppress
from dataclasses import KW_ONLY, dataclass
from functools import partial
from itertools import filterfalse

import trio

from gossipcache.errors import EntryNotFound, GossipcacheError, NodeUnreachable, TimedOut
from gossipcache.model.ids import BlobId, NodeId, TaskId
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.schedule import (
    MIN_COPIES_LIMIT,
    AllHoldersRequest,
    AnnounceBatch,
    AnnouncedTask,
    AnnounceResponse,
    AssignParents,
    CopiesRequest,
    CopiesResponse,
    HeartbeatResponse,
    HolderEntry,
    HoldersRequest,
    HoldersResponse,
    PieceNeed,
    SampleKind,
    SampleTasksRequest,
    SampleTasksResponse,
    SessionResponse,
)
from gossipcache.protocol.signing import Identity
from gossipcache.protocol.swarm import NO_CROSS_ZONE_PLAN, CrossZonePlan, ParentSource, PieceReport
from gossipcache.schedule.announcer import (
    Announcer,
    AnnouncerEffect,
    ReportChanged,
    ReportUnknown,
    SendToReplica,
)
from gossipcache.schedule.session import SendSessionRequest, SessionState
from gossipcache.schedule.signing import sign_announcement
from gossipcache.schedule.swarm_state import RingView
from gossipcache.system.concurrency import (
    BackgroundTasks,
    Notifier,
    Wakeup,
    log_errors,
    run_and_log_errors,
    shorten_deadline,
    supervise,
)
from gossipcache.system.decision_log import DecisionLog
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics

REQUEST_TIMEOUT_S = 15.0
"""Long, because sending a batch again would only add to the backlog of a slow replica."""
LEAVE_TIMEOUT_S = 2.0
SLOW_REPLICA_WAIT_S = 0.3
"""How long a lookup waits for the remaining replicas after the first response."""
SLOW_REPLICA_FLUSH_WAIT_S = 0.1
"""How long a flush waits for the remaining replicas once one has accepted the announcement."""
SLOW_REPLICA_QUORUM_WAIT_S = 0.05
"""How long a lookup keeps waiting once a majority has responded and every piece has a holder."""
MAX_REPLICAS_PER_LOOKUP = 9
QUERY_BATCH_SIZE = 256
"""Bounds how long one request blocks a replica, which decodes the record of each task."""


@dataclass(frozen=True, slots=True)
class HolderLookup:
    """The holders of a task, merged from all replicas that responded."""

    online: tuple[HolderEntry, ...]
    """Live holders, complete ones first."""
    has_all_pieces: bool
    offline: tuple[NodeId, ...] = ()
    """Holders that the replicas reported but that this node considers dead."""

    @property
    def complete(self) -> list[NodeId]:
        """The live holders that have all pieces."""
        return [holder.node_id for holder in self.online if holder.complete]


@dataclass
class SchedulerClient:
    """A node's client for the schedulers.

    It announces local tasks, looks up holders, and runs the sessions of downloads.

    Attributes:
        on_changed: Called with local tasks whose record is newer than the announced version.
        on_unknown: Called with local tasks that are announced as current, but whose record is
            missing or older on a replica.

    Both callbacks are repeated until the cause is gone.
    """

    env: Env
    identity: Identity
    cluster_id: bytes
    transport: RpcTransport
    metrics: Metrics
    decisions: DecisionLog
    _: KW_ONLY
    ring: Callable[[], RingView]
    is_alive: Callable[[NodeId], bool]
    on_changed: Callable[[Sequence[TaskId]], None]
    on_unknown: Callable[[Sequence[TaskId]], None]

    def __post_init__(self) -> None:
        self._announcer = Announcer(self._get_replicas, self.is_alive, self.env.rng)
        self._wakeup = Wakeup()
        self._request_finished = Notifier()
        self._sessions: dict[int, SchedulerSession] = {}
        self._last_session_id = 0
        self._ring_digest: bytes | None = None
        self._background = BackgroundTasks(self.metrics)
        self.transport.register_handler(AssignParents, self._on_assign_parents)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Send announcements and heartbeats, and run sessions, until cancelled."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._background.run)
            task_status.started()
            await supervise(self.metrics, "announce loop", partial(self._announce_loop, nursery))

    async def _announce_loop(self, nursery: trio.Nursery) -> None:
        while True:
            now = trio.current_time()
            self._apply_effects(nursery, self._announcer.handle_timeout(now))
            await self._wakeup.wait_until(self._announcer.next_timeout())

    def announce(self, entry: AnnouncedTask) -> None:
        """Announce in the background what this node holds of a task."""
        self._announcer.announce(entry, trio.current_time())
        self._wakeup.notify()

    def expedite(self, task_ids: Iterable[TaskId]) -> None:
        """Announce tasks without the delay that collects a batch, because somebody waits."""
        self._announcer.expedite(task_ids)
        self._wakeup.notify()

    def withdraw(self, task_id: TaskId) -> None:
        """Announce in the background that this node no longer holds a task."""
        self._announcer.withdraw(task_id)
        self._wakeup.notify()

    def on_ring_change(self) -> None:
        """Update announcements and sessions after a change of ring or membership."""
        digest = self.ring().digest
        if digest != self._ring_digest:
            self._ring_digest = digest
            self._announcer.on_ring_changed(trio.current_time())
        else:
            self._announcer.on_members_changed(trio.current_time())
        self._wakeup.notify()
        for session in self._sessions.values():
            session.on_ring_changed()

    def is_confirmed(self, task_id: TaskId) -> bool:
        """Return whether a replica that has the task's record has recently confirmed our version.

        Otherwise the task may have been replaced or deleted.
        """
        return self._announcer.is_recently_acknowledged(task_id, trio.current_time())

    async def flush_all(self, task_ids: Collection[TaskId], timeout_s: float) -> frozenset[TaskId]:
        """Wait until each task's announcement or withdrawal has reached its replicas.

        Once one replica has accepted it, unreachable replicas are skipped and slow ones get only a
        short grace period. Returns the tasks that no replica accepted in time.
        """
        announcer = self._announcer
        pending = list(dict.fromkeys(task_ids))
        self.expedite(pending)
        timeout_s = self.transport.round_trips.extend(timeout_s, *announcer.list_replicas())
        with trio.move_on_after(timeout_s) as scope:
            while True:
                pending = list(filterfalse(announcer.is_update_delivered, pending))
                if not pending:
                    break
                if all(announcer.is_announced(task_id) for task_id in pending):
                    shorten_deadline(scope, SLOW_REPLICA_FLUSH_WAIT_S)
                await self._request_finished.wait()
        return frozenset(task_id for task_id in pending if not announcer.is_announced(task_id))

    async def find_holders(
        self, task_id: TaskId, timeout_s: float, blob_id: BlobId | None = None
    ) -> HolderLookup:
        """Query the task's replicas for the holders of a blob, by default the current one.

        The timeout applies to each request. Raises `NodeUnreachable` if no replica responds.
        """
        request = HoldersRequest(task_id=task_id, blob_id=blob_id)
        replicas = [replica for replica in self._get_replicas(task_id) if self.is_alive(replica)]
        found: dict[NodeId, HolderEntry] = {}
        queried: dict[NodeId, None] = {}
        response_count = 0
        covered = False

        async def query_replica(replica: NodeId) -> None:
            nonlocal response_count, covered
            try:
                response = await self.transport.request(
                    replica, request, HoldersResponse, timeout_s
                )
            except GossipcacheError:
                return
            query_all(response.replicas)
            if response.replicas:
                return
            response_count += 1
            covered |= response.covered
            _merge_holders(found, response)
            has_quorum = covered and response_count > len(replicas) // 2
            wait_s = SLOW_REPLICA_QUORUM_WAIT_S if has_quorum else SLOW_REPLICA_WAIT_S
            shorten_deadline(nursery.cancel_scope, wait_s)

        def query_all(nodes: Iterable[NodeId]) -> None:
            for node in nodes:
                if node not in queried and len(queried) < MAX_REPLICAS_PER_LOOKUP:
                    queried[node] = None
                    nursery.start_soon(query_replica, node)

        async with trio.open_nursery() as nursery:
            query_all(replicas)
        if replicas and not response_count:
            raise NodeUnreachable("cannot locate the file: no scheduler responded")
        offline = tuple(filterfalse(self.is_alive, found))
        alive = [info for info in found.values() if self.is_alive(info.node_id)]
        alive.sort(key=lambda info: (not info.complete, -info.pieces))
        return HolderLookup(tuple(alive), covered, offline)

    async def find_copies(
        self, task_ids: Iterable[TaskId], *, only_counted: bool = False
    ) -> dict[TaskId, list[NodeId]]:
        """Return the nodes that have a copy of each task, sorted by ID.

        Long lists are truncated, but keep the publisher. Tasks for which no replica responded are
        omitted. For `only_counted`, see `CopiesRequest`.
        """
        rows = await self._query_in_batches(
            task_ids, lambda batch: CopiesRequest(task_ids=batch, only_counted=only_counted)
        )
        return {task_id: self._merge_copies(rows[task_id]) for task_id in rows}

    async def find_all_holders(self, task_ids: Iterable[TaskId]) -> dict[TaskId, list[NodeId]]:
        """Return the nodes that have pieces of each task, online or not, sorted by ID.

        A task is omitted unless all its live replicas respond. One that has restarted no longer
        knows the offline holders, and an older one, which may know them, refuses the request.
        """
        rows = await self._query_in_batches(
            task_ids, lambda batch: AllHoldersRequest(task_ids=batch)
        )
        return {
            task_id: sorted(set().union(*found))
            for task_id, found in rows.items()
            if len(found) >= sum(map(self.is_alive, self._get_replicas(task_id)))
        }

    async def _query_in_batches(
        self,
        task_ids: Iterable[TaskId],
        build_request: Callable[[tuple[TaskId, ...]], CopiesRequest | AllHoldersRequest],
    ) -> dict[TaskId, list[tuple[NodeId, ...]]]:
        """Return each task's row from every replica that has sent one.

        All live replicas are queried concurrently, one batch at a time, until each is done or
        fails.
        """
        replicas = {task_id: self._get_replicas(task_id) for task_id in task_ids}
        rows: dict[TaskId, list[tuple[NodeId, ...]]] = {}
        without_quorum = set(replicas)

        def add_row(task_id: TaskId, row: tuple[NodeId, ...]) -> None:
            rows.setdefault(task_id, []).append(row)
            if any(rows[task_id]) and len(rows[task_id]) > len(replicas[task_id]) // 2:
                without_quorum.discard(task_id)

        async def query_replica(replica: NodeId, remaining: list[TaskId]) -> None:
            while remaining:
                batch = tuple(remaining[:QUERY_BATCH_SIZE])
                try:
                    response = await self.transport.request(
                        replica, build_request(batch), CopiesResponse, RPC_TIMEOUT_S
                    )
                except GossipcacheError:
                    return
                if not response.copies:
                    return
                # A response covers as many of the leading tasks as fit in it.
                for task_id, row in zip(batch, response.copies, strict=False):
                    if row is not None:
                        add_row(task_id, row)
                del remaining[: len(response.copies)]
                if len(rows) == len(replicas):
                    wait_s = SLOW_REPLICA_WAIT_S if without_quorum else SLOW_REPLICA_QUORUM_WAIT_S
                    shorten_deadline(nursery.cancel_scope, wait_s)

        async with trio.open_nursery() as nursery:
            for replica, assigned in self._group_by_live_replica(replicas).items():
                nursery.start_soon(query_replica, replica, assigned)
        return {task_id: rows[task_id] for task_id in replicas if task_id in rows}

    def _group_by_live_replica(
        self, replicas: Mapping[TaskId, Sequence[NodeId]]
    ) -> dict[NodeId, list[TaskId]]:
        groups: dict[NodeId, list[TaskId]] = {}
        for task_id, nodes in replicas.items():
            for replica in filter(self.is_alive, nodes):
                groups.setdefault(replica, []).append(task_id)
        return groups

    def _merge_copies(self, rows: Sequence[tuple[NodeId, ...]]) -> list[NodeId]:
        # The head of each row goes first, because it may be the publisher.
        ranked = [row[0] for row in rows if row] + sorted(node for row in rows for node in row)
        alive = [node for node in dict.fromkeys(ranked) if self.is_alive(node)]
        return sorted(alive[: max(MIN_COPIES_LIMIT, *map(len, rows))])

    async def sample_tasks(self, kind: SampleKind) -> tuple[list[TaskId], int]:
        """Return a random sample of our tasks of one kind, and their total.

        Tasks are "spare" if they have spare copies or their record has changed. They are
        "under_replicated" if this node should repair them. Only the latter have a total.
        """
        request = SampleTasksRequest(kind=kind)
        sampled: list[TaskId] = []
        totals: list[int] = []

        async def query_replica(replica: NodeId) -> None:
            with suppress(GossipcacheError):
                response = await self.transport.request(
                    replica, request, SampleTasksResponse, RPC_TIMEOUT_S
                )
                sampled.extend(response.task_ids)
                totals.append(response.total)
                shorten_deadline(nursery.cancel_scope, SLOW_REPLICA_WAIT_S)

        async with trio.open_nursery() as nursery:
            for replica in filter(self.is_alive, self._announcer.list_replicas()):
                nursery.start_soon(query_replica, replica)
        return list(filter(self._announcer.is_held, dict.fromkeys(sampled))), sum(totals)

    @asynccontextmanager
    async def open_session(
        self, manifest: SignedManifest, have: Collection[int]
    ) -> AsyncIterator[ParentSource]:
        """Open a scheduler session for a download that already has the pieces in `have`."""
        self._last_session_id = session_id = max(
            self._last_session_id + 1, int(self.env.wall_time() * 1e6)
        )
        state = SessionState(
            manifest,
            have,
            session_id=session_id,
            replicas_of=self._get_replicas,
            is_alive=self.is_alive,
            rng=self.env.rng,
        )
        session = SchedulerSession(self.transport, self.decisions, manifest.manifest.cid, state)
        scope = trio.CancelScope()
        self._background.start_soon("a session", _run_session, self.metrics, session, scope)
        self._sessions[session_id] = session
        try:
            yield session
        finally:
            del self._sessions[session_id]
            scope.cancel()

    def _get_replicas(self, task_id: TaskId) -> tuple[NodeId, ...]:
        return self.ring().replicas(task_id)

    async def _on_assign_parents(self, peer: Peer, message: AssignParents) -> None:
        session = self._sessions.get(message.session)
        if session is not None and session.task_id == message.task_id:
            session.on_assignment(message, peer.node_id)

    def _apply_effects(self, nursery: trio.Nursery, effects: list[AnnouncerEffect]) -> None:
        for effect in effects:
            match effect:
                case SendToReplica():
                    nursery.start_soon(self._send_and_handle_response, nursery, effect)
                case ReportUnknown(task_ids):
                    self.on_unknown(task_ids)
                case ReportChanged(task_ids):
                    self.on_changed(task_ids)

    async def _send_and_handle_response(self, nursery: trio.Nursery, sent: SendToReplica) -> None:
        with log_errors(self.metrics, "announcement"), suppress(GossipcacheError):
            response = await self._send_request(sent)
            self._apply_effects(
                nursery, self._announcer.on_response(sent, response, trio.current_time())
            )
        # This is a no-op after a response. After an error, it unblocks the replica's queue.
        self._announcer.on_failure(sent, trio.current_time())
        self._wakeup.notify()
        self._request_finished.notify_all()

    async def _send_request(self, sent: SendToReplica) -> AnnounceResponse | HeartbeatResponse:
        replica, message = sent.replica, sent.message
        if not isinstance(message, AnnounceBatch):
            return await self.transport.request(
                replica, message, HeartbeatResponse, REQUEST_TIMEOUT_S
            )
        request = sign_announcement(
            message, self.identity, cluster_id=self.cluster_id, replica=replica
        )
        return await self.transport.request(replica, request, AnnounceResponse, REQUEST_TIMEOUT_S)


def _merge_holders(found: dict[NodeId, HolderEntry], response: HoldersResponse) -> None:
    """Add a replica's holders to `found`. If replicas disagree, the most progress counts."""
    for entry in response.holders:
        known = found.get(entry.node_id)
        if known is None or (known.complete, known.pieces) < (entry.complete, entry.pieces):
            found[entry.node_id] = entry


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
        self, transport: RpcTransport, decisions: DecisionLog, cid: str, state: SessionState
    ) -> None:
        self._transport = transport
        self._cid = cid
        self._log_event = partial(decisions.log_event, name=cid)
        self._state = state
        self.task_id = state.task_id
        self._wakeup = Wakeup()
        self._last_returned: tuple[tuple[NodeId, ...] | None, CrossZonePlan] = (
            None,
            NO_CROSS_ZONE_PLAN,
        )
        self._assignment_changed = Notifier()

    async def next_parents(self) -> tuple[NodeId, ...]:
        while self._assignment == self._last_returned and not self._state.is_deleted:
            await self._assignment_changed.wait()
        if self._state.is_deleted:
            raise EntryNotFound(f"{self._cid!r} was deleted", "import it again to restore it")
        self._last_returned = self._assignment
        return self._state.parents or ()

    @property
    def cross_zone_plan(self) -> CrossZonePlan:
        return self._state.cross_zone_plan

    def report_pieces(self, have: Collection[int], reports: tuple[PieceReport, ...]) -> None:
        self._state.report_pieces(have, reports)
        self._wakeup.notify()

    def report_need(self, need: PieceNeed) -> None:
        self._state.report_need(need)
        self._wakeup.notify()

    def report_failure(self, parent: NodeId) -> None:
        self._state.report_failure(parent)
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
        while not self._state.is_deleted:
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
        with suppress(GossipcacheError):  # The replica drops the session when it times out.
            await self._transport.notify(*notification)

    async def _send_request(self, request: SendSessionRequest) -> None:
        log_event = partial(self._log_event, scheduler=(request.replica,))
        if request.chosen_as is not None:
            log_event("scheduler chosen", reason=request.chosen_as)
        try:
            response = await self._transport.request(
                request.replica,
                request.message,
                SessionResponse,
                request.timeout_s,
            )
        except GossipcacheError as error:
            log_event("scheduler failed", reason=error.code)
            self._state.on_request_failed(trio.current_time())
        else:
            if response.status != "assigned":
                log_event("scheduler refused", reason=response.status)
            self._state.on_response(response, trio.current_time())
        self._notify_waiters()

    @property
    def _assignment(self) -> tuple[tuple[NodeId, ...] | None, CrossZonePlan]:
        return self._state.parents, self._state.cross_zone_plan

    def _notify_waiters(self) -> None:
        """Wake callers of `next_parents` if the assignment changed or the task was deleted."""
        if self._assignment != self._last_returned or self._state.is_deleted:
            self._assignment_changed.notify_all()
        if self._state.is_deleted:
            self._wakeup.notify()


async def _run_session(
    metrics: Metrics, session: SchedulerSession, scope: trio.CancelScope
) -> None:
    with scope:
        await supervise(metrics, "download session", session.run)
    with trio.move_on_after(LEAVE_TIMEOUT_S):
        await run_and_log_errors(metrics, "leaving a download session", session.leave)
