"""Trio helpers for supervising background tasks and running work concurrently.

A node runs about thirty background loops. An unhandled exception in one would cancel all the
others, so even a full disk would crash the node. Each loop therefore runs under `supervise`, and
each task that it spawns under `run_and_log_errors`.

OS errors, a limit on threads, `NoSpace` and `NotPermitted` are expected and logged as warnings. Any
other exception is a bug: it is logged with a traceback, which also fails a simulation.
"""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from itertools import islice
from typing import Any

import trio

from gossipcache.errors import (
    GossipcacheError,
    Interrupted,
    NoSpace,
    NotPermitted,
    is_thread_limit,
    normalize_error,
)
from gossipcache.model.backoff import Backoff
from gossipcache.system.bug_report import convert_exception
lazy from gossipcache.system.metrics import Metrics

RESTART_BACKOFF = Backoff(first_s=1.0, longest_s=60.0)
_log = logging.getLogger(__name__)


async def supervise(
    metrics: Metrics,
    description: str,
    loop: Callable[[], Awaitable[object]],
    fatal: tuple[type[Exception], ...] = (),
) -> None:
    """Run `loop` until it returns, restarting it with exponential backoff if it raises.

    The loop's local variables are lost on a restart. Exceptions listed in `fatal` propagate and
    stop the node.
    """
    attempt = 0
    while True:
        started_at = trio.current_time()
        with log_errors(metrics, description, fatal):
            await loop()
            return
        if trio.current_time() - started_at > RESTART_BACKOFF.longest_s:
            attempt = 0
        await trio.sleep(RESTART_BACKOFF.compute_delay_s(attempt))
        attempt += 1


async def run_and_log_errors(
    metrics: Metrics, description: str, work: Callable[..., Awaitable[object]], *args: object
) -> None:
    """Run `work` once, logging any exception instead of propagating it."""
    with log_errors(metrics, description):
        await work(*args)


@contextmanager
def log_errors(
    metrics: Metrics, description: str, fatal: tuple[type[Exception], ...] = ()
) -> Iterator[None]:
    """Log and suppress exceptions from the block, except for those listed in `fatal`."""
    try:
        yield
    except fatal:
        raise
    except BaseExceptionGroup as group:
        failure, cancellation = group.split(Exception)
        if failure is not None:
            log_failure(metrics, description, failure)
        if cancellation is not None:
            raise cancellation from None
    except Exception as error:
        log_failure(metrics, description, error)


def log_failure(metrics: Metrics, description: str, error: BaseException) -> None:
    """Log and count an exception raised by a background task."""
    causes = leaf_exceptions(error)
    expected = OSError | NoSpace | NotPermitted | Interrupted
    if all(isinstance(cause, expected) or is_thread_limit(cause) for cause in causes):
        metrics.background_system_errors.inc()
        _log.warning("%s failed: %s", description, causes[0])
    else:
        metrics.background_internal_errors.inc()
        _log.error("unexpected error in %s", description, exc_info=error)


async def for_each_concurrent[T](
    items: Iterable[T], run: Callable[[T], Awaitable[None]], *, limit: int | None = None
) -> None:
    """Call `run` on all items at once, or with at most `limit` calls in progress at a time."""
    pending = iter(items)

    async def worker(first: T) -> None:
        await run(first)
        for item in pending:
            await run(item)

    async with trio.open_nursery() as nursery:
        for item in islice(pending, limit):
            nursery.start_soon(worker, item)


async def map_concurrent[T, R](
    items: Sequence[T], run: Callable[[T], Awaitable[R]], *, limit: int | None = None
) -> list[R]:
    """Call `run` on every item like `for_each_concurrent`, and return the results in order.

    The first `GossipcacheError` cancels the other calls and is raised without an exception group.
    """
    results: dict[int, R] = {}
    failures: list[GossipcacheError] = []

    async def run_one(index: int) -> None:
        try:
            results[index] = await run(items[index])
        except GossipcacheError as error:
            failures.append(error)
            scope.cancel()

    with trio.CancelScope() as scope:
        await for_each_concurrent(range(len(items)), run_one, limit=limit)
    if failures:
        raise failures[0]
    return [results[index] for index in range(len(items))]


async def try_each[T, R](
    items: Sequence[T], run: Callable[[T], Awaitable[R]], *, limit: int
) -> list[R | GossipcacheError]:
    """Like `map_concurrent`, but return each `GossipcacheError` in place of its result."""
    return await map_concurrent(items, lambda item: result_or_error(lambda: run(item)), limit=limit)


async def result_or_error[T](work: Callable[[], Awaitable[T]]) -> T | GossipcacheError:
    """Run `work` and return its result. Return a `GossipcacheError` instead of raising it.

    An `OSError` is converted to a `GossipcacheError` and returned too.
    """
    try:
        return await work()
    except (GossipcacheError, OSError) as error:
        return normalize_error(error)


async def cancel_when_set(event: trio.Event, scope: trio.CancelScope) -> None:
    await event.wait()
    scope.cancel()


def shorten_deadline(scope: trio.CancelScope, wait_s: float) -> None:
    """Make `scope` expire in `wait_s` seconds, unless it expires earlier anyway."""
    scope.deadline = min(scope.deadline, trio.current_time() + wait_s)


async def run_with_background[R](
    background: Callable[[], Awaitable[object]], work: Callable[[], Awaitable[R]]
) -> R:
    """Run `work` concurrently with `background`, which is cancelled when `work` finishes.

    An exception from `work` propagates as is, without being wrapped in an exception group.
    """
    failure: Exception | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(background)
        try:
            result = await work()
        except Exception as error:
            failure = error
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
    return result


async def run_with_grace(work: Callable[[], Awaitable[None]], grace_s: float) -> None:
    """Run `work`, which a cancellation reaches only after `grace_s` seconds."""
    scope = trio.CancelScope(shield=True)

    async def pass_on_cancellation() -> None:
        try:
            await trio.sleep_forever()
        finally:
            shorten_deadline(scope, grace_s)

    async def run_shielded() -> None:
        with scope:
            await work()

    await run_with_background(pass_on_cancellation, run_shielded)


def leaf_exceptions(error: BaseException) -> list[BaseException]:
    """Flatten nested exception groups, depth first.

    An exception that is not a group is treated as a single leaf.
    """
    if isinstance(error, BaseExceptionGroup):
        return [leaf for child in error.exceptions for leaf in leaf_exceptions(child)]
    return [error]


def unwrap_single_error(error: BaseException) -> BaseException:
    """Return the exception inside a group if there is exactly one, or else the group itself."""
    first, *others = leaf_exceptions(error)
    return error if others else first


class BackgroundTasks:
    """A nursery for work that outlives the request that starts it. Failures are only logged."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self.nursery: trio.Nursery | None = None
        """The nursery, for as long as it accepts work."""

    @asynccontextmanager
    async def open(self) -> AsyncIterator[trio.Nursery]:
        """Accept work during the block."""
        async with trio.open_nursery() as self.nursery:
            try:
                yield self.nursery
            finally:
                # Trio closes the nursery before the block exits, and other tasks run in between.
                self.nursery = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Accept work until cancelled."""
        async with self.open():
            task_status.started()
            await trio.sleep_forever()

    def start_soon(
        self, description: str, work: Callable[..., Awaitable[object]], *args: object
    ) -> None:
        """Start `work(*args)`, or raise `Interrupted` if no work is accepted."""
        if self.nursery is None:
            raise Interrupted("the node is not running")
        self.nursery.start_soon(run_and_log_errors, self._metrics, description, work, *args)


class Future[T]:
    """The outcome of work that one task runs and others wait for.

    The waiters get the error `interrupted` if the work is cancelled.
    """

    def __init__(self, interrupted: GossipcacheError) -> None:
        self.done = trio.Event()
        self._outcome: T | GossipcacheError = interrupted

    @property
    def result(self) -> T | None:
        """The result of the work, or None unless it has succeeded."""
        return None if isinstance(self._outcome, GossipcacheError) else self._outcome

    def set(self, outcome: T | GossipcacheError) -> None:
        self._outcome = outcome
        self.done.set()

    async def run(self, work: Callable[[], Awaitable[T]]) -> None:
        try:
            self._outcome = await result_or_error(work)
        except Exception as error:
            self._outcome = convert_exception(error)
            raise
        finally:
            self.done.set()

    async def wait(self) -> T:
        """Return the result of the work, or raise its error."""
        await self.done.wait()
        if isinstance(self._outcome, GossipcacheError):
            raise self._outcome
        return self._outcome


@asynccontextmanager
async def run_alongside[T](work: Callable[[], Awaitable[T]]) -> AsyncIterator[Future[T]]:
    """Run `work` until the end of the block at most, and yield its future.

    The first exception of either cancels the other, and is raised without an exception group.
    """
    future = Future[T](Interrupted("the work was cancelled"))
    failures: list[Exception] = []

    async def run() -> None:
        try:
            future.set(await work())
        except Exception as error:
            failures.append(error)
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run)
        try:
            yield future
        except Exception as error:
            failures.append(error)
        nursery.cancel_scope.cancel()
    if failures:
        raise failures[0]


class SharedJobs[K, T]:
    """Background jobs that concurrent requests share by key."""

    def __init__(self, background: BackgroundTasks, description: str) -> None:
        self._background = background
        self._description = description
        self._running: dict[K, Future[T]] = {}

    def __len__(self) -> int:
        return len(self._running)

    def __contains__(self, key: K) -> bool:
        return key in self._running

    def start(self, key: K, work: Callable[[], Awaitable[T]]) -> Future[T]:
        """Return the job for `key`, and start `work` as that job unless one is running."""

        async def run() -> None:
            try:
                await self._running[key].run(work)
            finally:
                del self._running[key]

        if key not in self._running:
            self._background.start_soon(self._description, run)
            self._running[key] = Future(Interrupted(f"{self._description} failed", "try again"))
        return self._running[key]


@contextmanager
def count_during[K](counts: dict[K, int], key: K) -> Iterator[None]:
    """Count the block under `key`. A key is in `counts` only while it has such a block."""
    counts[key] = counts.get(key, 0) + 1
    try:
        yield
    finally:
        counts[key] -= 1
        if not counts[key]:
            del counts[key]


class Wakeup:
    """An auto-resetting event with a single waiter.

    It lets the loop that drives a state machine sleep until its next deadline or a state change.
    """

    def __init__(self) -> None:
        self._event = trio.Event()

    def notify(self) -> None:
        """Wake the waiter. If no task is waiting, the next wait returns immediately."""
        self._event.set()

    async def wait_until(self, deadline: float) -> bool:
        """Wait for `notify` or until `deadline`, and return whether `notify` was called.

        `deadline` is on Trio's clock.
        """
        with trio.move_on_at(deadline):
            await self._event.wait()
        was_notified = self._event.is_set()
        self._event = trio.Event()
        return was_notified


class Notifier:
    """A notification for any number of waiters. Unlike a `Wakeup`, it is lost if none waits."""

    def __init__(self) -> None:
        self._event = trio.Event()

    def notify_all(self) -> None:
        self._event.set()
        self._event = trio.Event()

    async def wait(self) -> None:
        """Wait for the next call of `notify_all`."""
        await self._event.wait()


class ThreadStartError(RuntimeError):
    """No thread could start. Unlike after other errors, the work is known not to have run."""


# A KeyboardInterrupt before the wait would let the thread reschedule a task that is not waiting.
@trio.lowlevel.enable_ki_protection
async def run_in_thread[R](work: Callable[[], R], interrupt: Callable[[], None] | None = None) -> R:
    """Run `work` in a thread, deferring cancellation until it finishes.

    This is `trio.to_thread.run_sync` without the capacity limiter, thread naming and context
    copying. For short jobs, those cause more GIL handoffs than the job does.

    On cancellation, `interrupt` is called to make `work` fail early, and `Cancelled` is raised.

    Raises:
        ThreadStartError: At a limit on threads. Work that must not be skipped, such as cleaning
            up, belongs in a `WorkerPool`.
    """
    task, token = trio.lowlevel.current_task(), trio.lowlevel.current_trio_token()

    def deliver(result: Any) -> None:
        token.run_sync_soon(trio.lowlevel.reschedule, task, result)

    def abort(_raise_cancel: object) -> trio.lowlevel.Abort:
        if interrupt is not None:
            interrupt()
        return trio.lowlevel.Abort.FAILED

    try:
        trio.lowlevel.start_thread_soon(work, deliver)
    except RuntimeError as error:
        raise ThreadStartError(error) from None
    try:
        value: R = await trio.lowlevel.wait_task_rescheduled(abort)
    except Exception:
        if interrupt is not None:
            await trio.lowlevel.checkpoint_if_cancelled()
        raise
    return value
