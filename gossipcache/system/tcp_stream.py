"""A TCP stream that carries messages on the event loop and bulk data in blocking threads.

The socket is in blocking mode, so that a thread can transfer a whole record in one system call,
without the GIL. The event loop passes MSG_DONTWAIT instead.
"""

import errno
import math
import mmap
import operator
import os
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial

import trio

from gossipcache.model.ids import Address
from gossipcache.system.accelerators import advise_socket, is_refusal
from gossipcache.system.concurrency import run_in_thread
from gossipcache.system.env import ByteStream, ChunkConsumer, ReceiveProgress
from gossipcache.system.filesystem import Buffer, DiskFile
from gossipcache.system.fork_safety import close_in_forked_children
from gossipcache.system.segmented_file import split_range

READ_CHUNK_BYTES = 2**20
"""The read size when sendfile(2) is unavailable."""
MAX_UNSENT_MESSAGE_BYTES = 16 * 1024
MAX_UNSENT_FILE_BYTES = 2**20
"""Limits on the kernel's backlog (TCP_NOTSENT_LOWAT). A longer one would delay urgent data."""
PROGRESS_INTERVAL_US = 250_000
"""How often a blocking receive returns, so that a slow link does not look stalled."""

_TCP_NOTSENT_LOWAT = 25
"""Missing from the socket module in conda's Python; see tcp(7)."""
_TCP_INFO = struct.Struct("120xQ32x3Q")
"""The fields bytes_acked, delivery_rate, busy_time and rwnd_limited of `struct tcp_info`."""
_TCP_RTT_INFO = struct.Struct("68xI20xI24x2Q12xI")
"""Its fields rtt, rcv_rtt, bytes_acked, bytes_received and min_rtt."""
_MIN_DISTANT_RTT_US = 20_000
_MAX_UNQUEUED_RTT_RATIO = 1.125
"""A full link queues packets, which raises the round-trip time over its minimum (TCP Vegas)."""
_MIN_MEASURED_BYTES = 512 * 1024
"""Until then, slow start and the burst that a shaper allows distort the rate."""
_MAX_RECEIVER_LIMITED_SHARE = 0.25
_DEFAULT_RECEIVE_BYTES = 64 * 1024


class ThreadBuffer(threading.local):
    """A scratch buffer for each thread, which is freed when an idle thread exits.

    It is mapped rather than a `bytearray`, which would be zero-filled under the GIL.
    """

    _view = memoryview(b"")

    def get(self, size: int) -> memoryview:
        """Return `size` bytes with arbitrary contents, valid until the thread's next call."""
        if len(self._view) < size:
            self._view = memoryview(mmap.mmap(-1, size, mmap.MAP_PRIVATE))
        return self._view[:size]


_chunk_buffer = ThreadBuffer()


class TcpStream(ByteStream):
    """A connected TCP socket. Takes ownership of `connected`.

    Like Trio's streams, it raises `BrokenResourceError` if the connection fails,
    `ClosedResourceError` after `aclose`, and `BusyResourceError` for concurrent sends or concurrent
    receives.
    """

    def __init__(self, connected: trio.socket.SocketType) -> None:
        self.local = sockaddr_to_address(connected.getsockname())
        self.remote = sockaddr_to_address(connected.getpeername())
        self.progress = ReceiveProgress()
        self._socket = socket.socket(fileno=connected.detach())
        close_in_forked_children(self._socket)
        self._socket.setblocking(True)
        advise_socket(self._socket, socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        timeout = struct.pack("ll", 0, PROGRESS_INTERVAL_US)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeout)
        self._unsent_limit_bytes = 0
        self._set_unsent_limit(MAX_UNSENT_MESSAGE_BYTES)
        self._receive_guard = ConflictDetector("receiving from this stream")
        self._send_guard = ConflictDetector("sending to this stream")
        self._is_closed = self._is_eof_sent = False
        self._busy_us = self._receiver_limited_us = 0
        self._thread_count = 0
        self._threads_idle = trio.lowlevel.ParkingLot()

    # On the event loop

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        with self._send_guard:
            await trio.lowlevel.checkpoint_if_cancelled()
            view = memoryview(data).cast("B")
            while view := view[self._send_nonblocking(view) :]:
                await trio.lowlevel.wait_writable(self._socket)
            await trio.lowlevel.cancel_shielded_checkpoint()

    def send_nowait(self, data: bytes | bytearray) -> int:
        with self._send_guard:
            return self._send_nonblocking(data)

    def _send_nonblocking(self, data: Buffer) -> int:
        if self._is_eof_sent:
            raise trio.ClosedResourceError("cannot send after EOF")
        with _StreamErrorTranslator():
            try:
                return self._get_socket().send(data, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return 0

    async def wait_send_all_might_not_block(self) -> None:
        with self._send_guard, _StreamErrorTranslator():
            await trio.lowlevel.wait_writable(self._get_socket())

    async def send_eof(self) -> None:
        with self._send_guard, _StreamErrorTranslator():
            await trio.lowlevel.checkpoint()
            if not self._is_eof_sent:
                self._get_socket().shutdown(socket.SHUT_WR)
                self._is_eof_sent = True

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        limit = _DEFAULT_RECEIVE_BYTES if max_bytes is None else operator.index(max_bytes)
        if limit < 1:
            raise ValueError("max_bytes must be at least 1")
        with self._receive_guard, _StreamErrorTranslator():
            while True:
                # Waiting first serves as the checkpoint and avoids a read that returns EAGAIN.
                await trio.lowlevel.wait_readable(self._get_socket())
                with suppress(BlockingIOError):
                    return self._get_socket().recv(limit, socket.MSG_DONTWAIT)

    async def aclose(self) -> None:
        if not self._is_closed and self._socket.fileno() >= 0:
            self._is_closed = True
            trio.lowlevel.notify_closing(self._socket)
        if self._thread_count:
            self._interrupt_threads()
            with trio.CancelScope(shield=True):  # A thread must not see the descriptor reused.
                await self._threads_idle.park()
        self._socket.close()
        await trio.lowlevel.checkpoint()

    def is_latency_bound(self) -> bool:
        size = _TCP_RTT_INFO.size
        try:
            info = self._socket.getsockopt(socket.SOL_TCP, socket.TCP_INFO, size).ljust(size, b"\0")
        except OSError:
            return False
        send_rtt_us, receive_rtt_us, sent, received, min_rtt_us = _TCP_RTT_INFO.unpack(info)
        # The kernel has enough samples only for the direction in which the content moves.
        rtt_us = send_rtt_us if sent > received else receive_rtt_us
        is_distant: bool = min_rtt_us >= _MIN_DISTANT_RTT_US
        return is_distant and rtt_us < _MAX_UNQUEUED_RTT_RATIO * min_rtt_us

    def _get_socket(self) -> socket.socket:
        if self._is_closed:
            raise trio.ClosedResourceError("this stream is closed")
        return self._socket

    def _set_unsent_limit(self, size_bytes: int) -> None:
        if size_bytes != self._unsent_limit_bytes:
            self._unsent_limit_bytes = size_bytes
            advise_socket(self._socket, socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, size_bytes)

    # Starting and stopping threads

    async def send_file(self, file: DiskFile, offset: int, count: int, head: bytes = b"") -> None:
        await self.run_sender(partial(self._send_file, file, offset, count, head))

    async def run_sender(self, send: Callable[[], None]) -> None:
        """Run `send` in a thread, where it may call `send_blocking`."""
        with self._send_guard:
            with _StreamErrorTranslator():
                self._set_unsent_limit(MAX_UNSENT_FILE_BYTES)
            await self._run_thread(send)

    async def receive_chunks(
        self,
        count: int,
        chunk_size: int,
        consume: ChunkConsumer,
        head: bytes = b"",
        read_into: Callable[[memoryview], int] | None = None,
        read_ahead_bytes: int = 0,
    ) -> None:
        """Implement `ByteStream.receive_chunks`.

        A layer above passes `read_into`, which wraps `receive_blocking`. Its buffer extends
        `read_ahead_bytes` beyond the current chunk.
        """
        read = read_into or self.receive_blocking

        def receive() -> None:
            buffer = _chunk_buffer.get(max(chunk_size + read_ahead_bytes, len(head)))
            buffer[: len(head)] = head
            self._fill_and_consume(buffer, len(head), count, chunk_size, read, consume)

        with self._receive_guard:
            await self._run_thread(receive)

    async def _run_thread(self, work: Callable[[], None]) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        self._get_socket()
        self._thread_count += 1
        try:
            await run_in_thread(work, self._interrupt_threads)
        finally:
            self._thread_count -= 1
            if not self._thread_count:
                self._threads_idle.unpark_all()

    def _interrupt_threads(self) -> None:
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    # In a thread

    def send_blocking(self, data: Buffer) -> None:
        """Send all of `data`."""
        with _StreamErrorTranslator():
            self._get_socket().sendall(data)

    def measure_link_rate(self) -> float | None:
        """Return the bytes per second that the network lets us send, or None if that is unknown.

        The result is infinite if the receiver has set the pace since the last call. Timing
        `send_blocking` instead would not tell a slow link from a busy CPU.
        """
        try:
            info = self._get_socket().getsockopt(socket.SOL_TCP, socket.TCP_INFO, _TCP_INFO.size)
        except OSError:
            return None
        # An old kernel has fewer fields.
        acked_bytes, rate, busy_us, limited_us = _TCP_INFO.unpack(info.ljust(_TCP_INFO.size, b"\0"))
        limited_share = (limited_us - self._receiver_limited_us) / max(1, busy_us - self._busy_us)
        self._busy_us, self._receiver_limited_us = busy_us, limited_us
        if acked_bytes < _MIN_MEASURED_BYTES or not rate:
            return None
        return math.inf if limited_share > _MAX_RECEIVER_LIMITED_SHARE else float(rate)

    def receive_blocking(self, buffer: memoryview) -> int:
        """Try to fill `buffer` for `PROGRESS_INTERVAL_US`, and return the byte count.

        Raises `BrokenResourceError` at EOF.
        """
        with _StreamErrorTranslator():
            try:
                count = self._get_socket().recv_into(buffer, 0, socket.MSG_WAITALL)
            except BlockingIOError:
                return 0
        if not count:
            raise trio.BrokenResourceError("connection closed in the middle of a transfer")
        self.progress.size_bytes += count
        return count

    def _fill_and_consume(
        self,
        buffer: memoryview,
        filled: int,
        remaining: int,
        chunk_size: int,
        read_into: Callable[[memoryview], int],
        consume: ChunkConsumer,
    ) -> None:
        while remaining:
            while filled < min(chunk_size, remaining):
                filled += read_into(buffer[filled:remaining])
            end = filled if filled == remaining else filled - filled % chunk_size
            self.progress.is_consuming = True
            for start in range(0, end, chunk_size):
                consume(buffer[start : min(start + chunk_size, end)])
            self.progress.is_consuming = False
            buffer[: filled - end] = buffer[end:filled]
            filled, remaining = filled - end, remaining - end

    def _send_file(self, file: DiskFile, offset: int, count: int, head: bytes) -> None:
        self.send_blocking(head)
        for source, start, size in split_range(file, offset, count):
            sent = self._try_sendfile(source, start, size)
            for chunk in read_file_chunks(source, start + sent, size - sent, READ_CHUNK_BYTES):
                self.send_blocking(chunk)

    def _try_sendfile(self, file: DiskFile, offset: int, count: int) -> int:
        """Send a range with sendfile(2) as far as possible, and return the byte count."""
        sent, descriptor = 0, file.fileno()
        while descriptor is not None and sent < count:
            try:
                step = os.sendfile(self._socket.fileno(), descriptor, offset + sent, count - sent)
            except OSError as error:
                # ENOTCONN may be about the socket or the file. The plain calls tell which.
                if is_refusal(error) or error.errno == errno.ENOTCONN:
                    break
                raise
            if not step:
                break
            sent += step
        return sent


def read_file_chunks(
    file: DiskFile, offset: int, count: int, chunk_size: int
) -> Iterator[memoryview]:
    """Yield a range of `file` in this thread's buffer, or raise `OSError` if it is too short."""
    for start in range(0, count, chunk_size):
        chunk = _chunk_buffer.get(min(chunk_size, count - start))
        if file.read_into(offset + start, chunk) < len(chunk):
            raise OSError(errno.EIO, "unexpected end of file")
        yield chunk


def sockaddr_to_address(sockaddr: tuple[str, int] | tuple[str, int, int, int]) -> Address:
    return Address(sockaddr[0], sockaddr[1])


class ConflictDetector:
    """A context manager that raises `BusyResourceError` if it is entered concurrently."""

    def __init__(self, activity: str) -> None:
        self._activity = activity
        self._held = False

    def __enter__(self) -> None:
        if self._held:
            raise trio.BusyResourceError(f"another task is already {self._activity}")
        self._held = True

    def __exit__(self, *exc_info: object) -> None:
        self._held = False


class ClosedSocketTranslator:
    """A context manager that converts EBADF to `ClosedResourceError`.

    This is a class because `contextlib.contextmanager` is three times slower.
    """

    __slots__ = ()

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if isinstance(error, OSError) and error.errno == errno.EBADF:
            raise trio.ClosedResourceError("this socket is closed") from None


class _StreamErrorTranslator(ClosedSocketTranslator):
    """A context manager that converts socket errors to Trio's stream exceptions."""

    __slots__ = ()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, OSError):
            super().__exit__(kind, error, trace)
            raise trio.BrokenResourceError(f"connection lost: {error}") from error
