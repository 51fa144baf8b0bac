"""Find the user who owns a local TCP or UDP socket in the kernel's socket table.

Neither has SO_PEERCRED, but the kernel knows the owner of every socket in our network namespace.
sock_diag(7) looks one up by its addresses, in constant time. Some kernels and sandboxes lack it, so
if it gives no answer, we search the listings in /proc/net (see proc_net(5)).
"""

import socket
import struct
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import Literal, NamedTuple

from gossipcache.model.ids import Address
from gossipcache.system.concurrency import ThreadStartError, run_in_thread
from gossipcache.system.filesystem import ROOT_UID

TABLE_DIRECTORY = Path("/proc/net")
MAX_READ_ATTEMPTS = 3
"""The kernel produces a listing page by page, and can skip a row if other sockets close."""
_ESTABLISHED, _UNCONNECTED, _LISTENING = 1, 7, 10  # net/tcp_states.h

# From linux/netlink.h, linux/sock_diag.h and linux/inet_diag.h.
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST = 4, 20, 1
_ALL_STATES = _NO_COOKIE = 0xFFFFFFFF
_REQUEST = struct.Struct("=IHH8x BB2xI 2s2s16s16s4xII")
"""`struct nlmsghdr`, followed by `struct inet_diag_req_v2`."""
_RESPONSE = struct.Struct("=4xH10x xB62xII")
"""The type in `struct nlmsghdr`, and the state, uid and inode in `struct inet_diag_msg`."""

_IpAddress = IPv4Address | IPv6Address


class _Query(NamedTuple):
    protocol: Literal["tcp", "udp"]
    state: int
    local: Address
    remote: Address


class _Row(NamedTuple):
    state: int
    uid: int
    inode: int


async def find_socket_owner(local: Address, remote: Address) -> int | None:
    """Return the uid that owns the TCP socket at `local` that is connected to `remote`.

    Returns None if no process has such a socket open, or if the table is unreadable.
    """
    # In any other state, the row may be a new socket that reuses the port of a closed one.
    return await _find_owner(_Query("tcp", _ESTABLISHED, local, remote))


async def find_socket_inode(local: Address, remote: Address) -> int | None:
    """Return the inode of the socket that `find_socket_owner` looks for, or None."""
    row = await _find_row(_Query("tcp", _ESTABLISHED, local, remote))
    return row.inode if row and row.inode else None


async def find_server_owner(server: Address, client: Address) -> int | None:
    """Return the uid behind `server`, to which `client` has connected, or None if it is unknown."""
    # A connection has no owner until it is accepted. One that still waits after we have looked at
    # the listener belongs to that listener, because closing a listener resets its queue.
    listener = await _find_owner(_Query("tcp", _LISTENING, server, _get_wildcard(server)))
    acceptor = await find_socket_owner(server, client)
    return listener if acceptor is None else acceptor


async def find_udp_socket_owner(local: Address) -> int | None:
    """Return the uid that owns the unconnected UDP socket at `local`, or None if it is unknown."""
    return await _find_owner(_Query("udp", _UNCONNECTED, local, _get_wildcard(local)))


def _get_wildcard(address: Address) -> Address:
    return Address("::" if ":" in address.host else "0.0.0.0", 0)


async def _find_owner(query: _Query) -> int | None:
    row = await _find_row(query)
    # Without an inode, the socket belongs to no process, and its uid means nothing.
    if row is None or row.state != query.state or not row.inode:
        return None
    # A closed socket shows uid 0, and the kernel does not read a row's uid and inode atomically.
    # Closing cannot be undone, so a socket that still has its inode was open during the first read.
    if row.uid == ROOT_UID and await _find_row(query) != row:
        return None
    return row.uid


async def _find_row(query: _Query) -> _Row | None:
    with suppress(OSError):
        row = _ask_sock_diag(query)
        if row is not None:
            return row
    try:
        return await run_in_thread(partial(_search_listings, query))
    except ThreadStartError:
        return None


def _ask_sock_diag(query: _Query) -> _Row | None:
    """Return the socket that would get a packet from `query.remote` to `query.local`."""
    # For UDP, the kernel takes the addresses in the order of that packet.
    first, second = query.local, query.remote
    if query.protocol == "udp":
        first, second = second, first
    first_ip, second_ip = _list_ip_pairs(first, second)[0]
    request = _REQUEST.pack(
        *(_REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST),
        socket.AF_INET if first_ip.version == 4 else socket.AF_INET6,
        socket.IPPROTO_TCP if query.protocol == "tcp" else socket.IPPROTO_UDP,
        _ALL_STATES,
        *(first.port.to_bytes(2), second.port.to_bytes(2), first_ip.packed, second_ip.packed),
        *(_NO_COOKIE, _NO_COOKIE),
    )
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(request)  # The response is queued before this returns.
        response = kernel.recv(_RESPONSE.size, socket.MSG_DONTWAIT)
    kind, *fields = _RESPONSE.unpack(response.ljust(_RESPONSE.size, b"\0"))
    return _Row(*fields) if kind == _SOCK_DIAG_BY_FAMILY else None


def _search_listings(query: _Query) -> _Row | None:
    for _ in range(MAX_READ_ATTEMPTS):
        for local_ip, remote_ip in _list_ip_pairs(query.local, query.remote):
            name = query.protocol if local_ip.version == 4 else f"{query.protocol}6"
            local = _format_endpoint(local_ip, query.local.port)
            remote = _format_endpoint(remote_ip, query.remote.port)
            with suppress(OSError):  # For example, the kernel has no IPv6.
                key = f": {local} {remote} {query.state:02X} "
                row = _search_listing(TABLE_DIRECTORY / name, key)
                if row is not None:
                    return row
    return None


def _search_listing(path: Path, key: str) -> _Row | None:
    with path.open(encoding="ascii") as lines:
        for line in lines:
            if key in line:
                fields = line.split()
                return _Row(state=int(fields[3], 16), uid=int(fields[7]), inode=int(fields[9]))
    return None


def _list_ip_pairs(first: Address, second: Address) -> list[tuple[_IpAddress, _IpAddress]]:
    """Return the two hosts in each address family that a socket between them may have."""
    first_ip, second_ip = _to_ipv6(first.host), _to_ipv6(second.host)
    if first_ip.ipv4_mapped is None or second_ip.ipv4_mapped is None:
        return [(first_ip, second_ip)]
    # An IPv6 socket can connect to an IPv4 address, as Java's do.
    return [(first_ip.ipv4_mapped, second_ip.ipv4_mapped), (first_ip, second_ip)]


def _to_ipv6(host: str) -> IPv6Address:
    ip = ip_address(host)
    return ip if isinstance(ip, IPv6Address) else IPv6Address(f"::ffff:{ip}")


def _format_endpoint(ip: _IpAddress, port: int) -> str:
    """Format an address as the kernel does: as 32-bit words in the machine's byte order."""
    words = "".join(f"{word:08X}" for (word,) in struct.iter_unpack("=I", ip.packed))
    return f"{words}:{port:04X}"
