"""Notice that other files have taken the place of an output, as after a rollback by hand.

The user's `overwrite` and `delete` were meant for what the path held when the command began.
"""

import errno
import os
from contextlib import suppress
from pathlib import PurePath

from gossipcache.files.dir_handles import DirectoryMoved
from gossipcache.files.reserved_names import is_reserved_name
from gossipcache.files.stat_cache import is_replaced
from gossipcache.system.disk import OsDisk
from gossipcache.system.filesystem import FileStat
from gossipcache.system.os_errors import failed_call
from gossipcache.system.paths import is_dir, suppress_absent


class OutputReplaced(DirectoryMoved):
    """The path of an output leads to other files than when the export began."""

    default_hint = "it was left as it is; to update it after all, run the command again"


class OutputIdentity:
    """The file or directory that `path` leads to now. Always call `close`."""

    def __init__(self, path: PurePath) -> None:
        self._path = path
        self._directory_fd: int | None = None
        self._file_stat: FileStat | None = None
        self.record()

    @property
    def is_directory(self) -> bool:
        return self._directory_fd is not None

    @property
    def is_missing(self) -> bool:
        return not self.is_directory and self._file_stat is None

    def record(self) -> None:
        """Take whatever is at the path now for the output."""
        self.close()
        with suppress_absent():
            # While a directory is open, its inode number is neither reused nor changed.
            self._directory_fd = os.open(self._path, os.O_PATH | os.O_DIRECTORY)
            return
        # An open file would keep the space that `remove_first` has to free.
        self._file_stat = OsDisk().stat(self._path)

    def check(self) -> None:
        """Raise `OutputReplaced` unless the path is missing, empty, or the recorded output."""
        is_other = self._is_other_directory if is_dir(self._path) else self._is_other_file
        with suppress(FileNotFoundError, NotADirectoryError):
            if is_other():
                raise make_replaced_error(self._path)

    def _is_other_directory(self) -> bool:
        if self._is_recorded_directory():
            return False
        return not all(map(is_reserved_name, os.listdir(self._path)))

    def _is_recorded_directory(self) -> bool:
        if self._directory_fd is None:
            return False
        try:
            return os.path.samefile(self._directory_fd, self._path)
        except failed_call() as error:
            # FUSE and NFS cannot stat a directory that has been removed.
            if error.errno in (errno.ENOENT, errno.ESTALE):
                return False
            raise

    def _is_other_file(self) -> bool:
        old, new = self._file_stat, OsDisk().stat(self._path)
        if new is None:
            return False
        if old is None or new.mtime_ns != old.mtime_ns:  # `cp` keeps the inode.
            return True
        return is_replaced(old, new)

    def close(self) -> None:
        if self._directory_fd is not None:
            os.close(self._directory_fd)
        self._directory_fd, self._file_stat = None, None


def make_replaced_error(path: PurePath) -> OutputReplaced:
    return OutputReplaced(
        f"cannot write to {path}: another process has moved or replaced it during the export"
    )
