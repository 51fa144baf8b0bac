"""The heap of events: what happens next in a simulated world, and when."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Any

Callback = Callable[..., None]
_SLOTS_PER_S = 128.0
"""A power of two, so that slots begin at exact instants."""


class Timer:
    """An event that can be called off."""

    __slots__ = ("_args", "_callback", "when")

    def __init__(self, when: float, callback: Callback, args: tuple[Any, ...]) -> None:
        self.when = when
        self._callback: Callback | None = callback
        self._args = args

    @property
    def is_pending(self) -> bool:
        """Whether the event is still to happen."""
        return self._callback is not None

    def cancel(self) -> None:
        """The event will not happen."""
        self._callback = None

    def fire(self) -> None:
        """Lets the event happen, unless it was cancelled."""
        callback, self._callback = self._callback, None
        if callback is not None:
            callback(*self._args)


class EventHeap:
    """Events by their instant; those of one instant in the order in which they were made.

    A calendar queue (Brown, 1988) of two levels: what happens within the present slot of time is
    on a heap, what comes later lies unsorted in the list of its slot. The heap stays small, and
    most events are made for later.
    """

    def __init__(self) -> None:
        self.events: list[tuple[float, int, Callback, tuple[Any, ...]]] = []
        """The heap of the present slot, by (instant, order)."""
        self._sequence = 0
        self._slot_end = 0.0
        self._future_slots: dict[int, list[tuple[float, int, Callback, tuple[Any, ...]]]] = {}
        self._slots: list[int] = []

    def push(self, when: float, callback: Callback, *args: Any) -> None:
        """`work(*args)` happens at `when`."""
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
        """The same, but it can be cancelled."""
        timer = Timer(when, callback, args)
        self.push(when, timer.fire)
        return timer

    def has_event(self, until: float) -> bool:
        """Whether something happens up to `until`; if so, it is first on `events`."""
        while not self.events:
            if not self._slots or self._slots[0] > until * _SLOTS_PER_S:
                return False
            slot = heapq.heappop(self._slots)
            # In place, so that whoever looks at the list sees the next slot in it.
            self.events.extend(self._future_slots.pop(slot))
            heapq.heapify(self.events)
            self._slot_end = (slot + 1) / _SLOTS_PER_S
        return self.events[0][0] <= until

    def pop(self) -> tuple[float, Callback, tuple[Any, ...]]:
        """Takes the next event off: its instant, the work and its arguments."""
        when, _, callback, args = heapq.heappop(self.events)
        return when, callback, args

    def clear(self) -> None:
        """Nothing happens any more."""
        self.events.clear()
        self._future_slots.clear()
        self._slots.clear()
