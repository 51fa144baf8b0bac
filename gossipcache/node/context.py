"""What all verbs of a node share: its services, the progress of a verb, rights and errors."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from math import inf
from typing import TypeVar
from weakref import WeakValueDictionary

import trio

from gossipcache.auth.trust import Cluster
from gossipcache.dht.membership.service import MembershipService
from gossipcache.dht.records.client import RecordService
from gossipcache.errors import (
    GossipcacheError,
    Interrupted,
    NotPermitted,
    TaskNotFound,
    normalize_error,
)
from gossipcache.model.config import NodeConfig
from gossipcache.model.ids import NodeId, TaskId, task_id_of
from gossipcache.model.results import FailedExport, Progress, ReportProgress, Source
from gossipcache.net.interface import Links
from gossipcache.node.cluster.policy_sync import Decisions
from gossipcache.protocol.codec import Message
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.signing import Identity
from gossipcache.requests import TaskQuery
from gossipcache.schedule.client import AnnounceService
from gossipcache.system.concurrency import run_with_background
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics
from gossipcache.system.rate_limit import TokenBucket
from gossipcache.transfer.download.manager import Downloads
from gossipcache.transfer.files.tar import Archive
from gossipcache.transfer.limits import TransferLimits
from gossipcache.transfer.store.index import StoredTask
from gossipcache.transfer.store.store import Store

MAX_FAILED = 1000
"""The node remembers the last failures of so many tasks."""
MAX_NAMED = 10
"""A message names so many tasks."""
CALL_BACKS_PER_S = 1.0
CALL_BACKS_BURST = 20.0
REPORT_INTERVAL_S = 0.25
SAID_AFTER_S = 2.0
"""Shorter waits are not shown."""
R = TypeVar("R")
M = TypeVar("M", bound=Message)


@dataclass
class EvictionBackoff:
    """Keeps commands from rescanning a store in which nothing could be evicted for `min_free`."""

    retry_at: float = -inf
    """Monotonic time, in seconds."""


@dataclass(frozen=True)
class Services:
    """Everything that a verb needs. `Node` owns and runs it."""

    env: Env
    config: NodeConfig
    identity: Identity
    cluster: Cluster
    metrics: Metrics
    links: Links
    membership: MembershipService
    decisions: Decisions
    records: RecordService
    announcer: AnnounceService
    store: Store
    downloads: Downloads
    limits: TransferLimits
    one_round: trio.Lock = field(default_factory=trio.Lock)
    """Held while a round of small files is read or written. Two rounds at once would be slower,
    since they would compete for the interpreter's lock."""
    draining: trio.Lock = field(default_factory=trio.Lock)
    """Held while this node is drained, and from then on."""
    eviction_backoff: EvictionBackoff = field(default_factory=EvictionBackoff)
    archives: dict[bytes, Archive] = field(default_factory=dict)
    """The archives of folders that were read last, by the name of the manifest; see
    `Reader.open`."""
    calls: dict[bytes, trio.Event] = field(default_factory=dict)
    """Datagrams requested from other members, by number."""
    call_backs: TokenBucket = field(
        default_factory=lambda: TokenBucket(CALL_BACKS_PER_S, CALL_BACKS_BURST)
    )
    """Limits how often other members may ask this node to call back."""
    interrupted: dict[TaskId, float] = field(default_factory=dict)
    """Tasks whose import ended before the record was confirmed. The value is the time (monotonic,
    s) until which a replica may still be writing the record."""
    followed: set[TaskId] = field(default_factory=set)
    """Tasks whose newest content this node keeps; see `node.following`."""
    awaited: dict[TaskId, trio.Event] = field(default_factory=dict)
    """Tasks for whose next version this node asks the schedulers. The event is set when it has
    asked."""
    renamed: dict[str, str] = field(default_factory=dict)
    """The new cids of tasks that came along into the cluster, where their names have other
    content."""
    failed_exports: dict[TaskId, FailedExport] = field(default_factory=dict)
    """Tasks whose last export failed, the latest failure last."""
    _publishing: WeakValueDictionary[TaskId, trio.Lock] = field(default_factory=WeakValueDictionary)

    @property
    def me(self) -> NodeId:
        """This node's id."""
        return self.identity.node_id

    def publishing(self, task_id: TaskId) -> trio.Lock:
        """The lock of a task while it is stored and published, or while an interrupted import is
        settled."""
        return self._publishing.setdefault(task_id, trio.Lock())

    def replicas(self, task_id: TaskId) -> tuple[NodeId, ...]:
        """The owner and the replicas of a task, on the ring that this node knows."""
        return self.membership.ring().replicas(task_id)

    def unexpired(self) -> list[StoredTask]:
        """The tasks in the store that have not expired by the schedulers' clock."""
        now = self.records.clock.confirmed()
        return [stored for stored in self.store.tasks() if not stored.is_expired(now)]

    def others(self) -> list[NodeId]:
        """All other members that are alive, in the order of their ids."""
        members = self.membership.members()
        return [one.node_id for one in members if one.state == "alive" and one.node_id != self.me]

    def name_of(self, node: NodeId) -> str:
        """The name of a member, or its id in hex if this node does not know it."""
        member = self.membership.member(node)
        return member.name if member is not None else node.hex()

    def sources_of(self, bytes_by_source: Mapping[NodeId, int]) -> tuple[Source, ...]:
        """The nodes that gave these bytes, with their names."""
        return tuple(
            Source(node.hex(), self.name_of(node), count) for node, count in bytes_by_source.items()
        )

    async def ask_all(
        self, nodes: Iterable[NodeId], question: Message, kind: type[M], timeout_s: float
    ) -> dict[NodeId, M]:
        """Asks nodes at the same time. Returns the answers that come within `timeout_s`."""
        answers: dict[NodeId, M] = {}

        async def ask(node: NodeId) -> None:
            with suppress(GossipcacheError):
                answers[node] = await self.links.request(node, question, kind, timeout_s)

        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(ask, node)
        return answers

    async def run_abandonable(
        self, work: Callable[[Callable[[int], None]], R], meter: Meter | None = None
    ) -> R:
        """Runs `work(progress)` in a worker. `progress(done_bytes)` notes the progress in `meter`,
        and raises when the caller was cancelled."""
        abandoned = False

        def progress(done_bytes: int) -> None:
            if abandoned:
                raise Interrupted("the work was cancelled")
            if meter is not None:
                meter.done_bytes = done_bytes

        async def watch() -> None:
            nonlocal abandoned
            try:
                await trio.sleep_forever()
            finally:
                abandoned = True

        return await run_with_background(
            watch, lambda: self.env.workers.run(lambda: work(progress))
        )


# The progress of a verb. Workers count it, and the event loop reports it.


class Meter:
    """The progress of a verb, which has one phase after the other. Workers may set `done_bytes`."""

    def __init__(self, phase: str = "", total_bytes: int = 0) -> None:
        self.begin(phase, total_bytes)
        self.sources: dict[str, int] = {}
        self.waits_for = ""
        """See `Progress.waits_for`; set by `waits`."""
        self._waits_since = 0.0

    def begin(self, phase: str, total_bytes: int) -> None:
        """The next phase begins."""
        self.phase, self.done_bytes, self.total_bytes = phase, 0, total_bytes

    def waits(self, waits_for: str) -> None:
        """The work waits for these nodes. Empty: the work goes on."""
        if not self.waits_for:
            self._waits_since = trio.current_time()
        self.waits_for = waits_for

    def reading(self) -> Progress:
        """The current progress, without short waits."""
        is_long = trio.current_time() >= self._waits_since + SAID_AFTER_S
        waits_for = self.waits_for if is_long else ""
        return Progress(
            self.phase, self.done_bytes, self.total_bytes, dict(self.sources), waits_for
        )


@asynccontextmanager
async def reporting(report: ReportProgress | None) -> AsyncIterator[Meter]:
    """Gives the block a meter. Calls `report` several times a second from the first phase on, and
    once more when the block has succeeded."""
    meter, failure = Meter(), None
    if report is None:
        yield meter
        return

    async def repeat() -> None:
        while True:
            if meter.phase:
                report(meter.reading())
            await trio.sleep(REPORT_INTERVAL_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(repeat)
        try:
            yield meter
        except Exception as error:  # It is raised itself, not in the group that a nursery makes.
            failure = error
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
    report(meter.reading())


# Tasks, rights and errors


def fits(query: TaskQuery, found: SignedManifest) -> bool:
    """Whether `found` has the digest and publisher that `query` names, if any."""
    if query.digest is not None and found.manifest.digest != query.digest.lower():
        return False
    return query.publisher is None or found.publisher.hex() == query.publisher.lower()


USE_OTHERS = "leave out --local to use the copies of other nodes"
SEE_LIST = "`gossipcache ls` shows what this node has"


def not_found(query: TaskQuery, why: str, hint: str | None = None) -> TaskNotFound:
    """The error for a task that does not exist."""
    return TaskNotFound(f"no task {task_name(query.cid, query.tag)} ({why})", hint)


def check_writer(services: Services, standing: SignedManifest, verb: str, user: int | None) -> None:
    """Raises `NotPermitted` if this node, or this user of it, may not `verb` (delete, replace) the
    content of a task."""
    publisher = standing.publisher
    if services.decisions.trust.may_write(services.me, publisher):
        if publisher == services.me:
            check_user(services, standing, verb, user)
        return
    name = services.name_of(publisher)
    task = task_name(standing.manifest.cid, standing.manifest.tag)
    raise NotPermitted(
        f"only its publisher {name} may {verb} {task}",
        f"run this on {name}, or let all nodes do it by `gossipcache cluster settings set"
        " write=anyone`",
    )


def check_user(services: Services, standing: SignedManifest, verb: str, user: int | None) -> None:
    """Raises `NotPermitted` if `user` (see `ImportRequest`) has not published the task here."""
    publisher = services.store.user_of(standing.task_id, standing.manifest.generation)
    if user is None or user == publisher:
        return
    task = task_name(standing.manifest.cid, standing.manifest.tag)
    if publisher is None:
        raise NotPermitted(
            f"only the administrator of this machine may {verb} {task}, since no other user has"
            " published it here",
            "run the command as root",
        )
    raise NotPermitted(
        f"user {publisher} has published {task} on this machine, and you are user {user}",
        f"only that user and root may {verb} it; `id {publisher}` names the user",
    )


def task_name(cid: str, tag: str) -> str:
    """A task in a message, as the user wrote it."""
    return f"{cid!r}" + (f" with tag {tag!r}" if tag else "")


@contextmanager
def remembered(services: Services, query: TaskQuery) -> Iterator[None]:
    """Remembers the error with which an export ends, until a later export of the task succeeds."""
    failed, task_id = services.failed_exports, task_id_of(query.cid, query.tag)
    try:
        yield
    except (GossipcacheError, OSError) as error:
        typed = normalize_error(error)
        failed.pop(task_id, None)
        at = int(services.env.wall_time())
        failed[task_id] = FailedExport(at, typed.code, typed.message, typed.hint)
        while len(failed) > MAX_FAILED:
            del failed[next(iter(failed))]
        raise
    failed.pop(task_id, None)
