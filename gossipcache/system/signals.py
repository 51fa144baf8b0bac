"""Run the Trio loop of a command, so that a signal cancels its tasks in an orderly way."""

import signal
import threading
import time
from collections.abc import Awaitable, Callable

import trio

from gossipcache.system.concurrency import run_with_background, unwrap_single_error

_MAX_SLEEP_S = 1.0
_MAX_CLOCK_STEP_S = 2.0


class _AwakeClock(trio.abc.Clock):
    """A clock that has the loop read it regularly, and takes a long gap for a suspension."""

    def start_clock(self) -> None:
        self._read_at = self._now = time.monotonic()

    def current_time(self) -> float:
        previous, self._read_at = self._read_at, time.monotonic()
        self._now += min(self._read_at - previous, _MAX_CLOCK_STEP_S)
        return self._now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return min(deadline - self.current_time(), _MAX_SLEEP_S)


def run_interruptibly[R](work: Callable[[], Awaitable[R]]) -> R:
    """Call `trio.run`, and raise a single error without its exception group.

    The time during which the process is suspended, as by Ctrl-Z, counts towards no timeout.
    """
    try:
        return trio.run(_run_until_signal, work, clock=_AwakeClock())
    except BaseExceptionGroup as group:
        # Ctrl-C also kills our children, so a task may fail in the same moment.
        if group.subgroup(KeyboardInterrupt):
            raise KeyboardInterrupt from None
        raise unwrap_single_error(group) from None


async def _run_until_signal[R](work: Callable[[], Awaitable[R]]) -> R:
    """Run `work`, and raise `KeyboardInterrupt` for the signals that the CLI treats like Ctrl-C.

    Trio protects its own loop only from SIGINT. Another handler that raises would abandon the loop.
    """
    candidates = (signal.SIGTERM, signal.SIGHUP)
    signums = [item for item in candidates if signal.getsignal(item) is signal.default_int_handler]
    if not signums or threading.current_thread() is not threading.main_thread():
        return await work()

    async def interrupt() -> None:
        await anext(received)
        raise KeyboardInterrupt

    with trio.open_signal_receiver(*signums) as received:
        return await run_with_background(interrupt, work)
