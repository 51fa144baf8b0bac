"""Inodes of the simulated file system, with separate cached and durable state.

A change is *pending* until its file or directory is synced. After a power loss, a file keeps its
synced data plus an arbitrary subset of its pending writes, possibly torn at a sector boundary. A
directory keeps its synced entries plus a prefix of its pending changes.

This models only what POSIX guarantees, so a new file survives only if its directory is synced. The
one exception is that renames across directories are atomic, as on every journaling file system.
"""

import copy
import errno
import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import PurePath
from typing import Literal

SECTOR_BYTES = 512
INITIAL_TIME_NS = 1_700_000_000 * 10**9

OutageScope = Literal["reads", "everything"]
WriteObserver = Callable[[str, int, int, bytes], None]
"""Called with (operation, inode number, offset, data) for each mutation."""


@dataclass(slots=True, eq=False)
class Inode:
    """Metadata common to files, directories and symlinks."""

    number: int
    mode: int
    mtime_ns: int
    ctime_ns: int = field(default=0, kw_only=True)
    """When the mtime was last set explicitly. A write changes only `mtime_ns`."""


@dataclass(frozen=True, slots=True)
class PendingWrite:
    """An unsynced write."""

    offset: int
    data: bytes


@dataclass(frozen=True, slots=True)
class PendingResize:
    """An unsynced change of file size."""

    size: int


@dataclass(slots=True, eq=False)
class FileInode(Inode):
    """A regular file, which exists as long as it is linked or open."""

    data: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    pending: list[PendingWrite | PendingResize] = field(default_factory=list)
    link_count: int = 0
    corrupt_ranges: list[range] = field(default_factory=list)
    """Byte ranges that a fault has corrupted and that have not been overwritten since."""
    bad_sectors: list[range] = field(default_factory=list)
    """Byte ranges that cannot be read. As on a hard disk, a write remaps them."""
    holes: list[range] = field(default_factory=list)
    """Byte ranges deallocated by `punch`."""

    def write(self, offset: int, data: bytes) -> None:
        """Write `data` at `offset` as a pending change."""
        if self.holes:
            self.holes = _subtract_range(self.holes, range(offset, offset + len(data)))
        change = PendingWrite(offset, data)
        _apply_pending_change(self.data, change)
        self.pending.append(change)
        if self.bad_sectors:
            self.bad_sectors = _subtract_range(self.bad_sectors, range(offset, offset + len(data)))
        if self.corrupt_ranges:
            self.corrupt_ranges = _subtract_range(
                self.corrupt_ranges, range(offset, offset + len(data))
            )

    def punch_hole(self, offset: int, count: int) -> None:
        """Zero and deallocate a byte range."""
        removed = range(offset, min(offset + count, len(self.data)))
        self.write(offset, bytes(len(removed)))
        if removed:
            self.holes = [*_subtract_range(self.holes, removed), removed]

    @property
    def allocated_bytes(self) -> int:
        """The file size minus its holes."""
        return len(self.data) - sum(map(len, self.holes))

    def write_to_cache(self, offset: int, data: bytes) -> None:
        """Write to the page cache only, so that the data never becomes durable."""
        end = offset + len(data)
        if end > len(self.data):
            self.resize(end)  # The size is metadata, which still reaches the medium.
        _apply_pending_change(self.data, PendingWrite(offset, data))
        self.mark_corrupt(range(offset, end))

    def write_bypassing_cache(self, offset: int, data: bytes) -> None:
        """Write to the medium only, so that the data is hidden until the cache is dropped."""
        end = min(offset + len(data), len(self.durable))
        if offset < end:
            self.durable[offset:end] = data[: end - offset]
        self.mark_corrupt(range(offset, offset + len(data)))

    def drop_cache(self) -> None:
        """Reload corrupt ranges from the medium. Files with unsynced changes stay cached."""
        for span in [] if self.pending else self.corrupt_ranges:
            found = self.durable[span.start : span.stop]
            self.data[span.start : span.stop] = found.ljust(len(span), b"\0")

    def mark_corrupt(self, span: range) -> None:
        if span:
            self.corrupt_ranges.append(span)

    def is_corrupt(self, offset: int, count: int) -> bool:
        """Return whether the byte range overlaps a corrupt range."""
        return _overlaps(self.corrupt_ranges, offset, count)

    def has_bad_sector(self, offset: int, count: int) -> bool:
        return _overlaps(self.bad_sectors, offset, count)

    def resize(self, size: int) -> None:
        """Truncate or zero-extend the file to `size` bytes."""
        change = PendingResize(size)
        _apply_pending_change(self.data, change)
        self.pending.append(change)

    def sync(self) -> None:
        """Make all pending changes durable."""
        for change in self.pending:
            _apply_pending_change(self.durable, change)
        self.pending.clear()

    def fail_sync(self) -> None:
        """Simulate a failed fsync: pending changes stay visible but never become durable."""
        self.pending.clear()

    def discard_unsynced(self, rng: random.Random | None) -> int:
        """Simulate a power loss and return the number of changes lost (all, if `rng` is None)."""
        lost = 0
        for change in self.pending:
            if rng is None or rng.random() < 0.5:
                lost += 1
            else:
                _apply_pending_change(self.durable, _maybe_tear_write(change, rng))
        if lost:
            self.holes.clear()
        self.pending.clear()
        self.data = bytearray(self.durable)
        return lost


@dataclass(slots=True, eq=False)
class SymlinkInode(Inode):
    """A symbolic link, which becomes durable together with its directory entry."""

    target: str = ""


@dataclass(slots=True, eq=False)
class PendingDirChange:
    """An unsynced atomic update of directory entries. None marks a removal."""

    names: tuple[tuple[str, Inode | None], ...]
    counterpart: tuple[DirInode, PendingDirChange] | None = None
    """For a rename across directories, the matching change in the other directory."""


@dataclass(slots=True, eq=False)
class DirInode(Inode):
    """A directory, with its current entries, durable entries and pending changes."""

    entries: dict[str, Inode] = field(default_factory=dict)
    durable: dict[str, Inode] = field(default_factory=dict)
    pending: list[PendingDirChange] = field(default_factory=list)

    def update_entries(self, *names: tuple[str, Inode | None]) -> PendingDirChange:
        """Atomically set entries, or remove those whose inode is None."""
        _set_entries(self.entries, names)
        change = PendingDirChange(names)
        self.pending.append(change)
        return change

    def sync(self) -> None:
        """Make all pending changes durable."""
        self.persist_changes(len(self.pending))

    def persist_changes(self, count: int) -> None:
        """Make the first `count` pending changes durable, along with their rename counterparts."""
        done, self.pending = self.pending[:count], self.pending[count:]
        for change in done:
            _set_entries(self.durable, change.names)
        for change in done:
            if change.counterpart is not None:
                directory, twin = change.counterpart
                if twin in directory.pending:
                    directory.persist_changes(directory.pending.index(twin) + 1)

    def discard_unsynced(self) -> int:
        """Discard this directory's pending changes and return how many there were."""
        lost = len(self.pending)
        self.pending.clear()
        self.entries = dict(self.durable)
        return lost


@dataclass(frozen=True, slots=True)
class DiskTiming:
    """The cost of disk operations in virtual time."""

    operation_s: float = 20e-6
    sync_s: float = 1e-3
    bytes_per_s: float = 1e9


@dataclass(slots=True, eq=False)
class Defect:
    """A single disk fault. Multiple defects on one disk all apply."""

    capacity_bytes: float = math.inf
    """Reduced capacity of the disk."""
    sync_delay_s: float = 0.0
    """Extra latency added to each sync."""
    read_only: bool = False
    outage: OutageScope | None = None
    """The operations that fail with `code` for as long as the defect lasts."""
    reads_before_outage: int = 0
    failing_operation: str = ""
    """The operation, such as "read" or "sync", whose next `count` calls fail with `code`.

    As on a real `Disk`, ENOSPC is raised as `NoSpace`.
    """
    code: int = errno.EIO
    count: int = 0
    hits: int = 0
    """Number of operations affected so far."""

    def intercept_write(self, root: DirInode, inode: FileInode, offset: int, data: bytes) -> bool:
        """Give the defect a chance to handle a write, and return True if it did."""
        return False


@dataclass(slots=True)
class Medium:
    """The disk state that outlives a process: its inodes, capacity and defects."""

    root: DirInode
    capacity_bytes: int
    timing: DiskTiming
    next_inode: int = 2
    now_ns: int = INITIAL_TIME_NS
    observer: WriteObserver | None = None
    defects: list[Defect] = field(default_factory=list)
    vanished: dict[PurePath, None] = field(default_factory=dict)
    """Paths of the files removed by a vanished-file fault."""
    supports_reflinks: bool = True
    entries_created: int = 0
    """Number of directory entries created or replaced so far."""

    def drop_cache(self) -> None:
        """Evict all clean files from the page cache."""
        for file in find_files(self.root).values():
            file.drop_cache()

    def snapshot(self) -> Medium:
        """Return a copy of the durable state, for rolling the disk back later."""
        root = copy.deepcopy(self.root)
        discard_unsynced(root, None)
        return replace(self, root=root, vanished={}, entries_created=0)


def discard_unsynced(root: DirInode, rng: random.Random | None) -> int:
    """Simulate a power loss for the tree under `root` and return the number of changes lost."""
    if rng is not None:
        for directory in _walk_dirs(root):
            directory.persist_changes(rng.randint(0, len(directory.pending)))
    lost = 0
    seen: set[int] = set()
    waiting: list[DirInode] = [root]
    while waiting:
        directory = waiting.pop()
        lost += directory.discard_unsynced()
        for _, inode in sorted(directory.entries.items()):
            if inode.number in seen:
                continue
            seen.add(inode.number)
            if isinstance(inode, DirInode):
                waiting.append(inode)
            elif isinstance(inode, FileInode):
                lost += inode.discard_unsynced(rng)
    _recount_links(root)
    return lost


def count_used_bytes(root: DirInode) -> int:
    """Return the bytes allocated under `root`, counting hard-linked files once."""
    return sum(inode.allocated_bytes for inode in find_files(root).values())


def _recount_links(root: DirInode) -> None:
    files = find_files(root)
    for file in files.values():
        file.link_count = 0
    for directory in _walk_dirs(root):
        for inode in directory.entries.values():
            if isinstance(inode, FileInode):
                inode.link_count += 1


def _walk_dirs(root: DirInode) -> list[DirInode]:
    found = [root]
    for directory in found:  # The list grows as we iterate.
        found.extend(item for item in directory.entries.values() if isinstance(item, DirInode))
    return found


def find_files(root: DirInode) -> dict[int, FileInode]:
    """Return all files under `root`, keyed by inode number."""
    return {
        inode.number: inode
        for directory in _walk_dirs(root)
        for inode in directory.entries.values()
        if isinstance(inode, FileInode)
    }


def _set_entries(entries: dict[str, Inode], names: tuple[tuple[str, Inode | None], ...]) -> None:
    for name, inode in names:
        if inode is None:
            entries.pop(name, None)
        else:
            entries[name] = inode


def _apply_pending_change(content: bytearray, change: PendingWrite | PendingResize) -> None:
    size = change.size if isinstance(change, PendingResize) else change.offset
    if len(content) < size:
        content.extend(bytes(size - len(content)))
    if isinstance(change, PendingResize):
        del content[size:]
    else:
        content[change.offset : change.offset + len(change.data)] = change.data


def _overlaps(ranges: list[range], offset: int, count: int) -> bool:
    return any(item.start < offset + count and offset < item.stop for item in ranges)


def _subtract_range(spans: list[range], removed: range) -> list[range]:
    """Return `spans` with the offsets in `removed` cut out."""
    left: list[range] = []
    for item in spans:
        parts = (
            range(item.start, min(item.stop, removed.start)),
            range(max(item.start, removed.stop), item.stop),
        )
        left += [part for part in parts if part]
    return left


def _maybe_tear_write(
    change: PendingWrite | PendingResize, rng: random.Random
) -> PendingWrite | PendingResize:
    """Truncate a write at a random sector boundary, with probability 0.5."""
    if isinstance(change, PendingResize) or rng.random() < 0.5:
        return change
    sectors = len(change.data) // SECTOR_BYTES
    return PendingWrite(change.offset, change.data[: rng.randint(0, sectors) * SECTOR_BYTES])
