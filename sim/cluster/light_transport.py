"""A fast transport that passes messages directly, without encryption or WebSocket framing.

Everything above `gossipcache.net.connection` runs unmodified, including connection pooling, RPC and
piece channels. Each message travels as one segment of a simulated stream.
"""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

import trio
from cachetools import FIFOCache

from gossipcache.errors import ProtocolError
from gossipcache.net.frames import FrameError, FrameLimits
from gossipcache.net.interface import PieceSink, Throttle
from gossipcache.net.websocket import MAX_CANCELLED_PIECES, WebSocketStream
from gossipcache.system.env import ByteStream
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.metrics import Metrics
from sim.cluster.security import PlainSecurity
from sim.network.fabric import SEGMENT_BYTES
from sim.network.pipe import WeightedSegment
from sim.network.stream import SimStream

ARRIVED_PIECE_BYTES: WeakKeyDictionary[Metrics, int] = WeakKeyDictionary()
"""The piece bytes that have reached each node, including those that it discarded."""
WEIGHTED_SEGMENT_BYTES = 2**20
"""Simulated wire size of one piece fragment when `LinkProfile.piece_weight` is above 1."""


class ControlFrame(bytes):
    """A transport-level frame that is not delivered to the application."""


_PING, _PONG = ControlFrame(b"ping"), ControlFrame(b"pong")


class CloseFrame(ControlFrame):
    """A frame that closes the connection gracefully."""

    code = 0


class PieceFragment(WeightedSegment):
    """A segment that carries part of a piece."""

    request_id = 0
    piece_bytes = 0
    """Total size of the piece."""


@dataclass(slots=True)
class _IncomingPiece:
    """The state of a partially received piece."""

    sink: PieceSink | None
    """None if the request was cancelled before the piece started."""
    received_bytes: int = 0
    unwritten: bytearray = field(default_factory=bytearray)


class MessageStream(WebSocketStream):
    """A `WebSocketStream` replacement that sends each message as one stream segment."""

    received_bytes = 0

    def __init__(
        self,
        stream: ByteStream,
        metrics: Metrics,
        *,
        is_client: bool,
        allow_pieces: bool = False,
        limits: FrameLimits | None = None,
    ) -> None:
        assert isinstance(stream, SimStream)
        self.failure: ProtocolError | None = None
        self.ended = trio.Event()
        self.is_client = is_client
        self.closed: CloseFrame | None = None
        """The peer's close frame, if it closed the connection gracefully."""
        self._metrics = metrics
        self._stream = self._segments = stream
        self._unsent: deque[bytes] = deque()
        """Messages waiting for space in the send window."""
        self._pong = trio.Event()
        self._expected: dict[int, PieceSink] = {}
        self._current_request_id: int | None = None
        self._cancelled = FIFOCache[int, int](MAX_CANCELLED_PIECES)
        self._piece: _IncomingPiece | None = None

    async def open(self, _nursery: trio.Nursery, _opening: trio.CancelScope) -> Any:
        """Return `self`, which also stands in for the WebSocket library's connection object."""
        return self

    async def ping(self, _payload: bytes) -> None:
        """Send a ping and wait for the pong."""
        self._pong = pong = trio.Event()
        await self.send_messages((_PING,), ())
        await pong.wait()

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Deliver raw bytes from a Byzantine node as a single malformed message."""
        await self.send_messages((bytes(data),), ())

    async def send_messages(self, messages: Sequence[bytes], _masks: Sequence[bytes]) -> None:
        """Send `messages` after any that are already queued."""
        self._unsent += messages
        while not self._flush():
            await self._segments.wait_writable()

    def send_nowait(self, messages: Sequence[bytes], _masks: Sequence[bytes]) -> bool:
        """Queue `messages` and return whether all of them were sent without blocking.

        Also returns False if the connection is closed; the next `send_messages` call then raises.
        """
        self._unsent += messages
        try:
            return self._flush()
        except trio.BrokenResourceError, trio.ClosedResourceError:
            return False

    def _flush(self) -> bool:
        """Send as many queued messages as the window allows and return whether none remain."""
        if self.ended.is_set():
            raise trio.ClosedResourceError("the connection is closed")
        while self._unsent and self._segments.send_segment(self._unsent[0]):
            self._unsent.popleft()
        return not self._unsent

    async def receive_message(self) -> bytes:
        """Return the next message, or raise `trio.EndOfChannel` if the connection is closed."""
        while not self.ended.is_set():
            try:
                segment = await self._segments.receive_segment()
            except trio.BrokenResourceError, trio.ClosedResourceError:
                break
            self.received_bytes += len(segment)
            if isinstance(segment, PieceFragment):
                await self._receive_fragment(segment)
            elif segment and not isinstance(segment, ControlFrame):
                return segment
            elif segment is _PING:
                self.send_nowait((_PONG,), ())
            elif segment is _PONG:
                self._pong.set()
            else:
                self.closed = segment if isinstance(segment, CloseFrame) else None
                break
        self.ended.set()
        raise trio.EndOfChannel

    async def deliver_messages(self, handle: Callable[[bytes], None]) -> None:
        """Pass each message to `handle`, until that raises or the connection ends."""
        with suppress(trio.EndOfChannel):
            while True:
                handle(await self.receive_message())

    async def _receive_fragment(self, part: PieceFragment) -> None:
        ARRIVED_PIECE_BYTES[self._metrics] = ARRIVED_PIECE_BYTES.get(self._metrics, 0) + len(part)
        try:
            piece = self._piece or _IncomingPiece(
                self._start_piece(part.request_id, part.piece_bytes)
            )
        except FrameError as error:
            self.failure = ProtocolError(str(error))
            self.ended.set()
            return
        piece.received_bytes += len(part)
        piece.unwritten += part
        is_last, sink = piece.received_bytes == part.piece_bytes, piece.sink
        self._piece = None if is_last else piece
        while sink is not None and self._current_request_id is not None:
            if is_last and not piece.unwritten:
                self._current_request_id = None
                sink.finish()
            elif is_last or len(piece.unwritten) >= sink.chunk_size:
                await self._segments.consume_chunk(sink.write, piece.unwritten[: sink.chunk_size])
                del piece.unwritten[: sink.chunk_size]
            else:
                break

    async def send_piece(
        self,
        request_id: int,
        file: DiskFile,
        offset: int,
        count: int,
        throttle: Throttle | None = None,
    ) -> None:
        """Send a piece as a sequence of fragments."""
        weight = self._segments.piece_weight
        step = SEGMENT_BYTES if weight == 1 else max(1, WEIGHTED_SEGMENT_BYTES // weight)
        for start in range(offset, offset + count, step):
            size = min(step, offset + count - start)
            if throttle is not None:
                await throttle(size)
            part = PieceFragment(self._segments.read_file(file, start, size))
            part.request_id, part.piece_bytes, part.size = request_id, count, size * weight
            await self.send_messages((part,), ())

    async def send_close(self, code: int) -> None:
        """Close the connection gracefully."""
        if not self.ended.is_set():
            close_frame = CloseFrame(b"goodbye")
            close_frame.code = code
            await self.send_messages((close_frame,), ())
            self.ended.set()

    async def aclose(self) -> None:
        """Close the connection without sending a close frame."""
        self.ended.set()
        await self._segments.aclose()


class LightSecurity(PlainSecurity):
    """A `PlainSecurity` variant that uses `MessageStream` for its connections."""

    stream_class: type[WebSocketStream] = MessageStream
