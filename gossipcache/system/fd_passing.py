"""Pass file descriptors and read peer credentials over Unix sockets; see unix(7)."""

from __future__ import annotations

import socket
from array import array
from collections.abc import Callable, Iterable

FD_ANCILLARY_BYTES = socket.CMSG_SPACE(array("i").itemsize)
"""What recvmsg(2) needs to receive one descriptor."""

AncillaryMessage = tuple[int, int, bytes]


def get_peer_uid(getsockopt: Callable[[int, int, int], bytes]) -> int:
    """The user on the other side of a Unix socket, by its `getsockopt`: unix(7), SO_PEERCRED."""
    # `struct ucred` has the ids of a process, its user and its group.
    size = 3 * array("I").itemsize
    return array("I", getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size))[1]


def pack_fd(fd: int) -> list[AncillaryMessage]:
    """The ancillary data by which sendmsg(2) passes the open `file` to the other process."""
    return [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", [fd]).tobytes())]


def unpack_fds(ancillary: Iterable[AncillaryMessage]) -> list[int]:
    """The descriptors that came with a message, for the caller to close."""
    fds = array("i")
    for level, kind, content in ancillary:
        if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
            fds.frombytes(content)
    return list(fds)
