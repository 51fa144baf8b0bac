"""The production `Env`, backed by real sockets, files and threads."""

from __future__ import annotations

import os
import random
import resource
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import TypeVar

import trio

from gossipcache.system.concurrency import run_in_thread
from gossipcache.system.disk import OsDisk
from gossipcache.system.env import MAX_CONNECTIONS, Env, SerialWorker
from gossipcache.system.sockets import TrioNetwork

R = TypeVar("R")

MIN_WORKER_THREADS = 4


class ThreadWorkerPool:
    """A `WorkerPool` that runs at most `limit` threads at a time."""

    def __init__(self, limit: int | None = None) -> None:
        self._limiter = trio.CapacityLimiter(limit or max(MIN_WORKER_THREADS, 2 * _count_cpus()))

    async def run(self, work: Callable[[], R]) -> R:
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            self._limiter.acquire_nowait()  # acquire() would always yield to the event loop.
        except trio.WouldBlock:
            await self._limiter.acquire()
        try:
            return await run_in_thread(work)
        finally:
            self._limiter.release()

    @contextmanager
    def serial_worker(self) -> Iterator[SerialWorker]:
        with closing(ThreadSerialWorker()) as worker:
            yield worker


class ThreadSerialWorker:
    """A `SerialWorker` whose thread starts when the first job is submitted."""

    def __init__(self) -> None:
        self._executor = ThreadPoolExecutor(max_workers=1)
        self._last_job: Future[object] | None = None

    def submit(self, work: Callable[[], object]) -> None:
        self.wait()
        self._last_job = self._executor.submit(work)

    def wait(self) -> None:
        job, self._last_job = self._last_job, None
        if job is not None:
            job.result()

    def close(self) -> None:
        """Wait for the last job and stop the thread."""
        self._executor.shutdown()


def create_real_env() -> Env:
    """Create the `Env` for a node that runs outside the simulator."""
    return Env(
        network=TrioNetwork(),
        disk=OsDisk(),
        workers=ThreadWorkerPool(),
        wall_time=time.time,
        entropy=os.urandom,
        rng=random.Random(os.urandom(32)),
        # Leave half of the file descriptors for the store.
        max_connections=min(MAX_CONNECTIONS, _get_open_file_limit() // 2),
        cpu_count=_count_cpus(),
    )


def _count_cpus() -> int:
    return len(os.sched_getaffinity(0))


def _get_open_file_limit() -> int:
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit
