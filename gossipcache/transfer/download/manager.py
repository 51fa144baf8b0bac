"""Run at most one download per task, shared among all callers that need it."""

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
from gossipcache.system.concurrency import run_and_log_errors, unwrap_single_error
from gossipcache.system.filesystem import DiskFile
from gossipcache.transfer.download.progress import (
    DownloadProgress,
    DownloadProgressCallback,
    DownloadResult,
)
from gossipcache.transfer.download.runner import Downloader, LivePieces, PieceDemand

DOWNLOAD_LINGER_S = 5.0
"""How long a download continues after its last reader leaves, since readers often return."""

SchedulerSessionFactory = Callable[
    [SignedManifest, Collection[int]], AbstractAsyncContextManager[ParentSource]
]

_log = logging.getLogger(__name__)


class DownloadHandle:
    """One caller's view of a shared download, as returned by `DownloadManager.join`."""

    def __init__(
        self,
        piece_count: int,
        on_progress: DownloadProgressCallback | None,
        on_demand_changed: Callable[[], None] = lambda: None,
        *,
        fetch_all: bool = True,
    ) -> None:
        self.fetch_all = fetch_all
        self.priority_pieces = 0
        """The bitmap of the pieces that this caller is blocked on."""
        self._on_demand_changed = on_demand_changed
        self._piece_count = piece_count
        self._on_progress = on_progress
        self._present = 0
        self._outcome: DownloadResult | BaseException | None = None
        self._written: DownloadResult | None = None
        self._changed = trio.Event()

    @property
    def have(self) -> PieceSet:
        """The pieces that are readable from the store."""
        return PieceSet(self._present, self._piece_count)

    @property
    def has_all_pieces(self) -> bool:
        """Whether every piece is readable from the store."""
        return self._present.bit_count() == self._piece_count

    def has_pieces(self, pieces: range) -> bool:
        """Return whether all of `pieces` are readable from the store."""
        return not _range_to_bitmap(pieces) & ~self._present

    def prioritize_pieces(self, pieces: range) -> None:
        """Fetch `pieces` before all others, replacing this handle's previous priorities."""
        needed = _range_to_bitmap(pieces) & ~self._present
        if needed != self.priority_pieces:
            self.priority_pieces = needed
            self._on_demand_changed()

    async def wait_for_piece(self, index: int) -> None:
        """Wait until piece `index` is readable, or raise the error that stopped the download."""
        while not self._present >> index & 1:
            await self._wait_for_change()

    async def wait_written(self) -> DownloadResult:
        """Wait until the task is complete and readable, though not necessarily durable.

        If the download fails, raise its error.
        """
        while isinstance(self._outcome, BaseException) or self._written is None:
            await self._wait_for_change()
        return self._written

    async def wait_durable(self) -> DownloadResult:
        """Wait until the task is complete and durable, or raise the download's error."""
        while not isinstance(self._outcome, DownloadResult):
            await self._wait_for_change()
        return self._outcome

    async def _wait_for_change(self) -> None:
        if isinstance(self._outcome, BaseException):
            raise self._outcome
        await self._changed.wait()

    def notify_pieces_available(
        self, present: int, progress: DownloadProgress | None = None
    ) -> None:
        """Mark the bitmap `present` as readable, and report `progress` to the caller."""
        self._present |= present
        if progress is not None and self._on_progress is not None:
            self._on_progress(progress)
        self._wake_waiters()

    def notify_written(self, outcome: DownloadResult) -> None:
        """Mark the task as complete but not yet durable."""
        self._written = outcome
        self._present = (1 << self._piece_count) - 1
        self._wake_waiters()

    def notify_finished(self, outcome: DownloadResult | BaseException) -> None:
        """Deliver the final result or error of the download."""
        self._outcome = outcome
        if isinstance(outcome, DownloadResult):
            self.notify_written(outcome)
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        self._changed.set()
        self._changed = trio.Event()


class _SharedDownload:
    """A running download and the handles attached to it."""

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
        """Set once the task is complete and only the final sync remains."""
        self.is_in_store = False
        """Whether the task was added to the store. It may have been deleted since."""
        self.handles: tuple[DownloadHandle, ...] = ()
        """The attached handles. This is a tuple because worker threads read it without a lock."""
        self.present = 0
        self.demand = PieceDemand(self.on_progress, self.on_written, check_digest=check_digest)
        self.scope = trio.CancelScope()
        self.finished = trio.Event()

    @property
    def is_abandoned(self) -> bool:
        """Whether the download is incomplete and has no callers left."""
        return not self.handles and self.written is None

    def update_demand(self) -> None:
        """Combine the piece demands of all handles.

        If there are no handles, `fetch_all` is left unchanged.
        """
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
        """Forward new pieces and progress to every handle."""
        present = self._live_pieces.get_bitmap(self.signed.task_id)
        self.is_in_store = present is not None
        self.present = present or 0
        for handle in self.handles:
            handle.notify_pieces_available(self.present, progress)

    @property
    def needs_digest_check(self) -> bool:
        """Whether a caller that joined late requires the content digest to be verified."""
        return self.check_digest and not self.demand.check_digest

    def on_written(self, outcome: DownloadResult) -> None:
        """Notify every handle of completion, unless a digest check is still pending."""
        if not self.needs_digest_check:
            self.written = outcome
            for handle in self.handles:
                handle.notify_written(outcome)


class DownloadManager:
    """The registry of a node's downloads, which starts, shares and cancels them.

    A download runs for as long as it has callers. Once all pieces are written, the download
    continues until the data is durable.
    """

    def __init__(
        self,
        downloader: Downloader,
        session: SchedulerSessionFactory,
        on_end: Callable[[TaskId], None] = lambda _task_id: None,
    ) -> None:
        """Create a manager, which starts no downloads until `run` is called.

        Args:
            downloader: Performs each download.
            session: Registers with the task's schedulers, given the pieces already stored.
            on_end: Called after every download, whether or not it succeeded.
        """
        self._downloader = downloader
        self._open_session = session
        self._on_end = on_end
        self._running: dict[TaskId, _SharedDownload] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run downloads in the background until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            await trio.sleep_forever()

    @property
    def running_count(self) -> int:
        """The number of running downloads."""
        return len(self._running)

    def get_active_manifest(self, task_id: TaskId) -> SignedManifest | None:
        """Return the manifest being downloaded for `task_id`, or None if there is none."""
        shared = self._running.get(task_id)
        is_stopping = shared is None or shared.written is not None or shared.scope.cancel_called
        return (
            None if shared is None or is_stopping or self._is_invalidated(shared) else shared.signed
        )

    def check_no_version_conflict(self, signed: SignedManifest) -> None:
        """Raise `Conflict` if another version of the task is being downloaded for a caller."""
        if self._find_conflicting_download(signed) is not None:
            raise Conflict("another version of this file is being downloaded", "try again later")

    async def wait_for_conflicting_download(self, signed: SignedManifest) -> bool:
        """Wait for the download of any other version of the task to finish.

        Returns whether there was one, in which case `signed` may be out of date.
        """
        other = self._find_conflicting_download(signed)
        if other is not None:
            await other.finished.wait()
        return other is not None

    def _find_conflicting_download(self, signed: SignedManifest) -> _SharedDownload | None:
        shared = self._running.get(signed.task_id)
        if shared is None or shared.signed.hash == signed.hash or shared.is_abandoned:
            return None
        return None if shared.scope.cancel_called or self._is_invalidated(shared) else shared

    def cancel_if_deleted(self, task_id: TaskId) -> None:
        """Cancel the download of `task_id` if the task has been deleted from the store."""
        shared = self._running.get(task_id)
        if shared is not None and self._was_deleted(shared):
            shared.scope.cancel()

    @asynccontextmanager
    async def join(
        self,
        signed: SignedManifest,
        *,
        on_progress: DownloadProgressCallback | None = None,
        check_digest: bool = False,
        fetch_all: bool = True,
        linger_s: float = 0.0,
        swarm: ParentSource | None = None,
    ) -> AsyncIterator[DownloadHandle]:
        """Attach to the download of a task, starting it if necessary.

        Leaving the block does not affect other callers. When the last caller leaves an incomplete
        download, it is cancelled, and a later download resumes from its pieces.

        Args:
            signed: The manifest of the task.
            on_progress: See `PieceDemand`.
            check_digest: See `PieceDemand`.
            fetch_all: If false, this caller needs only the pieces that it passes to
                `DownloadHandle.prioritize_pieces`.
            linger_s: How long to keep downloading if this caller is the last to leave.
            swarm: Supplies parents instead of the scheduler. Ignored if the download is running.

        Raises:
            Conflict: If another version of the task is being downloaded.
        """
        shared = await self._get_or_start_download(signed, check_digest, swarm)
        piece_count = signed.manifest.piece_count
        own_handle = DownloadHandle(
            piece_count, on_progress, shared.update_demand, fetch_all=fetch_all
        )
        shared.handles += (own_handle,)
        shared.update_demand()
        shared.scope.deadline = math.inf
        own_handle.notify_pieces_available(shared.present)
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
        on_progress: DownloadProgressCallback | None = None,
        check_digest: bool = False,
    ) -> DownloadResult:
        """Download a task directly into the file `into`, for when the store is full.

        Other downloads of the task must wait, because a node can have only one scheduler session
        per task.
        """
        while (running := self._running.get(signed.task_id)) is not None:
            if running.is_abandoned:
                running.scope.cancel()
            await running.finished.wait()
        placeholder = self._running[signed.task_id] = _SharedDownload(
            signed, self._downloader.live_pieces, check_digest=check_digest
        )
        placeholder.scope.cancel()  # Prevents other callers from joining.
        try:
            async with self._open_session(signed, ()) as swarm:
                demand = PieceDemand(on_progress, check_digest=check_digest)
                return await self._downloader.download(signed, swarm, demand, into)
        finally:
            del self._running[signed.task_id]
            placeholder.finished.set()

    async def _get_or_start_download(
        self, signed: SignedManifest, check_digest: bool, swarm: ParentSource | None
    ) -> _SharedDownload:
        while (shared := self._running.get(signed.task_id)) is not None:
            self.check_no_version_conflict(signed)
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
        """Return whether the task was deleted while its download was running."""
        return shared.is_in_store and self._downloader.store.find(shared.signed.task_id) is None

    def _is_invalidated(self, shared: _SharedDownload) -> bool:
        """Return whether the downloaded content was deleted or found to be corrupt."""
        stored = self._downloader.store.find(shared.signed.task_id)
        if stored is None:
            return shared.is_in_store
        return shared.written is not None and not stored.complete

    async def _run_download(self, shared: _SharedDownload) -> None:
        outcome: DownloadResult | BaseException | None = None
        try:
            with shared.scope:
                outcome = await self._download_and_verify(shared)
        except Exception as error:
            outcome = unwrap_single_error(error)
            if shared.written is not None:
                self._downloader.metrics.count("download_sync_failures")
                fields = {"task": shared.signed.task_id, "cause": str(outcome)}
                _log.warning("failed to sync completed download", extra={"fields": fields})
        finally:
            if shared.scope.cancelled_caught and self._was_deleted(shared):
                outcome = TaskNotFound("the file was deleted during the download")
            del self._running[shared.signed.task_id]
            shared.finished.set()
            for handle in shared.handles:
                handle.notify_finished(outcome or Interrupted("the download was cancelled"))
            self._on_end(shared.signed.task_id)

    async def _download_and_verify(self, shared: _SharedDownload) -> DownloadResult:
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
