"""Tell the schedulers about the current references that no quorum has confirmed.

While a record is degraded, its holders *offer* their manifests. Once a quorum responds, each
current reference that its epoch has not confirmed is *replayed*: it is written to the record, or
else handed to `conflicts`. This covers provisional writes, lost records and joining a cluster.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import islice

from gossipcache.dht.records.client import BATCH_TIMEOUT_S, RecordClient
from gossipcache.errors import Conflict, GossipcacheError, NotPermitted, QuorumLost, TaskNotFound
from gossipcache.model.ids import BlobId, TaskId
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.system.concurrency import Wakeup, for_each_concurrent
from gossipcache.system.env import Env
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Reference

MAX_CONCURRENT_REPLAYS = 16


class Replayer:
    """The writer of replays and offers. It changes no reference, and `Reconciler` drives it."""

    def __init__(
        self, env: Env, cluster_id: bytes, catalog: Catalog, records: RecordClient
    ) -> None:
        self._workers = env.workers
        self._cluster_id = cluster_id
        self._catalog = catalog
        self._records = records
        self.conflicts: dict[tuple[TaskId, BlobId], bool] = {}
        """The provisional references whose replay was refused, and whether to try to copy each."""
        self.conflict_found = Wakeup()
        self._unconfirmed: dict[TaskId, None] = {}
        """The tasks to reconcile once their records have a quorum."""
        self._unconfirmed_wakeup = Wakeup()
        self._scanned_epoch = 0
        self._unknown: dict[TaskId, None] = {}
        """The tasks whose record a replica lacks."""
        self._unknown_wakeup = Wakeup()

    def can_replay(self, reference: Reference) -> bool:
        """Return False if the name would refer to content that we lack, or to another cluster's."""
        blob = self._catalog.find_blob(reference.blob_id)
        is_stored = blob is not None and blob.state != "partial"
        return is_stored and reference.cluster_id == self._cluster_id

    def list_replayable(self, task_id: TaskId) -> list[Reference]:
        """Return a task's provisional references, except those whose replay was refused."""
        return [
            item
            for item in self._catalog.get_references(task_id)
            if item.is_provisional
            and (task_id, item.blob_id) not in self.conflicts
            and self.can_replay(item)
        ]

    async def replay(self, reference: Reference) -> SignedManifest | None:
        """Write a provisional reference, and return the record's manifest unless it was refused.

        Raises `GossipcacheError` if the replay has to be tried again.
        """
        try:
            return (await self._records.replay(reference.signed, BATCH_TIMEOUT_S)).manifest
        except (Conflict, NotPermitted):
            self.conflicts[reference.task_id, reference.blob_id] = True
            self.conflict_found.notify()
        except TaskNotFound:  # It may have been deleted, so only this node keeps it.
            self.remove_unconfirmed([reference.task_id])
        return None

    async def offer(self, task_ids: Iterable[TaskId]) -> set[TaskId]:
        """Offer the current manifests of degraded tasks, and return those that were accepted."""
        current = filter(None, map(self._catalog.find_current, task_ids))
        offers = {
            item.task_id: (item.signed, item.epoch) for item in current if self.can_replay(item)
        }
        self.add_unconfirmed(offers)
        return await self._records.offer(offers)

    # Tasks that wait for a quorum

    def add_unconfirmed(self, task_ids: Iterable[TaskId]) -> None:
        """Have the records of these tasks polled until a quorum responds."""
        was_empty = not self._unconfirmed
        self._unconfirmed |= dict.fromkeys(task_ids)
        if was_empty and self._unconfirmed:
            self._unconfirmed_wakeup.notify()

    def remove_unconfirmed(self, task_ids: Iterable[TaskId]) -> None:
        for task_id in task_ids:
            self._unconfirmed.pop(task_id, None)

    def is_unconfirmed(self, task_id: TaskId) -> bool:
        return task_id in self._unconfirmed

    def rotate_unconfirmed(self, count: int) -> list[TaskId]:
        """Return the first tasks, after moving each to the end, or dropping it if it is gone."""
        batch = list(islice(self._unconfirmed, count))
        for task_id in batch:
            del self._unconfirmed[task_id]
            if self._catalog.get_references(task_id):
                self._unconfirmed[task_id] = None
        return batch

    def on_records_read(self) -> None:
        """Wake `wait_for_unconfirmed` if a read has revealed another epoch."""
        if self._records.epoch != self._scanned_epoch:
            self._unconfirmed_wakeup.notify()

    async def wait_for_unconfirmed(self, pending: Collection[TaskId]) -> None:
        """Wait until a task is unconfirmed. A new epoch has confirmed none, nor any `pending`."""
        while True:
            epoch = self._records.epoch
            if epoch != self._scanned_epoch:
                outdated = await self.find_outside_epoch(epoch)
                self._unconfirmed |= dict.fromkeys((*outdated, *pending))
                self._scanned_epoch = epoch
            if self._unconfirmed:
                return
            await self._unconfirmed_wakeup.wait_until(None)

    async def find_outside_epoch(self, epoch: int) -> list[TaskId]:
        """Return the tasks with a current reference that `epoch` has not confirmed."""
        return await self._workers.run(
            lambda: [item.task_id for item in self._catalog.iter_current() if item.epoch != epoch]
        )

    # Records that a replica lacks

    def on_unknown(self, task_ids: Iterable[TaskId]) -> None:
        """Queue some tasks for `restore_unknown`, because a replica lacks their records."""
        self._unknown |= dict.fromkeys(task_ids)
        self._unknown_wakeup.notify()

    async def restore_unknown(self, count: int) -> list[TaskId]:
        """Replay or offer up to `count` queued tasks, and return those that are not degraded."""
        while not self._unknown:
            await self._unknown_wakeup.wait_until(None)
        batch = list(islice(self._unknown, count))
        degraded: list[TaskId] = []

        async def restore(task_id: TaskId) -> None:
            current = self._catalog.find_current(task_id)
            if current is not None and self.can_replay(current):
                try:
                    # If the record has it already, this makes the coordinator repair the replica.
                    await self._records.replay(current.signed, BATCH_TIMEOUT_S)
                except QuorumLost:
                    degraded.append(task_id)
                except GossipcacheError:
                    pass  # The replica reports it again.
            self._unknown.pop(task_id, None)

        await for_each_concurrent(batch, restore, limit=MAX_CONCURRENT_REPLAYS)
        await self.offer(degraded)
        return [task_id for task_id in batch if task_id not in degraded]
