"""One direction of a simulated TCP connection.

Lost segments are retransmitted in order, and segments that hit a partition stall until it heals.
"""

from collections import deque
from collections.abc import Callable

import trio

from sim.network.fabric import Endpoint, Fabric
from sim.network.impairment import Packet

_IP_TCP_HEADER_BYTES = 40
WINDOW_BYTES = 1 << 20
"""Maximum bytes sent but not yet read, modeling the send and receive buffers combined."""


class WeightedSegment(bytes):
    """A segment that occupies `size` bytes on the wire, regardless of its length."""

    size = 0


def wire_size(segment: bytes) -> int:
    """Return the simulated size of a segment, excluding headers."""
    return segment.size if isinstance(segment, WeightedSegment) else len(segment)


class Pipe:
    """A reliable, ordered, one-way byte stream between two hosts."""

    def __init__(self, fabric: Fabric, source: Endpoint, target: Endpoint, label: str) -> None:
        self.source = source
        self.target_ip = target.ip
        self._fabric = fabric
        self._target = target
        self._label = label
        self._arrived: deque[bytes | memoryview] = deque()
        self._stalled: deque[bytes | None] = deque()
        self._sent_s: deque[float] = deque()
        self._outstanding_bytes = 0
        self._last_arrival = 0.0
        self._ended = False
        self.is_reset = False
        self.is_reader_closed = False
        """If set, arriving segments trigger a reset."""
        self.is_writer_closed = False
        """If set, nothing more can be sent, but segments in flight are still delivered."""
        self.is_blackholed = False
        """If set, a middlebox silently drops all segments."""
        self.blackholed_segments = 0
        self.on_reset_needed: Callable[[], None] = self.reset
        self._readable = trio.lowlevel.ParkingLot()
        self._writable = trio.lowlevel.ParkingLot()

    @property
    def has_unread(self) -> bool:
        """Whether the receive buffer is non-empty."""
        return bool(self._arrived)

    async def wait_writable(self) -> None:
        """Wait until the window has space, or the pipe is reset or closed."""
        while self._outstanding_bytes >= WINDOW_BYTES and not (
            self.is_reset or self.is_writer_closed
        ):
            await self._writable.park()

    def free_window_bytes(self) -> int:
        return WINDOW_BYTES - self._outstanding_bytes

    def send_segment(self, data: bytes) -> None:
        """Send one segment."""
        self._outstanding_bytes += wire_size(data)
        self._transmit(data)

    def send_fin(self) -> None:
        """Send a FIN."""
        self._transmit(None)

    def send_reset(self, work: Callable[[], None]) -> None:
        """Send a RST after the segments in flight, and call `work` when it arrives."""
        packet = self._make_packet(b"")
        if not self.is_blackholed and not self._fabric.is_blocked(packet):
            arrives = self._fabric.reserve_transmission(self.source, packet)
            self._fabric.clock.call_at(max(arrives, self._last_arrival), work)

    async def wait_readable(self) -> None:
        """Wait until data or EOF arrives, or the pipe is reset or closed."""
        while not (self._arrived or self._ended or self.is_reset or self.is_reader_closed):
            await self._readable.park()

    def read_buffered(self, count: int) -> bytes:
        """Read up to `count` buffered bytes. Returns b"" at EOF."""
        if not self._arrived:
            return b""
        parts: list[bytes | memoryview] = []
        while count and self._arrived:
            first = self._arrived.popleft()
            if len(first) > count:
                view = memoryview(first)
                self._arrived.appendleft(view[count:])
                first = view[:count]
            parts.append(first)
            count -= len(first)
        data = b"".join(parts)
        self._outstanding_bytes -= len(data)
        self._writable.unpark_all()
        return data

    def read_segment(self) -> bytes:
        """Return the next segment as the same object that was sent, or b"" at EOF."""
        if not self._arrived:
            return b""
        segment = self._arrived.popleft()
        assert isinstance(segment, bytes)
        self._outstanding_bytes -= wire_size(segment)
        self._writable.unpark_all()
        return segment

    def reset(self) -> None:
        """Mark the pipe as reset. Data that has already arrived remains readable."""
        self.is_reset = True
        self.wake_waiters()

    def wake_waiters(self) -> None:
        """Wake all blocked readers and writers."""
        self._readable.unpark_all()
        self._writable.unpark_all()

    def retransmit_stalled(self) -> None:
        """Retransmit the stalled segments."""
        segments, self._stalled = self._stalled, deque()
        for segment in segments:
            self._on_arrival(segment)

    def _transmit(self, segment: bytes | None) -> None:
        self._sent_s.append(self._fabric.clock.now)
        packet = self._make_packet(segment)
        lost = self._fabric.should_drop(packet)
        arrives = self._fabric.reserve_transmission(self.source, packet)
        if lost:
            arrives += self._fabric.profile.retransmission_s
        self._last_arrival = max(arrives, self._last_arrival)
        self._fabric.clock.call_at(self._last_arrival, self._on_arrival, segment)

    def _on_arrival(self, segment: bytes | None) -> None:
        if self.is_reset:
            return
        if self.is_blackholed:
            self.blackholed_segments += 1
            return
        host = self._fabric.find_reachable_host(self.target_ip)
        if self._stalled or host is None or self._fabric.is_blocked(self._make_packet(segment)):
            self._stalled.append(segment)
            self._fabric.mark_stalled(self.source.ip, self.target_ip, self.retransmit_stalled)
        elif self.is_reader_closed or host is not self._target or host.is_dead:
            host.missed_packets += 1
            self._fabric.send_control_packet(host, self.source.ip, self.on_reset_needed)
        else:
            self._deliver(segment)

    def _make_packet(self, segment: bytes | None) -> Packet:
        size = wire_size(segment or b"") + _IP_TCP_HEADER_BYTES
        return Packet(self.source.ip, self.target_ip, size, "stream")

    def _deliver(self, segment: bytes | None) -> None:
        kind, sent_s = "stream" if segment else "end", self._sent_s.popleft()
        self._fabric.trace.record_delivery(kind, self._label, segment or b"", sent_s)
        if segment is None:
            self._ended = True
        else:
            self._arrived.append(segment)
        self._readable.unpark_all()
