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

from gossipcache.dht.records.acceptor import quorum
from gossipcache.dht.records.mutations import TaskRecord, record_of
from gossipcache.dht.records.proposer import no_answer
from gossipcache.dht.records.server import AWAIT_S, RecordServer, Surroundings, estimate_remote_time
from gossipcache.dht.ring import REPLICAS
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
MANY_TIMEOUT_S = 10.0
RESTORE_TIMEOUT_S = 10.0
AGAIN_S = 0.1
AHEAD_MS = 10
MAX_WRITTEN = 48
"""Most manifests in one message, so that it stays below 64 KiB."""
MAX_LAST_READ = 1000
"""So many records are remembered for times when no scheduler answers."""
PAGE_TIMEOUT_S = 2.0
"""How long a page of a list waits for silent schedulers."""

MAX_AWAITED = 128
"""For so many records at once, schedulers are asked to tell of later versions. A scheduler answers
only 256 questions of one node at a time, and the node needs it for more than that."""
LOOK_AGAIN_S = 5.0
"""How often the node looks at further records."""

MAX_UNCONFIRMED_S = 24 * 3600.0
"""After this long without a second clock, the remaining scheduler is believed. Otherwise nothing
would ever expire in a cluster that has lost the others permanently."""

_TRANSIENT = (Busy, NodeUnreachable, NotReady, ProtocolError, TimedOut)
Reply = TypeVar("Reply", ReadRecordsResponse, WriteRecordsResponse)


@dataclass(frozen=True)
class Published:
    """The valid manifest, durable on `copies` schedulers at least. `adopted`: another node has
    published it, with the same content."""

    manifest: SignedManifest
    copies: int
    adopted: bool


@dataclass(frozen=True)
class Page:
    """Some tasks of the cluster, by name."""

    tasks: tuple[ListedTask, ...]
    until: TaskName | None
    """The next page begins after this name. None: there are no more tasks."""
    silent: tuple[NodeId, ...]
    """Schedulers that did not answer. Tasks can be missing because of them."""


class SchedulerClock:
    """The time that a scheduler last reported, advanced by the monotonic clock.

    Times are in seconds since 1970. Worker threads may read them.
    """

    def __init__(self, local_time: Callable[[], float], monotonic: Callable[[], float]) -> None:
        self._local_time = local_time
        self._monotonic = monotonic
        self._offset_s: float | None = None
        self._latest_offset_s = -inf
        self._confirmed_offset_s = -inf
        self._confirmed_at = monotonic()

    def update(self, earliest_s: float, latest_s: float, *, is_confirmed: bool) -> None:
        """Record that the schedulers' time now lies between `earliest_s` and `latest_s`."""
        now = self._monotonic()
        self._offset_s, self._latest_offset_s = earliest_s - now, latest_s - now
        if is_confirmed:
            self._confirmed_at = now
        if is_confirmed or now - self._confirmed_at > MAX_UNCONFIRMED_S:
            self._confirmed_offset_s = self._offset_s

    @property
    def is_known(self) -> bool:
        """Whether any scheduler has reported its time."""
        return self._offset_s is not None

    def now(self) -> float:
        """Return the time for versions and timestamps; the local time until it `is_known`."""
        return self._local_time() if self._offset_s is None else self._monotonic() + self._offset_s

    def confirmed(self) -> float:
        """Return the time by which to judge expiry, or minus infinity if there is none yet.

        This ignores a scheduler that is cut off from the others, because nobody checks its clock.
        """
        return self._monotonic() + self._confirmed_offset_s

    def latest(self) -> float:
        """Return the time at which a new TTL starts: the latest one that may be right."""
        offset_s = max(self._latest_offset_s, self._confirmed_offset_s)
        return max(self.now(), self._monotonic() + offset_s)


class RecordService:
    """The records, as one node uses them."""

    def __init__(
        self,
        env: Env,
        config: RecordConfig,
        me: NodeId,
        cluster_id: bytes,
        links: RpcTransport,
        metrics: Metrics,
        around: Surroundings,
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
        self._around = around
        self._server: RecordServer | None = None
        if is_scheduler:
            self._server = RecordServer(env, me, cluster_id, links, metrics, around, journal_path)
        self._moved = trio.Event()
        """Set when schedulers come or go. Then other schedulers may keep a record."""
        self._last_read: dict[TaskId, TaskRecord] = {}
        """The records that were read last, in this order."""
        self.clock = SchedulerClock(env.wall_time, trio.lowlevel.current_clock().current_time)
        """The schedulers' time. Every read updates it."""
        self._awaited = 0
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
    def is_settled(self) -> bool:
        """Whether this scheduler and all others alive are on one ring, with all their records.
        Until then, a record can be missing here. Always True for a peer."""
        return self._server is None or self._server.is_settled

    def members_changed(self) -> None:
        """Schedulers came or went."""
        self._moved.set()
        self._moved = trio.Event()
        if self._server is not None:
            self._server.wake()

    # What this node has as a scheduler

    def local(self, task_id: TaskId) -> TaskRecord | None:
        """The record that this scheduler stores, also if it has expired. It can be outdated."""
        if self._server is None:
            return None
        return record_of(self._server.replica.find(task_id).value)

    def known_tags(self, cid: str) -> tuple[str, ...]:
        """See `RecordServer.tags`."""
        return () if self._server is None else self._server.tags(cid)

    @property
    def ring(self) -> VersionedRing:
        """The ring on which the schedulers agreed, as this one knows it."""
        return NO_RING if self._server is None else self._server.replica.ring

    @property
    def record_count(self) -> int:
        """How many records are here."""
        return 0 if self._server is None else len(self._server.replica.registers)

    @property
    def copies(self) -> int:
        """On how many schedulers each record is durable at least."""
        # A scheduler knows the ring earlier than the member list shows it.
        members = self.ring.members or self._around.ring().members
        return quorum(members[:REPLICAS])

    # Reading

    async def read(self, task_id: TaskId, *, timeout_s: float) -> TaskRecord | None:
        """The record of a task, or None if there is none, or an expired one. Raises `TimedOut` if
        too few schedulers answered in time."""
        found = await self.read_many((task_id,), timeout_s)
        if task_id not in found:
            raise no_answer()
        return found[task_id]

    async def manifest(self, task_id: TaskId, *, timeout_s: float) -> SignedManifest | None:
        """The manifest in the record, or None if there is no content. Raises `TimedOut`."""
        record = await self.read(task_id, timeout_s=timeout_s)
        return None if record is None else record.manifest

    async def read_many(
        self, task_ids: Sequence[TaskId], timeout_s: float = MANY_TIMEOUT_S
    ) -> dict[TaskId, TaskRecord | None]:
        """The same for many tasks. Those without an answer are missing in the result."""
        found: dict[TaskId, TaskRecord | None] = {}
        deadline = trio.current_time() + timeout_s
        left = list(dict.fromkeys(task_ids))
        with suppress(TimedOut):
            while left:
                some = tuple(left[:MAX_TASKS_PER_MESSAGE])
                sent_at = trio.current_time()
                answer = await self._ask(
                    ReadRecordsRequest(task_ids=some), ReadRecordsResponse, deadline
                )
                self.clock.update(
                    estimate_remote_time(self._env, answer.wall_s, sent_at),
                    estimate_remote_time(self._env, answer.latest_wall_s, sent_at),
                    is_confirmed=answer.is_time_confirmed,
                )
                for task_id, value in zip(some, answer.values, strict=False):
                    if value is not None:
                        found[task_id] = record = _valid(value, answer.wall_s)
                        self._note_read(task_id, record)
                if some[0] not in found:
                    await self._wait(deadline)
                left = [task_id for task_id in left if task_id not in found]
        return found

    def last_read(self, task_id: TaskId) -> TaskRecord | None:
        """The record as it was when this node last read it. None: that is long ago, or there was
        none."""
        return self._last_read.get(task_id)

    def age_s(self, task_id: TaskId) -> float:
        """How long ago the record was written that this node read last, by the schedulers' clocks.
        Infinity: that is long ago."""
        record = self.last_read(task_id)
        if record is None or not record.history:
            return inf
        return self.clock.now() - record.history[-1].at_s

    async def sync_clock(self, timeout_s: float) -> None:
        """Update `clock` by reading an arbitrary record. Raises `TimedOut`."""
        await self.read(derive_task_id(self._me.hex(), ""), timeout_s=timeout_s)

    def _note_read(self, task_id: TaskId, record: TaskRecord | None) -> None:
        self._last_read.pop(task_id, None)
        if record is not None:
            self._last_read[task_id] = record
        if len(self._last_read) > MAX_LAST_READ:
            del self._last_read[next(iter(self._last_read))]

    async def await_version(self, task_id: TaskId, version: int) -> None:
        """Returns when the record may have a later version than this; after half a minute in any
        case. Asks the owner, which is the first to get a write."""
        if self._awaited >= MAX_AWAITED:
            await trio.sleep(LOOK_AGAIN_S)
            return
        self._awaited += 1
        try:
            await self._await_version(WatchRecordRequest(task_id=task_id, version=version))
        finally:
            self._awaited -= 1

    async def _await_version(self, message: WatchRecordRequest) -> None:
        limit_s = AWAIT_S + self._config.request_timeout_s

        async def ask_owner() -> None:
            for owner in self._around.ring().replicas(TaskId(message.task_id), 1):
                with suppress(GossipcacheError):
                    await self._links.request(owner, message, WatchRecordResponse, limit_s)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask_owner)
            await self._moved.wait()
            nursery.cancel_scope.cancel()

    # The tasks of the whole cluster

    async def list_tasks(self, prefix: str, after: TaskName | None) -> Page:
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
        asked = self._around.ring().members or tuple(self._around.schedulers())
        answers = await self._listed_by(asked, ListTasksRequest(prefix=prefix, after=after))
        if not answers:
            raise TimedOut(
                "no scheduler says which tasks there are",
                "see `gossipcache members` for schedulers that are gone, and try again",
            )
        missing = tuple(node for node in asked if node not in answers)
        silent = missing if len(missing) > 1 else ()
        until = min((one.until for one in answers.values() if one.until is not None), default=None)
        listed: dict[TaskName, list[ListedTask]] = {}
        for answer in answers.values():
            for task in answer.tasks:
                if until is None or task.name <= until:
                    listed.setdefault(task.name, []).append(task)
        found = {
            name: max(tasks, key=lambda task: (task.version, task.copies))
            for name, tasks in sorted(listed.items())
        }
        if len(answers) > 1 and not silent:
            doubtful = {
                derive_task_id(name.cid, name.tag): name
                for name, task in found.items()
                if sum(one.version == task.version for one in listed[name]) < 2
            }
            for task_id, record in (await self.read_many(tuple(doubtful))).items():
                if record is None or record.manifest is None:
                    del found[doubtful[task_id]]
        return Page(tuple(found.values()), until, silent)

    async def _listed_by(
        self, asked: Sequence[NodeId], message: ListTasksRequest
    ) -> dict[NodeId, ListTasksResponse]:
        """The pages of all schedulers but one, or of those that answer in time."""
        after = message.after
        answers: dict[NodeId, ListTasksResponse] = {}
        refusals: list[NotPermitted] = []

        async def ask(node: NodeId) -> None:
            while True:
                try:
                    answer = await self._links.request(
                        node, message, ListTasksResponse, self._config.request_timeout_s
                    )
                except (Busy, NotReady):
                    await trio.sleep(AGAIN_S)
                    continue
                except NotPermitted as refusal:
                    refusals.append(refusal)
                    return
                except GossipcacheError:
                    return
                break
            if after is not None and answer.until is not None and answer.until <= after:
                return  # Otherwise the listing would not end.
            answers[node] = answer
            if len(asked) - len(answers) < min(2, len(asked)):
                nursery.cancel_scope.cancel()

        with trio.move_on_after(PAGE_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for node in asked:
                    nursery.start_soon(ask, node)
        if refusals and not answers:
            raise refusals[0]
        return answers

    # Writing

    async def publish(
        self,
        mine: SignedManifest,
        sign_again: Callable[[int], SignedManifest],
        *,
        condition: str = "",
        seen: int | None = None,
        timeout_s: float,
    ) -> Published:
        """Publishes a manifest. `sign_again` signs it for a later version, if that is needed.

        `condition` says what may stand there now, see `RecordChange`; by default nothing, or the same
        content, which is then adopted. `seen`: the version that was read before. Raises `Conflict`,
        `NotPermitted`, `ClockSkew`, and `TimedOut`.
        """
        deadline = trio.current_time() + timeout_s
        change = self._change(mine.task_id, manifest=mine.signed, condition=condition, seen=seen)
        for attempt in count(1):
            try:
                result = await self._write(change, deadline)
            except StaleVersion as error:
                # Of many writers, others can be faster again and again. So the room grows.
                mine = sign_again(self.next_version(error.version) + AHEAD_MS * 2**attempt)
                change = replace(change, manifest=mine.signed)
            else:
                return self._published(mine, result)
        raise AssertionError

    def _change(self, task_id: TaskId, **fields: Any) -> RecordChange:
        write_id = self._env.rng.randbytes(WRITE_ID_BYTES)
        return RecordChange(task_id=task_id, write_id=write_id, **fields)

    def _published(self, mine: SignedManifest, result: WriteResult) -> Published:
        if not result.value:
            return Published(mine, self.copies, adopted=False)
        record = record_of(result.value)
        if record is None or record.manifest is None:
            raise Conflict("the task was deleted at the same moment", "try again")
        return Published(record.manifest, self.copies, adopted=record.manifest.hash != mine.hash)

    def next_version(self, last: int | None = None) -> int:
        """The version for a new manifest, if the record had the version `last`."""
        return max(int(self.clock.now() * 1000), (last or 0) + 1)

    async def publish_many(self, manifests: Sequence[SignedManifest]) -> dict[TaskId, Published]:
        """Publishes manifests of new tasks. Publish those that are missing in the result one by
        one."""
        changes = [self._change(mine.task_id, manifest=mine.signed) for mine in manifests]
        deadline = trio.current_time() + MANY_TIMEOUT_S
        found: dict[TaskId, Published] = {}

        async def write(at: int) -> None:
            request = WriteRecordsRequest(changes=tuple(changes[at : at + MAX_WRITTEN]))
            try:
                answer = await self._ask(request, WriteRecordsResponse, deadline)
            except GossipcacheError:
                return
            for mine, result in zip(manifests[at:], answer.results, strict=False):
                if not result.code and not result.value:
                    found[mine.task_id] = Published(mine, self.copies, adopted=False)

        async with trio.open_nursery() as nursery:
            for at in range(0, len(changes), MAX_WRITTEN):
                nursery.start_soon(write, at)
        return found

    async def renew(self, renewed: SignedManifest, timeout_s: float) -> Published:
        """Writes a longer life or more copies for the present manifest. Raises `Conflict` if the
        task was deleted or replaced, or if the renewal would take back part of another one."""
        change = self._change(renewed.task_id, renewal=renewed.renewal)
        await self._write(change, trio.current_time() + timeout_s)
        return Published(renewed, self.copies, adopted=True)

    async def delete(
        self, tombstone: SignedTombstone, timeout_s: float, version: int | None = None
    ) -> int:
        """Publishes a deletion. Returns on how many schedulers it is durable at least. Raises
        `NotPermitted`, `Conflict` (other content since, or the record has not this `version`),
        `TimedOut`."""
        condition = "" if version is None else str(version)
        change = self._change(tombstone.task_id, tombstone=tombstone.signed, condition=condition)
        await self._write(change, trio.current_time() + timeout_s)
        return self.copies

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
        change = self._change(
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
        record = record_of(result.value)
        stands = None if record is None else record.manifest
        return not result.value or (stands is not None and stands.hash == manifest.hash)

    async def _write(self, change: RecordChange, deadline: float) -> WriteResult:
        """The result of one change. Raises its error."""
        request = WriteRecordsRequest(changes=(replace(change, seen=None),))
        again = WriteRecordsRequest(changes=(replace(change, seen=change.seen or 0),))
        while True:
            answer = await self._ask(request, WriteRecordsResponse, deadline, again)
            request = again
            for result in answer.results:
                if not result.code:
                    return result
                error = from_code(result.code, result.message)
                if isinstance(error, StaleVersion):
                    error.version = result.version
                if not isinstance(error, _TRANSIENT):
                    raise error
            await self._wait(deadline)

    # Asking schedulers

    async def _wait(self, deadline: float) -> None:
        if trio.current_time() + AGAIN_S >= deadline:
            raise no_answer()
        await trio.sleep(AGAIN_S)

    async def _ask(
        self,
        request: ReadRecordsRequest | WriteRecordsRequest,
        kind: type[Reply],
        deadline: float,
        again: ReadRecordsRequest | WriteRecordsRequest | None = None,
    ) -> Reply:
        """The answer of a scheduler. If it is late, the next one is asked too, by the request
        `again`."""
        outcomes: list[Reply | GossipcacheError] = []
        news = trio.Event()
        config = self._config

        async def ask(node: NodeId, request: ReadRecordsRequest | WriteRecordsRequest) -> None:
            try:
                limit_s = config.request_timeout_s
                outcomes.append(await self._links.request(node, request, kind, limit_s))
            except _TRANSIENT:
                pass
            except GossipcacheError as error:
                outcomes.append(error)
            news.set()

        is_one_write = isinstance(request, WriteRecordsRequest) and len(request.changes) == 1
        if isinstance(request, ReadRecordsRequest):
            task_id, wait_s = request.task_ids[0], READ_HEDGE_DELAY_S
        else:  # A busy machine takes longer for many writes, and would do all of them twice.
            task_id = request.changes[0].task_id
            wait_s = WRITE_HEDGE_DELAY_S if is_one_write else config.request_timeout_s
        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.deadline = deadline
            while not outcomes:
                for node in self._candidates(TaskId(task_id), owner_first=is_one_write):
                    news = trio.Event()
                    nursery.start_soon(ask, node, request)
                    request = again or request
                    with trio.move_on_after(wait_s):
                        await news.wait()
                    if outcomes:
                        break
                else:
                    await trio.sleep(AGAIN_S)
                    wait_s = min(2 * wait_s, config.request_timeout_s)
            nursery.cancel_scope.cancel()
        if not outcomes:
            raise no_answer()
        if isinstance(outcomes[0], GossipcacheError):
            raise outcomes[0]
        return outcomes[0]

    def _candidates(self, task_id: TaskId, *, owner_first: bool) -> list[NodeId]:
        """The schedulers to ask, the best one first. Rival writers of a record take turns at its
        owner."""
        replicas = filter(self._around.is_alive, self._around.ring().replicas(task_id))
        mine = [self._me] if self._server is not None else []
        order = (*replicas, *mine) if owner_first else (*mine, *replicas)
        return list(dict.fromkeys(order)) or list(self._around.schedulers())[:REPLICAS]


def _valid(value: bytes, now_s: float) -> TaskRecord | None:
    """The record in a register's value, None if it has expired."""
    record = record_of(value)
    task = None if record is None else record.manifest
    return None if task is not None and task.manifest.is_expired(now_s) else record
