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
from gossipcache.transfer.download.progress import DownloadOutcome, DownloadProgress, OnProgress
from gossipcache.transfer.download.runner import Arrivals, Downloader, Wishes

LINGER_S = 5.0
"""A download goes on for this long after its last reader, since readers often come back."""

OpenSession = Callable[[SignedManifest, Collection[int]], AbstractAsyncContextManager[ParentSource]]

_log = logging.getLogger(__name__)


class Joined:
    """One user of a download; see `Downloads.join`. Pieces are kept as bitmaps."""

    def __init__(
        self,
        total: int,
        on_progress: OnProgress | None,
        on_wish: Callable[[], None] = lambda: None,
        *,
        whole: bool = True,
    ) -> None:
        """`on_wish` is called when `awaited` has changed. `whole`: see `Downloads.join`."""
        self.whole = whole
        self.awaited = 0
        """The pieces (bitmap) that this user waits for. They come first."""
        self._on_wish = on_wish
        self._total = total
        self._on_progress = on_progress
        self._present = 0
        self._outcome: DownloadOutcome | BaseException | None = None
        self._written: DownloadOutcome | None = None
        self._news = trio.Event()

    @property
    def have(self) -> PieceSet:
        """The pieces that can be read from the store now."""
        return PieceSet(self._present, self._total)

    @property
    def has_all(self) -> bool:
        """Whether every piece can be read from the store now."""
        return self._present.bit_count() == self._total

    def has(self, pieces: range) -> bool:
        """Whether all these pieces can be read from the store now."""
        return not _bitmap(pieces) & ~self._present

    def wish(self, pieces: range) -> None:
        """This user now waits for `pieces`, and no longer for those of an earlier call."""
        awaited = _bitmap(pieces) & ~self._present
        if awaited != self.awaited:
            self.awaited = awaited
            self._on_wish()

    async def wait_piece(self, index: int) -> None:
        """Returns when piece `index` can be read from the store. Raises the error that ended the
        download."""
        while not self._present >> index & 1:
            await self._change()

    async def written(self) -> DownloadOutcome:
        """Returns when the task is complete for all users of this machine. It may not be durable
        yet. Raises the error that ended the download."""
        while isinstance(self._outcome, BaseException) or self._written is None:
            await self._change()
        return self._written

    async def wait(self) -> DownloadOutcome:
        """Returns when the task is complete and durable. Raises the error that ended the
        download."""
        while not isinstance(self._outcome, DownloadOutcome):
            await self._change()
        return self._outcome

    async def _change(self) -> None:
        if isinstance(self._outcome, BaseException):
            raise self._outcome
        await self._news.wait()

    def found(self, present: int, progress: DownloadProgress | None = None) -> None:
        """The pieces in `present` (bitmap) can be read from the store."""
        self._present |= present
        if progress is not None and self._on_progress is not None:
            self._on_progress(progress)
        self._wake()

    def accepted(self, outcome: DownloadOutcome) -> None:
        """The task is complete, but not durable yet."""
        self._written = outcome
        self._present = (1 << self._total) - 1
        self._wake()

    def end(self, outcome: DownloadOutcome | BaseException) -> None:
        """The download is over."""
        self._outcome = outcome
        if isinstance(outcome, DownloadOutcome):
            self.accepted(outcome)
        self._wake()

    def _wake(self) -> None:
        self._news.set()
        self._news = trio.Event()


class _Shared:
    """A running download and its users."""

    def __init__(
        self,
        signed: SignedManifest,
        arrivals: Arrivals,
        *,
        check_digest: bool,
        swarm: ParentSource | None = None,
    ) -> None:
        self.signed = signed
        self._arrivals = arrivals
        self.swarm = swarm
        self.check_digest = check_digest
        self.written: DownloadOutcome | None = None
        """Set when the task is complete, and only has to become durable."""
        self.is_begun = False
        """Whether the task was put into the store. It may have been removed since."""
        self.joined: tuple[Joined, ...] = ()
        """Replaced, never changed, since workers read it."""
        self.present = 0
        self.wishes = Wishes(self.found, self.accepted, check_digest=check_digest)
        self.scope = trio.CancelScope()
        self.over = trio.Event()

    @property
    def is_left(self) -> bool:
        """Whether it has no users, and not all pieces."""
        return not self.joined and self.written is None

    def gather_wishes(self) -> None:
        """Tells the download which pieces the users wait for. Without users, `whole` stays."""
        pieces = 0
        for one in self.joined:
            pieces |= one.awaited
        whole = any(one.whole for one in self.joined) if self.joined else self.wishes.whole
        self.wishes.change(pieces, whole=whole)

    def found(self, progress: DownloadProgress) -> None:
        """More pieces are in the store, or the download waits for something else."""
        present = self._arrivals.pieces(self.signed.task_id)
        self.is_begun = present is not None
        self.present = present or 0
        for one in self.joined:
            one.found(self.present, progress)

    @property
    def is_unchecked(self) -> bool:
        """Whether the digest of the whole is still to be verified, for a user that joined later."""
        return self.check_digest and not self.wishes.check_digest

    def accepted(self, outcome: DownloadOutcome) -> None:
        """The task is complete."""
        if not self.is_unchecked:
            self.written = outcome
            for one in self.joined:
                one.accepted(outcome)


class Downloads:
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
        self._session = session
        self._on_end = on_end
        self._running: dict[TaskId, _Shared] = {}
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

    def running(self, task_id: TaskId) -> SignedManifest | None:
        """What is being fetched of this task now. None once all pieces are written."""
        shared = self._running.get(task_id)
        is_over = shared is None or shared.written is not None or shared.scope.cancel_called
        return None if shared is None or is_over or self._is_void(shared) else shared.signed

    def check(self, signed: SignedManifest) -> None:
        """Raises `Conflict` while other content of the task is being downloaded for a user."""
        if self._other(signed) is not None:
            raise Conflict("earlier content of this task is being downloaded", "try again later")

    async def other_ended(self, signed: SignedManifest) -> bool:
        """Waits until `check` succeeds. Returns whether that took time: then `signed` may have been
        replaced."""
        other = self._other(signed)
        if other is not None:
            await other.over.wait()
        return other is not None

    def _other(self, signed: SignedManifest) -> _Shared | None:
        shared = self._running.get(signed.task_id)
        if shared is None or shared.signed.hash == signed.hash or shared.is_left:
            return None
        return None if shared.scope.cancel_called or self._is_void(shared) else shared

    def end_deleted(self, task_id: TaskId) -> None:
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
        whole: bool = True,
        linger_s: float = 0.0,
        swarm: ParentSource | None = None,
    ) -> AsyncIterator[Joined]:
        """Takes part in the download of a task, which begins if none runs.

        For `on_progress` and `check_digest` see `Wishes`.

        Without `whole`, only the pieces of `Joined.wish` are fetched, unless others want all.

        Users can leave the block early without harm to others. When the last user leaves, the
        download stops after `linger_s` unless all pieces are written, and its progress is kept.

        `swarm` names the parents of a download that begins now. Without it the schedulers do.

        Raises `Conflict`; see `check`.
        """
        shared = await self._shared(signed, check_digest, swarm)
        total = signed.manifest.piece_count
        me = Joined(total, on_progress, shared.gather_wishes, whole=whole)
        shared.joined += (me,)
        shared.gather_wishes()
        shared.scope.deadline = math.inf
        me.found(shared.present)
        if shared.written is not None and not check_digest:
            me.accepted(shared.written)
        try:
            yield me
        finally:
            shared.joined = tuple(one for one in shared.joined if one is not me)
            shared.gather_wishes()
            if shared.is_left:
                if linger_s:
                    shared.scope.deadline = trio.current_time() + linger_s
                else:
                    shared.scope.cancel()

    async def past_store(
        self,
        signed: SignedManifest,
        into: DiskFile,
        *,
        on_progress: OnProgress | None = None,
        check_digest: bool = False,
    ) -> DownloadOutcome:
        """Downloads a task into a file for one user, since the store has no room. See `into` in
        `Downloader.download`.

        Other downloads of the task wait until this one has ended: a node has one session for each
        task.
        """
        while (running := self._running.get(signed.task_id)) is not None:
            if running.is_left:
                running.scope.cancel()
            await running.over.wait()
        mine = self._running[signed.task_id] = _Shared(
            signed, self._downloader.arrivals, check_digest=check_digest
        )
        mine.scope.cancel()  # So nobody joins.
        try:
            async with self._session(signed, ()) as swarm:
                wishes = Wishes(on_progress, check_digest=check_digest)
                return await self._downloader.download(signed, swarm, wishes, into)
        finally:
            del self._running[signed.task_id]
            mine.over.set()

    async def _shared(
        self, signed: SignedManifest, check_digest: bool, swarm: ParentSource | None
    ) -> _Shared:
        while (shared := self._running.get(signed.task_id)) is not None:
            self.check(signed)
            is_over = shared.scope.cancel_called or self._is_void(shared)
            if shared.signed.hash == signed.hash and not is_over:
                shared.check_digest |= check_digest
                return shared
            shared.scope.cancel()
            await shared.over.wait()
        if self._nursery is None:
            raise Interrupted("the node is not running")
        shared = _Shared(signed, self._downloader.arrivals, check_digest=check_digest, swarm=swarm)
        self._running[signed.task_id] = shared
        metrics = self._downloader.metrics
        self._nursery.start_soon(run_and_log_errors, metrics, "a download", self._host, shared)
        return shared

    def _was_deleted(self, shared: _Shared) -> bool:
        """Whether the task was deleted before it was durable."""
        return shared.is_begun and self._downloader.store.find(shared.signed.task_id) is None

    def _is_void(self, shared: _Shared) -> bool:
        """Whether the result of this download is gone: the task was deleted, or pieces were found
        bad."""
        stored = self._downloader.store.find(shared.signed.task_id)
        if stored is None:
            return shared.is_begun
        return shared.written is not None and not stored.complete

    async def _host(self, shared: _Shared) -> None:
        outcome: DownloadOutcome | BaseException | None = None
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
            shared.over.set()
            for one in shared.joined:
                one.end(outcome or Interrupted("the download was stopped"))
            self._on_end(shared.signed.task_id)

    async def _download(self, shared: _Shared) -> DownloadOutcome:
        signed, store = shared.signed, self._downloader.store
        stored = store.find(signed.task_id)
        have = stored.have if stored and stored.manifest_name == signed.hash else ()
        session = self._session(signed, have) if shared.swarm is None else nullcontext(shared.swarm)
        async with session as swarm:
            outcome = await self._downloader.download(signed, swarm, shared.wishes)
        if shared.is_unchecked:
            await self._downloader.env.workers.run(
                lambda: store.finish(signed.task_id, manifest_name=signed.hash, check_digest=True)
            )
        return outcome


def _bitmap(pieces: range) -> int:
    return (1 << pieces.stop) - (1 << pieces.start)
