"""Opens the source of an import in the caller's process.

Caller and node can have different mounts, users and open files. So the node gets an open file, and
the content of everything else.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import BinaryIO, NamedTuple

from gossipcache.errors import NotPermitted, UsageError, from_os_error
from gossipcache.transfer.files.mtimes import pack_mtimes

READ_CHUNK_BYTES = 1024 * 1024


class ImportSource(NamedTuple):
    """A file or folder as the caller sees it. Links are followed."""

    path: str
    is_directory: bool
    is_regular_file: bool
    """Whether it is a regular file. False also for files of /proc and /sys, whose length differs
    from the one in stat(2)."""

    @classmethod
    def from_path(cls, path: str) -> ImportSource:
        """The file or folder at `path`. Raises `UsageError` if there is none, `NotPermitted`."""
        try:
            status = os.stat(path)
            if stat.S_ISSOCK(status.st_mode):
                raise UsageError(f"{path} is a socket", "name a file or folder, or `-` for stdin")
            is_directory = stat.S_ISDIR(status.st_mode)
            is_regular_file = stat.S_ISREG(status.st_mode) and _has_accurate_size(path, status)
        except (FileNotFoundError, NotADirectoryError) as error:
            problem = "is a link that leads nowhere" if os.path.islink(path) else "does not exist"
            raise UsageError(f"{path} {problem}", "check the path") from error
        except OSError as error:
            raise from_os_error(error) from error
        return cls(path, is_directory, is_regular_file)

    def open(self) -> BinaryIO:
        """The file, open for reading. Raises `NotPermitted`."""
        try:
            return open(self.path, "rb", buffering=0)
        except PermissionError as error:
            raise NotPermitted(
                f"{self.path} cannot be read ({error.strerror})", "check its owner and mode"
            ) from error
        except OSError as error:
            raise from_os_error(error) from error

    def open_stream(self, *, follow_links: bool) -> SourceStream:
        """The content as a stream. Raises `SourceChanged`, `NotPermitted`, `UsageError`, also while
        the stream is read."""
        if not self.is_directory:
            return SourceStream(_map_os_errors(self._iter_file_chunks()))
        # Only these imports need the modules that hash and encode.
        from pathlib import PurePath

        from gossipcache.system.disk import OsDisk
        from gossipcache.transfer.files.ingest_tree import scan_tree, serialize_tree

        disk, path = OsDisk(), PurePath(self.path)
        try:
            tree = scan_tree(disk, path, follow_links=follow_links)
        except OSError as error:
            raise from_os_error(error) from error
        parts = serialize_tree(disk, path, tree, follow_links=follow_links)
        return SourceStream(_map_os_errors(parts), tree.packed_mtimes, tree.skipped)

    def _iter_file_chunks(self) -> Iterator[bytes]:
        with self.open() as file:
            while part := file.read(READ_CHUNK_BYTES):
                yield part


def _map_os_errors(parts: Iterator[bytes]) -> Iterator[bytes]:
    """The same parts. Raises what the system refuses as an error of this package."""
    try:
        yield from parts
    except OSError as error:
        raise from_os_error(error) from error


class SourceStream(NamedTuple):
    """The content of a folder, a pipe or a device."""

    parts: Iterator[bytes]
    times: bytes = b""
    """The modification times of the files in a folder, packed."""
    skipped: Sequence[str] = ()
    """The paths that were left out of a folder."""


def check_stdin_position() -> None:
    """Raise `UsageError` if stdin is a non-empty file that is positioned at its end."""
    with suppress(OSError):  # A pipe has no position, and the read reports a closed stdin.
        status = os.fstat(0)
        if stat.S_ISREG(status.st_mode) and 0 < status.st_size <= os.lseek(0, 0, os.SEEK_CUR):
            raise UsageError(
                "cannot read stdin: it is a file that is positioned at its end",
                "name the file instead of `-`, or rewind it first",
            )


def file_attribute_fields(status: os.stat_result) -> dict[str, object]:
    """The mode and time of a file, as fields of an `ImportRequest`."""
    return {
        "executable": bool(status.st_mode & stat.S_IXUSR),
        "times": pack_mtimes([status.st_mtime_ns]),
    }


def read_small_file(path: str, limit_bytes: int) -> tuple[bytes, dict[str, object]] | None:
    """The content of a small regular file, and its `attributes`. None for everything else, and for
    a file that changes or cannot be read: `Source` then says why."""
    try:
        before = os.stat(path)
        if not stat.S_ISREG(before.st_mode) or before.st_size > limit_bytes:
            return None  # Even to open a pipe would change something: its writer goes on.
        with open(path, "rb", buffering=0) as file:
            data = file.read(before.st_size + 1)
            after = os.fstat(file.fileno())
    except OSError:
        return None
    is_same = (before.st_size, before.st_mtime_ns) == (after.st_size, after.st_mtime_ns)
    return (data, file_attribute_fields(after)) if is_same and len(data) == before.st_size else None


def _has_accurate_size(path: str, status: os.stat_result) -> bool:
    """Whether a regular file is as long as stat(2) says."""
    if status.st_blocks or status.st_size > READ_CHUNK_BYTES:
        return True
    try:
        with open(path, "rb", buffering=0) as file:
            return len(file.read(status.st_size + 1)) == status.st_size
    except OSError:
        return True  # The node says why it cannot be read.
