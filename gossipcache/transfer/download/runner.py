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
from gossipcache.transfer.download.connection import ParentConnection, TreePages
from gossipcache.transfer.download.core import DownloadCore
from gossipcache.transfer.download.dedup import LocalParts
from gossipcache.transfer.download.events import (
    BudgetChanged,
    CancelPiece,
    CheckPiece,
    DropParent,
    Effect,
    Event,
    FetchPiece,
    Finished,
    NoProgress,
    OpenParent,
    PaceChanged,
    ParentLost,
    ParentProgressed,
    ParentRefused,
    ParentsAssigned,
    PieceChecked,
    PiecesAwaited,
    SendHave,
    StoreReady,
    TreeKnown,
)
from gossipcache.transfer.download.progress import (
    DownloadOutcome,
    DownloadProgress,
    Judge,
    OnProgress,
    OnWritten,
    Outlook,
    ParentFault,
)
from gossipcache.transfer.download.writer import WRITERS, Checked, PieceWriter
from gossipcache.transfer.limits import TransferLimits
from gossipcache.transfer.store.store import Store

REPORT_INTERVAL_S = 0.25
MAX_BUFFERS_BYTES = 40 * 2**20
"""For pieces on their way, of all downloads of a node."""
MAX_PIECES_AT_ONCE = 32


async def judge_by_time(
    signed: SignedManifest, _faults: Sequence[ParentFault], _waited_s: float, is_over: bool
) -> Outlook:
    """A `Judge` that knows only the time limit."""
    error = NodeUnreachable(f"no holder of {signed.manifest.cid!r} gives anything")
    return Outlook("any holder", error if is_over else None)


class Wishes:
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
        self.pieces = 0
        """The pieces (bitmap) to fetch before all others."""
        self.whole = True
        """Whether to fetch the others too."""
        self._changed = trio.Event()

    def change(self, pieces: int, *, whole: bool) -> None:
        """Replaces both values."""
        if (pieces, whole) != (self.pieces, self.whole):
            self.pieces, self.whole = pieces, whole
            self._changed.set()
            self._changed = trio.Event()

    async def wait_change(self) -> None:
        """Returns after the next change."""
        await self._changed.wait()


class Arrivals:
    """The pieces of running downloads, by task. Others can have them before the store's index is
    durable. For the event loop only."""

    def __init__(self) -> None:
        self._pieces: dict[TaskId, int] = {}
        self._changed: dict[TaskId, trio.Event] = {}

    def begin(self, task_id: TaskId, present: PieceSet) -> None:
        """A download of `task_id` runs from now on."""
        self._pieces[task_id] = present.bits
        self._wake(task_id)

    def add(self, task_id: TaskId, index: int) -> None:
        """Piece `index` is verified and written."""
        self._pieces[task_id] |= 1 << index
        self._wake(task_id)

    def end(self, task_id: TaskId) -> None:
        """The download has ended. Its pieces are now in the store's own bitmap."""
        self._pieces.pop(task_id, None)
        self._wake(task_id)

    def pieces(self, task_id: TaskId) -> int | None:
        """The pieces present (bitmap), or None if no download of the task runs."""
        return self._pieces.get(task_id)

    async def change(self, task_id: TaskId) -> None:
        """Returns when the result of `pieces` has changed."""
        await self._changed.setdefault(task_id, trio.Event()).wait()

    def _wake(self, task_id: TaskId) -> None:
        event = self._changed.pop(task_id, None)
        if event is not None:
            event.set()


class Buffers:
    """Reused buffers for incoming pieces, by size. For the event loop only.

    New buffers cost more (in page faults) than the hash of their content. So buffers are kept while
    any download runs.
    """

    def __init__(self, limit_bytes: int = MAX_BUFFERS_BYTES) -> None:
        self._limit_bytes = limit_bytes
        self._downloads = 0
        self._free: dict[int, list[memoryview]] = {}

    @contextmanager
    def download(self) -> Iterator[None]:
        """Counts one running download. The buffers are freed after the last one."""
        self._downloads += 1
        try:
            yield
        finally:
            self._downloads -= 1
            if not self._downloads:
                self._free.clear()

    def share(self, piece_size: int) -> int:
        """How many pieces one download may hold now; at least one."""
        share_bytes = self._limit_bytes // max(1, self._downloads)
        return max(1, min(MAX_PIECES_AT_ONCE, share_bytes // piece_size))

    def take(self, piece_size: int) -> memoryview:
        """A buffer of `piece_size` bytes with undefined content. The last returned one comes first,
        since it may still be in the processor's cache."""
        free = self._free.get(piece_size)
        return free.pop() if free else memoryview(bytearray(piece_size))

    def give(self, buffer: memoryview) -> None:
        """Returns a buffer that is no longer written to."""
        free = self._free.setdefault(len(buffer), [])
        if len(free) < self.share(len(buffer)):
            free.append(buffer)


@dataclass(slots=True)
class _Line:
    """What one parent gave since the last report."""

    pieces: list[int] = field(default_factory=list)
    size_bytes: int = 0
    elapsed_s: float = 0.0
    failures: int = 0


class Ledger:
    """Counts what each parent of one download gave, and knows what is still to be reported."""

    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest
        self._unreported: dict[NodeId, _Line] = {}
        self.resumed_bytes = 0
        self.done_bytes = 0
        self.bytes_by_source: dict[NodeId, int] = {}

    def resumed(self, have: PieceSet) -> None:
        """The store had the pieces `have` before."""
        self.resumed_bytes = self.done_bytes = self._bytes(have)

    def copied(self, index: int) -> None:
        """Piece `index` was copied from another task of this node."""
        size = self._manifest.piece_length(index)
        self.resumed_bytes += size
        self.done_bytes += size

    def came(self, source: NodeId, index: int, elapsed_s: float) -> None:
        """Piece `index` was verified and written. `source` took `elapsed_s` for it."""
        size = self._manifest.piece_length(index)
        self.done_bytes += size
        self.bytes_by_source[source] = self.bytes_by_source.get(source, 0) + size
        line = self._unreported.setdefault(source, _Line())
        line.pieces.append(index)
        line.size_bytes += size
        line.elapsed_s += elapsed_s

    def failed(self, source: NodeId) -> None:
        """`source` sent a bad piece, broke the connection, or refused."""
        self._unreported.setdefault(source, _Line()).failures += 1

    def progress(self) -> DownloadProgress:
        """How far the download is."""
        return DownloadProgress(self.done_bytes, self.resumed_bytes, self.bytes_by_source)

    def take_reports(self) -> tuple[PieceReport, ...]:
        """The pieces since the last call."""
        lines, self._unreported = self._unreported, {}
        return tuple(
            PieceReport(source, tuple(line.pieces), line.size_bytes, line.elapsed_s, line.failures)
            for source, line in lines.items()
        )

    def _bytes(self, have: PieceSet) -> int:
        total, size = self._manifest.piece_count, have.count * self._manifest.piece_size
        if total - 1 in have:
            size += self._manifest.piece_length(total - 1) - self._manifest.piece_size
        return size


class Downloader:
    """Downloads any number of tasks, with one download for each task (see `Downloads`)."""

    def __init__(
        self,
        env: Env,
        config: TransferConfig,
        links: RpcTransport,
        store: Store,
        metrics: Metrics,
        limits: TransferLimits,
        judge: Judge = judge_by_time,
    ) -> None:
        """`judge` finds out what a download waits for, and why it ends, while nothing comes in."""
        self.env = env
        self.config = config
        self.links = links
        self.store = store
        self.metrics = metrics
        self.limits = limits
        self.judge = judge
        self.arrivals = Arrivals()
        """The pieces of running downloads, for this node's `PieceServer`."""
        self.buffers = Buffers()

    async def download(
        self,
        signed: SignedManifest,
        swarm: ParentSource,
        wishes: Wishes | None = None,
        into: DiskFile | None = None,
    ) -> DownloadOutcome:
        """Downloads the task into the store. Returns when it is complete and durable.

        Continues an earlier download, and keeps its progress when cancelled.

        `into` gets the content instead of the store. The file has the length of the content. Its
        pieces are neither sent to other nodes nor kept for another download.

        Raises `TaskNotFound` if the task is deleted in the meantime, `NoSpace`, `OSError`, and
        `IntegrityError` if the content is not what its publisher signed. Wrong pieces of a parent
        are fetched from others.
        """
        with self.store.using(signed.task_id), self.buffers.download():
            return await _Run(self, signed, swarm, wishes or Wishes(), into).run()


class _Run:
    """One download. All trio tasks report events to the core by `_tell`."""

    def __init__(
        self,
        downloader: Downloader,
        signed: SignedManifest,
        swarm: ParentSource,
        wishes: Wishes,
        into: DiskFile | None,
    ) -> None:
        self._downloader = downloader
        self._wishes = wishes
        self._waits_for = ""
        """What the user was told last; see `Outlook`."""
        self._workers = downloader.env.workers
        self._config = downloader.config
        self._metrics = downloader.metrics
        self._signed = signed
        self._manifest = signed.manifest
        self._swarm = swarm
        self._buffers = downloader.buffers
        self._budget = self._buffers.share(self._manifest.piece_size)
        pace = downloader.limits.download.create_limiter(signed.task_id)
        rng = downloader.env.rng
        self._core = DownloadCore(
            self._config, self._manifest, self._budget, rng, pace, trio.current_time()
        )
        self._pages = TreePages(signed)
        self._ledger = Ledger(self._manifest)
        self._writer = PieceWriter(self._workers, downloader.store, signed, into, self._checked)
        self._is_kept = into is None
        self._arrivals = downloader.arrivals if self._is_kept else Arrivals()
        self._connections: dict[NodeId, ParentConnection] = {}
        self._receiving: dict[int, tuple[NodeId, memoryview]] = {}
        """The buffer and the parent of each request in flight."""
        self._is_copying = False
        """Whether content is still being copied from other tasks of this node."""
        self._alarm = trio.CancelScope()
        """Ends when the core's next timeout is due."""
        self._nursery: trio.Nursery | None = None
        self._error: BaseException | None = None

    async def run(self) -> DownloadOutcome:
        """See `Downloader.download`."""
        try:
            async with trio.open_nursery() as saving:
                # A sync can take long, and users do not have to wait for that after the last piece.
                saving.start_soon(self._guard, self._save_progress)
                await self._guard(self._bring)
                saving.cancel_scope.cancel()
            if self._error is not None:
                raise self._error
            await self._writer.settle()
        finally:
            with trio.CancelScope(shield=True):
                await self._close()
        return self._outcome()

    async def _bring(self) -> None:
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._start(self._follow_assignments)
            self._start(self._follow_limits)
            self._start(self._follow_wishes)
            self._start(self._prepare)
            self._start(self._report_progress)
            for _ in range(WRITERS):
                self._start(self._writer.run)
            self._start(self._keep_time)
        if self._error is None:
            await self._accept()

    # Tasks of the nursery

    def _start(self, job: Callable[[], Awaitable[None]]) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(self._guard, job)

    async def _guard(self, job: Callable[[], Awaitable[None]]) -> None:
        """Runs `job`. The first error in any job ends the download."""
        try:
            await job()
        except Exception as error:
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        self._error = self._error or error
        self._stop()

    def _stop(self) -> None:
        self._writer.clear()
        if self._nursery is not None:
            self._nursery.cancel_scope.cancel()

    async def _follow_assignments(self) -> None:
        while True:
            parents = await self._swarm.next_parents()
            self._tell(ParentsAssigned(parents, self._swarm.cross_zone_plan))

    async def _follow_limits(self) -> None:
        while True:
            await self._downloader.limits.wait_change()
            self._tell(PaceChanged())

    async def _follow_wishes(self) -> None:
        while True:
            self._tell_wishes()
            await self._wishes.wait_change()

    def _tell_wishes(self) -> None:
        pieces, whole = self._wishes.pieces, self._wishes.whole
        if whole and self._is_copying:  # Fetch nothing that may be here.
            pieces, whole = pieces | self._listing, False
        self._tell(PiecesAwaited(pieces, whole))

    async def _prepare(self) -> None:
        """Opens the store when the digest tree is known."""
        tree = await self._writer.known_tree()
        if tree is not None:
            self._pages.take(tree)
        await self._pages.complete.wait()
        self._tell(TreeKnown())
        resumed = await self._writer.open(self._pages.tree, check_digest=self._wishes.check_digest)
        self._ledger.resumed(resumed)
        self._arrivals.begin(self._signed.task_id, resumed)
        self._tell_progress()
        if not resumed.complete:
            local = await self._workers.run(self._find_local)
            self._is_copying = local.has_files or bool(local.pieces)
            self._tell_wishes()
        self._tell(StoreReady(resumed.bits))
        if self._is_copying:
            await self._copy(local)

    # What other tasks of this node hold

    def _has(self, index: int) -> bool:
        pieces = self._arrivals.pieces(self._signed.task_id)
        return pieces is not None and bool(pieces >> index & 1)

    @property
    def _listing(self) -> int:
        """The pieces (bitmap) with the listing of a folder."""
        return (1 << -(-self._manifest.listing_size // self._manifest.piece_size)) - 1

    def _find_local(self) -> LocalParts:
        local = LocalParts(self._downloader.store, self._signed)
        local.find_pieces(self._pages.tree)
        return local

    async def _copy(self, local: LocalParts) -> None:
        """Copies the pieces that `local` finds, as soon as somebody wants the whole task. Other
        pieces are fetched after that."""

        def copy() -> bool:
            piece = local.read(index)
            return piece is not None and self._writer.write(index, piece)

        while not self._wishes.whole:
            await self._wishes.wait_change()
        if local.has_files:
            while not all(map(self._has, range(self._listing.bit_length()))):
                await self._arrivals.change(self._signed.task_id)
            await self._workers.run(lambda: local.find_files(self._writer.file))
        for index in local.pieces:
            is_copied = not self._has(index) and await self._workers.run(copy)
            if is_copied and not self._has(index):
                self._ledger.copied(index)
                self._arrivals.add(self._signed.task_id, index)
                self._swarm.report_pieces((index,) if self._is_kept else (), ())
                self._tell_progress()
                self._tell(StoreReady(1 << index))
        self._is_copying = False
        self._tell_wishes()

    # The core

    async def _keep_time(self) -> None:
        while True:
            with trio.CancelScope(deadline=self._next_timeout()) as self._alarm:
                await trio.sleep_forever()
            self._carry_out(self._handle_timeout(trio.current_time()))

    def _tell(self, event: Event) -> None:
        try:
            self._carry_out(self._handle(event, trio.current_time()))
        except Exception as error:
            self._fail(error)

    def _carry_out(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Finished):
                self._stop()
                return
            self._apply(effect)
        self._alarm.deadline = self._next_timeout()

    def _next_timeout(self) -> float:
        deadline = self._core.next_timeout()
        return math.inf if deadline is None else deadline

    def _handle(self, event: Event, now: float) -> list[Effect]:
        if isinstance(event, ParentLost | ParentRefused):
            self._parent_gone(event)
        share = self._buffers.share(self._manifest.piece_size)
        if share == self._budget:
            return self._core.handle(event, now)
        self._budget = share
        # The event comes first, so that a lost parent gets none of the requests that are added now.
        return self._core.handle(event, now) + self._core.handle(BudgetChanged(share), now)

    def _handle_timeout(self, now: float) -> list[Effect]:
        """Calls the core. Parents that have sent anything since the last call have not stalled."""
        effects: list[Effect] = []
        for node, connection in self._connections.items():
            if more := connection.take_progress():
                effects += self._core.handle(ParentProgressed(node, more), now)
        return effects + self._core.handle_timeout(now)

    def _apply(self, effect: Effect) -> None:
        match effect:
            case OpenParent(parent, connections):
                self._open_parent(parent, connections)
            case FetchPiece(parent, slot, index, request_id):
                buffer = self._buffers.take(self._manifest.piece_size)
                self._receiving[request_id] = (parent, buffer)
                view = buffer[: self._manifest.piece_length(index)]
                self._connections[parent].fetch(slot, request_id, index, view)
            case CheckPiece(request_id=request_id):
                _, buffer = self._receiving.pop(request_id)
                length = self._manifest.piece_length(effect.index)
                is_awaited = bool(self._wishes.pieces >> effect.index & 1)
                self._writer.add(effect, buffer, length, is_awaited=is_awaited)
            case CancelPiece(parent, slot, request_id):
                # The piece may still be written to this buffer, so it is not used again.
                del self._receiving[request_id]
                self._connections[parent].cancel(slot, request_id)
            case SendHave(parent, pieces):
                self._connections[parent].send_have(pieces)
            case DropParent(parent, fault):
                self._close_parent(parent, fault)
            case NoProgress():
                self._start(partial(self._look_into, effect))

    # Parents

    def _open_parent(self, node: NodeId, connections: int) -> None:
        links = self._downloader.links
        connection = ParentConnection(links, node, self._signed, self._pages, self._tell)
        self._start(partial(connection.run, connections, len(self._connections)))
        self._connections[node] = connection

    def _parent_gone(self, event: ParentLost | ParentRefused) -> None:
        self._connections.pop(event.parent, None)
        self._abandon_buffers(event.parent)
        match event:
            case ParentRefused(code="busy") | ParentLost(in_order=True):
                return
            case ParentRefused():
                fault = f"it does not serve the task ({event.code})"
            case ParentLost(hostile=True):
                fault = "it broke the protocol"
            case ParentLost():
                fault = "the connection broke"
        self._ledger.failed(event.parent)
        self._swarm.report_failure(event.parent, fault)

    def _close_parent(self, node: NodeId, fault: str | None) -> None:
        self._connections.pop(node).close()
        self._abandon_buffers(node)
        if fault is not None:
            self._metrics.count("parents_dropped")
            self._ledger.failed(node)
            self._swarm.report_failure(node, fault)

    def _abandon_buffers(self, node: NodeId) -> None:
        for request_id in [key for key, value in self._receiving.items() if value[0] == node]:
            del self._receiving[request_id]

    async def _look_into(self, standstill: NoProgress) -> None:
        """Finds out why nothing comes in. Raises the error if the download has to end."""
        now, since = trio.current_time(), self._core.stands_since
        faults = self._core.faults(now)
        judge = self._downloader.judge
        outlook = await judge(self._signed, faults, now - since, standstill.is_over)
        if self._core.stands_since != since:
            return  # Something has come in since.
        if outlook.error is not None:
            raise outlook.error
        self._waits_for = outlook.waits_for
        self._tell_progress()

    # Pieces

    def _checked(self, checked: Checked) -> None:
        check = checked.check
        self._buffers.give(checked.buffer)
        try:
            if checked.valid:
                self._note_piece(check)
            else:
                self._metrics.count("pieces_bad")
        except Exception as error:
            self._fail(error)
        self._tell(PieceChecked(check.request_id, checked.valid))

    def _note_piece(self, check: CheckPiece) -> None:
        if self._has(check.index):
            return  # It was copied meanwhile.
        length = self._manifest.piece_length(check.index)
        self._metrics.count("pieces_received")
        self._metrics.count("piece_received_bytes", length)
        is_first = not self._ledger.done_bytes
        self._waits_for = ""
        self._ledger.came(check.parent, check.index, check.elapsed_s)
        self._arrivals.add(self._signed.task_id, check.index)
        if is_first:
            self._report()
        self._tell_progress()

    def _tell_progress(self) -> None:
        if self._wishes.on_progress is not None:
            self._wishes.on_progress(replace(self._ledger.progress(), waits_for=self._waits_for))

    # Progress and the end

    async def _save_progress(self) -> None:
        while True:
            await trio.sleep(self._config.bitmap_interval_s)
            await self._writer.mark()

    async def _report_progress(self) -> None:
        while True:
            await trio.sleep(REPORT_INTERVAL_S)
            self._report()

    def _report(self) -> None:
        if reports := self._ledger.take_reports():
            have = [index for report in reports for index in report.pieces]
            self._swarm.report_pieces(have if self._is_kept else (), reports)

    async def _accept(self) -> None:
        await self._writer.accept()
        self._report()
        if self._wishes.on_written is not None:
            self._wishes.on_written(self._outcome())

    def _outcome(self) -> DownloadOutcome:
        ledger = self._ledger
        return DownloadOutcome(ledger.bytes_by_source, ledger.resumed_bytes, is_kept=self._is_kept)

    async def _close(self) -> None:
        try:
            await self._writer.close(failed=self._error is not None)
        finally:
            self._arrivals.end(self._signed.task_id)
