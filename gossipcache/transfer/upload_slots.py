"""Fair allocation of upload slots among children.

This module does no I/O. Times are in seconds on the monotonic clock.

- Regardless of the configured limit, only a few uploads are active at once, so that each finishes
  quickly and its child can pass the piece on. An upload that takes several times the average is
  assumed to be limited by the child or the network path, and no longer counts as active.
- The child with the fewest running uploads goes next, with ties broken round-robin. Opening more
  channels therefore gains a child nothing.
- For a child with no running upload, we count active children rather than active uploads, so that a
  slow child with many channels cannot block it.
- We do the same for an upload on a long path that is not full, which takes nothing from the others.
"""

from collections import Counter, deque
from collections.abc import Hashable
from math import inf

from gossipcache.model.ids import NodeId

TARGET_CONCURRENT_UPLOADS = 4
"""Enough active uploads to saturate the link, but few enough that each one is fast."""
MAX_UPLOADS_PER_CHILD = 8
"""Keeps the uploads to a slow child from piling up and occupying every slot."""
CPU_BOUND_BYTES_PER_S = 400 * 2**20
"""Uploads that are each this fast are limited by their threads, so that more of them help."""
SLOW_UPLOAD_FACTOR = 3.0
INITIAL_SLOW_THRESHOLD_S = 1.0
"""The duration after which an upload counts as slow, until an average has been measured."""
DURATION_EWMA_WEIGHT = 0.2
"""The weight of the newest sample in the moving average of upload durations."""


class UploadSlots[T: Hashable]:
    """A fair queue for `capacity` upload slots. A value of type `T` identifies an upload.

    While uploads are limited by the CPU, up to `sender_threads` of them are active.
    """

    def __init__(self, capacity: int, sender_threads: int = 2) -> None:
        self._sender_threads = sender_threads
        self._average_bytes = 0.0
        self.capacity = capacity
        """The number of slots. It may be lowered at any time without interrupting uploads."""
        self.waiting_count = 0
        """The number of uploads waiting for a slot."""
        self._waiting: dict[NodeId, deque[T]] = {}
        """The queued uploads of each child, with children in round-robin order."""
        self._running: dict[tuple[NodeId, T], float] = {}
        """The start time of each running upload, oldest first."""
        self._average_duration_s: float | None = None
        self._running_by_child: Counter[NodeId] = Counter()
        self._latency_bound: set[T] = set()

    @property
    def running_count(self) -> int:
        """The number of uploads that hold a slot."""
        return len(self._running)

    def request(self, child: NodeId, upload: T, *, is_latency_bound: bool = False) -> None:
        """Queue `upload` for a slot. Call `grant` afterwards."""
        self._waiting.setdefault(child, deque()).append(upload)
        self.waiting_count += 1
        if is_latency_bound:
            self._latency_bound.add(upload)

    def grant(self, now: float) -> list[T]:
        """Assign free slots, and return the uploads that may start."""
        granted: list[T] = []
        active = self._list_active_children(now)
        is_cpu_bound = self._average_bytes > CPU_BOUND_BYTES_PER_S * (self._average_duration_s or 0)
        threads = self._sender_threads if is_cpu_bound else 0
        while self._waiting and len(self._running) < self.capacity:
            child = min(self._waiting, key=self._running_by_child.__getitem__)
            # A child's extra uploads must not crowd out a child that has none.
            active_count = len(active) if self._running_by_child[child] else len(set(active))
            if self._waiting[child][0] in self._latency_bound:
                active_count = len(set(active))
            if active_count >= max(TARGET_CONCURRENT_UPLOADS, threads) or self._running_by_child[
                child
            ] >= max(MAX_UPLOADS_PER_CHILD, threads):
                break
            active.append(child)
            queue = self._waiting.pop(child)
            upload = queue.popleft()
            self.waiting_count -= 1
            if queue:
                self._waiting[child] = queue
            self._running[child, upload] = now
            self._running_by_child[child] += 1
            granted.append(upload)
        return granted

    def _list_active_children(self, now: float) -> list[NodeId]:
        """Return the child of each running upload that is not slow. Children may repeat."""
        threshold_s = self._slow_threshold_s
        running = self._running.items()
        return [child for (child, _), since in running if now < since + threshold_s]

    def next_timeout(self, now: float) -> float:
        """Return the time at which to call `grant` again, or infinity if there is no need.

        This is when the next running upload will be considered slow.
        """
        if not self._waiting or len(self._running) >= self.capacity:
            return inf
        ends = (since + self._slow_threshold_s for since in self._running.values())
        return min((at for at in ends if at > now), default=inf)

    def record_duration(self, seconds: float, size_bytes: int = 0) -> None:
        """Add the duration and size of a piece upload to the moving averages.

        Do not record control messages, because they would make every piece look slow.
        """
        average_s = seconds if self._average_duration_s is None else self._average_duration_s
        self._average_duration_s = average_s + DURATION_EWMA_WEIGHT * (seconds - average_s)
        self._average_bytes += DURATION_EWMA_WEIGHT * (size_bytes - self._average_bytes)

    def release(self, child: NodeId, upload: T) -> None:
        """Free the slot of `upload`, or remove it from the queue."""
        self._latency_bound.discard(upload)
        if self._running.pop((child, upload), None) is not None:
            self._running_by_child[child] -= 1
            if not self._running_by_child[child]:
                del self._running_by_child[child]
            return
        queue = self._waiting[child]
        queue.remove(upload)
        self.waiting_count -= 1
        if not queue:
            del self._waiting[child]

    def has_uploads_for(self, child: NodeId) -> bool:
        """Return whether `child` has a running or queued upload."""
        return child in self._waiting or child in self._running_by_child

    @property
    def _slow_threshold_s(self) -> float:
        return (
            INITIAL_SLOW_THRESHOLD_S
            if self._average_duration_s is None
            else SLOW_UPLOAD_FACTOR * self._average_duration_s
        )
