"""An in-memory `gossipcache.system.env.Network` with latency, bandwidth, loss and partitions.

The simulation replaces streams and datagrams rather than sockets. That interface is small, one
contract test suite covers both implementations, and everything above it runs unmodified.

A stream consists of two `Pipe` objects. A segment waits for the sender's uplink, travels for the
link latency and then passes through the receiver's downlink. Lost segments are retransmitted in
order, and segments that hit a partition stall until it heals. Datagrams can be lost, delayed or
reordered.
"""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

import trio

from gossipcache.model.ids import Address
from gossipcache.system.env import ByteStream, DatagramSocket, Interface
from gossipcache.system.filesystem import DiskFile
from sim.kernel.clock import SimClock
from sim.kernel.entropy import RandomStreams
from sim.kernel.trace import Trace
from sim.network.datagrams import SimDatagramSocket
from sim.network.impairment import Carrier, Impairment, Packet, Sampler
from sim.network.pipe import SEGMENT_BYTES, Pipe
from sim.network.stream import SimStream

DEFAULT_INTERFACE = Interface("eth0", speed_mbit=1000, has_default_route=True)
_CONTROL_PACKET_BYTES = 64
_BULK_PACKET_BYTES = 2**17
"""Larger packets represent a burst and use a separate queue, so small packets can interleave."""
_LISTEN_BACKLOG = 1024
_FIRST_EPHEMERAL_PORT = 32_768
_SYN_RETRY_DELAYS_S = (1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0)


@dataclass(frozen=True, slots=True)
class LinkProfile:
    """Baseline link characteristics, before impairments.

    The defaults model a single data center, with hosts slow enough that a fault can occur in the
    middle of a small transfer.
    """

    latency_s: float = 0.0005
    jitter_s: float = 0.0001
    host_bytes_per_s: float = 25e6
    """Capacity of a host's uplink, and of its downlink (200 Mbit/s)."""
    retransmission_s: float = 0.2
    piece_weight: int = 1
    """On the light transport, each byte of a piece counts as this many bytes on the wire."""


class Fabric:
    """The network that connects all simulated hosts."""

    def __init__(
        self,
        clock: SimClock,
        streams: RandomStreams,
        trace: Trace,
        profile: LinkProfile | None = None,
        *,
        rng_per_host: bool = False,
    ) -> None:
        """Create an empty network.

        `rng_per_host` uses one random stream per sender instead of one per link, which scales to
        large clusters.
        """
        self._rng_per_host = rng_per_host
        self.clock = clock
        self.trace = trace
        self.profile = profile or LinkProfile()
        self.hosts: dict[str, SimHost] = {}
        self._streams = streams
        self.sent_bytes = 0
        """Total bytes sent, including headers."""
        self.sent_datagrams = 0
        """Total number of datagrams sent."""
        self._impairments: list[Impairment] = []
        self._stalled: dict[Pipe, None] = {}
        self._link_rngs: dict[tuple[str, str], random.Random] = {}

    def add_host(self, ip: str) -> SimHost:
        """Attach a host at `ip`, replacing any previous host with that address."""
        host = SimHost(self, ip)
        self.hosts[ip] = host
        self.retry_stalled_pipes()
        return host

    def add_impairment(self, impairment: Impairment) -> None:
        self._impairments.append(impairment)

    def remove_impairment(self, impairment: Impairment) -> None:
        """Remove an impairment and retransmit stalled segments."""
        self._impairments.remove(impairment)
        self.retry_stalled_pipes()

    def is_cut(self, source: str, target: str) -> bool:
        """Return whether a partition drops all traffic from `source` to `target`."""
        partitions = [item for item in self._impairments if item.loss >= 1.0 and item.is_active]
        return any(
            item.carrier is None and item.matches_link(source, target) for item in partitions
        )

    def extend_impairments_to_address(self, old: str, new: str) -> None:
        """Extend the impairments that match address `old` to address `new`."""
        for impairment in self._impairments:
            if impairment.sources is not None and old in impairment.sources:
                impairment.sources |= {new}
            if impairment.targets is not None and old in impairment.targets:
                impairment.targets |= {new}

    def should_drop_syn(self, source: str, target: str) -> bool:
        """Return whether a full-backlog impairment drops a SYN from `source` to `target`."""
        full = [impairment for impairment in self._impairments if impairment.full_backlog]
        matching = [impairment for impairment in full if impairment.matches_link(source, target)]
        for impairment in matching:
            impairment.hits += 1
        return bool(matching)

    def should_reset(self, source: str, target: str) -> bool:
        """Return whether to reset the connection during the current send."""
        for impairment in self._impairments:
            if impairment.resets and impairment.matches_link(source, target):
                impairment.resets -= 1
                impairment.hits += 1
                return True
        return False

    def is_blocked(self, packet: Packet) -> bool:
        """Return whether an impairment currently blocks all packets like `packet`."""
        for impairment in self._impairments:
            if impairment.applies_to(packet) and impairment.blocks(packet):
                impairment.hits += 1
                return True
        return False

    def is_connected(self, one: str, other: str) -> bool:
        """Return whether full-size segments can currently pass in both directions."""
        segments = [Packet(*way, SEGMENT_BYTES, "stream") for way in ((one, other), (other, one))]
        return not any(
            impairment.applies_to(segment) and impairment.blocks(segment)
            for impairment in self._impairments
            for segment in segments
        )

    def should_drop(self, packet: Packet) -> bool:
        """Decide whether to drop `packet` at random. Call only once per packet."""
        for impairment in self._impairments:
            if impairment.applies_to(packet) and impairment.should_drop(
                packet, self._sampler(packet), self.clock.now
            ):
                impairment.hits += 1
                return True
        return False

    def sample_duplicate_delays(self, packet: Packet) -> list[float]:
        """Return the extra delay of each duplicate of a datagram."""
        found: list[float] = []
        for impairment in self._impairments:
            applies = impairment.duplication > 0.0 and impairment.applies_to(packet)
            if applies and self._sampler(packet)() < impairment.duplication:
                impairment.hits += 1
                found.append(impairment.duplicate_delay_s)
        return found

    def maybe_corrupt(self, packet: Packet, data: bytes) -> bytes:
        """Return `data`, with a bit flipped if a corruption impairment triggers."""
        for impairment in self._impairments:
            applies = impairment.corruption > 0.0 and impairment.applies_to(packet)
            if applies and data and self._sampler(packet)() < impairment.corruption:
                impairment.hits += 1
                at = int(self._sampler(packet)() * len(data))
                data = data[:at] + bytes((data[at] ^ 1,)) + data[at + 1 :]
        return data

    def reserve_transmission(self, source: SimHost, packet: Packet) -> float:
        """Reserve uplink and downlink capacity for `packet` and return its arrival time."""
        draw = self._sampler(packet)
        source.sent_bytes[packet.carrier] += packet.size
        self.sent_bytes += packet.size
        self.sent_datagrams += packet.carrier == "datagram"
        lane = packet.size > _BULK_PACKET_BYTES
        sent_at = max(self.clock.now, source.uplink_free_at[lane])
        sent_at += packet.size / source.up_bytes_per_s
        source.uplink_free_at[lane] = sent_at
        delay_s = self.profile.latency_s
        for impairment in self._impairments:
            if impairment.applies_to(packet) and (
                late_s := impairment.sample_delay_s(packet, draw, self.clock.now)
            ):
                impairment.hits += 1
                delay_s += late_s
        delay_s += self.profile.jitter_s * draw()
        arrives = sent_at + delay_s
        target = self.hosts.get(packet.target)
        if target is not None:
            # Reserve the downlink from now rather than from the arrival time, so that a delayed
            # packet doesn't hold up others. Forwarding is cut-through, so the uplink and downlink
            # serialization delays overlap.
            busy_until = max(self.clock.now, target.downlink_free_at[lane])
            busy_until += packet.size / target.down_bytes_per_s
            target.downlink_free_at[lane] = busy_until
            arrives = max(arrives, busy_until + self.profile.latency_s)
        return arrives

    def send_control_packet(
        self,
        source: SimHost,
        target_ip: str,
        work: Callable[[], None],
        carrier: Carrier = "stream",
    ) -> None:
        """Send a SYN, RST or ICMP packet and call `work` if it arrives."""
        packet = Packet(source.ip, target_ip, _CONTROL_PACKET_BYTES, carrier)
        if not self.is_blocked(packet) and not self.should_drop(packet):
            self.clock.call_at(self.reserve_transmission(source, packet), work)

    def find_reachable_host(self, ip: str) -> SimHost | None:
        """Return the host at `ip`, or None if there is none or it is powered off."""
        host = self.hosts.get(ip)
        if host is not None and host.is_powered_off:
            host.missed_packets += 1
            return None
        return host

    def mark_stalled(self, pipe: Pipe) -> None:
        """Register `pipe` for retransmission when connectivity changes."""
        self._stalled[pipe] = None

    def retry_stalled_pipes(self) -> None:
        """Schedule a retransmission on each stalled pipe after a randomized timeout."""
        pipes, self._stalled = list(self._stalled), {}
        for pipe in pipes:
            delay_s = self.profile.retransmission_s
            delay_s *= 1 + 4 * self._link_rng(pipe.source.ip, pipe.target_ip).random()
            self.clock.call_later(delay_s, pipe.retransmit_stalled)

    def _sampler(self, packet: Packet) -> Sampler:
        return self._link_rng(packet.source, packet.target).random

    def _link_rng(self, source: str, target: str) -> random.Random:
        if self._rng_per_host:
            target = "all"
        found = self._link_rngs.get((source, target))
        if found is None:
            found = self._streams.get(f"link/{source}/{target}")
            self._link_rngs[source, target] = found
        return found


async def _run_inline(work: Callable[[], None]) -> None:
    work()


class SimHost:
    """A host's network stack, implementing `gossipcache.system.env.Network`."""

    def __init__(self, fabric: Fabric, ip: str) -> None:
        self.alternate_ips: tuple[str, ...] = ()
        """Further addresses that the host reports. Only those in `Fabric.hosts` are reachable."""
        self.routes: dict[str, Interface] = {}
        """The interfaces that lead to particular addresses, instead of `DEFAULT_INTERFACE`."""
        self.fabric = fabric
        self.ip = ip
        self.ports: dict[int, SimPort] = {}
        self.streams: dict[SimStream, None] = {}
        self.up_bytes_per_s = self.down_bytes_per_s = fabric.profile.host_bytes_per_s
        self.uplink_free_at = [0.0, 0.0]
        """When the uplink becomes idle, for regular and for bulk packets."""
        self.downlink_free_at = [0.0, 0.0]
        self.is_dead = False
        self.is_powered_off = False
        self.missed_packets = 0
        """Number of packets dropped, refused or reset because the process was dead."""
        self.on_serve: Callable[[DiskFile, int, bytes], None] = lambda file, offset, data: None
        """Called with (file, offset, data) for bytes sent directly from a file."""
        self.run_blocking: Callable[[Callable[[], None]], Awaitable[None]] = _run_inline
        """Runs the work that a real node would do in the thread of a connection."""
        self.tamperers: list[Callable[[bytes], bytes]] = []
        """Transformations that a Byzantine node applies, in order, to the file data it serves."""
        self.sent_bytes: dict[Carrier, int] = {"datagram": 0, "stream": 0}
        """Total bytes sent by this host, including headers."""
        self._next_port = _FIRST_EPHEMERAL_PORT

    def kill(self, *, silent: bool) -> None:
        """Simulate the death of the host's process.

        If `silent` is set, the machine is powered off and stops responding. Otherwise its kernel
        closes all streams, resetting those with unread data, and refuses new connections.
        """
        self.is_dead = True
        self.is_powered_off = silent
        for stream in list(self.streams):
            stream.on_process_killed(silent=silent)
        self.ports.clear()

    def check_alive(self) -> None:
        """Raise `BrokenResourceError` if the process is dead."""
        if self.is_dead:
            raise trio.BrokenResourceError("the simulated process is dead")

    async def bind(self, address: Address) -> SimPort:
        """Listen on `address`. Port 0 selects an ephemeral port."""
        await trio.lowlevel.checkpoint()
        self.check_alive()
        if address.host not in (self.ip, "0.0.0.0"):
            raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
        if address.port in self.ports:
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        port = SimPort(self, Address(self.ip, address.port or self.allocate_port()))
        self.ports[port.address.port] = port
        return port

    async def dial(self, address: Address) -> SimStream:
        """Open a stream to `address`.

        Raises `ConnectionRefusedError` if nothing is listening, and `TimeoutError` if the host does
        not respond.
        """
        await trio.lowlevel.checkpoint()
        self.check_alive()
        local = Address(self.ip, self.allocate_port())
        attempt = _ConnectAttempt(self, local, address)
        try:
            for wait_s in _SYN_RETRY_DELAYS_S:
                attempt.send_syn()
                with trio.move_on_after(wait_s):
                    await attempt.responded.wait()
                    return attempt.stream_or_raise()
        except BaseException:
            attempt.abandon()
            raise
        raise TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT), str(address))

    async def resolve(self, address: Address) -> list[Address]:
        """Return `address` unchanged, because the simulation has no DNS."""
        await trio.lowlevel.checkpoint()
        return [address]

    def find_interface(self, host: str) -> Interface:
        return self.routes.get(host, DEFAULT_INTERFACE)

    def allocate_port(self) -> int:
        """Return an unused ephemeral port number."""
        while True:
            self._next_port += 1
            if self._next_port > 65_535:
                self._next_port = _FIRST_EPHEMERAL_PORT + 1
            if self._next_port not in self.ports:
                return self._next_port


class _ConnectAttempt:
    """The state of one TCP handshake."""

    def __init__(self, source: SimHost, local: Address, remote: Address) -> None:
        self._source = source
        self._fabric = source.fabric
        self._local = local
        self._remote = remote
        self._stream: SimStream | None = None
        self.responded = trio.Event()

    def send_syn(self) -> None:
        self._fabric.send_control_packet(self._source, self._remote.host, self._on_syn)

    def stream_or_raise(self) -> SimStream:
        if self._source.is_dead:
            raise ConnectionAbortedError(errno.ECONNABORTED, "the simulated process is dead")
        if self._stream is None:
            raise ConnectionRefusedError(
                errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED), str(self._remote)
            )
        return self._stream

    def abandon(self) -> None:
        if self._stream is not None:
            self._stream.abort()

    def _on_syn(self) -> None:
        target = self._fabric.find_reachable_host(self._remote.host)
        if target is None or self.responded.is_set() or self._stream is not None:
            return
        port = target.ports.get(self._remote.port)
        if port is None:
            target.missed_packets += 1
            self._fabric.send_control_packet(target, self._source.ip, self.responded.set)
            return
        back = Packet(target.ip, self._source.ip, _CONTROL_PACKET_BYTES, "stream")
        is_full = (
            self._fabric.should_drop_syn(self._source.ip, target.ip) or not port.has_backlog_space
        )
        if not is_full and not self._fabric.is_blocked(back):
            self._stream, accepted = SimStream.create_pair(
                self._fabric, self._source, self._local, target, self._remote
            )
            port.enqueue_connection(accepted)
            self._fabric.clock.call_at(
                self._fabric.reserve_transmission(target, back), self.responded.set
            )


class SimPort:
    """A simulated `gossipcache.system.env.BoundPort`."""

    def __init__(self, host: SimHost, address: Address) -> None:
        self._host = host
        self.address = address
        self._offered, self._accepted = trio.open_memory_channel[SimStream](_LISTEN_BACKLOG)
        self.inbox = SimDatagramSocket(host, address)
        self.datagrams: DatagramSocket = self.inbox

    def list_hosts(self, remote_hosts: Iterable[str], current: str) -> list[str]:
        return [self.address.host, *self._host.alternate_ips]

    @property
    def has_backlog_space(self) -> bool:
        """Whether the accept queue can hold another connection."""
        return self._offered.statistics().current_buffer_used < _LISTEN_BACKLOG

    def enqueue_connection(self, stream: SimStream) -> None:
        """Add an inbound stream to the accept queue."""
        self._offered.send_nowait(stream)

    async def accept(self) -> ByteStream:
        """Return the next inbound stream. Raises `ClosedResourceError` after `aclose`."""
        return await self._accepted.receive()

    async def aclose(self) -> None:
        """Stop listening and reset the streams in the accept queue."""
        if self._host.ports.get(self.address.port) is self:
            del self._host.ports[self.address.port]
        while self._accepted.statistics().current_buffer_used:
            self._accepted.receive_nowait().abort()
        self._accepted.close()
        self.inbox.close()
        await trio.lowlevel.checkpoint()
