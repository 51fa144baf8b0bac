"""Let the store of a temporary node read the user's files in place.

A hard link would fail on a read-only or foreign file system, and a copy would need space.
"""

from __future__ import annotations

import errno
from bisect import bisect_right
from collections.abc import Iterable
from contextlib import closing, suppress
from itertools import accumulate
from pathlib import PurePath

from gossipcache.files.stat_cache import FileStamp
from gossipcache.protocol.blob import LARGE_FILE_BYTES, LEAF_BYTES, MAX_SEGMENTS
from gossipcache.system.disk import OsDisk, read_with_stat
from gossipcache.system.filesystem import FileStat, ReadOnlyFile


class ExternalFile(ReadOnlyFile):
    """The concatenation of some files, each of which must stay as its stat result describes it.

    It holds no descriptor, and several threads may read it. A read raises `OSError` if one of the
    files has changed.

    Several large files are each padded to a leaf boundary. A host can then store each as a segment
    of its own, and find the leaves that it shares with its old version.

    Args:
        errors: Receives the error of each file that has not changed, but cannot be read.

    Attributes:
        offsets: The start of each file, followed by the total size.
        has_failed: Whether a read has failed, because a file has changed or is unreadable.
    """

    def __init__(
        self,
        files: Iterable[tuple[str, FileStat | FileStamp]],
        errors: dict[str, OSError] | None = None,
    ) -> None:
        self._files = list(files)
        self._errors = {} if errors is None else errors
        self._sizes = [stat.size for _, stat in self._files]
        self._is_padded = len(self._sizes) > 1 and min(self._sizes) >= LARGE_FILE_BYTES
        alignment = LEAF_BYTES if self._is_padded else 1
        padded_sizes = (size + -size % alignment for size in self._sizes)
        self.offsets = list(accumulate(padded_sizes, initial=0))
        self.has_failed = False

    def list_segments(self) -> tuple[tuple[int, int, bool], ...]:
        """Return the value of `Manifest.segments`."""
        if not self._is_padded:
            return ()
        extents = zip(self.offsets, self._sizes[:MAX_SEGMENTS], strict=False)
        return tuple((offset, size, True) for offset, size in extents)

    def read_into(self, offset: int, buffer: memoryview) -> int:
        at, end = offset, min(offset + len(buffer), self.size())
        while at < end:
            index = bisect_right(self.offsets, at) - 1
            stop = min(end, self.offsets[index + 1])
            view = buffer[at - offset : stop - offset]
            start = at - self.offsets[index]
            count = max(0, min(len(view), self._sizes[index] - start))
            view[:count] = self._read(index, start, count)
            view[count:] = bytes(len(view) - count)  # The padding.
            at = stop
        return at - offset

    def read_at(self, offset: int, count: int) -> bytes:
        buffer = memoryview(bytearray(count))
        return bytes(buffer[: self.read_into(offset, buffer)])

    def find_data(self, start: int, end: int) -> tuple[int, int]:
        if len(self._files) > 1:  # Huge files are alone, and the others are quickly read.
            return start, end
        with suppress(OSError), closing(OsDisk().open(PurePath(self._files[0][0]), "read")) as file:
            start, end = file.find_data(start, end)
        self._read(0, 0, 0)  # The holes of another version would mean nothing.
        return start, end

    def _read(self, index: int, offset: int, count: int) -> bytes:
        path, expected = self._files[index]
        data = read_version(path, expected, offset, count, self._errors)
        if data is None:
            self.has_failed = True
            raise self._errors.get(path) or OSError(errno.ESTALE, "it has changed", path)
        return data

    def size(self) -> int:
        return self.offsets[-1]

    def stat(self) -> FileStat:
        """Return placeholder metadata in which only the size is meaningful."""
        return FileStat("file", 0, self.size(), 0, 0o400, 0)

    def sync(self) -> None:
        pass

    def close(self) -> None:
        pass


def read_version(
    path: str, expected: FileStat | FileStamp, offset: int, count: int, errors: dict[str, OSError]
) -> bytes | None:
    """Read a range of the file that `expected` describes, or return None if that is impossible.

    Args:
        errors: Receives the error if the file has not changed, but cannot be read.
    """
    try:
        data, found = read_with_stat(path, offset, count)
    except OSError as error:
        if isinstance(error, PermissionError) or is_same_version(OsDisk().stat(path), expected):
            error.filename = path
            errors[path] = error
        return None
    if not is_same_version(found, expected):
        return None
    if len(data) < count:  # As with the files of sysfs.
        errors[path] = OSError(errno.EIO, "it is shorter than its size", path)
        return None
    return data


def is_same_version(found: FileStat | None, expected: FileStat | FileStamp) -> bool:
    """Return whether a file has been neither written to nor replaced."""
    return (
        found is not None
        and found.ctime_ns == expected.ctime_ns
        and found.mtime_ns == expected.mtime_ns
        and found.inode == expected.inode
        and found.size == expected.size
    )
