"""What a bad disk does instead of a write. Each defect does so once, to the first write that fits.

The page cache hides a lost or misdirected write until the machine loses power or drops the cache.
Bytes that are not where they were written are marked as rotten: the disk is to blame for them,
not the node that later reads them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from sim.storage.inodes import SECTOR_BYTES, Defect, DirInode, FileInode, find_files

_SHIFT_BYTES = 8 * SECTOR_BYTES


@dataclass(slots=True, eq=False, kw_only=True)
class TornWriteDefect(Defect):
    """The machine loses power when half of the write's sectors are there."""

    lose_power: Callable[[], None]

    def intercept_write(self, root: DirInode, inode: FileInode, offset: int, data: bytes) -> bool:
        """Whether the write has more than a sector to be torn at."""
        if self.hits or len(data) <= SECTOR_BYTES:
            return False
        self.hits += 1
        sectors = len(data) // SECTOR_BYTES
        inode.write(offset, data[: max(1, sectors // 2) * SECTOR_BYTES])
        inode.sync()
        self.lose_power()
        return True


@dataclass(slots=True, eq=False, kw_only=True)
class LostWriteDefect(Defect):
    """The write is acknowledged and does not happen."""

    min_bytes: int

    def intercept_write(self, root: DirInode, inode: FileInode, offset: int, data: bytes) -> bool:
        """Whether the write is large enough."""
        if self.hits or len(data) < self.min_bytes:
            return False
        self.hits += 1
        inode.write_to_cache(offset, data)
        return True


@dataclass(slots=True, eq=False, kw_only=True)
class MisdirectedWriteDefect(Defect):
    """The write lands a few sectors off in the same file, or in an older file if it has no room."""

    min_bytes: int

    def intercept_write(self, root: DirInode, inode: FileInode, offset: int, data: bytes) -> bool:
        """Whether the write is large enough, and there is another place for it."""
        if self.hits or len(data) < self.min_bytes:
            return False
        location = _find_wrong_location(root, inode, offset, len(data))
        if location is None:
            return False
        self.hits += 1
        other, at = location
        other.write_bypassing_cache(at, data)
        inode.write_to_cache(offset, data)
        return True


def _find_wrong_location(
    root: DirInode, inode: FileInode, offset: int, count: int
) -> tuple[FileInode, int] | None:
    for at in (offset + _SHIFT_BYTES, offset - _SHIFT_BYTES):
        if at >= 0 and at + count <= len(inode.data):
            return inode, at
    for number, other in sorted(find_files(root).items(), reverse=True):
        if number < inode.number and len(other.data) >= count:
            return other, 0
    return None
