"""The machine of a node in a test: neither network nor threads, time and chance that repeat."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, TypeVar

import trio

from gossipcache.system.env import Env, SerialWorker
from gossipcache.system.filesystem import Disk
from gossipcache.transfer.files.chunks import inline_worker

R = TypeVar("R")
START_S = 1_800_000_000.0
"""Wall time when the clock of a test stands at 0, in seconds since 1970."""


class InlineWorkers:
    """`gossipcache.system.env.WorkerPool`: runs work at once, after letting others run."""

    async def run(self, work: Callable[[], R]) -> R:
        """Runs `work`."""
        await trio.lowlevel.checkpoint()
        return work()

    async def drain_queue(
        self, queue: deque[Callable[[], R]], on_result: Callable[[R], None]
    ) -> None:
        """Runs all that stands in `queue`."""
        while queue:
            on_result(await self.run(queue.popleft()))

    def serial_worker(self) -> AbstractContextManager[SerialWorker]:
        """Nothing runs beside anything."""
        return inline_worker()


def fake_env(
    disk: Disk | None = None,
    *,
    seed: int = 1,
    wall_time: Callable[[], float] = lambda: START_S + trio.current_time(),
) -> Env:
    """A machine with this disk, if the test needs one."""
    rng = random.Random(seed)
    absent: Any = None
    return Env(
        network=absent,
        disk=disk or absent,
        workers=InlineWorkers(),
        wall_time=wall_time,
        entropy=rng.randbytes,
        rng=rng,
    )
