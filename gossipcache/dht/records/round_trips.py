"""Derive timeouts from measured round trips.

On a busy machine, every request outlasts a fixed timeout. Each retry then adds to the load, until
the node finishes nothing at all.

`net.round_trips` measures how long one node takes to answer. This measures how long records take,
which includes a coordinator's wait for the other replicas. Charging that wait to the coordinator
would delay the failover from it long after the load has passed.
"""

import trio

MAX_ROUND_TRIP_S = 15.0
TIMEOUT_FACTOR = 4.0
"""A timeout in round trips. It leaves time for a write, which takes about four reads."""
HALF_LIFE_S = 5.0


class RoundTripEstimator:
    """The slowest recent round trip, which decays over time.

    Unlike a moving average, a peak adapts to a burst of load with the first slow response, and
    needs no further traffic to recover from it.
    """

    def __init__(self) -> None:
        self._peak_s = 0.0
        self._measured_at = 0.0

    def record_response(self, sent_at: float) -> None:
        """Measure the round trip of a request that was sent at the Trio time `sent_at`."""
        now = trio.current_time()
        self._peak_s = max(self._get_peak_s(now), min(now - sent_at, MAX_ROUND_TRIP_S))
        self._measured_at = now

    async def wait(self, event: trio.Event, sent_at: float, min_timeout_s: float) -> bool:
        """Wait for `event` until a request is overdue, and return whether it was set.

        Slow responses to other requests extend the wait, because they show that the other side is
        working through its backlog.
        """
        while not event.is_set():
            timeout_s = max(min_timeout_s, TIMEOUT_FACTOR * self._get_peak_s(sent_at))
            if trio.current_time() >= sent_at + timeout_s:
                return False
            with trio.move_on_at(sent_at + timeout_s):
                await event.wait()
        return True

    def _get_peak_s(self, at: float) -> float:
        return self._peak_s * float(0.5 ** (max(0.0, at - self._measured_at) / HALF_LIFE_S))
