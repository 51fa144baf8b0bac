"""An open file of a simulated disk: `gossipcache.system.filesystem.DiskFile`."""

from __future__ import annotations

import errno
import os
from pathlib import PurePath
from typing import TYPE_CHECKING

from gossipcache.errors import IntegrityError
from gossipcache.system.filesystem import Buffer, DiskFile, FileStat
from sim.storage.inodes import FileInode

if TYPE_CHECKING:
    from sim.storage.disk import SimDisk


class SimFile:
    """An open file of a `SimDisk`."""

    def __init__(self, disk: SimDisk, inode: FileInode, path: PurePath, writable: bool) -> None:
        self._disk = disk
        self.inode = inode
        self.path = path
        self._writable = writable
        self._closed = False
        disk.open_files += 1

    def read_at(self, offset: int, count: int) -> bytes:
        """Up to `count` bytes from `offset`; fewer only at the end of the file."""
        self._check_open()
        return self._disk.read(self.inode, offset, count)

    def read_into(self, offset: int, buffer: memoryview) -> int:
        """Fills `buffer` from `offset`; returns the number of bytes, short only at the end."""
        data = self.read_at(offset, len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def write_at(self, offset: int, data: Buffer) -> None:
        """Writes all of `data` at `offset`. Raises `NoSpace`."""
        self._check_open(write=True)
        self._disk.write(self.inode, self.path, offset, bytes(data))

    def copy_from(self, source: DiskFile, start: int, count: int, at: int) -> None:
        """Copies a part of `source` here."""
        if source.size() < start + count:
            raise IntegrityError("a file is shorter than it was")
        self.write_at(at, source.read_at(start, count))

    def allocate(self, size: int) -> None:
        """Makes the file `size` bytes long. Raises `NoSpace`."""
        self.truncate(size)

    def truncate(self, size: int) -> None:
        """Makes the file exactly `size` bytes long."""
        self._check_open(write=True)
        self._disk.resize(self.inode, self.path, size)

    def punch_hole(self, offset: int, count: int) -> bool:
        """Gives back the room of these bytes, which read as zeros then."""
        self._check_open(write=True)
        self._disk.punch(self.inode, offset, count)
        return True

    def size(self) -> int:
        """The file's length in bytes."""
        self._check_open()
        return len(self.inode.data)

    def stat(self) -> FileStat:
        """As `Disk.stat`."""
        self._check_open()
        return self._disk.stat_inode(self.inode)

    def sync(self) -> None:
        """Returns when all writes are durable."""
        self._check_open()
        self._disk.sync(self.inode)

    def is_corrupt(self, offset: int, count: int) -> bool:
        """Whether one of `count` bytes from `offset` decayed on the medium."""
        return self.inode.is_corrupt(offset, count)

    def fileno(self) -> None:
        """There is no descriptor."""

    def close(self) -> None:
        """Releases the file; a second call does nothing."""
        if not self._closed:
            self._closed = True
            self._disk.open_files -= 1

    def _check_open(self, *, write: bool = False) -> None:
        self._disk.check_alive()
        if self._closed or (write and not self._writable):
            raise OSError(errno.EBADF, os.strerror(errno.EBADF), str(self.path))
