"""Reads and writes the records of tasks, from any node.

A node hands its request to a scheduler, which asks the three replicas. If a scheduler is silent,
the next one gets the same request too. A write has an id, so it takes effect once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from math import inf
from pathlib import PurePath
from typing import Any, TypeVar

import trio
from msgspec.structs import replace

from gossipcache.dht.records.acceptor import quorum_size
from gossipcache.dht.records.clock import SchedulerClock
from gossipcache.dht.records.mutations import TaskRecord, decode_record
from gossipcache.dht.records.proposer import quorum_timeout_error
from gossipcache.dht.records.server import (
    WATCH_TIMEOUT_S,
    RecordDependencies,
    RecordServer,
    estimate_remote_time,
)
from gossipcache.dht.ring import RECORD_REPLICAS
from gossipcache.errors import (
    Busy,
    Conflict,
    GossipcacheError,
    NodeUnreachable,
    NotPermitted,
    NotReady,
    ProtocolError,
    StaleVersion,
    TimedOut,
    from_code,
)
from gossipcache.model.config import RecordConfig
from gossipcache.model.ids import NodeId, TaskId, derive_task_id
from gossipcache.net.interface import RpcTransport
from gossipcache.protocol.manifest import SignedManifest, SignedTombstone
from gossipcache.protocol.messages.paxos import NO_RING, VersionedRing
from gossipcache.protocol.messages.records import (
    MAX_TASKS_PER_MESSAGE,
    WRITE_ID_BYTES,
    ListedTask,
    ListTasksRequest,
    ListTasksResponse,
    ReadRecordsRequest,
    ReadRecordsResponse,
    RecordChange,
    TaskName,
    WatchRecordRequest,
    WatchRecordResponse,
    WriteRecordsRequest,
    WriteRecordsResponse,
    WriteResult,
)
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics

READ_HEDGE_DELAY_S = 0.2
"""How long a read waits for one replica before it also tries the next."""
WRITE_HEDGE_DELAY_S = 0.5
"""How long a write waits for one replica before it also tries the next."""
RING_BOOTSTRAP_DELAY_S = 8.0
"""How long a starting scheduler waits for other members before it creates a new ring."""
BATCH_TIMEOUT_S = 10.0
RESTORE_TIMEOUT_S = 10.0
RETRY_INTERVAL_S = 0.1
VERSION_HEADROOM_MS = 10
WRITE_BATCH_SIZE = 48
"""Most manifests in one message, so that it stays below 64 KiB."""
RECORD_CACHE_SIZE = 1000
"""So many records are remembered for times when no scheduler answers."""
LIST_PAGE_TIMEOUT_S = 2.0
"""How long a page of a list waits for silent schedulers."""

MAX_WATCHES = 128
"""For so many records at once, schedulers are asked to tell of later versions. A scheduler answers
only 256 questions of one node at a time, and the node needs it for more than that."""
WATCH_POLL_INTERVAL_S = 5.0
"""How often the node looks at further records."""

_TRANSIENT_ERRORS = (Busy, NodeUnreachable, NotReady, ProtocolError, TimedOut)
ResponseT = TypeVar("ResponseT", ReadRecordsResponse, WriteRecordsResponse)


@dataclass(frozen=True)
class PublishResult:
    """The valid manifest, durable on `copies` schedulers at least. `adopted`: another node has
    published it, with the same content."""

    manifest: SignedManifest
    record_replicas: int
    adopted: bool


@dataclass(frozen=True)
class TaskListPage:
    """Some tasks of the cluster, by name."""

    tasks: tuple[ListedTask, ...]
    until: TaskName | None
    """The next page begins after this name. None: there are no more tasks."""
    unresponsive: tuple[NodeId, ...]
    """Schedulers that did not answer. Tasks can be missing because of them."""


class RecordClient:
    """The records, as one node uses them."""

    def __init__(
        self,
        env: Env,
        config: RecordConfig,
        me: NodeId,
        cluster_id: bytes,
        links: RpcTransport,
        metrics: Metrics,
        dependencies: RecordDependencies,
        journal_path: PurePath,
        *,
        is_scheduler: bool,
    ) -> None:
        """Make this before `links` serves. By `links` a scheduler also asks itself.
        `journal_path` is used by schedulers only."""
        self._env = env
        self._config = config
        self._me = me
        self._links = links
        self._dependencies = dependencies
        self._server: RecordServer | None = None
        if is_scheduler:
            self._server = RecordServer(
                env, me, cluster_id, links, metrics, dependencies, journal_path
            )
        self._ring_changed = trio.Event()
        """Set when schedulers come or go. Then other schedulers may keep a record."""
        self._cache: dict[TaskId, TaskRecord] = {}
        """The records that were read last, in this order."""
        self.clock = SchedulerClock(env.wall_time, trio.lowlevel.current_clock().current_time)
        """The schedulers' time. Every read updates it."""
        self._watch_count = 0
        """Of how many records a later version is awaited from a scheduler."""

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keeps records until cancelled, if this node is a scheduler."""
        if self._server is None:
            task_status.started()
        else:
            await self._server.run(task_status)

    async def wait_synced(self) -> None:
        """Returns when this node, as a scheduler, is on the ring with all its records."""
        if self._server is not None:
            await self._server.synced.wait()

    @property
    def is_stable(self) -> bool:
        """Whether this scheduler and all others alive are on one ring, with all their records.
        Until then, a record can be missing here. Always True for a peer."""
        return self._server is None or self._server.is_stable

    def on_members_changed(self) -> None:
        """Schedulers came or went."""
        self._ring_changed.set()
        self._ring_changed = trio.Event()
        if self._server is not None:
            self._server.wake()

    # What this node has as a scheduler

    def get_local(self, task_id: TaskId) -> TaskRecord | None:
        """The record that this scheduler stores, also if it has expired. It can be outdated."""
        if self._server is None:
            return None
        return decode_record(self._server.acceptor.get_register(task_id).value)

    def list_local_tags(self, cid: str) -> tuple[str, ...]:
        """See `RecordServer.list_tags`."""
        return () if self._server is None else self._server.list_tags(cid)

    @property
    def ring(self) -> VersionedRing:
        """The ring on which the schedulers agreed, as this one knows it."""
        return NO_RING if self._server is None else self._server.acceptor.ring

    @property
    def record_count(self) -> int:
        """How many records are here."""
        return 0 if self._server is None else len(self._server.acceptor.registers)

    @property
    def write_quorum(self) -> int:
        """On how many schedulers each record is durable at least."""
        # A scheduler knows the ring earlier than the member list shows it.
        members = self.ring.members or self._dependencies.ring().members
        return quorum_size(members[:RECORD_REPLICAS])

    # Reading

    async def read(self, task_id: TaskId, *, timeout_s: float) -> TaskRecord | None:
        """The record of a task, or None if there is none, or an expired one. Raises `TimedOut` if
        too few schedulers answered in time."""
        found = await self.read_many((task_id,), timeout_s)
        if task_id not in found:
            raise quorum_timeout_error()
        return found[task_id]

    async def read_manifest(self, task_id: TaskId, *, timeout_s: float) -> SignedManifest | None:
        """The manifest in the record, or None if there is no content. Raises `TimedOut`."""
        record = await self.read(task_id, timeout_s=timeout_s)
        return None if record is None else record.manifest

    async def read_many(
        self, task_ids: Sequence[TaskId], timeout_s: float = BATCH_TIMEOUT_S
    ) -> dict[TaskId, TaskRecord | None]:
        """The same for many tasks. Those without an answer are missing in the result."""
        found: dict[TaskId, TaskRecord | None] = {}
        deadline = trio.current_time() + timeout_s
        remaining = list(dict.fromkeys(task_ids))
        with suppress(TimedOut):
            while remaining:
                batch = tuple(remaining[:MAX_TASKS_PER_MESSAGE])
                sent_at = trio.current_time()
                response = await self._send_hedged(
                    ReadRecordsRequest(task_ids=batch), ReadRecordsResponse, deadline
                )
                self.clock.update(
                    estimate_remote_time(self._env, response.wall_s, sent_at),
                    estimate_remote_time(self._env, response.latest_wall_s, sent_at),
                    is_confirmed=response.is_time_confirmed,
                )
                for task_id, value in zip(batch, response.values, strict=False):
                    if value is not None:
                        found[task_id] = record = _decode_unexpired(value, response.wall_s)
                        self._update_cache(task_id, record)
                if batch[0] not in found:
                    await self._sleep_before_retry(deadline)
                remaining = [task_id for task_id in remaining if task_id not in found]
        return found

    def get_cached(self, task_id: TaskId) -> TaskRecord | None:
        """The record as it was when this node last read it. None: that is long ago, or there was
        none."""
        return self._cache.get(task_id)

    def get_cached_age_s(self, task_id: TaskId) -> float:
        """How long ago the record was written that this node read last, by the schedulers' clocks.
        Infinity: that is long ago."""
        record = self.get_cached(task_id)
        if record is None or not record.history:
            return inf
        return self.clock.now() - record.history[-1].at_s

    async def sync_clock(self, timeout_s: float) -> None:
        """Update `clock` by reading an arbitrary record. Raises `TimedOut`."""
        await self.read(derive_task_id(self._me.hex(), ""), timeout_s=timeout_s)

    def _update_cache(self, task_id: TaskId, record: TaskRecord | None) -> None:
        self._cache.pop(task_id, None)
        if record is not None:
            self._cache[task_id] = record
        if len(self._cache) > RECORD_CACHE_SIZE:
            del self._cache[next(iter(self._cache))]

    async def wait_for_update(self, task_id: TaskId, version: int) -> None:
        """Returns when the record may have a later version than this; after half a minute in any
        case. Asks the owner, which is the first to get a write."""
        if self._watch_count >= MAX_WATCHES:
            await trio.sleep(WATCH_POLL_INTERVAL_S)
            return
        self._watch_count += 1
        try:
            await self._watch_at_owner(WatchRecordRequest(task_id=task_id, version=version))
        finally:
            self._watch_count -= 1

    async def _watch_at_owner(self, message: WatchRecordRequest) -> None:
        timeout_s = WATCH_TIMEOUT_S + self._config.request_timeout_s

        async def long_poll() -> None:
            for owner in self._dependencies.ring().replicas(TaskId(message.task_id), 1):
                with suppress(GossipcacheError):
                    await self._links.request(owner, message, WatchRecordResponse, timeout_s)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(long_poll)
            await self._ring_changed.wait()
            nursery.cancel_scope.cancel()

    # The tasks of the whole cluster

    async def list_tasks(self, prefix: str, after: TaskName | None) -> TaskListPage:
        """The next tasks whose cid begins with `prefix`. Raises `TimedOut` if no scheduler answers,
        and `NotPermitted` if all that answer refuse, as after this node was revoked.

        Two of a record's three schedulers know each change. So the answers of all schedulers but
        one are enough. A task that only one of them lists has just been published or deleted, so
        its record is read.
        """
        if after is None:
            # A scheduler that has just started may be the only one. So it first gets its records.
            with trio.move_on_after(RING_BOOTSTRAP_DELAY_S):
                await self.wait_synced()
        schedulers = self._dependencies.ring().members or tuple(self._dependencies.schedulers())
        responses = await self._gather_pages(
            schedulers, ListTasksRequest(prefix=prefix, after=after)
        )
        if not responses:
            raise TimedOut(
                "no scheduler says which tasks there are",
                "see `gossipcache members` for schedulers that are gone, and try again",
            )
        missing = tuple(node for node in schedulers if node not in responses)
        unresponsive = missing if len(missing) > 1 else ()
        until = min(
            (item.until for item in responses.values() if item.until is not None), default=None
        )
        listed: dict[TaskName, list[ListedTask]] = {}
        for response in responses.values():
            for task in response.tasks:
                if until is None or task.name <= until:
                    listed.setdefault(task.name, []).append(task)
        found = {
            name: max(tasks, key=lambda task: (task.version, task.copies))
            for name, tasks in sorted(listed.items())
        }
        if len(responses) > 1 and not unresponsive:
            unconfirmed = {
                derive_task_id(name.cid, name.tag): name
                for name, task in found.items()
                if sum(item.version == task.version for item in listed[name]) < 2
            }
            for task_id, record in (await self.read_many(tuple(unconfirmed))).items():
                if record is None or record.manifest is None:
                    del found[unconfirmed[task_id]]
        return TaskListPage(tuple(found.values()), until, unresponsive)

    async def _gather_pages(
        self, schedulers: Sequence[NodeId], message: ListTasksRequest
    ) -> dict[NodeId, ListTasksResponse]:
        """The pages of all schedulers but one, or of those that answer in time."""
        after = message.after
        responses: dict[NodeId, ListTasksResponse] = {}
        refusals: list[NotPermitted] = []

        async def fetch_page(node: NodeId) -> None:
            while True:
                try:
                    response = await self._links.request(
                        node, message, ListTasksResponse, self._config.request_timeout_s
                    )
                except (Busy, NotReady):
                    await trio.sleep(RETRY_INTERVAL_S)
                    continue
                except NotPermitted as refusal:
                    refusals.append(refusal)
                    return
                except GossipcacheError:
                    return
                break
            if after is not None and response.until is not None and response.until <= after:
                return  # Otherwise the listing would not end.
            responses[node] = response
            if len(schedulers) - len(responses) < min(2, len(schedulers)):
                nursery.cancel_scope.cancel()

        with trio.move_on_after(LIST_PAGE_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for node in schedulers:
                    nursery.start_soon(fetch_page, node)
        if refusals and not responses:
            raise refusals[0]
        return responses

    # Writing

    async def publish(
        self,
        manifest: SignedManifest,
        sign_for_version: Callable[[int], SignedManifest],
        *,
        condition: str = "",
        seen_version: int | None = None,
        timeout_s: float,
    ) -> PublishResult:
        """Publishes a manifest. `sign_again` signs it for a later version, if that is needed.

        `condition` says what may stand there now, see `RecordChange`; by default nothing, or the same
        content, which is then adopted. `seen`: the version that was read before. Raises `Conflict`,
        `NotPermitted`, `ClockSkew`, and `TimedOut`.
        """
        deadline = trio.current_time() + timeout_s
        change = self._build_change(
            manifest.task_id, manifest=manifest.signed, condition=condition, seen=seen_version
        )
        for attempt in count(1):
            try:
                result = await self._write(change, deadline)
            except StaleVersion as error:
                # Of many writers, others can be faster again and again. So the room grows.
                manifest = sign_for_version(
                    self.next_version(error.version) + VERSION_HEADROOM_MS * 2**attempt
                )
                change = replace(change, manifest=manifest.signed)
            else:
                return self._build_publish_result(manifest, result)
        raise AssertionError

    def _build_change(self, task_id: TaskId, **fields: Any) -> RecordChange:
        write_id = self._env.rng.randbytes(WRITE_ID_BYTES)
        return RecordChange(task_id=task_id, write_id=write_id, **fields)

    def _build_publish_result(self, manifest: SignedManifest, result: WriteResult) -> PublishResult:
        if not result.value:
            return PublishResult(manifest, self.write_quorum, adopted=False)
        record = decode_record(result.value)
        if record is None or record.manifest is None:
            raise Conflict("the task was deleted at the same moment", "try again")
        return PublishResult(
            record.manifest, self.write_quorum, adopted=record.manifest.hash != manifest.hash
        )

    def next_version(self, last: int | None = None) -> int:
        """The version for a new manifest, if the record had the version `last`."""
        return max(int(self.clock.now() * 1000), (last or 0) + 1)

    async def publish_many(
        self, manifests: Sequence[SignedManifest]
    ) -> dict[TaskId, PublishResult]:
        """Publishes manifests of new tasks. Publish those that are missing in the result one by
        one."""
        changes = [
            self._build_change(manifest.task_id, manifest=manifest.signed) for manifest in manifests
        ]
        deadline = trio.current_time() + BATCH_TIMEOUT_S
        found: dict[TaskId, PublishResult] = {}

        async def write_batch(at: int) -> None:
            request = WriteRecordsRequest(changes=tuple(changes[at : at + WRITE_BATCH_SIZE]))
            try:
                response = await self._send_hedged(request, WriteRecordsResponse, deadline)
            except GossipcacheError:
                return
            for mine, result in zip(manifests[at:], response.results, strict=False):
                if not result.code and not result.value:
                    found[mine.task_id] = PublishResult(mine, self.write_quorum, adopted=False)

        async with trio.open_nursery() as nursery:
            for start in range(0, len(changes), WRITE_BATCH_SIZE):
                nursery.start_soon(write_batch, start)
        return found

    async def renew(self, renewed: SignedManifest, timeout_s: float) -> PublishResult:
        """Writes a longer life or more copies for the present manifest. Raises `Conflict` if the
        task was deleted or replaced, or if the renewal would take back part of another one."""
        change = self._build_change(renewed.task_id, renewal=renewed.renewal)
        await self._write(change, trio.current_time() + timeout_s)
        return PublishResult(renewed, self.write_quorum, adopted=True)

    async def delete(
        self, tombstone: SignedTombstone, timeout_s: float, version: int | None = None
    ) -> int:
        """Publishes a deletion. Returns on how many schedulers it is durable at least. Raises
        `NotPermitted`, `Conflict` (other content since, or the record has not this `version`),
        `TimedOut`."""
        condition = "" if version is None else str(version)
        change = self._build_change(
            tombstone.task_id, tombstone=tombstone.signed, condition=condition
        )
        await self._write(change, trio.current_time() + timeout_s)
        return self.write_quorum

    async def restore(
        self,
        manifest: SignedManifest,
        timeout_s: float = RESTORE_TIMEOUT_S,
        *,
        disproves: SignedManifest | None = None,
    ) -> bool:
        """Gives a record back that all its schedulers have lost. Returns whether this manifest is
        valid now. Replaces only earlier content, or its deletion. Raises `TimedOut`.

        `disproves`: a false manifest, which is replaced too. Only schedulers may name one.
        """
        change = self._build_change(
            manifest.task_id,
            manifest=manifest.signed,
            renewal=manifest.renewal,
            is_restore=True,
            disproves=None if disproves is None else disproves.hash,
        )
        try:
            result = await self._write(change, trio.current_time() + timeout_s)
        except Conflict:
            return False
        record = decode_record(result.value)
        current = None if record is None else record.manifest
        return not result.value or (current is not None and current.hash == manifest.hash)

    async def _write(self, change: RecordChange, deadline: float) -> WriteResult:
        """The result of one change. Raises its error."""
        request = WriteRecordsRequest(changes=(replace(change, seen=None),))
        retry_request = WriteRecordsRequest(changes=(replace(change, seen=change.seen or 0),))
        while True:
            response = await self._send_hedged(
                request, WriteRecordsResponse, deadline, retry_request
            )
            request = retry_request
            for result in response.results:
                if not result.code:
                    return result
                error = from_code(result.code, result.message)
                if isinstance(error, StaleVersion):
                    error.version = result.version
                if not isinstance(error, _TRANSIENT_ERRORS):
                    raise error
            await self._sleep_before_retry(deadline)

    # Asking schedulers

    async def _sleep_before_retry(self, deadline: float) -> None:
        if trio.current_time() + RETRY_INTERVAL_S >= deadline:
            raise quorum_timeout_error()
        await trio.sleep(RETRY_INTERVAL_S)

    async def _send_hedged(
        self,
        request: ReadRecordsRequest | WriteRecordsRequest,
        response_type: type[ResponseT],
        deadline: float,
        retry_request: ReadRecordsRequest | WriteRecordsRequest | None = None,
    ) -> ResponseT:
        """The answer of a scheduler. If it is late, the next one is asked too, by the request
        `again`."""
        outcomes: list[ResponseT | GossipcacheError] = []
        finished = trio.Event()
        config = self._config

        async def send_to(node: NodeId, request: ReadRecordsRequest | WriteRecordsRequest) -> None:
            try:
                timeout_s = config.request_timeout_s
                outcomes.append(await self._links.request(node, request, response_type, timeout_s))
            except _TRANSIENT_ERRORS:
                pass
            except GossipcacheError as error:
                outcomes.append(error)
            finished.set()

        is_single_write = isinstance(request, WriteRecordsRequest) and len(request.changes) == 1
        if isinstance(request, ReadRecordsRequest):
            task_id, hedge_delay_s = request.task_ids[0], READ_HEDGE_DELAY_S
        else:  # A busy machine takes longer for many writes, and would do all of them twice.
            task_id = request.changes[0].task_id
            hedge_delay_s = WRITE_HEDGE_DELAY_S if is_single_write else config.request_timeout_s
        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.deadline = deadline
            while not outcomes:
                for node in self._rank_coordinators(TaskId(task_id), owner_first=is_single_write):
                    finished = trio.Event()
                    nursery.start_soon(send_to, node, request)
                    request = retry_request or request
                    with trio.move_on_after(hedge_delay_s):
                        await finished.wait()
                    if outcomes:
                        break
                else:
                    await trio.sleep(RETRY_INTERVAL_S)
                    hedge_delay_s = min(2 * hedge_delay_s, config.request_timeout_s)
            nursery.cancel_scope.cancel()
        if not outcomes:
            raise quorum_timeout_error()
        if isinstance(outcomes[0], GossipcacheError):
            raise outcomes[0]
        return outcomes[0]

    def _rank_coordinators(self, task_id: TaskId, *, owner_first: bool) -> list[NodeId]:
        """The schedulers to ask, the best one first. Rival writers of a record take turns at its
        owner."""
        replicas = filter(self._dependencies.is_alive, self._dependencies.ring().replicas(task_id))
        local = [self._me] if self._server is not None else []
        order = (*replicas, *local) if owner_first else (*local, *replicas)
        return list(dict.fromkeys(order)) or list(self._dependencies.schedulers())[:RECORD_REPLICAS]


def _decode_unexpired(value: bytes, now_s: float) -> TaskRecord | None:
    """The record in a register's value, None if it has expired."""
    record = decode_record(value)
    task = None if record is None else record.manifest
    return None if task is not None and task.manifest.is_expired(now_s) else record
