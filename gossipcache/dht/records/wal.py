"""Persist an acceptor's changes with group commit, so that concurrent writers share an fsync."""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from pathlib import PurePath

import trio

from gossipcache.dht.records.acceptor import Acceptor, PendingWrite
from gossipcache.errors import GossipcacheError, IntegrityError, NotReady
from gossipcache.system.concurrency import log_errors
from gossipcache.system.env import Env
from gossipcache.system.journal import Journal
from gossipcache.system.metrics import Metrics

_log = logging.getLogger(__name__)


def format_journal_name(cluster_id: bytes) -> str:
    """Return the name of the file in a node's home that holds a cluster's records."""
    return f"records-{cluster_id.hex()}"


@dataclass(eq=False)
class _CommitBatch:
    changes: list[PendingWrite] = field(default_factory=list)
    error: OSError | GossipcacheError | None = None


class WriteAheadLog:
    """A log that persists the changes of an `Acceptor` in a `Journal`, which it owns."""

    def __init__(self, env: Env, path: PurePath, metrics: Metrics, acceptor: Acceptor) -> None:
        self._acceptor = acceptor
        self._env = env
        self._path = path
        self._metrics = metrics
        self._journal: Journal | None = None
        self._open_batch = _CommitBatch()
        self._lock = trio.Lock()

    async def open(self) -> None:
        """Load the journal into the acceptor, starting with an empty one if it is corrupt."""
        try:
            await self._env.workers.run(self._load_journal)
        except IntegrityError as error:
            _log.warning("starting with an empty record journal: %s", error.message)
            await self._env.workers.run(self._load_journal)

    def _load_journal(self) -> None:
        journal = Journal.open(self._env.disk, self._path, reserve=True)
        for key, value in journal.items():
            self._acceptor.load_journal_entry(key, value)
        self._journal = journal

    @property
    def is_idle(self) -> bool:
        """Whether no change of the acceptor is waiting to be written or synced."""
        return not (
            self._acceptor.has_pending_writes or self._open_batch.changes or self._lock.locked()
        )

    async def commit(self) -> None:
        """Wait until all pending changes of the acceptor are durable.

        The write is shielded from cancellation. If it fails with `NoSpace` or `OSError`, the
        changes are rolled back in the acceptor and the error is raised.
        """
        batch = self._open_batch
        batch.changes += self._acceptor.pop_pending_writes()
        if not batch.changes and not self._lock.locked():
            return
        with trio.CancelScope(shield=True):
            async with self._lock:
                if batch is self._open_batch:
                    self._open_batch = _CommitBatch()
                    await self._write_batch(batch)
        if batch.error is not None:
            raise batch.error

    async def _write_batch(self, batch: _CommitBatch) -> None:
        journal = self._journal
        if journal is None:
            batch.error = NotReady("scheduler is stopping")
        elif batch.changes:
            try:
                changes = [(change.key, change.value) for change in batch.changes]
                await self._env.workers.run(lambda: journal.write(changes))
            except (OSError, GossipcacheError) as error:
                self._metrics.record_journal_failures.inc()
                # Later changes may depend on the failed ones, so they must be rolled back too.
                later, self._open_batch = self._open_batch, _CommitBatch()
                batch.error = later.error = error
                dependent = [*later.changes, *self._acceptor.pop_pending_writes()]
                self._acceptor.roll_back([*batch.changes, *dependent])

    async def close(self) -> None:
        """Close the journal after any write in progress has finished."""
        with trio.CancelScope(shield=True):
            async with self._lock:
                journal, self._journal = self._journal, None
                if journal is not None:
                    with log_errors(self._metrics, "closing the record journal"):
                        await self._env.workers.run(journal.close)
