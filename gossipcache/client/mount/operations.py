"""Answer the kernel's requests from a snapshot. libfuse calls us from several threads."""

import errno
import io
import os
import stat
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, Never

from cachetools import LRUCache

from gossipcache.client.library.snapshot import Snapshot
from gossipcache.client.mount.tree import EntryTree
from gossipcache.client.transport.warnings import warning_handler
from gossipcache.errors import GossipcacheError
from gossipcache.home.host import get_umask
from gossipcache.model.modes import get_mask
from gossipcache.protocol.listing import FileEntry, SymlinkEntry, TreeEntry
from gossipcache.system.filesystem import decode_path, encode_path

MAX_OPEN_FILES = 32
"""Each holds a readahead window of up to 8 MiB."""
BLOCK_BYTES = 512


class _OpenFile:
    """A file that is read in several requests. It is opened by the first, and after a failure."""

    def __init__(self, snapshot: Snapshot, path: str) -> None:
        self._snapshot = snapshot
        self._path = path
        self._lock = threading.Lock()
        self._file: io.BufferedReader | None = None

    def read_at(self, offset: int, count: int) -> bytes:
        with self._lock:
            file, self._file = self._file or self._snapshot.open(self._path), None
            file.seek(offset)
            data = file.read(count)
            self._file = file
            return data


class SnapshotOperations:
    """The operations for `mfusepy.FUSE`. Their paths start with a slash.

    Attributes:
        was_mounted: Whether the kernel has accepted the mount.
    """

    use_ns = True

    def __init__(
        self,
        snapshot: Snapshot,
        on_mounted: Callable[[], None],
        on_warning: Callable[[str], None],
        on_error: Callable[[str, GossipcacheError], None],
    ) -> None:
        self.was_mounted = False
        self._snapshot = snapshot
        self._on_mounted = on_mounted
        self._on_warning = on_warning
        self._on_error = on_error
        self._tree = EntryTree(snapshot._table)
        self._directory_masks = snapshot._table.summary.directory_masks
        self._umask = get_umask()
        # A fixed time would let tools that compare times take two versions for one.
        self._mounted_ns = time.time_ns()
        self._open_files = LRUCache[str, _OpenFile](MAX_OPEN_FILES)
        self._open_files_lock = threading.Lock()

    def init(self, _path: str) -> None:
        self.was_mounted = True
        self._on_mounted()

    def getattr(self, path: str, _handle: int | None = None) -> dict[str, Any]:
        entry, size, mtime_ns = self._find(path), 0, None
        if isinstance(entry, FileEntry):
            size, mtime_ns = entry.size, entry.mtime_ns
        elif isinstance(entry, SymlinkEntry):
            size = len(entry.target)
        time_ns = self._mounted_ns if mtime_ns is None else mtime_ns
        return {
            "st_mode": self._get_mode(entry),
            "st_nlink": 1,  # For a directory, this tells `find` that we do not count them.
            "st_uid": os.geteuid(),
            "st_gid": os.getegid(),
            "st_size": size,
            # With fewer blocks, `cp` and `tar` would look for holes.
            "st_blocks": -(-size // BLOCK_BYTES),
            "st_atime": self._mounted_ns,
            "st_mtime": time_ns,
            "st_ctime": self._mounted_ns,
        }

    def readdir(self, path: str, _handle: int) -> Iterator[str | tuple[str, int, int]]:
        yield from (".", "..")
        for entry in self._tree.iter_children(encode_path(path[1:])):
            yield decode_path(entry.path.rpartition(b"/")[2]), self._get_mode(entry), 0

    def readlink(self, path: str) -> str:
        entry = self._find(path)
        assert isinstance(entry, SymlinkEntry)
        return decode_path(entry.target)

    def open(self, _path: str, _flags: int) -> Never:
        """Decline. The kernel then opens files by itself, and keeps their pages."""
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    def read(self, path: str, count: int, offset: int, _handle: int) -> bytes:
        entry = self._find(path)
        assert isinstance(entry, FileEntry)
        warning_handler.set(self._on_warning)  # A thread of libfuse inherits no context.
        try:
            if entry.size <= count:
                return self._snapshot[path[1:]][offset:]
            with self._open_files_lock:
                file = self._open_files.setdefault(path, _OpenFile(self._snapshot, path[1:]))
            return file.read_at(offset, count)
        except GossipcacheError as error:
            self._on_error(path[1:], error)
            raise OSError(errno.EIO, error.message) from error

    def _find(self, path: str) -> TreeEntry:
        entry = self._tree.find(encode_path(path[1:]))
        if entry is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        return entry

    def _get_mode(self, entry: TreeEntry) -> int:
        """Return the mode that an export would give an entry."""
        if isinstance(entry, SymlinkEntry):
            return stat.S_IFLNK | 0o777
        if isinstance(entry, FileEntry):
            widest = 0o777 if entry.executable else 0o666
            return stat.S_IFREG | widest & ~self._umask & ~get_mask(entry)
        mask = self._directory_masks.get(entry.path and entry.path + b"/", 0)
        return stat.S_IFDIR | 0o777 & ~self._umask & ~mask
