"""Tell whether a program could write to a file through mmap(2) without changing its timestamps.

Linux sets them when a write causes a page fault. On a disk, that is the first write to a page since
it was mapped or written back. So a file that nobody has mapped for writing cannot change unnoticed.
A file system in memory maps a page writable as soon as it is read, so its timestamps prove nothing.

Flushing a file would bring back the faults too, but an import of new files would wait for the disk.
"""

import errno
import fcntl
import os
import re
import signal
import time
from functools import lru_cache

from gossipcache.system.filesystem import DiskFile, FileStat
from gossipcache.system.mounts import read_mounts
from gossipcache.system.os_errors import failed_call, suppress_failed_call

MAX_WRITEBACK_AGE_NS = 60 * 10**9
"""Writes through mmap(2) change the mtime once after each writeback, and so at least this often."""
MOUNT_TABLE_TTL_S = 0.25
_CLOCK_LAG_NS = 10**7
"""How far the clock of timestamps may be behind."""
_MEMORY_TYPES = ("tmpfs", "devtmpfs", "ramfs", "hugetlbfs")
_NETWORK_PREFIXES = ("nfs", "cifs", "smb")
"""These refuse a lease unless their server has granted one."""
_SHARED_MAPPING = re.compile(rb"^\S+ .w.s \S+ \S+ (\d+)", re.MULTILINE)


class _MappedInodes:
    """The files that the processes within our sight have mapped for writing."""

    def __init__(self) -> None:
        self._snapshot = 0, frozenset[int]()

    def has(self, found: FileStat) -> bool:
        # A mapping that can write without a fault has set the ctime, so a later list includes it.
        listed_at_ns, inodes = self._snapshot
        if found.ctime_ns >= listed_at_ns or found.inode in inodes:
            _, inodes = self._snapshot = time.time_ns() - _CLOCK_LAG_NS, _list_mapped_inodes()
        return found.inode in inodes


_mapped_inodes = _MappedInodes()


def is_in_memory(device: int) -> bool:
    """Return whether `device` is a file system such as tmpfs, whose files can change unnoticed."""
    return _find_virtual_type(device) in _MEMORY_TYPES


def may_have_mapped_writer(file: DiskFile, found: FileStat) -> bool:
    """Return whether a program may be able to change `file`, and leave its metadata as `found`.

    Call this between the stat and the read: a writer could be gone by the end of the read.
    """
    refusal = try_read_lease(file, found.device)
    if refusal is not None:
        return refusal == errno.EAGAIN or time.time_ns() - found.ctime_ns < MAX_WRITEBACK_AGE_NS
    # On overlayfs, a mapping holds only the underlying file open, which our lease does not see.
    return _may_be_overlay(found.device) and _mapped_inodes.has(found)


def try_read_lease(file: DiskFile, device: int) -> int | None:
    """Take a read lease and give it back. Return the errno of a refusal.

    That is EAGAIN if the file is open or mapped for writing, in any container. We cannot tell on a
    network file system, or for the file of another user.
    """
    descriptor = file.fileno()
    if descriptor is None or _find_virtual_type(device).startswith(_NETWORK_PREFIXES):
        return errno.EOPNOTSUPP
    try:
        # A writer that came just now would send us SIGIO, which kills. SIGURG does not.
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except failed_call() as error:
        return error.errno
    return None


def _may_be_overlay(device: int) -> bool:
    # If its layers are on several file systems, its files have devices that no mount has.
    if os.major(device) or _find_virtual_type(device) not in ("overlay", ""):
        return False
    return "overlay" in _get_types().values()


def _find_virtual_type(device: int) -> str:
    """Return the type of a mounted file system that has no block device, or else ""."""
    return "" if os.major(device) else _get_types().get(device, "")


def _get_types() -> dict[int, str]:
    return _read_types(time.monotonic() // MOUNT_TABLE_TTL_S)


@lru_cache(maxsize=1)
def _read_types(_period: float) -> dict[int, str]:
    return {mount.device: mount.file_system_type for mount in read_mounts()}


def _list_mapped_inodes() -> frozenset[int]:
    inodes: set[int] = set()
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress_failed_call(), open(f"/proc/{pid}/maps", "rb") as maps:
            inodes.update(map(int, _SHARED_MAPPING.findall(maps.read())))
    return frozenset(inodes)
