"""Read and write task records from any node.

Each request goes to one scheduler, which coordinates it with the record's three replicas. If that
scheduler is slow, the request is hedged to the next one. Writes carry a unique ID, which makes
retries idempotent.

A record is *degraded* while its quorum needs a scheduler that is declared dead. Reading it then
returns the newest version within reach, and writing it raises `QuorumLost`.
"""

import dataclasses
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from math import inf
from operator import attrgetter
from typing import Any, Protocol
from weakref import WeakKeyDictionary

import trio
from cachetools import LRUCache
from msgspec.structs import replace

from gossipcache.dht.records.acceptor import quorum_size
from gossipcache.dht.records.clock import ClusterClock, estimate_remote_time
from gossipcache.dht.records.epoch import get_epoch_counter
from gossipcache.dht.records.merge import WritePermissions, merge_records
from gossipcache.dht.records.proposer import RETRY_BACKOFF, make_quorum_timeout_error
from gossipcache.dht.records.reads import (
    Confirmed,
    Degraded,
    ReachableRead,
    RecordRead,
    Unreachable,
    require_reachable,
    select_reachable,
)
from gossipcache.dht.records.round_trips import RoundTripEstimator
from gossipcache.dht.records.task_record import NO_RECORD, TaskRecord, decode_record_in_epoch
from gossipcache.dht.ring import RECORD_REPLICAS, Ring
from gossipcache.errors import (
    Busy,
    GossipcacheError,
    NodeUnreachable,
    NotPermitted,
    NotReady,
    ProtocolError,
    QuorumLost,
    StaleVersion,
    TimedOut,
    from_code,
)
from gossipcache.model.config import RecordConfig
from gossipcache.model.ids import NodeId, TaskId, derive_task_id
from gossipcache.model.timeouts import LONG_POLL_TIMEOUT_S
from gossipcache.net.interface import RpcTransport
from gossipcache.protocol.codec import Message
from gossipcache.protocol.manifest import SignedManifest, SignedTombstone
from gossipcache.protocol.messages.paxos import VersionedRing
from gossipcache.protocol.messages.records import (
    MAX_TASKS_PER_MESSAGE,
    WRITE_ID_BYTES,
    IfAbsentOrSame,
    IfVersion,
    ListedTask,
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
    Unconditional,
    WatchRecordRequest,
    WatchRecordResponse,
    WriteCondition,
    WriteRecordsRequest,
    WriteRecordsResponse,
    WriteResult,
    split_into_messages,
)
from gossipcache.system.concurrency import Notifier, for_each_concurrent, result_or_error
from gossipcache.system.env import Env

READ_HEDGE_DELAY_S, WRITE_HEDGE_DELAY_S = 0.2, 0.5
"""The minimum delay before a request is hedged to the next scheduler."""
READS_PER_HEDGE_DELAY = 32
"""The hedge delay of a batch grows by `READ_HEDGE_DELAY_S` per this many records."""
INITIAL_SYNC_TIMEOUT_S = 8.0
"""How long a listing waits for a starting scheduler to join the ring and load its records."""
BATCH_TIMEOUT_S = 10.0
PEEK_TIMEOUT_S = 2.0
EPOCH_TTL_S = 30.0
"""How long we ignore lower epochs after reading from a higher one, whose schedulers may all die."""
RETRY_INTERVAL_S = 0.1
MAX_CONCURRENT_WRITES = 32
RECORD_CACHE_SIZE = 1000
"""The number of recently read records kept as a fallback for when no scheduler responds."""

MAX_WATCHES = 128
"""The limit on concurrent long polls: half of the 256 requests that a scheduler allows per node."""
WATCH_POLL_INTERVAL_S = 5.0
"""The polling interval for watches beyond `MAX_WATCHES`."""

_TRANSIENT_ERRORS = (Busy, NodeUnreachable, NotReady, ProtocolError, TimedOut)
_Listings = dict[TaskName, list[ListedTask]]
"""The rows that the schedulers have sent for each task, newest first."""


@dataclass(frozen=True)
class ManifestWrite:
    """A conditional write of a manifest."""

    manifest: SignedManifest
    sign_again: Callable[[TaskRecord, int], SignedManifest]
    """Signs the manifest for the given record and generation, if the record has changed."""
    condition: WriteCondition = field(default_factory=IfAbsentOrSame)
    seen_version: int | None = None
    """The record version that the caller last read."""


@dataclass(frozen=True)
class TombstoneWrite:
    """A deletion. With `version`, it takes effect only if the record is still at that version."""

    tombstone: SignedTombstone
    version: int | None = None


@dataclass(frozen=True)
class PublishResult:
    """The outcome of a successful write."""

    record: TaskRecord
    """The record after the write. If `is_written`, it may have only the manifest and the version.

    If the write was retried, this may already reflect later writes.
    """
    is_written: bool
    """Whether the record holds the submitted manifest."""


@dataclass(frozen=True)
class TaskListPage:
    """One page of a cluster-wide task listing, sorted by name."""

    tasks: tuple[ListedTask, ...]
    until: TaskName | None
    """The cursor for the next page, or None if this is the last."""
    unresponsive: tuple[NodeId, ...]
    """The schedulers that did not respond. Empty unless the listing may be incomplete."""
    is_degraded: bool = False
    """Whether some records are degraded, so that no quorum has vouched for the listing."""


@dataclass
class _Pages:
    """The schedulers' responses to one request for a page."""

    responses: dict[NodeId, ListTasksResponse] = field(default_factory=dict)
    is_complete: bool = False
    """Whether they included every write when the last one arrived.

    A later ring says nothing about these responses, so the question is not asked again.
    """


@dataclass
class _StaleRecord:
    """The outcome of a write whose manifest has to be signed again, for `record`."""

    record: TaskRecord


class SchedulerDirectory(Protocol):
    """The part of `MembershipService` by which requests are routed."""

    def ring(self) -> Ring: ...

    def is_alive(self, node: NodeId, /) -> bool: ...

    def schedulers(self) -> Iterable[NodeId]: ...


class LocalReplicaStatus(Protocol):
    """The state of this node's `RecordServer`, which the client reaches only by RPC."""

    is_active: bool
    is_loading: bool

    @property
    def ring(self) -> VersionedRing: ...

    @property
    def is_in_every_quorum(self) -> bool: ...

    @property
    def has_every_write(self) -> bool: ...

    async def wait_synced(self) -> None: ...


@dataclass
class RecordClient:
    """A node's interface to the task records."""

    env: Env
    config: RecordConfig
    me: NodeId
    rpc: RpcTransport
    directory: SchedulerDirectory
    permissions: WritePermissions
    local_replica: LocalReplicaStatus

    def __post_init__(self) -> None:
        self._ring_changed = Notifier()
        """Notified when schedulers join or leave, which may give a record a new owner."""
        self._schedulers: tuple[NodeId, ...] = ()
        self._request_scopes = WeakKeyDictionary[trio.CancelScope, None]()
        """The scopes of the requests in progress. Unlike a set, this has a reproducible order."""
        self._cache: LRUCache[TaskId, ReachableRead] = LRUCache(RECORD_CACHE_SIZE)
        """Recently read records."""
        self.clock = ClusterClock(self.env.wall_time, trio.lowlevel.current_clock().current_time)
        """The cluster time, updated by every read."""
        self._watch_count = 0
        self._round_trips = RoundTripEstimator()
        self.epoch = 0
        """The epoch of the latest response, or 0 before the first."""
        self._epoch_expires_at = -inf

    @property
    def epoch_counter(self) -> int:
        """The number of the latest epoch that this node knows of, or 0."""
        return get_epoch_counter(self.local_replica.ring.epoch or self.epoch)

    @property
    def short_timeout_s(self) -> float:
        """The timeout for an operation that the caller retries later or can do without.

        It is longer while a scheduler is slow, because that may be part of the quorum.
        """
        return self.rpc.round_trips.extend(self.config.request_timeout_s, *self._schedulers)

    def expire_epoch(self) -> None:
        """Accept lower epochs again, because the schedulers of the latest one may be excluded."""
        self._epoch_expires_at = -inf

    def discard(self) -> None:
        """Forget the cached records and their epoch."""
        self._cache.clear()
        self.epoch = 0

    def on_members_changed(self) -> None:
        """Restart the watches, whose owners may have changed, and requests that may be stuck."""
        before, self._schedulers = self._schedulers, tuple(self.directory.ring().members)
        if not set(before).issubset(self._schedulers):
            # A coordinator would keep waiting for the lost scheduler, and keep retrying. If it is
            # asked again, it says at once which records are degraded.
            for scope in self._request_scopes:
                scope.cancel()
        self._ring_changed.notify_all()

    @property
    def write_quorum(self) -> int:
        """The minimum number of schedulers on which a committed write is durable."""
        # Prefer the agreed ring, because the member list lags behind it.
        members = self.local_replica.ring.members or self.directory.ring().members
        return quorum_size(members[:RECORD_REPLICAS])

    def is_conclusive(self, read: RecordRead | None) -> bool:
        """Return whether something that `read` lacks can be reported as absent."""
        if isinstance(read, Degraded):
            return self.local_replica.has_every_write
        return not isinstance(read, Unreachable)

    # Reading

    async def read(self, task_id: TaskId, *, timeout_s: float) -> ReachableRead:
        """Read one record like `read_many`, but raise `TimedOut` if it is unreachable."""
        reads = await self.read_many((task_id,), timeout_s)
        return require_reachable(reads[task_id])

    async def read_manifest(self, task_id: TaskId, *, timeout_s: float) -> SignedManifest | None:
        """Return a task's manifest, or None if the task is missing, deleted or expired."""
        read = await self.read(task_id, timeout_s=timeout_s)
        return read.head

    async def read_many(
        self,
        task_ids: Sequence[TaskId],
        timeout_s: float = BATCH_TIMEOUT_S,
        *,
        include_expired: bool = False,
    ) -> dict[TaskId, RecordRead]:
        """Read the record of each task. An expired one counts as missing, unless included."""
        reads: dict[TaskId, RecordRead] = {}
        deadline = trio.current_time() + timeout_s
        remaining, attempts = list(dict.fromkeys(task_ids)), count()
        with suppress(TimedOut):
            while remaining:
                batch = tuple(remaining[:MAX_TASKS_PER_MESSAGE])
                reads |= await self._read_batch(batch, deadline, include_expired=include_expired)
                if batch[0] not in reads:
                    await self._sleep_before_retry(next(attempts), deadline)
                remaining = [task_id for task_id in remaining if task_id not in reads]
        return reads | {task_id: Unreachable() for task_id in remaining if task_id not in reads}

    async def _read_batch(
        self, batch: tuple[TaskId, ...], deadline: float, *, include_expired: bool
    ) -> dict[TaskId, ReachableRead]:
        """Send one request, and return the records that it has yielded."""
        sent_at = trio.current_time()
        response = await self._send_hedged(
            ReadRecordsRequest(task_ids=batch), ReadRecordsResponse, deadline
        )
        local_s, round_trip_s = self.env.wall_time(), trio.current_time() - sent_at
        self.clock.update(
            estimate_remote_time(response.wall_s, local_s, round_trip_s),
            estimate_remote_time(response.latest_wall_s, local_s, round_trip_s),
            is_confirmed=response.is_time_confirmed,
        )
        reads: dict[TaskId, ReachableRead] = {
            task_id: Confirmed(decode_record_in_epoch(value, response.epoch), response.voters)
            for task_id, value in zip(batch, response.values, strict=False)
            if value is not None
        }
        degraded = [task_id for task_id in batch if task_id in response.degraded]
        if degraded:
            reads |= await self._peek_records(degraded)
        unexpired = {key: _hide_expired(read, response.wall_s) for key, read in reads.items()}
        for task_id, read in unexpired.items():
            self._update_cache(task_id, read)
        return reads if include_expired else unexpired

    async def _peek_records(self, task_ids: Sequence[TaskId]) -> dict[TaskId, Degraded]:
        """Return the newest reachable version of degraded records, if any scheduler responds."""
        found: dict[TaskId, list[PeekedRecord]] = {}

        async def peek(node: NodeId, batch: list[TaskId]) -> None:
            while batch:
                request = PeekRecordsRequest(task_ids=tuple(batch))
                response = await self.rpc.request(
                    node, request, PeekRecordsResponse, PEEK_TIMEOUT_S
                )
                for task_id, item in zip(batch, response.records, strict=False):
                    found.setdefault(task_id, []).append(item)
                del batch[: len(response.records) or None]

        await self._query_live_replicas(task_ids, peek)
        return {task_id: self._merge_peeked(task_id, peeked) for task_id, peeked in found.items()}

    def _merge_peeked(self, task_id: TaskId, peeked: Sequence[PeekedRecord]) -> Degraded:
        decoded = (
            decode_record_in_epoch(item.value, item.epoch, item.is_offered) for item in peeked
        )
        records = [record for record in (*decoded, self.get_cached(task_id)) if record]
        if not records:
            return Degraded(None, is_vacant=any(item.epoch for item in peeked))
        return Degraded(merge_records(self.permissions, records, self.clock.now()))

    async def offer(self, records: Mapping[TaskId, TaskRecord]) -> set[TaskId]:
        """Offer the last write of degraded records, and return those that a scheduler accepted."""
        accepted: set[TaskId] = set()

        async def send_offers(node: NodeId, task_ids: list[TaskId]) -> None:
            offers = [_build_offer(records[task_id]) for task_id in task_ids]
            for batch in split_into_messages(offers, _estimate_offer_size):
                request = OfferRecordsRequest(offers=tuple(batch))
                response = await self.rpc.request(
                    node, request, OfferRecordsResponse, PEEK_TIMEOUT_S
                )
                accepted.update(response.accepted)

        await self._query_live_replicas(records, send_offers)
        return accepted

    async def _query_live_replicas(
        self, task_ids: Iterable[TaskId], query: Callable[[NodeId, list[TaskId]], Awaitable[None]]
    ) -> None:
        """Call `query` for each scheduler that takes the tasks' announcements, ignoring errors."""
        by_node: dict[NodeId, list[TaskId]] = {}
        for task_id in task_ids:
            for node in self._rank_coordinators(task_id, owner_first=True):
                by_node.setdefault(node, []).append(task_id)
        async with trio.open_nursery() as nursery:
            for node, assigned in by_node.items():
                nursery.start_soon(result_or_error, partial(query, node, assigned))

    def get_live_manifest(self, record: TaskRecord | None) -> SignedManifest | None:
        """Return a record's current manifest, unless the task is missing, deleted or expired."""
        return None if record is None else record.get_live_manifest(self.clock.now())

    def get_cached_read(self, task_id: TaskId) -> ReachableRead | None:
        """Return this node's last read of a task, if it found a record and is still cached."""
        return self._cache.get(task_id)

    def get_cached(self, task_id: TaskId) -> TaskRecord | None:
        """Return the record from `get_cached_read`, confirmed or not."""
        read = self._cache.get(task_id)
        return None if read is None else read.record

    def get_cached_age_s(self, task_id: TaskId) -> float:
        """Return the time since the cached record was written, or infinity if none is cached."""
        record = self.get_cached(task_id)
        if record is None or not record.history:
            return inf
        return self.clock.now() - record.history[-1].at_s

    async def sync_clock(self, timeout_s: float) -> None:
        """Update `clock` by reading an arbitrary record. Raises `TimedOut`."""
        await self.read(derive_task_id(self.me.hex(), ""), timeout_s=timeout_s)

    def _update_cache(self, task_id: TaskId, read: ReachableRead) -> None:
        self._cache.pop(task_id, None)
        if read.record is not None:
            self._cache[task_id] = read

    async def wait_for_update(self, task_id: TaskId, version: int) -> None:
        """Wait until the record may be newer than `version`, or for about `LONG_POLL_TIMEOUT_S`.

        This long-polls the record's owner, which receives writes first. Spurious wakeups are
        possible, so callers must read the record again.
        """
        if self._watch_count >= MAX_WATCHES:
            await trio.sleep(WATCH_POLL_INTERVAL_S)
            return
        self._watch_count += 1
        try:
            await self._long_poll_owner(WatchRecordRequest(task_id=task_id, version=version))
        finally:
            self._watch_count -= 1

    async def _long_poll_owner(self, message: WatchRecordRequest) -> None:
        timeout_s = LONG_POLL_TIMEOUT_S + self.config.request_timeout_s

        async def long_poll() -> None:
            for owner in self.directory.ring().replicas(message.task_id, 1):
                with suppress(GossipcacheError):
                    await self.rpc.request(owner, message, WatchRecordResponse, timeout_s)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(long_poll)
            await self._ring_changed.wait()
            nursery.cancel_scope.cancel()

    # Listing

    async def list_tasks(
        self, prefix: str, after: TaskName | None, *, only_spread: bool = False
    ) -> TaskListPage:
        """Return the next page of tasks whose cid starts with `prefix`.

        Every write reaches two of three replicas, so responses from all schedulers but one are
        complete. A task that only one scheduler lists was just published or deleted, and is
        confirmed with a quorum read.

        Raises:
            TimedOut: No scheduler responded.
            NotPermitted: Every response was a rejection, for example after this node's revocation.
        """
        if after is None:
            # We may be the only scheduler and still be loading our records.
            with trio.move_on_after(INITIAL_SYNC_TIMEOUT_S):
                await self.local_replica.wait_synced()
        schedulers = self.directory.ring().members or tuple(self.directory.schedulers())
        pages = await self._fetch_pages_once_loaded(
            schedulers, ListTasksRequest(prefix=prefix, after=after, only_spread=only_spread)
        )
        responses = pages.responses
        missing = tuple(node for node in schedulers if node not in responses)
        unresponsive = () if pages.is_complete else missing
        is_degraded = any(response.is_degraded for response in responses.values())
        if is_degraded and not self.local_replica.has_every_write:
            offline = {node for response in responses.values() for node in response.offline}
            unresponsive = tuple(sorted({*missing, *offline}))
        listings, until = _merge_pages(responses.values())
        if len(responses) > 1 and not unresponsive:
            await self._remove_deleted(listings)
        newest = tuple(rows[0] for rows in listings.values())
        return TaskListPage(newest, until, unresponsive, is_degraded)

    def _are_pages_complete(
        self, schedulers: Sequence[NodeId], responses: Mapping[NodeId, ListTasksResponse]
    ) -> bool:
        """Return whether `responses` include every write, unless the records are degraded."""
        missing_count, replica = len(schedulers) - len(responses), self.local_replica
        # After a pause, we may not have noticed yet that the other of two has gone offline.
        if responses.keys() == {self.me} and replica.is_in_every_quorum:
            return not missing_count or (missing_count == 1 and replica.has_every_write)
        return missing_count <= 1

    async def _remove_deleted(self, listings: _Listings) -> None:
        """Read the tasks on which no two schedulers agree, and drop those that are gone."""
        unconfirmed = {
            name.task_id: name
            for name, rows in listings.items()
            if len(rows) < 2 or rows[1].version != rows[0].version
        }
        for task_id, read in select_reachable(await self.read_many(tuple(unconfirmed))).items():
            if read.head is None:
                del listings[unconfirmed[task_id]]

    async def _fetch_pages_once_loaded(
        self, schedulers: Sequence[NodeId], message: ListTasksRequest
    ) -> _Pages:
        while True:
            was_loading = self.local_replica.is_loading
            pages = await self._fetch_pages_from_schedulers(schedulers, message)
            if pages.responses:
                return pages
            if not was_loading:
                raise TimedOut(
                    "cannot list files: no scheduler responded",
                    "run 'gossipcache members' to check for offline schedulers",
                )
            await trio.sleep(RETRY_INTERVAL_S)

    async def _fetch_pages_from_schedulers(
        self, schedulers: Sequence[NodeId], message: ListTasksRequest
    ) -> _Pages:
        """Request a page from every scheduler.

        Returns once the pages are complete, or the timeout expires.
        """
        after = message.after
        pages = _Pages()
        refusals: list[NotPermitted] = []

        async def fetch_page(node: NodeId) -> None:
            while True:
                try:
                    response = await self.rpc.request(
                        node, message, ListTasksResponse, self.config.request_timeout_s
                    )
                except Busy, NotReady:
                    await trio.sleep(RETRY_INTERVAL_S)
                    continue
                except NotPermitted as refusal:
                    refusals.append(refusal)
                    return
                except GossipcacheError:
                    return
                break
            if after is not None and response.until is not None and response.until <= after:
                return  # A cursor that does not advance would make the listing loop forever.
            pages.responses[node] = response
            pages.is_complete = self._are_pages_complete(schedulers, pages.responses)
            is_degraded = any(item.is_degraded for item in pages.responses.values())
            if pages.is_complete and not is_degraded:
                nursery.cancel_scope.cancel()

        with trio.move_on_after(self.short_timeout_s):
            async with trio.open_nursery() as nursery:
                for node in schedulers:
                    nursery.start_soon(fetch_page, node)
        if refusals and not pages.responses:
            raise refusals[0]
        return pages

    # Writing

    async def publish(
        self, writes: Sequence[ManifestWrite], timeout_s: float
    ) -> list[PublishResult | GossipcacheError]:
        """Write the manifests of distinct tasks, and return the outcome of each.

        The errors are:
            Conflict: The condition does not hold.
            NotPermitted: The cluster policy forbids replacing the current content.
            ClockSkew: The manifest's version is too far in the future.
            QuorumLost: The record is degraded. An earlier attempt may still take effect.
            TimedOut: The outcome is unknown, and the write may still take effect.
        """
        deadline = trio.current_time() + timeout_s
        changes = [
            self._build_change(
                write.manifest.task_id,
                manifest=write.manifest.signed,
                condition=write.condition,
                seen=write.seen_version,
            )
            for write in writes
        ]

        async def write_alone(at: int, is_retry: bool) -> PublishResult:
            return await self._publish_with_retries(writes[at], changes[at], deadline, is_retry)

        manifests = [write.manifest for write in writes]
        return await self._write_many(manifests, changes, changes, write_alone, deadline)

    async def _write_many(
        self,
        subjects: Sequence[SignedManifest],
        changes: Sequence[RecordChange],
        retries: Sequence[RecordChange],
        write_alone: Callable[[int, bool], Awaitable[PublishResult]],
        deadline: float,
    ) -> list[PublishResult | GossipcacheError]:
        """Commit changes of distinct tasks in few messages, and return the outcome of each.

        `retries` are the same changes, for a message that is sent again. `write_alone` gets the
        position of each change that no batch has settled, and whether it has been attempted.
        """
        is_batch = len(changes) > 1
        outcomes: dict[int, PublishResult | GossipcacheError] = {}

        async def write_batch(positions: Sequence[int]) -> None:
            request = WriteRecordsRequest(changes=tuple(changes[at] for at in positions))
            retry_request = WriteRecordsRequest(changes=tuple(retries[at] for at in positions))
            try:
                response = await self._send_hedged(
                    request, WriteRecordsResponse, deadline, retry_request
                )
            except GossipcacheError as error:
                outcomes.update(dict.fromkeys(positions, error))
                return
            for at, result in zip(positions, response.results, strict=False):
                if not result.code:
                    outcomes[at] = _build_publish_result(subjects[at], result, response.epoch)
                    continue
                refusal = from_code(result.code, result.message)
                if not (isinstance(refusal, StaleVersion) or _is_transient(refusal)):
                    outcomes[at] = refusal

        async def write_one(at: int) -> None:
            outcomes[at] = await result_or_error(partial(write_alone, at, is_batch))

        everything = range(len(changes))
        if is_batch:
            batches = split_into_messages(everything, lambda at: _estimate_change_size(changes[at]))
            await for_each_concurrent(batches, write_batch, limit=MAX_CONCURRENT_WRITES)
        remaining = [at for at in everything if at not in outcomes]
        await for_each_concurrent(remaining, write_one, limit=MAX_CONCURRENT_WRITES)
        return [outcomes[at] for at in everything]

    async def _publish_with_retries(
        self, write: ManifestWrite, change: RecordChange, deadline: float, is_retry: bool
    ) -> PublishResult:
        manifest = write.manifest
        while True:
            outcome = await self._write_with_retries(manifest, change, deadline, is_retry=is_retry)
            if not isinstance(outcome, _StaleRecord):
                return outcome
            generation = self.next_version(outcome.record.version)
            manifest = write.sign_again(outcome.record, generation)
            change = replace(change, manifest=manifest.signed, seen=outcome.record.version)
            is_retry = False

    def _build_change(self, task_id: TaskId, **fields: Any) -> RecordChange:
        # A write whose ID another member could predict and use first would count as done.
        write_id = self.env.entropy(WRITE_ID_BYTES)
        return RecordChange(task_id=task_id, write_id=write_id, **fields)

    def next_version(self, last: int | None = None) -> int:
        """Return the cluster time in milliseconds, or `last + 1` if that is greater."""
        return max(int(self.clock.now() * 1000), (last or 0) + 1)

    async def renew(self, renewed: SignedManifest, timeout_s: float) -> TaskRecord:
        """Raise the guarantees of the current manifest, and return the record as `publish` does.

        Raises:
            Conflict: The task was deleted or replaced, or this would undo part of another renewal.
        """
        return await self._write_change(
            renewed, timeout_s, renewal=renewed.renewal, seen=renewed.manifest.generation
        )

    async def delete(
        self, writes: Sequence[TombstoneWrite], timeout_s: float
    ) -> list[int | GossipcacheError]:
        """Write the tombstones of distinct tasks, and return the outcome of each.

        That is the minimum number of schedulers that store it, or one of these errors:
            Conflict: The content was replaced, or the record is no longer at `version`.
            NotPermitted: The cluster policy forbids the deletion.
            QuorumLost: The record is degraded. An earlier attempt may still take effect.
            TimedOut: The outcome is unknown, and the write may still take effect.
        """
        deadline = trio.current_time() + timeout_s
        deleted = [write.tombstone.manifest for write in writes]
        changes = [self._build_deletion(write) for write in writes]
        # Many renewals may have followed `seen`. That puts only a retry in doubt.
        first_attempts = [replace(change, seen=None) for change in changes]

        async def write_alone(at: int, is_retry: bool) -> PublishResult:
            return await self._commit(deleted[at], changes[at], deadline, is_retry=is_retry)

        outcomes = await self._write_many(deleted, first_attempts, changes, write_alone, deadline)
        return [
            outcome if isinstance(outcome, GossipcacheError) else self.write_quorum
            for outcome in outcomes
        ]

    def _build_deletion(self, write: TombstoneWrite) -> RecordChange:
        deleted = write.tombstone.manifest
        return self._build_change(
            deleted.task_id,
            manifest=deleted.signed,
            tombstone=write.tombstone.signed,
            condition=Unconditional() if write.version is None else IfVersion(write.version),
            seen=deleted.manifest.generation,
        )

    async def replay(
        self,
        manifest: SignedManifest,
        timeout_s: float,
        *,
        previous: SignedManifest | None = None,
        has_conflict_copy: bool = False,
        disproves: SignedManifest | None = None,
        displaces: SignedManifest | None = None,
    ) -> TaskRecord:
        """Merge a manifest that this epoch has not confirmed, and return the record.

        If that has not seen the manifest, they conflict. See `RecordChange` for the options.

        Raises:
            EntryNotFound: The task may have been deleted long ago.
            ClockSkew: The manifest's version is too far in the future.
            NotPermitted, QuorumLost, TimedOut
        """
        return await self._write_change(
            manifest,
            timeout_s,
            manifest=manifest.signed,
            renewal=manifest.renewal,
            is_replay=True,
            previous=None if previous is None else previous.signed,
            has_conflict_copy=has_conflict_copy,
            disproves=None if disproves is None else disproves.hash,
            displaces=None if displaces is None else displaces.hash,
        )

    async def replay_tombstone(self, tombstone: SignedTombstone, timeout_s: float) -> TaskRecord:
        """Merge a deletion that this epoch has not confirmed, and return the record.

        Raises `NotPermitted`, `QuorumLost` or `TimedOut`.
        """
        deleted = tombstone.manifest
        return await self._write_change(
            deleted, timeout_s, manifest=deleted.signed, tombstone=tombstone.signed, is_replay=True
        )

    async def _write_change(
        self, subject: SignedManifest, timeout_s: float, **fields: Any
    ) -> TaskRecord:
        """Commit a `RecordChange` with `fields` that concerns `subject`, and return the record."""
        change = self._build_change(subject.task_id, **fields)
        result = await self._commit(subject, change, trio.current_time() + timeout_s)
        return result.record

    async def _commit(
        self,
        subject: SignedManifest,
        change: RecordChange,
        deadline: float,
        *,
        is_retry: bool = False,
    ) -> PublishResult:
        """Commit a change that cannot be signed again for a newer record."""
        result = await self._write_with_retries(subject, change, deadline, is_retry=is_retry)
        if isinstance(result, _StaleRecord):
            raise StaleVersion("cannot write the record: it has changed meanwhile")
        return result

    async def _write_with_retries(
        self,
        manifest: SignedManifest,
        change: RecordChange,
        deadline: float,
        *,
        is_retry: bool = False,
    ) -> PublishResult | _StaleRecord:
        """Commit one change, retrying transient errors until `deadline`."""
        request = WriteRecordsRequest(changes=(replace(change, seen=None),))
        retry_request = WriteRecordsRequest(changes=(replace(change, seen=change.seen or 0),))
        if is_retry:
            request = retry_request
        attempts = count()
        while True:
            response = await self._send_hedged(
                request, WriteRecordsResponse, deadline, retry_request
            )
            request = retry_request
            for result in response.results:
                if not result.code:
                    return _build_publish_result(manifest, result, response.epoch)
                error = from_code(result.code, result.message)
                if isinstance(error, StaleVersion):
                    record = decode_record_in_epoch(result.value, response.epoch) or NO_RECORD
                    return _StaleRecord(dataclasses.replace(record, version=result.version))
                if not _is_transient(error):
                    raise error
            await self._sleep_before_retry(next(attempts), deadline)

    # Coordinator selection and hedging

    async def _sleep_before_retry(self, attempt: int, deadline: float) -> None:
        delay_s = RETRY_BACKOFF.draw_delay_s(attempt, self.env.rng)
        if trio.current_time() + delay_s >= deadline:
            raise make_quorum_timeout_error()
        await trio.sleep(delay_s)

    async def _send_hedged[ResponseT: (ReadRecordsResponse, WriteRecordsResponse)](
        self,
        request: ReadRecordsRequest | WriteRecordsRequest,
        response_type: type[ResponseT],
        deadline: float,
        retry_request: ReadRecordsRequest | WriteRecordsRequest | None = None,
    ) -> ResponseT:
        """Send a hedged request to each scheduler in turn, and return the first response.

        Earlier attempts stay in flight, and are not repeated while they do. All attempts but the
        first use `retry_request`, if given. A batch of writes moves on only if its scheduler fails,
        because two coordinators would preempt each other's ballots and double the work.

        If a scheduler goes offline, all attempts are cancelled, and we start over.
        """
        outcomes: list[ResponseT | GossipcacheError] = []
        in_flight: set[NodeId] = set()
        finished = trio.Event()
        task_id, write_count, delay_s = _plan_hedging(request)

        async def send_to(node: NodeId, request: ReadRecordsRequest | WriteRecordsRequest) -> None:
            sent_at = trio.current_time()
            try:
                response = await self.rpc.request(node, request, response_type, inf)
                self._record_round_trip(response, sent_at)
                if self._accept_epoch(response.epoch):
                    outcomes.append(response)
            except _TRANSIENT_ERRORS:
                pass
            except GossipcacheError as error:
                outcomes.append(error)
            in_flight.remove(node)
            finished.set()
            if outcomes:
                scope.cancel()

        async def wait_for_attempt(node: NodeId, nodes: Sequence[NodeId]) -> None:
            # Two coordinators preempt each other, so a slow link must not cause a hedge. Our own
            # replica waits for the others.
            awaited = nodes if node == self.me else [node]
            wait_s = self.rpc.round_trips.extend(delay_s, *awaited) if write_count else delay_s
            while not await self._round_trips.wait(finished, trio.current_time(), wait_s):
                if not (write_count > 1 and self.directory.is_alive(node)):
                    return

        while not outcomes and trio.current_time() < deadline:
            in_flight.clear()
            async with trio.open_nursery() as nursery:
                scope: trio.CancelScope = nursery.cancel_scope
                scope.deadline = deadline
                self._request_scopes[scope] = None
                for attempt in count():
                    nodes = self._rank_coordinators(task_id, owner_first=write_count == 1)
                    for node in nodes:
                        if node not in in_flight and not outcomes:
                            in_flight.add(node)
                            finished = trio.Event()
                            nursery.start_soon(send_to, node, request)
                            request = retry_request or request
                            await wait_for_attempt(node, nodes)
                    await trio.sleep(RETRY_BACKOFF.draw_delay_s(attempt, self.env.rng))
        if not outcomes:
            raise make_quorum_timeout_error()
        if isinstance(outcomes[0], GossipcacheError):
            raise outcomes[0]
        return outcomes[0]

    def _record_round_trip(self, response: Message, sent_at: float) -> None:
        # A wait for a dead reader is no sign of load, and must not delay later hedges.
        if not (isinstance(response, WriteRecordsResponse) and response.has_waited):
            self._round_trips.record_response(sent_at)

    def _accept_epoch(self, epoch: int) -> bool:
        """Return False for a response from an epoch that we know to be superseded."""
        now = trio.current_time()
        if epoch >= self.epoch or (epoch and now >= self._epoch_expires_at):
            self.epoch, self._epoch_expires_at = epoch, now + EPOCH_TTL_S
        return epoch in (0, self.epoch)  # A scheduler without a ring confirms nothing.

    def _rank_coordinators(self, task_id: TaskId, *, owner_first: bool) -> list[NodeId]:
        """Return the schedulers to try, in order of preference.

        Routing writes to the owner first serializes competing writers and avoids dueling proposers.
        """
        replicas = filter(self.directory.is_alive, self.directory.ring().replicas(task_id))
        local = [self.me] if self.local_replica.is_active else []
        order = (*replicas, *local) if owner_first else (*local, *replicas)
        return list(dict.fromkeys(order)) or list(self.directory.schedulers())[:RECORD_REPLICAS]


def _plan_hedging(request: ReadRecordsRequest | WriteRecordsRequest) -> tuple[TaskId, int, float]:
    """Return the task that routes a request, its number of writes, and its hedge delay."""
    if isinstance(request, WriteRecordsRequest):
        return request.changes[0].task_id, len(request.changes), WRITE_HEDGE_DELAY_S
    delay_s = READ_HEDGE_DELAY_S * (1 + len(request.task_ids) // READS_PER_HEDGE_DELAY)
    return request.task_ids[0], 0, delay_s


def _merge_pages(pages: Collection[ListTasksResponse]) -> tuple[_Listings, TaskName | None]:
    """Return the tasks, sorted by name, up to the end of the shortest page, and that end."""
    until = min((page.until for page in pages if page.until is not None), default=None)
    listings: _Listings = {}
    for page in pages:
        for task in page.tasks:
            if until is None or task.name <= until:
                listings.setdefault(task.name, []).append(task)
    for rows in listings.values():
        rows.sort(key=attrgetter("version", "copies"), reverse=True)
    return dict(sorted(listings.items())), until


def _is_transient(error: GossipcacheError) -> bool:
    return isinstance(error, _TRANSIENT_ERRORS) and not isinstance(error, QuorumLost)


def _build_offer(record: TaskRecord) -> RecordOffer:
    last = record.last_manifest
    tombstone = None if record.tombstone is None else record.tombstone.signed
    return RecordOffer(last.signed, last.renewal, record.epoch, tombstone)


def _estimate_offer_size(offer: RecordOffer) -> int:
    statements = offer.manifest, offer.renewal, offer.tombstone
    return sum(item.encoded_size_bound for item in statements if item)


def _estimate_change_size(change: RecordChange) -> int:
    return sum(item.encoded_size_bound for item in (change.manifest, change.tombstone) if item)


def _hide_expired(read: ReachableRead, now_s: float) -> ReachableRead:
    record = read.record
    if record is None or not record.is_expired(now_s):
        return read
    if isinstance(read, Degraded):
        # A provisional write says nothing about what the replicas hold.
        return Degraded(None, is_vacant=bool(record.epoch))
    return Confirmed(None)


def _build_publish_result(
    submitted: SignedManifest, result: WriteResult, epoch: int
) -> PublishResult:
    record = decode_record_in_epoch(result.value, epoch) or TaskRecord(
        submitted, None, result.version, (), epoch=epoch
    )
    is_written = record.manifest is not None and record.manifest.hash == submitted.hash
    return PublishResult(record, is_written)
