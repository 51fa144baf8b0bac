"""An in-memory `Disk` that simulates unsynced writes, power loss and faults.

Example:

    disk = SimDisk()
    ...
    disk = disk.crash()                  # Power loss: unsynced changes are discarded.
    disk = disk.crash(power_loss=False)  # Process crash: all writes survive.

After `crash`, every call on the old `SimDisk` raises `DiskCrashed`.
"""

from __future__ import annotations

import errno
import math
import os
import random
from collections.abc import Callable, Iterable
from pathlib import PurePath
from typing import Literal

from gossipcache.errors import NoSpace
from gossipcache.system.filesystem import DiskFile, FileStat, OpenMode
from sim.storage import paths
from sim.storage.directory import SimDirHandle
from sim.storage.fault_state import DEFAULT_CAPACITY_BYTES, DiskFaultState
from sim.storage.file import SimFile
from sim.storage.inodes import (
    INITIAL_TIME_NS,
    Defect,
    DirInode,
    DiskTiming,
    FileInode,
    Inode,
    Medium,
    SymlinkInode,
    count_used_bytes,
    discard_unsynced,
)

__all__ = ["DiskCrashed", "SimDisk", "SimFile"]

FILE_MODE = 0o600
DIR_MODE = 0o700


class DiskCrashed(BaseException):
    """The process using this disk has been killed.

    Derives from `BaseException` because `except Exception` must not survive a SIGKILL.
    """


class SimDisk(DiskFaultState):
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
        self.open_files = 0
        self.operations = 0
        """Number of mutations so far, as counted by `crash_at`."""
        self.used_bytes = count_used_bytes(self.medium.root)
        """Total bytes allocated to files."""
        self._crash_at: int | None = None
        self._dead = False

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

    def discard_unsynced(self, rng: random.Random | None = None) -> None:
        """Discard all unsynced changes, or a random subset if `rng` is given."""
        self.record_hit("power_loss", discard_unsynced(self.medium.root, rng))
        self.used_bytes = count_used_bytes(self.medium.root)

    def crash_at(self, operation: int) -> None:
        """Crash just before mutation number `operation`, counting from 1."""
        self._crash_at = operation

    def pop_elapsed_io_s(self) -> float:
        """Return and reset the virtual time accumulated by disk operations."""
        cost_s, self._cost_s = self._cost_s, 0.0
        return cost_s

    def check_alive(self) -> None:
        """Raise `DiskCrashed` if the process is dead."""
        if self._dead:
            raise DiskCrashed("the simulated process is dead")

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

    # Inode operations

    def read(self, inode: FileInode, offset: int, count: int) -> bytes:
        self._simulate_operation("read", count)
        if inode.is_corrupt(offset, count):
            self.record_hit("rot")
        with memoryview(inode.data) as view:  # Slicing the bytearray would copy the data twice.
            return bytes(view[offset : offset + count])

    def write(self, inode: FileInode, path: PurePath, offset: int, data: bytes) -> None:
        """Write `data` at `offset`, unless a defect intercepts the write."""
        self._begin_mutation("write", inode.number, offset, data)
        self._reserve_space(path, max(0, offset + len(data) - len(inode.data)), inode)
        root = self.medium.root
        if any(defect.intercept_write(root, inode, offset, data) for defect in self.medium.defects):
            self.record_hit("diverted")
        else:
            inode.write(offset, data)
        self.check_alive()  # A torn write cuts the power.
        self._touch(inode)

    def resize(self, inode: FileInode, path: PurePath, size: int) -> None:
        """Truncate or extend a file to `size` bytes."""
        self._begin_mutation("resize", inode.number, size)
        self._reserve_space(path, size - len(inode.data), inode)
        inode.resize(size)
        self._touch(inode)

    def punch_hole(self, inode: FileInode, offset: int, count: int) -> None:
        """Deallocate a byte range of a file."""
        self._begin_mutation("punch", inode.number, offset)
        before = inode.allocated_bytes
        inode.punch_hole(offset, count)
        self.used_bytes -= before - inode.allocated_bytes if inode.link_count else 0

    def sync(self, inode: FileInode | DirInode) -> None:
        """Make the pending changes to a file or directory durable."""
        try:
            self._begin_mutation("sync", inode.number)
        except OSError:
            if isinstance(inode, FileInode):
                inode.fail_sync()
            raise
        self._cost_s += self.medium.timing.sync_s
        for defect in self.medium.defects:
            self._cost_s += defect.sync_delay_s
            defect.hits += defect.sync_delay_s > 0.0
        inode.sync()

    # The `gossipcache.system.filesystem.Disk` interface

    def open(self, path: PurePath, mode: OpenMode) -> SimFile:
        """Open a regular file without following a symlink in the last component."""
        self.check_alive()
        if mode != "create":
            self._count_vanished_access(path)
        directory, name = self._lookup_parent(path)
        return self.open_in(directory, name, path, mode)

    def duplicate(self, file: DiskFile) -> SimFile:
        """Return another, read-only handle for an open file."""
        assert isinstance(file, SimFile)
        return SimFile(self, file.inode, file.path, writable=False)

    def open_in(self, directory: DirInode, name: str, path: PurePath, mode: OpenMode) -> SimFile:
        """Open a regular file in `directory`."""
        if mode != "create":
            return SimFile(
                self, paths.require_file(directory.entries.get(name), path), path, mode == "write"
            )
        if name in directory.entries:
            raise paths.make_os_error(errno.EEXIST, path)
        self._begin_mutation("create", directory.number, 0, name.encode())
        number, now_ns = self._allocate_inode_number()
        inode = FileInode(number, FILE_MODE, now_ns)
        self._add_entry(directory, name, inode)
        return SimFile(self, inode, path, True)

    def open_dir(self, path: PurePath, *, refuse_foreign_links: bool = False) -> SimDirHandle:
        """Open the directory at `path`, following symlinks. They all belong to the same user."""
        return SimDirHandle(self, self._lookup_dir(path), path)

    def stat(self, path: PurePath) -> FileStat | None:
        """Return the metadata of `path` like lstat(2), or None if it does not exist."""
        self.check_alive()
        try:
            return self.stat_inode(self._lookup(path))
        except (FileNotFoundError, NotADirectoryError):
            return None

    def stat_inode(self, inode: Inode) -> FileStat:
        kind: Literal["file", "directory", "link"] = "directory"
        size, links = 0, 1
        if isinstance(inode, FileInode):
            kind, size, links = "file", len(inode.data), inode.link_count
        elif isinstance(inode, SymlinkInode):
            kind, size = "link", len(inode.target.encode())
        return FileStat(
            kind,
            inode.number,
            size,
            inode.mtime_ns,
            inode.mode,
            -(-size // 512) * 512,
            links=links,
            ctime_ns=max(inode.ctime_ns, inode.mtime_ns),
        )

    def make_dirs(self, path: PurePath) -> None:
        """Create a directory and any missing parents, like `mkdir -p`."""
        self.check_alive()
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

    def mkdir_in(self, directory: DirInode, name: str) -> None:
        """Create a subdirectory in `directory`."""
        self._begin_mutation("make_folder", directory.number, 0, name.encode())
        number, now_ns = self._allocate_inode_number()
        self._add_entry(directory, name, DirInode(number, DIR_MODE, now_ns))

    def list_dir(self, path: PurePath) -> list[str]:
        """Return the sorted entry names of the directory at `path`."""
        self.check_alive()
        return sorted(self._lookup_dir(path).entries)

    def rename(self, old: PurePath, new: PurePath) -> None:
        """Atomically rename `old` to `new`, replacing any existing entry."""
        self._lookup(old)
        self.rename_in(*self._lookup_parent(old), *self._lookup_parent(new), new)

    def rename_in(
        self,
        directory: DirInode,
        name: str,
        other: DirInode,
        new: str,
        path: PurePath,
        *,
        swap: bool = False,
    ) -> None:
        """Atomically move `name` in `directory` to `new` in `other`, or swap the two entries."""
        moved, replaced = directory.entries[name], other.entries.get(new)
        if replaced is moved:
            return
        if swap:
            self._begin_mutation("exchange", moved.number, 0, str(path).encode())
            self._move_entry(directory, (name, replaced), other, (new, moved))
            return
        paths.check_replaceable(moved, replaced, path)
        self._begin_mutation("rename", moved.number, 0, str(path).encode())
        self._move_entry(directory, (name, None), other, (new, moved))
        self._drop_link(replaced)

    def link(self, existing: DiskFile, new: PurePath) -> None:
        """Create a hard link to an open file."""
        self.link_in(existing, *self._lookup_parent(new), new)

    def link_in(self, existing: DiskFile, directory: DirInode, name: str, path: PurePath) -> None:
        """Create a hard link to an open file in `directory`."""
        assert isinstance(existing, SimFile)
        inode = existing.inode
        if not inode.link_count:
            raise paths.make_os_error(errno.ENOENT, path)
        if name in directory.entries:
            raise paths.make_os_error(errno.EEXIST, path)
        self._begin_mutation("link", inode.number, directory.number, name.encode())
        self._add_entry(directory, name, inode)

    def symlink_in(self, target: str, directory: DirInode, name: str) -> None:
        """Create a symbolic link to `target` in `directory`."""
        self._begin_mutation("symlink", directory.number, 0, f"{name}\0{target}".encode())
        number, now_ns = self._allocate_inode_number()
        self._add_entry(directory, name, SymlinkInode(number, 0o777, now_ns, target))

    def read_symlink(self, path: PurePath) -> str:
        """Return the target of a symbolic link."""
        inode = self._lookup(path)
        if not isinstance(inode, SymlinkInode):
            raise paths.make_os_error(errno.EINVAL, path)
        return inode.target

    def clone(self, source: DiskFile, new: PurePath) -> bool:
        """Create a reflink copy of `source` and return whether that was possible."""
        return self.clone_in(source, *self._lookup_parent(new), new)

    def clone_in(self, source: DiskFile, directory: DirInode, name: str, path: PurePath) -> bool:
        """Create a reflink copy of `source` in `directory`."""
        if not (self.medium.supports_reflinks and isinstance(source, SimFile)):
            return False
        origin = source.inode
        self.open_in(directory, name, path, "create").close()
        copy = paths.require_file(directory.entries[name], path)
        self._begin_mutation("write", copy.number, 0, bytes(origin.data))
        self._reserve_space(path, len(origin.data), copy)
        copy.write(0, bytes(origin.data))  # A reflink moves no data, so write defects don't apply.
        copy.corrupt_ranges = list(origin.corrupt_ranges)
        self._touch(copy)
        return True

    def set_mode(self, path: PurePath, mode: int) -> None:
        """Set the permission bits of `path`, like chmod(2)."""
        self.set_inode_mode(self._lookup(path), mode)

    def set_inode_mode(self, inode: Inode, mode: int) -> None:
        self._begin_mutation("set_mode", inode.number, mode)
        inode.mode = mode

    def set_inode_mtime(self, inode: Inode, mtime_ns: int) -> None:
        self._begin_mutation("set_mtime", inode.number, mtime_ns)
        inode.mtime_ns, inode.ctime_ns = mtime_ns, self._now_ns()

    def remove(self, path: PurePath) -> None:
        """Remove `path` recursively, if it exists."""
        self.check_alive()
        try:
            inode = self._lookup(path)
        except (FileNotFoundError, NotADirectoryError):
            return
        if isinstance(inode, DirInode):
            for name in sorted(inode.entries):
                self.remove(path / name)
        self.remove_in(*self._lookup_parent(path))

    def remove_in(self, directory: DirInode, name: str) -> None:
        """Remove a file, a symlink or an empty directory from `directory`."""
        inode = directory.entries[name]
        self._begin_mutation("remove", inode.number, 0, name.encode())
        directory.update_entries((name, None))
        self._touch(directory)
        self._drop_link(inode)

    def sync_dir(self, path: PurePath) -> None:
        """Make the entries of the directory at `path` durable."""
        self.sync(self._lookup_dir(path))

    def sync_all(self, paths: Iterable[PurePath]) -> None:
        """Sync each of `paths` in turn."""
        for path in paths:
            inode = self._lookup(path)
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
        self.check_alive()
        self._count_vanished_access(path)
        return paths.lookup(self.medium.root, path)

    def _lookup_parent(self, path: PurePath) -> tuple[DirInode, str]:
        self.check_alive()
        return paths.lookup_parent(self.medium.root, path)

    def _count_vanished_access(self, path: PurePath) -> None:
        """Record a fault hit if `path` was removed by a vanished-file fault."""
        if path in self.medium.vanished:
            self.record_hit("vanished")

    def _lookup_file(self, path: PurePath) -> FileInode:
        self.check_alive()
        self._count_vanished_access(path)
        return paths.lookup_file(self.medium.root, path)

    def _lookup_dir(self, path: PurePath) -> DirInode:
        self.check_alive()
        return paths.lookup_dir(self.medium.root, path)

    # Accounting

    def _begin_mutation(self, kind: str, inode: int, offset: int = 0, data: bytes = b"") -> None:
        self.check_alive()
        self.operations += 1
        if self._crash_at is not None and self.operations >= self._crash_at:
            self._dead = True
            self.check_alive()
        self._simulate_operation(kind, len(data))
        if self._record_defect_hits(lambda defect: defect.read_only):
            self.record_hit("read_only")
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        if self.medium.observer is not None:
            self.medium.observer(kind, inode, offset, data)

    def _simulate_operation(self, kind: str, count: int) -> None:
        timing = self.medium.timing
        self._cost_s += timing.operation_s + count / timing.bytes_per_s
        for defect in self.medium.defects:
            if defect.failing_operation == kind and defect.hits < defect.count:
                defect.hits += 1
                self.record_hit(f"{kind}_error")
                if defect.code == errno.ENOSPC:
                    raise NoSpace("no space left on simulated disk")
                raise OSError(defect.code, os.strerror(defect.code))

    def _record_defect_hits(self, predicate: Callable[[Defect], bool]) -> bool:
        """Record a hit on each defect that matches `predicate`, and return whether any did."""
        matching = [defect for defect in self.medium.defects if predicate(defect)]
        for defect in matching:
            defect.hits += 1
        return bool(matching)

    def _reserve_space(self, path: PurePath, growth: int, inode: FileInode) -> None:
        needed, own = self.used_bytes + growth, self.medium.capacity_bytes
        if growth > 0 and (
            self._record_defect_hits(lambda defect: needed > defect.capacity_bytes) or needed > own
        ):
            self.record_hit("no_space")
            raise NoSpace(f"cannot write {path}: the simulated disk is full")
        if inode.link_count:
            self.used_bytes += growth

    def _add_entry(self, directory: DirInode, name: str, inode: Inode) -> None:
        if isinstance(inode, FileInode):
            inode.link_count += 1
        directory.update_entries((name, inode))
        self.medium.entries_created += 1
        self._touch(directory)

    def _move_entry(
        self,
        source: DirInode,
        source_entry: tuple[str, Inode | None],
        target: DirInode,
        target_entry: tuple[str, Inode | None],
    ) -> None:
        if source is target:
            source.update_entries(source_entry, target_entry)
        else:
            removal, addition = (
                source.update_entries(source_entry),
                target.update_entries(target_entry),
            )
            removal.counterpart, addition.counterpart = (target, addition), (source, removal)
        self.medium.entries_created += 1
        self._touch(source)
        self._touch(target)

    def _drop_link(self, inode: Inode | None) -> None:
        if isinstance(inode, FileInode):
            inode.link_count -= 1
            if inode.link_count == 0:
                self.used_bytes -= inode.allocated_bytes

    def _allocate_inode_number(self) -> tuple[int, int]:
        self.medium.next_inode += 1
        return self.medium.next_inode, self._now_ns()

    def _now_ns(self) -> int:
        # Give every change a distinct timestamp, so that stat() can detect it.
        self.medium.now_ns += 1000
        return self.medium.now_ns

    def _touch(self, inode: Inode) -> None:
        inode.mtime_ns = self._now_ns()
