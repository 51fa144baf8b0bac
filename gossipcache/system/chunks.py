"""Read and write files in chunks small enough to stay in the CPU cache."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from gossipcache.errors import IntegrityError
from gossipcache.system.filesystem import DiskFile
lazy from gossipcache.system.env import SerialWorker

CHUNK_BYTES = 2**20
LARGE_CHUNK_BYTES = 4 * 2**20
"""The chunk size for multithreaded work on large files, which reduces context switches."""
MULTITHREADING_THRESHOLD_BYTES = 16 * 2**20
"""Content smaller than this is processed in a single thread."""
_COMPARE_CHUNK_BYTES = 2**18
_MIN_HOLE_BYTES = 2**20
_ZEROS = bytes(_MIN_HOLE_BYTES)

ByteProgressCallback = Callable[[int], None]
"""Called in the worker thread with the number of bytes processed. It may raise to abort."""


def ignore_progress(_done_bytes: int) -> None:
    """Do nothing. This is the default progress callback."""


def read_chunks(
    file: DiskFile, offset: int, count: int, buffer: memoryview
) -> Iterator[memoryview]:
    """Yield `count` bytes from `offset` as views of `buffer`, which is reused for each chunk.

    Holes are not read, because that would fill the page cache with zeros.
    Raises `IntegrityError` if the file is too short.
    """
    end = offset + count
    while offset < end:
        data_start, data_end = file.find_data(offset, end)
        yield from iter_zeros(data_start - offset)
        for at in range(data_start, data_end, len(buffer)):
            view = buffer[: data_end - at]
            if file.read_into(at, view) != len(view):
                raise IntegrityError("unexpected end of file: the file was truncated")
            yield view
        offset = data_end


def is_hole(file: DiskFile, start: int, size: int) -> bool:
    """Return whether the file system reports a range as a hole."""
    return file.find_data(start, start + size)[0] == start + size


def iter_zeros(count: int) -> Iterator[memoryview]:
    """Yield `count` zeros, as views of a buffer that stays in the CPU cache."""
    for at in range(0, count, len(_ZEROS)):
        yield memoryview(_ZEROS)[: count - at]


def has_same_bytes(file: DiskFile, source: DiskFile, start: int, size: int) -> bool:
    """Return whether `file` begins with the `size` bytes at `start` in `source`."""
    at = 0
    while at < size:
        count = min(_COMPARE_CHUNK_BYTES, size - at)
        data = file.read_at(at, count)
        if len(data) < count or data != source.read_at(start + at, count):
            return False
        at += count
        if at < size:  # Skip the holes that both files have.
            source_data, _ = source.find_data(start + at, start + size)
            at = min(file.find_data(at, size)[0], source_data - start)
    return True


def write_sparse(
    write: Callable[[int, memoryview], None],
    offset: int,
    chunk: memoryview,
    punch: Callable[[int, int], bool] = lambda _offset, _count: True,
) -> None:
    """Write `chunk` at `offset`, leaving a hole for each MiB that is all zeros.

    Pass `DiskFile.punch_hole` as `punch` unless the range is known to contain only zeros already.
    """
    start = 0
    for at in range(0, len(chunk), _MIN_HOLE_BYTES):
        part = chunk[at : at + _MIN_HOLE_BYTES]
        # Comparing memoryviews is slow, so test the first byte and then compare a copy.
        is_zero = not part[0] and bytes(part) == _ZEROS[: len(part)]
        if is_zero and punch(offset + at, len(part)):
            if start < at:
                write(offset + start, chunk[start:at])
            start = at + len(part)
    if start < len(chunk):
        write(offset + start, chunk[start:])


class InlineWorker:
    """A `SerialWorker` that runs each job immediately in the calling thread."""

    def submit(self, work: Callable[[], object]) -> None:
        work()

    def wait(self) -> None:
        """Return immediately, since no job is ever pending."""


@contextmanager
def inline_worker() -> Iterator[SerialWorker]:
    """Provide an `InlineWorker`, for small jobs and single-CPU machines."""
    yield InlineWorker()
