"""An in-memory `Disk` that simulates unsynced writes, power loss and faults.

Example:

    disk = SimDisk()
    ...
    disk = disk.crash()                  # Power loss: unsynced changes are discarded.
    disk = disk.crash(power_loss=False)  # Process crash: all writes survive.

After `crash`, every call on the old `SimDisk` raises `DiskCrashed`.
"""

import errno
import math
import random
from collections.abc import Iterable
from pathlib import PurePath

from gossipcache.system.filesystem import DiskFile, FileStat, OpenMode
from sim.storage import paths
from sim.storage.directory import SimDirHandle
from sim.storage.fault_state import DEFAULT_CAPACITY_BYTES
from sim.storage.file import SimFile
from sim.storage.inodes import (
    INITIAL_TIME_NS,
    DirInode,
    DiskTiming,
    FileInode,
    Inode,
    Medium,
    SymlinkInode,
)
from sim.storage.volume import DIR_MODE, Volume


class SimDisk(Volume):
    """A simulated disk, as seen by a single process."""

    def __init__(
        self,
        capacity_bytes: int = DEFAULT_CAPACITY_BYTES,
        timing: DiskTiming | None = None,
        *,
        medium: Medium | None = None,
    ) -> None:
        root = DirInode(1, DIR_MODE, INITIAL_TIME_NS)
        super().__init__(medium or Medium(root, capacity_bytes, timing or DiskTiming()))

    # Crashes

    def crash(self, *, power_loss: bool = True, rng: random.Random | None = None) -> SimDisk:
        """Invalidate this handle and return the disk as the next process will find it.

        With `power_loss`, unsynced changes are discarded: a random subset if `rng` is given,
        otherwise all of them.
        """
        self._dead = True
        survivor = SimDisk(medium=self.medium)
        survivor.fault_hits = self.fault_hits
        if power_loss:
            survivor.discard_unsynced(rng)
        return survivor

    # Test helpers that bypass faults

    def put_file(self, path: PurePath, content: bytes) -> None:
        """Durably create or replace the file at `path`."""
        with self.suspend_faults():
            self.make_dirs(path.parent)
            self.remove(path)
            file = self.open(path, "create")
            file.write_at(0, content)
            file.sync()
            file.close()
            for directory in path.parents:
                self.sync_dir(directory)

    def get_file(self, path: PurePath) -> bytes | None:
        """Return the content of the file at `path`, or None if it does not exist."""
        with self.suspend_faults():
            stat = self.stat(path)
            if stat is None:
                return None
            file = self.open(path, "read")
            content = file.read_at(0, stat.size)
            file.close()
            return content

    # The `gossipcache.system.filesystem.Disk` interface

    def open(self, path: PurePath, mode: OpenMode) -> SimFile:
        """Open a regular file without following a symlink in the last component."""
        self.check_available()
        if mode != "create":
            self._count_vanished_access(path)
        directory, name = self._lookup_parent(path)
        inode = self.open_in(directory, name, path, mode)
        return SimFile(self, inode, path, writable=mode != "read")

    def duplicate(self, file: DiskFile) -> SimFile:
        """Return another, read-only handle for an open file."""
        assert isinstance(file, SimFile)
        return SimFile(self, file.inode, file.path, writable=False)

    def open_dir(self, path: PurePath, *, refuse_foreign_links: bool = False) -> SimDirHandle:
        """Open the directory at `path`, following symlinks. They all belong to the same user."""
        return SimDirHandle(self, self._lookup_dir(path), path)

    def stat(self, path: PurePath) -> FileStat | None:
        """Return the metadata of `path` like lstat(2), or None if it does not exist."""
        self.check_available()
        try:
            return self.stat_inode(self._lookup(path))
        except FileNotFoundError, NotADirectoryError:
            return None

    def make_dirs(self, path: PurePath) -> None:
        """Create a directory and any missing parents, like `mkdir -p`."""
        self.check_available()
        if path == path.parent:
            return
        try:
            directory, name = self._lookup_parent(path)
        except FileNotFoundError:
            self.make_dirs(path.parent)
            directory, name = self._lookup_parent(path)
        if name in directory.entries:
            self._lookup_dir(path)
            return
        self.mkdir_in(directory, name)

    def list_dir(self, path: PurePath) -> list[str]:
        """Return the sorted entry names of the directory at `path`."""
        self.check_available()
        return sorted(self._lookup_dir(path).entries)

    def rename(self, old: PurePath, new: PurePath) -> None:
        """Atomically rename `old` to `new`, replacing any existing entry."""
        self._lookup(old)
        self.rename_in(*self._lookup_parent(old), *self._lookup_parent(new), new)

    def link(self, existing: DiskFile, new: PurePath) -> None:
        """Create a hard link to an open file."""
        assert isinstance(existing, SimFile)
        self.link_in(existing.inode, *self._lookup_parent(new), new)

    def resolve_path(self, path: PurePath) -> PurePath:
        """Follow every symlink in `path`, like realpath(3)."""
        resolved, pending, followed = PurePath("/"), list(path.parts), 0
        while pending:
            name = pending.pop(0)
            candidate = resolved.parent if name == ".." else resolved / name
            inode = self._lookup(candidate)
            if not isinstance(inode, SymlinkInode):
                resolved = candidate
                continue
            followed += 1
            if followed > paths.MAX_LINKS_FOLLOWED:
                raise paths.make_os_error(errno.ELOOP, path)
            pending[:0] = PurePath(inode.target).parts
        return resolved

    def read_symlink(self, path: PurePath) -> str:
        """Return the target of a symbolic link."""
        inode = self._lookup(path)
        if not isinstance(inode, SymlinkInode):
            raise paths.make_os_error(errno.EINVAL, path)
        return inode.target

    def clone(self, source: DiskFile, new: PurePath) -> bool:
        """Create a reflink copy of `source` and return whether that was possible."""
        directory, name = self._lookup_parent(new)
        return isinstance(source, SimFile) and self.clone_in(source.inode, directory, name, new)

    def read_acl(self, path: PurePath | str) -> tuple[()]:
        """Return no ACL, because they are not simulated."""
        return ()

    def set_mode(self, path: PurePath, mode: int) -> None:
        """Set the permission bits of `path`, like chmod(2)."""
        self.set_inode_mode(self._lookup(path), mode)

    def remove(self, path: PurePath) -> None:
        """Remove `path` recursively, if it exists."""
        self.check_available()
        try:
            inode = self._lookup(path)
        except FileNotFoundError, NotADirectoryError:
            return
        if isinstance(inode, DirInode):
            for name in sorted(inode.entries):
                self.remove(path / name)
        self.remove_in(*self._lookup_parent(path))

    def sync_dir(self, path: PurePath) -> None:
        """Make the entries of the directory at `path` durable."""
        self.sync(self._lookup_dir(path))

    def sync_all(self, paths: Iterable[PurePath | str]) -> None:
        """Sync each of `paths` in turn."""
        for path in paths:
            inode = self._lookup(PurePath(path))
            if not isinstance(inode, FileInode | DirInode):
                raise OSError(errno.ELOOP, "cannot sync a symlink", str(path))
            self.sync(inode)

    def room(self, path: PurePath) -> int:
        """Return the number of bytes allocated to the file at `path`."""
        return self._lookup_file(path).allocated_bytes

    def free_bytes(self, path: PurePath) -> int:
        """Return the free space on the file system."""
        self._lookup_dir(path)
        return max(0, self._capacity_bytes - self.used_bytes)

    def total_bytes(self, path: PurePath) -> int:
        """Return the size of the file system."""
        self._lookup_dir(path)
        return self._capacity_bytes

    @property
    def _capacity_bytes(self) -> int:
        limits = (defect.capacity_bytes for defect in self.medium.defects)
        return int(min(self.medium.capacity_bytes, *limits, math.inf))

    def _lookup(self, path: PurePath) -> Inode:
        self.check_available()
        self._count_vanished_access(path)
        return paths.lookup(self.medium.root, path)

    def _lookup_parent(self, path: PurePath) -> tuple[DirInode, str]:
        self.check_available()
        return paths.lookup_parent(self.medium.root, path)

    def _count_vanished_access(self, path: PurePath) -> None:
        """Record a fault hit if `path` was removed by a vanished-file fault."""
        if path in self.medium.vanished:
            self.record_hit("vanished")

    def _lookup_file(self, path: PurePath) -> FileInode:
        self.check_available()
        self._count_vanished_access(path)
        return paths.lookup_file(self.medium.root, path)

    def _lookup_dir(self, path: PurePath) -> DirInode:
        self.check_available()
        return paths.lookup_dir(self.medium.root, path)
