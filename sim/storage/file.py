"""A simulated `gossipcache.system.filesystem.DiskFile`."""

import errno
import os
from pathlib import PurePath

from gossipcache.errors import IntegrityError
from gossipcache.system.filesystem import Buffer, DiskFile, FileStat
from sim.storage.inodes import FileInode
from sim.storage.volume import Volume


class SimFile:
    """An open file on a `Volume`."""

    def __init__(self, volume: Volume, inode: FileInode, path: PurePath, writable: bool) -> None:
        self._volume = volume
        self.inode = inode
        self.path = path
        self._writable = writable
        self._closed = False
        volume.open_files += 1

    def read_at(self, offset: int, count: int) -> bytes:
        """Read `count` bytes at `offset`, or fewer at EOF."""
        self._check_open()
        return self._volume.read(self.inode, offset, count)

    def read_into(self, offset: int, buffer: memoryview) -> int:
        """Read into `buffer` at `offset` and return the byte count, which is short only at EOF."""
        data = self.read_at(offset, len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def find_data(self, start: int, end: int) -> tuple[int, int]:
        """Return the whole range, like a file system that does not report holes."""
        return start, end

    def write_at(self, offset: int, data: Buffer) -> None:
        """Write all of `data` at `offset`. Raises `NoSpace` if the disk is full."""
        self._check_open(write=True)
        self._volume.write(self.inode, self.path, offset, bytes(data))

    def copy_from(self, source: DiskFile, start: int, count: int, at: int) -> None:
        """Copy `count` bytes from offset `start` in `source` to offset `at` in this file."""
        if source.size() < start + count:
            raise IntegrityError("source file was truncated during the copy")
        self.write_at(at, source.read_at(start, count))

    def allocate(self, size: int) -> None:
        """Preallocate the file to `size` bytes. Raises `NoSpace` if the disk is full."""
        self.truncate(size)

    def truncate(self, size: int) -> None:
        """Truncate or extend the file to `size` bytes."""
        self._check_open(write=True)
        self._volume.resize(self.inode, self.path, size)

    def punch_hole(self, offset: int, count: int) -> bool:
        """Deallocate a byte range, which then reads as zeros."""
        self._check_open(write=True)
        self._volume.punch_hole(self.inode, offset, count)
        return True

    def size(self) -> int:
        self._check_open()
        return len(self.inode.data)

    def stat(self) -> FileStat:
        self._check_open()
        return self._volume.stat_inode(self.inode)

    def enable_write_behind(self) -> None:
        """Do nothing, because write-behind makes no promise of durability."""

    def drop_cache(self, end: int) -> None:
        """Do nothing, because reads take no time."""

    def sync(self) -> None:
        """Make all writes durable, like fsync(2)."""
        self._check_open()
        self._volume.sync(self.inode)

    def is_corrupt(self, offset: int, count: int) -> bool:
        """Return whether a disk fault has corrupted any byte in the range."""
        return self.inode.is_corrupt(offset, count)

    def fileno(self) -> None:
        """Return None, because simulated files have no descriptor."""

    def close(self) -> None:
        """Close the file. Idempotent."""
        if not self._closed:
            self._closed = True
            self._volume.open_files -= 1

    def _check_open(self, *, write: bool = False) -> None:
        self._volume.check_available()
        if self._closed or (write and not self._writable):
            raise OSError(errno.EBADF, os.strerror(errno.EBADF), str(self.path))
