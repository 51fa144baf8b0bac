"""The directory in which a host keeps an unfinished download.

It is on the file system of the output, so that large files become the output without a copy.
"""

from __future__ import annotations

import shutil
import time
from contextlib import suppress
from pathlib import Path

from gossipcache.errors import Conflict, NoSpace
from gossipcache.home.directory import FileLock
from gossipcache.model.units import format_size

SUFFIX = ".gossipcache-partial"
MAX_NAME_CHARS = 50
"""Leaves room for the suffix within a file name's 255 bytes."""
OWNER_TIMEOUT_S = 1.0
"""How long the holder of the lock may take to write its name."""


class PartialDirectory:
    """`DIR/.NAME.gossipcache-partial`, which is the home of the host's temporary node."""

    def __init__(self, directory: Path, name: str) -> None:
        self.path = directory / f".{name[:MAX_NAME_CHARS]}{SUFFIX}"
        self._lock_path = self.path / "lock"
        self._owner_path = self.path / "owner"
        self._digest_path = self.path / "digest"
        self._store_path = self.path / "store"

    def open_lock(self) -> FileLock:
        """Create the directory and its parents, and return its lock, which is not yet acquired."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        return FileLock(self._lock_path)

    def claim(self, lock: FileLock, run_id: str, host: str) -> str | None:
        """Acquire `lock`, or return the host of this run that has it. Raises `Conflict`."""
        if lock.acquire(0) and lock.refers_to(self._lock_path):
            self._owner_path.write_text(f"{run_id} {host}")
            return None
        deadline = time.monotonic() + OWNER_TIMEOUT_S
        while time.monotonic() < deadline:
            with suppress(FileNotFoundError):
                owner_run_id, _, owner = self._owner_path.read_text().partition(" ")
                if owner_run_id == run_id:
                    return owner
            time.sleep(0.05)
        raise Conflict(
            f"cannot write to {self.path.parent}: another transfer is using {self.path.name}",
            "wait until it has finished",
        )

    def check_space(self, size_bytes: int) -> None:
        """Raise `NoSpace` unless a download of this size fits, counting what we have of it."""
        disk = shutil.disk_usage(self.path)
        available_bytes = disk.free + self.measure_download()
        # Some FUSE file systems report no size.
        if disk.total and size_bytes > available_bytes:
            raise NoSpace(
                f"not enough space in {self.path.parent}: need {format_size(size_bytes)},"
                f" have {format_size(available_bytes)}",
                "free up space, then run the same command again",
            )

    def measure_download(self) -> int:
        """Return the disk space of the pieces that have arrived."""
        return sum(path.lstat().st_blocks * 512 for path in self._store_path.glob("content/*"))

    def prepare(self, digest: str) -> None:
        """Remove what earlier runs have left, except for a download of the tree `digest`."""
        kept = {self._lock_path, self._owner_path}
        with suppress(FileNotFoundError):
            if self._digest_path.read_text() == digest:
                kept.add(self._store_path)
        for path in set(self.path.iterdir()) - kept:
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
        self._digest_path.write_text(digest)

    def remove(self) -> None:
        # On NFS, the open lock file keeps the directory from being removed until we exit.
        shutil.rmtree(self.path, ignore_errors=True)
