"""Pass file descriptors and read peer credentials over Unix sockets; see unix(7)."""

import socket
from array import array
from collections.abc import Callable, Iterable

MAX_FDS = 253
"""The most descriptors that one message can carry (SCM_MAX_FD)."""

AncillaryMessage = tuple[int, int, bytes]


def get_peer_credentials(getsockopt: Callable[[int, int, int], bytes]) -> tuple[int, ...]:
    """Return the pid, uid and gid of a Unix socket's peer, given its `getsockopt` method."""
    size = 3 * array("I").itemsize
    return tuple(array("I", getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size)))


def get_peer_uid(getsockopt: Callable[[int, int, int], bytes]) -> int:
    return get_peer_credentials(getsockopt)[1]


def measure_ancillary_bytes(fd_count: int) -> int:
    """Return the size of the buffer that recvmsg(2) needs for `fd_count` descriptors."""
    return socket.CMSG_SPACE(fd_count * array("i").itemsize)


def pack_fds(*fds: int) -> list[AncillaryMessage]:
    """Build the SCM_RIGHTS ancillary data that passes `fds` through sendmsg(2)."""
    return [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", fds).tobytes())]


def unpack_fds(ancillary: Iterable[AncillaryMessage]) -> list[int]:
    """Extract the file descriptors from ancillary data. The caller must close them."""
    fds = array("i")
    for level, kind, content in ancillary:
        if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
            fds.frombytes(content)
    return list(fds)
