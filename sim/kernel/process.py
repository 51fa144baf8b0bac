"""Suspend, kill and slow down groups of Trio tasks as if they were OS processes."""

import random
from collections import deque
from contextvars import ContextVar
from typing import Any

import trio

# Trio does not expose its run loop. `sim.kernel.engine` checks the internals that we use.
from trio._core import _run as trio_run

from sim.kernel.clock import SimClock
from sim.kernel.event_heap import Timer


class SimProcess:
    """The tasks of one simulated node process."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.entropy: random.Random | None = None
        """The source of `os.urandom` for this process."""
        self.deferred_wakeups = 0
        self.delayed_steps = 0
        self._suspend_count = 0
        self._suspended_tasks: list[trio.lowlevel.Task] = []
        self._clock: SimClock | None = None
        self._step_s = 0.0
        self._free_at = 0.0
        self._waiting: deque[trio.lowlevel.Task] = deque()
        self._step_timer: Timer | None = None

    def suspend(self) -> None:
        """Stop scheduling the process's tasks, like SIGSTOP. Calls nest.

        Never resuming is equivalent to SIGKILL: not even `finally` blocks run.
        """
        queue = current_runner().runq
        self._suspend_count += 1
        self._suspended_tasks += self._drain_cpu_queue()
        for task in [task for task in queue if task.context.get(CURRENT_PROCESS) is self]:
            queue.remove(task)
            self._suspended_tasks.append(task)

    def resume(self) -> None:
        """Undo one `suspend`, like SIGCONT."""
        self._suspend_count = max(0, self._suspend_count - 1)
        if not self._suspend_count:
            held, self._suspended_tasks = self._suspended_tasks, []
            for task in held:
                current_runner().runq.append(task)

    @property
    def is_suspended(self) -> bool:
        return self._suspend_count > 0

    def force_resume(self) -> None:
        """Clear all suspensions and slowdowns."""
        self._step_s, self._suspend_count = 0.0, 0
        self._suspended_tasks += self._drain_cpu_queue()
        self.resume()

    def slow_down(self, clock: SimClock, step_s: float) -> None:
        """Make each task step occupy the CPU for `step_s` seconds. 0 disables the slowdown."""
        self._clock, self._step_s = clock, step_s
        if not step_s:
            for task in self._drain_cpu_queue():
                current_runner().runq.append(task)

    def defer_task(self, task: trio.lowlevel.Task) -> bool:
        """Defer `task` if the process is suspended or busy, and return whether it was deferred."""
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
        """Reserve the CPU for one step, or queue `task` and return True if the CPU is busy."""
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
"""The process of the current task, inherited by child tasks."""


class ProcessRunQueue(deque[trio.lowlevel.Task]):
    """A replacement for Trio's run queue that holds back the tasks of suspended processes."""

    def append(self, task: trio.lowlevel.Task) -> None:
        process = task.context.get(CURRENT_PROCESS)
        if process is None or not process.defer_task(task):
            self.force_append(task)

    def force_append(self, task: trio.lowlevel.Task) -> None:
        """Queue `task` regardless of the state of its process."""
        super().append(task)


def current_runner() -> Any:
    return trio_run.GLOBAL_RUN_CONTEXT.runner
