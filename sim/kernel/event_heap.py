"""The priority queue of scheduled events."""

import heapq
from collections.abc import Callable
from typing import Any

Callback = Callable[..., None]
_SLOTS_PER_S = 128.0
"""A power of two, so that slot boundaries are exact in floating point."""


class Timer:
    """A cancellable event."""

    __slots__ = ("_args", "_callback", "when")

    def __init__(self, when: float, callback: Callback, args: tuple[Any, ...]) -> None:
        self.when = when
        self._callback: Callback | None = callback
        self._args = args

    @property
    def is_pending(self) -> bool:
        return self._callback is not None

    def cancel(self) -> None:
        self._callback = None

    def fire(self) -> None:
        """Run the callback unless the timer was cancelled."""
        callback, self._callback = self._callback, None
        if callback is not None:
            callback(*self._args)


class EventHeap:
    """Events ordered by time, then by insertion.

    A two-level calendar queue (Brown, 1988): only the current time slot is kept as a heap, and
    later slots are unsorted lists. Most events are far in the future, so the heap stays small.
    """

    def __init__(self) -> None:
        self.events: list[tuple[float, int, Callback, tuple[Any, ...]]] = []
        """The heap of the current slot, keyed by (time, sequence number)."""
        self._sequence = 0
        self._slot_end = 0.0
        self._future_slots: dict[int, list[tuple[float, int, Callback, tuple[Any, ...]]]] = {}
        self._slots: list[int] = []

    def push(self, when: float, callback: Callback, *args: Any) -> None:
        """Schedule `callback(*args)` at `when`."""
        self._sequence = sequence = self._sequence + 1
        if when < self._slot_end:
            heapq.heappush(self.events, (when, sequence, callback, args))
            return
        slot = int(when * _SLOTS_PER_S)
        later = self._future_slots.get(slot)
        if later is None:
            later = self._future_slots[slot] = []
            heapq.heappush(self._slots, slot)
        later.append((when, sequence, callback, args))

    def push_timer(self, when: float, callback: Callback, *args: Any) -> Timer:
        """Schedule `callback(*args)` at `when` and return a cancellable timer."""
        timer = Timer(when, callback, args)
        self.push(when, timer.fire)
        return timer

    def has_event_due(self, until: float) -> bool:
        """Return whether an event is due by `until`, loading the next slot if necessary."""
        while not self.events:
            if not self._slots or self._slots[0] > until * _SLOTS_PER_S:
                return False
            slot = heapq.heappop(self._slots)
            # Extend in place, because callers may hold a reference to the list.
            self.events.extend(self._future_slots.pop(slot))
            heapq.heapify(self.events)
            self._slot_end = (slot + 1) / _SLOTS_PER_S
        return self.events[0][0] <= until

    def pop(self) -> tuple[float, Callback, tuple[Any, ...]]:
        """Remove the next event and return its time, callback and arguments."""
        when, _, callback, args = heapq.heappop(self.events)
        return when, callback, args

    def clear(self) -> None:
        self.events.clear()
        self._future_slots.clear()
        self._slots.clear()
