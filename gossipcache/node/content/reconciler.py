"""Keep the local references in line with the records, and announce them.

This is the only code that changes what a reference means. It runs whenever a name is resolved,
after a publish, when a replica reports a change, and when a pending reference expires.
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
from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import BlobId, NodeId, TaskId
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.schedule import MAX_OTHER_BLOBS, AnnouncedTask
from gossipcache.schedule.client import SchedulerClient
from gossipcache.system.concurrency import Wakeup, for_each_concurrent, supervise
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics
from gossipcache.transfer.store.rows import Reference, RemovalReason
from gossipcache.transfer.store.store import Store

PENDING_TTL_S = 60.0
"""How long a reference stays pending after the last sign of life from its publisher."""
SUPERSEDED_IDLE_TTL_S = 600.0
"""How long unused content stays once it is neither current nor previous. It may have readers."""
RETRY_INTERVAL_S = 2.0
BATCH_SIZE = 512
MAX_CONCURRENT_RESTORES = 4

Records = dict[TaskId, TaskRecord | None]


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
        get_quota_invite: Returns the invite that a publisher's copies are charged to, if any.
        on_changed: Called with the tasks whose references have changed.
    """

    def __init__(
        self,
        env: Env,
        store: Store,
        records: RecordClient,
        announcer: SchedulerClient,
        metrics: Metrics,
        get_quota_invite: Callable[[NodeId], bytes | None],
        on_changed: Callable[[Sequence[TaskId]], None],
    ) -> None:
        self._workers = env.workers
        self._store = store
        self._index = store.index
        self._records = records
        self._announcer = announcer
        self._metrics = metrics
        self._get_quota_invite = get_quota_invite
        self._on_changed = on_changed
        self.followed_tasks: set[TaskId] = set()
        """The tasks whose newest complete blob stays until a newer one is complete."""
        self._holds: dict[TaskId, tuple[_Hold, ...]] = {}
        self._hold_counts: Counter[NodeId] = Counter()
        self._due_at: dict[TaskId, float] = {}
        self._timers: list[tuple[float, TaskId]] = []
        """A heap of scheduled tasks. Entries that disagree with `_due_at` are stale."""
        self._to_restore: dict[TaskId, None] = {}
        self._timer_wakeup, self._restore_wakeup = Wakeup(), Wakeup()

    async def run(self) -> None:
        """Reconcile scheduled tasks and restore lost records until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(supervise, self._metrics, "reconcile loop", self._reconcile_loop)
            nursery.start_soon(supervise, self._metrics, "record restore loop", self._restore_loop)

    def resume_publishes(self) -> list[TaskId]:
        """Restart the deadlines of pending references after a restart, and return their tasks."""
        pending = [
            item
            for task_id in list(self._index.superseded_tasks)
            for item in self._index.get_references(task_id)
            if item.is_pending
        ]
        for item in pending:
            self.hold(item.signed, item.signed.publisher)
        task_ids = [item.task_id for item in pending]
        self.schedule(task_ids)
        return task_ids

    # Reconciling

    async def reconcile(
        self, task_ids: Sequence[TaskId], timeout_s: float = BATCH_TIMEOUT_S
    ) -> Records:
        """Read the records of some tasks, apply them, and return them, even if expired.

        Tasks whose read timed out are omitted from the result.
        """
        known = {task_id: self._index.get_known_version(task_id) for task_id in task_ids}
        records = await self._records.read_many(task_ids, timeout_s, include_expired=True)
        # Without a quorum, a record that another command has read is better than none.
        cached: Records = {
            task_id: record
            for task_id in task_ids
            if task_id not in records and (record := self._records.get_cached(task_id))
            if record.version > known[task_id]
        }
        await self.apply(records | cached, known)
        return records

    async def apply(self, records: Records, known_versions: Mapping[TaskId, int] = {}) -> None:
        """Update the references of the given tasks.

        A record that is older than the references is either a slow read or a real loss. It is a
        loss only if the references had their version, `known_versions`, before the read began.
        """
        index, now_s = self._index, self._records.clock.confirmed_time()
        for task_id, record in records.items():
            self._expire_holds(task_id, record)
        postponed: list[TaskId] = []

        def update(
            task_id: TaskId, references: Sequence[Reference]
        ) -> Sequence[Reference | RemovalReason]:
            record, version = records[task_id], index.get_known_version(task_id)
            is_older = version > (0 if record is None else record.version)
            is_slow_read = is_older and version != known_versions.get(task_id)
            if is_slow_read or (record is None and not is_ring_stable):
                postponed.append(task_id)
                return references
            pending = [hold.blob_id for hold in self._holds.get(task_id, ())]
            planned = plan_references(references, record, now_s, pending, self.is_idle)
            for old, new in zip(references, planned, strict=True):
                # The idle time starts now, because a reader may have just resolved this version.
                if isinstance(new, Reference) and old.state != new.state == "superseded":
                    index.touch(new.blob_id, now_s)
            return list(map(self._update_invite, references, planned))

        def write() -> list[TaskId]:
            self._store.add_deletions(deleted)
            self._store.set_owners(
                {item.task_id: None for item in deleted if item.task_id not in self._holds}
            )
            return self._store.update_references(outdated, update)

        is_ring_stable = self._records.is_stable
        outdated = [
            task_id
            for task_id in records
            if (references := index.get_references(task_id))
            and tuple(update(task_id, references)) != references
        ]
        deleted = [
            record.tombstone
            for task_id in outdated
            if (record := records[task_id]) and record.tombstone
        ]
        if outdated:
            with trio.CancelScope(shield=True):  # Every change must be announced.
                await self._workers.run(write)
                self.announce(outdated)
        self.schedule(postponed, RETRY_INTERVAL_S)
        # Replicas report missing records, but a restored tombstone looks newer to them than ours.
        self.schedule_restore(
            task_id
            for task_id, record in records.items()
            if record is not None and record.tombstone is not None
            if _is_record_lost(index.get_references(task_id), record, now_s)
        )

    def _update_invite(
        self, old: Reference, new: Reference | RemovalReason
    ) -> Reference | RemovalReason:
        """Charge a copy to its new publisher, so that the old one's quota cannot get it evicted."""
        if isinstance(new, Reference) and new.key != old.key and new.invite is not None:
            return replace(new, invite=self._get_quota_invite(new.signed.publisher))
        return new

    def is_idle(self, reference: Reference) -> bool:
        """Return whether a superseded reference has been unused for long enough to remove it."""
        blob = self._index.find_blob(reference.blob_id)
        if blob is None or self._index.is_leased(blob.blob_id) or self.is_followed(reference):
            return False
        unused_until = self._index.get_last_use(blob) + SUPERSEDED_IDLE_TTL_S
        return unused_until <= self._records.clock.confirmed_time()

    def is_followed(self, reference: Reference) -> bool:
        """Return whether this is the newest complete content of a followed task."""
        if reference.task_id not in self.followed_tasks:
            return False
        for item in self._index.get_references(reference.task_id):
            if item.state != "unpublished" and self._index.has_complete_blob(item.blob_id):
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
                    if self._index.get_references(task_id):
                        batch.append(task_id)
            if not batch:
                await self._timer_wakeup.wait_until(self._timers[0][0] if self._timers else None)
                continue
            records: Records = {}
            try:
                with suppress(GossipcacheError):  # For example, this node has been revoked.
                    records = await self.reconcile(batch)
            finally:
                self.schedule([key for key in batch if key not in records], RETRY_INTERVAL_S)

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

    # Lost records

    def schedule_restore(self, task_ids: Iterable[TaskId]) -> None:
        """Call `restore` in the background, because a replica lacks these tasks' records."""
        self._to_restore |= dict.fromkeys(task_ids)
        if self._to_restore:
            self._restore_wakeup.notify()

    async def restore(self, task_id: TaskId) -> None:
        """Write a task's current manifest back to a record that is missing or older."""
        current = self._index.find_current(task_id)
        if current is not None:
            await self._records.restore(current.signed)

    async def _restore_loop(self) -> None:
        async def restore(task_id: TaskId) -> None:
            try:
                await self.restore(task_id)
            except GossipcacheError:  # The replica reports it again.
                self._metrics.count("record_restores_failed")
            self._to_restore.pop(task_id, None)

        while True:
            while batch := list(islice(self._to_restore, BATCH_SIZE)):
                await for_each_concurrent(batch, restore, limit=MAX_CONCURRENT_RESTORES)
                self.schedule(batch, RETRY_INTERVAL_S)
            await self._restore_wakeup.wait_until(None)

    # Announcing

    def announce(self, task_ids: Sequence[TaskId]) -> None:
        """Report that the references of these tasks, or their blobs, have changed."""
        for task_id in task_ids:
            if (entry := self._build_announcement(task_id)) is None:
                self._announcer.withdraw(task_id)
            else:
                self._announcer.announce(entry)
        self._on_changed(task_ids)

    def announce_blob(self, blob_id: BlobId) -> None:
        """Announce every name of a blob that has gained or lost pieces."""
        references = self._index.list_referrers(blob_id)
        self.announce([item.task_id for item in references])
        # A hold may have expired before the download added its reference.
        self.schedule(
            item.task_id
            for item in references
            if item.is_pending and item.task_id not in self._holds
        )

    def _build_announcement(self, task_id: TaskId) -> AnnouncedTask | None:
        """Describe the durable pieces only, because other nodes may drop their copies for ours."""
        references = sorted(self._index.get_references(task_id), key=lambda r: not r.is_current)
        blobs = (self._index.find_blob(item.blob_id) for item in references)
        if (blob := next(blobs, None)) is None:
            return None
        complete = (other.blob_id for other in blobs if other and other.state == "complete")
        piece_count = blob.info.piece_count
        return AnnouncedTask(
            references[0].task_id,
            self._index.get_known_version(task_id),
            blob.blob_id,
            piece_count if blob.state == "complete" else blob.durable.count,
            piece_count,
            references[0].is_current,
            tuple(islice(complete, MAX_OTHER_BLOBS)),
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
) -> list[Reference | RemovalReason]:
    """Decide what becomes of each of a task's references, given its record.

    The first matching rule applies. A pending reference changes state like any other, but is never
    removed.

        the record                          the reference
        has this blob as current            becomes current
        is missing, or older than ours      stays, and the current one restores the record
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
    is_record_lost = _is_record_lost(references, record, now_s)

    def plan(old: Reference) -> tuple[Reference, RemovalReason | None]:
        if is_record_lost:
            is_unused = old.state == "unpublished" or (not old.is_current and is_idle(old))
            return old, "superseded" if is_unused else None
        if live is not None and old.blob_id == live.blob_id:
            return old.with_manifest(live, "current"), None
        if previous is not None and old.blob_id == previous.blob_id:
            return old.with_manifest(previous, "previous"), None
        if old.state == "unpublished" and not _was_published(old, record):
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
        if not is_record_lost and (new.is_current or not has_version or new.version > version):
            new, has_version = replace(new, version=version), True
        planned.append(replace(new, is_pending=is_pending))
    return planned


def _is_record_lost(
    references: Iterable[Reference], record: TaskRecord | None, now_s: float
) -> bool:
    """Return whether the current reference is newer than what the record has."""
    live = None if record is None else record.get_live_manifest(now_s)
    return any(
        item.is_current
        and item.generation > (0 if record is None else record.generation)
        and (live is None or live.blob_id != item.blob_id)
        for item in references
    )


def _was_published(reference: Reference, record: TaskRecord | None) -> bool:
    if record is None:
        return False
    digest = reference.signed.manifest.digest
    return any(
        revision.digest == digest and revision.generation >= reference.generation
        for revision in record.history
    )
