"""A simulated `gossipcache.system.env.ByteStream`, built from two pipes."""

import errno
import operator
from collections.abc import Awaitable, Callable

import trio

from gossipcache.model.ids import Address
from gossipcache.system.env import ByteStream, ChunkConsumer, ReceiveProgress
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.tcp_stream import ConflictDetector
from sim.network.fabric import SEGMENT_BYTES, Endpoint, Fabric
from sim.network.pipe import Pipe

_DEFAULT_RECEIVE_BYTES = 64 * 1024


async def _run_inline(work: Callable[[], None]) -> None:
    work()


class StreamHost(Endpoint):
    """The open streams of a host, and the hooks that observe or corrupt what they carry."""

    def __init__(self, fabric: Fabric, ip: str) -> None:
        super().__init__(fabric, ip)
        self.streams: dict[SimStream, None] = {}
        self.on_serve: Callable[[DiskFile, int, bytes], None] = lambda file, offset, data: None
        """Called with (file, offset, data) for bytes sent directly from a file."""
        self.run_blocking: Callable[[Callable[[], None]], Awaitable[None]] = _run_inline
        """Runs the work that a real node would do in the thread of a connection."""
        self.tamperers: list[Callable[[bytes], bytes]] = []
        """Transformations that a Byzantine node applies, in order, to the file data it serves."""


class SimStream(ByteStream):
    """One end of a connection between two simulated hosts."""

    def __init__(
        self, host: StreamHost, local: Address, remote: Address, outbound: Pipe, inbound: Pipe
    ) -> None:
        self.local = local
        self.remote = remote
        self.progress = ReceiveProgress()
        self._host = host
        self._outbound = outbound
        self._inbound = inbound
        self._closed = False
        self._eof_sent = False
        self._sending = ConflictDetector("sending to this stream")
        self._receiving = ConflictDetector("receiving from this stream")
        outbound.on_reset_needed = self._on_reset
        host.streams[self] = None

    @classmethod
    def create_pair(
        cls, fabric: Fabric, source: StreamHost, local: Address, target: StreamHost, remote: Address
    ) -> tuple[SimStream, SimStream]:
        """Create a connection and return its (client, server) ends."""
        forward = Pipe(fabric, source, target, f"{local}>{remote}")
        back = Pipe(fabric, target, source, f"{remote}>{local}")
        return cls(source, local, remote, forward, back), cls(target, remote, local, back, forward)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        with self._sending:
            await trio.lowlevel.checkpoint()
            self._check_sendable()
            await self._send(memoryview(data).cast("B"))

    async def wait_send_all_might_not_block(self) -> None:
        """Wait until the send window has space."""
        with self._sending:
            await trio.lowlevel.checkpoint()
            self._check_open()
            await self._outbound.wait_writable()
            self._check_open()

    async def send_eof(self) -> None:
        """Half-close the stream."""
        with self._sending:
            await trio.lowlevel.checkpoint()
            self._check_open()
            if not self._eof_sent:
                self._eof_sent = True
                self._outbound.send_fin()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Receive up to `max_bytes` bytes. Returns b"" at EOF."""
        limit = _DEFAULT_RECEIVE_BYTES if max_bytes is None else operator.index(max_bytes)
        if limit < 1:
            raise ValueError("max_bytes must be at least 1")
        with self._receiving:
            await trio.lowlevel.checkpoint()
            self._check_open()
            await self._inbound.wait_readable()
            self._check_open()
            data = self._inbound.read_buffered(limit)
            if not data:
                self._check_not_reset()
            return data

    @property
    def piece_weight(self) -> int:
        """The network's `LinkProfile.piece_weight`."""
        return self._host.fabric.profile.piece_weight

    def read_file(self, file: DiskFile, offset: int, count: int) -> bytes:
        """Read file data for sending and apply any tampering. Raises `OSError` on a short read."""
        data = file.read_at(offset, count)
        if len(data) < count:
            raise OSError(errno.EIO, f"unexpected end of file: {count - len(data)} bytes missing")
        self._host.on_serve(file, offset, data)
        for tamper in self._host.tamperers:
            data = tamper(data)
        return data

    def send_segment(self, segment: bytes) -> bool:
        """Send `segment` unsplit and without blocking. Return False if the window is full."""
        self._check_sendable()
        if self._outbound.free_window_bytes() <= 0:
            return False
        self._outbound.send_segment(segment)
        return True

    async def wait_writable(self) -> None:
        """Wait until the send window may have space. Safe to call from several tasks."""
        await self._outbound.wait_writable()

    async def receive_segment(self) -> bytes:
        """Return the next segment as the same object that was sent, or b"" at EOF."""
        await self._inbound.wait_readable()
        self._check_open()
        segment = self._inbound.read_segment()
        if not segment:
            self._check_not_reset()
        return segment

    async def receive_chunks(
        self, count: int, chunk_size: int, consume: ChunkConsumer, head: bytes = b""
    ) -> None:
        """Receive `count` bytes, of which `head` is the start, and consume them in chunks."""
        buffered = bytearray(head)
        for start in range(0, count, chunk_size):
            chunk = await receive_chunk(self, buffered, min(chunk_size, count - start))
            await self.consume_chunk(consume, chunk)

    async def consume_chunk(self, consume: ChunkConsumer, chunk: bytearray) -> None:
        """Call `consume`, and wait for the disk time that it takes."""
        self.progress.is_consuming = True
        try:
            await self._host.run_blocking(lambda: consume(memoryview(chunk)))
        finally:
            self.progress.is_consuming = False

    async def send_file(self, file: DiskFile, offset: int, count: int, head: bytes = b"") -> None:
        """Send `head` followed by `count` bytes of `file`, starting at `offset`."""
        with self._sending:
            await trio.lowlevel.checkpoint()
            self._check_sendable()
            if head:
                await self._send(memoryview(head))
            while count:
                data = self.read_file(file, offset, min(SEGMENT_BYTES, count))
                await self._send(memoryview(data))
                offset += len(data)
                count -= len(data)

    async def aclose(self) -> None:
        """Close the stream. Idempotent."""
        if not self._closed:
            self._closed = self._outbound.is_writer_closed = True
            self._send_fin_or_reset()
            self._inbound.wake_waiters()
            self._outbound.wake_waiters()
        await trio.lowlevel.checkpoint()

    def abort(self) -> None:
        """Close the stream with a RST."""
        self._closed = True
        self._host.streams.pop(self, None)
        self._inbound.is_reader_closed = True
        self._eof_sent = True
        self._outbound.send_reset(self._on_reset)

    def on_process_killed(self, *, silent: bool) -> None:
        """Close the stream as the kernel would, or just abandon it if `silent` is set."""
        if silent:
            self._host.streams.pop(self, None)
        else:
            self._send_fin_or_reset()

    def _send_fin_or_reset(self) -> None:
        if self._inbound.has_unread:  # close(2) sends a RST if there is unread data.
            self.abort()
            return
        self._host.streams.pop(self, None)
        self._inbound.is_reader_closed = True
        if not self._eof_sent and not self._outbound.is_reset:
            self._eof_sent = True
            self._outbound.send_fin()

    async def _send(self, view: memoryview) -> None:
        while view:
            await self._outbound.wait_writable()
            self._check_sendable()
            if len(view) > 1 and self._host.fabric.should_reset(self._host.ip, self.remote.host):
                self._send_then_reset(bytes(view[: len(view) // 2]))
            size = min(SEGMENT_BYTES, self._outbound.free_window_bytes(), len(view))
            self._outbound.send_segment(bytes(view[:size]))
            view = view[size:]

    def _send_then_reset(self, data: bytes) -> None:
        """Send the partial message `data`, then reset the connection."""
        self._outbound.send_segment(data)
        self._eof_sent = True
        self._outbound.send_reset(self._on_reset)
        raise trio.BrokenResourceError("the simulated connection was reset")

    def blackhole(self) -> Callable[[], int]:
        """Silently drop all further segments, and return a function that counts the drops."""
        pipes = self._outbound, self._inbound
        for pipe in pipes:
            pipe.is_blackholed = True
        return lambda: sum(pipe.blackholed_segments for pipe in pipes)

    @property
    def is_blackholed(self) -> bool:
        """Whether `blackhole` was called on either end."""
        return self._outbound.is_blackholed

    def _on_reset(self) -> None:
        self._outbound.reset()
        self._inbound.reset()

    def _check_open(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this stream is closed")

    def _check_sendable(self) -> None:
        self._check_open()
        if self._eof_sent:
            raise trio.ClosedResourceError("cannot send after EOF")
        if self._outbound.is_reset:
            raise trio.BrokenResourceError("the simulated connection was reset")
        self._host.check_alive()

    def _check_not_reset(self) -> None:
        if self._inbound.is_reset:
            raise trio.BrokenResourceError("the simulated connection was reset")
        self._host.check_alive()


async def receive_chunk(stream: ByteStream, buffered: bytearray, size: int) -> bytearray:
    """Return `size` bytes, taken from `buffered` and then from `stream`."""
    while len(buffered) < size:
        if not (data := await stream.receive_some(size - len(buffered))):
            raise trio.BrokenResourceError("connection closed in the middle of a transfer")
        buffered += data
        stream.progress.size_bytes += len(data)
    chunk = buffered[:size]
    del buffered[:size]
    return chunk
