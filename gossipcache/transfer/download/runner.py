"""Shell: runs `DownloadCore` on Trio."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial

import trio

from gossipcache.errors import NodeUnreachable
from gossipcache.model.config import TransferConfig
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.net.interface import RpcTransport
from gossipcache.protocol.bitmap import PieceSet
from gossipcache.protocol.manifest import Manifest, SignedManifest
from gossipcache.protocol.swarm import ParentSource, PieceReport
from gossipcache.system.env import Env
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.metrics import Metrics
from gossipcache.transfer.download.connection import ParentConnection, SharedDigestTree
from gossipcache.transfer.download.core import DownloadCore
from gossipcache.transfer.download.dedup import LocalDedup
from gossipcache.transfer.download.events import (
    BufferBudgetChanged,
    CancelPiece,
    CheckPiece,
    DemandChanged,
    DiagnoseStall,
    DigestTreeReady,
    DropParent,
    Effect,
    Event,
    FetchPiece,
    FinishDownload,
    OpenParent,
    ParentLost,
    ParentProgressed,
    ParentRefused,
    ParentsAssigned,
    PieceChecked,
    RateLimitChanged,
    SendHave,
    StoreReady,
)
from gossipcache.transfer.download.progress import (
    DownloadProgress,
    DownloadResult,
    OnProgress,
    OnWritten,
    ParentFault,
    StallDiagnoser,
    StallVerdict,
)
from gossipcache.transfer.download.writer import WRITER_THREADS, PieceCheckResult, PieceWriter
from gossipcache.transfer.limits import TransferLimits
from gossipcache.transfer.store.store import Store

PIECE_REPORT_INTERVAL_S = 0.25
BUFFER_POOL_BYTES = 40 * 2**20
"""For pieces on their way, of all downloads of a node."""
MAX_BUFFERS_PER_DOWNLOAD = 32


async def diagnose_by_timeout(
    signed: SignedManifest, _faults: Sequence[ParentFault], _waited_s: float, timed_out: bool
) -> StallVerdict:
    """A `StallDiagnoser` that knows only the time limit."""
    error = NodeUnreachable(f"no holder of {signed.manifest.cid!r} gives anything")
    return StallVerdict("any holder", error if timed_out else None)


class PieceDemand:
    """What the users of one download want."""

    def __init__(
        self,
        on_progress: OnProgress | None = None,
        on_written: OnWritten | None = None,
        *,
        check_digest: bool = False,
    ) -> None:
        """Both functions are called on the event loop: `on_progress` first when the store is open
        or the download waits, `on_written` when the task is complete for all users of this machine,
        but not durable yet. The digest of the whole content is verified if the cid is this digest,
        or with `check_digest`."""
        self.on_progress = on_progress
        self.on_written = on_written
        self.check_digest = check_digest
        self.priority_pieces = 0
        """The pieces (bitmap) to fetch before all others."""
        self.fetch_all = True
        """Whether to fetch the others too."""
        self._changed = trio.Event()

    def update(self, pieces: int, *, fetch_all: bool) -> None:
        """Replaces both values."""
        if (pieces, fetch_all) != (self.priority_pieces, self.fetch_all):
            self.priority_pieces, self.fetch_all = pieces, fetch_all
            self._changed.set()
            self._changed = trio.Event()

    async def wait_for_change(self) -> None:
        """Returns after the next change."""
        await self._changed.wait()


class LivePieces:
    """The pieces of running downloads, by task. Others can have them before the store's index is
    durable. For the event loop only."""

    def __init__(self) -> None:
        self._pieces: dict[TaskId, int] = {}
        self._changed: dict[TaskId, trio.Event] = {}

    def register(self, task_id: TaskId, present: PieceSet) -> None:
        """A download of `task_id` runs from now on."""
        self._pieces[task_id] = present.bits
        self._wake_waiters(task_id)

    def add(self, task_id: TaskId, index: int) -> None:
        """Piece `index` is verified and written."""
        self._pieces[task_id] |= 1 << index
        self._wake_waiters(task_id)

    def unregister(self, task_id: TaskId) -> None:
        """The download has ended. Its pieces are now in the store's own bitmap."""
        self._pieces.pop(task_id, None)
        self._wake_waiters(task_id)

    def get_bitmap(self, task_id: TaskId) -> int | None:
        """The pieces present (bitmap), or None if no download of the task runs."""
        return self._pieces.get(task_id)

    async def wait_for_change(self, task_id: TaskId) -> None:
        """Returns when the result of `pieces` has changed."""
        await self._changed.setdefault(task_id, trio.Event()).wait()

    def _wake_waiters(self, task_id: TaskId) -> None:
        event = self._changed.pop(task_id, None)
        if event is not None:
            event.set()


class PieceBufferPool:
    """Reused buffers for incoming pieces, by size. For the event loop only.

    New buffers cost more (in page faults) than the hash of their content. So buffers are kept while
    any download runs.
    """

    def __init__(self, limit_bytes: int = BUFFER_POOL_BYTES) -> None:
        self._limit_bytes = limit_bytes
        self._download_count = 0
        self._free: dict[int, list[memoryview]] = {}

    @contextmanager
    def track_download(self) -> Iterator[None]:
        """Counts one running download. The buffers are freed after the last one."""
        self._download_count += 1
        try:
            yield
        finally:
            self._download_count -= 1
            if not self._download_count:
                self._free.clear()

    def budget_per_download(self, piece_size: int) -> int:
        """How many pieces one download may hold now; at least one."""
        share_bytes = self._limit_bytes // max(1, self._download_count)
        return max(1, min(MAX_BUFFERS_PER_DOWNLOAD, share_bytes // piece_size))

    def acquire(self, piece_size: int) -> memoryview:
        """A buffer of `piece_size` bytes with undefined content. The last returned one comes first,
        since it may still be in the processor's cache."""
        free = self._free.get(piece_size)
        return free.pop() if free else memoryview(bytearray(piece_size))

    def release(self, buffer: memoryview) -> None:
        """Returns a buffer that is no longer written to."""
        free = self._free.setdefault(len(buffer), [])
        if len(free) < self.budget_per_download(len(buffer)):
            free.append(buffer)


@dataclass(slots=True)
class _ParentTally:
    """What one parent gave since the last report."""

    pieces: list[int] = field(default_factory=list)
    size_bytes: int = 0
    elapsed_s: float = 0.0
    failures: int = 0


class DownloadStats:
    """Counts what each parent of one download gave, and knows what is still to be reported."""

    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest
        self._unreported: dict[NodeId, _ParentTally] = {}
        self.resumed_bytes = 0
        self.done_bytes = 0
        self.bytes_by_source: dict[NodeId, int] = {}

    def record_resumed(self, have: PieceSet) -> None:
        """The store had the pieces `have` before."""
        self.resumed_bytes = self.done_bytes = self._count_bytes(have)

    def record_copied(self, index: int) -> None:
        """Piece `index` was copied from another task of this node."""
        size = self._manifest.piece_length(index)
        self.resumed_bytes += size
        self.done_bytes += size

    def record_received(self, source: NodeId, index: int, elapsed_s: float) -> None:
        """Piece `index` was verified and written. `source` took `elapsed_s` for it."""
        size = self._manifest.piece_length(index)
        self.done_bytes += size
        self.bytes_by_source[source] = self.bytes_by_source.get(source, 0) + size
        tally = self._unreported.setdefault(source, _ParentTally())
        tally.pieces.append(index)
        tally.size_bytes += size
        tally.elapsed_s += elapsed_s

    def record_failure(self, source: NodeId) -> None:
        """`source` sent a bad piece, broke the connection, or refused."""
        self._unreported.setdefault(source, _ParentTally()).failures += 1

    def progress(self) -> DownloadProgress:
        """How far the download is."""
        return DownloadProgress(self.done_bytes, self.resumed_bytes, self.bytes_by_source)

    def take_reports(self) -> tuple[PieceReport, ...]:
        """The pieces since the last call."""
        tallies, self._unreported = self._unreported, {}
        return tuple(
            PieceReport(
                source, tuple(tally.pieces), tally.size_bytes, tally.elapsed_s, tally.failures
            )
            for source, tally in tallies.items()
        )

    def _count_bytes(self, have: PieceSet) -> int:
        total, size = self._manifest.piece_count, have.count * self._manifest.piece_size
        if total - 1 in have:
            size += self._manifest.piece_length(total - 1) - self._manifest.piece_size
        return size


class Downloader:
    """Downloads any number of tasks, with one download for each task (see `DownloadManager`)."""

    def __init__(
        self,
        env: Env,
        config: TransferConfig,
        transport: RpcTransport,
        store: Store,
        metrics: Metrics,
        limits: TransferLimits,
        diagnose_stall: StallDiagnoser = diagnose_by_timeout,
    ) -> None:
        """`judge` finds out what a download waits for, and why it ends, while nothing comes in."""
        self.env = env
        self.config = config
        self.transport = transport
        self.store = store
        self.metrics = metrics
        self.limits = limits
        self.diagnose_stall = diagnose_stall
        self.live_pieces = LivePieces()
        """The pieces of running downloads, for this node's `PieceServer`."""
        self.buffers = PieceBufferPool()

    async def download(
        self,
        signed: SignedManifest,
        swarm: ParentSource,
        demand: PieceDemand | None = None,
        into: DiskFile | None = None,
    ) -> DownloadResult:
        """Downloads the task into the store. Returns when it is complete and durable.

        Continues an earlier download, and keeps its progress when cancelled.

        `into` gets the content instead of the store. The file has the length of the content. Its
        pieces are neither sent to other nodes nor kept for another download.

        Raises `TaskNotFound` if the task is deleted in the meantime, `NoSpace`, `OSError`, and
        `IntegrityError` if the content is not what its publisher signed. Wrong pieces of a parent
        are fetched from others.
        """
        with self.store.using(signed.task_id), self.buffers.track_download():
            return await _DownloadRunner(self, signed, swarm, demand or PieceDemand(), into).run()


class _DownloadRunner:
    """One download. All trio tasks report events to the core by `_tell`."""

    def __init__(
        self,
        downloader: Downloader,
        signed: SignedManifest,
        swarm: ParentSource,
        demand: PieceDemand,
        into: DiskFile | None,
    ) -> None:
        self._downloader = downloader
        self._demand = demand
        self._waits_for = ""
        """What the user was told last; see `StallVerdict`."""
        self._workers = downloader.env.workers
        self._config = downloader.config
        self._metrics = downloader.metrics
        self._signed = signed
        self._manifest = signed.manifest
        self._swarm = swarm
        self._buffers = downloader.buffers
        self._budget = self._buffers.budget_per_download(self._manifest.piece_size)
        limiter = downloader.limits.download.create_limiter(signed.task_id)
        rng = downloader.env.rng
        self._core = DownloadCore(
            self._config, self._manifest, self._budget, rng, limiter, trio.current_time()
        )
        self._pages = SharedDigestTree(signed)
        self._stats = DownloadStats(self._manifest)
        self._writer = PieceWriter(
            self._workers, downloader.store, signed, into, self._on_piece_checked
        )
        self._is_cached = into is None
        self._live_pieces = downloader.live_pieces if self._is_cached else LivePieces()
        self._connections: dict[NodeId, ParentConnection] = {}
        self._receiving: dict[int, tuple[NodeId, memoryview]] = {}
        """The buffer and the parent of each request in flight."""
        self._is_copying = False
        """Whether content is still being copied from other tasks of this node."""
        self._timer_scope = trio.CancelScope()
        """Ends when the core's next timeout is due."""
        self._nursery: trio.Nursery | None = None
        self._error: BaseException | None = None

    async def run(self) -> DownloadResult:
        """See `Downloader.download`."""
        try:
            async with trio.open_nursery() as saving:
                # A sync can take long, and users do not have to wait for that after the last piece.
                saving.start_soon(self._run_or_fail, self._checkpoint_loop)
                await self._run_or_fail(self._fetch_pieces)
                saving.cancel_scope.cancel()
            if self._error is not None:
                raise self._error
            await self._writer.sync()
        finally:
            with trio.CancelScope(shield=True):
                await self._close()
        return self._build_result()

    async def _fetch_pieces(self) -> None:
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._spawn(self._watch_assignments)
            self._spawn(self._watch_limits)
            self._spawn(self._watch_demand)
            self._spawn(self._open_store)
            self._spawn(self._report_loop)
            for _ in range(WRITER_THREADS):
                self._spawn(self._writer.run)
            self._spawn(self._timer_loop)
        if self._error is None:
            await self._finalize()

    # Tasks of the nursery

    def _spawn(self, job: Callable[[], Awaitable[None]]) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(self._run_or_fail, job)

    async def _run_or_fail(self, job: Callable[[], Awaitable[None]]) -> None:
        """Runs `job`. The first error in any job ends the download."""
        try:
            await job()
        except Exception as error:
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        self._error = self._error or error
        self._stop()

    def _stop(self) -> None:
        self._writer.clear_queue()
        if self._nursery is not None:
            self._nursery.cancel_scope.cancel()

    async def _watch_assignments(self) -> None:
        while True:
            parents = await self._swarm.next_parents()
            self._dispatch(ParentsAssigned(parents, self._swarm.cross_zone_plan))

    async def _watch_limits(self) -> None:
        while True:
            await self._downloader.limits.wait_for_change()
            self._dispatch(RateLimitChanged())

    async def _watch_demand(self) -> None:
        while True:
            self._dispatch_demand()
            await self._demand.wait_for_change()

    def _dispatch_demand(self) -> None:
        pieces, fetch_all = self._demand.priority_pieces, self._demand.fetch_all
        if fetch_all and self._is_copying:  # Fetch nothing that may be here.
            pieces, fetch_all = pieces | self._listing_pieces, False
        self._dispatch(DemandChanged(pieces, fetch_all))

    async def _open_store(self) -> None:
        """Opens the store when the digest tree is known."""
        tree = await self._writer.load_stored_tree()
        if tree is not None:
            self._pages.set_tree(tree)
        await self._pages.complete.wait()
        self._dispatch(DigestTreeReady())
        resumed = await self._writer.open(self._pages.tree, check_digest=self._demand.check_digest)
        self._stats.record_resumed(resumed)
        self._live_pieces.register(self._signed.task_id, resumed)
        self._notify_progress()
        if not resumed.complete:
            dedup = await self._workers.run(self._find_local_duplicates)
            self._is_copying = dedup.may_share_files or bool(dedup.copyable_pieces)
            self._dispatch_demand()
        self._dispatch(StoreReady(resumed.bits))
        if self._is_copying:
            await self._copy_local_duplicates(dedup)

    # What other tasks of this node hold

    def _has_piece(self, index: int) -> bool:
        pieces = self._live_pieces.get_bitmap(self._signed.task_id)
        return pieces is not None and bool(pieces >> index & 1)

    @property
    def _listing_pieces(self) -> int:
        """The pieces (bitmap) with the listing of a folder."""
        return (1 << -(-self._manifest.listing_size // self._manifest.piece_size)) - 1

    def _find_local_duplicates(self) -> LocalDedup:
        dedup = LocalDedup(self._downloader.store, self._signed)
        dedup.find_pieces(self._pages.tree)
        return dedup

    async def _copy_local_duplicates(self, dedup: LocalDedup) -> None:
        """Copies the pieces that `local` finds, as soon as somebody wants the whole task. Other
        pieces are fetched after that."""

        def copy() -> bool:
            piece = dedup.read_piece(index)
            return piece is not None and self._writer.verify_and_write(index, piece)

        while not self._demand.fetch_all:
            await self._demand.wait_for_change()
        if dedup.may_share_files:
            while not all(map(self._has_piece, range(self._listing_pieces.bit_length()))):
                await self._live_pieces.wait_for_change(self._signed.task_id)
            await self._workers.run(lambda: dedup.find_files(self._writer.file))
        for index in dedup.copyable_pieces:
            is_copied = not self._has_piece(index) and await self._workers.run(copy)
            if is_copied and not self._has_piece(index):
                self._stats.record_copied(index)
                self._live_pieces.add(self._signed.task_id, index)
                self._swarm.report_pieces((index,) if self._is_cached else (), ())
                self._notify_progress()
                self._dispatch(StoreReady(1 << index))
        self._is_copying = False
        self._dispatch_demand()

    # The core

    async def _timer_loop(self) -> None:
        while True:
            with trio.CancelScope(deadline=self._next_timeout()) as self._timer_scope:
                await trio.sleep_forever()
            self._apply_effects(self._handle_timeout(trio.current_time()))

    def _dispatch(self, event: Event) -> None:
        try:
            self._apply_effects(self._handle_event(event, trio.current_time()))
        except Exception as error:
            self._fail(error)

    def _apply_effects(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, FinishDownload):
                self._stop()
                return
            self._apply_effect(effect)
        self._timer_scope.deadline = self._next_timeout()

    def _next_timeout(self) -> float:
        deadline = self._core.next_timeout()
        return math.inf if deadline is None else deadline

    def _handle_event(self, event: Event, now: float) -> list[Effect]:
        if isinstance(event, ParentLost | ParentRefused):
            self._on_parent_lost(event)
        budget = self._buffers.budget_per_download(self._manifest.piece_size)
        if budget == self._budget:
            return self._core.handle(event, now)
        self._budget = budget
        # The event comes first, so that a lost parent gets none of the requests that are added now.
        return self._core.handle(event, now) + self._core.handle(BufferBudgetChanged(budget), now)

    def _handle_timeout(self, now: float) -> list[Effect]:
        """Calls the core. Parents that have sent anything since the last call have not stalled."""
        effects: list[Effect] = []
        for node, connection in self._connections.items():
            if received_bytes := connection.poll_received_bytes():
                effects += self._core.handle(ParentProgressed(node, received_bytes), now)
        return effects + self._core.handle_timeout(now)

    def _apply_effect(self, effect: Effect) -> None:
        match effect:
            case OpenParent(parent, connections):
                self._open_parent(parent, connections)
            case FetchPiece(parent, slot, index, request_id):
                buffer = self._buffers.acquire(self._manifest.piece_size)
                self._receiving[request_id] = (parent, buffer)
                view = buffer[: self._manifest.piece_length(index)]
                self._connections[parent].request_piece(slot, request_id, index, view)
            case CheckPiece(request_id=request_id):
                _, buffer = self._receiving.pop(request_id)
                length = self._manifest.piece_length(effect.index)
                is_awaited = bool(self._demand.priority_pieces >> effect.index & 1)
                self._writer.enqueue(effect, buffer, length, is_priority=is_awaited)
            case CancelPiece(parent, slot, request_id):
                # The piece may still be written to this buffer, so it is not used again.
                del self._receiving[request_id]
                self._connections[parent].cancel_request(slot, request_id)
            case SendHave(parent, pieces):
                self._connections[parent].send_have(pieces)
            case DropParent(parent, fault):
                self._close_parent(parent, fault)
            case DiagnoseStall():
                self._spawn(partial(self._diagnose_stall, effect))

    # Parents

    def _open_parent(self, node: NodeId, connections: int) -> None:
        transport = self._downloader.transport
        connection = ParentConnection(transport, node, self._signed, self._pages, self._dispatch)
        self._spawn(partial(connection.run, connections, len(self._connections)))
        self._connections[node] = connection

    def _on_parent_lost(self, event: ParentLost | ParentRefused) -> None:
        self._connections.pop(event.parent, None)
        self._abandon_buffers(event.parent)
        match event:
            case ParentRefused(code="busy") | ParentLost(graceful=True):
                return
            case ParentRefused():
                fault = f"it does not serve the task ({event.code})"
            case ParentLost(hostile=True):
                fault = "it broke the protocol"
            case ParentLost():
                fault = "the connection broke"
        self._stats.record_failure(event.parent)
        self._swarm.report_failure(event.parent, fault)

    def _close_parent(self, node: NodeId, fault: str | None) -> None:
        self._connections.pop(node).close()
        self._abandon_buffers(node)
        if fault is not None:
            self._metrics.count("parents_dropped")
            self._stats.record_failure(node)
            self._swarm.report_failure(node, fault)

    def _abandon_buffers(self, node: NodeId) -> None:
        for request_id in [key for key, value in self._receiving.items() if value[0] == node]:
            del self._receiving[request_id]

    async def _diagnose_stall(self, effect: DiagnoseStall) -> None:
        """Finds out why nothing comes in. Raises the error if the download has to end."""
        now, since = trio.current_time(), self._core.stalled_since
        faults = self._core.collect_faults(now)
        diagnose_stall = self._downloader.diagnose_stall
        verdict = await diagnose_stall(self._signed, faults, now - since, effect.timed_out)
        if self._core.stalled_since != since:
            return  # Something has come in since.
        if verdict.error is not None:
            raise verdict.error
        self._waits_for = verdict.waits_for
        self._notify_progress()

    # Pieces

    def _on_piece_checked(self, checked: PieceCheckResult) -> None:
        check = checked.check
        self._buffers.release(checked.buffer)
        try:
            if checked.valid:
                self._record_piece(check)
            else:
                self._metrics.count("pieces_bad")
        except Exception as error:
            self._fail(error)
        self._dispatch(PieceChecked(check.request_id, checked.valid))

    def _record_piece(self, check: CheckPiece) -> None:
        if self._has_piece(check.index):
            return  # It was copied meanwhile.
        length = self._manifest.piece_length(check.index)
        self._metrics.count("pieces_received")
        self._metrics.count("piece_received_bytes", length)
        is_first = not self._stats.done_bytes
        self._waits_for = ""
        self._stats.record_received(check.parent, check.index, check.elapsed_s)
        self._live_pieces.add(self._signed.task_id, check.index)
        if is_first:
            self._report_to_scheduler()
        self._notify_progress()

    def _notify_progress(self) -> None:
        if self._demand.on_progress is not None:
            self._demand.on_progress(replace(self._stats.progress(), waits_for=self._waits_for))

    # Progress and the end

    async def _checkpoint_loop(self) -> None:
        while True:
            await trio.sleep(self._config.checkpoint_interval_s)
            await self._writer.checkpoint()

    async def _report_loop(self) -> None:
        while True:
            await trio.sleep(PIECE_REPORT_INTERVAL_S)
            self._report_to_scheduler()

    def _report_to_scheduler(self) -> None:
        if reports := self._stats.take_reports():
            have = [index for report in reports for index in report.pieces]
            self._swarm.report_pieces(have if self._is_cached else (), reports)

    async def _finalize(self) -> None:
        await self._writer.finalize()
        self._report_to_scheduler()
        if self._demand.on_written is not None:
            self._demand.on_written(self._build_result())

    def _build_result(self) -> DownloadResult:
        stats = self._stats
        return DownloadResult(stats.bytes_by_source, stats.resumed_bytes, is_cached=self._is_cached)

    async def _close(self) -> None:
        try:
            await self._writer.close(failed=self._error is not None)
        finally:
            self._live_pieces.unregister(self._signed.task_id)
