"""Read a file as a scan has found it, while other programs go on working with it.

After each read, we compare the file's stamp with that of the scan:

    equal                    The data is right.
    only another ctime       It was probably renamed, linked or unlinked.
    a larger size            It has probably only grown.
    anything else            That version is lost.

A rewrite can look like either of the two middle cases, so `confirm` then reads the file again.
If two passes agree, the file had those bytes at the moment between them.
"""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import cache
from pathlib import Path, PurePath

from blake3 import blake3

from gossipcache.files.stat_cache import CLOCK_TICK_NS, FileStamp
from gossipcache.system.chunks import CHUNK_BYTES
from gossipcache.system.disk import OsDisk, OsFile, read_with_stat
from gossipcache.system.filesystem import FileStat

_close_lock = threading.Lock()
"""Keeps a descriptor open while a reader duplicates it."""


class FileVersion:
    """The version of the file at `path` that `stamp` describes. Several threads may read it.

    Attributes:
        digest: That of its content, once it is known.
        is_lost: Whether it has changed, has vanished or is unreadable. This is final.
        error: Why it is unreadable, if it has not changed.
        is_touched: Whether its stamp has changed in a way that may be harmless.
        has_grown: Whether we have seen it larger.
    """

    __slots__ = ("_held", "digest", "error", "has_grown", "is_lost", "is_touched", "path", "stamp")

    def __init__(self, path: str, stamp: FileStat | FileStamp) -> None:
        self.path = path
        self.stamp = stamp
        self.digest: bytes | None = None
        self.error: OSError | None = None
        self.is_lost = self.is_touched = self.has_grown = False
        self._held: OsFile | None = None

    def hold(self) -> None:
        """Keep the file open until `release`, so that it no longer needs its name."""
        with suppress(OSError):  # A read finds out why.
            self._held = self._open()

    def release(self) -> None:
        with _close_lock:
            file, self._held = self._held, None
        if file is not None:
            file.close()

    def _open(self) -> OsFile:
        with _close_lock:
            if self._held is not None:
                return OsDisk().duplicate(self._held)
        return OsDisk().open(PurePath(self.path), "read")

    def read(self, offset: int, count: int) -> bytes | None:
        """Return a range, or None if the version is lost. Only `confirm` vouches for the data."""
        if self.is_lost:
            return None
        try:
            data, found = self._read_with_stat(offset, count)
            if self._may_be_appending(found):
                time.sleep(CLOCK_TICK_NS / 10**9)
                data, found = self._read_with_stat(offset, count)
        except OSError as error:
            self._record_error(error)
            return None
        self._compare(found)
        if len(data) < count and not self.is_lost:  # As with the files of sysfs.
            self._record_error(OSError(errno.EIO, "it is shorter than its size"))
        return None if self.is_lost else data

    def _read_with_stat(self, offset: int, count: int) -> tuple[bytes, FileStat]:
        if self._held is None:
            return read_with_stat(self.path, offset, count)
        with closing(self._open()) as file:
            return file.read_at(offset, count), file.stat()

    def _may_be_appending(self, found: FileStat) -> bool:
        """Return whether we may have looked between the two steps of write(2): mtime, then size."""
        if found.mtime_ns == self.stamp.mtime_ns or found.size != self.stamp.size:
            return False
        return abs(time.time_ns() - found.mtime_ns) < CLOCK_TICK_NS

    def _compare(self, found: FileStat) -> None:
        stamp = self.stamp
        if found.inode != stamp.inode:
            self.is_lost = True
        elif found.size > stamp.size:
            self.is_touched = self.has_grown = True
        elif found.size < stamp.size or found.mtime_ns != stamp.mtime_ns:
            self.is_lost = True
        elif found.ctime_ns != stamp.ctime_ns:
            self.is_touched = True

    def _record_error(self, error: OSError) -> None:
        has_changed = False
        with suppress(OSError):
            has_changed = not is_same_version(OsDisk().stat(self.path), self.stamp)
        if isinstance(error, PermissionError) or not has_changed:
            error.filename = self.path
            self.error = error
        self.is_lost = True

    def refresh(self) -> None:
        """Bring the attributes up to date, without reading any content."""
        self.read(0, 0)

    def compute_digest(self, check_cancelled: Callable[[], None]) -> bytes | None:
        """Hash the scanned length, or return None if the version is lost."""
        hasher, size = blake3(), self.stamp.size
        for offset in range(0, max(size, 1), CHUNK_BYTES):  # An empty file may have changed too.
            check_cancelled()
            data = self.read(offset, min(CHUNK_BYTES, size - offset))
            if data is None:
                return None
            hasher.update(data)
        return hasher.digest()

    def confirm(self, digest: bytes, check_cancelled: Callable[[], None]) -> bool:
        """Return whether the file really had the content that a pass has read. Else it is lost."""
        is_right = True
        if self.is_touched:
            matches_earlier_pass = self.digest in (None, digest)
            is_right = matches_earlier_pass and self.compute_digest(check_cancelled) == digest
        if is_right:
            self.digest = digest
        else:
            self.is_lost = True
        return is_right

    def find_data(self, start: int, end: int) -> tuple[int, int]:
        """Like `DiskFile.find_data`. Only a later read shows whether it was the right version."""
        with suppress(OSError), closing(self._open()) as file:
            start, end = file.find_data(start, end)
        return start, end

    def has_writer(self) -> bool:
        """Return whether the file is open for writing, in which case it gets no read lease.

        We cannot tell on a network file system, or for the file of another user.
        """
        try:
            with closing(self._open()) as file:
                if file.stat().device in _list_network_devices():
                    return False
                # A writer that came just now would send us SIGIO, which kills. SIGURG does not.
                fcntl.fcntl(file.fileno(), fcntl.F_SETSIG, signal.SIGURG)
                fcntl.fcntl(file.fileno(), fcntl.F_SETLEASE, fcntl.F_RDLCK)
                fcntl.fcntl(file.fileno(), fcntl.F_SETLEASE, fcntl.F_UNLCK)
        except OSError as error:
            return error.errno == errno.EAGAIN
        return False


@cache
def _list_network_devices() -> set[int]:
    """Return the mounted file systems that refuse a lease unless their server has granted one."""
    devices = set()
    for line in Path("/proc/self/mountinfo").read_bytes().splitlines():
        mount, _, file_system = line.partition(b" - ")
        if file_system.startswith((b"nfs", b"cifs", b"smb")):
            major, minor = mount.split()[2].split(b":")
            devices.add(os.makedev(int(major), int(minor)))
    return devices


def is_same_version(found: FileStat | None, expected: FileStat | FileStamp) -> bool:
    """Return whether a file has been neither written to nor replaced."""
    return (
        found is not None
        and found.ctime_ns == expected.ctime_ns
        and found.mtime_ns == expected.mtime_ns
        and found.inode == expected.inode
        and found.size == expected.size
    )
