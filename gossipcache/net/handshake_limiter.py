"""Limit the number of inbound connections that have not authenticated yet."""

from __future__ import annotations

from collections import Counter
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
        self._pending: list[PendingHandshake] = []
        """Oldest first."""

    def add(self, handshake: PendingHandshake) -> bool:
        """Track `handshake`. Return True if this evicted an older one."""
        counts = Counter(other.host for other in self._pending)
        is_host_full = counts[handshake.host] >= self._limit_per_host
        is_full = is_host_full or len(self._pending) >= self._limit
        if is_full:
            host = handshake.host if is_host_full else max(counts, key=counts.__getitem__)
            oldest = next(other for other in self._pending if other.host == host)
            self._pending.remove(oldest)
            oldest.evict()
        self._pending.append(handshake)
        return is_full

    def discard(self, handshake: PendingHandshake) -> None:
        """Stop tracking `handshake`, if it is still tracked."""
        if handshake in self._pending:
            self._pending.remove(handshake)
