"""Limit the number of inbound connections that have not authenticated yet."""

from collections.abc import Callable
from dataclasses import dataclass

MAX_PENDING_HANDSHAKES = 2048
"""Every node of the largest cluster may connect to a blob's owner at the same moment."""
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

    def __init__(self, limit: int, limit_per_host: int = MAX_PENDING_HANDSHAKES_PER_HOST) -> None:
        self._limit, self._limit_per_host = limit, limit_per_host
        self._by_host: dict[str, list[PendingHandshake]] = {}
        """Oldest first."""
        self._count = 0

    def add(self, handshake: PendingHandshake) -> bool:
        """Track `handshake`. Return True if this evicted an older one."""
        same_host = self._by_host.get(handshake.host, [])
        is_host_full = len(same_host) >= self._limit_per_host
        is_full = is_host_full or self._count >= self._limit
        if is_full:
            busiest = same_host if is_host_full else max(self._by_host.values(), key=len)
            oldest = busiest[0]
            self.discard(oldest)
            oldest.evict()
        self._by_host.setdefault(handshake.host, []).append(handshake)
        self._count += 1
        return is_full

    def discard(self, handshake: PendingHandshake) -> None:
        """Stop tracking `handshake`, if it is still tracked."""
        same_host = self._by_host.get(handshake.host, [])
        if handshake not in same_host:
            return
        same_host.remove(handshake)
        self._count -= 1
        if not same_host:
            del self._by_host[handshake.host]
