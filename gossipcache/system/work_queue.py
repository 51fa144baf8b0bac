"""Limit how many jobs work at once, wherever their bottleneck is.

A job that waits here has started no timer, so a backlog cannot make a healthy machine look dead.
As in TCP, the window is clocked by completions: a job starts when another has ended.

A job that only waits, or that takes long, must not hold up the others. It therefore loses its
place in the window, but goes on running, once later jobs have overtaken it or once nothing ends.
For the same reason, a job that another job waits for cannot deadlock behind it.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from math import inf
from weakref import WeakValueDictionary

import trio

from gossipcache.system.concurrency import Wakeup


class WorkQueue:
    """A window of `size` running jobs, for whose places clients take turns.

    Args:
        size: The number of places.
        get_patience_s: Returns for how long no job may end before all places are freed.
        releases_all: Whether all waiting jobs then start, instead of only the next `size`. That
            suits jobs which wait for the same thing, and should fail together.

    Attributes:
        waiting_count: The number of jobs in the queue.
    """

    def __init__(
        self, size: int, get_patience_s: Callable[[], float], *, releases_all: bool = False
    ) -> None:
        self._size = size
        self._get_patience_s = get_patience_s
        self._releases_all = releases_all
        self.waiting_count = 0
        self._head = trio.StrictFIFOLock()
        """Held by the job that gets the next place. Each client queues one job for it."""
        self._client_heads = WeakValueDictionary[Hashable, trio.StrictFIFOLock]()
        self._running: dict[object, int] = {}
        """The serial number of each running job."""
        self._places: list[int] = []
        """The serial numbers of the jobs in the window, in ascending order."""
        self._started_count = 0
        self._outside_count = 0
        """How many jobs have ended after losing their place."""
        self._moved_at = self._released_at = -inf
        self._job_ended = Wakeup()

    def try_enter(self, job: object) -> bool:
        """Start `job` and return True, unless it would have to wait."""
        if self.waiting_count or not self._has_place():
            return False
        self._start(job)
        return True

    async def enter(self, job: object, client: Hashable = None) -> None:
        """Wait until `job` may start. Call `leave` when it has ended."""
        if self.try_enter(job):
            return
        queued_at = trio.current_time()
        self.waiting_count += 1
        try:
            async with self._client_heads.setdefault(client, trio.StrictFIFOLock()), self._head:
                while not self._has_place() and queued_at > self._released_at:
                    await self._job_ended.wait_until(self._moved_at + self._get_patience_s())
                self._start(job)
        finally:
            self.waiting_count -= 1

    def leave(self, job: object) -> None:
        """Record that `job` has ended. Do nothing unless it is running."""
        number = self._running.pop(job, None)
        if number is None:
            return
        if number not in self._places:
            # Too many jobs are running. Starting one for every two that end brings their number
            # down without stopping the queue, like TCP's rate halving (RFC 6937).
            self._outside_count += 1
            del self._places[: self._outside_count % 2]
        overtaken = number - 2 * self._size
        self._places = [other for other in self._places if other > overtaken and other != number]
        self._moved_at = trio.current_time()
        self._job_ended.notify()

    def _start(self, job: object) -> None:
        self._started_count += 1
        self._running[job] = self._started_count
        self._places.append(self._started_count)
        self._moved_at = trio.current_time()

    def _has_place(self) -> bool:
        if len(self._places) < self._size:
            return True
        now = trio.current_time()
        if now < self._moved_at + self._get_patience_s():
            return False
        self._places.clear()
        if self._releases_all:
            self._released_at = now
        return True
