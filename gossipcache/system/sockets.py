"""The TCP and UDP implementation of `gossipcache.system.env.Network`."""

import array
import errno
import fcntl
import ipaddress
import math
import re
import socket
import struct
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache, partial

import trio

from gossipcache.model.ids import Address, is_ip_address
from gossipcache.system.accelerators import advise_socket
from gossipcache.system.env import DatagramRefused, DatagramSocket, Interface
from gossipcache.system.fork_safety import close_in_forked_children
from gossipcache.system.paths import make_os_error
from gossipcache.system.tcp_stream import ClosedSocketTranslator, TcpStream, sockaddr_to_address

MAX_DIAL_CANDIDATES = 8
"""A member chooses the host name that it announces, and so the addresses that we dial."""
CONNECT_FALLBACK_DELAY_S = 1.0
"""How long to try one of a hostname's addresses before moving on to the next."""
MAX_DNS_THREADS = 16
"""Separate from Trio's default limit, so that a member's slow name server cannot block file I/O."""
_dns_limiter = trio.lowlevel.RunVar[trio.CapacityLimiter]("dns_limiter")

_SIOCGIFADDR, _SIOCGIFHWADDR, _SIOCETHTOOL = 0x8915, 0x8927, 0x8946
_ETHTOOL_GSET = 1
_ETHTOOL_CMD = struct.Struct("I8xH14xH14x")
"""The fields `cmd`, `speed` and `speed_hi` of `struct ethtool_cmd`, from linux/ethtool.h."""
_HARDWARE_LINK_TYPES = (1, 32)  # linux/if_arp.h: ARPHRD_ETHER, ARPHRD_INFINIBAND
_CONTAINER_INTERFACE = re.compile(r"docker|br-[0-9a-f]{12}|podman|cni|kube-|lx[cd]br|virbr")
"""Matched by name, because a bridge such as `br0` can also be a machine's main interface."""
_LISTEN_BACKLOG = 1024
_MAX_BIND_ATTEMPTS = 64
_ACCEPT_RETRY_DELAY_S = 0.1
_RESOURCE_EXHAUSTED_ERRNOS = frozenset((errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM))
# accept(2) reports these when the client has already disconnected.
_TRANSIENT_ACCEPT_ERRNOS = frozenset(
    (
        errno.ECONNABORTED,
        errno.EPROTO,
        errno.ENETDOWN,
        errno.ENETUNREACH,
        errno.EHOSTDOWN,
        errno.EHOSTUNREACH,
        errno.ENOPROTOOPT,
        errno.EOPNOTSUPP,
        errno.ENOTCONN,
        errno.EPERM,
    )
)

_MAX_DATAGRAM_BYTES = 65_535
_DATAGRAM_BUFFER_BYTES = 4 << 20
_DATAGRAM_BATCH_SIZE = 16
"""Datagrams read per wakeup.

Reading only one would delay acks on a busy event loop until other members suspect this node.
"""
_MAX_QUEUED_ICMP_ERRORS = 1024
# From linux/in.h and linux/in6.h; not every build of the socket module defines them.
_IP_RECVERR = 11
_IPV6_RECVERR = 25
_RECVERR_CMSG_TYPES = frozenset(
    ((socket.IPPROTO_IP, _IP_RECVERR), (socket.IPPROTO_IPV6, _IPV6_RECVERR))
)
_ICMP_ORIGINS = frozenset((2, 3))  # linux/errqueue.h: SO_EE_ORIGIN_ICMP, SO_EE_ORIGIN_ICMP6


class TrioPort:
    """A TCP listener and a UDP socket that share a port number."""

    def __init__(self, listener: trio.socket.SocketType, datagrams: UdpSocket) -> None:
        self._listener = listener
        close_in_forked_children(listener)
        self._datagrams = datagrams
        self.datagrams: DatagramSocket = datagrams
        self._bound, self._family = (
            sockaddr_to_address(listener.getsockname()),
            int(listener.family),
        )
        self.address = advertised_address(self._bound, self._family)

    def list_hosts(self, remote_hosts: Iterable[str], current: str) -> list[str]:
        if not ipaddress.ip_address(self._bound.host).is_unspecified:
            return [self._bound.host]
        family = self._family
        routed = [_find_source_ip(family, host) for host in remote_hosts if is_ip_address(host)]
        interfaces = _map_hosts_to_interfaces(family)

        def rank(host: str) -> tuple[bool, bool, bool]:
            is_internal = bool(_CONTAINER_INTERFACE.match(interfaces.get(host, "")))
            is_internal |= ipaddress.ip_address(host).is_link_local
            return is_internal, host not in routed, host != current

        found = dict.fromkeys((find_external_ip(family), *interfaces, *routed))
        hosts = [host for host in found if host and not ipaddress.ip_address(host).is_loopback]
        return sorted(hosts, key=rank) or [current]

    async def accept(self) -> TcpStream:
        """Wait for an inbound connection. Raises `ClosedResourceError` after `aclose`."""
        while True:
            try:
                with ClosedSocketTranslator():
                    accepted, _ = await self._listener.accept()
                return _wrap_connected_socket(accepted)
            except OSError as error:
                if error.errno in _RESOURCE_EXHAUSTED_ERRNOS:
                    await trio.sleep(_ACCEPT_RETRY_DELAY_S)
                elif error.errno not in _TRANSIENT_ACCEPT_ERRNOS:
                    raise

    async def aclose(self) -> None:
        self._listener.close()
        self._datagrams.close()
        await trio.lowlevel.checkpoint()


class TrioNetwork:
    """A `Network` backed by operating system sockets."""

    async def bind(self, address: Address) -> TrioPort:
        """Listen on `address`. Port 0 selects a port that is free for both TCP and UDP.

        A port bound to `0.0.0.0` or `::` advertises the host's outbound address. Raises `OSError`,
        with EADDRINUSE if either the TCP or the UDP port is in use.
        """
        family, host = (await resolve_host(address))[0]
        for attempt in range(1, _MAX_BIND_ATTEMPTS + 1):
            try:
                return _bind_tcp_and_udp(family, host, address.port)
            except OSError:
                if address.port or attempt == _MAX_BIND_ATTEMPTS:
                    raise
        raise AssertionError("unreachable")

    async def dial(self, address: Address) -> TcpStream:
        """Connect to `address`, trying up to `MAX_DIAL_CANDIDATES` of its IP addresses in turn.

        If all attempts fail, raises the last `OSError`.
        """
        failure: OSError | None = None
        candidates = (await resolve_host(address))[:MAX_DIAL_CANDIDATES]
        for number, (family, host) in enumerate(candidates, 1):
            candidate = trio.socket.socket(family, socket.SOCK_STREAM)
            try:
                with trio.move_on_after(
                    CONNECT_FALLBACK_DELAY_S if number < len(candidates) else math.inf
                ):
                    await candidate.connect((host, address.port))
                    return _wrap_connected_socket(candidate)
            except OSError as error:
                candidate.close()  # Trio closes the socket itself on cancellation.
                failure = error
        if failure is None:
            raise OSError(errno.EADDRNOTAVAIL, f"{address} did not resolve to any address")
        # Replace Trio's message, which repeats the address.
        raise make_os_error(failure.errno) if failure.errno else failure

    async def resolve(self, address: Address) -> list[Address]:
        return [Address(host, address.port) for _, host in await resolve_host(address)]

    def find_interface(self, host: str) -> Interface:
        if not is_ip_address(host):
            return Interface()
        if ipaddress.ip_address(host).is_loopback:
            return Interface("lo")
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        # The other node may use IPv6, while this machine cannot even create such a socket.
        with suppress(OSError):
            source = _find_source_ip(family, host)
            name = _map_hosts_to_interfaces(family).get(source or "")
            if name is not None:
                return Interface(name, _read_speed_mbit(name), source == find_external_ip(family))
        return Interface()


def _read_speed_mbit(name: str) -> int:
    """Return `Interface.speed_mbit`. We avoid sysfs, which may show another network namespace."""
    settings = array.array("B", _ETHTOOL_CMD.pack(_ETHTOOL_GSET, 0, 0))
    ifreq = struct.pack("16sP16x", name.encode(), settings.buffer_info()[0])
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        (link_type,) = struct.unpack_from("16xH", fcntl.ioctl(probe, _SIOCGIFHWADDR, ifreq))
        # Virtual devices claim 10 Gbit/s, whatever carries their packets.
        if link_type not in _HARDWARE_LINK_TYPES or _CONTAINER_INTERFACE.match(name):
            return 0
        with suppress(OSError):
            fcntl.ioctl(probe, _SIOCETHTOOL, ifreq)
    _, low, high = _ETHTOOL_CMD.unpack(settings)
    speed_mbit: int = high << 16 | low
    # Wi-Fi and the adapters of many virtual machines report no speed, but still beat a tunnel.
    return 1 if speed_mbit in (0, 0xFFFF, 0xFFFFFFFF) else speed_mbit


def _wrap_connected_socket(established: trio.socket.SocketType) -> TcpStream:
    try:
        return TcpStream(established)
    except OSError:  # getpeername() fails if the peer has already disconnected.
        established.close()
        raise


def _bind_tcp_and_udp(family: int, host: str, port: int) -> TrioPort:
    stream = socket.socket(family, socket.SOCK_STREAM)
    datagram = socket.socket(family, socket.SOCK_DGRAM)
    close_in_forked_children(datagram)
    try:
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        for sock in (stream, datagram):
            if family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            sock.setblocking(False)
        stream.bind((host, port))
        datagram.bind((host, stream.getsockname()[1]))
        configure_udp_socket(datagram)
        stream.listen(_LISTEN_BACKLOG)
    except BaseException:
        stream.close()
        datagram.close()
        raise
    return TrioPort(trio.socket.from_stdlib_socket(stream), UdpSocket(datagram))


async def resolve_host(address: Address) -> list[tuple[int, str]]:
    """Resolve a host to (family, IP address) pairs, in the resolver's order."""
    try:
        if "\0" in address.host:  # getaddrinfo would silently truncate the name.
            raise ValueError
        lookup = partial(socket.getaddrinfo, address.host, address.port, type=socket.SOCK_STREAM)
        if is_ip_address(address.host):
            await trio.lowlevel.checkpoint()
            results = lookup(flags=socket.AI_NUMERICHOST)
        else:
            limiter = _dns_limiter.get(trio.CapacityLimiter(MAX_DNS_THREADS))
            _dns_limiter.set(limiter)
            results = await trio.to_thread.run_sync(lookup, abandon_on_cancel=True, limiter=limiter)
    except ValueError as error:
        raise OSError(errno.EINVAL, f"invalid hostname: {address.host!r}") from error
    return [(int(family), str(sockaddr[0])) for family, _, _, _, sockaddr in results]


def advertised_address(address: Address, family: int) -> Address:
    """Return `address` with a wildcard host replaced by one of this machine's addresses."""
    if not ipaddress.ip_address(address.host).is_unspecified:
        return address
    host = find_external_ip(family) or ("::1" if family == socket.AF_INET6 else "127.0.0.1")
    return Address(host, address.port)


def _find_source_ip(family: int, remote_host: str) -> str | None:
    """Return the source address of the route to `remote_host`, or None if there is no route."""
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((remote_host, 9))  # Connecting a UDP socket sends no packets.
        except OSError:
            return None
        return str(probe.getsockname()[0])


def find_external_ip(family: int) -> str | None:
    """Return an IP address at which other machines can reach this one, or None.

    Prefers the source address of the default route, then the first interface with an address.
    """
    remote_host = "2001:db8::1" if family == socket.AF_INET6 else "192.0.2.1"  # RFC 5737, RFC 3849
    source = _find_source_ip(family, remote_host)
    if source is not None:
        return source
    if family == socket.AF_INET6:
        return next((host for _, host in _iter_global_ipv6_addresses()), None)
    return next(
        (str(host) for _, host in _iter_interface_addresses() if not host.is_loopback), None
    )


def _map_hosts_to_interfaces(family: int) -> dict[str, str]:
    """Map each of this machine's IP addresses to the name of its interface."""
    if family == socket.AF_INET6:
        return {host: name for name, host in _iter_global_ipv6_addresses()}
    return {str(host): name for name, host in _iter_interface_addresses()}


def _iter_global_ipv6_addresses() -> Iterator[tuple[str, str]]:
    """Yield this machine's global-scope IPv6 addresses, each after the name of its interface."""
    with suppress(OSError), open("/proc/net/if_inet6", encoding="ascii") as table:
        for line in table:
            digits, _, _, scope, _, name = line.split()
            if scope == "00":
                yield name, str(ipaddress.IPv6Address(int(digits, 16)))


def _iter_interface_addresses() -> Iterator[tuple[str, ipaddress.IPv4Address]]:
    """Yield the name and primary IPv4 address of each network interface."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with suppress(OSError):
                ifreq = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", name.encode()))
                yield name, ipaddress.IPv4Address(ifreq[20:24])


class UdpSocket(DatagramSocket):
    """A UDP socket that reports which destination refused a datagram.

    With IP_RECVERR (see ip(7)), the kernel queues ICMP errors for an unconnected socket along with
    their destination, and wakes the reader.
    """

    def __init__(self, bound: socket.socket) -> None:
        self._socket = bound
        self._refusals: deque[Address] = deque(maxlen=_MAX_QUEUED_ICMP_ERRORS)
        self._received: deque[tuple[bytes, Address]] = deque()

    def send_to(self, data: bytes, address: Address) -> None:
        target = _to_sockaddr(address, self._socket.family)
        try:
            self._socket.sendto(data, target)
        except BlockingIOError:
            return
        except OSError:
            # This may be a pending error for an earlier datagram, which `receive` will report.
            with suppress(BlockingIOError):
                self._socket.sendto(data, target)

    async def receive(self) -> tuple[bytes, Address]:
        """Return the next datagram and its source, without a checkpoint if one is buffered."""
        while not (self._refusals or self._received):
            if self._socket.fileno() < 0:
                raise trio.ClosedResourceError("this socket is closed")
            await trio.lowlevel.wait_readable(self._socket)
            self._read_datagram_batch()
        if self._refusals:
            raise DatagramRefused(self._refusals.popleft())
        return self._received.popleft()

    def _read_datagram_batch(self) -> None:
        for _ in range(_DATAGRAM_BATCH_SIZE):
            try:
                data, source = self._socket.recvfrom(_MAX_DATAGRAM_BYTES)
            except BlockingIOError:
                self._drain_error_queue()
                return
            except OSError:
                # The error is raised only once; its details are in the error queue.
                if not self._drain_error_queue():
                    raise
                return
            self._received.append((data, sockaddr_to_address(source)))

    def close(self) -> None:
        self._received.clear()
        trio.lowlevel.notify_closing(self._socket)
        self._socket.close()

    def _drain_error_queue(self) -> bool:
        """Drain the socket's error queue. Return False if it was empty."""
        found = False
        while True:
            try:
                _, control, _, destination = self._socket.recvmsg(
                    1, 512, socket.MSG_ERRQUEUE | socket.MSG_DONTWAIT
                )
            except OSError:
                return found
            found = True
            if destination and _extract_icmp_errno(control) == errno.ECONNREFUSED:
                self._refusals.append(sockaddr_to_address(destination))


def configure_udp_socket(datagram: socket.socket) -> None:
    """Enlarge a UDP socket's buffers and enable ICMP error reporting."""
    for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
        advise_socket(datagram, socket.SOL_SOCKET, option, _DATAGRAM_BUFFER_BYTES)
    if datagram.family == socket.AF_INET6:
        advise_socket(datagram, socket.IPPROTO_IPV6, _IPV6_RECVERR, 1)
    else:
        advise_socket(datagram, socket.IPPROTO_IP, _IP_RECVERR, 1)


@lru_cache(maxsize=4096)
def _to_sockaddr(address: Address, family: int) -> tuple[str, int]:
    # A DNS lookup here would delay all other datagrams.
    if not is_ip_address(address.host):
        raise OSError(errno.EINVAL, f"{address.host!r} is not a numeric address")
    if (":" in address.host) != (family == socket.AF_INET6):
        raise OSError(errno.EAFNOSUPPORT, f"{address} does not match the socket's address family")
    return (address.host, address.port)


def _extract_icmp_errno(control: list[tuple[int, int, bytes]]) -> int:
    """Return the errno of an ICMP `sock_extended_err` in `control`, or 0 if there is none."""
    for level, kind, data in control:
        if (level, kind) in _RECVERR_CMSG_TYPES:
            code, origin = struct.unpack_from("=IB", data)
            return int(code) if origin in _ICMP_ORIGINS else 0
    return 0
