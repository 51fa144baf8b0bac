"""Serve record requests on a scheduler, as both coordinator and replica."""

import logging
from collections.abc import (
    AsyncIterator,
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
    get_replicas,
)
from gossipcache.dht.records.clock import estimate_remote_time
from gossipcache.dht.records.contact import TICK_INTERVAL_S, ContactTracker
from gossipcache.dht.records.epoch import get_epoch_counter
from gossipcache.dht.records.merge import (
    WritePermissions,
    build_offered_record,
    may_replay,
    merge_records,
)
from gossipcache.dht.records.mutations import (
    MAX_CLOCK_SKEW_MS,
    TOMBSTONE_RETENTION_S,
    RecordMutation,
    apply_permitted_renewal,
    find_purgeable,
    is_purgeable,
)
from gossipcache.dht.records.name_table import NameTable
from gossipcache.dht.records.offers import REPLAY_PERIOD_S, OfferTable
from gossipcache.dht.records.proposer import (
    Proposer,
    RegisterResults,
    ResponsesByNode,
    make_quorum_lost_error,
)
from gossipcache.dht.records.read_leases.grantor import LeaseGrantor, Lessee
from gossipcache.dht.records.read_leases.server import LeaseServer
from gossipcache.dht.records.reconfiguration import Reconfigurer, SchedulerView
from gossipcache.dht.records.repairs import RepairQueue
from gossipcache.dht.records.round_trips import MAX_ROUND_TRIP_S, RoundTripEstimator
from gossipcache.dht.records.task_record import (
    TaskRecord,
    decode_record,
    decode_record_in_epoch,
    encode_record,
)
from gossipcache.dht.records.wal import WriteAheadLog
from gossipcache.errors import (
    GossipcacheError,
    IntegrityError,
    NoSpace,
    NotPermitted,
    NotReady,
    StaleVersion,
)
from gossipcache.model.backoff import Backoff
from gossipcache.model.ids import BlobId, NodeId, TaskId
from gossipcache.model.timeouts import LONG_POLL_TIMEOUT_S
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.protocol.codec import Message, encode_unchecked, take_response_page
from gossipcache.protocol.manifest import (
    SignedManifest,
    SignedTombstone,
    verify_manifest,
    verify_tombstone,
)
from gossipcache.protocol.messages.diagnostics import (
    MAX_CHANGED_TASKS,
    ChangedTask,
    ListChangesRequest,
    ListChangesResponse,
)
from gossipcache.protocol.messages.membership import DiskFault
from gossipcache.protocol.messages.paxos import (
    NO_RING,
    PaxosAcceptRequest,
    PaxosPrepareRequest,
    PaxosReadRequest,
    PaxosResponse,
    Register,
    RingExchangeRequest,
    RingExchangeResponse,
    StateTransferRequest,
    StateTransferResponse,
    VersionedRing,
)
from gossipcache.protocol.messages.read_leases import ReadLeaseRequest, ReadLeaseResponse
from gossipcache.protocol.messages.records import (
    MAX_TASKS_PER_MESSAGE,
    MAX_VOTERS,
    ListTasksRequest,
    ListTasksResponse,
    OfferRecordsRequest,
    OfferRecordsResponse,
    PeekedRecord,
    PeekRecordsRequest,
    PeekRecordsResponse,
    ReadRecordsRequest,
    ReadRecordsResponse,
    RecordChange,
    RecordOffer,
    TaskName,
    WatchRecordRequest,
    WatchRecordResponse,
    WriteRecordsRequest,
    WriteRecordsResponse,
    WriteResult,
)
from gossipcache.system.concurrency import BackgroundTasks, supervise
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics

MIN_PAXOS_TIMEOUT_S = 1.0
"""How long one Paxos phase waits for the replicas, unless recent round trips were slow."""
RECONFIGURE_BACKOFF = Backoff(first_s=0.1, longest_s=1.0)
"""The delay between reconfiguration steps while the ring is unstable."""
IDLE_RECONFIGURE_INTERVAL_S = 60.0
REPORT_BATCH_SIZE = 256
REPAIR_INTERVAL_S = 1.0
MAX_RECORDS = 4_000_000
"""The number of records on a scheduler above which no more are created."""
MAX_RECORDS_FOR_PEERS = 3_000_000
"""The same for writes by untrusted members, so that they cannot lock out the trusted ones."""
PURGE_INTERVAL_S = 3600.0
PURGE_DELAY_S = 300.0
"""How long a purge waits after a start or an outage. A member that was away for longer than
tombstones are kept must first read them, and replay its own writes."""
CLOCK_SAMPLE_TTL_S = 2.0
CLOCK_TOLERANCE_S = 5.0
"""The clock skew above which a Paxos phase waits for the remaining replicas' clock samples."""
RECENT_CHANGES_TTL_S = 1.0
SCAN_BATCH_SIZE = 10_000
"""How many records to scan between Trio checkpoints (about 3 ms of work)."""

_log = logging.getLogger(__name__)

_RESPONSE_TYPES: dict[type[Message], type[Message]] = {
    PaxosReadRequest: PaxosResponse,
    PaxosPrepareRequest: PaxosResponse,
    PaxosAcceptRequest: PaxosResponse,
    StateTransferRequest: StateTransferResponse,
    RingExchangeRequest: RingExchangeResponse,
}


@dataclass(frozen=True, slots=True)
class RecordDependencies:
    """The callbacks through which the record server reaches the rest of the node."""

    is_alive: Callable[[NodeId], bool]
    view: SchedulerView
    is_sole_scheduler: Callable[[], bool]
    """Returns whether the cluster has no other scheduler, not even an unreachable one."""
    is_revoked: Callable[[NodeId], bool]
    is_first_join: Callable[[], bool]
    """Returns whether this node has been standalone so far, and is now joining others."""
    permissions: WritePermissions
    on_invalid_signatures: Callable[[NodeId, int], None]
    """Called with a node and the number of invalid signatures that it sent."""
    get_holders: Callable[[TaskId, BlobId, int], Sequence[NodeId]]
    """Returns the nodes known to have a complete copy of a task's blob of that many pieces."""
    on_changed: Callable[[TaskId], None]
    """Called when this replica loads, accepts or copies a new version of a record."""
    on_reset: Callable[[], None]
    """Called when this replica has discarded its records, because it met a higher epoch."""
    on_disk_fault: Callable[[DiskFault], None]
    """Called when the journal becomes unwritable, and with an empty string once it recovers."""
    on_spread_changed: Callable[[], None] = lambda: None
    """See `NameTable`."""


@dataclass
class RecordServer:
    """The service that runs a scheduler's acceptor and proposer, and handles their RPCs.

    Every node has one. While the node acts as a peer, it is inactive, and reports no records.
    """

    env: Env
    me: NodeId
    cluster_id: bytes
    rpc: RpcTransport
    metrics: Metrics
    dependencies: RecordDependencies
    journal_path: PurePath

    def __post_init__(self) -> None:
        self._grantor = LeaseGrantor(self.rpc, self.metrics, self.env.entropy)
        """It outlives `run`, because this node's own leases do."""
        self._lease_wait_count = 0
        """How many answers to our requests have waited for read leases."""
        self._offers = OfferTable()
        self._offers_expire_at = inf
        self._round_trips = RoundTripEstimator()
        self._background = BackgroundTasks(self.metrics)
        self._write_locks: WeakValueDictionary[Hashable, trio.Lock] = WeakValueDictionary()
        """Keyed by task ID, and by (sender, task ID). See `_lock_records`."""
        self.repairs = RepairQueue()
        self._watches: WeakValueDictionary[TaskId, trio.Event] = WeakValueDictionary()
        """For each long-polled record, an event that is set by the next accepted write."""
        self._clock_samples: dict[NodeId, tuple[float, float]] = {}
        """Each scheduler's last clock sample, as (our monotonic time, its wall time)."""
        self._wakeup = trio.Event()
        self._next_purge_at = inf
        self._recent_changes: tuple[ChangedTask, ...] = ()
        self._recent_changes_expire_at = -inf
        self._scan_lock = trio.Lock()
        self._is_journal_void = False
        self.is_active = False
        """Whether this node acts as a scheduler."""
        self.is_loading = False
        """Whether the journal is being loaded, which takes time in proportion to its size."""
        self._synced = trio.Event()
        """Set once we have joined the ring and copied our records, or found it degraded."""
        self._reset_paxos_state()

    def register_handlers(self) -> None:
        """Serve requests. If this node may become a scheduler, call this before it listens."""
        rpc = self.rpc
        for message_type in _RESPONSE_TYPES:
            rpc.register_handler(message_type, self._handle_paxos_request)
        rpc.register_handler(ReadRecordsRequest, self._handle_read)
        rpc.register_handler(WriteRecordsRequest, self._handle_write)
        rpc.register_handler(PeekRecordsRequest, self._handle_peek)
        rpc.register_handler(OfferRecordsRequest, self._handle_offers)
        rpc.register_handler(ReadLeaseRequest, self._handle_lease)
        rpc.register_handler(WatchRecordRequest, self._handle_watch)
        rpc.register_handler(ListTasksRequest, self._handle_list_tasks)
        rpc.register_handler(ListChangesRequest, self._handle_list_changes)

    def _reset_paxos_state(self) -> None:
        self.acceptor = Acceptor(self.me)
        self._contact = ContactTracker(
            monotonic_time=trio.current_time, wall_time=self.env.wall_time
        )
        self._names = NameTable(self.acceptor, self._get_offer, self.dependencies.on_spread_changed)
        self._log = WriteAheadLog(
            self.env,
            self.journal_path,
            self.metrics,
            self.acceptor,
            self.dependencies.on_disk_fault,
        )
        self._leases = LeaseServer(
            self._grantor, self.acceptor, self._log, self._names, self.env.wall_time
        )
        self._proposer = Proposer(self.acceptor, self, self.env.rng)
        self._unreported_changes: list[TaskId] = []
        """The loaded or transferred records and expired offers that have yet to be reported."""
        self._reconfigurer = Reconfigurer(
            self._proposer, self.dependencies.view, on_transferred=self._unreported_changes.extend
        )

    async def check_journal(self) -> None:
        """Raise an error for the user if this is a scheduler, and its journal is unreadable."""
        if self.is_active:
            await self.env.workers.run(self._log.check_readable)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Load the journal and serve records until cancelled.

        Raises:
            UnsupportedVersion: The journal was written by a newer release.
            OSError: The journal is unreadable.
        """
        self._reset_paxos_state()
        try:
            self.is_loading = True
            await self._log.open()
            self._leases.on_journal_loaded()
            is_alone = self.acceptor.ring.members == (self.me,)
            # On a first join, our own epoch must not compete with the cluster's.
            if self._is_journal_void or (is_alone and self.dependencies.is_first_join()):
                self.acceptor.reset()
            self._is_journal_void = False
            await self._update_names()
            # No holder will announce a record that has lost its last copy.
            self._unreported_changes += self.acceptor.registers
            self.is_loading = False
            async with self._background.open() as nursery:
                task_status.started()
                for name, loop in (
                    ("record repair loop", self._repair_loop),
                    ("ring reconfiguration loop", self._reconfigure_loop),
                    ("scheduler contact loop", self._contact_loop),
                    ("journal watchdog", self._log.watchdog_loop),
                    ("journal probe loop", self._log.probe_loop),
                ):
                    nursery.start_soon(supervise, self.metrics, name, loop)
                await trio.sleep_forever()
        finally:
            self.is_loading = False
            await self._log.close()

    def set_active(self, is_active: bool) -> None:
        """Start or stop acting as a scheduler. Call this only outside `run`."""
        self.is_active = is_active
        self.dependencies.on_disk_fault("")  # A peer has no journal.
        self._synced = trio.Event()

    async def wait_synced(self) -> None:
        """Wait until an active server has joined the ring and copied its records."""
        if self.is_active:
            await self._synced.wait()

    def discard(self) -> None:
        """Discard the ring and all records, now or when the journal is next loaded."""
        self._is_journal_void = self._background.nursery is None
        self.acceptor.reset()
        self.trigger_reconfiguration()

    # The ring

    @property
    def ring(self) -> VersionedRing:
        """The agreed ring as known to this scheduler, or `NO_RING`."""
        return self.acceptor.ring if self.is_active else NO_RING

    @property
    def record_count(self) -> int:
        """The number of records in the local replica."""
        return len(self.acceptor.registers) if self.is_active else 0

    @property
    def is_stable(self) -> bool:
        """Whether no ring change is in progress."""
        return not self.is_active or self._reconfigurer.is_stable

    @property
    def is_degraded(self) -> bool:
        """Whether this scheduler knows of degraded records."""
        return self.is_active and self._reconfigurer.is_degraded()

    @property
    def is_in_every_quorum(self) -> bool:
        """Whether the ring consists of this scheduler and at most one other."""
        return len(self.ring.members) <= 2 and self.me in self.ring.members

    @property
    def has_every_write(self) -> bool:
        """Whether this scheduler can tell what exists, even if it has no quorum.

        Every quorum of two includes it, so it has all confirmed writes. But if it was the first to
        go offline or to be paused, the other may have accepted provisional ones.
        """
        state = self.acceptor.state
        # If a proposed ring was chosen, it may have quorums without us.
        if not self.is_in_every_quorum or not state.is_ready or state.next_ring.value:
            return False
        is_alone = state.ring.members == (self.me,)  # It lacks a quorum while its disk fails.
        return is_alone or self._contact.has_met_others or state.is_survivor

    def _record_survival(self) -> None:
        """Remember across restarts whether the other of two schedulers went offline before us."""
        if self._contact.has_met_others:
            offline = self.list_offline_members()
            is_last = bool(offline) and self.me not in offline
            self.acceptor.set_survivor(self.is_in_every_quorum and is_last)

    @property
    def _is_meeting_due(self) -> bool:
        """Whether the other of two schedulers is online, and we have yet to meet it."""
        is_pair = self.is_in_every_quorum and len(self.ring.members) == 2
        return is_pair and not self._contact.has_met_others and not self.list_offline_members()

    async def _contact_loop(self) -> None:
        while True:
            self._contact.tick()
            if self._is_meeting_due:  # Idle schedulers send each other nothing.
                self.trigger_reconfiguration()
            await trio.sleep(TICK_INTERVAL_S)

    @property
    def is_needed(self) -> bool:
        """Whether the ring may store records on this node."""
        return self.is_active and self.me in self._reconfigurer.list_needed_members()

    def list_offline_members(self) -> list[NodeId]:
        """Return the offline schedulers that the ring still needs."""
        return self._reconfigurer.list_offline_members() if self.is_active else []

    def set_leaving(self, is_leaving: bool) -> None:
        """Start or stop handing this scheduler's records to the others."""
        if self.is_active:
            self.acceptor.set_leaving(self.me, is_leaving)
            self.trigger_reconfiguration()

    async def leave_ring(self) -> None:
        """Hand this scheduler's records to the others, and wait until they no longer need it.

        If this is cancelled, the scheduler rejoins.
        """
        # The leader may already have proposed a ring that includes us, and cannot withdraw it. So
        # our absence from the ring is final only once we have been added and then removed.
        while self.is_active and self._reconfigurer.is_joining:  # noqa: ASYNC110
            await trio.sleep(RECONFIGURE_BACKOFF.first_s)
        try:
            self.set_leaving(True)
            while self.is_needed:  # noqa: ASYNC110
                await trio.sleep(RECONFIGURE_BACKOFF.first_s)
        except BaseException:
            self.set_leaving(False)
            raise

    # Requests between schedulers

    async def multicast(
        self, messages: Mapping[NodeId, Message], is_sufficient: Callable[[ResponsesByNode], bool]
    ) -> ResponsesByNode:
        """Send each node its message, and return the responses received.

        Requests that are still outstanding on return finish in the background, so that we also
        measure the round trips that exceed our timeout.
        """
        nursery = self._background.nursery
        if nursery is None:
            await trio.lowlevel.checkpoint_if_cancelled()  # Our own loops are stopping with us.
            raise NotReady("scheduler is starting or stopping")
        responses: ResponsesByNode = {}
        outstanding = len(messages)
        sent_at, progress = trio.current_time(), trio.Event()
        timeout_s = self.rpc.round_trips.extend(MIN_PAXOS_TIMEOUT_S, *messages)

        async def send_to(node: NodeId, message: Message, finished: trio.Event) -> None:
            nonlocal outstanding
            try:
                message_type = _RESPONSE_TYPES[type(message)]
                responses[node] = response = await self.rpc.request(
                    node, message, message_type, MAX_ROUND_TRIP_S
                )
                if isinstance(response, PaxosResponse) and response.has_waited:
                    self._lease_wait_count += 1
                else:
                    self._round_trips.record_response(sent_at)
                if node != self.me:
                    self._contact.record_response(sent_at)
                if isinstance(response, PaxosResponse):
                    now, local_s = trio.current_time(), self.env.wall_time()
                    wall_s = estimate_remote_time(response.wall_s, local_s, now - sent_at)
                    self._clock_samples[node] = now, wall_s
            except GossipcacheError, OSError:
                pass  # The caller notices that the response is missing.
            finally:
                outstanding -= 1
                finished.set()
                progress.set()

        async def repair_missed(
            node: NodeId, message: PaxosAcceptRequest, finished: trio.Event
        ) -> None:
            await self._round_trips.wait(finished, sent_at, timeout_s)
            self.repairs.add(_find_unaccepted_keys(message, responses.get(node)))

        for node, message in messages.items():
            finished = trio.Event()
            nursery.start_soon(send_to, node, message, finished)
            if isinstance(message, PaxosAcceptRequest):
                nursery.start_soon(repair_missed, node, message, finished)
        while outstanding and not (is_sufficient(responses) and self._is_clock_skew_tolerable()):
            if not await self._round_trips.wait(progress, sent_at, timeout_s):
                break
            progress = trio.Event()
        return dict(responses)

    async def sleep(self, seconds: float) -> None:
        await trio.sleep(seconds)

    async def _handle_paxos_request(self, peer: Peer, message: Message) -> Message:
        """Pass a request to the acceptor, and respond once its effects are durable."""
        if "scheduler" not in peer.roles:
            raise NotPermitted("only schedulers may send this message")
        self._check_can_vote()
        if peer.node_id != self.me:
            self._contact.record_request()
        has_waited = await self._leases.recall_for_request(message)
        self._check_can_vote()
        proposals = message.proposals if isinstance(message, PaxosAcceptRequest) else ()
        before = {
            proposal.key: self.acceptor.get_register(proposal.key)
            for proposal in proposals
            if proposal.key != NEXT_RING_KEY
        }
        known = self._snapshot_ring_state()
        # A promise to ourselves as the only replica need not be durable, because a crash that loses
        # it also ends the only round that relies on it. The value that it reports must be, though.
        is_own_promise = (
            isinstance(message, PaxosPrepareRequest)
            and message.ring == self.acceptor.ring
            and message.ring.members == (peer.node_id,) == (self.me,)
        )
        may_skip_log = is_own_promise and self._log.is_idle
        response = self.acceptor.handle_request(message, peer.node_id)
        if may_skip_log:
            self.acceptor.pop_pending_writes()
        else:
            await self._log.commit()
        for key, old in before.items():
            self._wake_watches(key)
            if self.acceptor.get_register(key).value != old.value:
                self._offers.remove(key)  # It must not hide this write in the next outage.
                self.dependencies.on_changed(key)
        if known != self._snapshot_ring_state():
            self.trigger_reconfiguration()
        if isinstance(response, PaxosResponse):
            return replace(response, wall_s=int(self.env.wall_time()), has_waited=has_waited)
        return response

    def _check_can_vote(self) -> None:
        if self._background.nursery is None:
            raise NotReady("scheduler is starting or stopping")
        if self._log.fault:
            raise NotReady(f"the scheduler's disk is {self._log.fault}")

    def _snapshot_ring_state(self) -> object:
        acceptor = self.acceptor
        return acceptor.ring, set(acceptor.wiped_members), set(acceptor.leaving_members)

    def _wake_watches(self, key: TaskId) -> None:
        watch = self._watches.pop(key, None)
        if watch is not None:
            watch.set()

    def trigger_reconfiguration(self) -> None:
        """Run a reconfiguration step now, because the members or the ring have changed."""
        self._wakeup.set()

    async def _reconfigure_loop(self) -> None:
        wait_s, has_caught_up = RECONFIGURE_BACKOFF.first_s, False
        reset_count = self.acceptor.reset_count
        epoch, was_degraded = self.acceptor.ring.epoch, False
        self._next_purge_at = trio.current_time() + PURGE_DELAY_S
        while True:
            self._wakeup = wakeup = trio.Event()
            ring = self.acceptor.ring
            if self._is_meeting_due:
                await self._reconfigurer.exchange_rings(ring.members)
            self._record_survival()  # The step may be slow, and a pause during it ends our chance.
            await self._reconfigurer.step(self.env.wall_time())
            self._record_survival()
            await self._log.commit()
            state = self.acceptor.state
            if reset_count != self.acceptor.reset_count:
                reset_count = self.acceptor.reset_count
                self.dependencies.on_reset()
            is_degraded = self._reconfigurer.is_degraded()
            _log_ring_change(epoch, state.ring.epoch, was_degraded, is_degraded)
            epoch, was_degraded = state.ring.epoch or epoch, is_degraded
            if is_degraded or (self.me in state.ring.members and state.is_ready):
                self._synced.set()
            await self._report_changes()
            if not has_caught_up and self._reconfigurer.is_stable:
                missed = await self._reconfigurer.find_missed_writes()
                has_caught_up = missed is not None
                self.repairs.add_all(missed or ())
            # A purge needs every replica, so it does not become due while one is offline.
            if self._reconfigurer.list_offline_members():
                self._next_purge_at = trio.current_time() + PURGE_DELAY_S
            if self._reconfigurer.is_stable and has_caught_up:
                await self._purge_old_records()
                wait_s = IDLE_RECONFIGURE_INTERVAL_S
            elif self.acceptor.ring != ring or wait_s == IDLE_RECONFIGURE_INTERVAL_S:
                wait_s = RECONFIGURE_BACKOFF.first_s
            else:
                wait_s = RECONFIGURE_BACKOFF.compute_next_delay_s(wait_s)
            with trio.move_on_after(wait_s):
                await wakeup.wait()

    async def _report_changes(self) -> None:
        while self._unreported_changes:
            self.dependencies.on_changed(self._unreported_changes.pop())
            if not len(self._unreported_changes) % REPORT_BATCH_SIZE:
                await trio.lowlevel.checkpoint()  # Each call may decode a record.

    async def _repair_loop(self) -> None:
        """Collect the names of new records, and rewrite queued records to all their replicas."""
        while True:
            await trio.sleep(REPAIR_INTERVAL_S)
            await self._update_names()
            await self._expire_offers()
            await self._leases.expire()
            if not self._reconfigurer.is_stable:
                self.trigger_reconfiguration()  # A Paxos response may have revealed a newer ring.
            offline = self._reconfigurer.list_offline_members()
            await self.repairs.repair_next_batch(self._proposer, offline)

    async def _update_names(self) -> None:
        while self._names.process_next_batch():
            await trio.lowlevel.checkpoint()

    async def _purge_old_records(self) -> None:
        """Purge records that were deleted or expired more than `TOMBSTONE_RETENTION_S` ago."""
        now = trio.current_time()
        if now >= self._next_purge_at:
            self._next_purge_at = now + PURGE_INTERVAL_S
            cutoff_s = self.env.wall_time() - TOMBSTONE_RETENTION_S
            keys = find_purgeable(self.acceptor, self._names.list_ended(cutoff_s), cutoff_s)
            for start in range(0, len(keys), MAX_TASKS_PER_MESSAGE):
                # Check again with the cluster time, because our own clock may be ahead.
                await self._proposer.purge(
                    keys[start : start + MAX_TASKS_PER_MESSAGE],
                    lambda register: is_purgeable(
                        register, self._get_cluster_time() - TOMBSTONE_RETENTION_S
                    ),
                )

    # Degraded records

    def get_record(self, key: TaskId) -> TaskRecord | None:
        """Return our newest version of a record, which may be stale, expired or offered."""
        if not self.is_active:
            return None
        return self._get_offer(key) or decode_record(self.acceptor.get_register(key).value)

    def _get_offer(self, key: TaskId) -> TaskRecord | None:
        """Return a degraded record merged with its offers, if they add anything to it."""
        offer = self._offers.get(key)
        if offer is None or not self._accepts_offers(key):
            return None
        stored = decode_record_in_epoch(
            self.acceptor.get_register(key).value, self.acceptor.ring.epoch
        )
        if stored is None:
            return offer
        merged = self._merge_records(stored, offer)
        return None if merged == stored else merged

    def _merge_records(self, *records: TaskRecord) -> TaskRecord:
        return merge_records(self.dependencies.permissions, records, self._get_cluster_time())

    def _accepts_offers(self, key: TaskId) -> bool:
        return self._reconfigurer.is_degraded(key) or self._reconfigurer.is_transfer_blocked

    async def _expire_offers(self) -> None:
        """Drop the offers of revoked members, and all of them `REPLAY_PERIOD_S` after an outage."""
        now = trio.current_time()
        has_recovered = self._reconfigurer.is_stable and not self._reconfigurer.is_degraded()
        if not has_recovered:
            self._offers_expire_at = now + REPLAY_PERIOD_S
        is_over = now >= self._offers_expire_at
        is_revoked = self.dependencies.is_revoked
        removed = self._offers.remove_from(lambda sender: is_over or is_revoked(sender))
        if removed:
            self._unreported_changes += removed
            await self._report_changes()

    async def _handle_peek(self, _peer: Peer, message: PeekRecordsRequest) -> PeekRecordsResponse:
        if self._background.nursery is None:
            raise NotReady("scheduler is starting or stopping")
        records = map(self._peek_record, message.task_ids)
        return PeekRecordsResponse(
            records=take_response_page(records, lambda item: len(item.value) + ROW_OVERHEAD_BYTES)
        )

    def _peek_record(self, key: TaskId) -> PeekedRecord:
        offer = self._get_offer(key)
        if offer is not None:
            return PeekedRecord(encode_record(offer), offer.epoch, offer.is_offered)
        ring, value = self.acceptor.ring, self.acceptor.get_register(key).value
        rings = (ring.as_previous, *ring.earlier) if self.acceptor.state.is_ready else ring.earlier
        is_replica = any(self.me in get_replicas(item.members, key) for item in rings)
        return PeekedRecord(value, ring.epoch if value or is_replica else 0)

    async def _handle_offers(
        self, peer: Peer, message: OfferRecordsRequest
    ) -> OfferRecordsResponse:
        self._defer_to_available_schedulers()
        if self._background.nursery is None or not self.dependencies.is_alive(peer.node_id):
            raise NotReady("the scheduler does not know this node yet")
        try:
            writes = await self.env.workers.run(
                lambda: list(map(self._verify_offer, message.offers))
            )
        except IntegrityError:
            self.dependencies.on_invalid_signatures(peer.node_id, 1)
            raise
        manifests = (
            item.manifest if isinstance(item, SignedTombstone) else item for item in writes
        )
        await self._leases.recall_for_offers([signed.manifest.cid for signed in manifests])
        accepted = [
            write.task_id
            for write, offer in zip(writes, message.offers, strict=True)
            if self._accept_offer(write, offer.epoch, peer.node_id)
        ]
        return OfferRecordsResponse(accepted=tuple(accepted))

    def _verify_offer(self, offer: RecordOffer) -> SignedManifest | SignedTombstone:
        signed = verify_manifest(offer.manifest, self.cluster_id)
        if offer.tombstone is not None:
            return verify_tombstone(offer.tombstone, signed)
        return apply_permitted_renewal(self.dependencies.permissions, signed, offer.renewal)

    def _accept_offer(
        self, write: SignedManifest | SignedTombstone, epoch: int, sender: NodeId
    ) -> bool:
        """Merge a write into the offers for its record, and return whether it is permitted."""
        key, permissions = write.task_id, self.dependencies.permissions
        offered = build_offered_record(permissions, write, epoch)
        max_version = self._get_cluster_time() * 1000 + MAX_CLOCK_SKEW_MS
        # Our clock may be the wrong one. No quorum can tell, so we believe a trusted signer.
        is_trusted = permissions.is_trusted(write.signed.signer)
        is_too_new = offered.version > max_version and not is_trusted
        if not self._accepts_offers(key) or is_too_new:
            return False
        if isinstance(write, SignedTombstone):
            if not offered.has_seen(write.manifest):
                return False  # Its signer may not delete that manifest.
        elif may_replay(permissions, write, sender):
            self._names.add_name(write.manifest)
        else:
            return False
        known = self._offers.get(key)
        merged = offered if known is None else self._merge_records(known, offered)
        if merged == known:
            return True
        if not self._offers.put(key, merged, sender):
            return False
        self._offers_expire_at = trio.current_time() + REPLAY_PERIOD_S
        self._wake_watches(key)
        self.dependencies.on_changed(key)
        return True

    # Requests from any node

    def _defer_to_available_schedulers(self) -> None:
        """Raise `NotReady` if we have a disk fault and another scheduler has none.

        We then miss ring changes, and readers would not ask us for the offers that we accept.
        """
        if self._log.fault and any(self.dependencies.view.list_live()):
            raise NotReady(f"the scheduler's disk is {self._log.fault}")

    async def _handle_lease(self, peer: Peer, message: ReadLeaseRequest) -> ReadLeaseResponse:
        lessee = Lessee(peer.node_id, message.process)
        await self._grantor.probe_if_silent(lessee)
        self._check_can_vote()  # Until the start is complete, a thread loads the journal.
        await self._update_names()
        is_voter = self.me in self.acceptor.ring.members and self.acceptor.state.is_ready
        if not is_voter or self.is_degraded:
            raise NotReady("cannot grant a lease: the scheduler cannot vouch for its records")
        return await self._leases.grant(lessee, message.folder)

    async def _handle_watch(self, _peer: Peer, message: WatchRecordRequest) -> WatchRecordResponse:
        key = message.task_id
        with trio.move_on_after(LONG_POLL_TIMEOUT_S):
            while True:
                record = self.get_record(key)
                if record is not None and record.version > message.version:
                    break
                await self._watches.setdefault(key, trio.Event()).wait()
        return WatchRecordResponse()

    async def _handle_list_tasks(self, _peer: Peer, message: ListTasksRequest) -> ListTasksResponse:
        is_degraded = self._reconfigurer.is_degraded()
        # A scheduler outside the ring has nothing to copy, so it is ready, but its page is empty.
        has_records = self.is_needed and self.acceptor.state.is_ready
        if self._background.nursery is None or not (has_records or is_degraded):
            raise NotReady("scheduler is still loading its records")
        await self._update_names()
        page = self._names.list_page(
            message, self._get_cluster_time(), self.dependencies.get_holders
        )
        # With a disk fault we count as offline ourselves, but our records are in this page.
        others = (node for node in self._reconfigurer.list_offline_members() if node != self.me)
        offline = tuple(others) if is_degraded else ()
        return replace(page, is_degraded=is_degraded, offline=offline)

    async def _handle_list_changes(
        self, _peer: Peer, _message: ListChangesRequest
    ) -> ListChangesResponse:
        """Return the most recently changed tasks, caching the result of the full scan."""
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
        return take_response_page(
            self._iter_changed_tasks(key for _, key in latest),
            lambda change: len(encode_unchecked(change)),
        )

    def _iter_changed_tasks(self, keys: Iterable[TaskId]) -> Iterator[ChangedTask]:
        for key in keys:
            record = decode_record(self.acceptor.get_register(key).value)
            if record is not None:
                manifest = record.last_manifest.manifest
                yield ChangedTask(TaskName(manifest.cid, manifest.tag), record.history)

    @property
    def has_index_members(self) -> bool:
        """Whether the local replica has a task with the retention "indexed"."""
        return self.is_active and self._names.has_index_members

    @property
    def has_spread_records(self) -> bool:
        """Whether the local replica knows of a spread directory, or of what one has left."""
        return self.is_active and self._names.has_spread_records

    def list_spread_tasks(self) -> list[TaskId]:
        """Return the tasks in the local replica that have a version which is spread."""
        return self._names.list_spread_tasks() if self.is_active else []

    def list_tags(self, cid: str) -> tuple[str, ...]:
        """Return the tags of `cid` in the local replica.

        To avoid blocking, this processes only one batch. After a burst of writes, it may therefore
        miss some tasks.
        """
        if not self.is_active:
            return ()
        self._names.process_next_batch()
        message = ListTasksRequest(prefix=cid, after=None)
        page = self._names.list_page(
            message, self._get_cluster_time(), self.dependencies.get_holders
        )
        return tuple(task.name.tag for task in page.tasks if task.name.cid == cid)

    async def _handle_read(self, _peer: Peer, message: ReadRecordsRequest) -> ReadRecordsResponse:
        self._defer_to_available_schedulers()
        keys, epoch = message.task_ids, self.acceptor.ring.epoch
        is_degraded = self._reconfigurer.is_degraded
        found, voters = await self._proposer.read([key for key in keys if not is_degraded(key)])
        values = [row.value if isinstance(row, Register) else None for row in map(found.get, keys)]
        degraded = tuple(
            key
            for key, value in zip(keys, values, strict=True)
            if value is None and self._accepts_offers(key)
        )
        if not degraded and all(value is None for value in values):
            raise NotReady("scheduler cannot reach a quorum")  # The client tries another.
        page = take_response_page(values, lambda value: len(value or b"") + ROW_OVERHEAD_BYTES)
        earliest_s, latest_s = self._compute_median_times()
        return ReadRecordsResponse(
            values=page,
            wall_s=int(earliest_s),
            latest_wall_s=int(latest_s),
            is_time_confirmed=len(self._estimate_scheduler_times()) > 1
            or self.dependencies.is_sole_scheduler(),
            epoch=epoch,
            degraded=degraded,
            voters=voters if len(voters) <= MAX_VOTERS else (),
        )

    async def _handle_write(self, peer: Peer, message: WriteRecordsRequest) -> WriteRecordsResponse:
        """Validate and commit a batch of changes. Every client write passes through here."""
        self._defer_to_available_schedulers()
        sender = peer.node_id
        if not self.dependencies.permissions.is_admitted(sender):
            raise NotReady("the scheduler does not know this node yet")
        changes = {change.task_id: change for change in message.changes}
        verify = partial(self._verify_manifests, changes)
        # One signature takes less time than a thread switch.
        manifests, outcomes = verify() if len(changes) == 1 else await self.env.workers.run(verify)
        self._penalize_invalid_signatures(sender, outcomes)
        epoch = self.acceptor.ring.epoch
        for key in filter(self._reconfigurer.is_degraded, changes):
            outcomes.setdefault(key, make_quorum_lost_error())
        writes = {
            key: RecordMutation(
                change=change,
                manifest=manifests.get(key),
                sender=sender,
                cluster_id=self.cluster_id,
                get_cluster_time=self._get_cluster_time,
                get_max_purged_version=lambda: self.acceptor.state.max_purged_version,
                permissions=self.dependencies.permissions,
            )
            for key, change in changes.items()
            if key not in outcomes
        }
        if not self._has_room_for(writes, sender):
            outcomes |= dict.fromkeys(writes, _make_record_limit_error())
            writes.clear()
        lease_wait_count = self._lease_wait_count
        async with self._lock_records(writes, sender):
            written = await self._proposer.write(writes)
        self._penalize_invalid_signatures(sender, written)
        outcomes |= written
        # A redundant replay means that the holder saw a replica without the record.
        self.repairs.add(
            key for key, item in writes.items() if item.change.is_replay and item.is_redundant
        )
        results = [_build_write_result(outcomes[key], writes.get(key)) for key in changes]
        return WriteRecordsResponse(
            results=take_response_page(results, lambda item: len(item.value) + ROW_OVERHEAD_BYTES),
            epoch=epoch,
            has_waited=self._lease_wait_count != lease_wait_count,
        )

    def _penalize_invalid_signatures(self, sender: NodeId, results: RegisterResults) -> None:
        invalid_count = sum(isinstance(error, IntegrityError) for error in results.values())
        if invalid_count:
            self.dependencies.on_invalid_signatures(sender, invalid_count)

    def _has_room_for(self, keys: Collection[TaskId], sender: NodeId) -> bool:
        """Return whether `sender` may add those of `keys` that we have no record of."""
        registers = self.acceptor.registers
        new_count = sum(key not in registers for key in keys)
        is_trusted = self.dependencies.permissions.is_trusted(sender)
        limit = MAX_RECORDS if is_trusted else MAX_RECORDS_FOR_PEERS
        return not new_count or len(registers) + new_count <= limit

    def _verify_manifests(
        self, changes: Mapping[TaskId, RecordChange]
    ) -> tuple[dict[TaskId, SignedManifest], RegisterResults]:
        """Return the verified manifests in `changes`, and an error for each invalid one."""
        manifests: dict[TaskId, SignedManifest] = {}
        errors: RegisterResults = {}
        for key, change in changes.items():
            if change.manifest is not None:
                try:
                    manifests[key] = verify_manifest(change.manifest, self.cluster_id)
                except GossipcacheError as error:
                    errors[key] = error
                else:
                    if manifests[key].task_id != key:
                        errors[key] = NotPermitted("manifest belongs to a different entry")
        return manifests, errors

    @asynccontextmanager
    async def _lock_records(self, keys: Iterable[TaskId], sender: NodeId) -> AsyncIterator[None]:
        """Serialize writes to the same records, whose ballots would otherwise preempt each other.

        The per-sender locks let each node queue only one request per record, so a busy node cannot
        starve the others.
        """
        ordered = sorted(keys)  # A global lock order prevents deadlocks.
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
        """Return the time used for expiry: the low median of the schedulers' clocks.

        Using the low median means that a single wrong clock cannot expire anything early.
        """
        return self._compute_median_times()[0]

    def _compute_median_times(self) -> tuple[float, float]:
        """Return the low and high medians of the recent clock samples."""
        times = self._estimate_scheduler_times() or [self.env.wall_time()]
        return times[(len(times) - 1) // 2], times[len(times) // 2]

    def _estimate_scheduler_times(self) -> list[float]:
        now = trio.current_time()
        return sorted(
            wall_s + (now - sampled_at)
            for sampled_at, wall_s in self._clock_samples.values()
            if now - sampled_at <= CLOCK_SAMPLE_TTL_S
        )

    def _is_clock_skew_tolerable(self) -> bool:
        earliest_s, latest_s = self._compute_median_times()
        return latest_s - earliest_s <= CLOCK_TOLERANCE_S


def _log_ring_change(old_epoch: int, epoch: int, was_degraded: bool, is_degraded: bool) -> None:
    if old_epoch and epoch not in (0, old_epoch):
        _log.warning("the records are now in epoch %d", get_epoch_counter(epoch))
    if is_degraded and not was_degraded:
        _log.info("records are degraded: too many schedulers are offline")
    elif was_degraded and not is_degraded:
        _log.info("records are no longer degraded")


def _find_unaccepted_keys(message: PaxosAcceptRequest, response: Message | None) -> list[TaskId]:
    """Return the keys that a replica did not accept. If it timed out, return all keys."""
    rows = response.answers if isinstance(response, PaxosResponse) else ()
    stored = {
        proposal.key for proposal, row in zip(message.proposals, rows, strict=False) if row.is_ok
    }
    return [
        proposal.key
        for proposal in message.proposals
        if proposal.key not in {*stored, NEXT_RING_KEY}
    ]


def _make_record_limit_error() -> NoSpace:
    return NoSpace(
        "cannot create the name: a scheduler has reached its limit on the number of names",
        "import the files together as a directory, which needs only one record",
    )


def _build_write_result(
    outcome: Register | GossipcacheError, write: RecordMutation | None
) -> WriteResult:
    if isinstance(outcome, GossipcacheError):
        version, value = 0, b""
        if write is not None and isinstance(outcome, StaleVersion):
            version, value = write.last_version, write.last_value
        return WriteResult(version, value, outcome.code, outcome.message[:1000])
    is_as_written = write is not None and not (write.is_redundant or write.change.is_replay)
    value = b"" if is_as_written else outcome.value
    return WriteResult(outcome.version, value, "", "")
