"""The condition a simulated disk is in: its defects, and how often each kind took effect."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import PurePath

from sim.storage import paths
from sim.storage.inodes import Defect, DirInode, FileInode, Medium, find_files

DEFAULT_CAPACITY_BYTES = 1 << 40
_ERROR_FAULTS = {"read_error", "write_error", "sync_error", "no_space", "read_only", "vanished"}
_DATA_LOSS_FAULTS = {"rot", "vanished", "diverted", "read_error", "sync_error"}


class DiskFaultState:
    """What is wrong with the disk that `medium` is of."""

    def __init__(self, medium: Medium) -> None:
        self.medium = medium
        self.fault_hits: dict[str, int] = {}
        """How often each kind of defect took effect."""
        self._cost_s = 0.0

    @property
    def is_intact(self) -> bool:
        """Whether it always gave back what was written to it and synced."""
        return not self.fault_hits.keys() & _DATA_LOSS_FAULTS

    @property
    def has_failed(self) -> bool:
        """Whether it ever refused an operation."""
        return bool(self.fault_hits.keys() & _ERROR_FAULTS)

    def has_corruption(self, path: PurePath) -> bool:
        """Whether bytes under `path` are not what was written there."""
        found = paths.lookup(self.medium.root, path)
        files = find_files(found).values() if isinstance(found, DirInode) else (found,)
        return any(isinstance(file, FileInode) and file.corrupt_ranges for file in files)

    @contextmanager
    def suspend_faults(self) -> Iterator[None]:
        """What is done inside meets no fault and no limit, and costs no time: it is done to the
        disk by the simulation, not by the process."""
        medium, cost_s = self.medium, self._cost_s
        saved = medium.defects, medium.capacity_bytes
        medium.defects, medium.capacity_bytes = [], DEFAULT_CAPACITY_BYTES
        try:
            yield
        finally:
            medium.defects, medium.capacity_bytes = saved
            self._cost_s = cost_s

    def fail_next(self, kind: str, code: int = errno.EIO, count: int = 1) -> None:
        """The next `count` operations of `kind` (read, write, sync, rename, …) raise `OSError`."""
        self.medium.defects.append(Defect(failing_operation=kind, code=code, count=count))

    def flip_bit(self, path: PurePath, offset: int) -> None:
        """Flips a bit of the byte at `offset` of the file, on the medium too."""
        inode = paths.lookup_file(self.medium.root, path)
        for content in (inode.data, inode.durable):
            if offset < len(content):
                content[offset] ^= 1
        inode.mark_corrupt(range(offset, offset + 1))

    def record_hit(self, kind: str, times: int = 1) -> None:
        """Counts that a defect of `kind` took effect."""
        self.fault_hits[kind] = self.fault_hits.get(kind, 0) + times
