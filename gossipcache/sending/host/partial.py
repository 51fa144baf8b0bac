"""The directory in which a host keeps an unfinished download.

It is on the file system of the output, so that large files become the output without a copy.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from stat import S_IMODE
from zlib import crc32

from gossipcache.errors import Conflict, NotPermitted
from gossipcache.home.directory import FileLock
from gossipcache.system.disk import OsDirHandle

SUFFIX = ".gossipcache-partial"
MAX_NAME_CHARS = 50
"""Leaves room for the suffix within a file name's 255 bytes."""
OWNER_TIMEOUT_S = 1.0
"""How long the holder of the lock may take to write its index."""


def locate_partial_directory(directory: Path, name: str) -> Path:
    if len(name) > MAX_NAME_CHARS:  # Long names that start alike must not share a lock.
        name = f"{name[:MAX_NAME_CHARS]}-{crc32(os.fsencode(name)):08x}"
    return directory / f".{name}{SUFFIX}"


class PartialDirectory:
    """`DIR/.NAME.gossipcache-partial`, which is created if necessary. Always call `close`.

    Attributes:
        home: The home of the host's temporary node. It reaches the directory through a descriptor,
            because another user who may write to `DIR` could replace `path` with a symlink.

    Raises:
        Conflict: `DIR` is not a directory.
        NotPermitted: `DIR` is not writable, or the directory belongs to another user.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        with suppress(FileExistsError):
            path.parent.mkdir(parents=True)
        if not path.parent.is_dir():
            raise Conflict(
                f"cannot write to {path.parent}: it is not a directory",
                "name the directory that should contain the output",
            )
        if not os.access(path.parent, os.W_OK | os.X_OK):
            raise NotPermitted(
                f"cannot write to {path.parent}: permission denied",
                "choose a directory of your own",
            )
        with suppress(FileExistsError):
            path.mkdir(0o700)
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        self._handle = OsDirHandle(descriptor, path)
        if not self._handle.is_owned_by_user():
            self._handle.close()
            raise make_foreign_owner_error(path)
        self.home = Path(f"/proc/self/fd/{descriptor}")
        self._lock_path = self.home / "lock"
        self._owner_path = self.home / "owner"
        self._source_path = self.home / "source"
        self._store_path = self.home / "store"
        self.stream_path = self.home / "stream"

    def open_lock(self) -> FileLock:
        """Return the directory's lock, which is not yet acquired."""
        return FileLock(self._lock_path)

    def claim(self, lock: FileLock, run_id: str, index: int) -> int | None:
        """Acquire `lock`, or return the index of its holder in this run. Raises `Conflict`."""
        if lock.acquire(0) and lock.refers_to(self._lock_path):
            self._owner_path.write_text(f"{run_id} {index}")
            return None
        deadline = time.monotonic() + OWNER_TIMEOUT_S
        while time.monotonic() < deadline:
            with suppress(FileNotFoundError):
                owner_run_id, _, owner = self._owner_path.read_text().partition(" ")
                if owner_run_id == run_id:
                    return int(owner)
            time.sleep(0.05)
        raise Conflict(
            f"cannot write to {self.path.parent}: another transfer is using {self.path.name}",
            "wait until it has finished",
        )

    def record_source(self, source_host: str | None) -> None:
        """Note whose download this is. A source on a host could read what another has left."""
        if source_host is None:
            self._source_path.unlink(missing_ok=True)
            return
        name = os.fsencode(source_host)
        if self._source_path.exists() and self._source_path.read_bytes() == name:
            return
        for path in (self._store_path, self.stream_path):
            with suppress(FileNotFoundError):
                shutil.rmtree(path)
        self._source_path.write_bytes(name)

    def read_private_mode(self) -> int:
        """Return the mode of a file that we have created. exFAT and CIFS impose their own."""
        return S_IMODE(self._lock_path.lstat().st_mode)

    def measure_room(self) -> int | None:
        """Return the space for a download, counting what we have of it, or None if unknown."""
        disk = shutil.disk_usage(self.home)
        # Some FUSE file systems report no size.
        return disk.free + self.measure_download() if disk.total else None

    def has_free_space(self, size_bytes: int) -> bool:
        """Return whether a download fits even beside what an earlier one has left."""
        return size_bytes <= shutil.disk_usage(self.home).free

    def measure_download(self) -> int:
        """Return the disk space of all that has arrived."""
        return self.measure_parts() + self.measure_stream()

    def measure_parts(self) -> int:
        return _measure_files(self._store_path.glob("content/*"))

    def measure_stream(self) -> int:
        return _measure_files(self.stream_path.glob("*"))

    def prepare(self) -> None:
        """Remove what earlier runs have left, except for the downloads of their nodes."""
        kept = {self._lock_path, self._owner_path, self._source_path, self._store_path}
        for path in set(self.home.iterdir()) - kept:
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()

    def remove(self) -> None:
        shutil.rmtree(self.path, ignore_errors=True)

    def close(self) -> None:
        """Release the directory, and remove it if it is empty. Close the lock first."""
        self._handle.close()
        # NFS keeps a deleted file while it is open, so `remove` fails while we hold the lock.
        with suppress(OSError):
            self.path.rmdir()


def _measure_files(paths: Iterable[Path]) -> int:
    return sum(path.lstat().st_blocks * 512 for path in paths)


def make_foreign_owner_error(path: Path) -> NotPermitted:
    return NotPermitted(
        f"cannot write to {path}: it belongs to another user", "choose a directory of your own"
    )
