"""The child's side of the piece channels to one parent."""

from __future__ import annotations

from collections.abc import Callable

import trio

from gossipcache.errors import IntegrityError, NodeUnreachable, ProtocolError, TimedOut
from gossipcache.model.ids import NodeId
from gossipcache.net.interface import PieceChannel, RpcTransport
from gossipcache.protocol.bitmap import decode_have, full_bitmap, make_have_messages
from gossipcache.protocol.codec import Message
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.transfer import (
    MAX_PAGES_PER_REQUEST,
    DigestPageRequest,
    DigestPageResponse,
    Have,
    OpenTaskRequest,
    OpenTaskResponse,
    PieceCancel,
    PieceQueued,
    PieceRefused,
    PieceRequest,
    TaskRefused,
)
from gossipcache.transfer.download.events import (
    Event,
    ParentHas,
    ParentLost,
    ParentRefused,
    ParentSuperSeeds,
    PieceQueuedBy,
    PieceReceived,
    PieceRefusedBy,
    SlotOpened,
)
from gossipcache.transfer.download.progress import Cause
from gossipcache.transfer.merkle import DigestTree, TreeAssembly

Emit = Callable[[Event], None]


class TreePages:
    """The digest tree of one download, built from pages of any parents."""

    def __init__(self, signed: SignedManifest) -> None:
        self._assembly = TreeAssembly(signed.manifest.root, signed.manifest.piece_count)
        self._tree = self._assembly.tree
        self.complete = trio.Event()
        """Set when `tree` can be used."""
        if self._tree is not None:
            self.complete.set()

    @property
    def tree(self) -> DigestTree:
        """The whole tree."""
        assert self._tree is not None
        return self._tree

    def take(self, tree: DigestTree) -> None:
        """The tree is known, so no more pages are needed."""
        self._tree = tree
        self.complete.set()

    def wanted(self, turn: int) -> tuple[int, int, int] | None:
        """The next pages (level, first, count) to ask a parent for. None if there are none.

        Parents with different `turn` begin at different places and so share the work.
        """
        wanted = self._assembly.wanted()
        if self._tree is not None or not wanted:
            return None
        start = turn * MAX_PAGES_PER_REQUEST % len(wanted)
        level, first = wanted[start]
        count = 1
        for other in wanted[start + 1 : start + MAX_PAGES_PER_REQUEST]:
            if other != (level, first + count):
                break
            count += 1
        return level, first, count

    def add(self, page: DigestPageResponse) -> None:
        """Adds a page. Raises `IntegrityError` if it does not belong to the tree."""
        self._assembly.add(page.level, page.index, page.data)
        if self._assembly.tree is not None:
            self.take(self._assembly.tree)


class _Slot:
    """One channel, with the messages that wait to be sent."""

    def __init__(self, channel: PieceChannel) -> None:
        self.channel = channel
        self._unsent = trio.Event()
        self._have = 0
        """Pieces (bitmap) that the parent need not offer, not sent yet."""

    def post(self, message: Message) -> None:
        """Sends a message now or soon. There are at most two for each request, so the queue is
        limited."""
        if not self.channel.send_nowait(message):
            self._unsent.set()

    def send_have(self, pieces: int) -> None:
        """Tells the parent soon, with the next messages, that it need not offer these pieces."""
        self._have |= pieces
        self._unsent.set()

    async def keep_flushing(self, total: int) -> None:
        """Sends the waiting messages, for a task with `total` pieces."""
        while True:
            await self._unsent.wait()
            self._unsent = trio.Event()
            have, self._have = self._have, 0
            for message in make_have_messages(have, total):
                await self.channel.send(message)
            await self.channel.flush()


class _RefusedError(Exception):
    def __init__(self, refusal: TaskRefused) -> None:
        super().__init__(refusal.code)
        self.refusal = refusal


class ParentConnection:
    """The channels to one parent for one download. Reports events by `emit`. The last one is
    `ParentLost` or `ParentRefused`, unless `close` was called."""

    def __init__(
        self,
        links: RpcTransport,
        node: NodeId,
        signed: SignedManifest,
        pages: TreePages,
        emit: Emit,
    ) -> None:
        self._links = links
        self._node = node
        self._signed = signed
        self._pages = pages
        self._emit = emit
        self._slots: dict[int, _Slot] = {}
        self._seen_bytes = 0
        self._scope = trio.CancelScope()

    def take_progress(self) -> int:
        """The bytes that have come in since the last call, on all channels."""
        before = self._seen_bytes
        self._seen_bytes = sum(slot.channel.received_bytes for slot in self._slots.values())
        return self._seen_bytes - before

    async def run(self, connections: int, turn: int) -> None:
        """Opens `connections` channels, and runs them until they break or `close` is called."""
        ending: Event = ParentLost(self._node)
        with self._scope:
            try:
                await self._run(connections, turn)
            # Several channels can end at once. The last of these causes counts.
            except* NodeUnreachable:
                cause: Cause = "broken" if self._slots else "unreachable"
                ending = ParentLost(self._node, cause=cause)
            except* TimedOut:
                ending = ParentLost(self._node, cause="silent")
            except* trio.EndOfChannel:
                ending = ParentLost(self._node, in_order=True)
            except* _RefusedError as refused:
                ending = ParentRefused(self._node, _refusal(refused).code)
            except* (ProtocolError, IntegrityError):
                ending = ParentLost(self._node, hostile=True)
            if not self._scope.cancel_called:
                self._emit(ending)

    def close(self) -> None:
        """Ends `run` without another event."""
        self._scope.cancel()

    def fetch(self, slot: int, request_id: int, index: int, buffer: memoryview) -> None:
        """Asks for piece `index`, to be received into `buffer`."""
        opened = self._slots[slot]
        received = PieceReceived(request_id)
        opened.channel.expect_piece(request_id, buffer, lambda: self._emit(received))
        opened.post(PieceRequest(request_id=request_id, index=index))

    def cancel(self, slot: int, request_id: int) -> None:
        """Cancels a request. The buffer can still be written to for a moment."""
        opened = self._slots[slot]
        opened.channel.cancel_piece(request_id)
        opened.post(PieceCancel(request_id=request_id))

    def send_have(self, pieces: int) -> None:
        """Tells the parent not to offer these pieces (bitmap)."""
        self._slots[0].send_have(pieces)

    async def _run(self, connections: int, turn: int) -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(self._serve_slot, 0, turn)
            for slot in range(1, connections):
                nursery.start_soon(self._serve_slot, slot, turn)

    async def _serve_slot(
        self, slot: int, turn: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        try:
            channel = await self._links.open_channel(self._node)
        except (NodeUnreachable, TimedOut):
            if slot == 0:
                raise
            return  # The first connection does the work alone.
        self._slots[slot] = _Slot(channel)
        try:
            try:
                opened, rtt_s = await self._open(channel, turn, follow=slot == 0)
            except _RefusedError:
                if slot == 0:
                    raise
                return  # The parent has many children, and gives each of them one channel.
            self._emit(SlotOpened(self._node, slot, rtt_s))
            if opened.super_seeding:
                self._emit(ParentSuperSeeds(self._node))
            elif opened.complete:
                self._emit(ParentHas(self._node, full_bitmap(self._piece_count)))
            task_status.started()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._slots[slot].keep_flushing, self._piece_count)
                while True:
                    self._take(await channel.receive())
        finally:
            await channel.aclose()

    async def _open(
        self, channel: PieceChannel, turn: int, *, follow: bool
    ) -> tuple[OpenTaskResponse, float]:
        """Opens the task, and gets the pages of the digest tree that are still missing. The first
        pages are asked for at once, since each answer of a distant parent takes long. Returns the
        time of a round trip too (seconds)."""
        asked_at = trio.current_time()
        name = self._signed.hash
        await channel.send(
            OpenTaskRequest(task_id=self._signed.task_id, manifest_name=name, follow=follow)
        )
        asked = await self._ask_pages(channel, turn)
        match await channel.receive():
            case OpenTaskResponse() as opened:
                rtt_s = trio.current_time() - asked_at
            case TaskRefused() as refusal:
                raise _RefusedError(refusal)
            case other:
                raise ProtocolError(f"{type(other).__name__} as the answer to OpenTask")
        while asked is not None:
            for index in range(asked.first, asked.first + asked.count):
                page = await self._receive_page(channel)
                if (page.level, page.index) != (asked.level, index):
                    raise ProtocolError("a page that was not asked for")
                self._pages.add(page)
            asked = await self._ask_pages(channel, turn)
        return opened, rtt_s

    async def _ask_pages(self, channel: PieceChannel, turn: int) -> DigestPageRequest | None:
        """Asks for the next pages of the digest tree. None: no more are needed."""
        wanted = self._pages.wanted(turn)
        if wanted is None:
            return None
        level, first, count = wanted
        asked = DigestPageRequest(level=level, first=first, count=count)
        await channel.send(asked)
        return asked

    async def _receive_page(self, channel: PieceChannel) -> DigestPageResponse:
        while True:
            message = await channel.receive()
            if isinstance(message, DigestPageResponse):
                return message
            self._take(message)

    def _take(self, message: Message) -> None:
        match message:
            case PieceRefused(request_id=request_id):
                self._emit(PieceRefusedBy(self._node, request_id))
            case PieceQueued(request_id=request_id, is_over=is_over):
                self._emit(PieceQueuedBy(self._node, request_id, is_over))
            case Have() as have:
                self._emit(ParentHas(self._node, decode_have(have, self._piece_count)))
            case TaskRefused() as refusal:
                raise _RefusedError(refusal)
            case _:
                raise ProtocolError(f"{type(message).__name__} has no place here")

    @property
    def _piece_count(self) -> int:
        return self._signed.manifest.piece_count


def _refusal(group: BaseExceptionGroup[_RefusedError]) -> TaskRefused:
    error: BaseException = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error.refusal if isinstance(error, _RefusedError) else TaskRefused(code="not_found")
