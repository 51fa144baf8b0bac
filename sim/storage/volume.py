"""The operations on the inodes of a simulated disk, with their cost, faults and crash points."""

import errno
import os
import random
from collections.abc import Callable
from pathlib import PurePath
from typing import Literal

from gossipcache.errors import NoSpace
from gossipcache.system.filesystem import FileStat, OpenMode
from sim.storage import paths
from sim.storage.fault_state import DiskFaultState
from sim.storage.inodes import (
    Defect,
    DirInode,
    FileInode,
    Inode,
    Medium,
    OutageScope,
    SymlinkInode,
    count_used_bytes,
    discard_unsynced,
)

FILE_MODE = 0o600
DIR_MODE = 0o700


class DiskCrashed(BaseException):
    """The process using this disk has been killed.

    Derives from `BaseException` because `except Exception` must not survive a SIGKILL.
    """


class Volume(DiskFaultState):
    """A `Medium` as one process has mounted it. Paths appear only in error messages."""

    def __init__(self, medium: Medium) -> None:
        super().__init__(medium)
        self.open_files = 0
        self.operations = 0
        """Number of mutations so far, as counted by `crash_at`."""
        self.used_bytes = count_used_bytes(self.medium.root)
        """Total bytes allocated to files."""
        self._crash_at: int | None = None
        self._dead = False

    # Crashes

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

    def check_available(self) -> None:
        """Raise `DiskCrashed` if the process is dead, or `OSError` if the whole disk is out."""
        self.check_alive()
        self._check_outage("everything")

    def _check_outage(self, scope: OutageScope) -> None:
        for defect in self.medium.defects:
            if defect.outage == scope and not defect.reads_before_outage:
                defect.hits += 1
                self.record_hit("outage")
                raise OSError(defect.code, os.strerror(defect.code))

    # Inode operations

    def read(self, inode: FileInode, offset: int, count: int) -> bytes:
        self._check_outage("reads")
        for defect in self.medium.defects:
            defect.reads_before_outage = max(0, defect.reads_before_outage - 1)
        self._simulate_operation("read", count)
        if inode.has_bad_sector(offset, count):
            self.record_hit("read_error")
            raise OSError(errno.EIO, os.strerror(errno.EIO))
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

    def set_inode_mode(self, inode: Inode, mode: int) -> None:
        self._begin_mutation("set_mode", inode.number, mode)
        inode.mode = mode

    def set_inode_mtime(self, inode: Inode, mtime_ns: int) -> None:
        self._begin_mutation("set_mtime", inode.number, mtime_ns)
        inode.mtime_ns, inode.ctime_ns = mtime_ns, self._now_ns()

    # Directory entries

    def open_in(self, directory: DirInode, name: str, path: PurePath, mode: OpenMode) -> FileInode:
        """Find or create a regular file in `directory`."""
        if mode != "create":
            return paths.require_file(directory.entries.get(name), path)
        if name in directory.entries:
            raise paths.make_os_error(errno.EEXIST, path)
        self._begin_mutation("create", directory.number, 0, name.encode())
        number, now_ns = self._allocate_inode_number()
        inode = FileInode(number, FILE_MODE, now_ns)
        self._add_entry(directory, name, inode)
        return inode

    def mkdir_in(self, directory: DirInode, name: str) -> None:
        """Create a subdirectory in `directory`."""
        self._begin_mutation("make_folder", directory.number, 0, name.encode())
        number, now_ns = self._allocate_inode_number()
        self._add_entry(directory, name, DirInode(number, DIR_MODE, now_ns))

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

    def link_in(self, inode: FileInode, directory: DirInode, name: str, path: PurePath) -> None:
        """Create a hard link to `inode` in `directory`."""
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

    def clone_in(self, origin: FileInode, directory: DirInode, name: str, path: PurePath) -> bool:
        """Create a reflink copy of `origin` in `directory`, if the medium supports that."""
        if not self.medium.supports_reflinks:
            return False
        copy = self.open_in(directory, name, path, "create")
        try:
            self._begin_mutation("write", copy.number, 0, bytes(origin.data))
            self._reserve_space(path, len(origin.data), copy)
        except NoSpace, OSError:
            self.remove_in(directory, name)  # As `OsDirHandle.clone` does.
            raise
        copy.write(0, bytes(origin.data))  # A reflink moves no data, so write defects don't apply.
        copy.corrupt_ranges = list(origin.corrupt_ranges)
        self._touch(copy)
        return True

    def remove_in(self, directory: DirInode, name: str) -> None:
        """Remove a file, a symlink or an empty directory from `directory`."""
        inode = directory.entries[name]
        self._begin_mutation("remove", inode.number, 0, name.encode())
        directory.update_entries((name, None))
        self._touch(directory)
        self._drop_link(inode)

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
