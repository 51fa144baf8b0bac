"""The processes of simulated nodes, as Trio's scheduler sees them: stopped, killed, slow."""

from __future__ import annotations

import random
from collections import deque
from contextvars import ContextVar
from typing import Any

import trio

# Trio has no public handle on its run loop; `sim.kernel.engine` asserts that it is as expected.
from trio._core import _run as trio_run

from sim.kernel.clock import SimClock
from sim.kernel.event_heap import Timer


class SimProcess:
    """The tasks of one incarnation of a simulated node, as the scheduler sees them."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.entropy: random.Random | None = None
        """What `os.urandom` draws from in its tasks."""
        self.deferred_wakeups = 0
        """How many wake-ups were ever kept back."""
        self.delayed_steps = 0
        """How many steps ever waited for a slow processor."""
        self._suspend_count = 0
        self._suspended_tasks: list[trio.lowlevel.Task] = []
        self._clock: SimClock | None = None
        self._step_s = 0.0
        self._free_at = 0.0
        self._waiting: deque[trio.lowlevel.Task] = deque()
        self._step_timer: Timer | None = None

    def suspend(self) -> None:
        """SIGSTOP: none of its tasks runs from now on, wake-ups and timers pile up.

        Held for ever it is SIGKILL: not even a `finally` block runs. Held twice it has to be
        released twice.
        """
        queue = current_runner().runq
        self._suspend_count += 1
        self._suspended_tasks += self._drain_cpu_queue()
        for task in [task for task in queue if task.process_context.get(CURRENT_PROCESS) is self]:
            queue.remove(task)
            self._suspended_tasks.append(task)

    def resume(self) -> None:
        """SIGCONT: all that has piled up runs, unless something else holds it too."""
        self._suspend_count = max(0, self._suspend_count - 1)
        if not self._suspend_count:
            held, self._suspended_tasks = self._suspended_tasks, []
            for task in held:
                current_runner().runq.append(task)

    @property
    def is_suspended(self) -> bool:
        """Whether its tasks stand still."""
        return self._suspend_count > 0

    def force_resume(self) -> None:
        """Whatever held its tasks or slowed them down, they run."""
        self._step_s, self._suspend_count = 0.0, 0
        self._suspended_tasks += self._drain_cpu_queue()
        self.resume()

    def slow_down(self, clock: SimClock, step_s: float) -> None:
        """From now on each step of a task occupies the process's one core for `step_s` virtual
        seconds; tasks that could run meanwhile wait their turn. 0 ends it."""
        self._clock, self._step_s = clock, step_s
        if not step_s:
            for task in self._drain_cpu_queue():
                current_runner().runq.append(task)

    def defer_task(self, task: trio.lowlevel.Task) -> bool:
        """Whether `task`, now runnable, is kept back."""
        if self._suspend_count:
            self.deferred_wakeups += 1
            self._suspended_tasks.append(task)
            return True
        return (
            self._clock is not None
            and self._step_s > 0.0
            and self._queue_for_cpu(self._clock, task)
        )

    def _queue_for_cpu(self, clock: SimClock, task: trio.lowlevel.Task) -> bool:
        """Books the core for one step of `task`, or queues it while the core is occupied."""
        if not self._waiting and clock.now >= self._free_at:
            self._free_at = clock.now + self._step_s
            return False
        self.delayed_steps += 1
        self._waiting.append(task)
        if self._step_timer is None:
            self._step_timer = clock.call_at(self._free_at, self._run_next_step, clock)
        return True

    def _run_next_step(self, clock: SimClock) -> None:
        task = self._waiting.popleft()
        self._free_at = clock.now + self._step_s
        self._step_timer = (
            clock.call_at(self._free_at, self._run_next_step, clock) if self._waiting else None
        )
        current_runner().runq.force_append(task)

    def _drain_cpu_queue(self) -> list[trio.lowlevel.Task]:
        waiting, self._waiting = list(self._waiting), deque()
        if self._step_timer is not None:
            self._step_timer.cancel()
            self._step_timer = None
        return waiting


CURRENT_PROCESS: ContextVar[SimProcess | None] = ContextVar("process", default=None)
"""The process a task belongs to; its children inherit it."""


class ProcessRunQueue(deque[trio.lowlevel.Task]):
    """Trio's run queue, which leaves out the tasks of held processes."""

    def append(self, task: trio.lowlevel.Task) -> None:
        """Called by Trio when `task` becomes runnable."""
        process = task.context.get(CURRENT_PROCESS)
        if process is None or not process.defer_task(task):
            self.force_append(task)

    def force_append(self, task: trio.lowlevel.Task) -> None:
        """Lets `task` run in the next pass of the loop."""
        super().append(task)


def current_runner() -> Any:
    """Trio's run loop."""
    return trio_run.GLOBAL_RUN_CONTEXT.runner
