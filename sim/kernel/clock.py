"""A virtual Trio clock that drives the simulation's event queue.

Trio asks its clock how long to sleep only when no task is runnable. `SimClock` uses that call to
run the earliest event or jump to the earliest deadline, and then returns zero. This advances the
simulation through the `Clock` interface, with no separate driver task.
"""

import gc
import math
from collections.abc import Callable
from typing import Any, Protocol

import trio

from sim.kernel.event_heap import EventHeap, Timer

STEPS_PER_COLLECTION = 20_000
"""Finalizers can schedule tasks, so garbage is collected only after a fixed number of steps."""


class TrioRunner(Protocol):
    """The internals of Trio's runner that the clock reads. `sim.kernel.engine` verifies them."""

    runq: Any
    entry_queue: Any
    waiting_for_idle: Any


class SimClock(trio.abc.Clock):
    """A discrete-event clock that starts at zero."""

    def __init__(self, limit_s: float = math.inf) -> None:
        self._limit_s = limit_s
        self._now = 0.0
        self._heap = EventHeap()
        self._steps = 0
        self._runner: TrioRunner | None = None
        self._root: trio.CancelScope | None = None
        self._on_stop: Callable[[], None] = lambda: None
        self.abort_reason: str | None = None
        """"deadlock" or "time limit" if the run was aborted, otherwise None."""

    def attach(
        self, runner: TrioRunner, root: trio.CancelScope, on_stop: Callable[[], None]
    ) -> None:
        """Start processing events. On deadlock or timeout, call `on_stop` and cancel `root`."""
        self._on_stop = on_stop
        self._runner = runner
        self._root = root

    def detach(self) -> None:
        """Discard pending events after the main task returns. Trio deadlines still fire."""
        self._heap.clear()
        self._runner = None

    def call_at(self, when: float, callback: Callable[..., None], *args: Any) -> Timer:
        """Schedule `callback` to run outside any task at virtual time `when`.

        Callbacks scheduled for the same time run in FIFO order.
        """
        return self._heap.push_timer(max(when, self._now), callback, *args)

    def call_later(self, delay_s: float, callback: Callable[..., None], *args: Any) -> Timer:
        """Schedule `callback` to run after `delay_s` virtual seconds."""
        return self.call_at(self._now + delay_s, callback, *args)

    @property
    def now(self) -> float:
        """Virtual seconds since the start."""
        return self._now

    def start_clock(self) -> None:
        """Do nothing, because virtual time needs no setup."""

    def current_time(self) -> float:
        return self._now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Advance the simulation by one step. Trio calls this when no task is runnable."""
        runner = self._runner
        if runner is None:
            self._now = max(self._now, deadline) if deadline < math.inf else self._now
            return 0.0 if deadline < math.inf else math.inf
        self._steps += 1
        if self._steps % STEPS_PER_COLLECTION == 0:
            # A full collection would have to visit the member tables of all nodes each time.
            gc.collect(generation=1)
        # Run shutdown and async generator finalization arrive through Trio's entry queue. Yield to
        # it, or an endless stream of events would starve them.
        if runner.entry_queue.size():
            return 0.0
        while self._heap.has_event_due(deadline):
            when, callback, args = self._heap.pop()
            if self._stop_if_past_limit(when):
                return 0.0
            self._now = when
            callback(*args)
            if runner.runq:
                return 0.0
        if deadline < math.inf:
            if not self._stop_if_past_limit(deadline):
                self._now = max(self._now, deadline)
            return 0.0
        if runner.waiting_for_idle:
            return math.inf
        self._stop("deadlock")
        return 0.0

    def _stop_if_past_limit(self, when: float) -> bool:
        if when <= self._limit_s:
            return False
        self._limit_s = math.inf
        self._stop("time limit")
        return True

    def _stop(self, reason: str) -> None:
        if self._root is None or self._root.cancel_called:
            raise RuntimeError(f"simulation failed to shut down ({self.abort_reason or reason})")
        self.abort_reason = reason
        self._on_stop()
        self._root.cancel()
