"""The production `Env`, backed by real sockets, files and threads."""

import logging
import os
import random
import resource
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar

import trio

from gossipcache.errors import is_thread_limit
from gossipcache.system.concurrency import ThreadStartError, run_in_thread
from gossipcache.system.disk import OsDisk
from gossipcache.system.env import MAX_CONNECTIONS, Env, SerialWorker
from gossipcache.system.sockets import TrioNetwork
from gossipcache.system.work_queue import Job, WorkQueue

MIN_WORKER_THREADS = 4
THREAD_RETRY_INTERVAL_S = 0.5
LIMIT_WARNING_INTERVAL_S = 60.0
USER_FILE_PATIENCE_S = 0.25

has_user_file = ContextVar("has_user_file", default=False)
"""Whether the current task works for a request that has passed a descriptor."""

_log = logging.getLogger(__name__)


class ThreadWorkerPool:
    """A `WorkerPool` that runs at most `limit` threads at a time.

    A user's descriptor can block for any time: its NFS server may hang, or its file system may be
    our own mount, which waits for this pool. So the jobs of a task that `has_user_file` take none
    of these threads. They have as many of their own, and one that stalls no longer counts.

    Other programs can use up `ulimit -u` or a cgroup's pids at any time. Jobs must not fail then,
    because some of them clean up, nor wait for those programs. So they take turns in a spare
    thread, which starts with the pool and ends when the pool is garbage collected.
    """

    def __init__(self, limit: int | None = None) -> None:
        limit = limit or max(MIN_WORKER_THREADS, 2 * _count_cpus())
        self._limiter = trio.CapacityLimiter(limit)
        self._user_file_queue = WorkQueue(limit, lambda: USER_FILE_PATIENCE_S)
        self._spare = ThreadPoolExecutor(max_workers=1)
        try:
            self._spare.submit(lambda: None)  # This starts its thread.
        except RuntimeError as error:
            # Executors also refuse work once the main thread has ended, but a node may outlive it.
            if is_thread_limit(error):
                raise
        self._spare_lock = trio.Lock()
        self._next_warning_at = 0.0

    async def run[R](self, work: Callable[[], R]) -> R:
        await trio.lowlevel.checkpoint_if_cancelled()
        if has_user_file.get():
            job = Job()
            await self._user_file_queue.enter(job)
            try:
                return await self._run_in_any_thread(work)
            finally:
                self._user_file_queue.leave(job)
        try:
            self._limiter.acquire_nowait()  # acquire() would always yield to the event loop.
        except trio.WouldBlock:
            await self._limiter.acquire()
        try:
            return await self._run_in_any_thread(work)
        finally:
            self._limiter.release()

    async def _run_in_any_thread[R](self, work: Callable[[], R]) -> R:
        while True:
            with suppress(ThreadStartError):
                return await run_in_thread(work)
            self._warn_of_limit()
            # The limit may be gone long before the job in the spare thread ends.
            with trio.move_on_after(THREAD_RETRY_INTERVAL_S):
                async with self._spare_lock:
                    return await self._run_in_spare_thread(work)

    def _warn_of_limit(self) -> None:
        if time.monotonic() >= self._next_warning_at:
            self._next_warning_at = time.monotonic() + LIMIT_WARNING_INTERVAL_S
            _log.warning("working slowly: 'ulimit -u' or a limit on pids allows no more threads")

    async def _run_in_spare_thread[R](self, work: Callable[[], R]) -> R:
        done, token = trio.Event(), trio.lowlevel.current_trio_token()
        job = self._spare.submit(work)
        job.add_done_callback(lambda _: token.run_sync_soon(done.set))
        with trio.CancelScope(shield=True):
            await done.wait()
        return job.result()

    @contextmanager
    def serial_worker(self) -> Iterator[SerialWorker]:
        with closing(ThreadSerialWorker()) as worker:
            yield worker


class ThreadSerialWorker:
    """A `SerialWorker` whose thread starts when the first job is submitted.

    If the thread cannot start, the jobs run in the caller's.
    """

    def __init__(self) -> None:
        self._executor = ThreadPoolExecutor(max_workers=1)
        self._last_job: Future[object] | None = None

    def submit(self, work: Callable[[], object]) -> None:
        self.wait()
        try:
            self._last_job = self._executor.submit(work)
        except RuntimeError:
            # The job is still queued, and would run again if a later one started the thread.
            self._executor.shutdown(cancel_futures=True)
            work()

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
        boot_time=lambda: time.clock_gettime(time.CLOCK_BOOTTIME),
    )


def _count_cpus() -> int:
    return len(os.sched_getaffinity(0))


def _get_open_file_limit() -> int:
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit
