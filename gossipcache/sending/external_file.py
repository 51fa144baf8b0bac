"""Let the store of a temporary node read the user's files in place.

A hard link would fail on a read-only or foreign file system, and a copy would need space.
"""

import errno
from bisect import bisect_right
from collections.abc import Callable, Iterable
from itertools import accumulate

from gossipcache.protocol.blob import LARGE_FILE_BYTES, LEAF_BYTES, MAX_SEGMENTS
from gossipcache.protocol.layout import SegmentExtents
from gossipcache.sending.file_version import FileVersion
from gossipcache.system.filesystem import FileStat, ReadOnlyFile


class ExternalFile(ReadOnlyFile):
    """The concatenation of some files.

    Several threads may read it. A read raises `OSError` if one of the versions is lost.

    Several large files are each padded to a leaf boundary. A host can then store each as a segment
    of its own, and find the leaves that it shares with its old version.

    Attributes:
        offsets: The start of each file, followed by the total size.
        has_failed: Whether a read has failed, because a file has changed or is unreadable.
    """

    def __init__(self, files: Iterable[FileVersion]) -> None:
        self._files = list(files)
        self._sizes = [file.stamp.size for file in self._files]
        self._is_padded = len(self._sizes) > 1 and min(self._sizes) >= LARGE_FILE_BYTES
        alignment = LEAF_BYTES if self._is_padded else 1
        padded_sizes = (size + -size % alignment for size in self._sizes)
        self.offsets = list(accumulate(padded_sizes, initial=0))
        self.has_failed = False

    def list_segments(self) -> SegmentExtents:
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
        start, end = self._files[0].find_data(start, end)
        self._read(0, 0, 0)  # The holes of another version would mean nothing.
        return start, end

    def _read(self, index: int, offset: int, count: int) -> bytes:
        file = self._files[index]
        data = file.read(offset, count)
        if data is None:
            self.has_failed = True
            raise file.error or OSError(errno.ESTALE, "it has changed", file.path)
        return data

    def confirm(self, check_cancelled: Callable[[], None]) -> None:
        """Set `has_failed` if a file whose stamp has changed no longer has its digest."""
        for file in self._files:
            if file.digest is not None and not file.confirm(file.digest, check_cancelled):
                self.has_failed = True

    def size(self) -> int:
        return self.offsets[-1]

    def stat(self) -> FileStat:
        """Return placeholder metadata in which only the size is meaningful."""
        return FileStat("file", 0, self.size(), 0, 0o400, 0)
