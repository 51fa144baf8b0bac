"""What all verbs of a node share: its services, the progress of a verb, rights and errors."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from math import inf
from typing import TypeVar
from weakref import WeakValueDictionary

import trio

from gossipcache.auth.trust import ClusterIdentity
from gossipcache.dht.membership.service import MembershipService
from gossipcache.dht.records.client import RecordClient
from gossipcache.errors import (
    GossipcacheError,
    Interrupted,
    NotPermitted,
    TaskNotFound,
    normalize_error,
)
from gossipcache.model.config import NodeConfig
from gossipcache.model.ids import NodeId, TaskId, derive_task_id
from gossipcache.model.results import DownloadSource, FailedExport, Progress, ProgressCallback
from gossipcache.net.interface import RpcTransport
from gossipcache.node.cluster.policy_sync import PolicyService
from gossipcache.protocol.codec import Message
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.signing import Identity
from gossipcache.requests import TaskQuery
from gossipcache.schedule.client import SchedulerClient
from gossipcache.system.concurrency import run_with_background
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics
from gossipcache.system.rate_limit import TokenBucket
from gossipcache.transfer.download.manager import DownloadManager
from gossipcache.transfer.files.tar import VirtualTar
from gossipcache.transfer.limits import TransferLimits
from gossipcache.transfer.store.index import StoredTask
from gossipcache.transfer.store.store import Store

MAX_FAILED_EXPORTS = 1000
"""The node remembers the last failures of so many tasks."""
MAX_NAMES_IN_MESSAGE = 10
"""A message names so many tasks."""
CALLBACKS_PER_S = 1.0
CALLBACK_BURST = 20.0
REPORT_INTERVAL_S = 0.25
MIN_REPORTED_STALL_S = 2.0
"""Shorter waits are not shown."""
R = TypeVar("R")
M = TypeVar("M", bound=Message)


@dataclass
class EvictionBackoff:
    """Keeps commands from rescanning a store in which nothing could be evicted for `min_free`."""

    retry_at: float = -inf
    """Monotonic time, in seconds."""


@dataclass(frozen=True)
class NodeContext:
    """Everything that a verb needs. `Node` owns and runs it."""

    env: Env
    config: NodeConfig
    identity: Identity
    cluster: ClusterIdentity
    metrics: Metrics
    transport: RpcTransport
    membership: MembershipService
    policy: PolicyService
    records: RecordClient
    announcer: SchedulerClient
    store: Store
    downloads: DownloadManager
    limits: TransferLimits
    batch_lock: trio.Lock = field(default_factory=trio.Lock)
    """Held while a round of small files is read or written. Two rounds at once would be slower,
    since they would compete for the interpreter's lock."""
    drain_lock: trio.Lock = field(default_factory=trio.Lock)
    """Held while this node is drained, and from then on."""
    eviction_backoff: EvictionBackoff = field(default_factory=EvictionBackoff)
    archive_cache: dict[bytes, VirtualTar] = field(default_factory=dict)
    """The archives of folders that were read last, by the name of the manifest; see
    `SourceReader.open`."""
    pending_callbacks: dict[bytes, trio.Event] = field(default_factory=dict)
    """Datagrams requested from other members, by number."""
    callback_limiter: TokenBucket = field(
        default_factory=lambda: TokenBucket(CALLBACKS_PER_S, CALLBACK_BURST)
    )
    """Limits how often other members may ask this node to call back."""
    interrupted_imports: dict[TaskId, float] = field(default_factory=dict)
    """Tasks whose import ended before the record was confirmed. The value is the time (monotonic,
    s) until which a replica may still be writing the record."""
    followed_tasks: set[TaskId] = field(default_factory=set)
    """Tasks whose newest content this node keeps; see `node.following`."""
    version_polls: dict[TaskId, trio.Event] = field(default_factory=dict)
    """Tasks for whose next version this node asks the schedulers. The event is set when it has
    asked."""
    renamed_cids: dict[str, str] = field(default_factory=dict)
    """The new cids of tasks that came along into the cluster, where their names have other
    content."""
    failed_exports: dict[TaskId, FailedExport] = field(default_factory=dict)
    """Tasks whose last export failed, the latest failure last."""
    _publish_locks: WeakValueDictionary[TaskId, trio.Lock] = field(
        default_factory=WeakValueDictionary
    )

    @property
    def node_id(self) -> NodeId:
        """This node's id."""
        return self.identity.node_id

    def publish_lock(self, task_id: TaskId) -> trio.Lock:
        """The lock of a task while it is stored and published, or while an interrupted import is
        settled."""
        return self._publish_locks.setdefault(task_id, trio.Lock())

    def record_replicas(self, task_id: TaskId) -> tuple[NodeId, ...]:
        """The owner and the replicas of a task, on the ring that this node knows."""
        return self.membership.ring().replicas(task_id)

    def unexpired_tasks(self) -> list[StoredTask]:
        """The tasks in the store that have not expired by the schedulers' clock."""
        now = self.records.clock.confirmed()
        return [stored for stored in self.store.tasks() if not stored.is_expired(now)]

    def other_alive_members(self) -> list[NodeId]:
        """All other members that are alive, in the order of their ids."""
        members = self.membership.members()
        return [
            member.node_id
            for member in members
            if member.state == "alive" and member.node_id != self.node_id
        ]

    def name_of(self, node: NodeId) -> str:
        """The name of a member, or its id in hex if this node does not know it."""
        member = self.membership.get_member(node)
        return member.name if member is not None else node.hex()

    def sources_of(self, bytes_by_source: Mapping[NodeId, int]) -> tuple[DownloadSource, ...]:
        """The nodes that gave these bytes, with their names."""
        return tuple(
            DownloadSource(node.hex(), self.name_of(node), count)
            for node, count in bytes_by_source.items()
        )

    async def request_all(
        self, nodes: Iterable[NodeId], request: Message, response_type: type[M], timeout_s: float
    ) -> dict[NodeId, M]:
        """Asks nodes at the same time. Returns the answers that come within `timeout_s`."""
        responses: dict[NodeId, M] = {}

        async def send_request(node: NodeId) -> None:
            with suppress(GossipcacheError):
                responses[node] = await self.transport.request(
                    node, request, response_type, timeout_s
                )

        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(send_request, node)
        return responses

    async def run_abandonable(
        self, work: Callable[[Callable[[int], None]], R], tracker: ProgressTracker | None = None
    ) -> R:
        """Runs `work(progress)` in a worker. `progress(done_bytes)` notes the progress in `meter`,
        and raises when the caller was cancelled."""
        abandoned = False

        def progress(done_bytes: int) -> None:
            if abandoned:
                raise Interrupted("the work was cancelled")
            if tracker is not None:
                tracker.done_bytes = done_bytes

        async def watch_cancellation() -> None:
            nonlocal abandoned
            try:
                await trio.sleep_forever()
            finally:
                abandoned = True

        return await run_with_background(
            watch_cancellation, lambda: self.env.workers.run(lambda: work(progress))
        )


# The progress of a verb. Workers count it, and the event loop reports it.


class ProgressTracker:
    """The progress of a verb, which has one phase after the other. Workers may set `done_bytes`."""

    def __init__(self, phase: str = "", total_bytes: int = 0) -> None:
        self.start_phase(phase, total_bytes)
        self.sources: dict[str, int] = {}
        self.waits_for = ""
        """See `Progress.waits_for`; set by `waits`."""
        self._stalled_since = 0.0

    def start_phase(self, phase: str, total_bytes: int) -> None:
        """The next phase begins."""
        self.phase, self.done_bytes, self.total_bytes = phase, 0, total_bytes

    def set_waits_for(self, waits_for: str) -> None:
        """The work waits for these nodes. Empty: the work goes on."""
        if not self.waits_for:
            self._stalled_since = trio.current_time()
        self.waits_for = waits_for

    def snapshot(self) -> Progress:
        """The current progress, without short waits."""
        is_long = trio.current_time() >= self._stalled_since + MIN_REPORTED_STALL_S
        waits_for = self.waits_for if is_long else ""
        return Progress(
            self.phase, self.done_bytes, self.total_bytes, dict(self.sources), waits_for
        )


@asynccontextmanager
async def track_progress(report: ProgressCallback | None) -> AsyncIterator[ProgressTracker]:
    """Gives the block a meter. Calls `report` several times a second from the first phase on, and
    once more when the block has succeeded."""
    tracker, failure = ProgressTracker(), None
    if report is None:
        yield tracker
        return

    async def report_periodically() -> None:
        while True:
            if tracker.phase:
                report(tracker.snapshot())
            await trio.sleep(REPORT_INTERVAL_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(report_periodically)
        try:
            yield tracker
        except Exception as error:  # It is raised itself, not in the group that a nursery makes.
            failure = error
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
    report(tracker.snapshot())


# Tasks, rights and errors


def matches_query(query: TaskQuery, signed: SignedManifest) -> bool:
    """Whether `found` has the digest and publisher that `query` names, if any."""
    if query.digest is not None and signed.manifest.digest != query.digest.lower():
        return False
    return query.publisher is None or signed.publisher.hex() == query.publisher.lower()


OMIT_LOCAL_HINT = "leave out --local to use the copies of other nodes"
LIST_FILES_HINT = "`gossipcache ls` shows what this node has"


def not_found_error(query: TaskQuery, cause: str, hint: str | None = None) -> TaskNotFound:
    """The error for a task that does not exist."""
    return TaskNotFound(f"no task {format_task_name(query.cid, query.tag)} ({cause})", hint)


def check_write_permission(
    services: NodeContext, current: SignedManifest, action: str, user: int | None
) -> None:
    """Raises `NotPermitted` if this node, or this user of it, may not `verb` (delete, replace) the
    content of a task."""
    publisher = current.publisher
    if services.policy.trust.may_write(services.node_id, publisher):
        if publisher == services.node_id:
            check_local_owner(services, current, action, user)
        return
    name = services.name_of(publisher)
    task = format_task_name(current.manifest.cid, current.manifest.tag)
    raise NotPermitted(
        f"only its publisher {name} may {action} {task}",
        f"run this on {name}, or let all nodes do it by `gossipcache cluster settings set"
        " write=anyone`",
    )


def check_local_owner(
    services: NodeContext, current: SignedManifest, action: str, user: int | None
) -> None:
    """Raises `NotPermitted` if `user` (see `ImportRequest`) has not published the task here."""
    publisher = services.store.user_of(current.task_id, current.manifest.generation)
    if user is None or user == publisher:
        return
    task = format_task_name(current.manifest.cid, current.manifest.tag)
    if publisher is None:
        raise NotPermitted(
            f"only the administrator of this machine may {action} {task}, since no other user has"
            " published it here",
            "run the command as root",
        )
    raise NotPermitted(
        f"user {publisher} has published {task} on this machine, and you are user {user}",
        f"only that user and root may {action} it; `id {publisher}` names the user",
    )


def format_task_name(cid: str, tag: str) -> str:
    """A task in a message, as the user wrote it."""
    return f"{cid!r}" + (f" with tag {tag!r}" if tag else "")


@contextmanager
def record_export_failure(services: NodeContext, query: TaskQuery) -> Iterator[None]:
    """Remembers the error with which an export ends, until a later export of the task succeeds."""
    failed, task_id = services.failed_exports, derive_task_id(query.cid, query.tag)
    try:
        yield
    except (GossipcacheError, OSError) as error:
        typed = normalize_error(error)
        failed.pop(task_id, None)
        at = int(services.env.wall_time())
        failed[task_id] = FailedExport(at, typed.code, typed.message, typed.hint)
        while len(failed) > MAX_FAILED_EXPORTS:
            del failed[next(iter(failed))]
        raise
    failed.pop(task_id, None)
