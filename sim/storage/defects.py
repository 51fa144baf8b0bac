"""Torn, lost and misdirected writes. Each defect triggers once, on the first eligible write.

The page cache masks a lost or misdirected write until power is lost or the cache is dropped.
Affected ranges are marked corrupt so that the invariants blame the disk rather than the node.
"""

from collections.abc import Callable
from dataclasses import dataclass

from sim.storage.inodes import SECTOR_BYTES, Defect, DirInode, FileInode, find_files

_MISDIRECTION_OFFSET_BYTES = 8 * SECTOR_BYTES


@dataclass(slots=True, eq=False, kw_only=True)
class TornWriteDefect(Defect):
    """A power loss after half of a write's sectors have been persisted."""

    lose_power: Callable[[], None]

    def intercept_write(self, root: DirInode, inode: FileInode, offset: int, data: bytes) -> bool:
        """Tear the write if it spans more than one sector."""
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
    """A write that is acknowledged but never reaches the medium."""

    min_bytes: int

    def intercept_write(self, root: DirInode, inode: FileInode, offset: int, data: bytes) -> bool:
        """Drop the write if it is at least `min_bytes` long."""
        if self.hits or len(data) < self.min_bytes:
            return False
        self.hits += 1
        inode.write_to_cache(offset, data)
        return True


@dataclass(slots=True, eq=False, kw_only=True)
class MisdirectedWriteDefect(Defect):
    """A write that lands a few sectors off, or in an older file if this one is too short."""

    min_bytes: int

    def intercept_write(self, root: DirInode, inode: FileInode, offset: int, data: bytes) -> bool:
        """Redirect the write if it is at least `min_bytes` long and another location exists."""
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
    for at in (offset + _MISDIRECTION_OFFSET_BYTES, offset - _MISDIRECTION_OFFSET_BYTES):
        if at >= 0 and at + count <= len(inode.data):
            return inode, at
    for number, other in sorted(find_files(root).items(), reverse=True):
        if number < inode.number and len(other.data) >= count:
            return other, 0
    return None
