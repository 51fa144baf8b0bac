"""Runs work at the same time: in the background, beside other work, and in threads.

A node runs some thirty loops. If one raises, Trio ends all of them, and with them the process. So a
full disk would stop the node. Therefore each loop runs under `supervise`, and each piece of work
that a loop starts runs under `attempt`.

Refusals of a disk, the network or another node are expected. Any other exception is a bug. The log
gets the traceback, and the simulator reports the bug.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import trio

from gossipcache.errors import GossipcacheError, NoSpace, NotPermitted, normalize_error
from gossipcache.system.metrics import Metrics

INITIAL_RESTART_DELAY_S = 1.0
MAX_RESTART_DELAY_S = 60.0
_log = logging.getLogger(__name__)
R = TypeVar("R")
T = TypeVar("T")


async def supervise(
    metrics: Metrics,
    description: str,
    loop: Callable[[], Awaitable[object]],
    fatal: tuple[type[Exception], ...] = (),
) -> None:
    """Runs `loop` until it returns or is cancelled. After an error, `loop` starts again in 1 to 60
    seconds.

    So `loop` must not keep state in local variables that has to survive a failure. Raises the
    errors in `fatal`, which end the node.
    """
    delay_s = INITIAL_RESTART_DELAY_S
    while True:
        started_at = trio.current_time()
        with log_errors(metrics, description, fatal):
            await loop()
            return
        if trio.current_time() - started_at > MAX_RESTART_DELAY_S:
            delay_s = INITIAL_RESTART_DELAY_S
        await trio.sleep(delay_s)
        delay_s = min(2 * delay_s, MAX_RESTART_DELAY_S)


async def run_and_log_errors(
    metrics: Metrics, description: str, work: Callable[..., Awaitable[object]], *args: object
) -> None:
    """Runs `work` once. Its failure ends nothing else."""
    with log_errors(metrics, description):
        await work(*args)


@contextmanager
def log_errors(
    metrics: Metrics, description: str, fatal: tuple[type[Exception], ...] = ()
) -> Iterator[None]:
    """An exception ends this block only, unless it is one of `fatal`. `what` names the work in the
    log."""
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
    """Logs and counts an exception that ended some background work."""
    causes = list(_causes(error))
    if all(isinstance(cause, OSError | NoSpace | NotPermitted) for cause in causes):
        metrics.count("background_refusals")
        _log.warning("%s stopped (%s); it is tried again", description, causes[0])
    else:
        metrics.count("background_bugs")
        _log.error("%s failed, which is a bug; it is tried again", description, exc_info=error)


def _causes(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from _causes(each)
    else:
        yield error


async def for_each_concurrent(
    items: Iterable[T], run: Callable[[T], Awaitable[None]], *, limit: int
) -> None:
    """Runs `run` for each item, for some of them at the same time."""
    pending = iter(items)

    async def worker() -> None:
        for item in pending:
            await run(item)

    async with trio.open_nursery() as nursery:
        for _ in range(limit):
            nursery.start_soon(worker)


async def result_or_error(work: Callable[[], Awaitable[T]]) -> T | GossipcacheError:
    """The result of `work`, or its error."""
    try:
        return await work()
    except (GossipcacheError, OSError) as error:
        return normalize_error(error)


async def run_with_background(
    background: Callable[[], Awaitable[object]], work: Callable[[], Awaitable[R]]
) -> R:
    """Runs `work`, with `companion` at the same time. `companion` is cancelled when `work` ends.

    An error of `work` is raised itself, not in the group that a nursery makes.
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


def only_error(error: BaseException) -> BaseException:
    """The one error inside nested exception groups, or the group itself if it holds several."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


class Wakeup:
    """Lets the loop that drives a core sleep until its deadline, or until the core has changed. One
    loop waits; any code may ring."""

    def __init__(self) -> None:
        self._event = trio.Event()

    def notify(self) -> None:
        """Ends the current wait. Without one, the next wait ends at once."""
        self._event.set()

    async def wait_until(self, deadline: float | None) -> bool:
        """Waits for a ring until `deadline` (monotonic s; None: without end). Returns whether it
        rang."""
        with trio.move_on_at(math.inf if deadline is None else deadline):
            await self._event.wait()
        was_notified = self._event.is_set()
        self._event = trio.Event()
        return was_notified


async def run_in_thread(work: Callable[[], R]) -> R:
    """Runs `work` in a thread; a cancellation waits for its end.

    As `trio.to_thread.run_sync`, without its limit, its names for threads and copies of contexts:
    they hand the interpreter's lock to and fro more often than the work itself.
    """
    task, token = trio.lowlevel.current_task(), trio.lowlevel.current_trio_token()

    def deliver(result: Any) -> None:
        token.run_sync_soon(trio.lowlevel.reschedule, task, result)

    trio.lowlevel.start_thread_soon(work, deliver)
    value: R = await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)
    return value
