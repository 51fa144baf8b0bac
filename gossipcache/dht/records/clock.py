"""Track the cluster time, so that expiry does not depend on the local wall clock."""

from collections.abc import Callable
from math import inf

CLOCK_CONFIRMATION_TIMEOUT_S = 24 * 3600.0
"""How long to wait before trusting the clock of an isolated scheduler.

Without this limit, nothing would expire in a cluster that has permanently lost its other
schedulers.
"""


class ClusterClock:
    """A clock that extrapolates from the time that a scheduler last reported.

    All times are Unix timestamps. Reading them from worker threads is safe.
    """

    def __init__(self, local_time: Callable[[], float], monotonic: Callable[[], float]) -> None:
        self._local_time = local_time
        self._monotonic = monotonic
        self._offset_s: float | None = None
        self._latest_offset_s = -inf
        self._confirmed_offset_s = -inf
        self._confirmed_at = monotonic()

    def update(self, earliest_s: float, latest_s: float, *, is_confirmed: bool) -> None:
        """Record that the current cluster time is between `earliest_s` and `latest_s`."""
        now = self._monotonic()
        self._offset_s, self._latest_offset_s = earliest_s - now, latest_s - now
        if is_confirmed:
            self._confirmed_at = now
        if is_confirmed or now - self._confirmed_at > CLOCK_CONFIRMATION_TIMEOUT_S:
            self._confirmed_offset_s = self._offset_s

    def now(self) -> float:
        """Return the cluster time, falling back to the local wall clock until it is known."""
        return self._local_time() if self._offset_s is None else self._monotonic() + self._offset_s

    def confirmed_time(self) -> float:
        """Return the time to use for expiry, or negative infinity if none is confirmed yet.

        Reports from an isolated scheduler are ignored, because no other clock corroborates them.
        """
        return self._monotonic() + self._confirmed_offset_s

    def upper_bound(self) -> float:
        """Return an upper bound on the cluster time, for use as the start of new TTLs."""
        offset_s = max(self._latest_offset_s, self._confirmed_offset_s)
        return max(self.now(), self._monotonic() + offset_s)


def estimate_remote_time(wall_s: int, local_s: float, round_trip_s: float) -> float:
    """Estimate a remote clock's time from a response that arrived at the local time `local_s`.

    Measure `round_trip_s` with a monotonic clock, because the wall clock may have been stepped.
    """
    return local_s + estimate_clock_offset_s(wall_s, local_s - round_trip_s, local_s)


def estimate_clock_offset_s(wall_s: int, sent_s: float, received_s: float) -> float:
    """Return the smallest offset of a remote clock that is consistent with one sample.

    The result is positive if the remote clock is ahead, and 0 if the clocks may agree.

    Args:
        wall_s: The remote time, truncated to whole seconds.
        sent_s: The local time at which the request was sent.
        received_s: The local time at which the response arrived.
    """
    return max(wall_s - received_s, min(0.0, wall_s + 1 - sent_s))
