"""An open folder of a simulated disk: `gossipcache.system.filesystem.DirHandle`."""

from __future__ import annotations

import errno
from pathlib import PurePath
from typing import TYPE_CHECKING

from gossipcache.system.filesystem import DirHandle, DiskFile, FileStat, OpenMode, RenameMode
from sim.storage import paths
from sim.storage.inodes import DirInode, Inode, SymlinkInode

if TYPE_CHECKING:
    from sim.storage.disk import SimDisk
    from sim.storage.file import SimFile


class SimDirHandle:
    """An open folder of a `SimDisk`."""

    def __init__(self, disk: SimDisk, inode: DirInode, path: PurePath) -> None:
        """`path` is for messages only."""
        self._disk = disk
        self._inode = inode
        self._path = path
        self._closed = False
        disk.open_files += 1

    def open(self, name: str, mode: OpenMode) -> SimFile:
        """Opens a regular file."""
        return self._disk.open_in(self._require_open(), name, self._path / name, mode)

    def open_dir(self, name: str) -> SimDirHandle:
        """Opens a folder in this one."""
        inode = self._lookup(name)
        if not isinstance(inode, DirInode):
            raise paths.os_error(errno.ENOTDIR, self._path / name)
        return SimDirHandle(self._disk, inode, self._path / name)

    def make_dir(self, name: str) -> SimDirHandle:
        """Makes and opens a folder."""
        if name in self._require_open().entries:
            raise paths.os_error(errno.EEXIST, self._path / name)
        self._disk.mkdir_in(self._require_open(), name)
        return self.open_dir(name)

    def stat(self, name: str = ".") -> FileStat | None:
        """The stamp of what stands at `name`."""
        inode = self._require_open() if name == "." else self._require_open().entries.get(name)
        return None if inode is None else self._disk.stat_inode(inode)

    def list_names(self) -> list[str]:
        """The names in the folder, sorted."""
        return sorted(self._require_open().entries)

    def is_owned_by_user(self) -> bool:
        """A simulated machine has one user."""
        return True

    def rename(self, name: str, target_dir: DirHandle, new: str, mode: RenameMode) -> None:
        """Moves a file, link or folder."""
        assert isinstance(target_dir, SimDirHandle)
        self._lookup(name)
        target, path = target_dir._require_open(), target_dir._path / new
        if mode == "new" and new in target.entries:
            raise paths.os_error(errno.EEXIST, path)
        if mode == "exchange":
            target_dir._lookup(new)
        self._disk.rename_in(self._require_open(), name, target, new, path, swap=mode == "exchange")

    def link(self, existing: DiskFile, name: str) -> None:
        """Another name for an open file."""
        self._disk.link_in(existing, self._require_open(), name, self._path / name)

    def clone(self, source: DiskFile, name: str) -> bool:
        """A copy made at once, as by reflink."""
        return self._disk.clone_in(source, self._require_open(), name, self._path / name)

    def symlink(self, target: str, name: str) -> None:
        """Makes a symbolic link."""
        if name in self._require_open().entries:
            raise paths.os_error(errno.EEXIST, self._path / name)
        self._disk.symlink_in(target, self._require_open(), name)

    def creation_mode(self, mode: int, umask: int) -> int:
        """A simulated disk has no ACLs."""
        return mode & ~umask

    def set_mode(self, name: str, mode: int) -> None:
        """chmod(2)."""
        inode = self._lookup(name)
        if isinstance(inode, SymlinkInode):
            raise paths.os_error(errno.ELOOP, self._path / name)
        self._disk.set_inode_mode(inode, mode)

    def set_mtime(self, name: str, mtime_ns: int) -> None:
        """utimensat(2)."""
        self._disk.set_inode_mtime(self._lookup(name), mtime_ns)

    def remove(self, name: str) -> None:
        """Removes a file, a link or an empty folder."""
        inode = self._lookup(name)
        if isinstance(inode, DirInode) and inode.entries:
            raise paths.os_error(errno.ENOTEMPTY, self._path / name)
        self._disk.remove_in(self._require_open(), name)

    def clear(self) -> None:
        """Removes all that is in the folder."""
        for name in self.list_names():
            if isinstance(self._lookup(name), DirInode):
                self.open_dir(name).clear()
            self.remove(name)

    def sync(self) -> None:
        """Returns when the names in the folder are durable."""
        self._disk.sync(self._require_open())

    def close(self) -> None:
        """Releases the folder; a second call does nothing."""
        if not self._closed:
            self._closed = True
            self._disk.open_files -= 1

    def _require_open(self) -> DirInode:
        self._disk.check_alive()
        if self._closed:
            raise paths.os_error(errno.EBADF, self._path)
        return self._inode

    def _lookup(self, name: str) -> Inode:
        inode = self._require_open().entries.get(name)
        if inode is None:
            raise paths.os_error(errno.ENOENT, self._path / name)
        return inode
