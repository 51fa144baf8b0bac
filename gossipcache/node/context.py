"""State and helpers shared by a node's commands: services, progress and permission checks."""

from __future__ import annotations

import shlex
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import TypeVar
from weakref import WeakValueDictionary

import trio

from gossipcache.auth.trust import ClusterIdentity
from gossipcache.dht.membership.service import MembershipService
from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.mutations import TaskRecord
from gossipcache.errors import (
    GossipcacheError,
    Interrupted,
    NodeUnreachable,
    NotPermitted,
    TaskNotFound,
    normalize_error,
)
from gossipcache.model.config import NodeConfig
from gossipcache.model.ids import BlobId, NodeId, TaskId, derive_task_id
from gossipcache.model.results import (
    DownloadSource,
    FailedExport,
    Progress,
    ProgressCallback,
    RecoveryResult,
)
from gossipcache.model.timeouts import BULK_RPC_TIMEOUT_S, RPC_TIMEOUT_S
from gossipcache.model.units import format_time
from gossipcache.net.interface import RpcTransport
from gossipcache.node.cluster.policy_sync import PolicyService
from gossipcache.node.content.batcher import Batcher
from gossipcache.node.content.read_cache import ReadCache
from gossipcache.node.content.reconciler import Reconciler
from gossipcache.protocol.codec import Message
from gossipcache.protocol.manifest import Manifest, SignedManifest
from gossipcache.protocol.messages.records import TaskName
from gossipcache.protocol.signing import Identity
from gossipcache.requests import TaskQuery
from gossipcache.schedule.client import SchedulerClient
from gossipcache.system.concurrency import BackgroundTasks, Future, run_with_background
from gossipcache.system.env import Env
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.metrics import Metrics
from gossipcache.system.rate_limit import TokenBucket
from gossipcache.transfer.download.manager import DownloadManager
from gossipcache.transfer.files.tar import VirtualTar
from gossipcache.transfer.limits import TransferLimits
from gossipcache.transfer.store.rows import Reference
from gossipcache.transfer.store.store import Store

MAX_RECORDED_EXPORT_FAILURES = 1000
MAX_RECORDED_CONFLICTS = 100
MAX_NAMES_IN_MESSAGE = 10
DIAL_BACKS_PER_S = 1.0
DIAL_BACK_BURST = 20.0
PROGRESS_REPORT_INTERVAL_S = 0.25
MIN_REPORTED_STALL_S = 2.0
"""Shorter stalls are not shown to the user."""
R = TypeVar("R")
M = TypeVar("M", bound=Message)


@dataclass
class Flight:
    """The local callers that want a name to be created; see `content.single_flight`."""

    lock: trio.Lock = field(default_factory=trio.Lock)
    claimant: NodeId | None = None


@dataclass
class Spool:
    """The part of a streaming import that has been written; see `content.spool`."""

    file: DiskFile
    size: int = 0
    extended: trio.Event = field(default_factory=trio.Event)
    lock: trio.Lock = field(default_factory=trio.Lock)
    """Keeps `file` from being closed during a read."""

    def extend(self, size_bytes: int) -> None:
        """Record that `size_bytes` more have been written."""
        self.size += size_bytes
        self.extended.set()
        self.extended = trio.Event()


@dataclass
class NodeContext:
    """The services and state shared by all commands. `NodeServices` creates and runs them."""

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
    reconciler: Reconciler
    background: BackgroundTasks
    batcher: Batcher
    sweep_for_space: Callable[[], Awaitable[None]]
    """Calls `commands.sweep`, which eviction cannot import, because a sweep downloads indexes."""
    eviction_lock: trio.Lock = field(default_factory=trio.Lock)
    evicting_blobs: list[BlobId] = field(default_factory=list)
    """The blobs that this node has marked, and so does not confirm (see `confirmations`)."""
    unreadable_indexes_since: dict[NodeId, float] = field(default_factory=dict)
    """The Trio time since which sweeps have failed to read an index of each of these publishers."""
    index_members: dict[TaskId, frozenset[TaskId]] = field(default_factory=dict)
    """The members of each index that has been pinned or followed."""
    batch_lock: trio.Lock = field(default_factory=trio.Lock)
    """Serializes batches of small files, because concurrent ones would contend for the GIL."""
    drain_lock: trio.Lock = field(default_factory=trio.Lock)
    """Acquired when a drain starts, and released only if it fails."""
    recovery: Future[RecoveryResult] | None = None
    """The latest `cluster recover` on this node."""
    eviction_retry_at: float = -inf
    """The Trio time until which commands do not evict merely to maintain `min_free`."""
    requested_downloads: list[BlobId] = field(default_factory=list)
    """The blobs that this node is downloading at the request of other nodes."""
    unreachable_until: dict[NodeId, float] = field(default_factory=dict)
    """The holders whose blobs are relayed without waiting for another dial to time out."""
    archive_cache: dict[bytes, VirtualTar] = field(default_factory=dict)
    """An LRU cache of directory archives, keyed by manifest hash. See `TaskReader.open`."""
    read_cache: ReadCache = field(default_factory=ReadCache)
    recent_manifests: dict[tuple[TaskId, str], SignedManifest] = field(default_factory=dict)
    """The results of `fetch.resolve_for_later_read` by task and hex blob id, oldest first."""
    pending_dial_backs: dict[bytes, trio.Event] = field(default_factory=dict)
    """Reachability probes that await a datagram from another member, keyed by nonce."""
    dial_back_limiter: TokenBucket = field(
        default_factory=lambda: TokenBucket(DIAL_BACKS_PER_S, DIAL_BACK_BURST)
    )
    """Limits how often other members can make this node send a reachability probe."""
    version_polls: dict[TaskId, trio.Event] = field(default_factory=dict)
    """Long polls for a new version that are in flight. The event is set when the poll ends."""
    recent_conflicts: deque[tuple[float, TaskName]] = field(
        default_factory=lambda: deque(maxlen=MAX_RECORDED_CONFLICTS)
    )
    """This node's recent conflict copies, as pairs of creation time (Trio clock) and name."""
    failed_exports: dict[TaskId, FailedExport] = field(default_factory=dict)
    """The most recent export failure of each task, oldest first."""
    flights: WeakValueDictionary[TaskId, Flight] = field(default_factory=WeakValueDictionary)
    spools: dict[TaskId, Spool] = field(default_factory=dict)
    spool_opened: trio.Event = field(default_factory=trio.Event)
    """Is set and replaced whenever `spools` gains an entry."""
    _publish_locks: WeakValueDictionary[TaskId, trio.Lock] = field(
        default_factory=WeakValueDictionary
    )

    @property
    def node_id(self) -> NodeId:
        return self.identity.node_id

    @property
    def is_draining(self) -> bool:
        """Whether this node is about to leave, so that others must not rely on its copies."""
        return self.drain_lock.locked()

    def publish_lock(self, task_id: TaskId) -> trio.Lock:
        """Return the lock that serializes publishing a task on this node."""
        return self._publish_locks.setdefault(task_id, trio.Lock())

    def get_record_replicas(self, task_id: TaskId) -> tuple[NodeId, ...]:
        """Return the schedulers that hold the task's record, owner first."""
        return self.membership.ring().replicas(task_id)

    def list_unexpired(self) -> list[Reference]:
        """Return each task's current reference, unless it has expired by the schedulers' clock."""
        now_s, index = self.records.clock.confirmed_time(), self.store.index
        newest = filter(None, map(index.find_current, index.list_task_ids()))
        return [item for item in newest if not item.is_expired(now_s)]

    def get_live_manifest(self, record: TaskRecord | None) -> SignedManifest | None:
        """Return a record's current manifest, unless the task is missing, deleted or expired."""
        return None if record is None else record.get_live_manifest(self.records.clock.now())

    def is_trusted(self, node: NodeId) -> bool:
        """Return whether `node` is this node or a trusted member."""
        return node == self.node_id or self.policy.trust.is_trusted(node)

    def other_alive_members(self) -> list[NodeId]:
        """Return the other members whose state is alive, sorted by id."""
        return [
            member.node_id
            for member in self.membership.members()
            if member.state == "alive" and member.node_id != self.node_id
        ]

    def get_member_name(self, node: NodeId) -> str:
        """Return a member's name, or its hexadecimal id if the member is unknown."""
        member = self.membership.get_member(node)
        return member.name if member is not None else node.hex()

    def format_offline_since(self, timestamp: float) -> str:
        return f"offline since {format_time(timestamp, self.env.wall_time())}"

    def describe_download_sources(
        self, bytes_by_source: Mapping[NodeId, int]
    ) -> tuple[DownloadSource, ...]:
        """Convert per-node byte counts to `DownloadSource` objects, adding the node names."""
        return tuple(
            DownloadSource(node.hex(), self.get_member_name(node), count)
            for node, count in bytes_by_source.items()
        )

    async def request_while_alive(
        self, node: NodeId, request: Message, response_type: type[M]
    ) -> M:
        """Send a request for bulk work, and wait for as long as `node` is alive, within a limit.

        A short timeout would have a busy node discard its work, only to be asked again.
        """

        async def cancel_when_down() -> None:
            while self.membership.is_alive(node):
                await self.membership.wait_for_change(self.membership.version)
            scope.deadline = started_at + RPC_TIMEOUT_S

        started_at = trio.current_time()
        send = partial(self.transport.request, node, request, response_type, BULK_RPC_TIMEOUT_S)
        with trio.CancelScope() as scope:
            return await run_with_background(cancel_when_down, send)
        raise NodeUnreachable("it went offline")

    async def request_all(
        self, nodes: Iterable[NodeId], request: Message, response_type: type[M], timeout_s: float
    ) -> dict[NodeId, M]:
        """Send `request` to all `nodes` concurrently, omitting failures from the result."""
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

    async def run_cancellable_in_thread(
        self, work: Callable[[Callable[[int], None]], R], tracker: ProgressTracker | None = None
    ) -> R:
        """Run `work(progress)` in a worker thread, with cooperative cancellation.

        `progress(done_bytes)` updates `tracker`, and raises `Interrupted` once the caller has been
        cancelled.
        """
        abandoned = False

        def progress(done_bytes: int) -> None:
            if abandoned:
                raise Interrupted("operation cancelled")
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


# Progress: worker threads update it, and the event loop reports it.


class ProgressTracker:
    """The progress of a command through its phases. Worker threads may set `done_bytes`."""

    def __init__(self, phase: str = "", total_bytes: int = 0) -> None:
        self.start_phase(phase, total_bytes)
        self.sources: dict[str, int] = {}
        self.bytes_by_source = Counter[NodeId]()
        self.waits_for = ""
        """See `Progress.waits_for`. Use `set_waiting_for` to change it."""
        self._stalled_since = 0.0

    def start_phase(self, phase: str, total_bytes: int) -> None:
        self.phase, self.done_bytes, self.total_bytes = phase, 0, total_bytes

    @contextmanager
    def enter_phase(self, phase: str, total_bytes: int) -> Iterator[None]:
        """Report `phase` for the duration of the block, and then restart the current one."""
        outer = self.phase, self.total_bytes
        self.start_phase(phase, total_bytes)
        try:
            yield
        finally:
            self.start_phase(*outer)

    def set_waiting_for(self, waits_for: str) -> None:
        """Record which nodes the command is waiting for. Pass "" when it is no longer stalled."""
        if not self.waits_for:
            self._stalled_since = trio.current_time()
        self.waits_for = waits_for

    def snapshot(self) -> Progress:
        """Return the current progress, hiding stalls shorter than `MIN_REPORTED_STALL_S`."""
        is_long = trio.current_time() >= self._stalled_since + MIN_REPORTED_STALL_S
        waits_for = self.waits_for if is_long else ""
        return Progress(
            self.phase, self.done_bytes, self.total_bytes, dict(self.sources), waits_for
        )


async def run_with_progress(
    report: ProgressCallback | None, work: Callable[[ProgressTracker], Awaitable[R]]
) -> R:
    """Run `work`, and pass its progress to `report` periodically.

    Reports begin with the first phase. A final one follows if `work` succeeds.
    """
    tracker = ProgressTracker()
    if report is None:
        return await work(tracker)

    async def report_periodically() -> None:
        while True:
            if tracker.phase:
                report(tracker.snapshot())
            await trio.sleep(PROGRESS_REPORT_INTERVAL_S)

    result = await run_with_background(report_periodically, lambda: work(tracker))
    report(tracker.snapshot())
    return result


# Queries, permissions and errors


def matches_query(query: TaskQuery, signed: SignedManifest) -> bool:
    """Return whether `signed` has the digest and publisher that `query` requires, if any."""
    if query.digest is not None and signed.manifest.digest != query.digest.lower():
        return False
    return query.publisher is None or signed.publisher.hex() == query.publisher.lower()


def not_found_error(query: TaskQuery, cause: str, hint: str | None = None) -> TaskNotFound:
    return TaskNotFound(f"cannot find {format_task_name(query.cid, query.tag)}: {cause}", hint)


def check_node_permission(
    services: NodeContext, task: Manifest | TaskQuery, publisher: NodeId | None, action: str
) -> None:
    """Raise `NotPermitted` unless this node may write a task. `publisher` is None for a new one."""
    trust, me = services.policy.trust, services.node_id
    if trust.may_write(me, task.cid, publisher):
        return
    claims = trust.cached_claims(me)
    assert claims is not None
    trust.authorize(claims)  # A revoked node gets that as the reason.
    prefixes = " or ".join(map(repr, trust.list_prefixes(me)))
    hint = (
        "run the command on a trusted member, or join again with a token from"
        f" 'gossipcache cluster invite --write {shlex.quote(task.cid)}'"
    )
    if publisher is not None and trust.may_write(me, task.cid, None):
        cause = f"{services.get_member_name(publisher)} published it, and this node is not trusted"
        hint = "run the command on that machine, or on a trusted member"
    elif prefixes:
        cause = f"this node may only write names that start with {prefixes}"
    else:
        cause = "this node is read-only"
    raise NotPermitted(f"cannot {action} {format_task_name(task.cid, task.tag)}: {cause}", hint)


def format_task_name(cid: str, tag: str) -> str:
    """Format a cid and tag for a message, for example `'model' (tag v1)`."""
    return f"{cid!r}" + (f" (tag {tag})" if tag else "")


@contextmanager
def record_export_failure(services: NodeContext, query: TaskQuery) -> Iterator[None]:
    """Record any error raised in the block, so that `diagnose` can report it.

    The error is cleared when a later export succeeds.
    """
    failed, task_id = services.failed_exports, derive_task_id(query.cid, query.tag)
    try:
        yield
    except (GossipcacheError, OSError) as error:
        typed = normalize_error(error)
        failed.pop(task_id, None)
        at = int(services.env.wall_time())
        failed[task_id] = FailedExport(at, typed.code, typed.message, typed.hint)
        while len(failed) > MAX_RECORDED_EXPORT_FAILURES:
            del failed[next(iter(failed))]
        raise
    failed.pop(task_id, None)
