"""Run at most one download per blob, shared among its callers whatever name they use."""

from __future__ import annotations

import logging
import math
from collections.abc import (
    AsyncIterator,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import partial

import trio

from gossipcache.errors import GossipcacheError, Interrupted, TaskNotFound
from gossipcache.model.ids import BlobId, NodeId, TaskId
from gossipcache.protocol.bitmap import PieceSet, range_to_bitmap
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.swarm import ParentSource
from gossipcache.system.concurrency import BackgroundTasks, Wakeup, unwrap_single_error
from gossipcache.system.filesystem import DiskFile
from gossipcache.transfer.download.parents import ParentUnion
from gossipcache.transfer.download.progress import (
    DownloadProgress,
    DownloadProgressCallback,
    DownloadResult,
    ParentFault,
    StallDiagnoser,
    StallVerdict,
)
from gossipcache.transfer.download.runner import (
    Downloader,
    PieceDemand,
    SpaceReclaimer,
    fail_on_stall_timeout,
)
from gossipcache.transfer.store.rows import Reference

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
        may_seek: bool = False,
    ) -> None:
        self.fetch_all = fetch_all
        self.may_seek = may_seek
        self.is_started = False
        """Whether the blob and this caller's reference are in the store."""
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
        return not range_to_bitmap(pieces) & ~self._present

    def prioritize_pieces(self, pieces: range) -> None:
        """Fetch `pieces` before all others, replacing this handle's previous priorities."""
        needed = range_to_bitmap(pieces) & ~self._present
        if needed != self.priority_pieces:
            self.priority_pieces = needed
            self._on_demand_changed()

    def fetch_remaining(self) -> None:
        """Ask for the whole blob, like `fetch_all` in `DownloadManager.join`."""
        self.fetch_all = True
        self._on_demand_changed()

    async def wait_started(self) -> None:
        """Wait until the tree and the reference are stored, or raise the download's error."""
        while isinstance(self._outcome, BaseException) or not self.is_started:
            await self._wait_for_change()

    async def wait_for_piece(self, index: int) -> None:
        """Wait until piece `index` is readable, or raise the error that stopped the download."""
        while not self._present >> index & 1:
            await self._wait_for_change()

    async def wait_written(self) -> DownloadResult:
        """Wait until the blob is complete and readable, though not necessarily durable.

        If the download fails, raise its error.
        """
        while isinstance(self._outcome, BaseException) or self._written is None:
            await self._wait_for_change()
        return self._written

    async def wait_durable(self) -> DownloadResult:
        """Wait until the blob is complete and durable, or raise the download's error."""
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
        """Mark the blob as complete but not yet durable."""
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


@dataclass(frozen=True, slots=True, eq=False)
class _Caller:
    handle: DownloadHandle
    reference: Reference
    source: NodeId | None
    output_device: int | None
    diagnose_stall: StallDiagnoser

    @property
    def origin(self) -> tuple[TaskId, NodeId | None]:
        """Identifies where the caller's parents come from: a task's schedulers, or a fixed node."""
        return self.reference.task_id, self.source


class _SharedDownload:
    """The download of one blob, along with its callers and their scheduler sessions."""

    def __init__(
        self,
        downloader: Downloader,
        open_session: SchedulerSessionFactory,
        signed: SignedManifest,
        compute_digest: str | None = None,
        reclaim_space: SpaceReclaimer | None = None,
        patch_sources: Mapping[NodeId, int] = {},
    ) -> None:
        self._downloader = downloader
        self._store = downloader.store
        self._open_session = open_session
        self._signed = signed
        self.blob_id = signed.blob_id
        self._callers: list[_Caller] = []
        self._added: dict[TaskId, Reference] = {}
        """The latest reference that was added to the store for each task."""
        self._stall_errors: dict[_Caller, Exception] = {}
        self._parents = ParentUnion()
        self._sessions: dict[TaskId, trio.CancelScope] = {}
        self._demand = PieceDemand(
            self._on_progress,
            self._on_written,
            compute_digest=compute_digest,
            reclaim_space=reclaim_space,
            patch_sources=patch_sources,
        )
        self._present: int | None = None
        """The bitmap of the readable pieces, or None until the blob has a row in the store."""
        self._written: DownloadResult | None = None
        """Set once the blob is complete and only the final sync remains."""
        self._progress = DownloadProgress(0, 0, {})
        self._transfer_scope = trio.CancelScope()
        """Cancelled if an import completes the blob first."""
        self._callers_waiting = Wakeup()
        self._nursery: trio.Nursery | None = None
        self.scope = trio.CancelScope()
        self.finished = trio.Event()

    @property
    def is_abandoned(self) -> bool:
        """Whether the download is incomplete and has no callers left."""
        return not self._callers and self._written is None

    @property
    def is_joinable(self) -> bool:
        """False if the download is stopping, or its content was found to be corrupt."""
        is_intact = self._written is None or self._store.catalog.has_complete_blob(self.blob_id)
        return is_intact and not (self.scope.cancel_called or self._demand.has_failed)

    # Callers

    def attach(self, caller: _Caller) -> None:
        self._callers.append(caller)
        self.scope.deadline = math.inf
        if caller.source is not None:
            self._parents.add_fixed_parent(caller.source)
        self.update_demand()
        self._start_sessions()
        self._start_or_queue([caller])

    def detach(self, caller: _Caller, linger_s: float = 0.0) -> None:
        if caller not in self._callers:
            return
        self._callers.remove(caller)
        self.update_demand()
        if self.is_abandoned and linger_s and self._added:
            self.scope.deadline = trio.current_time() + linger_s
        elif self.is_abandoned:
            self.scope.cancel()

    def _fail_callers(self, callers: Iterable[_Caller], error: BaseException) -> None:
        for caller in list(callers):
            caller.handle.notify_finished(error)
            self.detach(caller)

    def update_demand(self) -> None:
        """Combine the piece demands of all callers. Without callers, `fetch_all` is unchanged."""
        pieces, fetch_all = 0, self._demand.fetch_all and not self._callers
        for caller in self._callers:
            pieces |= caller.handle.priority_pieces
            fetch_all |= caller.handle.fetch_all
        may_seek = any(caller.handle.may_seek for caller in self._callers) or not self._callers
        is_sole_caller = len(self._callers) == 1
        self._demand.output_device = self._callers[0].output_device if is_sole_caller else None
        self._demand.update(pieces, fetch_all=fetch_all, may_seek=may_seek)

    def _on_progress(self, progress: DownloadProgress) -> None:
        was_open, self._progress = self._present is not None, progress
        self._present = self._downloader.live_pieces.get_bitmap(self.blob_id)
        for caller in self._callers:
            present = self._present if caller.handle.is_started else 0
            caller.handle.notify_pieces_available(present or 0, progress)
        if not was_open:
            self._start_or_queue(self._callers)

    def _on_written(self, result: DownloadResult) -> None:
        self.drop_removed_references(self._added)
        self._written = result
        for caller in self._callers:
            if caller.handle.is_started:
                caller.handle.notify_written(result)

    def finish_if_imported(self) -> None:
        """Stop fetching pieces if the blob has become complete by other means."""
        blob = self._store.catalog.find_blob(self.blob_id)
        if self._written is None and blob is not None and blob.state == "complete":
            self._transfer_scope.cancel()

    # References

    def _iter_initial_references(self) -> Iterator[Reference]:
        """Yield the references of the callers, including those that join in the meantime."""
        tried: list[Reference] = []
        while caller := next((c for c in self._callers if c.reference not in tried), None):
            tried.append(caller.reference)
            yield caller.reference

    def _start_or_queue(self, callers: Iterable[_Caller]) -> None:
        """Start the callers whose reference is stored already, since a commit costs an fsync."""
        if self._present is None:
            return
        for caller in callers:
            reference = caller.reference
            stored = self._store.catalog.find_reference(reference.task_id, self.blob_id)
            # A commit may have merged the reference, and its flags may have been cleared since.
            has_flags = reference.is_pending or reference.is_pinned
            was_merged = not has_flags and reference == self._added.get(reference.task_id)
            if stored is not None and (stored == reference or was_merged):
                self._start_caller(caller)
            else:
                self._callers_waiting.notify()

    def _start_caller(self, caller: _Caller) -> None:
        self._added[caller.reference.task_id] = caller.reference
        caller.handle.is_started = True
        caller.handle.notify_pieces_available(self._present or 0)
        if self._written is not None:
            caller.handle.notify_written(self._written)

    async def _commit_loop(self) -> None:
        while True:
            await self._callers_waiting.wait_until(None)
            await self._commit_references()

    async def _commit_references(self) -> None:
        """Add the references of the waiting callers to the store, and start those callers."""
        while callers := [caller for caller in self._callers if not caller.handle.is_started]:
            commit = partial(self._store.commit, [caller.reference for caller in callers])
            try:
                errors = await self._downloader.env.workers.run(commit)
            except (GossipcacheError, OSError) as error:
                self._fail_callers(callers, error)
                continue
            for position, caller in enumerate(callers):
                if position in errors:
                    self._fail_callers([caller], errors[position])
                elif caller in self._callers:
                    self._start_caller(caller)
            # A removal that overtook us found none of these references in `_added`.
            self.drop_removed_references([caller.reference.task_id for caller in callers])

    def drop_removed_references(self, task_ids: Collection[TaskId]) -> None:
        """Fail the callers among `task_ids` whose reference has been removed from the store."""
        for task_id in [task_id for task_id in self._added if task_id in task_ids]:
            if self._store.catalog.is_referenced(self.blob_id, task_id):
                continue
            del self._added[task_id]
            callers = [caller for caller in self._callers if caller.reference.task_id == task_id]
            self._fail_callers(
                [caller for caller in callers if caller.handle.is_started],
                TaskNotFound("the file was deleted during the download"),
            )
            if task_id in self._sessions:
                self._sessions[task_id].cancel()
            if self.is_abandoned and not self._added:
                self.scope.cancel()

    # Parents

    def _start_sessions(self) -> None:
        """Open a scheduler session for each task that lacks one. It outlives the task's callers."""
        if self._nursery is None or self._written is not None:
            return
        for caller in self._callers:
            if caller.source is None and caller.reference.task_id not in self._sessions:
                scope = self._sessions[caller.reference.task_id] = trio.CancelScope()
                self._nursery.start_soon(self._run_session, caller.reference.signed, scope)

    async def _run_session(self, signed: SignedManifest, scope: trio.CancelScope) -> None:
        await self._demand.needs_parents.wait()
        if self._present is not None:
            have: Collection[int] = PieceSet(self._present, signed.manifest.piece_count)
        else:
            stored = self._store.catalog.find_blob(self.blob_id)
            have = () if stored is None else stored.have
        try:
            with scope:
                async with self._open_session(signed, have) as session:
                    await self._parents.follow_session(session)
        except Exception as error:
            # A later generation may have been published since this one was deleted.
            failed = [
                caller
                for caller in self._callers
                if caller.origin == (signed.task_id, None)
                and caller.reference.generation <= signed.manifest.generation
            ]
            self._fail_callers(failed, unwrap_single_error(error))
        del self._sessions[signed.task_id]
        if self.is_abandoned and not self._sessions:
            self.scope.cancel()
        self._start_sessions()

    async def _judge_stall(
        self, faults: Sequence[ParentFault], stalled_s: float, timed_out: bool
    ) -> StallVerdict:
        """Diagnose a stall under each name. It is fatal only if it is fatal for all of them."""
        if not self._callers:
            return await fail_on_stall_timeout(self._signed, faults, stalled_s, timed_out)
        verdicts: dict[tuple[TaskId, NodeId | None], StallVerdict] = {}
        while caller := next((c for c in self._callers if c.origin not in verdicts), None):
            verdict = await caller.diagnose_stall(
                caller.reference.signed, faults, stalled_s, timed_out
            )
            if verdict.error is None:
                return verdict
            verdicts[caller.origin] = verdict
        self._stall_errors = {
            caller: error for caller in self._callers if (error := verdicts[caller.origin].error)
        }
        return verdicts[self._callers[0].origin] if self._callers else StallVerdict("", None)

    # Running

    async def run(self) -> None:
        """Download the blob, and deliver the result or error to every caller."""
        outcome: DownloadResult | BaseException = Interrupted("the download was cancelled")
        try:
            with self.scope, self._store.protect(self.blob_id):
                result = await self._download()
                await self._commit_references()
                self.drop_removed_references(self._added)
                outcome = result
        except Exception as error:
            outcome = unwrap_single_error(error)
            if self._written is not None:
                fields = {"task": self._signed.task_id, "cause": str(outcome)}
                _log.warning("failed to sync completed download", extra={"fields": fields})
        finally:
            # Each caller gets the diagnosis for its own name.
            errors = self._stall_errors if outcome in self._stall_errors.values() else {}
            for caller in self._callers:
                caller.handle.notify_finished(errors.get(caller, outcome))

    async def _download(self) -> DownloadResult:
        with self._transfer_scope:
            return await self._transfer()
        received = dict(self._progress.bytes_by_source)
        return DownloadResult(received, self._signed.manifest.size - sum(received.values()))

    async def _transfer(self) -> DownloadResult:
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._commit_loop)
            self._start_sessions()
            try:
                result = await self._downloader.download(
                    self._signed,
                    self._parents,
                    self._demand,
                    references=self._iter_initial_references(),
                    judge_stall=self._judge_stall,
                )
            finally:
                self._nursery = None
            nursery.cancel_scope.cancel()
        return result


class DownloadManager:
    """The registry of a node's downloads, which starts, shares and cancels them.

    A download runs for as long as it has callers. Once all pieces are written, the download
    continues until the data is durable.
    """

    def __init__(
        self,
        downloader: Downloader,
        session: SchedulerSessionFactory,
        on_end: Callable[[BlobId], None] = lambda _blob_id: None,
    ) -> None:
        """Create a manager, which starts no downloads until `run` is called.

        Args:
            downloader: Performs each download.
            session: Registers with a task's schedulers, given the pieces already stored.
            on_end: Called after every download, whether or not it succeeded.
        """
        self._downloader = downloader
        self._open_session = session
        self._on_end = on_end
        self._running: dict[BlobId, _SharedDownload] = {}
        self._background = BackgroundTasks(downloader.metrics)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run downloads in the background until cancelled."""
        await self._background.run(task_status=task_status)

    @property
    def running_count(self) -> int:
        """The number of running downloads."""
        return len(self._running)

    def is_running(self, blob_id: BlobId) -> bool:
        return blob_id in self._running

    def get_measured_rate(self, publisher: NodeId) -> float:
        """Return the bytes per second of the last large download of a node's content, or 0."""
        return self._downloader.measured_rates.get(publisher, 0.0)

    def on_references_changed(self, task_ids: Iterable[TaskId]) -> None:
        """Fail the callers whose reference is gone, and finish downloads of imported blobs."""
        changed = frozenset(task_ids)
        for shared in self._running.values():
            shared.drop_removed_references(changed)
            shared.finish_if_imported()

    @asynccontextmanager
    async def join(
        self,
        reference: Reference,
        *,
        on_progress: DownloadProgressCallback | None = None,
        compute_digest: str | None = None,
        reclaim_space: SpaceReclaimer | None = None,
        fetch_all: bool = True,
        linger_s: float = 0.0,
        source: NodeId | None = None,
        output_device: int | None = None,
        patch_sources: Mapping[NodeId, int] = {},
        diagnose_stall: StallDiagnoser | None = None,
    ) -> AsyncIterator[DownloadHandle]:
        """Attach to the download of a blob, starting it if necessary, and protect the blob.

        Leaving the block does not affect other callers. When the last caller leaves an incomplete
        download, it is cancelled, and a later download resumes from its pieces.

        Args:
            reference: Added to the store before the handle reports any piece.
            on_progress: See `PieceDemand`.
            compute_digest: See `PieceDemand`. Ignored if the download is running.
            reclaim_space: Likewise.
            fetch_all: If false, this caller needs only the pieces that it passes to
                `DownloadHandle.prioritize_pieces`.
            linger_s: How long to keep downloading if this caller is the last to leave. Only
                readers linger, so this also keeps requests short enough for seeking.
            source: A parent to use instead of asking the task's schedulers.
            output_device: See `PieceDemand`.
            patch_sources: See `PieceDemand`. Ignored if the download is running.
            diagnose_stall: Replaces that of the `Downloader` for this caller.
        """
        shared = await self._get_or_start_download(
            reference.signed, compute_digest, reclaim_space, patch_sources
        )
        piece_count = reference.signed.manifest.piece_count
        handle = DownloadHandle(
            piece_count,
            on_progress,
            shared.update_demand,
            fetch_all=fetch_all,
            may_seek=linger_s > 0,
        )
        default = fail_on_stall_timeout if source else self._downloader.diagnose_stall
        caller = _Caller(handle, reference, source, output_device, diagnose_stall or default)
        with self._downloader.store.protect(reference.blob_id):
            try:
                shared.attach(caller)
                yield handle
            finally:
                shared.detach(caller, linger_s)

    async def download_uncached(
        self,
        signed: SignedManifest,
        into: DiskFile,
        *,
        on_progress: DownloadProgressCallback | None = None,
    ) -> DownloadResult:
        """Download a blob directly into the file `into`, for when the store is full.

        Other downloads of the blob must wait, because a node can have only one scheduler session
        for each task and blob.
        """
        return await self._download_into(signed, into, PieceDemand(on_progress))

    @asynccontextmanager
    async def open_uncached(
        self, signed: SignedManifest, into: DiskFile, on_progress: DownloadProgressCallback
    ) -> AsyncIterator[DownloadHandle]:
        """Download like `download_uncached`, but only the pieces that the handle prioritizes."""

        def update_demand() -> None:
            demand.update(handle.priority_pieces, fetch_all=handle.fetch_all)

        def report(progress: DownloadProgress) -> None:
            handle.is_started = True
            handle.notify_pieces_available(demand.present_pieces, progress)

        async def run() -> None:
            outcome: DownloadResult | BaseException = Interrupted("the download was cancelled")
            try:
                with scope:
                    outcome = await self._download_into(signed, into, demand)
            except Exception as error:
                outcome = unwrap_single_error(error)
            finally:
                handle.notify_finished(outcome)
                finished.set()

        scope, finished, demand = trio.CancelScope(), trio.Event(), PieceDemand(report)
        piece_count = signed.manifest.piece_count
        handle = DownloadHandle(piece_count, on_progress, update_demand, fetch_all=False)
        update_demand()
        self._background.start_soon("a download", run)
        try:
            yield handle
        finally:
            scope.cancel()
            with trio.CancelScope(shield=True):  # The caller is about to close `into`.
                await finished.wait()

    async def _download_into(
        self, signed: SignedManifest, into: DiskFile, demand: PieceDemand
    ) -> DownloadResult:
        while (running := self._running.get(signed.blob_id)) is not None:
            if running.is_abandoned:
                running.scope.cancel()
            await running.finished.wait()
        placeholder = _SharedDownload(self._downloader, self._open_session, signed)
        placeholder.scope.cancel()  # Prevents other callers from joining.
        self._running[signed.blob_id] = placeholder
        try:
            async with self._open_session(signed, ()) as swarm:
                return await self._downloader.download(signed, swarm, demand, into=into)
        finally:
            self._unregister(placeholder)

    async def _get_or_start_download(
        self,
        signed: SignedManifest,
        compute_digest: str | None,
        reclaim_space: SpaceReclaimer | None,
        patch_sources: Mapping[NodeId, int],
    ) -> _SharedDownload:
        while (shared := self._running.get(signed.blob_id)) is not None:
            shared.drop_removed_references([signed.task_id])
            if shared.is_joinable:
                return shared
            await shared.finished.wait()
        shared = _SharedDownload(
            self._downloader,
            self._open_session,
            signed,
            compute_digest,
            reclaim_space,
            patch_sources,
        )
        self._background.start_soon("a download", self._run_download, shared)
        self._running[signed.blob_id] = shared
        return shared

    async def _run_download(self, shared: _SharedDownload) -> None:
        try:
            await shared.run()
        finally:
            self._unregister(shared)

    def _unregister(self, shared: _SharedDownload) -> None:
        del self._running[shared.blob_id]
        shared.finished.set()
        self._on_end(shared.blob_id)
