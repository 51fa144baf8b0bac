"""Run at most one download per blob, shared among the callers that read it under one name."""

import logging
import math
from collections.abc import (
    AsyncIterator,
    Callable,
    Collection,
    Iterable,
    Mapping,
)
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import KW_ONLY, dataclass, replace
from functools import partial

import trio

from gossipcache.errors import EntryNotFound, GossipcacheError, Interrupted
from gossipcache.model.ids import BlobId, NodeId, TaskId
from gossipcache.protocol.bitmap import (
    PieceSet,
    find_span,
    full_bitmap,
    has_piece,
    range_to_bitmap,
)
from gossipcache.protocol.messages.schedule import PieceNeed
from gossipcache.protocol.swarm import NO_CROSS_ZONE_PLAN, PieceReport
from gossipcache.system.concurrency import Notifier, unwrap_single_error
from gossipcache.system.filesystem import DiskFile
from gossipcache.transfer.download.events import DemandChanged
from gossipcache.transfer.download.progress import (
    DownloadProgress,
    DownloadProgressCallback,
    DownloadResult,
    Stall,
    StallCallback,
    abort_on_timeout,
)
from gossipcache.transfer.download.runner import (
    Downloader,
    PieceDemand,
    ReservationRunner,
    SessionFactory,
    SpaceEvictor,
    SpaceReclaimer,
    SuppliedPiece,
    reserve_once,
)
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.open_reads import OpenReads
from gossipcache.transfer.store.rows import Reference

DOWNLOAD_LINGER_S = 5.0
"""How long a download continues after its last reader leaves, since readers often return."""
MIN_PARALLEL_RANGES, MIN_PARALLEL_PIECES = 4, 8
"""Adjacent ranges that reach both numbers are taken for a client that downloads a whole file."""
PARALLEL_READAHEAD_PIECES = 128
"""How far we fetch ahead of such a client. Its own ranges give a swarm too little to trade."""

_log = logging.getLogger(__name__)


@dataclass(eq=False)
class DownloadHandle:
    """One caller's view of a shared download, as returned by `DownloadManager.join`."""

    piece_count: int
    on_progress: DownloadProgressCallback | None
    on_demand_changed: Callable[[], None] = lambda: None
    _: KW_ONLY
    fetch_all: bool = True
    may_seek: bool = False

    def __post_init__(self) -> None:
        self._is_started = False
        """Whether the blob and this caller's reference are in the store."""
        self.priority_pieces = 0
        """The bitmap of the pieces that this caller is blocked on."""
        self.wanted_pieces = 0
        """The bitmap of the pieces that this caller will need."""
        self.range_pieces = 0
        """The bitmap of the range that this caller is reading now."""
        self.file_pieces = 0
        """The bitmap of the file that contains the range."""
        self.demand = PieceDemand()
        """That of the shared download, once this caller has joined it."""
        self._present = 0
        self._outcome: DownloadResult | BaseException | None = None
        self._written: DownloadResult | None = None
        self._changed = Notifier()

    @property
    def have(self) -> PieceSet:
        """The pieces that are readable from the store."""
        return PieceSet(self._present, self.piece_count)

    @property
    def tree(self) -> DigestTree | None:
        """The digests of the leaves, once the download has started."""
        return self.demand.tree

    @property
    def has_all_pieces(self) -> bool:
        """Whether every piece is readable from the store."""
        return self._present.bit_count() == self.piece_count

    def prioritize_pieces(self, pieces: range) -> None:
        """Fetch `pieces` before all others, replacing this handle's previous priorities."""
        needed = range_to_bitmap(pieces) & ~self._present
        if needed != self.priority_pieces:
            self.priority_pieces = needed
            self.on_demand_changed()

    def want_pieces(self, pieces: range, file_pieces: range) -> None:
        """Fetch `pieces` through the swarm, in any order, for as long as the handle is open.

        Readahead stays within `file_pieces`.
        """
        self.range_pieces = range_to_bitmap(pieces)
        self.file_pieces = range_to_bitmap(file_pieces)
        self.wanted_pieces |= self.range_pieces
        self.on_demand_changed()

    def fetch_remaining(self) -> None:
        """Ask for the whole blob, like `fetch_all` in `DownloadManager.join`."""
        self.fetch_all = True
        self.on_demand_changed()

    async def supply_piece(self, index: int, data: bytes) -> None:
        """Store a piece from another source than the swarm, if it is valid and still of use."""
        if self.demand.supplied is not None:
            piece = SuppliedPiece(index, data, trio.Event())
            with suppress(trio.BrokenResourceError):  # The download has ended.
                await self.demand.supplied.send(piece)
                await piece.handled.wait()

    async def wait_started(self) -> None:
        """Wait until the tree and the reference are stored, or raise the download's error."""
        while isinstance(self._outcome, BaseException) or not self._is_started:
            await self._wait_for_change()

    async def wait_for_piece(self, index: int) -> None:
        """Wait until piece `index` is readable, or raise the error that stopped the download."""
        while not has_piece(self._present, index):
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

    def notify_progress(
        self, present: int | None, progress: DownloadProgress | None = None
    ) -> None:
        """Mark the bitmap `present` as readable, unless the download has not started yet."""
        if present is not None:
            self._is_started = True
            self._present |= present
        if progress is not None and self.on_progress is not None:
            self.on_progress(progress)
        self._changed.notify_all()

    def notify_written(self, outcome: DownloadResult) -> None:
        """Mark the blob as complete but not yet durable."""
        self._written = outcome
        self._is_started = True
        self._present = full_bitmap(self.piece_count)
        self._changed.notify_all()

    def notify_finished(self, outcome: DownloadResult | BaseException) -> None:
        """Deliver the final result or error of the download. The first one counts."""
        if self._outcome is not None:
            return
        self._outcome = outcome
        if isinstance(outcome, DownloadResult):
            self.notify_written(outcome)
        self._changed.notify_all()


class _FixedParent:
    """A `ParentSource` that needs no scheduler."""

    cross_zone_plan = NO_CROSS_ZONE_PLAN

    def __init__(self, parent: NodeId) -> None:
        self._parent = parent
        self._is_assigned = False

    async def next_parents(self) -> tuple[NodeId, ...]:
        if self._is_assigned:
            await trio.sleep_forever()
        self._is_assigned = True
        return (self._parent,)

    def report_pieces(self, have: Collection[int], reports: tuple[PieceReport, ...]) -> None:
        pass

    def report_need(self, need: PieceNeed) -> None:
        pass

    def report_failure(self, parent: NodeId) -> None:
        pass


@dataclass(frozen=True, slots=True, eq=False)
class _Caller:
    """The arguments of `DownloadManager.join` that each caller has its own values for."""

    handle: DownloadHandle
    reference: Reference
    source: NodeId | None
    into: DiskFile | None
    output_device: int | None
    on_stall: StallCallback
    outage_timeout_s: float

    @property
    def origin(self) -> tuple[TaskId, int, NodeId | None, DiskFile | None]:
        """Callers can share a download only if this is equal."""
        return self.reference.task_id, self.reference.generation, self.source, self.into


class _SharedDownload:
    """The download of a blob under one version of one name, along with its callers."""

    def __init__(self, downloader: Downloader, first: _Caller, demand: PieceDemand) -> None:
        self._downloader = downloader
        self._catalog = downloader.store.catalog
        self._first = first
        self._reference = first.reference
        self.task_id = first.reference.task_id
        self.blob_id = first.reference.blob_id
        self._callers: dict[_Caller, int] = {}
        """Oldest first, each with the value of `_received_bytes` when it attached."""
        self._waiters: list[_Caller] = []
        """Those who need the blob under another name, and so wait for this download to end."""
        self._demand = demand
        demand.on_progress = self._on_progress
        demand.on_written = self._on_written
        demand.on_stall = self._on_stall
        self._written: DownloadResult | None = None
        """Set once the blob is complete and only the final sync remains."""
        self._progress = DownloadProgress(0, {})
        self._transfer_scope = trio.CancelScope()
        """Cancelled if an import completes the blob first."""
        self.scope = trio.CancelScope()
        self.finished = trio.Event()

    @property
    def _is_started(self) -> bool:
        return self._demand.present_pieces is not None

    @property
    def _is_abandoned(self) -> bool:
        return not self._callers and self._written is None

    @property
    def _oldest_caller(self) -> _Caller:
        return next(iter(self._callers))

    @property
    def _received_bytes(self) -> int:
        return sum(self._progress.bytes_by_source.values())

    def can_attach(self, caller: _Caller) -> bool:
        if caller.origin != self._first.origin:
            return False
        if self.scope.cancel_called or self._demand.has_failed:
            return False
        # The content may have been found to be corrupt while it was being synced.
        return self._written is None or self._catalog.has_complete_blob(self.blob_id)

    # Callers

    def attach(self, caller: _Caller) -> None:
        self._callers[caller] = self._received_bytes
        caller.handle.demand = self._demand
        self.scope.deadline = math.inf
        self.update_demand()
        caller.handle.notify_progress(self._demand.present_pieces)
        if self._written is not None:
            caller.handle.notify_written(self._written)

    def detach(self, caller: _Caller, linger_s: float) -> None:
        del self._callers[caller]
        self.update_demand()
        if not self._is_abandoned:
            return
        if linger_s and self._is_started and not self._waiters:
            self.scope.deadline = trio.current_time() + linger_s
        else:
            self.scope.cancel()

    def stop_lingering(self) -> None:
        if self._is_abandoned:
            self.scope.cancel()

    async def wait_finished(self, waiter: _Caller) -> None:
        """Wait for the end of the download, and see to it that an idle reader cannot delay that."""
        self.stop_lingering()
        self._waiters.append(waiter)
        try:
            self.update_demand()
            await self.finished.wait()
        finally:
            self._waiters.remove(waiter)
            self.update_demand()

    def update_demand(self) -> None:
        """Combine the piece demands of all callers. Without callers, `fetch_all` is unchanged."""
        pieces = wanted = 0
        fetch_all = self._demand.current.fetch_all and not self._callers
        for caller in self._callers:
            pieces |= caller.handle.priority_pieces
            wanted |= caller.handle.wanted_pieces
            fetch_all |= caller.handle.fetch_all
        readahead = self._find_readahead()
        wanted |= readahead
        if readahead and pieces:
            # The ranges have one reader, so only the first of their pieces can become overdue.
            pieces = range_to_bitmap(find_span(pieces))
        if self._waiters and self._first.into is None:
            fetch_all = True
        may_seek = any(caller.handle.may_seek for caller in self._callers) or not self._callers
        is_sole_caller = len(self._callers) == 1 and not self._waiters
        self._demand.output_device = self._oldest_caller.output_device if is_sole_caller else None
        self._demand.update(DemandChanged(pieces, fetch_all, may_seek, wanted))

    def _find_readahead(self) -> int:
        """Return the pieces that follow the callers' ranges, if those are a parallel download."""
        handles = [caller.handle for caller in self._callers if caller.handle.range_pieces]
        ranges = files = 0
        for handle in handles:
            ranges |= handle.range_pieces
            files |= handle.file_pieces
        if len(handles) < MIN_PARALLEL_RANGES or ranges.bit_count() < MIN_PARALLEL_PIECES:
            return 0
        span = find_span(ranges)
        covered = ranges | (self._demand.present_pieces or 0)
        if range_to_bitmap(span) & ~covered:
            return 0
        return files & range_to_bitmap(range(span.stop, span.stop + PARALLEL_READAHEAD_PIECES))

    def _on_progress(self, progress: DownloadProgress) -> None:
        self._progress = progress
        for caller in self._callers:
            caller.handle.notify_progress(self._demand.present_pieces, progress)
        for waiter in self._waiters:
            waiter.handle.notify_progress(None, progress)

    def _on_stall(self, stall: Stall) -> None:
        """Report a stall only to the oldest caller, because each would ask the same holders."""
        on_stall = self._oldest_caller.on_stall if self._callers else abort_on_timeout
        give_up = partial(self._give_up, stall, self._progress.done_bytes)
        on_stall(replace(stall, give_up=give_up, has_waiters=bool(self._waiters)))

    def _give_up(self, stall: Stall, done_bytes: int, error: GossipcacheError) -> None:
        staying = [
            caller
            for caller, initial_bytes in self._callers.items()
            if self._received_bytes > initial_bytes and stall.duration_s < caller.outage_timeout_s
        ]
        # A waiter can neither start nor fail until this download has ended.
        if not staying or not all(waiter.outage_timeout_s for waiter in self._waiters):
            stall.abort(error)
        elif self._progress.done_bytes == done_bytes:
            for caller in self._callers:
                if caller not in staying:
                    caller.handle.notify_finished(error)

    def _on_written(self, result: DownloadResult) -> None:
        self.cancel_if_removed()
        self._written = result
        for caller in self._callers:
            caller.handle.notify_written(result)

    # Changes in the store

    def cancel_if_removed(self) -> None:
        """Fail the download if its reference has been removed from the store."""
        if not self._is_started or self._first.into is not None:
            return
        if not self._catalog.is_referenced(self.blob_id, self.task_id):
            self._finish_callers(EntryNotFound("the file was deleted during the download"))
            self.scope.cancel()

    def finish_if_imported(self) -> None:
        """Stop fetching pieces if the blob has become complete by other means."""
        if self._written is not None or self._first.into is not None:
            return
        if self._catalog.has_durable_blob(self.blob_id):
            self._transfer_scope.cancel()

    # Running

    async def run(self, open_session: SessionFactory) -> None:
        """Download the blob, and deliver the result or error to every caller."""
        outcome: DownloadResult | BaseException = Interrupted("the download was cancelled")
        try:
            with self.scope, self._downloader.protect_target(self.blob_id, self._first.into):
                result = await self._download(open_session)
                self.cancel_if_removed()
                outcome = result
        except Exception as error:
            outcome = unwrap_single_error(error)
            if self._written is not None:
                fields = {"entry_id": self.task_id, "cause": str(outcome)}
                _log.warning("failed to sync completed download", extra={"fields": fields})
        finally:
            self._finish_callers(outcome)

    async def _download(self, open_session: SessionFactory) -> DownloadResult:
        downloader, reference = self._downloader, self._reference
        with self._transfer_scope:
            return await downloader.download(
                reference, open_session, self._demand, self._first.into
            )
        if not self._is_started:
            errors = await downloader.env.workers.run(
                partial(downloader.store.committer.commit, [reference])
            )
            if errors:
                raise errors[0]
        received = dict(self._progress.bytes_by_source)
        resumed_bytes = reference.size - self._received_bytes
        traffic = self._progress.traffic or DownloadResult()
        return DownloadResult(received, resumed_bytes, saved_by_source=traffic.saved_by_source)

    def _finish_callers(self, outcome: DownloadResult | BaseException) -> None:
        for caller in self._callers:
            caller.handle.notify_finished(outcome)


class DownloadManager:
    """The registry of a node's downloads, which starts, shares and cancels them.

    A download runs for as long as it has callers. Once all pieces are written, the download
    continues until the data is durable.
    """

    def __init__(
        self,
        downloader: Downloader,
        session: SessionFactory,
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
        self._background = downloader.background
        self.open_reads = OpenReads()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run downloads in the background until cancelled."""
        await self._background.run(task_status=task_status)

    @property
    def running_count(self) -> int:
        """The number of running downloads."""
        return len(self._running)

    def is_running(self, blob_id: BlobId) -> bool:
        return blob_id in self._running

    def stop_lingering(self, blob_id: BlobId) -> None:
        """Cancel the download of a blob, if it is incomplete and its last caller has left."""
        if blob_id in self._running:
            self._running[blob_id].stop_lingering()

    def get_measured_rate(self, publisher: NodeId) -> float:
        """Return the bytes per second of the last large download of a node's content, or 0."""
        return self._downloader.measured_rates.get(publisher, 0.0)

    def on_references_changed(self, task_ids: Iterable[TaskId]) -> None:
        """Fail the downloads whose reference is gone, and finish those of imported blobs."""
        changed = frozenset(task_ids)
        for shared in self._running.values():
            if shared.task_id in changed:
                shared.cancel_if_removed()
            shared.finish_if_imported()

    @asynccontextmanager
    async def join(
        self,
        reference: Reference,
        *,
        on_progress: DownloadProgressCallback | None = None,
        on_stall: StallCallback = abort_on_timeout,
        outage_timeout_s: float = 0.0,
        compute_digest: str | None = None,
        reclaim_space: SpaceReclaimer | None = None,
        evict_for_pieces: SpaceEvictor | None = None,
        run_reservation: ReservationRunner = reserve_once,
        fetch_all: bool = True,
        linger_s: float = 0.0,
        source: NodeId | None = None,
        into: DiskFile | None = None,
        output_device: int | None = None,
        patch_sources: Mapping[NodeId, int] = {},
    ) -> AsyncIterator[DownloadHandle]:
        """Attach to the download of a blob, starting it if necessary, and protect the blob.

        If the blob is being downloaded under another name or version, or from another `source`,
        this first waits for that download to end. When the last caller leaves an incomplete
        download, it is cancelled, and a later download resumes from its pieces.

        Args:
            reference: Added to the store before the handle reports any piece. If the download is
                running, it has added its own reference to the same version instead.
            on_progress: See `PieceDemand`.
            on_stall: Likewise.
            outage_timeout_s: Once this caller has received data, `Stall.give_up` spares it until a
                stall has lasted this long.
            compute_digest: See `PieceDemand`. Ignored if the download is running.
            reclaim_space: Likewise.
            evict_for_pieces: Likewise.
            run_reservation: Likewise.
            fetch_all: If false, this caller needs only the pieces that it passes to
                `DownloadHandle.prioritize_pieces` or `DownloadHandle.want_pieces`.
            linger_s: How long to keep downloading if this caller is the last to leave.
            source: A parent to use instead of asking the task's schedulers.
            into: A file to write instead of the store. Such a download is not shared, and
                protects nothing.
            output_device: See `PieceDemand`.
            patch_sources: See `PieceDemand`. Ignored if the download is running.
        """
        handle = DownloadHandle(
            reference.signed.manifest.piece_count,
            on_progress,
            lambda: shared.update_demand(),
            fetch_all=fetch_all,
            may_seek=linger_s > 0 or not fetch_all,  # Only readers do either.
        )
        caller = _Caller(handle, reference, source, into, output_device, on_stall, outage_timeout_s)
        demand = PieceDemand(
            compute_digest=compute_digest,
            reclaim_space=reclaim_space,
            evict_for_pieces=evict_for_pieces,
            run_reservation=run_reservation,
            patch_sources=patch_sources,
        )
        with self._downloader.protect_target(reference.blob_id, into):
            shared = await self._get_or_start_download(caller, demand)
            shared.attach(caller)
            try:
                yield handle
            finally:
                shared.detach(caller, linger_s)
                if into is not None:
                    with trio.CancelScope(shield=True):  # The caller is about to close the file.
                        await shared.finished.wait()

    async def _get_or_start_download(self, caller: _Caller, demand: PieceDemand) -> _SharedDownload:
        blob_id = caller.reference.blob_id
        while blob_id in self._running:
            shared = self._running[blob_id]
            shared.cancel_if_removed()
            if shared.can_attach(caller):
                return shared
            await shared.wait_finished(caller)
        shared = _SharedDownload(self._downloader, caller, demand)
        self._background.start_soon("a download", self._run_download, shared, caller.source)
        self._running[blob_id] = shared
        return shared

    async def _run_download(self, shared: _SharedDownload, source: NodeId | None) -> None:
        try:
            if source is None:
                await shared.run(self._open_session)
            else:
                await shared.run(lambda _signed, _have: nullcontext(_FixedParent(source)))
        finally:
            del self._running[shared.blob_id]
            shared.finished.set()
            self._on_end(shared.blob_id)
