"""The rule for optional system calls, which only save time or space.

A file system, a container or a seccomp filter may refuse such a call with any error: for a reflink,
an unprivileged container answers EPERM and OpenZFS EAGAIN. So we do not list the refusals, but the
few errors that are none. After any other, the caller does the work with plain calls, which report
whatever is really wrong.

Mere advice, such as fadvise(2) or the size of a buffer, may fail with any error at all.
"""

import errno
import os
import stat
from collections.abc import Callable
from pathlib import PurePath
from typing import Protocol

from gossipcache.errors import DISK_FULL_ERRNOS
from gossipcache.system.os_errors import failed_call, suppress_failed_call

_DISK_FAILURE_ERRNOS = frozenset(
    (errno.EIO, errno.EROFS, errno.EUCLEAN, errno.EBADMSG, errno.ESTALE, errno.ENOTCONN)
)
"""ext4 and XFS report damage as EUCLEAN or EBADMSG. The last two mean that a mount is gone."""
_REPORTED_ERRNOS = DISK_FULL_ERRNOS | _DISK_FAILURE_ERRNOS | {errno.EEXIST}


class _Socket(Protocol):
    def setsockopt(self, level: int, option: int, value: int, /) -> None: ...


def is_refusal(error: OSError) -> bool:
    """Return whether plain calls should take over from an optional one that raised `error`.

    They should not if the disk is full or failing, because it may say so only once, or if the name
    that the call was to create is taken.
    """
    return error.errno not in _REPORTED_ERRNOS


def is_link_refusal(error: OSError) -> bool:
    """Like `is_refusal` for link(2), which an rclone mount refuses with EIO."""
    return is_refusal(error) or error.errno == errno.EIO


def try_call[*Ts](call: Callable[[*Ts], object], *arguments: *Ts) -> bool:
    """Make an optional system call, and return False if it is refused."""
    try:
        call(*arguments)
    except failed_call() as error:
        if not is_refusal(error):
            raise
        return False
    return True


def advise_socket(target: _Socket, level: int, option: int, value: int) -> None:
    """Set an option that only tunes a socket. A sandbox such as gVisor lacks some of them."""
    with suppress_failed_call():
        target.setsockopt(level, option, value)


def open_nonblocking(
    path: PurePath | str, flags: int, mode: int = 0o777, *, dir_fd: int | None = None
) -> int:
    """Like `os.open`, but do not wait for the other end of a FIFO, or for a device.

    O_NONBLOCK also fails on a regular file on which a server such as Samba has a lease. For that
    we wait, as `cp` does. The kernel ends the lease after /proc/sys/fs/lease-break-time.
    """
    try:
        return os.open(path, flags | os.O_NONBLOCK, mode, dir_fd=dir_fd)
    except BlockingIOError:
        if flags & os.O_CREAT:
            raise
        # O_PATH ignores leases, and keeps a FIFO from taking the file's place after the check.
        pinned = os.open(path, os.O_PATH | flags & os.O_NOFOLLOW, dir_fd=dir_fd)
        try:
            if not stat.S_ISREG(os.fstat(pinned).st_mode):
                raise
            return os.open(f"/proc/self/fd/{pinned}", flags & ~os.O_NOFOLLOW)
        finally:
            os.close(pinned)
