"""Reads and writes files in chunks that fit into the processor's cache, in one thread or more."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from gossipcache.errors import IntegrityError
from gossipcache.system.filesystem import DiskFile

if TYPE_CHECKING:
    from gossipcache.system.env import (
        SerialWorker,  # loads trio, which `gossipcache export` does not need
    )

CHUNK_BYTES = 2**20
LARGE_CHUNK_BYTES = 4 * 2**20
"""For large files that several threads work on: fewer changes of threads."""
MIN_THREADED_BYTES = 16 * 2**20
"""Several threads work on content from this size on."""
_HOLE_BYTES = 2**20
_ZEROS = bytes(_HOLE_BYTES)

OnBytesDone = Callable[[int], None]
"""Called in the worker with the number of bytes that are done. Its errors end the work."""


def ignore_progress(_done_bytes: int) -> None:
    """For callers that do not want to know."""


def read_chunks(
    file: DiskFile, offset: int, count: int, buffer: memoryview
) -> Iterator[memoryview]:
    """Yields `count` bytes from `offset`. Each step overwrites `buffer`. Raises `IntegrityError` if
    the file ends early."""
    while count:
        view = buffer[: min(count, len(buffer))]
        if file.read_into(offset, view) != len(view):
            raise IntegrityError("a file is shorter than it was")
        yield view
        offset += len(view)
        count -= len(view)


def write_sparse(
    write: Callable[[int, memoryview], None],
    offset: int,
    chunk: memoryview,
    punch: Callable[[int, int], bool] = lambda _offset, _count: True,
) -> None:
    """Writes `chunk` without each MiB that has only zeros. Without `punch` (`DiskFile.punch_hole`), this
    part of the file must hold zeros before."""
    start = 0
    for at in range(0, len(chunk), _HOLE_BYTES):
        part = chunk[at : at + _HOLE_BYTES]
        # Memoryviews are compared item by item: the first byte decides, or else a copy.
        is_hole = not part[0] and bytes(part) == _ZEROS[: len(part)]
        if is_hole and punch(offset + at, len(part)):
            if start < at:
                write(offset + start, chunk[start:at])
            start = at + len(part)
    if start < len(chunk):
        write(offset + start, chunk[start:])


class InlineWorker:
    """A `SerialWorker` that does each step at once."""

    def submit(self, work: Callable[[], object]) -> None:
        """Does `work`."""
        work()

    def wait(self) -> None:
        """Nothing is left to do."""


@contextmanager
def inline_worker() -> Iterator[SerialWorker]:
    """Where there is no other processor, or little to do."""
    yield InlineWorker()
