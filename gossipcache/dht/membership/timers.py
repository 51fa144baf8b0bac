"""Keyed timers for a sans-IO state machine."""

import heapq
from math import inf
from typing import Literal

from gossipcache.model.ids import NodeId

TimerKey = (
    Literal[
        "probe-tick",
        "gossip-tick",
        "sync-tick",
        "reconnect-tick",
        "catch-up",
        "refute",
        "resync",
        "heal",
    ]
    | tuple[Literal["direct", "probe", "forward"], int]
    | tuple[Literal["suspicion", "forget", "refused"], NodeId]
)
"""The name of a timer, alone or with a probe's sequence number or a member's ID."""
_MIN_COMPACTION_SIZE = 64


class TimerHeap:
    """A priority queue with at most one deadline per key and O(log n) updates."""

    __slots__ = ("_heap", "_order", "_orders")

    def __init__(self) -> None:
        self._orders: dict[TimerKey, int] = {}
        # Deletion is lazy: a heap entry is stale if its order differs from the one in `_orders`.
        self._heap: list[tuple[float, int, TimerKey]] = []
        self._order = 0

    def __contains__(self, key: TimerKey) -> bool:
        return key in self._orders

    def set(self, key: TimerKey, deadline: float) -> None:
        """Set or replace the deadline for `key`. Timers with equal deadlines fire in FIFO order."""
        self._order = order = self._order + 1
        self._orders[key] = order
        heap = self._heap
        heapq.heappush(heap, (deadline, order, key))
        if len(heap) > _MIN_COMPACTION_SIZE and len(heap) > 4 * len(self._orders):
            self._compact()
        elif heap[0][1] != order:
            self._pop_stale()

    def cancel(self, key: TimerKey) -> None:
        """Cancel the timer for `key`, if there is one."""
        if self._orders.pop(key, None) is not None:
            self._pop_stale()

    def next_deadline(self) -> float:
        """Return the earliest deadline, or infinity if no timer is set."""
        return self._heap[0][0] if self._heap else inf

    def pop_due(self, now: float) -> TimerKey | None:
        """Remove and return the key of the earliest expired timer, if any."""
        heap = self._heap
        if not heap or heap[0][0] > now:
            return None
        key = heapq.heappop(heap)[2]
        del self._orders[key]
        self._pop_stale()
        return key

    def postpone_all(self, delay_s: float) -> None:
        """Move every deadline `delay_s` into the future."""
        self._heap = [(at + delay_s, order, key) for at, order, key in self._heap]
        self._compact()

    def _pop_stale(self) -> None:
        heap, orders = self._heap, self._orders
        while heap and orders.get(heap[0][2]) != heap[0][1]:
            heapq.heappop(heap)

    def _compact(self) -> None:
        self._heap = [entry for entry in self._heap if self._orders.get(entry[2]) == entry[1]]
        heapq.heapify(self._heap)
