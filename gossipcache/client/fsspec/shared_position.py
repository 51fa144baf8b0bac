"""Keep each thread's `seek` and `read` together, on a file that several threads use at once.

DuckDB reads at an offset with those two calls, from several threads and without a lock. While one
read waits for the node, the seeks of two other threads would overwrite each other.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import RLock, get_ident


class SharedPosition:
    """Serializes the calls to one file, and restores a thread's position before its read.

    Threads that only take turns, as those of a pool do, share one position as usual. So nothing is
    restored until two calls have overlapped.
    """

    def __init__(self) -> None:
        self._lock = RLock()
        self._has_overlapped = False
        self._last_thread: int | None = None
        self._positions: dict[int, int] = {}
        """Where each thread has sought, until its next read."""

    def seek(self, seek: Callable[[], int]) -> int:
        with self._take_turn():
            position = self._positions[get_ident()] = seek()
            return position

    @contextmanager
    def restore(self, seek: Callable[[int], object]) -> Iterator[None]:
        """Hold the file for a read, at the position that this thread has chosen."""
        with self._take_turn():
            position = self._positions.pop(get_ident(), None)
            is_displaced = self._has_overlapped and self._last_thread != get_ident()
            if position is not None and is_displaced:
                seek(position)
            yield

    @contextmanager
    def _take_turn(self) -> Iterator[None]:
        if not self._lock.acquire(blocking=False):
            self._has_overlapped = True
            self._lock.acquire()
        try:
            yield
        finally:
            self._last_thread = get_ident()
            self._lock.release()
