"""Which child is sent a piece next, if more children want one than can be served at once.

Sans-IO; times are monotonic seconds.
- Few uploads share the link at a time, whatever the limit is. So each one ends soon, and its child
  can pass the piece on. An upload that takes several times longer than usual has a slow child or a
  slow path. It does not count among the few.
- The child with the fewest uploads is next; among equals, the one that has waited longest since its
  last turn. So many channels bring a child no advantage.
- A child without any upload only has to wait for uploads to other *children*, not for each of their
  uploads. So a slow child with many channels blocks nobody.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Hashable
from typing import Generic, TypeVar

from gossipcache.model.ids import NodeId

T = TypeVar("T", bound=Hashable)


TARGET_CONCURRENT_UPLOADS = 4
"""How many uploads share the link: enough to fill it, and few enough for each to be fast."""
MAX_UPLOADS_PER_CHILD = 8
"""Most uploads to one child. Slow uploads pile up, and would otherwise take all slots."""
SLOW_UPLOAD_FACTOR = 3.0
INITIAL_SLOW_THRESHOLD_S = 1.0
"""Used until the first piece was sent."""
DURATION_EWMA_WEIGHT = 0.2
"""Weight of the last piece in the moving average of their duration."""


class UploadSlots(Generic[T]):
    """`total` slots. `T` names one upload. `grant` says which uploads may begin."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        """May be changed. Running uploads go on, but none begins above the new limit."""
        self.waiting = 0
        """Number of uploads that wait for a slot."""
        self._waiting: dict[NodeId, deque[T]] = {}
        """In the order in which children asked, or had their last turn."""
        self._running: dict[tuple[NodeId, T], float] = {}
        """When each upload got its slot, the oldest first."""
        self._average_duration_s: float | None = None
        self._running_by_child: Counter[NodeId] = Counter()

    @property
    def running(self) -> int:
        """Number of uploads that have a slot."""
        return len(self._running)

    def request(self, child: NodeId, upload: T) -> None:
        """`upload`, a piece for `child`, needs a slot."""
        self._waiting.setdefault(child, deque()).append(upload)
        self.waiting += 1

    def grant(self, now: float) -> list[T]:
        """The uploads that get a slot now."""
        granted: list[T] = []
        active = self._active_children(now)
        while self._waiting and len(self._running) < self.capacity:
            child = min(self._waiting, key=self._running_by_child.__getitem__)
            # A child with an upload takes no place from a child without one.
            active_count = len(active) if self._running_by_child[child] else len(set(active))
            if (
                active_count >= TARGET_CONCURRENT_UPLOADS
                or self._running_by_child[child] >= MAX_UPLOADS_PER_CHILD
            ):
                break
            active.append(child)
            queue = self._waiting.pop(child)
            upload = queue.popleft()
            self.waiting -= 1
            if queue:
                self._waiting[child] = queue
            self._running[child, upload] = now
            self._running_by_child[child] += 1
            granted.append(upload)
        return granted

    def _active_children(self, now: float) -> list[NodeId]:
        """The children whose uploads share the link, once for each upload that is not slow."""
        threshold_s = self._slow_threshold_s
        running = self._running.items()
        return [child for (child, _), since in running if now < since + threshold_s]

    def next_timeout(self, now: float) -> float | None:
        """When `grant` may start another upload even if none ends before; None: never."""
        if not self._waiting or len(self._running) >= self.capacity:
            return None
        ends = (since + self._slow_threshold_s for since in self._running.values())
        return min((at for at in ends if at > now), default=None)

    def record_duration(self, seconds: float) -> None:
        """A piece was sent in this time. Small answers do not count, since pieces would look slow
        beside them."""
        average_s = seconds if self._average_duration_s is None else self._average_duration_s
        self._average_duration_s = average_s + DURATION_EWMA_WEIGHT * (seconds - average_s)

    def release(self, child: NodeId, upload: T) -> None:
        """`upload` has ended, or no longer needs a slot."""
        if self._running.pop((child, upload), None) is not None:
            self._running_by_child[child] -= 1
            if not self._running_by_child[child]:
                del self._running_by_child[child]
            return
        queue = self._waiting[child]
        queue.remove(upload)
        self.waiting -= 1
        if not queue:
            del self._waiting[child]

    def has_uploads_for(self, child: NodeId) -> bool:
        """Whether `child` is being sent a piece, or waits for one."""
        return child in self._waiting or child in self._running_by_child

    @property
    def _slow_threshold_s(self) -> float:
        return (
            INITIAL_SLOW_THRESHOLD_S
            if self._average_duration_s is None
            else SLOW_UPLOAD_FACTOR * self._average_duration_s
        )
