"""Tell the schedulers about the writes and deletions that no quorum has confirmed.

While a record is degraded, its holders *offer* what they know. Once a quorum responds, each
tombstone and current reference that its epoch has not confirmed is *replayed*: it is merged into
the record (`dht.records.merge`), or else handed to `conflicts`. This covers provisional writes,
lost records and joining a cluster.
"""

import dataclasses
import logging
import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import islice

import trio
from msgspec.structs import replace

from gossipcache.auth.trust import TrustStore
from gossipcache.dht.records.client import BATCH_TIMEOUT_S, RecordClient
from gossipcache.dht.records.merge import build_offered_record, get_replaced, merge_records
from gossipcache.dht.records.reads import Confirmed, ReachableRead
from gossipcache.dht.records.task_record import NO_RECORD, TaskRecord
from gossipcache.errors import (
    ClockSkew,
    EntryNotFound,
    GossipcacheError,
    IntegrityError,
    NotPermitted,
    QuorumLost,
)
from gossipcache.model.ids import BlobId, TaskId
from gossipcache.protocol.manifest import SignedManifest, SignedTombstone, sign_manifest
from gossipcache.protocol.signing import Identity
from gossipcache.system.concurrency import Wakeup, for_each_concurrent
from gossipcache.system.env import Env
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Deletion, Reference
from gossipcache.transfer.store.store import Store

MAX_CONCURRENT_REPLAYS = 16
OFFER_RETRY_INTERVAL_S = 60.0
PUBLISHER_HEAD_START_S = 5.0
"""How long other holders leave a provisional write to its publisher, which has its previous one."""

_log = logging.getLogger(__name__)


@dataclass
class Replayer:
    """The writer of replays and offers. It changes no reference, and `Reconciler` drives it."""

    env: Env
    identity: Identity
    trust: TrustStore
    store: Store
    catalog: Catalog
    records: RecordClient

    def __post_init__(self) -> None:
        self.conflicts: dict[tuple[TaskId, BlobId], None] = {}
        """The provisional references that wait for their conflict copy."""
        self.conflict_found = Wakeup()
        self.failures: dict[TaskId, str] = {}
        """For each task with a write that could not be replayed, its name and the cause."""
        self._refused: set[TaskId] = set()
        """The failures that polling cannot fix. They are retried when the task is reconciled."""
        self._unconfirmed: dict[TaskId, None] = {}
        """The tasks to reconcile once their records have a quorum."""
        self._unconfirmed_wakeup = Wakeup()
        self._deletions_due_at = 0.0
        """The Trio time from which the provisional deletions have to be offered again."""
        self._schedulers_changed_at = -math.inf
        self._head_start_ends_at: dict[TaskId, float] = {}
        self._scanned_epoch = 0
        self._unknown: dict[TaskId, None] = {}
        """The tasks whose record a replica lacks."""
        self._unknown_wakeup = Wakeup()

    def can_replay(self, reference: Reference) -> bool:
        """Return False if the name would refer to content that we lack, or to another cluster's."""
        blob = self.catalog.find_blob(reference.blob_id)
        is_stored = blob is not None and blob.state != "partial"
        return is_stored and reference.cluster_id == self.trust.cluster.cluster_id

    # Degraded records

    def merge_local(self, task_id: TaskId, record: TaskRecord | None) -> TaskRecord | None:
        """Return the newest version among `record`, our current references and our deletion."""
        records = [] if record is None else [record]
        current = [item for item in self.catalog.get_references(task_id) if item.is_current]
        records += [self._build_local_record(item.signed, item.epoch) for item in current]
        deletion = self.catalog.find_deletion(task_id)
        if deletion is not None:
            deleted = self._build_local_record(deletion.tombstone, deletion.epoch)
            # Its version would come from the signer's clock, which nobody has checked.
            records.append(dataclasses.replace(deleted, version=0, replaced=deletion.context))
        if not records:
            return None
        merged = merge_records(self.trust, records, self.records.clock.now())
        if merged.manifest is None or merged.previous is not None:
            return merged
        return dataclasses.replace(merged, previous=self._find_previous(merged.manifest))

    def _build_local_record(
        self, write: SignedManifest | SignedTombstone, epoch: int
    ) -> TaskRecord:
        record = build_offered_record(self.trust, write, epoch)
        return dataclasses.replace(record, is_offered=not epoch)

    def _find_previous(self, signed: SignedManifest) -> SignedManifest | None:
        references = self.catalog.get_references(signed.task_id)
        return signed.find_previous(item.signed for item in references if item.is_published_version)

    async def offer(self, task_ids: Iterable[TaskId]) -> set[TaskId]:
        """Offer our newest write of degraded tasks, and return those that were accepted."""
        offers = {}
        for task_id in task_ids:
            record = self.merge_local(task_id, None)
            if record is None:
                continue
            head = record.manifest
            own = None if head is None else self.catalog.find_reference(task_id, head.blob_id)
            if own is None or self.can_replay(own):
                offers[task_id] = record
        self.add_unconfirmed(offers)
        return await self.records.offer(offers)

    async def repeat_deletion_offers(self) -> None:
        """Offer all provisional deletions, if a scheduler may lack some.

        A replica asks the holders of a task for the offer that it lacks, but a deletion has no
        holder.
        """
        now = trio.current_time()
        if now < self._deletions_due_at:
            return
        # A scheduler that has only just started may refuse what the others accept.
        is_settling = now < self._schedulers_changed_at + OFFER_RETRY_INTERVAL_S
        self._deletions_due_at = now + OFFER_RETRY_INTERVAL_S if is_settling else math.inf
        deletions = await self.env.workers.run(lambda: list(self.catalog.iter_deletions()))
        await self.offer(task_id for task_id, item in deletions if not item.epoch)

    # Replaying

    def has_replays(self, task_id: TaskId, record: TaskRecord | None) -> bool:
        """Return whether we have a write that the confirmed `record` may lack."""
        return bool(self._list_provisional(task_id) or self._find_deletion(task_id, record))

    def list_failed_imports(self, task_id: TaskId) -> list[Reference]:
        """Return the versions of a task that were imported here, and whose replay has failed."""
        if task_id not in self.failures:
            return []
        return [item for item in self._list_provisional(task_id) if item.is_imported]

    def _list_provisional(self, task_id: TaskId) -> list[Reference]:
        # A damaged import is listed too, so that its failure is reported.
        return [
            item
            for item in self.catalog.get_references(task_id)
            if item.is_provisional and (item.is_imported or self.can_replay(item))
        ]

    def _find_deletion(self, task_id: TaskId, record: TaskRecord | None) -> Deletion | None:
        """Return our deletion of a task, if it has to be replayed to `record`."""
        deletion = self.catalog.find_deletion(task_id)
        if deletion is None or not deletion.epoch:
            return deletion
        # A confirmed deletion is lost with its epoch, or if all replicas go back to an old image.
        record, deleted = record or NO_RECORD, deletion.tombstone.manifest
        is_lost = deletion.covers(deleted) and not record.has_seen(deleted)
        versions = filter(None, (record.manifest, record.previous))
        return deletion if is_lost or any(map(deletion.covers, versions)) else None

    def is_left_to_publisher(self, task_id: TaskId) -> bool:
        """Return whether another node has made a task's provisional writes, and goes first."""
        provisional = self._list_provisional(task_id)
        me = self.identity.node_id
        is_own = any(item.signed.publisher == me for item in provisional)
        was_confirmed = any(item.version for item in provisional)
        if not provisional or is_own or was_confirmed:
            return False
        now = trio.current_time()
        return now < self._head_start_ends_at.setdefault(task_id, now + PUBLISHER_HEAD_START_S)

    async def replay(self, task_id: TaskId, record: TaskRecord | None) -> None:
        """Replay our deletion of a task, then its provisional references. Report any failure."""
        deletion = self._find_deletion(task_id, record)
        if deletion is not None:
            try:
                await self._replay_deletion(deletion)
            except GossipcacheError as error:
                self.report_failure(deletion.tombstone.manifest, error)
        for item in self._list_provisional(task_id):
            if (task_id, item.blob_id) in self.conflicts:
                continue
            try:
                await self._replay_reference(item)
            except GossipcacheError as error:
                self.report_failure(item.signed, error)

    async def _replay_deletion(self, deletion: Deletion) -> None:
        tombstone = deletion.tombstone
        record = await self.records.replay_tombstone(tombstone, BATCH_TIMEOUT_S)
        await self.store_deletions([tombstone], record.epoch)
        head = record.manifest
        if head is None or deletion.epoch or head.publisher == self.identity.node_id:
            return
        name = head.manifest.display_name
        _log.warning("%s was deleted here, but stays because it has changed elsewhere", name)

    async def _replay_reference(self, reference: Reference) -> None:
        if not self.can_replay(reference):
            raise IntegrityError("its content is damaged")
        signed = reference.signed
        previous = self._find_previous(signed)
        try:
            record = await self.records.replay(signed, BATCH_TIMEOUT_S, previous=previous)
        except ClockSkew:
            if signed.publisher != self.identity.node_id:
                raise
            signed = self._correct_time(signed)
            record = await self.records.replay(signed, BATCH_TIMEOUT_S, previous=previous)
        if not record.has_seen(signed):
            self.conflicts[reference.task_id, reference.blob_id] = None
            self.conflict_found.notify()

    def settle_conflict(self, task_id: TaskId, blob_id: BlobId) -> None:
        """Stop waiting for the conflict copy of a reference."""
        self.conflicts.pop((task_id, blob_id), None)

    def _correct_time(self, signed: SignedManifest) -> SignedManifest:
        """Sign our write again with the cluster's time. Its dot stays, so it is the same write."""
        generation = self.records.next_version()
        manifest = replace(
            signed.manifest,
            generation=generation,
            counter=signed.dot.counter,
            created_at=generation // 1000,
        )
        return sign_manifest(manifest, self.identity)

    def report_failure(self, signed: SignedManifest, error: GossipcacheError) -> None:
        """Log that a write cannot be replayed, and keep that for `doctor` until it is settled."""
        if isinstance(error, QuorumLost):
            return  # It waits like all other provisional writes.
        name = signed.manifest.display_name
        failure = f"{name} ({error.message})"
        if self.failures.get(signed.task_id) != failure:
            _log.warning("cannot publish this node's change of %s: %s", name, error.message)
        self.failures[signed.task_id] = failure
        if isinstance(error, IntegrityError | NotPermitted | EntryNotFound):
            self._refused.add(signed.task_id)

    async def store_deletions(self, tombstones: Iterable[SignedTombstone], epoch: int) -> None:
        """Durably remember deletions that `epoch` has confirmed, or provisional ones if it is 0."""
        deletions = [
            Deletion(item.signed, item.manifest.signed, get_replaced(self.trust, item), epoch)
            for item in tombstones
        ]
        if deletions:
            await self.env.workers.run(lambda: self.store.references.add_deletions(deletions))

    # Tasks that wait for a quorum

    def add_unconfirmed(self, task_ids: Iterable[TaskId]) -> None:
        """Have the records of these tasks polled until a quorum responds."""
        was_empty = not self._unconfirmed
        self._unconfirmed |= dict.fromkeys(task_ids)
        if was_empty and self._unconfirmed:
            self._unconfirmed_wakeup.notify()

    def is_unconfirmed(self, task_id: TaskId) -> bool:
        return task_id in self._unconfirmed

    def rotate_unconfirmed(self, count: int) -> list[TaskId]:
        """Return the first tasks, after moving each to the end."""
        batch = list(islice(self._unconfirmed, count))
        for task_id in batch:
            self._unconfirmed[task_id] = self._unconfirmed.pop(task_id)
        return batch

    def recheck_deletions(self) -> None:
        """Poll our deletions, because the schedulers have changed and may lack them.

        A deleted task is not announced, so no replica would tell us that it lacks the record.
        """
        self.add_unconfirmed(self.catalog.list_deleted_tasks())
        self._schedulers_changed_at = trio.current_time()
        self._deletions_due_at = 0.0

    def on_records_read(self, reads: Mapping[TaskId, ReachableRead]) -> None:
        """Note which tasks still wait for a quorum or a replay, and whether the epoch is new."""
        catalog = self.catalog
        for task_id, read in reads.items():
            if isinstance(read, Confirmed):
                is_settled = not self.has_replays(task_id, read.record)
            else:
                is_settled = not (catalog.get_references(task_id) or catalog.find_deletion(task_id))
            if is_settled:
                self._head_start_ends_at.pop(task_id, None)
                self.failures.pop(task_id, None)
                self._refused.discard(task_id)
            if is_settled or task_id in self._refused:
                self._unconfirmed.pop(task_id, None)
            else:
                self.add_unconfirmed([task_id])
        if self.records.epoch != self._scanned_epoch:
            self._unconfirmed_wakeup.notify()

    async def wait_for_unconfirmed(self, pending: Collection[TaskId]) -> None:
        """Wait until a task is unconfirmed. A new epoch has confirmed none, nor any `pending`."""
        while True:
            epoch = self.records.epoch
            if epoch != self._scanned_epoch:
                outdated = await self.find_outside_epoch(epoch)
                self._unconfirmed |= dict.fromkeys((*outdated, *pending))
                self._scanned_epoch = epoch
            if self._unconfirmed:
                return
            await self._unconfirmed_wakeup.wait_until(math.inf)

    async def find_outside_epoch(self, epoch: int) -> list[TaskId]:
        """Return the tasks with a deletion or current reference that `epoch` has not confirmed."""

        def scan() -> list[TaskId]:
            deleted = [key for key, item in self.catalog.iter_deletions() if item.epoch != epoch]
            current = [item.task_id for item in self.catalog.iter_current() if item.epoch != epoch]
            return [*deleted, *current]

        return await self.env.workers.run(scan)

    # Records that a replica lacks

    def on_unknown(self, task_ids: Iterable[TaskId]) -> None:
        """Queue some tasks for `restore_unknown`, because a replica lacks their records."""
        self._unknown |= dict.fromkeys(task_ids)
        self._unknown_wakeup.notify()

    async def restore_unknown(self, count: int) -> list[TaskId]:
        """Restore or offer up to `count` queued tasks, and return those to reconcile."""
        while not self._unknown:
            await self._unknown_wakeup.wait_until(math.inf)
        batch = list(islice(self._unknown, count))
        degraded: list[TaskId] = []

        async def restore(task_id: TaskId) -> None:
            current = self.catalog.find_current(task_id)
            if current is not None and current.is_provisional:
                degraded.append(task_id)  # It is polled, and replayed in its turn.
            elif current is not None and self.can_replay(current):
                try:
                    # If the record has it already, this makes the coordinator repair the replica.
                    await self._replay_reference(current)
                except QuorumLost:
                    degraded.append(task_id)
                except GossipcacheError:
                    pass  # The replica reports it again.
            self._unknown.pop(task_id, None)

        await for_each_concurrent(batch, restore, limit=MAX_CONCURRENT_REPLAYS)
        await self.offer(degraded)
        return [task_id for task_id in batch if task_id not in degraded]
