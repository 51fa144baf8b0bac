"""The scheduler's RPC handlers and timer loop."""

from collections import deque
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice

import trio

from gossipcache.errors import GossipcacheError, IntegrityError
from gossipcache.model.ids import BlobId, NodeId, TaskId
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.protocol.messages.diagnostics import (
    MAX_SAMPLED_NAMES,
    MAX_SHORT_SHARDS,
    ListTransfersRequest,
    ListTransfersResponse,
    MissingCopies,
    NameSample,
    ShortShardsRequest,
    ShortShardsResponse,
)
from gossipcache.protocol.messages.records import TaskName
from gossipcache.protocol.messages.schedule import (
    AnnounceRequest,
    AnnounceResponse,
    CopiesRequest,
    CopiesResponse,
    HeartbeatRequest,
    HeartbeatResponse,
    HoldersRequest,
    HoldersResponse,
    LeaveTask,
    RegisterPeerRequest,
    ReportPiecesRequest,
    SampleTasksRequest,
    SampleTasksResponse,
    SessionResponse,
)
from gossipcache.protocol.messages.transfer import MAX_SUGGESTED_HOLDERS
from gossipcache.schedule.scheduler import PushAssignment, Scheduler
from gossipcache.schedule.shortages import Shortage
from gossipcache.schedule.signing import verify_announcement
from gossipcache.schedule.swarm_state import ClusterState
from gossipcache.system.concurrency import Wakeup, run_and_log_errors, supervise
from gossipcache.system.decision_log import DecisionLog
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics


@dataclass
class SchedulerServer:
    """The service that runs a `Scheduler` on nodes with the scheduler role."""

    env: Env
    me: NodeId
    cluster_id: bytes
    transport: RpcTransport
    metrics: Metrics
    decisions: DecisionLog
    cluster: ClusterState

    def __post_init__(self) -> None:
        self._scheduler = Scheduler(self.me, self.cluster, self.env.rng)
        self._outbox: deque[PushAssignment] = deque()
        self._wakeup = Wakeup()
        self._ring_digest = b""
        self.transport.register_handler(AnnounceRequest, self._on_announce)
        self.transport.register_handler(HeartbeatRequest, self._on_heartbeat)
        self.transport.register_handler(HoldersRequest, self._on_holders_request)
        self.transport.register_handler(CopiesRequest, self._on_copies_request)
        self.transport.register_handler(SampleTasksRequest, self._on_sample_request)
        self.transport.register_handler(RegisterPeerRequest, self._on_register)
        self.transport.register_handler(ReportPiecesRequest, self._on_report)
        self.transport.register_handler(LeaveTask, self._on_leave)
        self.transport.register_handler(ListTransfersRequest, self._on_list_transfers)
        self.transport.register_handler(ShortShardsRequest, self._on_short_shards)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Reassign parents, expire holders and push assignments until cancelled."""
        async with trio.open_nursery() as nursery:
            task_status.started()
            await supervise(self.metrics, "scheduler loop", partial(self._schedule_loop, nursery))

    async def _schedule_loop(self, nursery: trio.Nursery) -> None:
        while True:
            self._outbox += self._scheduler.handle_timeout(trio.current_time())
            self._scheduler.holders.shortages.drop_expired(self.env.wall_time())
            self._log_decisions()
            while self._outbox:
                push = self._outbox.popleft()
                nursery.start_soon(
                    run_and_log_errors,
                    self.metrics,
                    "assignment push",
                    self._send_assignment,
                    push,
                )
            await self._wakeup.wait_until(self._scheduler.next_timeout())

    def _log_decisions(self) -> None:
        # Every handler that can lead to a decision wakes the loop, so none waits for long.
        for event, child, parents, reason in self._scheduler.decisions:
            signed = self.cluster.get_manifest(child.task_id)
            name = signed.manifest.cid if signed else ""
            self.decisions.log_event(
                event, name=name, child=(child.node_id,), parents=parents, reason=reason
            )
        self._scheduler.decisions.clear()

    def reset(self) -> None:
        """Drop all holders and sessions. They register again, as they do after a restart."""
        self._scheduler = Scheduler(self.me, self.cluster, self.env.rng)

    def on_member_down(self, node_id: NodeId) -> None:
        """Remove a member that died or left, and reassign its children."""
        self._outbox += self._scheduler.on_member_down(node_id, trio.current_time())
        self._wakeup.notify()

    def on_record_changed(self, task_id: TaskId) -> None:
        """Notify the holders and children of a task whose record was written."""
        shortages = self._scheduler.holders.shortages
        review_at = shortages.next_timeout()
        effects = self._scheduler.on_record_changed(task_id)
        if effects or shortages.next_timeout() < review_at:
            self._outbox += effects
            self._wakeup.notify()

    def on_members_changed(self, ring_digest: bytes) -> None:
        """Review the tasks that lack copies, if the ring is another one."""
        if ring_digest != self._ring_digest:
            self._ring_digest = ring_digest
            self._scheduler.holders.shortages.on_ring_changed(trio.current_time())
            self._wakeup.notify()

    def report_missing_copies(self, directories: Mapping[TaskId, Shortage]) -> MissingCopies:
        """Return the names that lack copies, and that no other scheduler reports.

        `directories` has what the shards of the spread directories among our names lack.
        """
        shortages = self._scheduler.holders.shortages
        shortages.drop_expired(self.env.wall_time())
        no_copy, too_few = shortages.get_tasks("no_copy"), shortages.get_tasks("too_few")
        # A directory counts once, with the worse of what its head and its shards lack.
        lost: dict[TaskId, None] = {}
        short: list[TaskId] = []
        for task_id, shortage in directories.items():
            if task_id in no_copy:
                continue
            if shortage == "no_copy":
                lost[task_id] = None
            elif task_id not in too_few:
                short.append(task_id)
        if lost:
            too_few = [task_id for task_id in too_few if task_id not in lost]
        return MissingCopies(
            without_copy=self._sample_names(lost, no_copy),
            too_few=self._sample_names(short, too_few),
            is_announcing=shortages.has_backlog(trio.current_time()),
        )

    def _sample_names(self, *groups: Collection[TaskId]) -> NameSample:
        found = map(self.cluster.get_manifest, islice(chain(*groups), MAX_SAMPLED_NAMES))
        names = (TaskName(item.manifest.cid, item.manifest.tag) for item in found if item)
        return NameSample(sum(map(len, groups)), tuple(names))

    def is_short_of_copies(self, task_id: TaskId) -> bool:
        return self._scheduler.holders.shortages.is_filed(task_id)

    def list_online_holders(self, task_id: TaskId) -> list[NodeId] | None:
        """Return the live nodes that have pieces of the task, or None if we are not its replica."""
        found = self._scheduler.find_holders(task_id)
        if found.replicas:  # Only a scheduler that is not a replica refers to the others.
            return None
        return [holder.node_id for holder in found.holders]

    def list_offline_holders(self, task_id: TaskId) -> tuple[NodeId, ...]:
        """Return the nodes that had a complete copy of the task when they went offline."""
        return self._scheduler.holders.list_offline_holders(task_id)

    def list_copies(self, task_id: TaskId, blob_id: BlobId, piece_count: int) -> list[NodeId]:
        """Return the live nodes that have announced the blob as complete and current."""
        return self._scheduler.holders.list_copies(task_id, blob_id, piece_count)

    def sample_holders(self, task_id: TaskId, requester: NodeId) -> tuple[NodeId, ...]:
        """Return a random sample of complete holders, preferring the requester's zone.

        The result excludes the requester, and is empty if this node is not a replica of the task.
        """
        complete = [
            node for node in self._scheduler.list_complete_holders(task_id) if node != requester
        ]
        self.env.rng.shuffle(complete)
        zone = self.cluster.zone_of(requester)
        complete.sort(key=lambda node: self.cluster.zone_of(node) != zone)
        return tuple(complete[:MAX_SUGGESTED_HOLDERS])

    async def _send_assignment(self, push: PushAssignment) -> None:
        with trio.move_on_after(RPC_TIMEOUT_S), suppress(GossipcacheError):
            await self.transport.notify(push.child_id, push.message)

    async def _on_announce(self, peer: Peer, message: AnnounceRequest) -> AnnounceResponse:
        try:
            batch = verify_announcement(
                message, peer.node_id, cluster_id=self.cluster_id, replica=self.me
            )
        except IntegrityError:
            self.metrics.announcement_invalid_signatures.inc()
            raise
        self._wakeup.notify()
        return self._scheduler.on_announce(batch, peer.node_id, trio.current_time())

    async def _on_heartbeat(self, peer: Peer, message: HeartbeatRequest) -> HeartbeatResponse:
        self._wakeup.notify()
        return self._scheduler.holders.on_heartbeat(message, peer.node_id, trio.current_time())

    async def _on_holders_request(self, peer: Peer, message: HoldersRequest) -> HoldersResponse:
        return self._scheduler.find_holders(message.task_id, message.blob_id)

    async def _on_copies_request(self, peer: Peer, message: CopiesRequest) -> CopiesResponse:
        return self._scheduler.find_copies(message)

    async def _on_sample_request(
        self, peer: Peer, message: SampleTasksRequest
    ) -> SampleTasksResponse:
        return self._scheduler.sample_tasks(message, peer.node_id, trio.current_time())

    async def _on_register(self, peer: Peer, message: RegisterPeerRequest) -> SessionResponse:
        self._wakeup.notify()
        return self._scheduler.on_register(message, peer.node_id, trio.current_time())

    async def _on_report(self, peer: Peer, message: ReportPiecesRequest) -> SessionResponse:
        self._wakeup.notify()
        return self._scheduler.on_report(message, peer.node_id, trio.current_time())

    async def _on_leave(self, peer: Peer, message: LeaveTask) -> None:
        self._wakeup.notify()
        self._scheduler.on_leave(message, peer.node_id, trio.current_time())

    async def _on_short_shards(
        self, peer: Peer, message: ShortShardsRequest
    ) -> ShortShardsResponse:
        shortages = self._scheduler.holders.shortages
        has_copy = dict.fromkeys(shortages.get_tasks("shard_no_copy"), False)
        has_copy |= dict.fromkeys(shortages.get_tasks("shard_too_few"), True)
        after = message.after or b""
        task_ids = sorted(task_id for task_id in has_copy if task_id > after)
        page = tuple((task_id, has_copy[task_id]) for task_id in task_ids[:MAX_SHORT_SHARDS])
        return ShortShardsResponse(shards=page, has_more=len(page) < len(task_ids))

    async def _on_list_transfers(
        self, peer: Peer, message: ListTransfersRequest
    ) -> ListTransfersResponse:
        return ListTransfersResponse(transfers=self._scheduler.list_transfers())
