"""Let the store of a temporary node read the user's files in place.

A hard link would fail on a read-only or foreign file system, and a copy would need space.
"""

from __future__ import annotations

import dataclasses
import errno
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from itertools import accumulate
from pathlib import PurePath

from gossipcache.files.stat_cache import FileStamp
from gossipcache.protocol.blob import LARGE_FILE_BYTES, LEAF_BYTES, MAX_SEGMENTS
from gossipcache.system.disk import OsDisk
from gossipcache.system.filesystem import DiskFile, FileStat, OpenMode, ReadOnlyFile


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
        files: Iterable[tuple[PurePath, FileStat]],
        errors: dict[PurePath, OSError] | None = None,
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
            with self._open(index) as file:
                if file.read_into(start, view[:count]) != count:  # As with the files of sysfs.
                    raise OSError(errno.EIO, "it is shorter than its size", self._files[index][0])
            view[count:] = bytes(len(view) - count)  # The padding.
            at = stop
        return at - offset

    def read_at(self, offset: int, count: int) -> bytes:
        buffer = memoryview(bytearray(count))
        return bytes(buffer[: self.read_into(offset, buffer)])

    def find_data(self, start: int, end: int) -> tuple[int, int]:
        if len(self._files) > 1:  # Huge files are alone, and the others are quickly read.
            return start, end
        with self._open(0) as file:
            return file.find_data(start, end)

    @contextmanager
    def _open(self, index: int) -> Iterator[DiskFile]:
        disk, (path, expected) = OsDisk(), self._files[index]
        try:
            with closing(disk.open(path, "read")) as file:
                yield file
                if is_same_version(file.stat(), expected):
                    return
        except OSError as error:
            if isinstance(error, PermissionError) or is_same_version(disk.stat(path), expected):
                self._errors[path] = error
                self.has_failed = True
                raise
        self.has_failed = True
        raise OSError(errno.ESTALE, "it has changed", path)

    def size(self) -> int:
        return self.offsets[-1]

    def stat(self) -> FileStat:
        """Return placeholder metadata in which only the size is meaningful."""
        return FileStat("file", 0, self.size(), 0, 0o400, 0)

    def sync(self) -> None:
        pass

    def close(self) -> None:
        pass


def is_same_version(found: FileStat | None, expected: FileStat) -> bool:
    """Return whether a file has been neither written to nor replaced."""
    return found is not None and FileStamp.from_stat(found) == FileStamp.from_stat(expected)


class TemporaryDisk(OsDisk):
    """A disk on which the store can link an `ExternalFile`, for as long as the process lives."""

    def __init__(self) -> None:
        self._external: dict[PurePath, DiskFile] = {}

    def link(self, existing: DiskFile, new: PurePath) -> None:
        self._external[new] = existing

    def open(self, path: PurePath, mode: OpenMode) -> DiskFile:  # type: ignore[override]
        if path in self._external:
            return self._external[path]
        return super().open(path, mode)

    def stat(self, path: PurePath) -> FileStat | None:
        if path in self._external:
            return self._external[path].stat()
        # A download that becomes the output may get another mtime, which the store would take for
        # damage. Whoever reads from it verifies the pieces anyway.
        stat = super().stat(path)
        return stat and dataclasses.replace(stat, mtime_ns=0)

    def remove(self, path: PurePath) -> None:
        self._external.pop(path, None)
        super().remove(path)

    def sync_all(self, paths: Iterable[PurePath | str]) -> None:
        """Do nothing. An export verifies whatever a previous run has left in the store."""
