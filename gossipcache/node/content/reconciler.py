"""Keep the local references in line with the records, and announce them.

This is the only code that changes what a reference means. It runs whenever a name is resolved,
after a publish, when a replica reports a change, and when a pending reference expires.

A degraded record never supersedes or deletes a confirmed reference. Once a quorum responds, each
current reference that its epoch has not confirmed is *replayed*: it is written to the record, or
else handed to `conflicts`. This covers provisional writes, lost records and joining a cluster.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice

import trio
from msgspec.structs import replace

from gossipcache.dht.records.client import BATCH_TIMEOUT_S, RecordClient
from gossipcache.dht.records.mutations import TaskRecord
from gossipcache.dht.records.reads import (
    Confirmed,
    Degraded,
    ReachableRead,
    RecordRead,
    Unreachable,
    select_reachable,
)
from gossipcache.errors import Conflict, GossipcacheError, NotPermitted, QuorumLost, TaskNotFound
from gossipcache.model.ids import BlobId, NodeId, TaskId
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.schedule import MAX_OTHER_BLOBS, AnnouncedTask
from gossipcache.schedule.client import SchedulerClient
from gossipcache.system.concurrency import Wakeup, for_each_concurrent, supervise
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics
from gossipcache.transfer.store.catalog import Durability
from gossipcache.transfer.store.rows import (
    Reference,
    ReferenceState,
    RemovalReason,
    supersede_references,
)
from gossipcache.transfer.store.store import Store

PENDING_TTL_S = 60.0
"""How long a reference stays pending after the last sign of life from its publisher."""
SUPERSEDED_IDLE_TTL_S = 600.0
"""How long unused content stays once it is neither current nor previous. It may have readers."""
RETRY_INTERVAL_S = 2.0
BATCH_SIZE = 512
PROBE_BATCH_SIZE = 32
"""How many unconfirmed tasks are polled to find out whether their quorum has returned."""
MAX_CONCURRENT_REPLAYS = 16


@dataclass(frozen=True, slots=True)
class _Hold:
    """A publish in progress, which keeps one reference pending."""

    blob_id: BlobId
    publisher: NodeId
    generation: int
    deadline: float

    def is_fulfilled(self, record: TaskRecord | None) -> bool:
        """Return whether the record shows this write, which matters if its publisher has died."""
        if record is None or self.deadline == math.inf:
            return False
        deleted = None if record.tombstone is None else record.tombstone.manifest
        return any(
            (signed.blob_id, signed.publisher) == (self.blob_id, self.publisher)
            and signed.manifest.generation >= self.generation
            for signed in (record.manifest, record.previous, deleted)
            if signed is not None
        )


class Reconciler:
    """The service that applies records to local references.

    Args:
        on_changed: Called with the tasks whose references have changed.
    """

    def __init__(
        self,
        env: Env,
        cluster_id: bytes,
        store: Store,
        records: RecordClient,
        announcer: SchedulerClient,
        metrics: Metrics,
        on_changed: Callable[[Sequence[TaskId]], None],
    ) -> None:
        self._workers = env.workers
        self._cluster_id = cluster_id
        self._store = store
        self._catalog = store.catalog
        self._records = records
        self._announcer = announcer
        self._metrics = metrics
        self._on_changed = on_changed
        self.followed_tasks: set[TaskId] = set()
        """The tasks whose newest complete blob stays until a newer one is complete."""
        self._holds: dict[TaskId, tuple[_Hold, ...]] = {}
        self._hold_counts: Counter[NodeId] = Counter()
        self._due_at: dict[TaskId, float] = {}
        self._timers: list[tuple[float, TaskId]] = []
        """A heap of scheduled tasks. Entries that disagree with `_due_at` are stale."""
        self._unknown: dict[TaskId, None] = {}
        """The tasks whose record a replica lacks."""
        self._unconfirmed: dict[TaskId, None] = {}
        """The tasks to reconcile once their records have a quorum."""
        self._scanned_epoch = 0
        self.conflicts: dict[tuple[TaskId, BlobId], bool] = {}
        """The provisional references whose replay was refused, and whether to try to copy each."""
        self.conflict_found = Wakeup()
        self._timer_wakeup, self._unknown_wakeup = Wakeup(), Wakeup()
        self._unconfirmed_wakeup = Wakeup()

    async def run(self) -> None:
        """Reconcile scheduled tasks and replay unconfirmed ones until cancelled."""
        async with trio.open_nursery() as nursery:
            for name, loop in (
                ("reconcile loop", self._reconcile_loop),
                ("lost record loop", self._unknown_loop),
                ("unconfirmed reference loop", self._unconfirmed_loop),
            ):
                nursery.start_soon(supervise, self._metrics, name, loop)

    def resume_publishes(self) -> list[TaskId]:
        """Restart the deadlines of pending references after a restart, and return their tasks."""
        pending = [
            item
            for task_id in list(self._catalog.superseded_tasks)
            for item in self._catalog.get_references(task_id)
            if item.is_pending
        ]
        for item in pending:
            self.hold(item.signed, item.signed.publisher)
        task_ids = [item.task_id for item in pending]
        self.schedule(task_ids)
        return task_ids

    # Reconciling

    async def apply_and_replay(
        self, task_ids: Sequence[TaskId], timeout_s: float = BATCH_TIMEOUT_S
    ) -> dict[TaskId, RecordRead]:
        """Read some tasks' records, apply them to the references, and replay what they lack.

        Returns the records afterwards, even if expired. A degraded one is the newest version that
        this node or a reachable scheduler knows.
        """
        deadline = trio.current_time() + timeout_s
        reads = await self._read_and_apply(task_ids, timeout_s)
        degraded = {key: read for key, read in reads.items() if isinstance(read, Degraded)}
        held = [
            task_id
            for task_id, read in reads.items()
            if not isinstance(read, Unreachable) and self._catalog.get_references(task_id)
        ]
        replayable = [
            task_id
            for task_id in held
            if task_id not in degraded and self._list_replayable(task_id)
        ]
        for task_id in held:
            self._unconfirmed.pop(task_id, None)
        self._poll_unconfirmed(task_id for task_id in held if task_id in degraded)
        if replayable:
            self._poll_unconfirmed(replayable)
            with trio.move_on_at(deadline):
                await for_each_concurrent(replayable, self._replay, limit=MAX_CONCURRENT_REPLAYS)
                reads |= select_reachable(await self._read_and_apply(replayable, timeout_s))
        newer: dict[TaskId, RecordRead] = {}
        for task_id, read in degraded.items():
            own = self._catalog.find_current(task_id)
            if own is not None and own.generation > (read.record.generation if read.record else 0):
                record = TaskRecord(own.signed, None, own.generation, (), epoch=own.epoch)
                newer[task_id] = Degraded(record)
        if newer:
            await self.offer(newer)
        return reads | newer

    async def _read_and_apply(
        self, task_ids: Sequence[TaskId], timeout_s: float
    ) -> dict[TaskId, RecordRead]:
        known = {task_id: self._catalog.get_known_version(task_id) for task_id in task_ids}
        reads = await self._records.read_many(task_ids, timeout_s, include_expired=True)
        applicable: dict[TaskId, ReachableRead] = {}
        for task_id, read in reads.items():
            match read:
                case Unreachable():
                    # A record that another command has read is better than none.
                    match self._records.get_cached_read(task_id):
                        case Confirmed(TaskRecord(version=version)) as cached:
                            if version > known[task_id]:
                                applicable[task_id] = cached
                case Degraded(TaskRecord() as record) if self._is_unauthorized_offer(
                    task_id, record
                ):
                    reads[task_id] = applicable[task_id] = Degraded(None)
                case _:
                    applicable[task_id] = read
        await self.apply(applicable, known)
        if self._records.epoch != self._scanned_epoch:
            self._unconfirmed_wakeup.notify()
        return reads

    def _is_unauthorized_offer(self, task_id: TaskId, record: TaskRecord) -> bool:
        own = self._catalog.find_current(task_id)
        return own is not None and self._records.is_unauthorized_offer(record, own.signed)

    async def apply(
        self,
        reads: Mapping[TaskId, ReachableRead],
        known_versions: Mapping[TaskId, int] = {},
        durability: Durability = "lazy",
    ) -> None:
        """Update the references of the given tasks.

        A record that is older than the references is either a slow read or a real loss. It is a
        loss only if the references had their version, `known_versions`, before the read began.
        """
        catalog, now_s = self._catalog, self._records.clock.confirmed_time()
        records = {task_id: read.record for task_id, read in reads.items()}
        for task_id, record in records.items():
            self._expire_holds(task_id, record)
        postponed: list[TaskId] = []

        def update(
            task_id: TaskId, references: Sequence[Reference]
        ) -> Sequence[Reference | RemovalReason]:
            record, version = records[task_id], catalog.get_known_version(task_id)
            pending = [hold.blob_id for hold in self._holds.get(task_id, ())]
            is_older = version > (0 if record is None else record.version)
            if isinstance(reads[task_id], Degraded):
                planned = plan_degraded_references(references, record, pending)
            elif is_older and version != known_versions.get(task_id):
                postponed.append(task_id)
                return references
            else:
                planned = plan_references(
                    references,
                    record,
                    now_s,
                    pending,
                    self.is_idle,
                    self._can_replay,
                    self._records.epoch,
                )
            for old, new in zip(references, planned, strict=True):
                # The idle time starts now, because a reader may have just resolved this version.
                if isinstance(new, Reference) and old.state != new.state == "superseded":
                    catalog.touch(new.blob_id, now_s)
            return planned

        def write() -> list[TaskId]:
            self._store.add_deletions(deleted)
            return self._store.update_references(outdated, update, durability)

        outdated = [
            task_id
            for task_id in records
            if (references := catalog.get_references(task_id))
            and tuple(update(task_id, references)) != references
        ]
        deleted = [
            record.tombstone
            for task_id in outdated
            if (record := records[task_id])
            and record.tombstone
            and isinstance(reads[task_id], Confirmed)
        ]
        if outdated:
            with trio.CancelScope(shield=True):  # Every change must be announced.
                await self._workers.run(write)
                self.announce(outdated)
        self.schedule(postponed, RETRY_INTERVAL_S)
        for task_id, record in records.items():
            if record and (live := record.get_live_manifest(now_s)) and live.manifest.expires_at:
                self._schedule_expiry(task_id, live.manifest.expires_at)

    def _schedule_expiry(self, task_id: TaskId, expires_at: int) -> None:
        """Reconcile a task when it expires, because garbage collection sees only cached TTLs."""
        if self._catalog.get_references(task_id) and not self._catalog.find_current(task_id):
            remaining_s = max(0.0, expires_at - self._records.clock.now())
            self.schedule([task_id], remaining_s + RETRY_INTERVAL_S)

    def is_idle(self, reference: Reference) -> bool:
        """Return whether a superseded reference has been unused for long enough to remove it."""
        blob = self._catalog.find_blob(reference.blob_id)
        if blob is None or self._catalog.is_protected(blob.blob_id) or self.is_followed(reference):
            return False
        unused_until = self._catalog.get_last_use(blob) + SUPERSEDED_IDLE_TTL_S
        return unused_until <= self._records.clock.confirmed_time()

    def is_followed(self, reference: Reference) -> bool:
        """Return whether this is the newest complete content of a followed task."""
        if reference.task_id not in self.followed_tasks:
            return False
        for item in self._catalog.get_references(reference.task_id):
            if item.is_published_version and self._catalog.has_complete_blob(item.blob_id):
                return item.blob_id == reference.blob_id
        return False

    def schedule(self, task_ids: Iterable[TaskId], delay_s: float = 0.0) -> None:
        """Reconcile tasks in the background, retrying until their records can be read."""
        due_at = trio.current_time() + delay_s
        for task_id in task_ids:
            if due_at < self._due_at.get(task_id, math.inf):
                self._due_at[task_id] = due_at
                heapq.heappush(self._timers, (due_at, task_id))
                self._timer_wakeup.notify()

    async def _reconcile_loop(self) -> None:
        while True:
            batch: list[TaskId] = []
            now = trio.current_time()
            while self._timers and self._timers[0][0] <= now and len(batch) < BATCH_SIZE:
                due_at, task_id = heapq.heappop(self._timers)
                if self._due_at.get(task_id) == due_at:
                    del self._due_at[task_id]
                    self._expire_holds(task_id, None)
                    if self._catalog.get_references(task_id):
                        batch.append(task_id)
            if not batch:
                await self._timer_wakeup.wait_until(self._timers[0][0] if self._timers else None)
                continue
            reached: dict[TaskId, ReachableRead] = {}
            try:
                with suppress(GossipcacheError):  # For example, this node has been revoked.
                    reached = select_reachable(await self.apply_and_replay(batch))
            finally:
                self.schedule([key for key in batch if key not in reached], RETRY_INTERVAL_S)

    # Pending references

    def hold(self, signed: SignedManifest, publisher: NodeId, ttl_s: float = PENDING_TTL_S) -> None:
        """Keep the reference to `signed` pending for `ttl_s`, or until `release` is called."""
        task_id, deadline = signed.task_id, trio.current_time() + ttl_s
        others = [
            hold
            for hold in self._holds.get(task_id, ())
            if (hold.blob_id, hold.publisher) != (signed.blob_id, publisher)
        ]
        hold = _Hold(signed.blob_id, publisher, signed.manifest.generation, deadline)
        self._set_holds(task_id, [*others, hold])

    def release(self, task_id: TaskId, publisher: NodeId, blob_id: BlobId | None = None) -> None:
        """End a publisher's holds on a task, or on one of its blobs. Reconcile the task next."""
        holds = self._holds.get(task_id, ())
        self._set_holds(
            task_id,
            [h for h in holds if h.publisher != publisher or blob_id not in (None, h.blob_id)],
        )

    def count_holds(self, publisher: NodeId) -> int:
        return self._hold_counts[publisher]

    def _expire_holds(self, task_id: TaskId, record: TaskRecord | None) -> None:
        if holds := self._holds.get(task_id):
            now = trio.current_time()
            active = [
                hold for hold in holds if now < hold.deadline and not hold.is_fulfilled(record)
            ]
            self._set_holds(task_id, active)

    def _set_holds(self, task_id: TaskId, holds: Sequence[_Hold]) -> None:
        self._hold_counts.subtract(hold.publisher for hold in self._holds.get(task_id, ()))
        self._hold_counts.update(hold.publisher for hold in holds)
        if holds:
            self._holds[task_id] = tuple(holds)
            self.schedule([task_id], min(hold.deadline for hold in holds) - trio.current_time())
        else:
            self._holds.pop(task_id, None)

    # Unconfirmed references

    async def offer(self, task_ids: Iterable[TaskId]) -> set[TaskId]:
        """Offer the current manifests of degraded tasks, and return those that were accepted."""
        current = filter(None, map(self._catalog.find_current, task_ids))
        offers = {
            item.task_id: (item.signed, item.epoch) for item in current if self._can_replay(item)
        }
        self._poll_unconfirmed(offers)
        return await self._records.offer(offers)

    async def supersede(self, reference: Reference) -> None:
        """Release a provisional reference that has been copied to another name."""

        def update(item: Reference) -> Reference:
            is_same = item.is_provisional and item.payload == reference.payload
            return item.with_state("superseded") if is_same else item

        await self.update([reference.task_id], update)
        self.schedule([reference.task_id])

    def on_unknown(self, task_ids: Iterable[TaskId]) -> None:
        """Replay or offer some tasks in the background, because a replica lacks their records."""
        self._unknown |= dict.fromkeys(task_ids)
        self._unknown_wakeup.notify()

    def _can_replay(self, reference: Reference) -> bool:
        """Return False if the name would refer to content that we lack, or to another cluster's."""
        blob = self._catalog.find_blob(reference.blob_id)
        is_stored = blob is not None and blob.state != "partial"
        return is_stored and reference.cluster_id == self._cluster_id

    def _list_replayable(self, task_id: TaskId) -> list[Reference]:
        return [
            item
            for item in self._catalog.get_references(task_id)
            if item.is_provisional and (task_id, item.blob_id) not in self.conflicts
            if self._can_replay(item)
        ]

    async def _replay(self, task_id: TaskId) -> None:
        for item in self._list_replayable(task_id):
            try:
                record = await self._records.replay(item.signed, BATCH_TIMEOUT_S)
            except (Conflict, NotPermitted):
                self.conflicts[task_id, item.blob_id] = True
                self.conflict_found.notify()
            except TaskNotFound:  # It may have been deleted, so only this node keeps it.
                self._unconfirmed.pop(task_id, None)
            except GossipcacheError:
                return
            else:
                if (kept := record.manifest) and kept.hash != item.manifest_hash:
                    await self.update([task_id], partial(_adopt_equal_content, kept))

    async def _unknown_loop(self) -> None:
        async def replay(task_id: TaskId) -> None:
            current = self._catalog.find_current(task_id)
            if current is not None and self._can_replay(current):
                try:
                    # If the record has it already, this makes the coordinator repair the replica.
                    await self._records.replay(current.signed, BATCH_TIMEOUT_S)
                except QuorumLost:
                    degraded.append(task_id)
                except GossipcacheError:
                    pass  # The replica reports it again.
            self._unknown.pop(task_id, None)

        while True:
            while batch := list(islice(self._unknown, BATCH_SIZE)):
                degraded: list[TaskId] = []
                await for_each_concurrent(batch, replay, limit=MAX_CONCURRENT_REPLAYS)
                await self.offer(degraded)
                self.schedule([key for key in batch if key not in degraded], RETRY_INTERVAL_S)
            await self._unknown_wakeup.wait_until(None)

    def _poll_unconfirmed(self, task_ids: Iterable[TaskId]) -> None:
        was_empty = not self._unconfirmed
        self._unconfirmed |= dict.fromkeys(task_ids)
        if was_empty and self._unconfirmed:
            self._unconfirmed_wakeup.notify()

    async def _unconfirmed_loop(self) -> None:
        while True:
            if (epoch := self._records.epoch) != self._scanned_epoch:
                outdated = await self._workers.run(partial(self._find_outside_epoch, epoch))
                self._unconfirmed |= dict.fromkeys((*outdated, *self._holds))
                self._scanned_epoch = epoch
            if not self._unconfirmed:
                await self._unconfirmed_wakeup.wait_until(None)
                continue
            await trio.sleep(RETRY_INTERVAL_S)
            batch_size = PROBE_BATCH_SIZE
            while batch := list(islice(self._unconfirmed, batch_size)):
                for task_id in batch:  # Move it to the end, or drop it if it has no references.
                    del self._unconfirmed[task_id]
                    if self._catalog.get_references(task_id):
                        self._unconfirmed[task_id] = None
                with suppress(GossipcacheError):
                    await self.apply_and_replay([key for key in batch if key in self._unconfirmed])
                if all(task_id in self._unconfirmed for task_id in batch):
                    break
                batch_size = BATCH_SIZE

    async def confirm_references(self) -> None:
        """Reconcile every current reference that another epoch, or none, has confirmed."""
        await self._records.sync_clock(BATCH_TIMEOUT_S)  # This also reveals the epoch.
        outdated = await self._workers.run(partial(self._find_outside_epoch, self._records.epoch))
        for start in range(0, len(outdated), BATCH_SIZE):
            await self.apply_and_replay(outdated[start : start + BATCH_SIZE])

    def _find_outside_epoch(self, epoch: int) -> list[TaskId]:
        return [item.task_id for item in self._catalog.iter_current() if item.epoch != epoch]

    # Announcing

    def announce(self, task_ids: Sequence[TaskId]) -> None:
        """Report that the references of these tasks, or their blobs, have changed."""
        for task_id in task_ids:
            references = self._catalog.get_references(task_id)
            if any(item.is_current and not item.version for item in references):
                self._poll_unconfirmed([task_id])
            if (entry := self._build_announcement(task_id)) is None:
                self._announcer.withdraw(task_id)
            else:
                self._announcer.announce(entry)
        self._on_changed(task_ids)

    def announce_blob(self, blob_id: BlobId) -> None:
        """Announce every name of a blob that has gained or lost pieces."""
        references = self._catalog.list_referrers(blob_id)
        self.announce([item.task_id for item in references])
        # A hold may have expired before the download added its reference.
        self.schedule(
            item.task_id
            for item in references
            if item.is_pending and item.task_id not in self._holds
        )

    def _build_announcement(self, task_id: TaskId) -> AnnouncedTask | None:
        """Describe the durable pieces only, because other nodes may drop their copies for ours."""
        references = sorted(self._catalog.get_references(task_id), key=_rank_for_announcement)
        blobs = (self._catalog.find_blob(item.blob_id) for item in references)
        if (blob := next(blobs, None)) is None:
            return None
        complete = (other.blob_id for other in blobs if other and other.state == "complete")
        piece_count = blob.info.piece_count
        unconfirmed_version = references[0].generation if references[0].is_current else 0
        return AnnouncedTask(
            references[0].task_id,
            max(self._catalog.get_known_version(task_id), unconfirmed_version),
            blob.blob_id,
            piece_count if blob.state == "complete" else blob.durable.count,
            piece_count,
            references[0].is_current,
            tuple(islice(complete, MAX_OTHER_BLOBS)),
            is_linked=blob.is_borrowed,
            is_original=references[0].is_original,
        )

    async def update(
        self,
        task_ids: Sequence[TaskId],
        update: Callable[[Reference], Reference | RemovalReason],
    ) -> None:
        """Durably change or remove references at a user's request, and announce the result."""
        write = partial(
            self._store.update_references,
            task_ids,
            lambda _task_id, references: [update(item) for item in references],
            "best_effort",
        )
        with trio.CancelScope(shield=True):
            self.announce(await self._workers.run(write))


def plan_references(
    references: Sequence[Reference],
    record: TaskRecord | None,
    now_s: float,
    pending: Collection[BlobId],
    is_idle: Callable[[Reference], bool],
    can_replay: Callable[[Reference], bool],
    current_epoch: int,
) -> list[Reference | RemovalReason]:
    """Decide what becomes of each of a task's references, given a quorum's record.

    The first matching rule applies. A pending reference changes state like any other, but is never
    removed.

        the record                          the reference
        has not confirmed this current one  becomes provisional, to be replayed
        has this blob as current            becomes current
        lists this patch, or soon may       stays
        does not list this patch            is removed
        is not of the epoch written to      becomes provisional: the write may have succeeded there
        may be revived by such a replay     stays
        has this blob as previous           becomes previous
        never named this blob               is removed
        was deleted since, or has expired   is removed
        otherwise                           is superseded, and removed once it is idle
    """
    live = None if record is None else record.get_live_manifest(now_s)
    previous = None if record is None else record.get_live_previous(now_s)
    version = 0 if record is None else record.version
    history = () if record is None else record.history
    deleted_version = max((item.version for item in history if not item.digest), default=0)
    epoch = 0 if record is None else record.epoch

    def needs_replay(item: Reference) -> bool:
        if not item.is_current or record is None:
            return item.is_current
        if live and live.blob_id == item.blob_id and live.manifest.generation >= item.generation:
            return False
        is_confirmed = item.epoch == epoch and item.generation <= record.generation
        is_superseded = is_confirmed or record.has_revision(item.signed.manifest)
        return not is_superseded and (live is None or can_replay(item))

    def is_in_doubt(item: Reference) -> bool:
        if item.state != "unpublished" or item.epoch in (0, epoch or current_epoch):
            return False
        is_known = record is not None and record.has_revision(item.signed.manifest)
        is_known |= live is not None and live.blob_id == item.blob_id
        return not is_known and item.blob_id not in pending

    is_record_lost = live is None and any(map(needs_replay, references))

    def plan(old: Reference) -> tuple[Reference, RemovalReason | None]:
        if needs_replay(old):
            return replace(old, epoch=0), None
        if live is not None and old.blob_id == live.blob_id:
            return old.with_manifest(live, "current"), None
        if old.state == "patch":
            is_listed = any(signed and signed.find_blob(old.blob_id) for signed in (live, previous))
            may_be_listed = bool(pending) or any(map(needs_replay, references))
            is_kept = is_listed or (may_be_listed and old.generation > deleted_version)
            return old, None if is_kept else "superseded"
        if is_in_doubt(old):
            return replace(old.with_state("current"), version=0, epoch=0), None
        if is_record_lost:
            is_unused = old.state == "unpublished" or (not old.is_current and is_idle(old))
            return old, "superseded" if is_unused else None
        if previous is not None and old.blob_id == previous.blob_id:
            return old.with_manifest(previous, "previous"), None
        if old.state == "unpublished" and not (record and record.has_revision(old.signed.manifest)):
            return old, "unpublished"
        superseded = old.with_state("superseded")
        if old.generation < deleted_version:
            return superseded, "deleted"
        if live is None:
            return superseded, "expired" if record and record.manifest else "deleted"
        return superseded, "superseded" if old.state == "superseded" and is_idle(old) else None

    planned: list[Reference | RemovalReason] = []
    has_version = is_record_lost
    for old in references:
        new, reason = plan(old)
        is_pending = old.blob_id in pending
        if not is_pending and (reason := "expired" if new.is_expired(now_s) else reason):
            planned.append(reason)
            continue
        # One reference suffices to remember the version, which saves rewriting all the others.
        is_outdated = new.is_current or not has_version or new.version > version
        if is_outdated and not (is_record_lost or needs_replay(old) or is_in_doubt(old)):
            new_epoch = old.epoch if new.state == "unpublished" else epoch
            new, has_version = replace(new, version=version, epoch=new_epoch), True
        planned.append(replace(new, is_pending=is_pending))
    return planned


def plan_degraded_references(
    references: Sequence[Reference], record: TaskRecord | None, pending: Collection[BlobId]
) -> list[Reference | RemovalReason]:
    """Make the reference to a degraded record's blob current, and leave confirmed ones alone."""
    # Only a quorum can tell whether the write of an unpublished reference has succeeded.
    planned = [
        replace(item, is_pending=item.blob_id in pending or item.state == "unpublished")
        for item in references
    ]
    if record is None or record.manifest is None:
        return list(planned)
    signed = record.manifest
    for position, old in enumerate(planned):
        is_newer = signed.manifest.generation > old.generation
        if old.blob_id == signed.blob_id and (is_newer or old.state in ("unpublished", "previous")):
            planned[position] = new = replace(
                old.with_manifest(signed, "current"),
                version=old.version if old.is_current else 0,
                epoch=record.epoch,
                is_pending=old.blob_id in pending,
            )
            return list(supersede_references(planned, new))
    return list(planned)


def _rank_for_announcement(item: Reference) -> tuple[bool, bool]:
    """Sort the current blob first, and superseded ones last, because the list may be truncated."""
    return not item.is_current, item.state == "superseded"


def _adopt_equal_content(signed: SignedManifest, item: Reference) -> Reference:
    is_equal = item.is_provisional and item.blob_id == signed.blob_id
    return item.with_manifest(signed, "current") if is_equal else item


def create_reference(
    signed: SignedManifest, read: ReachableRead, state: ReferenceState = "current"
) -> Reference:
    """Return a reference to a manifest that was found in the record of `read`."""
    assert read.record is not None
    version = read.record.version if isinstance(read, Confirmed) else 0
    return Reference.create(signed, state, version, read.record.epoch)
