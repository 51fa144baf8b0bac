"""The scheduler's side of the records: it answers nodes and other schedulers."""

from __future__ import annotations

from collections import Counter
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Hashable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from heapq import nlargest
from itertools import islice
from math import inf
from pathlib import PurePath
from weakref import WeakValueDictionary

import trio
from msgspec.structs import replace

from gossipcache.dht.records.acceptor import RING, ROW_BYTES, Replica, value_of
from gossipcache.dht.records.mutations import (
    TOMBSTONE_S,
    Write,
    due,
    manifest_of,
    policy_number,
    was_over,
)
from gossipcache.dht.records.name_index import Names
from gossipcache.dht.records.proposer import Answers, Proposer, Results
from gossipcache.dht.records.reconfiguration import Agreement
from gossipcache.dht.records.wal import RecordLog
from gossipcache.dht.ring import REPLICAS, Ring
from gossipcache.errors import GossipcacheError, IntegrityError, NoSpace, NotPermitted, NotReady
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.protocol.codec import Message, encode, take_page
from gossipcache.protocol.manifest import SignedManifest, verify_manifest
from gossipcache.protocol.messages.diagnostics import (
    MAX_CHANGED_TASKS,
    ChangedTask,
    ListChangesRequest,
    ListChangesResponse,
)
from gossipcache.protocol.messages.paxos import (
    PaxosAcceptRequest,
    PaxosPrepareRequest,
    PaxosReadRequest,
    PaxosResponse,
    Register,
    RingExchangeRequest,
    RingExchangeResponse,
    StateTransferRequest,
    StateTransferResponse,
)
from gossipcache.protocol.messages.records import (
    MAX_TASKS_PER_MESSAGE,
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
from gossipcache.system.concurrency import supervise
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics

ASK_S = 1.0
"""How long a scheduler waits for the answers of others."""
AWAIT_S = 30.0
"""How long a scheduler waits for a later version of a record before it answers."""
FIRST_STEP_S, LAST_STEP_S = 0.1, 1.0
"""How soon the agreement goes on while something is left to do."""
QUIET_STEP_S = 60.0
REPAIR_INTERVAL_S = 1.0
MAX_INCOMPLETE = 10_000
MAX_RECORDS = 4_000_000
"""If a scheduler keeps more, only nodes that have made less than an equal share make new ones."""
MAX_OF_PEER = 1_000_000
MAX_OF_INVITE = 3_000_000
"""The same for one peer, and for all peers of one invite together. So one code leaves room to
others, however many keys it admits."""
MIN_OF_PEER = 300
"""A peer may always have so many."""
FORGET_INTERVAL_S = 3600.0
CLOCK_VALID_S = 2.0
CLOCK_TOLERANCE_S = 5.0
"""If the median of the clocks is less certain than this, we wait for the remaining replicas."""
CHANGES_FOR_S = 1.0
MAX_SCANNED = 10_000
"""So many records are looked at before other work goes on. This takes about 3 ms."""

_ANSWERS: dict[type[Message], type[Message]] = {
    PaxosReadRequest: PaxosResponse,
    PaxosPrepareRequest: PaxosResponse,
    PaxosAcceptRequest: PaxosResponse,
    StateTransferRequest: StateTransferResponse,
    RingExchangeRequest: RingExchangeResponse,
}


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What the records need from the rest of the node."""

    ring: Callable[[], Ring]
    """The schedulers that nodes ask. The members of the agreed ring, as far as they are alive."""
    is_alive: Callable[[NodeId], bool]
    schedulers: Callable[[], Iterable[NodeId]]
    """The schedulers that are alive, with this node if it is one."""
    is_sole_scheduler: Callable[[], bool]
    """Whether the cluster has no other scheduler, not even an unreachable one."""
    may_write: Callable[[NodeId, NodeId], bool]
    """Whether the first node may replace or delete what the second one has published."""
    share_of: Callable[[NodeId], bytes | None]
    """The invite of a peer; see `TrustStore.quota_group`."""
    reach_policy: Callable[[int], Awaitable[None]]
    """Fetches the policy with that number, which can say who may delete. 0: none is needed."""
    on_void: Callable[[NodeId, int], None]
    """Called with a node and the number of invalid signatures that it sent."""
    copies: Callable[[TaskId, bytes], Sequence[NodeId]]
    """The nodes that have all pieces of a manifest, as far as this scheduler knows."""
    on_over: Callable[[TaskId], None]
    """Called when a task was deleted, or has new content."""


class RecordServer:
    """The records and the ring at one scheduler."""

    def __init__(
        self,
        env: Env,
        me: NodeId,
        cluster_id: bytes,
        links: RpcTransport,
        metrics: Metrics,
        around: Surroundings,
        journal_path: PurePath,
    ) -> None:
        self._env = env
        self._me = me
        self._cluster_id = cluster_id
        self._links = links
        self._metrics = metrics
        self._around = around
        self._path = journal_path
        self._nursery: trio.Nursery | None = None
        self._writing: WeakValueDictionary[Hashable, trio.Lock] = WeakValueDictionary()
        """The records that this scheduler is writing, and the same for each node."""
        self._made: Counter[NodeId] = Counter()
        """How many new records each node has written or tried to write here in the last 30 days."""
        self._made_by_invite: Counter[bytes] = Counter()
        """The same for all peers of an invite."""
        self._counted_since = 0.0
        self._incomplete: dict[TaskId, None] = {}
        """Records that one of their schedulers has missed or refused. All get them again."""
        self._awaited: WeakValueDictionary[TaskId, trio.Event] = WeakValueDictionary()
        """Records of which nodes await a later version. The event is set when one is stored."""
        self._clocks: dict[NodeId, tuple[float, float]] = {}
        """When the clock of a scheduler was read (monotonic s), and what it showed (s)."""
        self._news = trio.Event()
        self._forgot_at = -inf
        self._changes: tuple[ChangedTask, ...] = ()
        self._changes_until = -inf
        """`_changes` are told until then."""
        self._looking = trio.Lock()
        self.synced = trio.Event()
        """Set when this scheduler is on the ring and has all its records, or when all members of
        the ring have died."""
        self._reset()
        for kind in _ANSWERS:
            links.register_handler(kind, self._on_scheduler)
        links.register_handler(ReadRecordsRequest, self._read)
        links.register_handler(WriteRecordsRequest, self._write)
        links.register_handler(WatchRecordRequest, self._await_version)
        links.register_handler(ListTasksRequest, self._list_tasks)
        links.register_handler(ListChangesRequest, self._list_changes)

    def _reset(self) -> None:
        self.replica = Replica(self._me)
        self._names = Names(self.replica)
        self._log = RecordLog(self._env, self._path, self._metrics, self.replica)
        self._proposer = Proposer(self.replica, self, self._env.rng)
        self._agreement = Agreement(self._proposer, self._around.schedulers)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keeps records until cancelled. Raises `UnsupportedVersion` for a journal of a newer
        version, and `OSError`, also if the journal has gone bad. The next run then copies the
        records from other schedulers."""
        self._reset()
        try:
            await self._log.open()
            async with trio.open_nursery() as self._nursery:
                task_status.started()
                for what, loop in (
                    ("the repair of records", self._repair),
                    ("the agreement on the ring", self._agree),
                ):
                    self._nursery.start_soon(supervise, self._metrics, what, loop)
                await self._log.damaged.wait()
                raise OSError("the journal of the records has gone bad")
        finally:
            self._nursery = None
            await self._log.close()

    # The other schedulers

    async def ask(
        self, messages: Mapping[NodeId, Message], enough: Callable[[Answers], bool]
    ) -> Answers:
        """See `Network`. Messages that are not waited for any more still arrive."""
        if self._nursery is None:
            raise NotReady("this scheduler is starting or stopping")
        answers: Answers = {}
        left = len(messages)
        news = trio.Event()

        async def ask_one(node: NodeId, message: Message) -> None:
            nonlocal left
            sent_at = trio.current_time()
            try:
                kind = _ANSWERS[type(message)]
                answers[node] = answer = await self._links.request(node, message, kind, ASK_S)
                if isinstance(answer, PaxosResponse):
                    wall_s = estimate_remote_time(self._env, answer.wall_s, sent_at)
                    self._clocks[node] = trio.current_time(), wall_s
            except (GossipcacheError, OSError):
                self._metrics.count("scheduler_requests_failed")
            finally:
                if isinstance(message, PaxosAcceptRequest):
                    self._note_incomplete(_not_stored(message, answers.get(node)))
                left -= 1
                news.set()

        for node, message in messages.items():
            self._nursery.start_soon(ask_one, node, message)
        with trio.move_on_after(ASK_S):
            while left and not (enough(answers) and self._is_time_certain()):
                await news.wait()
                news = trio.Event()
        return dict(answers)

    async def pause(self, seconds: float) -> None:
        """See `Network`."""
        await trio.sleep(seconds)

    async def _on_scheduler(self, peer: Peer, message: Message) -> Message:
        """The answer, when all that it depends on is durable."""
        if "scheduler" not in peer.roles:
            raise NotPermitted("only schedulers may send this message")
        if self._nursery is None:
            raise NotReady("this scheduler is starting or stopping")
        proposals = message.proposals if isinstance(message, PaxosAcceptRequest) else ()
        before = {
            TaskId(one.key): self.replica.find(one.key) for one in proposals if one.key != RING
        }
        known = self.replica.ring, set(self.replica.lost)
        answer = self.replica.receive(message, peer.node_id)
        await self._log.write()
        for key, old in before.items():
            if (awaited := self._awaited.pop(key, None)) is not None:
                awaited.set()
            if old.value and _content(self.replica.find(key)) != _content(old):
                self._around.on_over(key)
        if known != (self.replica.ring, self.replica.lost):
            self.wake()
        if isinstance(answer, PaxosResponse):
            return replace(answer, wall_s=int(self._env.wall_time()))
        return answer

    @property
    def is_settled(self) -> bool:
        """See `Agreement.is_settled`."""
        return self._agreement.is_settled

    def wake(self) -> None:
        """The members or the ring have changed."""
        self._news.set()

    async def _agree(self) -> None:
        wait_s, has_caught_up = FIRST_STEP_S, False
        while True:
            self._news = news = trio.Event()
            ring = self.replica.ring
            await self._agreement.step(trio.current_time())
            await self._log.write()
            state = self.replica.state
            is_orphan = state.ring.number and not set(state.ring.members) & set(
                self._around.schedulers()
            )
            if is_orphan or (self._me in state.ring.members and state.is_ready):
                self.synced.set()
            if not has_caught_up and self._agreement.is_settled:
                missed = await self._agreement.find_missed()
                has_caught_up = missed is not None
                self._incomplete |= dict.fromkeys(missed or ())
            if self._agreement.is_settled and has_caught_up:
                await self._forget()
                wait_s = QUIET_STEP_S
            elif self.replica.ring != ring or wait_s == QUIET_STEP_S:
                wait_s = FIRST_STEP_S
            else:
                wait_s = min(2 * wait_s, LAST_STEP_S)
            with trio.move_on_after(wait_s):
                await news.wait()

    def _note_incomplete(self, keys: Iterable[TaskId]) -> None:
        for key in keys:
            if len(self._incomplete) < MAX_INCOMPLETE:
                self._incomplete[key] = None

    async def _repair(self) -> None:
        """Writes records again that some of their schedulers do not have."""
        while True:
            await trio.sleep(REPAIR_INTERVAL_S)
            if not self._agreement.is_settled:
                self.wake()  # The answer to a request can show another ring.
            keys = tuple(islice(self._incomplete, MAX_TASKS_PER_MESSAGE))
            complete = await self._proposer.complete(keys)
            for key in keys:
                self._incomplete.pop(key, None)
            # Records that fail again go to the end of the queue.
            self._note_incomplete(key for key in keys if key not in complete)

    async def _forget(self) -> None:
        """Removes the records of tasks that ended so long ago that no node can have missed it."""
        now = trio.current_time()
        if now >= self._forgot_at + FORGET_INTERVAL_S:
            self._forgot_at = now
            if now >= self._counted_since + TOMBSTONE_S:
                self._counted_since = now
                self._made.clear()
                self._made_by_invite.clear()
            keys = due(self.replica, self._env.wall_time() - TOMBSTONE_S)
            for at in range(0, len(keys), MAX_TASKS_PER_MESSAGE):
                # By its own clock alone, a scheduler could forget tasks that others still need.
                await self._proposer.forget(
                    keys[at : at + MAX_TASKS_PER_MESSAGE],
                    lambda register: was_over(register, self._wall_s() - TOMBSTONE_S),
                )

    # All nodes

    async def _await_version(self, _peer: Peer, message: WatchRecordRequest) -> WatchRecordResponse:
        key = TaskId(message.task_id)
        with trio.move_on_after(AWAIT_S):
            while self.replica.find(key).version <= message.version:
                await self._awaited.setdefault(key, trio.Event()).wait()
        return WatchRecordResponse()

    async def _list_tasks(self, _peer: Peer, message: ListTasksRequest) -> ListTasksResponse:
        """Raises `NotReady` while records are read from the disk, or copied to this scheduler."""
        if self._nursery is None or not self.replica.state.is_ready:
            raise NotReady("this scheduler does not have all its records yet")
        while self._names.learn():
            await trio.lowlevel.checkpoint()
        return self._names.page(message, self._wall_s(), self._around.copies)

    async def _list_changes(self, _peer: Peer, _message: ListChangesRequest) -> ListChangesResponse:
        """Looks at all records, but at most once in `CHANGES_FOR_S`."""
        async with self._looking:
            if trio.current_time() >= self._changes_until:
                self._changes = await self._latest()
                self._changes_until = trio.current_time() + CHANGES_FOR_S
            return ListChangesResponse(tasks=self._changes)

    async def _latest(self) -> tuple[ChangedTask, ...]:
        registers, latest = self.replica.registers, list[tuple[int, TaskId]]()
        keys = iter(list(registers))
        while some := list(islice(keys, MAX_SCANNED)):
            latest += [(registers[key].version, key) for key in some if key in registers]
            latest = nlargest(MAX_CHANGED_TASKS, latest)
            await trio.lowlevel.checkpoint()
        return take_page(self._changed(key for _, key in latest), lambda one: len(encode(one)))

    def _changed(self, keys: Iterable[TaskId]) -> Iterator[ChangedTask]:
        for key in keys:
            value = value_of(self.replica.find(key))
            signed = None if value is None else manifest_of(value)
            if value is not None and signed is not None:
                name = TaskName(signed.manifest.cid, signed.manifest.tag)
                yield ChangedTask(name, value.history)

    def tags(self, cid: str) -> tuple[str, ...]:
        """The tags under which this scheduler knows `cid`. After a start, it first knows those of
        the latest tasks only, so that nobody waits."""
        self._names.learn()
        message = ListTasksRequest(prefix=cid, after=None)
        page = self._names.page(message, self._wall_s(), self._around.copies)
        return tuple(task.name.tag for task in page.tasks if task.name.cid == cid)

    async def _read(self, _peer: Peer, message: ReadRecordsRequest) -> ReadRecordsResponse:
        found = await self._proposer.read(map(TaskId, message.task_ids))
        registers = (found.get(TaskId(task_id)) for task_id in message.task_ids)
        values = [one.value if isinstance(one, Register) else None for one in registers]
        if all(value is None for value in values):
            raise NotReady("this scheduler reaches too few replicas")  # another one may reach them
        some = take_page(values, lambda value: len(value or b"") + ROW_BYTES)
        earliest_s, latest_s = self._median_times()
        return ReadRecordsResponse(
            values=some,
            wall_s=int(earliest_s),
            latest_wall_s=int(latest_s),
            is_time_confirmed=len(self._recent_times()) > 1 or self._around.is_sole_scheduler(),
        )

    async def _write(self, peer: Peer, message: WriteRecordsRequest) -> WriteRecordsResponse:
        """This is the only way to change a record."""
        sender = peer.node_id
        changes = {TaskId(change.task_id): change for change in message.changes}
        await self._around.reach_policy(max(map(policy_number, changes.values()), default=0))
        manifests, found = await self._env.workers.run(partial(self._opened, changes))
        self._blame(sender, found)
        is_trusted = sender == self._me or self._around.share_of(sender) is None
        writes = {
            key: Write(
                change=change,
                manifest=manifests.get(key),
                sender=sender,
                cluster_id=self._cluster_id,
                wall_s=self._wall_s,
                forgotten=self.replica.state.forgotten,
                may_write=self._around.may_write,
                is_trusted=is_trusted,
            )
            for key, change in changes.items()
            if key not in found
        }
        if not self._has_room(writes, sender):
            found |= dict.fromkeys(writes, _no_room())
            writes.clear()
        async with self._alone(writes, sender):
            written = await self._proposer.write(writes)
        self._blame(sender, written)
        found |= written
        # A holder that restores a record which is there has met a scheduler without it.
        self._note_incomplete(
            key for key, one in writes.items() if one.change.is_restore and one.is_present
        )
        results = [_result(found[key], writes.get(key)) for key in changes]
        return WriteRecordsResponse(
            results=take_page(results, lambda one: len(one.value) + ROW_BYTES)
        )

    def _blame(self, sender: NodeId, results: Results) -> None:
        """Charges `sender` for invalid signatures."""
        if void := sum(isinstance(error, IntegrityError) for error in results.values()):
            self._around.on_void(sender, void)

    def _has_room(self, keys: Collection[TaskId], sender: NodeId) -> bool:
        """Whether `sender` may write these records. Also a write that fails takes room. This node's
        own user may always write, also records that other schedulers keep."""
        known = self.replica.registers
        new = sum(key not in known for key in keys)
        is_member = self._around.is_alive(sender)
        invite = self._around.share_of(sender)
        if is_member:
            self._made[sender] += new
            if invite is not None:
                self._made_by_invite[invite] += new
        if not new or sender == self._me:
            return True
        # Each scheduler keeps three records for each one that is written through it.
        copies = min(REPLICAS, len(self.replica.ring.members))
        made = self._made[sender] * copies
        if invite is not None and made > MIN_OF_PEER:
            of_invite = self._made_by_invite[invite] * copies
            if made > MAX_OF_PEER or of_invite > MAX_OF_INVITE:
                return False
        if len(known) + new <= MAX_RECORDS:
            return True
        # The number of members is limited, and that of keys is not.
        return is_member and made <= MAX_RECORDS // len(self._made)

    def _opened(
        self, changes: Mapping[TaskId, RecordChange]
    ) -> tuple[dict[TaskId, SignedManifest], Results]:
        """The manifests in the changes, and the errors of those that do not count."""
        manifests: dict[TaskId, SignedManifest] = {}
        errors: Results = {}
        for key, change in changes.items():
            if change.manifest is not None:
                try:
                    manifests[key] = verify_manifest(change.manifest, self._cluster_id)
                except GossipcacheError as error:
                    errors[key] = error
                else:
                    if manifests[key].task_id != key:
                        errors[key] = NotPermitted("a manifest of another task")
        return manifests, errors

    @asynccontextmanager
    async def _alone(self, keys: Iterable[TaskId], sender: NodeId) -> AsyncIterator[None]:
        """Lets one request of this scheduler after the other write a record. They would only
        refuse each other. Of each node one request stands in line, so that many hold up no other
        node."""
        ordered = sorted(keys)  # All take the locks in one order, so nobody waits for ever.
        with ExitStack() as stack:
            for key in (*((sender, key) for key in ordered), *ordered):
                lock = self._writing.setdefault(key, trio.Lock())
                try:
                    lock.acquire_nowait()
                except trio.WouldBlock:
                    await lock.acquire()
                stack.callback(lock.release)
            yield

    def _wall_s(self) -> float:
        """Return the low median of the schedulers' clocks, by which expiry is judged.

        We use the low median so that one wrong clock never expires anything early.
        """
        return self._median_times()[0]

    def _median_times(self) -> tuple[float, float]:
        """Return the low and the high median of the clocks that were read recently."""
        times = self._recent_times() or [self._env.wall_time()]
        return times[(len(times) - 1) // 2], times[len(times) // 2]

    def _recent_times(self) -> list[float]:
        now = trio.current_time()
        return sorted(
            wall_s + (now - at) for at, wall_s in self._clocks.values() if now - at <= CLOCK_VALID_S
        )

    def _is_time_certain(self) -> bool:
        earliest_s, latest_s = self._median_times()
        return latest_s - earliest_s <= CLOCK_TOLERANCE_S


def estimate_remote_time(env: Env, wall_s: int, sent_at: float) -> float:
    """Return what a remote clock shows now, given its response to a request sent at `sent_at`.

    `sent_at` is monotonic, because the local wall clock may have jumped since.
    """
    local_s = env.wall_time()
    return local_s + clock_ahead_s(wall_s, local_s - (trio.current_time() - sent_at), local_s)


def clock_ahead_s(wall_s: int, asked_s: float, answered_s: float) -> float:
    """How far the clock of another node is ahead of the own one. 0 if the two may agree.

    wall_s               What the other clock showed at some time in between, in whole seconds.
    asked_s, answered_s  The own time before and after that.
    """
    return max(wall_s - answered_s, min(0.0, wall_s + 1 - asked_s))


def _not_stored(message: PaxosAcceptRequest, answer: Message | None) -> list[TaskId]:
    """The records that a scheduler did not store, by its answer. None: it was silent."""
    rows = answer.answers if isinstance(answer, PaxosResponse) else ()
    stored = {one.key for one, row in zip(message.proposals, rows, strict=False) if row.is_ok}
    return [TaskId(one.key) for one in message.proposals if one.key not in {*stored, RING}]


def _no_room() -> NoSpace:
    return NoSpace(
        "the schedulers keep too many records for further tasks of this node",
        "import many files as one folder, which needs one record",
    )


def _result(found: Register | GossipcacheError, write: Write | None) -> WriteResult:
    if isinstance(found, GossipcacheError):
        version = 0 if write is None else write.last_version
        return WriteResult(version, b"", found.code, found.message[:1000])
    value = found.value if write is None or write.is_present else b""
    return WriteResult(found.version, value, "", "")


def _content(register: Register) -> object:
    value = value_of(register)
    return None if value is None else (value.manifest, value.tombstone)
