"""Connections that hand messages over, in the place of encryption and websockets.

All of the product above `gossipcache.net.connection` runs as it is: the pool of connections,
requests and answers, piece channels. A message is one segment of the simulated stream.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import trio

from gossipcache.errors import ProtocolError
from gossipcache.net.frames import FrameError, FrameLimits
from gossipcache.net.interface import PieceCallback, Throttle
from gossipcache.net.websocket import WebSocketStream
from gossipcache.system.env import ByteStream
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.metrics import Metrics
from sim.cluster.security import PlainSecurity
from sim.network.pipe import SEGMENT_BYTES, WeightedSegment
from sim.network.stream import SimStream

WEIGHTED_SEGMENT_BYTES = 2**20
"""Of a piece whose bytes stand for more: the size on the wire of what is sent at once."""


class ControlFrame(bytes):
    """What the two ends say to each other, and nobody above them hears."""


_PING, _PONG = ControlFrame(b"ping"), ControlFrame(b"pong")


class CloseFrame(ControlFrame):
    """Ends a connection in order."""

    code = 0


class PieceFragment(WeightedSegment):
    """Bytes of a piece."""

    request_id = 0
    piece_bytes = 0
    """The size of the whole piece."""


@dataclass(slots=True)
class _IncomingPiece:
    """The piece that is being received."""

    request_id: int
    destination: tuple[memoryview, PieceCallback] | None
    """None: nobody waits for it any more."""
    received_bytes: int = 0


class MessageStream(WebSocketStream):
    """Carries messages and pieces over a simulated stream, without frames."""

    received_bytes = 0

    def __init__(
        self,
        stream: ByteStream,
        metrics: Metrics,
        *,
        dialled: bool,
        pieces: bool = False,
        limits: FrameLimits | None = None,
    ) -> None:
        assert isinstance(stream, SimStream)
        self.failure: ProtocolError | None = None
        self.ended = trio.Event()
        self.is_client = dialled
        self.closed: CloseFrame | None = None
        """How the other side ended the connection, if in order."""
        self._metrics = metrics
        self._segments = stream
        self._unsent: deque[bytes] = deque()
        """What waits for room in the window."""
        self._pong = trio.Event()
        self._expected: dict[int, tuple[memoryview, PieceCallback]] = {}
        self._cancelled: OrderedDict[int, int] = OrderedDict()
        self._piece: _IncomingPiece | None = None

    async def open(self, _nursery: trio.Nursery, _opening: trio.CancelScope) -> Any:
        """Gives this object, which also does the work of the websocket library."""
        return self

    async def ping(self, _payload: bytes) -> None:
        """Returns when the other side has answered."""
        self._pong = pong = trio.Event()
        await self.send_messages((_PING,), ())
        await pong.wait()

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Sends the bytes of a liar, which are no frame here. They arrive as a message that means
        nothing."""
        await self.send_messages((bytes(data),), ())

    async def send_messages(self, messages: Sequence[bytes], _masks: Sequence[bytes]) -> None:
        """Sends messages, after those posted."""
        self._unsent += messages
        while not self._flush():
            await self._segments.wait_writable()

    def send_nowait(self, messages: Sequence[bytes], _masks: Sequence[bytes]) -> bool:
        """Sends messages without waiting; False if some of them wait for room, or if the connection
        has ended. The next `send_messages` then raises."""
        self._unsent += messages
        try:
            return self._flush()
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return False

    def _flush(self) -> bool:
        """Sends what there is room for; whether that was all."""
        if self.ended.is_set():
            raise trio.ClosedResourceError("the connection is closed")
        while self._unsent and self._segments.send_segment(self._unsent[0]):
            self._unsent.popleft()
        return not self._unsent

    async def receive_message(self) -> bytes:
        """The next message. Raises `trio.EndOfChannel` when the connection has ended."""
        while not self.ended.is_set():
            try:
                segment = await self._segments.receive_segment()
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                break
            self.received_bytes += len(segment)
            if isinstance(segment, PieceFragment):
                self._receive_fragment(segment)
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

    def _receive_fragment(self, part: PieceFragment) -> None:
        self._metrics.count("piece_arrived_bytes", len(part))
        try:
            piece = self._piece or _IncomingPiece(
                part.request_id, self._pop_expected(part.request_id, part.piece_bytes)
            )
        except FrameError as error:
            self.failure = ProtocolError(str(error))
            self.ended.set()
            return
        start, piece.received_bytes = piece.received_bytes, piece.received_bytes + len(part)
        if piece.destination is not None:
            piece.destination[0][start : piece.received_bytes] = part
        self._piece = None if piece.received_bytes == part.piece_bytes else piece
        if self._piece is None and piece.destination is not None:
            piece.destination[1]()

    def cancel_piece(self, request_id: int) -> None:
        """Withdraws `expect`."""
        if self._piece is not None and self._piece.request_id == request_id:
            self._piece.destination = None
        else:
            super().cancel_piece(request_id)

    def cancel_all_pieces(self) -> None:
        """Withdraws every `expect`."""
        self._expected.clear()
        if self._piece is not None:
            self._piece.destination = None

    async def send_piece(
        self,
        request_id: int,
        file: DiskFile,
        offset: int,
        count: int,
        throttle: Throttle | None = None,
    ) -> None:
        """Sends a piece in parts."""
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
        """Ends the connection in order."""
        if not self.ended.is_set():
            close_frame = CloseFrame(b"goodbye")
            close_frame.code = code
            await self.send_messages((close_frame,), ())
            self.ended.set()

    async def aclose(self) -> None:
        """Closes the connection at once."""
        self.ended.set()
        await self._segments.aclose()


class LightSecurity(PlainSecurity):
    """The trust of `PlainSecurity`, over connections that hand messages over."""

    stream_class: type[WebSocketStream] = MessageStream
