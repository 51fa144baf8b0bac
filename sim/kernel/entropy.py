"""Derive all randomness from one seed.

Each consumer has its own named stream (`node/n1`, `workload`), so an extra draw in one place does
not affect any other. `patch_nondeterminism` covers the sources that libraries use directly.
"""

import gc
import hashlib
import os
import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any
from unittest import mock

import trio

from sim.kernel.clock import SimClock
from sim.kernel.leak_guard import LeakGuard

WALL_EPOCH_S = 1_800_000_000.0
"""The wall clock at virtual time 0."""


class RandomStreams:
    """Independent random number generators derived from one seed."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self._streams: dict[str, random.Random] = {}

    def get(self, name: str) -> random.Random:
        """Return the shared generator for `name`, creating it on first use."""
        if name not in self._streams:
            self._streams[name] = self.create(name)
        return self._streams[name]

    def create(self, name: str) -> random.Random:
        """Return a new generator for `name` in its initial state."""
        digest = hashlib.blake2b(f"{self.seed}/{name}".encode(), digest_size=32).digest()
        return random.Random(int.from_bytes(digest, "big"))


CURRENT_STREAM: ContextVar[random.Random | None] = ContextVar("current_stream", default=None)
"""The source of `os.urandom` for the current task, set for each simulated process."""


@contextmanager
def patch_nondeterminism(
    streams: RandomStreams, clock: SimClock, guard: LeakGuard
) -> Iterator[None]:
    """Replace `os.urandom`, `random`, the wall clock and threads with deterministic versions."""
    fallback = streams.get("world/urandom")

    def urandom(count: int) -> bytes:
        guard.check_caller("os.urandom")
        return (CURRENT_STREAM.get() or fallback).randbytes(count)

    def wall_time() -> float:
        guard.check_caller("time.time")
        return WALL_EPOCH_S + clock.now

    def wall_time_ns() -> int:
        guard.check_caller("time.time_ns")
        return int((WALL_EPOCH_S + clock.now) * 1e9)

    async def inline[R](work: Callable[..., R], *args: Any, **_: Any) -> R:
        guard.check_caller("a thread")
        await trio.lowlevel.checkpoint()
        return work(*args)

    state = random.getstate()
    random.seed(streams.get("world/global").getrandbits(64))
    was_collecting = gc.isenabled()
    gc.disable()  # `SimClock` collects at fixed steps instead.
    try:
        with (
            mock.patch.object(os, "urandom", urandom),
            mock.patch.object(random, "_urandom", urandom),
            mock.patch.object(time, "time", wall_time),
            mock.patch.object(time, "time_ns", wall_time_ns),
            mock.patch.object(trio.to_thread, "run_sync", inline),
            guard.patch_forbidden_calls(),
        ):
            yield
    finally:
        random.setstate(state)
        if was_collecting:
            gc.enable()
