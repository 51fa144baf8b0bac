"""In-memory piece channels that encode and decode every message."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import trio

from gossipcache.errors import NodeUnreachable, ProtocolError
from gossipcache.model.ids import Address, NodeId
from gossipcache.net.interface import Peer, PieceSink, Throttle
from gossipcache.protocol.codec import Message, decode, encode_unchecked
from gossipcache.protocol.messages.transfer import PieceMessage
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.rate_limit import THROTTLED_SLICE_BYTES

_MESSAGES: Any = PieceMessage
Item = bytes | tuple[int, bytes]
"""An encoded message, or a piece with its request id."""


@dataclass(frozen=True)
class PieceArrived:
    """The result of `FakeChannel.receive` for a piece whose `BufferSink` has no callback."""

    request_id: int
    size: int


class BufferSink:
    """A `PieceSink` that fills `buffer`."""

    chunk_size = 65_536
    saved_bytes = 0
    error: Exception | None = None

    def __init__(self, buffer: bytearray, on_finished: Callable[[], None] | None = None) -> None:
        self.size = len(buffer)
        self.on_finished = on_finished
        self._unfilled = memoryview(buffer)

    def write(self, chunk: memoryview) -> None:
        self._unfilled[: len(chunk)] = chunk
        self._unfilled = self._unfilled[len(chunk) :]

    def finish(self) -> None:
        if self.on_finished is not None:
            self.on_finished()


@dataclass
class LinkFaults:
    """Faults to inject into a node's outgoing traffic. `tamper` transforms each piece."""

    piece_s: float = 0.0
    """The time that it takes to send one piece."""
    tamper: Callable[[bytes], bytes] = bytes
    frozen: bool = False


def make_channel_peer(node: NodeId) -> Peer:
    """Return the `Peer` that represents `node` to the other end of a channel."""
    return Peer(node, frozenset(("peer",)), Address("127.0.0.1", 1))


class FakeChannel:
    """One end of a piece channel."""

    def __init__(
        self,
        peer: Peer,
        wire: LinkFaults,
        outgoing: trio.MemorySendChannel[Item],
        incoming: trio.MemoryReceiveChannel[Item],
    ) -> None:
        self.peer = peer
        self.received_bytes = 0
        self.is_writing = False
        self.sent: list[Message] = []
        self.pieces_sent: list[int] = []
        """The request IDs of the pieces sent, in order."""
        self._wire = wire
        self._outgoing = outgoing
        self._incoming = incoming
        self._expected: dict[int, PieceSink] = {}
        self._cancelled: set[int] = set()
        self._queued: list[Message] = []
        self._sending = trio.Lock()

    def is_latency_bound(self) -> bool:
        return False

    async def send(self, message: Message) -> None:
        async with self._sending:
            await self._send(encode_unchecked(message))
        self.sent.append(message)

    def send_nowait(self, message: Message) -> bool:
        self._queued.append(message)
        return False

    async def flush(self) -> None:
        while self._queued:
            await self.send(self._queued.pop(0))

    async def _send(self, item: Item) -> None:
        if self._wire.frozen:
            await trio.sleep_forever()
        try:
            await self._outgoing.send(item)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise NodeUnreachable("channel closed") from error

    async def receive(self) -> Any:
        while True:
            try:
                item = await self._incoming.receive()
            except trio.ClosedResourceError as error:
                raise NodeUnreachable("channel closed") from error
            self.received_bytes += len(item)
            if isinstance(item, bytes):
                message: Message = decode(item, _MESSAGES)
                return message
            if (arrived := self._accept_piece(*item)) is not None:
                return arrived

    def _accept_piece(self, request_id: int, data: bytes) -> PieceArrived | None:
        if request_id in self._cancelled:
            self._cancelled.remove(request_id)
            return None
        sink = self._expected.pop(request_id, None)
        if sink is None or sink.size != len(data):
            raise ProtocolError("unsolicited piece")
        for start in range(0, len(data), sink.chunk_size):
            sink.write(memoryview(data)[start : start + sink.chunk_size])
        sink.finish()
        is_reported = isinstance(sink, BufferSink) and sink.on_finished is None
        return PieceArrived(request_id, len(data)) if is_reported else None

    def expect_piece(self, request_id: int, sink: PieceSink) -> None:
        self._expected[request_id] = sink

    def cancel_piece(self, request_id: int) -> None:
        if self._expected.pop(request_id, None) is not None:
            self._cancelled.add(request_id)

    async def send_piece(
        self,
        request_id: int,
        file: DiskFile,
        offset: int,
        count: int,
        throttle: Throttle | None = None,
    ) -> None:
        data = file.read_at(offset, count)
        assert len(data) == count
        async with self._sending:
            for start in range(0, count, THROTTLED_SLICE_BYTES) if throttle is not None else ():
                assert throttle is not None
                await throttle(min(THROTTLED_SLICE_BYTES, count - start))
            await trio.sleep(self._wire.piece_s)
            await self._send((request_id, self._wire.tamper(data)))
        self.pieces_sent.append(request_id)

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        self._outgoing.close()
        self._incoming.close()


def channel_pair(
    child: NodeId, parent: NodeId, wire: LinkFaults | None = None
) -> tuple[FakeChannel, FakeChannel]:
    """Return the child's and the parent's end of a new channel. `wire` applies to the parent."""
    up_send, up_receive = trio.open_memory_channel[Item](math.inf)
    down_send, down_receive = trio.open_memory_channel[Item](1)
    return (
        FakeChannel(make_channel_peer(parent), LinkFaults(), up_send, down_receive),
        FakeChannel(make_channel_peer(child), wire or LinkFaults(), down_send, up_receive),
    )
