"""What lies on a simulated disk: files, folders and links, each with what of it is durable.

A change is *pending* until its file or folder is synced. A power loss keeps, of each file, the
synced bytes plus an arbitrary choice of the pending writes, the last of them perhaps torn at a
sector; and of each folder the synced names plus the first few pending changes, in order. That
is what POSIX promises, no more: a new file's name needs a sync of its folder. One promise more
is kept, for every journaling file system does: a rename from folder to folder happens in both
or in neither.
"""

from __future__ import annotations

import copy
import errno
import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import PurePath

SECTOR_BYTES = 512
INITIAL_TIME_NS = 1_700_000_000 * 10**9

WriteObserver = Callable[[str, int, int, bytes], None]
"""Called with (kind of change, inode number, offset, bytes) for each change of the medium."""


@dataclass(slots=True, eq=False)
class Inode:
    """What files, folders and links have in common."""

    number: int
    mode: int
    mtime_ns: int
    ctime_ns: int


@dataclass(frozen=True, slots=True)
class PendingWrite:
    """Bytes written at an offset, not synced."""

    offset: int
    data: bytes


@dataclass(frozen=True, slots=True)
class PendingResize:
    """A new length, not synced."""

    size: int


@dataclass(slots=True, eq=False)
class FileInode(Inode):
    """A regular file; it lives while a name or an open file refers to it."""

    data: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    pending: list[PendingWrite | PendingResize] = field(default_factory=list)
    link_count: int = 0
    corrupt_ranges: list[range] = field(default_factory=list)
    """Offsets whose bytes are not what was written there, and were not overwritten since."""
    holes: list[range] = field(default_factory=list)
    """Whose room was given back."""

    def write(self, offset: int, data: bytes) -> None:
        """Puts `data` at `offset`."""
        if self.holes:
            self.holes = _subtract_range(self.holes, range(offset, offset + len(data)))
        change = PendingWrite(offset, data)
        _apply(self.data, change)
        self.pending.append(change)
        if self.corrupt_ranges:
            self.corrupt_ranges = _subtract_range(
                self.corrupt_ranges, range(offset, offset + len(data))
            )

    def punch(self, offset: int, count: int) -> None:
        """Zeros these bytes and frees their room."""
        removed = range(offset, min(offset + count, len(self.data)))
        self.write(offset, bytes(len(removed)))
        if removed:
            self.holes = [*_subtract_range(self.holes, removed), removed]

    @property
    def allocated_bytes(self) -> int:
        """What it takes of the medium."""
        return len(self.data) - sum(map(len, self.holes))

    def write_to_cache(self, offset: int, data: bytes) -> None:
        """Puts `data` at `offset` of the page cache, where it is read. The medium never gets it."""
        end = offset + len(data)
        if end > len(self.data):
            self.resize(end)  # The length is metadata, and the medium gets that.
        _apply(self.data, PendingWrite(offset, data))
        self.mark_corrupt(range(offset, end))

    def write_bypassing_cache(self, offset: int, data: bytes) -> None:
        """Puts `data` at `offset` of the medium. It is not read before the page cache is gone."""
        end = min(offset + len(data), len(self.durable))
        if offset < end:
            self.durable[offset:end] = data[: end - offset]
        self.mark_corrupt(range(offset, offset + len(data)))

    def drop_cache(self) -> None:
        """From now on, what went astray is read as it is on the medium. Unsynced files stay in the
        cache."""
        for span in [] if self.pending else self.corrupt_ranges:
            found = self.durable[span.start : span.stop]
            self.data[span.start : span.stop] = found.ljust(len(span), b"\0")

    def mark_corrupt(self, span: range) -> None:
        """The bytes at `place` are no longer what was written there."""
        if span:
            self.corrupt_ranges.append(span)

    def is_corrupt(self, offset: int, count: int) -> bool:
        """Whether one of `count` bytes from `offset` is not what was written there."""
        return any(
            item.start < offset + count and offset < item.stop for item in self.corrupt_ranges
        )

    def resize(self, size: int) -> None:
        """Cuts or zero-fills to `size` bytes."""
        change = PendingResize(size)
        _apply(self.data, change)
        self.pending.append(change)

    def sync(self) -> None:
        """Makes all changes durable."""
        for change in self.pending:
            _apply(self.durable, change)
        self.pending.clear()

    def fail_sync(self) -> None:
        """The sync failed: the changes are still seen, but nothing will ever make them durable."""
        self.pending.clear()

    def lose_unsynced(self, rng: random.Random | None) -> int:
        """Power loss; the number of changes lost. Without `rng`, all of the pending ones."""
        lost = 0
        for change in self.pending:
            if rng is None or rng.random() < 0.5:
                lost += 1
            else:
                _apply(self.durable, _maybe_tear(change, rng))
        if lost:
            self.holes.clear()
        self.pending.clear()
        self.data = bytearray(self.durable)
        return lost


@dataclass(slots=True, eq=False)
class SymlinkInode(Inode):
    """A symbolic link; durable with its name."""

    target: str = ""


@dataclass(slots=True, eq=False)
class PendingDirChange:
    """Names set or (None) removed in a folder at once, not synced."""

    names: tuple[tuple[str, Inode | None], ...]
    counterpart: tuple[DirInode, PendingDirChange] | None = None
    """What the same rename changes in the other folder."""


@dataclass(slots=True, eq=False)
class DirInode(Inode):
    """A folder: names, and the changes to them that are not synced."""

    entries: dict[str, Inode] = field(default_factory=dict)
    durable: dict[str, Inode] = field(default_factory=dict)
    pending: list[PendingDirChange] = field(default_factory=list)

    def update_entries(self, *names: tuple[str, Inode | None]) -> PendingDirChange:
        """Sets or removes names, atomically."""
        _set_entries(self.entries, names)
        change = PendingDirChange(names)
        self.pending.append(change)
        return change

    def sync(self) -> None:
        """Makes the names durable."""
        self.commit(len(self.pending))

    def commit(self, count: int) -> None:
        """Makes the first `count` pending changes durable, and the other halves of renames."""
        done, self.pending = self.pending[:count], self.pending[count:]
        for change in done:
            _set_entries(self.durable, change.names)
        for change in done:
            if change.counterpart is not None:
                directory, twin = change.counterpart
                if twin in directory.pending:
                    directory.commit(directory.pending.index(twin) + 1)

    def lose_unsynced(self) -> int:
        """Power loss in this folder alone; the number of changes lost."""
        lost = len(self.pending)
        self.pending.clear()
        self.entries = dict(self.durable)
        return lost


@dataclass(frozen=True, slots=True)
class DiskTiming:
    """How long operations take in virtual time."""

    operation_s: float = 20e-6
    sync_s: float = 1e-3
    bytes_per_s: float = 1e9


@dataclass(slots=True, eq=False)
class Defect:
    """What is wrong with a disk, for one reason. Of several defects at once all count."""

    capacity_bytes: float = math.inf
    """The disk holds no more than this."""
    sync_delay_s: float = 0.0
    """Each sync takes so much longer."""
    read_only: bool = False
    failing_operation: str = ""
    """The next `count` operations of this kind (read, write, sync, rename, …) fail with `code`.
    ENOSPC is raised as `NoSpace`, as by any `Disk`."""
    code: int = errno.EIO
    count: int = 0
    hits: int = 0
    """How many operations met it."""

    def intercept_write(self, root: DirInode, inode: FileInode, offset: int, data: bytes) -> bool:
        """Whether something else happened instead of this write, on the disk with this `root`."""
        return False


@dataclass(slots=True)
class Medium:
    """What outlives the process: the tree, its size limit, and what is wrong with the disk."""

    root: DirInode
    capacity_bytes: int
    timing: DiskTiming
    next_inode: int = 2
    now_ns: int = INITIAL_TIME_NS
    observer: WriteObserver | None = None
    defects: list[Defect] = field(default_factory=list)
    vanished: dict[PurePath, None] = field(default_factory=dict)
    """Files that are gone without anybody having removed them."""
    entries_created: int = 0
    """How often something came to stand under a name."""

    def drop_cache(self) -> None:
        """The machine needs the memory of its page cache."""
        for file in find_files(self.root).values():
            file.drop_cache()

    def snapshot(self) -> Medium:
        """What is durable now, to be written to the same disk later."""
        root = copy.deepcopy(self.root)
        lose_unsynced(root, None)
        return replace(self, root=root, vanished={}, entries_created=0)


def lose_unsynced(root: DirInode, rng: random.Random | None) -> int:
    """Power loss of the tree under `root`; the number of changes lost."""
    if rng is not None:
        for directory in _walk_dirs(root):
            directory.commit(rng.randint(0, len(directory.pending)))
    lost = 0
    seen: set[int] = set()
    waiting: list[DirInode] = [root]
    while waiting:
        directory = waiting.pop()
        lost += directory.lose_unsynced()
        for _, inode in sorted(directory.entries.items()):
            if inode.number in seen:
                continue
            seen.add(inode.number)
            if isinstance(inode, DirInode):
                waiting.append(inode)
            elif isinstance(inode, FileInode):
                lost += inode.lose_unsynced(rng)
    _recount_links(root)
    return lost


def used_bytes(root: DirInode) -> int:
    """Bytes of all files under `root`, hard links counted once."""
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
    for directory in found:  # grows while it is walked
        found.extend(item for item in directory.entries.values() if isinstance(item, DirInode))
    return found


def find_files(root: DirInode) -> dict[int, FileInode]:
    """All files under `root` by inode number."""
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


def _apply(content: bytearray, change: PendingWrite | PendingResize) -> None:
    size = change.size if isinstance(change, PendingResize) else change.offset
    if len(content) < size:
        content.extend(bytes(size - len(content)))
    if isinstance(change, PendingResize):
        del content[size:]
    else:
        content[change.offset : change.offset + len(change.data)] = change.data


def _subtract_range(spans: list[range], removed: range) -> list[range]:
    """`places` less what lies in `gone`."""
    left: list[range] = []
    for item in spans:
        parts = (
            range(item.start, min(item.stop, removed.start)),
            range(max(item.start, removed.stop), item.stop),
        )
        left += [part for part in parts if part]
    return left


def _maybe_tear(
    change: PendingWrite | PendingResize, rng: random.Random
) -> PendingWrite | PendingResize:
    """A write may reach the medium only up to some sector."""
    if isinstance(change, PendingResize) or rng.random() < 0.5:
        return change
    sectors = len(change.data) // SECTOR_BYTES
    return PendingWrite(change.offset, change.data[: rng.randint(0, sectors) * SECTOR_BYTES])
