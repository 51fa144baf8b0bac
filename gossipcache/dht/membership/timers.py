"""Named deadlines of a sans-IO core."""

from __future__ import annotations

import heapq

TimerKey = str | tuple[str, bytes | int]
"""What happens, and to which member or probe."""
_MIN_COMPACTION_SIZE = 64


class TimerHeap:
    """At most one deadline for each key. Setting and moving cost O(log n)."""

    __slots__ = ("_heap", "_order", "_orders")

    def __init__(self) -> None:
        self._orders: dict[TimerKey, int] = {}
        # A key that was cancelled or moved stays on the heap, under an order that counts no more,
        # until it comes first.
        self._heap: list[tuple[float, int, TimerKey]] = []
        self._order = 0

    def __contains__(self, key: TimerKey) -> bool:
        return key in self._orders

    def set(self, key: TimerKey, deadline: float) -> None:
        """Sets or moves the deadline of `key`. Equal deadlines come in the order in which they were
        set."""
        self._order = order = self._order + 1
        self._orders[key] = order
        heap = self._heap
        heapq.heappush(heap, (deadline, order, key))
        if len(heap) > _MIN_COMPACTION_SIZE and len(heap) > 4 * len(self._orders):
            self._compact()
        elif heap[0][1] != order:
            self._pop_stale()

    def cancel(self, key: TimerKey) -> None:
        """Removes the deadline of `key`, if it has one."""
        if self._orders.pop(key, None) is not None:
            self._pop_stale()

    def next_deadline(self) -> float | None:
        """The earliest deadline."""
        return self._heap[0][0] if self._heap else None

    def pop_due(self, now: float) -> TimerKey | None:
        """Removes and returns the earliest key that is due."""
        heap = self._heap
        if not heap or heap[0][0] > now:
            return None
        key = heapq.heappop(heap)[2]
        del self._orders[key]
        self._pop_stale()
        return key

    def postpone_all(self, delay_s: float) -> None:
        """Moves all deadlines later, by the time in which this process did not run."""
        self._heap = [(at + delay_s, order, key) for at, order, key in self._heap]
        self._compact()

    def _pop_stale(self) -> None:
        heap, orders = self._heap, self._orders
        while heap and orders.get(heap[0][2]) != heap[0][1]:
            heapq.heappop(heap)

    def _compact(self) -> None:
        self._heap = [entry for entry in self._heap if self._orders.get(entry[2]) == entry[1]]
        heapq.heapify(self._heap)
