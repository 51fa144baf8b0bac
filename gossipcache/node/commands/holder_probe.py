"""End a read early if no holder responds. An export would wait for one to return."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import trio

from gossipcache.errors import NodeUnreachable
from gossipcache.system.concurrency import result_or_error, unwrap_single_error

SHORT_PROBE_DELAY_S = 0.1
"""Long enough that a hit, and most small downloads, need no probe."""
REPEAT_DELAYS_S = (2.0, 5.0)
"""A probe can miss a holder that has just died, above all if that was a scheduler too."""


@asynccontextmanager
async def probe_holders(
    stat: Callable[[], Awaitable[object]], delay_s: float
) -> AsyncIterator[trio.CancelScope]:
    """Abort a block that outlasts `delay_s`, if `stat` then raises `NodeUnreachable`.

    Cancelling the yielded scope stops the probe.
    """
    scope = trio.CancelScope()

    async def probe() -> None:
        if scope.cancel_called:  # A hit has ended before this task began.
            return
        with scope:
            for wait_s in (delay_s, *REPEAT_DELAYS_S):
                await trio.sleep(wait_s)
                # Other errors, such as a timeout, say nothing about the holders.
                outcome = await result_or_error(stat)
                if isinstance(outcome, NodeUnreachable):
                    raise outcome

    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(probe)
            yield scope
            scope.cancel()
    except BaseExceptionGroup as group:
        raise unwrap_single_error(group) from None
