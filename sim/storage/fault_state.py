"""Track the defects of a simulated disk and how often they take effect."""

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import PurePath

from sim.storage import paths
from sim.storage.inodes import Defect, DirInode, FileInode, Medium, find_files

DEFAULT_CAPACITY_BYTES = 1 << 40
_ERROR_FAULTS = {
    "read_error",
    "write_error",
    "sync_error",
    "no_space",
    "read_only",
    "vanished",
    "outage",
}
_DATA_LOSS_FAULTS = {"rot", "vanished", "diverted", "read_error", "sync_error", "outage"}
"""A node may withdraw what it cannot read. `disk-outage` checks that it comes back."""


class DiskFaultState:
    """The fault injection state of a `Medium`."""

    def __init__(self, medium: Medium) -> None:
        self.medium = medium
        self.fault_hits: dict[str, int] = {}
        """Number of times each kind of fault has taken effect."""
        self._cost_s = 0.0

    @property
    def is_intact(self) -> bool:
        """Whether no fault has lost or corrupted synced data."""
        return not self.fault_hits.keys() & _DATA_LOSS_FAULTS

    @property
    def has_failed(self) -> bool:
        """Whether a fault has ever caused an operation to fail."""
        return bool(self.fault_hits.keys() & _ERROR_FAULTS)

    def has_corruption(self, path: PurePath) -> bool:
        """Return whether any file at or below `path` contains corrupt bytes."""
        found = paths.lookup(self.medium.root, path)
        files = find_files(found).values() if isinstance(found, DirInode) else (found,)
        return any(isinstance(file, FileInode) and file.corrupt_ranges for file in files)

    @contextmanager
    def suspend_faults(self) -> Iterator[None]:
        """Temporarily disable faults, capacity limits and I/O cost for the simulator's own use."""
        medium, cost_s = self.medium, self._cost_s
        saved = medium.defects, medium.capacity_bytes
        medium.defects, medium.capacity_bytes = [], DEFAULT_CAPACITY_BYTES
        try:
            yield
        finally:
            medium.defects, medium.capacity_bytes = saved
            self._cost_s = cost_s

    def fail_next(self, kind: str, code: int = errno.EIO, count: int = 1) -> None:
        """Make the next `count` operations of `kind` (such as "read" or "sync") fail."""
        self.medium.defects.append(Defect(failing_operation=kind, code=code, count=count))

    def flip_bit(self, path: PurePath, offset: int) -> None:
        """Flip one bit at `offset`, both in the page cache and on the medium."""
        inode = paths.lookup_file(self.medium.root, path)
        for content in (inode.data, inode.durable):
            if offset < len(content):
                content[offset] ^= 1
        inode.mark_corrupt(range(offset, offset + 1))

    def add_bad_sector(self, path: PurePath, offset: int) -> None:
        """Make every read of the byte at `offset` fail with EIO, until that byte is overwritten."""
        paths.lookup_file(self.medium.root, path).bad_sectors.append(range(offset, offset + 1))

    def record_hit(self, kind: str, times: int = 1) -> None:
        """Record that a fault of `kind` took effect."""
        self.fault_hits[kind] = self.fault_hits.get(kind, 0) + times
