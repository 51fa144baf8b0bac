"""The `follow` command: automatically download each new version of selected tasks.

For each task, a loop waits for the next version, as `watch` does, and downloads it. All followers
therefore start together and exchange pieces with each other. A node that was offline catches up
when it returns.

The previous version is retained until the new one is complete, so `export --local` keeps working.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial

import trio

from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.reads import require_reachable
from gossipcache.errors import (
    Busy,
    GossipcacheError,
    NoSpace,
    NotPermitted,
    TaskNotFound,
    normalize_error,
)
from gossipcache.model.config import NodeConfig
from gossipcache.model.ids import TaskId, derive_task_id, format_task_name
from gossipcache.model.results import FollowedTask
from gossipcache.node.commands.stat import Inspector
from gossipcache.node.content.confirmations import CopyConfirmer
from gossipcache.node.content.fetcher import Fetcher
from gossipcache.node.content.indexes import IndexService
from gossipcache.node.content.reconciler import Reconciler, create_reference
from gossipcache.requests import TaskQuery
from gossipcache.schedule.client import SchedulerClient
from gossipcache.system.concurrency import BackgroundTasks, supervise
from gossipcache.system.env import Env
from gossipcache.system.filesystem import write_file_atomically
from gossipcache.system.metrics import Metrics
from gossipcache.transfer.download.progress import DownloadResult
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Reference
from gossipcache.transfer.store.store import Store

FOLLOWED_TASKS_FILE_NAME = "followed.json"
MAX_FOLLOWED_TASKS = 1000
"""Each followed task keeps a long poll open at two schedulers."""
RECHECK_INTERVAL_S = 60.0
"""How often to verify that the latest version is still stored, even if nothing has changed."""
RECONCILE_TIMEOUT_S = 10.0
ANNOUNCE_TIMEOUT_S = 1.0
INITIAL_BACKOFF_S, MAX_BACKOFF_S = 1.0, 60.0
"""Bounds of the retry delay after a failure. A new version ends the delay early."""
_MAX_STATE_FILE_BYTES = 4 * 2**20

_log = logging.getLogger(__name__)


@dataclass(eq=False)
class _Subscription:
    cid: str
    tag: str
    state: str = "waiting"
    digest: str = ""
    cause: str = ""
    size: int = 0
    network_bytes: int = 0
    """For the fields from `state` to here, see `FollowedTask`."""
    version: int = 0
    """The last record version that the loop has seen."""
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Cancelled by `unfollow`."""

    @property
    def task_id(self) -> TaskId:
        return derive_task_id(self.cid, self.tag)


@dataclass
class SubscriptionManager:
    """The service that keeps followed tasks up to date. The list persists across restarts."""

    env: Env
    config: NodeConfig
    metrics: Metrics
    records: RecordClient
    announcer: SchedulerClient
    store: Store
    catalog: Catalog
    reconciler: Reconciler
    background: BackgroundTasks
    confirmer: CopyConfirmer
    fetcher: Fetcher
    indexes: IndexService
    inspector: Inspector

    def __post_init__(self) -> None:
        self._path = self.config.home / FOLLOWED_TASKS_FILE_NAME
        self._subscriptions: dict[TaskId, _Subscription] = {}
        self._lock = trio.Lock()

    async def load_subscriptions(self) -> None:
        """Load the saved list of followed tasks. A corrupt file is logged and ignored."""
        try:
            self._add_subscriptions(await self.env.workers.run(self._read_state_file))
        except (OSError, ValueError, KeyError, TypeError) as error:
            _log.warning("cannot load the list of followed files from %s: %s", self._path, error)

    def start(self) -> None:
        """Start the update loops of the tasks that were loaded."""
        for entry in self._subscriptions.values():
            self._start_subscription(entry)

    async def subscribe(self, task: TaskQuery) -> FollowedTask:
        """Start following a task, which need not exist yet.

        Raises `NotPermitted` if `MAX_FOLLOWED_TASKS` tasks are already being followed, and
        `NoSpace` if the list cannot be saved.
        """
        entry = _Subscription(task.cid, task.tag)
        async with self._lock:
            if entry.task_id not in self._subscriptions:
                if len(self._subscriptions) >= MAX_FOLLOWED_TASKS:
                    raise NotPermitted(
                        f"too many followed files (maximum {MAX_FOLLOWED_TASKS})",
                        "unfollow one first; 'gossipcache follow --list' shows them all",
                    )
                await self._write_state_file((*self._subscriptions.values(), entry))
                self._add_subscriptions([entry])
                self._start_subscription(entry)
        return self._describe_subscription(self._subscriptions[entry.task_id])

    async def unsubscribe(self, task: TaskQuery) -> None:
        """Stop following a task. Its content stays until it is evicted.

        Raises `TaskNotFound` if the task is not being followed.
        """
        task_id = derive_task_id(task.cid, task.tag)
        async with self._lock:
            if task_id not in self._subscriptions:
                raise TaskNotFound(
                    f"this node is not following {format_task_name(task.cid, task.tag)}",
                    "run 'gossipcache follow --list' to see what it follows",
                )
            await self._write_state_file(
                entry for key, entry in self._subscriptions.items() if key != task_id
            )
            self._subscriptions.pop(task_id).scope.cancel()
            self.reconciler.followed_tasks.discard(task_id)

    def list_subscriptions(self) -> tuple[FollowedTask, ...]:
        """Return the followed tasks, sorted by cid and tag."""
        found = map(self._describe_subscription, self._subscriptions.values())
        return tuple(sorted(found, key=lambda entry: (entry.cid, entry.tag)))

    def _describe_subscription(self, entry: _Subscription) -> FollowedTask:
        references = self.catalog.get_references(entry.task_id)
        if entry.state == "complete" and not references:
            return FollowedTask(entry.cid, entry.tag, "waiting", "")  # It was deleted a moment ago.
        return FollowedTask(
            entry.cid,
            entry.tag,
            entry.state,
            entry.digest,
            entry.cause,
            entry.size,
            entry.network_bytes,
        )

    # Persistence

    def _add_subscriptions(self, added: Iterable[_Subscription]) -> None:
        self._subscriptions |= {entry.task_id: entry for entry in added}
        self.reconciler.followed_tasks.update(self._subscriptions)

    def _read_state_file(self) -> list[_Subscription]:
        disk = self.env.disk
        if disk.stat(self._path) is None:
            return []
        with closing(disk.open(self._path, "read")) as file:
            fields = json.loads(file.read_at(0, _MAX_STATE_FILE_BYTES))
        return [_Subscription(str(entry["cid"]), str(entry["tag"])) for entry in fields["tasks"]]

    async def _write_state_file(self, tasks: Iterable[_Subscription]) -> None:
        names = [{"cid": entry.cid, "tag": entry.tag} for entry in tasks]
        data = json.dumps({"tasks": names}, indent=1).encode() + b"\n"
        env = self.env
        await env.workers.run(partial(write_file_atomically, env.disk, self._path, data))

    # Updates

    def _start_subscription(self, entry: _Subscription) -> None:
        self.background.start_soon("following a task", self._run_subscription, entry)

    async def _run_subscription(self, entry: _Subscription) -> None:
        with entry.scope:
            loop = partial(self._sync_loop, entry)
            await supervise(self.metrics, "following a task", loop)

    async def _sync_loop(self, entry: _Subscription) -> None:
        task, backoff_s = TaskQuery(entry.cid, entry.tag), INITIAL_BACKOFF_S
        while True:
            try:
                await self._fetch_latest_version(entry)
                backoff_s, wait_s = INITIAL_BACKOFF_S, RECHECK_INTERVAL_S
            except (GossipcacheError, OSError) as error:
                entry.state, entry.cause = "missing", normalize_error(error).message
                backoff_s, wait_s = min(2 * backoff_s, MAX_BACKOFF_S), backoff_s
            await self.inspector.wait_for_version(task, entry.version, wait_s)

    async def _fetch_latest_version(self, entry: _Subscription) -> None:
        reads = await self.reconciler.apply_and_replay([entry.task_id], RECONCILE_TIMEOUT_S)
        read = require_reachable(reads[entry.task_id])
        record = read.record
        current = self.records.get_live_manifest(record)
        entry.version = 0 if record is None else record.version
        digest = "" if current is None else current.manifest.digest
        if digest != entry.digest:
            entry.digest, entry.network_bytes = digest, 0
        entry.size = 0 if current is None else current.manifest.reported_size
        entry.state, entry.cause = "waiting" if current is None else "fetching", ""
        if current is None:
            return
        is_cached = self.catalog.has_complete_blob(current.blob_id)
        if self.confirmer.is_draining and not is_cached:
            raise Busy("the node is being drained")
        reference = create_reference(current, read)
        download = await self._fetch_or_displace(reference)
        entry.network_bytes += sum(download.bytes_by_source.values())
        entry.network_bytes += await self.indexes.retain_members(reference)
        await self.announcer.flush_all([entry.task_id], ANNOUNCE_TIMEOUT_S)
        entry.state = "complete"

    async def _fetch_or_displace(self, reference: Reference) -> DownloadResult:
        """Download a version, dropping the older ones first if that is the only way it fits."""
        store = self.store
        try:
            return await self.fetcher.fetch_blob(reference)
        except NoSpace:
            older = [
                item
                for item in self.catalog.get_references(reference.task_id)
                if not (item.is_current or item.is_pending)
            ]
            excess_bytes = store.quota.get_excess_bytes(reference.size)
            if not older or excess_bytes > sum(item.size for item in older):
                raise
            await self.reconciler.update(
                [reference.task_id], lambda item: "superseded" if item in older else item
            )
            return await self.fetcher.fetch_blob(reference)
