"""Extend timeouts for the nodes that answer slowly, because slow is not dead.

Our timeouts suit a node that answers within milliseconds. A full modem or a backlog delays every
message, so a node that has just answered one request late gets more time for the others. One that
is silent has earned none, and is given up as soon as ever.

Only answers count. If any message extended a timeout, other traffic would hide a hung disk.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import trio

from gossipcache.model.ids import NodeId

TIMEOUT_ROUND_TRIPS = 6
"""A timeout lasts for at least this many round trips. A request that has to dial takes five."""
MAX_ROUND_TRIP_S = 5.0
"""Bounds the time that a node can gain, to 30 seconds."""
SLOW_ROUND_TRIP_S = 0.25
"""From here on, a node that fails to answer a quick probe is not blamed for it."""
ESTIMATE_TTL_S = 60.0
"""Among up to 30 schedulers, the probes of the gossip renew an estimate before it expires."""
MAX_ESTIMATES = 4096


class RoundTripTable:
    """The current round trip to each node, including the time in its queues.

    An estimate rises to a slower sample at once, and goes halfway toward a faster one.
    """

    def __init__(self) -> None:
        self._estimates: dict[NodeId, tuple[float, float]] = {}
        """Each estimate and when it expires, oldest first. A `TTLCache` is ten times as slow."""
        self._waits: dict[trio.CancelScope, tuple[NodeId, float]] = {}
        """The node and the start time of each block of `move_on_when_overdue`."""

    def record(self, node: NodeId, sent_at: float) -> None:
        """Record the answer to a message that was sent at the Trio time `sent_at`."""
        now = trio.current_time()
        sample_s, estimate_s = min(now - sent_at, MAX_ROUND_TRIP_S), self._get_estimate_s(node, now)
        self._estimates.pop(node, None)
        self._estimates[node] = max(sample_s, (estimate_s + sample_s) / 2), now + ESTIMATE_TTL_S
        if len(self._estimates) > MAX_ESTIMATES:
            del self._estimates[next(iter(self._estimates))]
        if sample_s <= estimate_s:
            return
        for scope, (awaited, started_at) in self._waits.items():
            deadline = started_at + TIMEOUT_ROUND_TRIPS * sample_s
            if awaited == node and deadline > scope.deadline:
                scope.deadline = deadline

    def _get_estimate_s(self, node: NodeId, now: float) -> float:
        estimate_s, expires_at = self._estimates.get(node, (0.0, now))
        return estimate_s if now < expires_at else 0.0

    def is_slow(self, node: NodeId) -> bool:
        """Return whether `node` has recently answered, but late."""
        return self._get_estimate_s(node, trio.current_time()) >= SLOW_ROUND_TRIP_S

    def extend(self, timeout_s: float, *nodes: NodeId) -> float:
        """Return `timeout_s`, or more if one of `nodes` is slow."""
        now = trio.current_time()
        for node in nodes:
            timeout_s = max(timeout_s, TIMEOUT_ROUND_TRIPS * self._get_estimate_s(node, now))
        return timeout_s

    @contextmanager
    def move_on_when_overdue(self, timeout_s: float, node: NodeId) -> Iterator[None]:
        """Cancel the block after `timeout_s`, or later if `node` is slow or turns out to be."""
        with trio.move_on_after(self.extend(timeout_s, node)) as scope:
            self._waits[scope] = node, trio.current_time()
            try:
                yield
            finally:
                del self._waits[scope]
