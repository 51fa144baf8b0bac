"""Runs work at the same time: in the background, beside other work, and in threads.

A node runs some thirty loops. If one raises, Trio ends all of them, and with them the process. So a
full disk would stop the node. Therefore each loop runs under `keep_running`, and each piece of work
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

from gossipcache.errors import GossipcacheError, NoSpace, NotPermitted, as_typed
from gossipcache.system.metrics import Metrics

FIRST_DELAY_S = 1.0
MAX_DELAY_S = 60.0
_log = logging.getLogger(__name__)
R = TypeVar("R")
T = TypeVar("T")


async def keep_running(
    metrics: Metrics,
    what: str,
    loop: Callable[[], Awaitable[object]],
    fatal: tuple[type[Exception], ...] = (),
) -> None:
    """Runs `loop` until it returns or is cancelled. After an error, `loop` starts again in 1 to 60
    seconds.

    So `loop` must not keep state in local variables that has to survive a failure. Raises the
    errors in `fatal`, which end the node.
    """
    delay_s = FIRST_DELAY_S
    while True:
        began_at = trio.current_time()
        with contained(metrics, what, fatal):
            await loop()
            return
        if trio.current_time() - began_at > MAX_DELAY_S:
            delay_s = FIRST_DELAY_S
        await trio.sleep(delay_s)
        delay_s = min(2 * delay_s, MAX_DELAY_S)


async def attempt(
    metrics: Metrics, what: str, work: Callable[..., Awaitable[object]], *args: object
) -> None:
    """Runs `work` once. Its failure ends nothing else."""
    with contained(metrics, what):
        await work(*args)


@contextmanager
def contained(
    metrics: Metrics, what: str, fatal: tuple[type[Exception], ...] = ()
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
            note_failure(metrics, what, failure)
        if cancellation is not None:
            raise cancellation from None
    except Exception as error:
        note_failure(metrics, what, error)


def note_failure(metrics: Metrics, what: str, error: BaseException) -> None:
    """Logs and counts an exception that ended some background work."""
    causes = list(_causes(error))
    if all(isinstance(cause, OSError | NoSpace | NotPermitted) for cause in causes):
        metrics.count("background_refusals")
        _log.warning("%s stopped (%s); it is tried again", what, causes[0])
    else:
        metrics.count("background_bugs")
        _log.error("%s failed, which is a bug; it is tried again", what, exc_info=error)


def _causes(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from _causes(each)
    else:
        yield error


async def each(items: Iterable[T], run: Callable[[T], Awaitable[None]], *, at_once: int) -> None:
    """Runs `run` for each item, for some of them at the same time."""
    waiting = iter(items)

    async def some() -> None:
        for item in waiting:
            await run(item)

    async with trio.open_nursery() as nursery:
        for _ in range(at_once):
            nursery.start_soon(some)


async def settled(work: Callable[[], Awaitable[T]]) -> T | GossipcacheError:
    """The result of `work`, or its error."""
    try:
        return await work()
    except (GossipcacheError, OSError) as error:
        return as_typed(error)


async def beside(companion: Callable[[], Awaitable[object]], work: Callable[[], Awaitable[R]]) -> R:
    """Runs `work`, with `companion` at the same time. `companion` is cancelled when `work` ends.

    An error of `work` is raised itself, not in the group that a nursery makes.
    """
    failure: Exception | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(companion)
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


class Alarm:
    """Lets the loop that drives a core sleep until its deadline, or until the core has changed. One
    loop waits; any code may ring."""

    def __init__(self) -> None:
        self._rung = trio.Event()

    def ring(self) -> None:
        """Ends the current wait. Without one, the next wait ends at once."""
        self._rung.set()

    async def wait_until(self, deadline: float | None) -> bool:
        """Waits for a ring until `deadline` (monotonic s; None: without end). Returns whether it
        rang."""
        with trio.move_on_at(math.inf if deadline is None else deadline):
            await self._rung.wait()
        was_rung = self._rung.is_set()
        self._rung = trio.Event()
        return was_rung


async def in_thread(work: Callable[[], R]) -> R:
    """Runs `work` in a thread; a cancellation waits for its end.

    As `trio.to_thread.run_sync`, without its limit, its names for threads and copies of contexts:
    they hand the interpreter's lock to and fro more often than the work itself.
    """
    task, token = trio.lowlevel.current_task(), trio.lowlevel.current_trio_token()

    def deliver(result: Any) -> None:
        token.run_sync_soon(trio.lowlevel.reschedule, task, result)

    trio.lowlevel.start_thread_soon(work, deliver)
    done: R = await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)
    return done
