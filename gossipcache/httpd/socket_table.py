"""Find the user behind a local TCP connection in the kernel's socket table.

TCP has no SO_PEERCRED, but /proc/net/tcp and /proc/net/tcp6 list the owner of every socket in our
network namespace (see proc_net(5)).
"""

from __future__ import annotations

import struct
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import NamedTuple

from gossipcache.model.ids import Address
from gossipcache.system.filesystem import ROOT_UID

TABLE_DIRECTORY = Path("/proc/net")
MAX_READ_ATTEMPTS = 3
"""The kernel produces a table page by page, and can skip a row if other sockets close meanwhile."""
_ESTABLISHED = "01"


class _Row(NamedTuple):
    uid: int
    inode: int


def find_socket_owner(local: Address, remote: Address) -> int | None:
    """Return the uid that owns the socket at `local` that is connected to `remote`.

    Returns None if no process has such a socket open, or if the table is unreadable. This blocks.
    """
    row = _find_row(local, remote)
    if row is None:
        return None
    # A closed socket shows uid 0, and the kernel does not read a row's uid and inode atomically.
    # Closing cannot be undone, so a socket that still has its inode was open during the first read.
    if row.uid == ROOT_UID and _find_row(local, remote) != row:
        return None
    return row.uid


def _find_row(local: Address, remote: Address) -> _Row | None:
    for _ in range(MAX_READ_ATTEMPTS):
        for table, key in _build_keys(local, remote).items():
            with suppress(OSError):  # For example, the kernel has no IPv6.
                row = _search_table(TABLE_DIRECTORY / table, key)
                if row is not None:
                    return row
    return None


def _search_table(path: Path, key: str) -> _Row | None:
    with path.open(encoding="ascii") as lines:
        for line in lines:
            if key not in line:
                continue
            fields = line.split()
            row = _Row(uid=int(fields[7]), inode=int(fields[9]))
            # Without an inode, the socket belongs to no process, and its uid means nothing.
            if row.inode:
                return row
    return None


def _build_keys(local: Address, remote: Address) -> dict[str, str]:
    """Return the text that identifies the connection in each table that may list it."""
    local_ip, remote_ip = _to_ipv6(local.host), _to_ipv6(remote.host)
    ips_by_table: dict[str, tuple[IPv4Address | IPv6Address, IPv4Address | IPv6Address]] = {}
    if local_ip.ipv4_mapped and remote_ip.ipv4_mapped:
        ips_by_table["tcp"] = (local_ip.ipv4_mapped, remote_ip.ipv4_mapped)
    # An IPv6 socket can connect to an IPv4 address, as Java's do.
    ips_by_table["tcp6"] = (local_ip, remote_ip)
    keys = {}
    for table, (ours, theirs) in ips_by_table.items():
        endpoints = f"{_format_endpoint(ours, local.port)} {_format_endpoint(theirs, remote.port)}"
        # In any other state, the row may be a new socket that reuses the port of a closed one.
        keys[table] = f": {endpoints} {_ESTABLISHED} "
    return keys


def _to_ipv6(host: str) -> IPv6Address:
    ip = ip_address(host)
    return ip if isinstance(ip, IPv6Address) else IPv6Address(f"::ffff:{ip}")


def _format_endpoint(ip: IPv4Address | IPv6Address, port: int) -> str:
    """Format an address as the kernel does: as 32-bit words in the machine's byte order."""
    words = "".join(f"{word:08X}" for (word,) in struct.iter_unpack("=I", ip.packed))
    return f"{words}:{port:04X}"
