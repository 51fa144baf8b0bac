"""Limit how many jobs work at once, wherever their bottleneck is.

A job that waits here has started no timer, so a backlog cannot make a healthy machine look dead.
As in TCP, the window is clocked by completions: a job starts when another has ended.
Pacing by the lag of the event loop would miss a bottleneck in a disk or in another machine.

A job that only waits, or that takes long, must not hold up the others. It therefore loses its
place in the window, but goes on running, once it waits for its client, once later jobs have
overtaken it, or once nothing ends. For the same reason, a job that another job waits for cannot
deadlock behind it.
"""

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from math import inf
from weakref import WeakValueDictionary

import trio

from gossipcache.system.concurrency import Wakeup


@dataclass(eq=False)
class Job:
    """A piece of work in a `WorkQueue`. Users take turns, and so do the clients of each.

    Attributes:
        user: Such as a uid or the label of a token.
        client: Such as a process or a machine.
        is_paused: Returns whether the job is waiting for its client.
        number: Its position in the order of starts, or 0 unless it is running.
    """

    user: Hashable = None
    client: Hashable = None
    is_paused: Callable[[], bool] = lambda: False
    number: int = 0
    started_at: float = 0.0


class WorkQueue:
    """A window of `size` running jobs, and a queue of those that wait for a place in it.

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
        """Held by the job that gets the next place. Each user queues one job for it."""
        self._group_heads = WeakValueDictionary[Hashable, trio.StrictFIFOLock]()
        """Likewise for the jobs of each user, and of each of a user's clients."""
        self._window: list[Job] = []
        """The jobs that have a place, oldest first."""
        self._started_count = 0
        self._outside_count = 0
        """How many jobs have ended after losing their place."""
        self._moved_at = self._released_at = -inf
        self._job_ended = Wakeup()

    def try_enter(self, job: Job) -> bool:
        """Start `job` and return True, unless it would have to wait."""
        if self.waiting_count or not self._make_room():
            return False
        self._start(job)
        return True

    async def enter(self, job: Job) -> None:
        """Wait until `job` may start. Call `leave` when it has ended."""
        if self.try_enter(job):
            return
        queued_at = trio.current_time()
        client_head = self._group_heads.setdefault((job.user, job.client), trio.StrictFIFOLock())
        user_head = self._group_heads.setdefault(job.user, trio.StrictFIFOLock())
        self.waiting_count += 1
        try:
            async with client_head, user_head, self._head:
                while not self._make_room() and queued_at > self._released_at:
                    await self._job_ended.wait_until(self._moved_at + self._get_patience_s())
                self._start(job)
        finally:
            self.waiting_count -= 1

    def leave(self, job: Job) -> None:
        """Record that `job` has ended. Do nothing unless it is running."""
        if not job.number:
            return
        if job in self._window:
            self._window.remove(job)
        else:
            # Too many jobs are running. Starting one for every two that end brings their number
            # down without stopping the queue, like TCP's rate halving (RFC 6937).
            self._outside_count += 1
            if self._window and self._outside_count % 2:
                del self._window[0]
        overtaken = job.number - 2 * self._size
        self._window = [other for other in self._window if other.number > overtaken]
        job.number = 0
        self._moved_at = trio.current_time()
        self._job_ended.notify()

    def _start(self, job: Job) -> None:
        self._started_count += 1
        job.number = self._started_count
        job.started_at = self._moved_at = trio.current_time()
        self._window.append(job)

    def _make_room(self) -> bool:
        """Return whether a place is free, after taking those of jobs that only wait."""
        if len(self._window) < self._size:
            return True
        now = trio.current_time()
        patience_s = self._get_patience_s()
        if now >= self._moved_at + patience_s:
            self._window.clear()
            if self._releases_all:
                self._released_at = now
        # A young job may be waiting only for the first bytes of its client.
        cutoff = now - patience_s / 2
        old_jobs = [job for job in self._window if job.started_at <= cutoff]
        for job in old_jobs:
            if job.is_paused():
                self._window.remove(job)
        return len(self._window) < self._size
