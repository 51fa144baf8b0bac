"""Keep each thread's `seek` and `read` together, on a file that several threads use at once.

DuckDB reads at an offset with those two calls, from several threads and without a lock. While one
read waits for the node, the seeks of two other threads would overwrite each other.
"""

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
        self._last_seek: tuple[int, int] | None = None
        """Its thread and its position, until the next read."""
        self._displaced: dict[int, int] = {}
        """By thread, a position that another has moved away from before anything was read there."""

    def seek(self, seek: Callable[[], int], tell: Callable[[], int]) -> int:
        with self._take_turn():
            self._displace_last_seek(tell)
            self._displaced.pop(get_ident(), None)
            position = seek()
            self._last_seek = get_ident(), position
            return position

    @contextmanager
    def restore(self, seek: Callable[[int], object], tell: Callable[[], int]) -> Iterator[None]:
        """Hold the file for a read, at the position that this thread has chosen."""
        with self._take_turn():
            position = self._displaced.pop(get_ident(), None)
            if position is not None and self._has_overlapped:
                self._displace_last_seek(tell)
                seek(position)
            self._last_seek = None
            yield

    def _displace_last_seek(self, tell: Callable[[], int]) -> None:
        if self._last_seek is None:
            return
        thread, position = self._last_seek
        # `readinto` and `readline` do not pass through here, but they move the position.
        if thread != get_ident() and tell() == position:
            self._displaced[thread] = position

    @contextmanager
    def _take_turn(self) -> Iterator[None]:
        if not self._lock.acquire(blocking=False):
            self._has_overlapped = True
            self._lock.acquire()
        try:
            yield
        finally:
            self._lock.release()
