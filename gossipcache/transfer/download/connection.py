"""The client side of the piece protocol: the channels from one download to one parent."""

from collections.abc import Callable
from dataclasses import dataclass, field

import trio

from gossipcache.errors import IntegrityError, NodeUnreachable, ProtocolError, TimedOut
from gossipcache.model.ids import NodeId
from gossipcache.net.interface import PieceChannel, PieceSink, RpcTransport
from gossipcache.protocol.bitmap import decode_have, full_bitmap, make_have_messages
from gossipcache.protocol.blob import BlobInfo
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.transfer import (
    MAX_PAGES_PER_REQUEST,
    BlobRefused,
    DigestPageRequest,
    DigestPageResponse,
    Have,
    OpenBlobRequest,
    OpenBlobResponse,
    PieceCancel,
    PieceQueued,
    PieceRefused,
    PieceRequest,
    Want,
)
from gossipcache.system.concurrency import leaf_exceptions
from gossipcache.transfer.download.events import (
    ChannelOpened,
    Event,
    FetchPiece,
    ParentHasPieces,
    ParentLost,
    ParentRefused,
    RequestQueued,
    RequestRejected,
    SuperSeedingAnnounced,
)
from gossipcache.transfer.download.progress import FaultCause
from gossipcache.transfer.merkle import DigestTree, DigestTreeBuilder

EventCallback = Callable[[Event], None]

MIN_LATENCY_BOUND_MAJORITY = 4
"""By how many the samples without a queue must outnumber the others.

Even a full link has no queue during slow start, or just after a loss.
"""


class SharedDigestTree:
    """The digest tree of a download, assembled from the pages that its parents send."""

    def __init__(self, blob: BlobInfo) -> None:
        self._builder = DigestTreeBuilder(blob.root, blob.leaf_count)
        self._tree = self._builder.tree
        self.completed = trio.Event()
        """Set once `tree` is available."""
        if self._tree is not None:
            self.completed.set()

    @property
    def tree(self) -> DigestTree:
        """The digest tree. Wait for `completed` before reading it."""
        assert self._tree is not None
        return self._tree

    def set_tree(self, tree: DigestTree) -> None:
        """Store the complete tree and stop requesting pages."""
        self._tree = tree
        self.completed.set()

    def next_page_range(self, parent_index: int) -> tuple[int, int, int] | None:
        """Return the next page range as (level, first, count), or None if no pages are missing.

        The starting point depends on `parent_index`, which spreads the pages over the parents.
        """
        missing = self._builder.missing_pages()
        if self._tree is not None or not missing:
            return None
        start = parent_index * MAX_PAGES_PER_REQUEST % len(missing)
        level, first = missing[start]
        count = 1
        for other in missing[start + 1 : start + MAX_PAGES_PER_REQUEST]:
            if other != (level, first + count):
                break
            count += 1
        return level, first, count

    def add_page(self, page: DigestPageResponse) -> None:
        """Verify and store a page. Raises `IntegrityError` on a digest mismatch."""
        self._builder.add_page(page.level, page.index, page.data)
        if self._builder.tree is not None:
            self.set_tree(self._builder.tree)


class _BufferedChannel:
    """A piece channel that synchronous code can write to without blocking."""

    def __init__(self, channel: PieceChannel) -> None:
        self.channel = channel
        self._flush_needed = trio.Event()
        self._pending_have = 0
        """Bitmap of the pieces to include in the next `Have` message."""
        self._pending_want = 0
        self._seen_bytes = channel.received_bytes

    async def receive(self) -> Message:
        """Return the next control message, and keep it from counting as data."""
        message = await self.channel.receive()
        self._seen_bytes = self.channel.received_bytes
        return message

    def acknowledge_data(self) -> int:
        """Return how many bytes have arrived since the last call or control message.

        If there are any, an empty `Have` tells the parent that we are reading.
        """
        before, self._seen_bytes = self._seen_bytes, self.channel.received_bytes
        if self._seen_bytes > before:
            self.send_or_queue(Have(first=0, bits=bytes(1)))
        return self._seen_bytes - before

    def send_or_queue(self, message: Message) -> None:
        """Send a message immediately if possible, or else queue it.

        The queue stays short, because each request produces at most two messages, and
        acknowledgements follow only our timers.
        """
        if not self.channel.send_nowait(message):
            self._flush_needed.set()

    def queue_have(self, pieces: int) -> None:
        """Queue a `Have` message, so that the parent stops suggesting `pieces`."""
        self._pending_have |= pieces
        self._flush_needed.set()

    def queue_want(self, pieces: int) -> None:
        if not pieces:  # `flush_loop` skips empty slices.
            self.send_or_queue(Want(first=0, bits=bytes(1)))
        self._pending_want |= pieces
        self._flush_needed.set()

    async def flush_loop(self, piece_count: int) -> None:
        """Send queued messages until cancelled."""
        while True:
            await self._flush_needed.wait()
            self._flush_needed = trio.Event()
            have, self._pending_have = self._pending_have, 0
            want, self._pending_want = self._pending_want, 0
            for message in make_have_messages(want, piece_count):
                await self.channel.send(Want(first=message.first, bits=message.bits))
            for message in make_have_messages(have, piece_count):
                await self.channel.send(message)
            await self.channel.flush()


class _BlobRefusedError(Exception):
    def __init__(self, refusal: BlobRefused) -> None:
        super().__init__(refusal.code)
        self.refusal = refusal


@dataclass(eq=False)
class ParentConnection:
    """The piece channels that one download has open to one parent.

    Events are delivered through `emit`. Unless `close` is called, the last event is `ParentLost` or
    `ParentRefused`.
    """

    transport: RpcTransport
    node: NodeId
    blob: BlobInfo
    digest_tree: SharedDigestTree
    emit: EventCallback
    _nursery: trio.Nursery = field(init=False, repr=False)
    """Set before the first event."""

    def __post_init__(self) -> None:
        self._channels: dict[int, _BufferedChannel] = {}
        self.dialled_at = trio.current_time()
        self.channel_count = 1
        """Includes the channels that are being opened, and those that could not be."""
        self._latency_bound_majority = 0
        self._scope = trio.CancelScope()

    @property
    def is_dialling_slow_node(self) -> bool:
        """Whether silence is expected, because a dial takes four slow round trips.

        Each of them has a timeout of its own.
        """
        return not self._channels and self.transport.round_trips.is_slow(self.node)

    @property
    def is_writing(self) -> bool:
        """Whether a channel is blocked on a disk write."""
        return any(slot.channel.is_writing for slot in self._channels.values())

    def acknowledge_data(self) -> int:
        """Acknowledge the data on all channels since the previous call, and return its size."""
        return sum(slot.acknowledge_data() for slot in self._channels.values())

    def poll_latency_bound(self) -> bool:
        """Return whether more channels would help. Call this once for each response."""
        self._latency_bound_majority += 1 if self._channels[0].channel.is_latency_bound() else -1
        return self._latency_bound_majority >= MIN_LATENCY_BOUND_MAJORITY

    def open_channels(self, total: int, parent_index: int = 0) -> None:
        """Open further channels in the background, until there are `total`."""
        while self.channel_count < total:
            self._nursery.start_soon(self._run_channel, self.channel_count, parent_index)
            self.channel_count += 1

    async def run(self, connections: int, parent_index: int) -> None:
        """Open `connections` channels and run them until one fails or `close` is called."""
        final_event: Event = ParentLost(self.node)
        with self._scope:
            try:
                await self._run_channels(connections, parent_index)
            # If several channels fail together, the last matching clause wins.
            except* NodeUnreachable:
                cause: FaultCause = "broken" if self._channels else "unreachable"
                final_event = ParentLost(self.node, cause=cause)
            except* TimedOut:
                final_event = ParentLost(self.node, cause="silent")
            except* trio.EndOfChannel:
                final_event = ParentLost(self.node, graceful=True)
            except* _BlobRefusedError as refused:
                error = leaf_exceptions(refused)[0]
                assert isinstance(error, _BlobRefusedError)
                final_event = ParentRefused(self.node, error.refusal.code)
            except* ProtocolError, IntegrityError:
                final_event = ParentLost(self.node, cause="hostile")
            if not self._scope.cancel_called:
                self.emit(final_event)

    def close(self) -> None:
        """Stop `run` without emitting a final event."""
        self._scope.cancel()

    def request_pieces(self, fetch: FetchPiece, sink: PieceSink) -> None:
        """Send a request, and pass the response to `sink` as it arrives."""
        buffered, request_id = self._channels[fetch.slot], fetch.request_id
        buffered.channel.expect_piece(request_id, sink)
        buffered.send_or_queue(
            PieceRequest(request_id=request_id, index=fetch.index, count=fetch.count)
        )

    def cancel_request(self, slot: int, request_id: int) -> None:
        """Cancel a request, and discard whatever is still to arrive of its piece."""
        buffered = self._channels[slot]
        buffered.channel.cancel_piece(request_id)
        buffered.send_or_queue(PieceCancel(request_id=request_id))

    def send_have(self, pieces: int) -> None:
        """Tell the parent not to suggest the pieces in the bitmap `pieces`."""
        self._channels[0].queue_have(pieces)

    def send_want(self, pieces: int) -> None:
        self._channels[0].queue_want(pieces)

    async def _run_channels(self, connections: int, parent_index: int) -> None:
        async with trio.open_nursery() as self._nursery:
            await self._nursery.start(self._run_channel, 0, parent_index)
            self.open_channels(connections, parent_index)

    async def _run_channel(
        self,
        slot: int,
        parent_index: int,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        try:
            channel = await self.transport.open_channel(self.node)
        except NodeUnreachable, TimedOut:
            if slot == 0:
                raise
            return  # Additional connections are optional.
        self._channels[slot] = _BufferedChannel(channel)
        try:
            try:
                opened, rtt_s = await self._open_blob(channel, parent_index, follow=slot == 0)
            except _BlobRefusedError:
                if slot == 0:
                    raise
                return  # A busy parent accepts only one channel per child.
            self.emit(ChannelOpened(self.node, slot, rtt_s))
            if opened.super_seeding:
                self.emit(SuperSeedingAnnounced(self.node))
            elif opened.complete:
                self.emit(ParentHasPieces(self.node, full_bitmap(self.blob.piece_count)))
            task_status.started()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._channels[slot].flush_loop, self.blob.piece_count)
                while True:
                    self._handle_message(await self._channels[slot].receive())
        finally:
            await channel.aclose()

    async def _open_blob(
        self, channel: PieceChannel, parent_index: int, *, follow: bool
    ) -> tuple[OpenBlobResponse, float]:
        """Open the blob on `channel` and fetch any missing pages of the digest tree.

        The first page request is pipelined to save a round trip. Returns the parent's response and
        the round-trip time in seconds.
        """
        sent_at = trio.current_time()
        await channel.send(OpenBlobRequest(blob_id=self.blob.blob_id, follow=follow))
        request = await self._request_pages(channel, parent_index)
        match await channel.receive():
            case OpenBlobResponse() as opened:
                rtt_s = trio.current_time() - sent_at
            case BlobRefused() as refusal:
                raise _BlobRefusedError(refusal)
            case other:
                raise ProtocolError(f"expected OpenBlobResponse, got {type(other).__name__}")
        while request is not None:
            for index in range(request.first, request.first + request.count):
                page = await self._receive_page(channel)
                if (page.level, page.index) != (request.level, index):
                    raise ProtocolError("received an unrequested digest tree page")
                self.digest_tree.add_page(page)
            request = await self._request_pages(channel, parent_index)
        return opened, rtt_s

    async def _request_pages(
        self, channel: PieceChannel, parent_index: int
    ) -> DigestPageRequest | None:
        """Request the next pages of the digest tree. Return None if the tree is complete."""
        page_range = self.digest_tree.next_page_range(parent_index)
        if page_range is None:
            return None
        level, first, count = page_range
        request = DigestPageRequest(level=level, first=first, count=count)
        await channel.send(request)
        return request

    async def _receive_page(self, channel: PieceChannel) -> DigestPageResponse:
        while True:
            message = await channel.receive()
            if isinstance(message, DigestPageResponse):
                return message
            self._handle_message(message)

    def _handle_message(self, message: Message) -> None:
        match message:
            case PieceRefused(request_id=request_id):
                self.emit(RequestRejected(self.node, request_id))
            case PieceQueued(request_id=request_id, is_over=is_over):
                self.emit(RequestQueued(self.node, request_id, is_over))
            case Have() as have:
                self.emit(ParentHasPieces(self.node, decode_have(have, self.blob.piece_count)))
            case BlobRefused() as refusal:
                raise _BlobRefusedError(refusal)
            case _:
                raise ProtocolError(f"unexpected message from parent: {type(message).__name__}")
