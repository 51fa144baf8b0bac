"""All downloads of a node: one for each task, shared by all users who want the task."""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext

import trio

from gossipcache.errors import Conflict, Interrupted, TaskNotFound
from gossipcache.model.ids import TaskId
from gossipcache.protocol.bitmap import PieceSet
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.swarm import ParentSource
from gossipcache.system.concurrency import only_error, run_and_log_errors
from gossipcache.system.filesystem import DiskFile
from gossipcache.transfer.download.progress import DownloadProgress, DownloadResult, OnProgress
from gossipcache.transfer.download.runner import Downloader, LivePieces, PieceDemand

DOWNLOAD_LINGER_S = 5.0
"""A download goes on for this long after its last reader, since readers often come back."""

OpenSession = Callable[[SignedManifest, Collection[int]], AbstractAsyncContextManager[ParentSource]]

_log = logging.getLogger(__name__)


class DownloadHandle:
    """One user of a download; see `DownloadManager.join`. Pieces are kept as bitmaps."""

    def __init__(
        self,
        piece_count: int,
        on_progress: OnProgress | None,
        on_demand_changed: Callable[[], None] = lambda: None,
        *,
        fetch_all: bool = True,
    ) -> None:
        """`on_wish` is called when `awaited` has changed. `whole`: see `DownloadManager.join`."""
        self.fetch_all = fetch_all
        self.priority_pieces = 0
        """The pieces (bitmap) that this user waits for. They come first."""
        self._on_demand_changed = on_demand_changed
        self._piece_count = piece_count
        self._on_progress = on_progress
        self._present = 0
        self._outcome: DownloadResult | BaseException | None = None
        self._written: DownloadResult | None = None
        self._changed = trio.Event()

    @property
    def have(self) -> PieceSet:
        """The pieces that can be read from the store now."""
        return PieceSet(self._present, self._piece_count)

    @property
    def has_all_pieces(self) -> bool:
        """Whether every piece can be read from the store now."""
        return self._present.bit_count() == self._piece_count

    def has_pieces(self, pieces: range) -> bool:
        """Whether all these pieces can be read from the store now."""
        return not _range_to_bitmap(pieces) & ~self._present

    def prioritize(self, pieces: range) -> None:
        """This user now waits for `pieces`, and no longer for those of an earlier call."""
        needed = _range_to_bitmap(pieces) & ~self._present
        if needed != self.priority_pieces:
            self.priority_pieces = needed
            self._on_demand_changed()

    async def wait_for_piece(self, index: int) -> None:
        """Returns when piece `index` can be read from the store. Raises the error that ended the
        download."""
        while not self._present >> index & 1:
            await self._wait_for_change()

    async def wait_written(self) -> DownloadResult:
        """Returns when the task is complete for all users of this machine. It may not be durable
        yet. Raises the error that ended the download."""
        while isinstance(self._outcome, BaseException) or self._written is None:
            await self._wait_for_change()
        return self._written

    async def wait_durable(self) -> DownloadResult:
        """Returns when the task is complete and durable. Raises the error that ended the
        download."""
        while not isinstance(self._outcome, DownloadResult):
            await self._wait_for_change()
        return self._outcome

    async def _wait_for_change(self) -> None:
        if isinstance(self._outcome, BaseException):
            raise self._outcome
        await self._changed.wait()

    def notify_pieces(self, present: int, progress: DownloadProgress | None = None) -> None:
        """The pieces in `present` (bitmap) can be read from the store."""
        self._present |= present
        if progress is not None and self._on_progress is not None:
            self._on_progress(progress)
        self._wake_waiters()

    def notify_written(self, outcome: DownloadResult) -> None:
        """The task is complete, but not durable yet."""
        self._written = outcome
        self._present = (1 << self._piece_count) - 1
        self._wake_waiters()

    def notify_finished(self, outcome: DownloadResult | BaseException) -> None:
        """The download is over."""
        self._outcome = outcome
        if isinstance(outcome, DownloadResult):
            self.notify_written(outcome)
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        self._changed.set()
        self._changed = trio.Event()


class _SharedDownload:
    """A running download and its users."""

    def __init__(
        self,
        signed: SignedManifest,
        live_pieces: LivePieces,
        *,
        check_digest: bool,
        swarm: ParentSource | None = None,
    ) -> None:
        self.signed = signed
        self._live_pieces = live_pieces
        self.swarm = swarm
        self.check_digest = check_digest
        self.written: DownloadResult | None = None
        """Set when the task is complete, and only has to become durable."""
        self.is_in_store = False
        """Whether the task was put into the store. It may have been removed since."""
        self.handles: tuple[DownloadHandle, ...] = ()
        """Replaced, never changed, since workers read it."""
        self.present = 0
        self.demand = PieceDemand(self.on_progress, self.on_written, check_digest=check_digest)
        self.scope = trio.CancelScope()
        self.finished = trio.Event()

    @property
    def is_abandoned(self) -> bool:
        """Whether it has no users, and not all pieces."""
        return not self.handles and self.written is None

    def update_demand(self) -> None:
        """Tells the download which pieces the users wait for. Without users, `whole` stays."""
        pieces = 0
        for handle in self.handles:
            pieces |= handle.priority_pieces
        fetch_all = (
            any(handle.fetch_all for handle in self.handles)
            if self.handles
            else self.demand.fetch_all
        )
        self.demand.update(pieces, fetch_all=fetch_all)

    def on_progress(self, progress: DownloadProgress) -> None:
        """More pieces are in the store, or the download waits for something else."""
        present = self._live_pieces.get_bitmap(self.signed.task_id)
        self.is_in_store = present is not None
        self.present = present or 0
        for handle in self.handles:
            handle.notify_pieces(self.present, progress)

    @property
    def needs_digest_check(self) -> bool:
        """Whether the digest of the whole is still to be verified, for a user that joined later."""
        return self.check_digest and not self.demand.check_digest

    def on_written(self, outcome: DownloadResult) -> None:
        """The task is complete."""
        if not self.needs_digest_check:
            self.written = outcome
            for handle in self.handles:
                handle.notify_written(outcome)


class DownloadManager:
    """The downloads of one node. A download goes on while it has users. Once all pieces are
    written, it goes on until they are durable."""

    def __init__(
        self,
        downloader: Downloader,
        session: OpenSession,
        on_end: Callable[[TaskId], None] = lambda _task_id: None,
    ) -> None:
        """`session(signed, have)` registers with the schedulers of the task. `on_end` is called
        after each download, whatever its result."""
        self._downloader = downloader
        self._open_session = session
        self._on_end = on_end
        self._running: dict[TaskId, _SharedDownload] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs the downloads until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            await trio.sleep_forever()

    @property
    def count(self) -> int:
        """The number of running downloads."""
        return len(self._running)

    def active_manifest(self, task_id: TaskId) -> SignedManifest | None:
        """What is being fetched of this task now. None once all pieces are written."""
        shared = self._running.get(task_id)
        is_stopping = shared is None or shared.written is not None or shared.scope.cancel_called
        return (
            None if shared is None or is_stopping or self._is_invalidated(shared) else shared.signed
        )

    def check_no_conflict(self, signed: SignedManifest) -> None:
        """Raises `Conflict` while other content of the task is being downloaded for a user."""
        if self._find_conflicting(signed) is not None:
            raise Conflict("earlier content of this task is being downloaded", "try again later")

    async def wait_for_conflicting(self, signed: SignedManifest) -> bool:
        """Waits until `check` succeeds. Returns whether that took time: then `signed` may have been
        replaced."""
        other = self._find_conflicting(signed)
        if other is not None:
            await other.finished.wait()
        return other is not None

    def _find_conflicting(self, signed: SignedManifest) -> _SharedDownload | None:
        shared = self._running.get(signed.task_id)
        if shared is None or shared.signed.hash == signed.hash or shared.is_abandoned:
            return None
        return None if shared.scope.cancel_called or self._is_invalidated(shared) else shared

    def cancel_if_deleted(self, task_id: TaskId) -> None:
        """Ends the download of the task if the task was deleted."""
        shared = self._running.get(task_id)
        if shared is not None and self._was_deleted(shared):
            shared.scope.cancel()

    @asynccontextmanager
    async def join(
        self,
        signed: SignedManifest,
        *,
        on_progress: OnProgress | None = None,
        check_digest: bool = False,
        fetch_all: bool = True,
        linger_s: float = 0.0,
        swarm: ParentSource | None = None,
    ) -> AsyncIterator[DownloadHandle]:
        """Takes part in the download of a task, which begins if none runs.

        For `on_progress` and `check_digest` see `PieceDemand`.

        Without `whole`, only the pieces of `DownloadHandle.prioritize` are fetched, unless others want all.

        Users can leave the block early without harm to others. When the last user leaves, the
        download stops after `linger_s` unless all pieces are written, and its progress is kept.

        `swarm` names the parents of a download that begins now. Without it the schedulers do.

        Raises `Conflict`; see `check`.
        """
        shared = await self._get_or_start(signed, check_digest, swarm)
        piece_count = signed.manifest.piece_count
        own_handle = DownloadHandle(
            piece_count, on_progress, shared.update_demand, fetch_all=fetch_all
        )
        shared.handles += (own_handle,)
        shared.update_demand()
        shared.scope.deadline = math.inf
        own_handle.notify_pieces(shared.present)
        if shared.written is not None and not check_digest:
            own_handle.notify_written(shared.written)
        try:
            yield own_handle
        finally:
            shared.handles = tuple(handle for handle in shared.handles if handle is not own_handle)
            shared.update_demand()
            if shared.is_abandoned:
                if linger_s:
                    shared.scope.deadline = trio.current_time() + linger_s
                else:
                    shared.scope.cancel()

    async def download_uncached(
        self,
        signed: SignedManifest,
        into: DiskFile,
        *,
        on_progress: OnProgress | None = None,
        check_digest: bool = False,
    ) -> DownloadResult:
        """Downloads a task into a file for one user, since the store has no room. See `into` in
        `Downloader.download`.

        Other downloads of the task wait until this one has ended: a node has one session for each
        task.
        """
        while (running := self._running.get(signed.task_id)) is not None:
            if running.is_abandoned:
                running.scope.cancel()
            await running.finished.wait()
        placeholder = self._running[signed.task_id] = _SharedDownload(
            signed, self._downloader.live_pieces, check_digest=check_digest
        )
        placeholder.scope.cancel()  # So nobody joins.
        try:
            async with self._open_session(signed, ()) as swarm:
                demand = PieceDemand(on_progress, check_digest=check_digest)
                return await self._downloader.download(signed, swarm, demand, into)
        finally:
            del self._running[signed.task_id]
            placeholder.finished.set()

    async def _get_or_start(
        self, signed: SignedManifest, check_digest: bool, swarm: ParentSource | None
    ) -> _SharedDownload:
        while (shared := self._running.get(signed.task_id)) is not None:
            self.check_no_conflict(signed)
            is_stopping = shared.scope.cancel_called or self._is_invalidated(shared)
            if shared.signed.hash == signed.hash and not is_stopping:
                shared.check_digest |= check_digest
                return shared
            shared.scope.cancel()
            await shared.finished.wait()
        if self._nursery is None:
            raise Interrupted("the node is not running")
        shared = _SharedDownload(
            signed, self._downloader.live_pieces, check_digest=check_digest, swarm=swarm
        )
        self._running[signed.task_id] = shared
        metrics = self._downloader.metrics
        self._nursery.start_soon(
            run_and_log_errors, metrics, "a download", self._run_download, shared
        )
        return shared

    def _was_deleted(self, shared: _SharedDownload) -> bool:
        """Whether the task was deleted before it was durable."""
        return shared.is_in_store and self._downloader.store.find(shared.signed.task_id) is None

    def _is_invalidated(self, shared: _SharedDownload) -> bool:
        """Whether the result of this download is gone: the task was deleted, or pieces were found
        bad."""
        stored = self._downloader.store.find(shared.signed.task_id)
        if stored is None:
            return shared.is_in_store
        return shared.written is not None and not stored.complete

    async def _run_download(self, shared: _SharedDownload) -> None:
        outcome: DownloadResult | BaseException | None = None
        try:
            with shared.scope:
                outcome = await self._download(shared)
        except Exception as error:
            outcome = only_error(error)
            if shared.written is not None:
                self._downloader.metrics.count("downloads_unsettled")
                fields = {"task": shared.signed.task_id, "cause": str(outcome)}
                _log.warning("a download is not durable", extra={"fields": fields})
        finally:
            if shared.scope.cancelled_caught and self._was_deleted(shared):
                outcome = TaskNotFound("the task was deleted while it was downloaded")
            del self._running[shared.signed.task_id]
            shared.finished.set()
            for handle in shared.handles:
                handle.notify_finished(outcome or Interrupted("the download was stopped"))
            self._on_end(shared.signed.task_id)

    async def _download(self, shared: _SharedDownload) -> DownloadResult:
        signed, store = shared.signed, self._downloader.store
        stored = store.find(signed.task_id)
        have = stored.have if stored and stored.manifest_name == signed.hash else ()
        session = (
            self._open_session(signed, have) if shared.swarm is None else nullcontext(shared.swarm)
        )
        async with session as swarm:
            outcome = await self._downloader.download(signed, swarm, shared.demand)
        if shared.needs_digest_check:
            await self._downloader.env.workers.run(
                lambda: store.finish(signed.task_id, manifest_name=signed.hash, check_digest=True)
            )
        return outcome


def _range_to_bitmap(pieces: range) -> int:
    return (1 << pieces.stop) - (1 << pieces.start)
