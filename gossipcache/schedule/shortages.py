"""Keep track of the names that have no copy, or too few, for `status` and `doctor` (sans-I/O).

The holder table counts a task's copies whenever its record or its holders change. A task that
comes up short is only a *suspect*, because a record often arrives before its holders announce
themselves: during an import, after a restart, and after the ring has changed. A suspect that is
still short when its wait ends is examined, and filed under a `Shortage`.

A healthy cluster has no suspects, and so no timer. A report takes the sizes of two sets.
"""

import heapq
from collections.abc import Callable, Collection
from math import inf
from typing import Literal, NamedTuple, get_args

from gossipcache.model.ids import TaskId

ANNOUNCEMENT_WAIT_S = 15.0
"""The least time that holders get to announce a task. They notice a restart at their next
heartbeat."""
LOSS_WAIT_S = 2.0
"""The same after a copy has gone. The copy that replaces it may be announced a little later."""
BACKLOG_WAIT_S = 5.0
"""How long after a holder's large batch we expect another."""
REVIEW_BATCH_SIZE = 256

Shortage = Literal[
    "no_copy", "too_few", "shard_no_copy", "shard_too_few", "reported_elsewhere", "not_replica"
]
"""Only a task's first live replica reports it, so that the schedulers' counts can be added up.
Another replica takes over at once. A former replica must first hear from the holders again.
Shards are filed apart, because users know only their directories; see `node.spread.losses`."""
_AFTER_FIRST_COPY: dict[Shortage, Shortage] = {
    "no_copy": "too_few",
    "shard_no_copy": "shard_too_few",
}


class Finding(NamedTuple):
    """The result of examining a suspect that does lack copies."""

    shortage: Shortage
    expires_at: int | None
    """The Unix time from which the task needs no copy."""


class _WaitingTasks:
    """Tasks that become due after one or two periods. Two generations need no time per task."""

    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self._young: dict[TaskId, None] = {}
        self._old: dict[TaskId, None] = {}
        self._due_at = -inf

    def add(self, task_id: TaskId) -> None:
        if task_id not in self._old:
            self._young[task_id] = None

    def discard(self, task_id: TaskId) -> None:
        self._young.pop(task_id, None)
        self._old.pop(task_id, None)

    def postpone(self, until: float) -> None:
        self._due_at = max(self._due_at, until)

    def next_timeout(self) -> float:
        return self._due_at if self._young or self._old else inf

    def pop_due(self, now: float) -> list[TaskId]:
        """Remove and return a batch of the tasks that are due."""
        if now < self.next_timeout():
            return []
        count = min(REVIEW_BATCH_SIZE, len(self._old))
        due = [self._old.popitem()[0] for _ in range(count)]
        if not self._old:
            self._old, self._young = self._young, {}
            self._due_at = now + self._period_s
        return due


class ShortageTable:
    """The tasks of one scheduler that lack copies.

    `examine` counts a task's copies, and returns None if there is nothing to report.
    """

    def __init__(self, examine: Callable[[TaskId], Finding | None]) -> None:
        self._examine = examine
        self._unannounced = _WaitingTasks(ANNOUNCEMENT_WAIT_S)
        self._after_loss = _WaitingTasks(LOSS_WAIT_S)
        self._filed: dict[Shortage, dict[TaskId, None]] = {kind: {} for kind in get_args(Shortage)}
        self._expires_at: dict[TaskId, int] = {}
        self._expiries: list[tuple[int, TaskId]] = []
        """A heap. Entries that disagree with `_expires_at` are stale."""
        self._backlog_ends_at = -inf

    def get_tasks(self, shortage: Shortage) -> Collection[TaskId]:
        return self._filed[shortage].keys()

    def is_filed(self, task_id: TaskId) -> bool:
        return any(task_id in tasks for tasks in self._filed.values())

    def has_backlog(self, now: float) -> bool:
        """Return whether a holder is still announcing what it has."""
        return now < self._backlog_ends_at

    def suspect(self, task_id: TaskId, *, has_copy: bool) -> None:
        """Note that a task may lack copies. Only good news takes effect before the review."""
        self._unannounced.add(task_id)
        for old, new in _AFTER_FIRST_COPY.items():
            if has_copy and task_id in self._filed[old]:
                del self._filed[old][task_id]
                self._filed[new][task_id] = None

    def clear(self, task_id: TaskId) -> None:
        """Note that a task has all the copies that it needs."""
        self._unannounced.discard(task_id)
        self._after_loss.discard(task_id)
        self._unfile(task_id)

    def on_copy_lost(self, task_id: TaskId) -> None:
        """Review a task soon, unless it is cleared. No missing announcement explains this."""
        self._after_loss.add(task_id)

    def on_backlog(self, now: float) -> None:
        """Wait for the rest of a holder's announcements, however many it has."""
        self._backlog_ends_at = now + BACKLOG_WAIT_S
        self._unannounced.postpone(self._backlog_ends_at)

    def on_ring_changed(self, now: float) -> None:
        """Review who reports each task, and let the holders find their new replicas."""
        self._unannounced.postpone(now + ANNOUNCEMENT_WAIT_S)
        for shortage, tasks in self._filed.items():
            waiting = self._unannounced if shortage == "not_replica" else self._after_loss
            for task_id in tasks:
                waiting.add(task_id)

    def next_timeout(self) -> float:
        """Return the monotonic time at which `review_next_batch` is due."""
        return min(self._unannounced.next_timeout(), self._after_loss.next_timeout())

    def review_next_batch(self, now: float) -> None:
        """Examine some of the suspects whose wait has ended."""
        for task_id in (*self._after_loss.pop_due(now), *self._unannounced.pop_due(now)):
            finding = self._examine(task_id)
            self._unfile(task_id)
            if finding is not None:
                self._file(task_id, finding)

    def drop_expired(self, now_s: float) -> None:
        """Forget the tasks that have expired by the Unix time `now_s`."""
        while self._expiries and self._expiries[0][0] <= now_s:
            expires_at, task_id = heapq.heappop(self._expiries)
            if self._expires_at.get(task_id) == expires_at:
                del self._expires_at[task_id]
                self._unfile(task_id)

    def _file(self, task_id: TaskId, finding: Finding) -> None:
        self._filed[finding.shortage][task_id] = None
        if finding.expires_at is None:
            self._expires_at.pop(task_id, None)
        elif finding.expires_at != self._expires_at.get(task_id):
            self._expires_at[task_id] = finding.expires_at
            heapq.heappush(self._expiries, (finding.expires_at, task_id))

    def _unfile(self, task_id: TaskId) -> None:
        for tasks in self._filed.values():
            if task_id in tasks:
                del tasks[task_id]
                if not tasks:
                    tasks.clear()  # Deleting keys does not shrink a dict.
