"""A fast path for WebSocket data frames that bypasses trio-websocket.

trio-websocket sees an ordinary `trio.abc.Stream` and handles only the opening handshake, pings and
close frames. We frame messages and pieces ourselves. A piece is a single frame, whose body
bypasses the event loop: a blocking thread sends it from its file, and another passes it to its
`PieceSink`.
"""

import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import zip_longest
from typing import Any, cast

import trio
from cachetools import FIFOCache
from trio_websocket import (
    ConnectionClosed,
    WebSocketConnection,
    wrap_client_stream,
    wrap_server_stream,
)

from gossipcache.errors import ProtocolError
from gossipcache.net.frames import (
    BINARY,
    CLOSE,
    MASK_BYTES,
    MAX_FRAME_HEADER_BYTES,
    FrameError,
    FrameLimits,
    FrameScanner,
    MessageReceived,
    PassthroughData,
    PieceStarted,
    apply_mask,
    encode_piece_prefix,
)
from gossipcache.net.interface import PieceSink, Throttle
from gossipcache.protocol.codec import MAX_MESSAGE_BYTES
from gossipcache.system.compression import MIN_BLOCK_BYTES
from gossipcache.system.concurrency import ThreadStartError, cancel_when_set
from gossipcache.system.env import ByteStream
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.metrics import Metrics
from gossipcache.system.rate_limit import THROTTLED_SLICE_BYTES

WEBSOCKET_PATH = "/gossipcache"
_HOST_HEADER_VALUE = "gossipcache"
RECEIVE_BUFFER_BYTES = 32 * 1024
"""Size of a socket read outside a piece body. This also bounds how much of a piece is copied."""
MESSAGE_QUEUE_SIZE = 8
"""We stop reading from the socket while this many messages are waiting to be consumed."""
MAX_CANCELLED_PIECES = 4096
_DISCARD_CHUNK_BYTES = 2**20
_FIN_BIT = 0x80


class WebSocketStream(trio.abc.Stream):
    """The framing layer of one WebSocket connection. Takes ownership of `stream`.

    Args:
        is_client: Whether this side is the WebSocket client, which masks its frames.
        allow_pieces: Whether to accept incoming pieces. True on the downloading side of a channel.
    """

    def __init__(
        self,
        stream: ByteStream,
        metrics: Metrics,
        *,
        is_client: bool,
        allow_pieces: bool = False,
        limits: FrameLimits | None = None,
    ) -> None:
        self.failure: ProtocolError | None = None
        """The peer's protocol violation, if that is why we closed the connection."""
        self.ended = trio.Event()
        """Set once the underlying stream is closed or broken."""
        self._received_bytes = 0
        self._slice_bytes = MIN_BLOCK_BYTES
        """The size of the next rate-limited slice. A smaller one would not be compressed."""
        self._last_saved_bytes = 0
        """By how much compression has shortened the content that was sent last."""
        self._stream, self._metrics = stream, metrics
        self._is_client = is_client
        self._scanner = FrameScanner(
            allow_pieces=allow_pieces, expect_masked=not is_client, limits=limits or FrameLimits()
        )
        self._incoming, self._messages = trio.open_memory_channel[bytes](MESSAGE_QUEUE_SIZE)
        self._handle_message: Callable[[bytes], None] | None = None
        """The function that takes the place of the queue during `deliver_messages`."""
        self._handler_error: ProtocolError | None = None
        self._send_lock = _SendLock(self)
        self._send_buffer = bytearray()
        """Frames buffered by `send_nowait`, which the next send writes first."""
        self._close_sent = False
        self._expected: dict[int, PieceSink] = {}
        self._cancelled = FIFOCache[int, int](MAX_CANCELLED_PIECES)
        self._current_request_id: int | None = None
        """The piece whose body is arriving, unless it was cancelled."""

    @property
    def received_bytes(self) -> int:
        """Total bytes received, including those of a partial piece."""
        return self._received_bytes + self._stream.progress.size_bytes

    @property
    def is_writing(self) -> bool:
        """See `PieceChannel.is_writing`."""
        return self._stream.progress.is_consuming

    async def open(
        self, nursery: trio.Nursery, handshake_scope: trio.CancelScope
    ) -> WebSocketConnection:
        """Perform the WebSocket handshake and start its background tasks in `nursery`.

        Cancels `handshake_scope` if the stream closes first.
        """
        # trio-websocket hangs if the stream closes during the handshake.
        nursery.start_soon(cancel_when_set, self.ended, handshake_scope)
        websocket = await self._do_handshake(nursery)
        nursery.start_soon(self._close_queue_on_disconnect, websocket)
        return websocket

    async def _do_handshake(self, nursery: trio.Nursery) -> WebSocketConnection:
        limits: dict[str, Any] = {
            "max_message_size": MAX_MESSAGE_BYTES,
            "receive_buffer_size": RECEIVE_BUFFER_BYTES,
        }
        stream = cast(Any, self)
        if self._is_client:
            return await wrap_client_stream(
                nursery, stream, _HOST_HEADER_VALUE, WEBSOCKET_PATH, **limits
            )
        request = await wrap_server_stream(nursery, stream, **limits)
        if request.path != WEBSOCKET_PATH:
            await request.reject(404)
            raise ProtocolError("unexpected WebSocket path")
        return await request.accept()

    async def _close_queue_on_disconnect(self, websocket: WebSocketConnection) -> None:
        """Close the message queue when trio-websocket reports that the connection is closed.

        The library never sees a data frame, so `get_message` only finishes on disconnect.
        """
        try:
            await websocket.get_message()
        except ConnectionClosed:
            pass
        finally:
            self._incoming.close()

    # The stream that trio-websocket uses, and the message API

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send a complete frame or the HTTP head on behalf of trio-websocket."""
        async with self._send_lock:
            # trio-websocket writes one frame per call, so the first byte holds the opcode.
            self._close_sent = data[:1] == bytes((_FIN_BIT | CLOSE,))
            await self._stream.send_all(self._take_send_buffer(data))

    async def receive_message(self) -> bytes:
        """Return the next message, or raise `trio.EndOfChannel` if the connection is closed."""
        return await self._messages.receive()

    async def deliver_messages(self, handle: Callable[[bytes], None]) -> None:
        """Pass each message to `handle`, until that raises `ProtocolError` or the connection ends.

        `handle` runs in the task that reads the socket, which saves a task switch per message.
        """
        while self._messages.statistics().current_buffer_used:
            handle(self._messages.receive_nowait())
        self._handle_message = handle
        try:
            with suppress(trio.EndOfChannel):
                await self._messages.receive()  # Nothing more is queued, so this awaits the end.
        finally:
            self._handle_message = None
        if self._handler_error is not None:
            raise self._handler_error

    async def send_messages(self, messages: Sequence[bytes], masks: Sequence[bytes]) -> None:
        """Send any buffered frames, followed by `messages`, in a single write.

        A client passes a four-byte masking key for each message. A server passes no `masks`.
        """
        async with self._send_lock:
            data = self._take_send_buffer(*_encode_frames(messages, masks))
            unsent = data[self._stream.send_nowait(data) :]
            if unsent:
                await self._stream.send_all(unsent)

    def send_nowait(self, messages: Sequence[bytes], masks: Sequence[bytes]) -> bool:
        """Send messages without blocking. Return False if any data remains buffered."""
        self._send_buffer += b"".join(_encode_frames(messages, masks))
        if not (self._send_lock.is_locked or self.is_closing):
            try:
                del self._send_buffer[: self._stream.send_nowait(self._send_buffer)]
            except trio.BrokenResourceError, trio.ClosedResourceError:
                return False
        return not self._send_buffer

    def _take_send_buffer(self, *data: bytes | bytearray | memoryview) -> bytes:
        """Drain the send buffer and return it followed by `data`.

        The buffer must go first because it may hold the rest of a partially sent frame.
        """
        joined = b"".join((self._send_buffer, *data))
        self._send_buffer.clear()
        return joined

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return the next bytes for trio-websocket, handling data frames along the way."""
        try:
            return await self._receive_until_passthrough_data()
        except FrameError as error:
            await self._close_with_error(error)
            raise trio.BrokenResourceError(str(error)) from error
        except trio.BrokenResourceError, trio.ClosedResourceError:
            self.ended.set()
            raise

    async def aclose(self) -> None:
        """Close the underlying stream without sending a close frame."""
        self.ended.set()
        await self._stream.aclose()

    @property
    def is_closing(self) -> bool:
        """Whether we have sent a close frame or the stream is closed."""
        return self._close_sent or self.ended.is_set()

    async def abort(self) -> None:
        """Close the underlying stream immediately, without blocking."""
        self.ended.set()
        await trio.aclose_forcefully(self._stream)

    # Incoming pieces

    def expect_piece(self, request_id: int, sink: PieceSink) -> None:
        """Register the destination of a piece; see `PieceChannel.expect_piece`."""
        if request_id in self._expected:
            raise ValueError(f"piece request {request_id} is already registered")
        self._expected[request_id] = sink

    def cancel_piece(self, request_id: int) -> None:
        """Discard an expected piece; see `PieceChannel.cancel_piece`."""
        sink = self._expected.pop(request_id, None)
        if sink is not None:
            self._cancelled[request_id] = sink.size
        elif self._current_request_id == request_id:
            self._current_request_id = None

    def cancel_all_pieces(self) -> None:
        for request_id in list(self._expected):
            self.cancel_piece(request_id)
        self._current_request_id = None

    # Outgoing pieces

    async def send_piece(
        self,
        request_id: int,
        file: DiskFile,
        offset: int,
        count: int,
        throttle: Throttle | None = None,
    ) -> None:
        """Send `count` bytes of `file` as one unmasked frame. Only the server side may call this.

        See `PieceChannel.send_piece`. If the file cannot be read, aborts the connection and raises
        `OSError`.
        """
        prefix = encode_piece_prefix(request_id, count)
        header = encode_frame_header(len(prefix) + count)
        first_slice_bytes = count
        self._stream.rate_limit = None
        if throttle is not None:
            first_slice_bytes = min(self._slice_bytes, count)
            # Wait before sending the header, because the peer times out partial messages.
            await self._wait_for_limit(throttle, first_slice_bytes)
        async with self._send_lock:
            await self._send_content(
                file, offset, first_slice_bytes, self._take_send_buffer(header, prefix)
            )
            if throttle is not None:
                await self._send_throttled_slices(
                    file, offset + first_slice_bytes, offset + count, throttle
                )

    async def _send_throttled_slices(
        self, file: DiskFile, offset: int, end: int, throttle: Throttle
    ) -> None:
        while size := min(self._slice_bytes, end - offset):
            await self._wait_for_limit(throttle, size)
            await self._send_content(file, offset, size)
            offset += size

    async def _wait_for_limit(self, throttle: Throttle, size: int) -> None:
        # The limit counts bytes on the wire. Those of this slice are not known yet, so we pay for
        # it in full, and deduct what the previous one has saved.
        rate = self._stream.rate_limit = await throttle(max(0, size - self._last_saved_bytes))
        # A slice is at most a second's worth, or the peer would take the pauses for silence.
        slice_bytes = min(THROTTLED_SLICE_BYTES, rate or THROTTLED_SLICE_BYTES)
        self._slice_bytes = max(MIN_BLOCK_BYTES, slice_bytes)

    async def _send_content(
        self, file: DiskFile, offset: int, count: int, head: bytes = b""
    ) -> None:
        saved_before = self._stream.saved_bytes
        await self._stream.send_file(file, offset, count, head)
        self._last_saved_bytes = self._stream.saved_bytes - saved_before
        self._metrics.wire_sent_bytes.inc(count - self._last_saved_bytes)

    async def send_close(self, code: int) -> None:
        """Send a close frame with status `code` (RFC 6455, section 7.4), at most once."""
        if not self.is_closing:
            async with self._send_lock:
                self._close_sent = True
                mask = bytes(MASK_BYTES) if self._is_client else b""
                head = bytes((_FIN_BIT | CLOSE, (0x80 if self._is_client else 0) | 2))
                frame = self._take_send_buffer(head, mask, code.to_bytes(2, "big"))
                await self._stream.send_all(frame)

    # Receive path

    async def _receive_until_passthrough_data(self) -> bytes:
        while True:
            event = self._scanner.next_event(trio.current_time())
            if isinstance(event, MessageReceived):
                await self._deliver_message(event.data)
                continue
            if isinstance(event, PassthroughData):
                await self._apply_rate_limit(len(event.data))
                return event.data
            if isinstance(event, PieceStarted):
                await self._receive_piece(event)
                continue
            data = await self._read_with_deadline()
            if not data:
                self.ended.set()
                return b""
            self._scanner.feed(data)

    async def _read_with_deadline(self) -> bytes | bytearray:
        deadline = self._scanner.message_deadline()
        if deadline is None:
            return await self._read_chunk()
        with trio.move_on_at(deadline):
            return await self._read_chunk()
        self._scanner.check_message_deadline(trio.current_time())
        raise AssertionError("check_message_deadline should have raised")

    async def _read_chunk(self) -> bytes | bytearray:
        # Leave space for a partial header that the scanner may already have buffered.
        data = await self._stream.receive_some(RECEIVE_BUFFER_BYTES - MAX_FRAME_HEADER_BYTES)
        self._received_bytes += len(data)
        return data

    async def _deliver_message(self, message: bytes) -> None:
        await self._apply_rate_limit(len(message))
        if self._handle_message is None:
            await self._enqueue_message(message)
            return
        try:
            self._handle_message(message)
        except ProtocolError as error:
            self._handler_error = error
            self._incoming.close()
            await trio.sleep_forever()  # The caller of `deliver_messages` closes the connection.
        if self._scanner.has_buffered_data:
            # A burst must not starve other tasks, such as those that serve its first requests.
            await trio.lowlevel.checkpoint()

    async def _enqueue_message(self, message: bytes) -> None:
        try:
            self._incoming.send_nowait(message)
        except trio.WouldBlock:
            await self._incoming.send(message)

    async def _apply_rate_limit(self, byte_count: int) -> None:
        delay_s = self._scanner.charge_rate_limits(byte_count, trio.current_time())
        if delay_s > 0:
            await trio.sleep(delay_s)

    async def _receive_piece(self, piece: PieceStarted) -> None:
        """Pass a piece to its sink, discarding the rest of it if it is cancelled midway."""
        sink = self._start_piece(piece.request_id, piece.size)

        def consume(chunk: memoryview) -> None:
            if sink is not None and self._current_request_id is not None:
                sink.write(chunk)

        chunk_size = _DISCARD_CHUNK_BYTES if sink is None else sink.chunk_size
        saved_before = self._stream.saved_bytes
        try:
            await self._stream.receive_chunks(piece.size, chunk_size, consume, piece.head)
        except ThreadStartError as error:
            if sink is not None:  # Otherwise the peer would be blamed for the lost connection.
                sink.error = error
                sink.finish()
            raise
        saved_bytes = self._stream.saved_bytes - saved_before
        self._metrics.wire_received_bytes.inc(piece.size - saved_bytes)
        if sink is not None and self._current_request_id is not None:
            self._current_request_id = None
            sink.saved_bytes = saved_bytes
            sink.finish()

    def _start_piece(self, request_id: int, size: int) -> PieceSink | None:
        """Make a piece the current one and return its sink, or return None if it was cancelled."""
        if self._cancelled.get(request_id) == size:
            del self._cancelled[request_id]
            return None
        sink = self._expected.pop(request_id, None)
        if sink is None:
            raise FrameError("piece", f"unsolicited piece: request ID {request_id}")
        if sink.size != size:
            raise FrameError("piece", f"invalid piece size: expected {sink.size} bytes, got {size}")
        self._current_request_id = request_id
        return sink

    async def _close_with_error(self, error: FrameError) -> None:
        self._metrics.connections_rejected.labels(error.reason).inc()
        self.failure = ProtocolError(str(error))
        await self.aclose()


class _SendLock:
    """A lock that keeps frames from interleaving, and aborts the connection if a send fails.

    Acquiring it raises `trio.ClosedResourceError` if the connection is closing.
    """

    def __init__(self, stream: WebSocketStream) -> None:
        self._stream = weakref.proxy(stream)  # avoid a cycle, so closed streams are freed promptly
        self._lock = trio.StrictFIFOLock()

    @property
    def is_locked(self) -> bool:
        return self._lock.locked()

    async def __aenter__(self) -> None:
        try:
            self._lock.acquire_nowait()  # avoid a checkpoint per frame when uncontended
        except trio.WouldBlock:
            await self._lock.acquire()
        if self._stream.is_closing:
            self._lock.release()
            raise trio.ClosedResourceError("connection is closed")

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        try:
            if error is not None:
                # A partial frame may have been sent, so the stream is no longer usable.
                await self._stream.abort()
        finally:
            self._lock.release()


def _encode_frames(messages: Sequence[bytes], masks: Sequence[bytes]) -> list[bytes]:
    return [encode_frame(*pair) for pair in zip_longest(messages, masks, fillvalue=b"")]


def encode_frame_header(payload_size: int) -> bytes:
    """Return the header of a final, unmasked binary frame (RFC 6455, section 5.2)."""
    first = _FIN_BIT | BINARY
    if payload_size < 126:
        return bytes((first, payload_size))
    if payload_size < 2**16:
        return bytes((first, 126)) + payload_size.to_bytes(2, "big")
    return bytes((first, 127)) + payload_size.to_bytes(8, "big")


def encode_frame(message: bytes, mask: bytes = b"") -> bytes:
    """Encode `message` as a final binary frame, masked if `mask` is given."""
    header = encode_frame_header(len(message))
    if not mask:
        return header + message
    return bytes((header[0], header[1] | 0x80)) + header[2:] + mask + apply_mask(message, mask)
