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

from gossipcache.dht.records.acceptor import (
    NEXT_RING_KEY,
    ROW_OVERHEAD_BYTES,
    Acceptor,
    decode_value,
)
from gossipcache.dht.records.mutations import (
    TOMBSTONE_RETENTION_S,
    RecordMutation,
    decode_manifest,
    find_purgeable,
    get_required_policy_number,
    is_purgeable,
)
from gossipcache.dht.records.name_index import NameIndex
from gossipcache.dht.records.proposer import Proposer, RegisterResults, Responses
from gossipcache.dht.records.reconfiguration import Reconfigurer
from gossipcache.dht.records.wal import WriteAheadLog
from gossipcache.dht.ring import RECORD_REPLICAS, Ring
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

PAXOS_TIMEOUT_S = 1.0
"""How long a scheduler waits for the answers of others."""
WATCH_TIMEOUT_S = 30.0
"""How long a scheduler waits for a later version of a record before it answers."""
MIN_RECONFIGURE_INTERVAL_S, MAX_RECONFIGURE_INTERVAL_S = 0.1, 1.0
"""How soon the agreement goes on while something is left to do."""
IDLE_RECONFIGURE_INTERVAL_S = 60.0
REPAIR_INTERVAL_S = 1.0
MAX_REPAIR_QUEUE_SIZE = 10_000
MAX_RECORDS = 4_000_000
"""If a scheduler keeps more, only nodes that have made less than an equal share make new ones."""
MAX_RECORDS_PER_PEER = 1_000_000
MAX_RECORDS_PER_INVITE = 3_000_000
"""The same for one peer, and for all peers of one invite together. So one code leaves room to
others, however many keys it admits."""
GUARANTEED_RECORDS_PER_PEER = 300
"""A peer may always have so many."""
PURGE_INTERVAL_S = 3600.0
CLOCK_SAMPLE_TTL_S = 2.0
CLOCK_TOLERANCE_S = 5.0
"""If the median of the clocks is less certain than this, we wait for the remaining replicas."""
RECENT_CHANGES_TTL_S = 1.0
SCAN_BATCH_SIZE = 10_000
"""So many records are looked at before other work goes on. This takes about 3 ms."""

_RESPONSE_TYPES: dict[type[Message], type[Message]] = {
    PaxosReadRequest: PaxosResponse,
    PaxosPrepareRequest: PaxosResponse,
    PaxosAcceptRequest: PaxosResponse,
    StateTransferRequest: StateTransferResponse,
    RingExchangeRequest: RingExchangeResponse,
}


@dataclass(frozen=True, slots=True)
class RecordDependencies:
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
    get_quota_invite: Callable[[NodeId], bytes | None]
    """The invite of a peer; see `TrustStore.quota_group`."""
    ensure_policy: Callable[[int], Awaitable[None]]
    """Fetches the policy with that number, which can say who may delete. 0: none is needed."""
    on_invalid_signatures: Callable[[NodeId, int], None]
    """Called with a node and the number of invalid signatures that it sent."""
    get_holders: Callable[[TaskId, bytes], Sequence[NodeId]]
    """The nodes that have all pieces of a manifest, as far as this scheduler knows."""
    on_superseded: Callable[[TaskId], None]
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
        dependencies: RecordDependencies,
        journal_path: PurePath,
    ) -> None:
        self._env = env
        self._me = me
        self._cluster_id = cluster_id
        self._links = links
        self._metrics = metrics
        self._dependencies = dependencies
        self._path = journal_path
        self._nursery: trio.Nursery | None = None
        self._write_locks: WeakValueDictionary[Hashable, trio.Lock] = WeakValueDictionary()
        """The records that this scheduler is writing, and the same for each node."""
        self._created_by_node: Counter[NodeId] = Counter()
        """How many new records each node has written or tried to write here in the last 30 days."""
        self._created_by_invite: Counter[bytes] = Counter()
        """The same for all peers of an invite."""
        self._quota_window_start = 0.0
        self._repair_queue: dict[TaskId, None] = {}
        """Records that one of their schedulers has missed or refused. All get them again."""
        self._watches: WeakValueDictionary[TaskId, trio.Event] = WeakValueDictionary()
        """Records of which nodes await a later version. The event is set when one is stored."""
        self._clock_samples: dict[NodeId, tuple[float, float]] = {}
        """When the clock of a scheduler was read (monotonic s), and what it showed (s)."""
        self._wakeup = trio.Event()
        self._last_purge_at = -inf
        self._recent_changes: tuple[ChangedTask, ...] = ()
        self._recent_changes_expire_at = -inf
        """`_changes` are told until then."""
        self._scan_lock = trio.Lock()
        self.synced = trio.Event()
        """Set when this scheduler is on the ring and has all its records, or when all members of
        the ring have died."""
        self._reset()
        for message_type in _RESPONSE_TYPES:
            links.register_handler(message_type, self._handle_paxos_request)
        links.register_handler(ReadRecordsRequest, self._handle_read)
        links.register_handler(WriteRecordsRequest, self._handle_write)
        links.register_handler(WatchRecordRequest, self._handle_watch)
        links.register_handler(ListTasksRequest, self._handle_list_tasks)
        links.register_handler(ListChangesRequest, self._handle_list_changes)

    def _reset(self) -> None:
        self.acceptor = Acceptor(self._me)
        self._name_index = NameIndex(self.acceptor)
        self._log = WriteAheadLog(self._env, self._path, self._metrics, self.acceptor)
        self._proposer = Proposer(self.acceptor, self, self._env.rng)
        self._reconfigurer = Reconfigurer(self._proposer, self._dependencies.schedulers)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keeps records until cancelled. Raises `UnsupportedVersion` for a journal of a newer
        version, and `OSError`, also if the journal has gone bad. The next run then copies the
        records from other schedulers."""
        self._reset()
        try:
            await self._log.open()
            async with trio.open_nursery() as self._nursery:
                task_status.started()
                for name, loop in (
                    ("the repair of records", self._repair_loop),
                    ("the agreement on the ring", self._reconfigure_loop),
                ):
                    self._nursery.start_soon(supervise, self._metrics, name, loop)
                await self._log.corrupted.wait()
                raise OSError("the journal of the records has gone bad")
        finally:
            self._nursery = None
            await self._log.close()

    # The other schedulers

    async def multicast(
        self, messages: Mapping[NodeId, Message], is_sufficient: Callable[[Responses], bool]
    ) -> Responses:
        """See `Network`. Messages that are not waited for any more still arrive."""
        if self._nursery is None:
            raise NotReady("this scheduler is starting or stopping")
        responses: Responses = {}
        outstanding = len(messages)
        progress = trio.Event()

        async def send_to(node: NodeId, message: Message) -> None:
            nonlocal outstanding
            sent_at = trio.current_time()
            try:
                message_type = _RESPONSE_TYPES[type(message)]
                responses[node] = response = await self._links.request(
                    node, message, message_type, PAXOS_TIMEOUT_S
                )
                if isinstance(response, PaxosResponse):
                    wall_s = estimate_remote_time(self._env, response.wall_s, sent_at)
                    self._clock_samples[node] = trio.current_time(), wall_s
            except (GossipcacheError, OSError):
                self._metrics.count("scheduler_requests_failed")
            finally:
                if isinstance(message, PaxosAcceptRequest):
                    self._enqueue_repairs(_find_unaccepted_keys(message, responses.get(node)))
                outstanding -= 1
                progress.set()

        for node, message in messages.items():
            self._nursery.start_soon(send_to, node, message)
        with trio.move_on_after(PAXOS_TIMEOUT_S):
            while outstanding and not (is_sufficient(responses) and self._is_time_certain()):
                await progress.wait()
                progress = trio.Event()
        return dict(responses)

    async def sleep(self, seconds: float) -> None:
        """See `Network`."""
        await trio.sleep(seconds)

    async def _handle_paxos_request(self, peer: Peer, message: Message) -> Message:
        """The answer, when all that it depends on is durable."""
        if "scheduler" not in peer.roles:
            raise NotPermitted("only schedulers may send this message")
        if self._nursery is None:
            raise NotReady("this scheduler is starting or stopping")
        proposals = message.proposals if isinstance(message, PaxosAcceptRequest) else ()
        before = {
            TaskId(proposal.key): self.acceptor.get_register(proposal.key)
            for proposal in proposals
            if proposal.key != NEXT_RING_KEY
        }
        known = self.acceptor.ring, set(self.acceptor.wiped_members)
        response = self.acceptor.handle_request(message, peer.node_id)
        await self._log.commit()
        for key, old in before.items():
            if (watch := self._watches.pop(key, None)) is not None:
                watch.set()
            if old.value and _get_content_identity(
                self.acceptor.get_register(key)
            ) != _get_content_identity(old):
                self._dependencies.on_superseded(key)
        if known != (self.acceptor.ring, self.acceptor.wiped_members):
            self.wake()
        if isinstance(response, PaxosResponse):
            return replace(response, wall_s=int(self._env.wall_time()))
        return response

    @property
    def is_stable(self) -> bool:
        """See `Reconfigurer.is_stable`."""
        return self._reconfigurer.is_stable

    def wake(self) -> None:
        """The members or the ring have changed."""
        self._wakeup.set()

    async def _reconfigure_loop(self) -> None:
        wait_s, has_caught_up = MIN_RECONFIGURE_INTERVAL_S, False
        while True:
            self._wakeup = wakeup = trio.Event()
            ring = self.acceptor.ring
            await self._reconfigurer.step(trio.current_time())
            await self._log.commit()
            state = self.acceptor.state
            is_orphan = state.ring.number and not set(state.ring.members) & set(
                self._dependencies.schedulers()
            )
            if is_orphan or (self._me in state.ring.members and state.is_ready):
                self.synced.set()
            if not has_caught_up and self._reconfigurer.is_stable:
                missed = await self._reconfigurer.find_missed_writes()
                has_caught_up = missed is not None
                self._repair_queue |= dict.fromkeys(missed or ())
            if self._reconfigurer.is_stable and has_caught_up:
                await self._purge_old_records()
                wait_s = IDLE_RECONFIGURE_INTERVAL_S
            elif self.acceptor.ring != ring or wait_s == IDLE_RECONFIGURE_INTERVAL_S:
                wait_s = MIN_RECONFIGURE_INTERVAL_S
            else:
                wait_s = min(2 * wait_s, MAX_RECONFIGURE_INTERVAL_S)
            with trio.move_on_after(wait_s):
                await wakeup.wait()

    def _enqueue_repairs(self, keys: Iterable[TaskId]) -> None:
        for key in keys:
            if len(self._repair_queue) < MAX_REPAIR_QUEUE_SIZE:
                self._repair_queue[key] = None

    async def _repair_loop(self) -> None:
        """Writes records again that some of their schedulers do not have."""
        while True:
            await trio.sleep(REPAIR_INTERVAL_S)
            if not self._reconfigurer.is_stable:
                self.wake()  # The answer to a request can show another ring.
            keys = tuple(islice(self._repair_queue, MAX_TASKS_PER_MESSAGE))
            repaired = await self._proposer.repair(keys)
            for key in keys:
                self._repair_queue.pop(key, None)
            # Records that fail again go to the end of the queue.
            self._enqueue_repairs(key for key in keys if key not in repaired)

    async def _purge_old_records(self) -> None:
        """Removes the records of tasks that ended so long ago that no node can have missed it."""
        now = trio.current_time()
        if now >= self._last_purge_at + PURGE_INTERVAL_S:
            self._last_purge_at = now
            if now >= self._quota_window_start + TOMBSTONE_RETENTION_S:
                self._quota_window_start = now
                self._created_by_node.clear()
                self._created_by_invite.clear()
            keys = find_purgeable(self.acceptor, self._env.wall_time() - TOMBSTONE_RETENTION_S)
            for start in range(0, len(keys), MAX_TASKS_PER_MESSAGE):
                # By its own clock alone, a scheduler could forget tasks that others still need.
                await self._proposer.purge(
                    keys[start : start + MAX_TASKS_PER_MESSAGE],
                    lambda register: is_purgeable(
                        register, self._get_cluster_time() - TOMBSTONE_RETENTION_S
                    ),
                )

    # All nodes

    async def _handle_watch(self, _peer: Peer, message: WatchRecordRequest) -> WatchRecordResponse:
        key = TaskId(message.task_id)
        with trio.move_on_after(WATCH_TIMEOUT_S):
            while self.acceptor.get_register(key).version <= message.version:
                await self._watches.setdefault(key, trio.Event()).wait()
        return WatchRecordResponse()

    async def _handle_list_tasks(self, _peer: Peer, message: ListTasksRequest) -> ListTasksResponse:
        """Raises `NotReady` while records are read from the disk, or copied to this scheduler."""
        if self._nursery is None or not self.acceptor.state.is_ready:
            raise NotReady("this scheduler does not have all its records yet")
        while self._name_index.index_next_batch():
            await trio.lowlevel.checkpoint()
        return self._name_index.list_page(
            message, self._get_cluster_time(), self._dependencies.get_holders
        )

    async def _handle_list_changes(
        self, _peer: Peer, _message: ListChangesRequest
    ) -> ListChangesResponse:
        """Looks at all records, but at most once in `RECENT_CHANGES_TTL_S`."""
        async with self._scan_lock:
            if trio.current_time() >= self._recent_changes_expire_at:
                self._recent_changes = await self._scan_recent_changes()
                self._recent_changes_expire_at = trio.current_time() + RECENT_CHANGES_TTL_S
            return ListChangesResponse(tasks=self._recent_changes)

    async def _scan_recent_changes(self) -> tuple[ChangedTask, ...]:
        registers, latest = self.acceptor.registers, list[tuple[int, TaskId]]()
        keys = iter(list(registers))
        while batch := list(islice(keys, SCAN_BATCH_SIZE)):
            latest += [(registers[key].version, key) for key in batch if key in registers]
            latest = nlargest(MAX_CHANGED_TASKS, latest)
            await trio.lowlevel.checkpoint()
        return take_page(
            self._describe_changes(key for _, key in latest), lambda change: len(encode(change))
        )

    def _describe_changes(self, keys: Iterable[TaskId]) -> Iterator[ChangedTask]:
        for key in keys:
            value = decode_value(self.acceptor.get_register(key))
            signed = None if value is None else decode_manifest(value)
            if value is not None and signed is not None:
                name = TaskName(signed.manifest.cid, signed.manifest.tag)
                yield ChangedTask(name, value.history)

    def list_tags(self, cid: str) -> tuple[str, ...]:
        """The tags under which this scheduler knows `cid`. After a start, it first knows those of
        the latest tasks only, so that nobody waits."""
        self._name_index.index_next_batch()
        message = ListTasksRequest(prefix=cid, after=None)
        page = self._name_index.list_page(
            message, self._get_cluster_time(), self._dependencies.get_holders
        )
        return tuple(task.name.tag for task in page.tasks if task.name.cid == cid)

    async def _handle_read(self, _peer: Peer, message: ReadRecordsRequest) -> ReadRecordsResponse:
        found = await self._proposer.read(map(TaskId, message.task_ids))
        registers = (found.get(TaskId(task_id)) for task_id in message.task_ids)
        values = [
            register.value if isinstance(register, Register) else None for register in registers
        ]
        if all(value is None for value in values):
            raise NotReady("this scheduler reaches too few replicas")  # another one may reach them
        page = take_page(values, lambda value: len(value or b"") + ROW_OVERHEAD_BYTES)
        earliest_s, latest_s = self._compute_median_times()
        return ReadRecordsResponse(
            values=page,
            wall_s=int(earliest_s),
            latest_wall_s=int(latest_s),
            is_time_confirmed=len(self._read_clock_samples()) > 1
            or self._dependencies.is_sole_scheduler(),
        )

    async def _handle_write(self, peer: Peer, message: WriteRecordsRequest) -> WriteRecordsResponse:
        """This is the only way to change a record."""
        sender = peer.node_id
        changes = {TaskId(change.task_id): change for change in message.changes}
        await self._dependencies.ensure_policy(
            max(map(get_required_policy_number, changes.values()), default=0)
        )
        manifests, outcomes = await self._env.workers.run(partial(self._verify_manifests, changes))
        self._penalize_invalid_signatures(sender, outcomes)
        is_trusted = sender == self._me or self._dependencies.get_quota_invite(sender) is None
        writes = {
            key: RecordMutation(
                change=change,
                manifest=manifests.get(key),
                sender=sender,
                cluster_id=self._cluster_id,
                get_cluster_time=self._get_cluster_time,
                max_purged_version=self.acceptor.state.max_purged_version,
                may_write=self._dependencies.may_write,
                is_trusted=is_trusted,
            )
            for key, change in changes.items()
            if key not in outcomes
        }
        if not self._charge_quota(writes, sender):
            outcomes |= dict.fromkeys(writes, _record_quota_error())
            writes.clear()
        async with self._lock_records(writes, sender):
            written = await self._proposer.write(writes)
        self._penalize_invalid_signatures(sender, written)
        outcomes |= written
        # A holder that restores a record which is there has met a scheduler without it.
        self._enqueue_repairs(
            key for key, item in writes.items() if item.change.is_restore and item.is_redundant
        )
        results = [_build_write_result(outcomes[key], writes.get(key)) for key in changes]
        return WriteRecordsResponse(
            results=take_page(results, lambda item: len(item.value) + ROW_OVERHEAD_BYTES)
        )

    def _penalize_invalid_signatures(self, sender: NodeId, results: RegisterResults) -> None:
        """Charges `sender` for invalid signatures."""
        if invalid_count := sum(isinstance(error, IntegrityError) for error in results.values()):
            self._dependencies.on_invalid_signatures(sender, invalid_count)

    def _charge_quota(self, keys: Collection[TaskId], sender: NodeId) -> bool:
        """Whether `sender` may write these records. Also a write that fails takes room. This node's
        own user may always write, also records that other schedulers keep."""
        known = self.acceptor.registers
        new = sum(key not in known for key in keys)
        is_member = self._dependencies.is_alive(sender)
        invite = self._dependencies.get_quota_invite(sender)
        if is_member:
            self._created_by_node[sender] += new
            if invite is not None:
                self._created_by_invite[invite] += new
        if not new or sender == self._me:
            return True
        # Each scheduler keeps three records for each one that is written through it.
        replicas = min(RECORD_REPLICAS, len(self.acceptor.ring.members))
        node_total = self._created_by_node[sender] * replicas
        if invite is not None and node_total > GUARANTEED_RECORDS_PER_PEER:
            invite_total = self._created_by_invite[invite] * replicas
            if node_total > MAX_RECORDS_PER_PEER or invite_total > MAX_RECORDS_PER_INVITE:
                return False
        if len(known) + new <= MAX_RECORDS:
            return True
        # The number of members is limited, and that of keys is not.
        return is_member and node_total <= MAX_RECORDS // len(self._created_by_node)

    def _verify_manifests(
        self, changes: Mapping[TaskId, RecordChange]
    ) -> tuple[dict[TaskId, SignedManifest], RegisterResults]:
        """The manifests in the changes, and the errors of those that do not count."""
        manifests: dict[TaskId, SignedManifest] = {}
        errors: RegisterResults = {}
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
    async def _lock_records(self, keys: Iterable[TaskId], sender: NodeId) -> AsyncIterator[None]:
        """Lets one request of this scheduler after the other write a record. They would only
        refuse each other. Of each node one request stands in line, so that many hold up no other
        node."""
        ordered = sorted(keys)  # All take the locks in one order, so nobody waits for ever.
        with ExitStack() as stack:
            for key in (*((sender, key) for key in ordered), *ordered):
                lock = self._write_locks.setdefault(key, trio.Lock())
                try:
                    lock.acquire_nowait()
                except trio.WouldBlock:
                    await lock.acquire()
                stack.callback(lock.release)
            yield

    def _get_cluster_time(self) -> float:
        """Return the low median of the schedulers' clocks, by which expiry is judged.

        We use the low median so that one wrong clock never expires anything early.
        """
        return self._compute_median_times()[0]

    def _compute_median_times(self) -> tuple[float, float]:
        """Return the low and the high median of the clocks that were read recently."""
        times = self._read_clock_samples() or [self._env.wall_time()]
        return times[(len(times) - 1) // 2], times[len(times) // 2]

    def _read_clock_samples(self) -> list[float]:
        now = trio.current_time()
        return sorted(
            wall_s + (now - sampled_at)
            for sampled_at, wall_s in self._clock_samples.values()
            if now - sampled_at <= CLOCK_SAMPLE_TTL_S
        )

    def _is_time_certain(self) -> bool:
        earliest_s, latest_s = self._compute_median_times()
        return latest_s - earliest_s <= CLOCK_TOLERANCE_S


def estimate_remote_time(env: Env, wall_s: int, sent_at: float) -> float:
    """Return what a remote clock shows now, given its response to a request sent at `sent_at`.

    `sent_at` is monotonic, because the local wall clock may have jumped since.
    """
    local_s = env.wall_time()
    return local_s + estimate_clock_offset_s(
        wall_s, local_s - (trio.current_time() - sent_at), local_s
    )


def estimate_clock_offset_s(wall_s: int, sent_s: float, received_s: float) -> float:
    """How far the clock of another node is ahead of the own one. 0 if the two may agree.

    wall_s               What the other clock showed at some time in between, in whole seconds.
    asked_s, answered_s  The own time before and after that.
    """
    return max(wall_s - received_s, min(0.0, wall_s + 1 - sent_s))


def _find_unaccepted_keys(message: PaxosAcceptRequest, response: Message | None) -> list[TaskId]:
    """The records that a scheduler did not store, by its answer. None: it was silent."""
    rows = response.answers if isinstance(response, PaxosResponse) else ()
    stored = {
        proposal.key for proposal, row in zip(message.proposals, rows, strict=False) if row.is_ok
    }
    return [
        TaskId(proposal.key)
        for proposal in message.proposals
        if proposal.key not in {*stored, NEXT_RING_KEY}
    ]


def _record_quota_error() -> NoSpace:
    return NoSpace(
        "the schedulers keep too many records for further tasks of this node",
        "import many files as one folder, which needs one record",
    )


def _build_write_result(
    outcome: Register | GossipcacheError, write: RecordMutation | None
) -> WriteResult:
    if isinstance(outcome, GossipcacheError):
        version = 0 if write is None else write.last_version
        return WriteResult(version, b"", outcome.code, outcome.message[:1000])
    value = outcome.value if write is None or write.is_redundant else b""
    return WriteResult(outcome.version, value, "", "")


def _get_content_identity(register: Register) -> object:
    value = decode_value(register)
    return None if value is None else (value.manifest, value.tombstone)
