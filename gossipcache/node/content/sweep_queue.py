"""The state that commands share with the sweep (`commands.sweep`)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import takewhile
from math import inf

import trio

from gossipcache.model.ids import NodeId
from gossipcache.system.concurrency import Wakeup

GRACE_PERIOD_S = 3600.0
"""How long a new or renewed member is kept, because its index may be about to be published."""
MAX_WAIT_S = 10.0
MIN_REQUEST_INTERVAL_S = 60.0


class SweepQueue:
    """Requests for a sweep, and the members that it may delete without a grace period."""

    def __init__(self) -> None:
        self.wakeup = Wakeup()
        self.blocked_since: dict[NodeId, float] = {}
        """Since when each of these publishers has had an unreadable index, in Trio time."""
        self._released: dict[str, float] = {}
        """The Trio time at which each member was released, oldest first."""
        self._swept = trio.Event()
        self._next_request_at = -inf

    def release(self, digests: Iterable[str]) -> None:
        """End the grace period of members, because the index that they waited for has come."""
        now = trio.current_time()
        for digest in digests:
            self._released.pop(digest, None)
            self._released[digest] = now
            self._next_request_at = -inf
        for digest in list(takewhile(lambda key: not self.is_released(key), self._released)):
            del self._released[digest]

    def is_released(self, digest: str) -> bool:
        return self._released.get(digest, -inf) >= trio.current_time() - GRACE_PERIOD_S

    def forget(self, digest: str) -> None:
        self._released.pop(digest, None)

    async def wait_for_sweep(self) -> None:
        """Request a sweep to free space, and wait up to `MAX_WAIT_S` for it.

        This does nothing if there has recently been one, unless members were released since.
        """
        if trio.current_time() < self._next_request_at:
            return
        self.wakeup.notify()
        with trio.move_on_after(MAX_WAIT_S):
            await self._swept.wait()

    @contextmanager
    def serve_requests(self) -> Iterator[None]:
        """Wake the tasks that are waiting now, once the block has run."""
        swept, self._swept = self._swept, trio.Event()
        self._next_request_at = trio.current_time() + MIN_REQUEST_INTERVAL_S
        try:
            yield
        finally:
            swept.set()
