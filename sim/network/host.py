"""An in-memory `gossipcache.system.env.Network`: the ports and handshakes of one host.

The simulation replaces streams and datagrams rather than sockets. That interface is small, one
contract test suite covers both implementations, and everything above it runs unmodified.
"""

import errno
import os
from collections.abc import Iterable

import trio

from gossipcache.model.ids import Address
from gossipcache.system.env import ByteStream, DatagramSocket, Interface
from sim.network.datagrams import SimDatagramSocket
from sim.network.fabric import CONTROL_PACKET_BYTES, Fabric
from sim.network.impairment import Packet
from sim.network.stream import SimStream, StreamHost

DEFAULT_INTERFACE = Interface("eth0", speed_mbit=1000, has_default_route=True)
_LISTEN_BACKLOG = 1024
_FIRST_EPHEMERAL_PORT = 32_768
_SYN_RETRY_DELAYS_S = (1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0)


class SimHost(StreamHost):
    """A host's network stack, implementing `gossipcache.system.env.Network`."""

    def __init__(self, fabric: Fabric, ip: str) -> None:
        """Create a host at `ip`, and attach it to `fabric`."""
        super().__init__(fabric, ip)
        self.alternate_ips: tuple[str, ...] = ()
        """Further addresses that the host reports. Only those in `Fabric.hosts` are reachable."""
        self.routes: dict[str, Interface] = {}
        """The interfaces that lead to particular addresses, instead of `DEFAULT_INTERFACE`."""
        self.ports: dict[int, SimPort] = {}
        self._next_port = _FIRST_EPHEMERAL_PORT
        fabric.attach(self)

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

    def receive_datagram(self, data: bytes, source: Address, destination: Address) -> bool:
        port = self.ports.get(destination.port)
        if port is None:
            return False
        if not port.inbox.try_enqueue((data, source)):
            self.fabric.trace.record("overflow", str(destination))
        return True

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
        self.fabric.dial_counts[address.host] += 1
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
        assert isinstance(target, SimHost)
        port = target.ports.get(self._remote.port)
        if port is None:
            target.missed_packets += 1
            self._fabric.send_control_packet(target, self._source.ip, self.responded.set)
            return
        back = Packet(target.ip, self._source.ip, CONTROL_PACKET_BYTES, "stream")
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
