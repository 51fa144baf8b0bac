"""Pass file descriptors and read peer credentials over Unix sockets; see unix(7)."""

from __future__ import annotations

import socket
from array import array
from collections.abc import Callable, Iterable

FD_ANCILLARY_BYTES = socket.CMSG_SPACE(array("i").itemsize)
"""The ancillary buffer size that recvmsg(2) needs for one file descriptor."""
MAX_ANCILLARY_BYTES = socket.CMSG_SPACE(253 * array("i").itemsize)
"""The size for as many as one message can carry (SCM_MAX_FD)."""

AncillaryMessage = tuple[int, int, bytes]


def get_peer_uid(getsockopt: Callable[[int, int, int], bytes]) -> int:
    """Return the uid of a Unix socket's peer (SO_PEERCRED), given its `getsockopt` method."""
    # struct ucred is (pid, uid, gid).
    size = 3 * array("I").itemsize
    return array("I", getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size))[1]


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
