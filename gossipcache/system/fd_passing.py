"""Pass file descriptors and read peer credentials over Unix sockets; see unix(7)."""

from __future__ import annotations

import socket
from array import array
from collections.abc import Callable, Iterable

ROOM_BYTES = socket.CMSG_SPACE(array("i").itemsize)
"""What recvmsg(2) needs to receive one descriptor."""

Ancillary = tuple[int, int, bytes]


def user_of(socket_option: Callable[[int, int, int], bytes]) -> int:
    """The user on the other side of a Unix socket, by its `getsockopt`: unix(7), SO_PEERCRED."""
    # `struct ucred` has the ids of a process, its user and its group.
    size = 3 * array("I").itemsize
    return array("I", socket_option(socket.SOL_SOCKET, socket.SO_PEERCRED, size))[1]


def with_file(file: int) -> list[Ancillary]:
    """The ancillary data by which sendmsg(2) passes the open `file` to the other process."""
    return [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", [file]).tobytes())]


def files_in(received: Iterable[Ancillary]) -> list[int]:
    """The descriptors that came with a message, for the caller to close."""
    files = array("i")
    for level, kind, content in received:
        if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
            files.frombytes(content)
    return list(files)
