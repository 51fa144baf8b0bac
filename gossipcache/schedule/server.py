"""Shell, replica side: the scheduler where nodes announce what they hold and register downloads."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

import trio

from gossipcache.errors import GossipcacheError, IntegrityError
from gossipcache.model.config import ScheduleConfig
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.net.interface import Links, Peer
from gossipcache.protocol.messages.diagnostics import ListTransfersRequest, ListTransfersResponse
from gossipcache.protocol.messages.schedule import (
    AnnounceRequest,
    AnnounceResponse,
    EvictRequest,
    EvictResponse,
    HeartbeatRequest,
    HeartbeatResponse,
    HoldersRequest,
    HoldersResponse,
    LeaveTask,
    RegisterPeerRequest,
    ReportPiecesRequest,
    SessionResponse,
)
from gossipcache.protocol.messages.transfer import MAX_SUGGESTED_HOLDERS
from gossipcache.schedule.scheduler import Push, Scheduler
from gossipcache.schedule.signing import verify_announcement
from gossipcache.schedule.swarm_state import RecordView, RingView, View
from gossipcache.system.concurrency import Wakeup, run_and_log_errors, supervise
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics

PUSH_TIMEOUT_S = 2.0


class SchedulerService:
    """The replica side, for nodes with the scheduler role.

    `record_of` returns what this node's replica has of a task.
    """

    def __init__(
        self,
        env: Env,
        config: ScheduleConfig,
        me: NodeId,
        cluster_id: bytes,
        links: Links,
        metrics: Metrics,
        *,
        record_of: Callable[[TaskId], RecordView | None],
        ring: Callable[[], RingView],
        is_alive: Callable[[NodeId], bool],
        zone_of: Callable[[NodeId], str] = lambda _node: "",
    ) -> None:
        self._zone_of = zone_of
        self._env = env
        self._me = me
        self._cluster_id = cluster_id
        self._links = links
        self._metrics = metrics
        view = View(record_of, lambda task_id: ring().replicas(task_id), is_alive, zone_of)
        self._core = Scheduler(config, me, view, env.rng)
        self._outbox: deque[Push] = deque()
        self._alarm = Wakeup()
        links.handle(AnnounceRequest, self._on_announce)
        links.handle(HeartbeatRequest, self._on_heartbeat)
        links.handle(HoldersRequest, self._on_ask_holders)
        links.handle(EvictRequest, self._on_ask_release)
        links.handle(RegisterPeerRequest, self._on_register)
        links.handle(ReportPiecesRequest, self._on_report)
        links.handle(LeaveTask, self._on_leave)
        links.handle(ListTransfersRequest, self._on_list)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Reviews children, removes what has expired, and pushes assignments until cancelled."""
        async with trio.open_nursery() as nursery:
            task_status.started()
            await supervise(self._metrics, "scheduling", partial(self._schedule, nursery))

    async def _schedule(self, nursery: trio.Nursery) -> None:
        while True:
            self._outbox += self._core.handle_timeout(trio.current_time())
            while self._outbox:
                push = self._outbox.popleft()
                nursery.start_soon(
                    run_and_log_errors, self._metrics, "an assignment", self._push, push
                )
            await self._alarm.wait_until(self._core.next_timeout())

    def member_down(self, node_id: NodeId) -> None:
        """The node died or left. It is no longer assigned as a parent."""
        self._outbox += self._core.member_down(node_id, trio.current_time())
        self._alarm.notify()

    def generation_over(self, task_id: TaskId) -> None:
        """The record of the task has a tombstone or a later manifest. Children and holders are
        told."""
        self._outbox += self._core.generation_over(task_id)
        self._alarm.notify()

    def lost_holders(self, task_id: TaskId) -> tuple[NodeId, ...]:
        """The nodes that had a complete copy of the task when they went offline."""
        return self._core.lost_holders(task_id)

    def copies(self, task_id: TaskId, manifest_name: bytes) -> list[NodeId]:
        """The alive nodes that announced all pieces of this manifest to this node."""
        return self._core.copies(task_id, manifest_name)

    def name_holders(self, task_id: TaskId, asker: NodeId) -> tuple[NodeId, ...]:
        """Some other nodes with all pieces of the task, at random, the asker's zone first. None if
        this node has no record of the task."""
        complete = [node for node in self._core.complete_holders(task_id) if node != asker]
        self._env.rng.shuffle(complete)
        zone = self._zone_of(asker)
        complete.sort(key=lambda node: self._zone_of(node) != zone)
        return tuple(complete[:MAX_SUGGESTED_HOLDERS])

    async def _push(self, push: Push) -> None:
        with trio.move_on_after(PUSH_TIMEOUT_S):
            try:
                await self._links.notify(push.to, push.message)
            except GossipcacheError:
                self._metrics.count("assignments_undelivered")

    async def _on_announce(self, peer: Peer, message: AnnounceRequest) -> AnnounceResponse:
        try:
            batch = verify_announcement(
                message, peer.node_id, cluster_id=self._cluster_id, replica=self._me
            )
        except IntegrityError:
            self._metrics.count("announcements_forged")
            raise
        self._alarm.notify()
        return self._core.announce(batch, peer.node_id, trio.current_time())

    async def _on_heartbeat(self, peer: Peer, message: HeartbeatRequest) -> HeartbeatResponse:
        self._alarm.notify()
        return self._core.heartbeat(message, peer.node_id, trio.current_time())

    async def _on_ask_holders(self, peer: Peer, message: HoldersRequest) -> HoldersResponse:
        return self._core.holders(TaskId(message.task_id))

    async def _on_ask_release(self, peer: Peer, message: EvictRequest) -> EvictResponse:
        now = trio.current_time()
        granted = self._core.release(message, peer.node_id, now)
        return EvictResponse(granted=granted)

    async def _on_register(self, peer: Peer, message: RegisterPeerRequest) -> SessionResponse:
        self._alarm.notify()
        return self._core.register(message, peer.node_id, trio.current_time())

    async def _on_report(self, peer: Peer, message: ReportPiecesRequest) -> SessionResponse:
        self._alarm.notify()
        return self._core.report(message, peer.node_id, trio.current_time())

    async def _on_leave(self, peer: Peer, message: LeaveTask) -> None:
        self._alarm.notify()
        self._core.leave(message, peer.node_id, trio.current_time())

    async def _on_list(self, peer: Peer, message: ListTransfersRequest) -> ListTransfersResponse:
        return ListTransfersResponse(transfers=self._core.transfers())
