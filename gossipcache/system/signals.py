"""Run the Trio loop of a command, so that a signal cancels its tasks in an orderly way."""

from __future__ import annotations

import signal
import threading
from collections.abc import Awaitable, Callable
from typing import TypeVar

import trio

from gossipcache.system.concurrency import run_with_background, unwrap_single_error

R = TypeVar("R")


def run_interruptibly(work: Callable[[], Awaitable[R]]) -> R:
    """Call `trio.run`, and raise a single error without its exception group."""
    try:
        return trio.run(_run_until_signal, work)
    except BaseExceptionGroup as group:
        raise unwrap_single_error(group) from None


async def _run_until_signal(work: Callable[[], Awaitable[R]]) -> R:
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
