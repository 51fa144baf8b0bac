"""The state that commands share with the sweep (`commands.sweep`)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import takewhile
from math import inf

import trio

from gossipcache.model.ids import NodeId
from gossipcache.system.concurrency import Wakeup

GRACE_PERIOD_S = 3600.0
"""How long a new or renewed member is kept, because its index may be about to be published."""
MAX_WAIT_S = 10.0
MIN_REQUEST_INTERVAL_S = 60.0

may_release: ContextVar[bool] = ContextVar("may_release", default=True)
"""False for a confined gateway client, whose index may list the uploads of other clients."""


class SweepQueue:
    """Requests for a sweep, and the members that it may delete without a grace period."""

    def __init__(self) -> None:
        self.wakeup = Wakeup()
        self.blocked_since: dict[NodeId, float] = {}
        """Since when each of these publishers has had an unreadable index, in Trio time."""
        self.has_reused_members = False
        """Whether the last sweep kept any stored member only because it had been reused."""
        self._released: dict[str, tuple[float, int]] = {}
        """The Trio time and the record version of each release, oldest first."""
        self._missing_bytes = 0
        self._swept = trio.Event()
        self._next_request_at = -inf

    def release(self, versions: Mapping[str, int]) -> None:
        """End the grace period of members, because the index that they waited for has come.

        `versions` has the latest record version of each member that this index accounts for.
        """
        if not may_release.get():
            return
        now = trio.current_time()
        for digest, version in versions.items():
            _, earlier = self._released.pop(digest, (now, 0))
            self._released[digest] = now, max(version, earlier)
            self._next_request_at = -inf
        for digest in list(takewhile(lambda key: not self.is_released(key), self._released)):
            del self._released[digest]

    def is_released(self, digest: str, version: int = 0) -> bool:
        """Return whether a member was released, and its record `version` is not a later reuse."""
        released_at, released_version = self._released.get(digest, (-inf, 0))
        return released_at >= trio.current_time() - GRACE_PERIOD_S and version <= released_version

    def forget(self, digest: str) -> None:
        self._released.pop(digest, None)

    async def wait_for_sweep(self) -> None:
        """Request a sweep to free space, and wait up to `MAX_WAIT_S` for it.

        This does nothing if there has recently been one, unless members were released since.
        """
        if trio.current_time() >= self._next_request_at:
            await self._request_sweep()

    async def wait_for_reused_members(self, missing_bytes: int) -> None:
        """Request a sweep that also deletes `missing_bytes` of reused members, if there are any."""
        if self.has_reused_members:
            self._missing_bytes += missing_bytes
            await self._request_sweep()

    async def _request_sweep(self) -> None:
        self.wakeup.notify()
        with trio.move_on_after(MAX_WAIT_S):
            await self._swept.wait()

    @contextmanager
    def serve_requests(self) -> Iterator[int]:
        """Yield the bytes that the waiting tasks are missing, and wake them after the block."""
        missing_bytes, self._missing_bytes = self._missing_bytes, 0
        swept, self._swept = self._swept, trio.Event()
        self._next_request_at = trio.current_time() + MIN_REQUEST_INTERVAL_S
        try:
            yield missing_bytes
        finally:
            swept.set()
