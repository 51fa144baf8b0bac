"""Reach the entries below a directory through open handles, and never through a symlink."""

import errno
from contextlib import closing
from pathlib import PurePath
from typing import Literal

from gossipcache.errors import Conflict
from gossipcache.system.filesystem import (
    DirHandle,
    Disk,
    DiskFile,
    FileId,
    FileStat,
    OpenMode,
    RenameMode,
)
from gossipcache.system.os_errors import failed_call

_MAX_OPEN_DIRS = 32
_MAX_KEPT_ANCESTORS = 14
"""Without them, a walk up a deep tree would start again at the root for every directory."""

PathParts = tuple[str, ...]
"""The components of a path relative to the destination directory."""
EntryKind = Literal["file", "directory", "link"]


class DirectoryMoved(Conflict):
    """Another process has moved, replaced or removed a directory since we opened it."""

    default_hint = "try again"


class DirHandleCache:
    """An LRU cache of handles for the directories below a root.

    Each directory is opened relative to its parent, without following symlinks. If one was replaced
    since we first opened it, `DirectoryMoved` is raised.
    """

    def __init__(self, root: DirHandle, path: PurePath) -> None:
        self._root = root
        self.path = path
        self._open: dict[PathParts, DirHandle] = {}
        """The open handles, least recently used first."""
        self._seen: dict[PathParts, tuple[FileId, int]] = {}
        """The ID and owner of each directory. Inode numbers alone could be reused.

        `is_replaced` would allow for FUSE, which renumbers directories. But it misses a directory
        that is replaced within one tick of the clock, and we may be about to delete its files.
        """

    def open(self, parts: PathParts) -> DirHandle:
        """Open a directory and return its handle.

        The handle stays valid during the next call, which opens too few others to evict it.
        """
        cached = self._open.pop(parts, None)
        if cached is not None:
            self._open[parts] = cached
            return cached
        length = len(parts)
        while length and parts[:length] not in self._open:
            length -= 1
        directory = self._root
        if length:
            directory = self._open[parts[:length]] = self._open.pop(parts[:length])
        is_kept = True
        for end in range(length + 1, len(parts) + 1):
            inner = directory.open_dir(parts[end - 1])
            if not is_kept:
                directory.close()
            directory = self._check_not_replaced(parts[:end], inner)
            is_kept = len(parts) - end <= _MAX_KEPT_ANCESTORS
            if is_kept:
                self._add_to_cache(parts[:end], directory)
        return directory

    def mkdir(self, parts: PathParts) -> DirHandle:
        """Create a directory and return its handle."""
        directory = self.open(parts[:-1]).make_dir(parts[-1])
        return self._add_to_cache(parts, self._check_not_replaced(parts, directory))

    def locate(self, parts: PathParts) -> PurePath:
        """Return the full path of an entry. Unlike a handle, it can be redirected."""
        return self.path.joinpath(*parts)

    def stat(self, parts: PathParts) -> FileStat | None:
        return self.open(parts[:-1]).stat(parts[-1])

    def open_file(self, parts: PathParts, mode: OpenMode) -> DiskFile:
        return self.open(parts[:-1]).open(parts[-1], mode)

    def rename(self, old: PathParts, new: PathParts, mode: RenameMode) -> None:
        self.open(old[:-1]).rename(old[-1], self.open(new[:-1]), new[-1], mode)

    def remove(self, parts: PathParts) -> None:
        self.open(parts[:-1]).remove(parts[-1])

    def sync_entry(self, parts: PathParts, kind: str) -> None:
        """Sync a file or directory to disk.

        A symlink needs no sync of its own, because it is persisted with its directory entry.
        """
        if kind == "directory":
            self.open(parts).sync()
        elif kind == "file":
            with closing(self.open_file(parts, "read")) as file:
                file.sync()

    def check_not_moved(self, disk: Disk, parts: PathParts) -> None:
        """Raise `DirectoryMoved` unless the path of a directory still leads to its handle."""
        path = self.locate(parts)
        try:
            with closing(disk.open_dir(path)) as directory:
                found, ours = directory.stat(), self.open(parts).stat()
        except (FileNotFoundError, NotADirectoryError) as error:
            raise _make_moved_error(path) from error
        except failed_call() as error:
            if error.errno == errno.ESTALE:  # FUSE and NFS say so of a directory that was removed.
                raise DirectoryMoved(
                    f"cannot write to {path}: {error.strerror}; it was removed or unmounted"
                ) from error
            if error.errno == errno.ENAMETOOLONG:  # That is no obstacle to a handle.
                return
            raise
        if found is None or ours is None or found.file_id != ours.file_id:
            raise _make_moved_error(path)

    def _check_not_replaced(self, parts: PathParts, directory: DirHandle) -> DirHandle:
        file_stat = directory.stat()
        found = ((0, 0), 0) if file_stat is None else (file_stat.file_id, file_stat.owner)
        if self._seen.setdefault(parts, found) != found:
            directory.close()
            raise _make_moved_error(self.locate(parts))
        return directory

    def _add_to_cache(self, parts: PathParts, directory: DirHandle) -> DirHandle:
        if len(self._open) == _MAX_OPEN_DIRS:
            self._open.pop(next(iter(self._open))).close()
        self._open[parts] = directory
        return directory

    def close_subdirectories(self) -> None:
        """Make `open` look up each name again. A handle follows a directory that is moved."""
        while self._open:
            self._open.popitem()[1].close()

    def close(self) -> None:
        self.close_subdirectories()
        self._root.close()


def _make_moved_error(path: PurePath) -> DirectoryMoved:
    return DirectoryMoved(f"cannot write to {path}: another process has moved or replaced it")
