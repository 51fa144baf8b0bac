"""Run an async function deterministically on virtual time.

This depends on Trio internals (`TRIO_INTERNALS`) to seed the scheduling order and replace the run
queue. Every run checks for them, so an incompatible Trio fails with a clear error.
"""

import math
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any
from unittest import mock

import trio

# Trio has no public handle on its run loop.
from trio._core import _run as trio_run

from sim.kernel.clock import SimClock
from sim.kernel.entropy import RandomStreams, patch_nondeterminism
from sim.kernel.leak_guard import ForbiddenSocketFactory, LeakGuard
from sim.kernel.process import CURRENT_PROCESS, ProcessRunQueue, current_runner

TRIO_INTERNALS: tuple[tuple[Any, tuple[str, ...]], ...] = (
    (trio_run, ("_ALLOW_DETERMINISTIC_SCHEDULING", "_r", "GLOBAL_RUN_CONTEXT")),
    (trio_run.Runner, ("runq", "entry_queue", "waiting_for_idle", "main_task")),
    (trio_run.Task, ("_counter", "context")),
)
"""The private Trio attributes that the simulator depends on."""


class UnsupportedTrioVersion(AssertionError):
    """The installed Trio lacks internals that the simulator depends on."""


def check_trio_internals() -> None:
    """Raise `UnsupportedTrioVersion` if a required private attribute is missing."""
    missing = [
        f"{getattr(owner, '__qualname__', owner.__name__)}.{name}"
        for owner, names in TRIO_INTERNALS
        for name in names
        if not hasattr(owner, name)
    ]
    if missing:
        raise UnsupportedTrioVersion(
            f"unsupported Trio version {trio.__version__}: missing {', '.join(missing)}; "
            "install the version required by pyproject.toml, or update sim/kernel/engine.py"
        )


class SimulationAborted(Exception):
    """The run deadlocked or reached its virtual time limit."""


def run[R](
    main: Callable[[SimClock, RandomStreams], Awaitable[R]],
    *,
    seed: int,
    limit_s: float = math.inf,
    guard: LeakGuard | None = None,
) -> R:
    """Run `main(clock, streams)` on virtual time. The same seed gives the same run.

    Raises `SimulationAborted` on a deadlock or after `limit_s` virtual seconds.
    """
    check_trio_internals()
    clock, streams, guard = SimClock(limit_s), RandomStreams(seed), guard or LeakGuard()
    waiting: list[str] = []

    async def run_main() -> R:
        runner = current_runner()
        assert isinstance(runner.runq, deque)
        runner.runq = ProcessRunQueue(runner.runq)
        trio.socket.set_custom_socket_factory(ForbiddenSocketFactory(guard))
        with trio.CancelScope() as root:
            clock.attach(runner, root, lambda: waiting.extend(_describe_waiting_tasks()))
            try:
                return await main(clock, streams)
            finally:
                clock.detach()
        raise SimulationAborted(
            f"{clock.abort_reason} at {clock.now:.3f} virtual seconds; waiting: "
            + "; ".join(waiting)
        )

    order = trio_run._r.getstate()
    with (
        patch_nondeterminism(streams, clock, guard),
        mock.patch.object(trio_run, "_ALLOW_DETERMINISTIC_SCHEDULING", True),
    ):
        trio_run._r.seed(streams.get("world/order").getrandbits(64))
        try:
            return trio.run(run_main, clock=clock)
        finally:
            trio_run._r.setstate(order)


def _describe_waiting_tasks() -> list[str]:
    """Return each task's process name and innermost stack frames."""
    found: list[str] = []
    tasks = [current_runner().main_task] if current_runner().main_task else []
    for task in tasks:  # The list grows as we iterate.
        frames = [f"{f.f_code.co_name}:{n}" for f, n in task.iter_await_frames()]
        process = task.context.get(CURRENT_PROCESS)
        found.append(f"{process.name if process else '-'} {'>'.join(frames[-9:])}")
        for nursery in task.child_nurseries:
            tasks.extend(sorted(nursery.child_tasks, key=lambda child: child._counter))
    return found
