"""Limit the number of inbound connections that have not authenticated yet."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

MAX_PENDING_HANDSHAKES = 128
MAX_PENDING_HANDSHAKES_PER_HOST = 64


@dataclass(eq=False, slots=True)
class PendingHandshake:
    """An inbound connection that has not authenticated yet. Calling `evict` closes it."""

    host: str
    evict: Callable[[], None]


class HandshakeLimiter:
    """A cap on concurrent unauthenticated connections, in total and per host.

    At the cap, we evict the oldest handshake from the host with the most handshakes. A legitimate
    handshake takes milliseconds, so a Slowloris attacker mostly evicts its own connections.
    """

    def __init__(
        self,
        limit: int = MAX_PENDING_HANDSHAKES,
        limit_per_host: int = MAX_PENDING_HANDSHAKES_PER_HOST,
    ) -> None:
        self._limit, self._limit_per_host = limit, limit_per_host
        self._by_host: dict[str, list[PendingHandshake]] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, handshake: PendingHandshake) -> bool:
        """Track `handshake`. Return True if this evicted an older one."""
        evicted = False
        if len(self._by_host.get(handshake.host, ())) >= self._limit_per_host:
            self._evict_oldest(handshake.host)
            evicted = True
        elif self._count >= self._limit:
            self._evict_oldest(max(self._by_host, key=lambda host: len(self._by_host[host])))
            evicted = True
        self._by_host.setdefault(handshake.host, []).append(handshake)
        self._count += 1
        return evicted

    def discard(self, handshake: PendingHandshake) -> None:
        """Stop tracking `handshake`, if it is still tracked."""
        queue = self._by_host.get(handshake.host, [])
        if handshake in queue:
            queue.remove(handshake)
            self._count -= 1
        if not queue:
            self._by_host.pop(handshake.host, None)

    def _evict_oldest(self, host: str) -> None:
        oldest = self._by_host[host][0]
        self.discard(oldest)
        oldest.evict()
