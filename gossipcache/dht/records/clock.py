"""Track the cluster time, so that expiry does not depend on the local wall clock."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

MAX_UNCONFIRMED_S = 24 * 3600.0
"""After this long without a second clock, the remaining scheduler is believed. Otherwise nothing
would ever expire in a cluster that has lost the others permanently."""


class SchedulerClock:
    """The time that a scheduler last reported, advanced by the monotonic clock.

    Times are in seconds since 1970. Worker threads may read them.
    """

    def __init__(self, local_time: Callable[[], float], monotonic: Callable[[], float]) -> None:
        self._local_time = local_time
        self._monotonic = monotonic
        self._offset_s: float | None = None
        self._latest_offset_s = -inf
        self._confirmed_offset_s = -inf
        self._confirmed_at = monotonic()

    def update(self, earliest_s: float, latest_s: float, *, is_confirmed: bool) -> None:
        """Record that the schedulers' time now lies between `earliest_s` and `latest_s`."""
        now = self._monotonic()
        self._offset_s, self._latest_offset_s = earliest_s - now, latest_s - now
        if is_confirmed:
            self._confirmed_at = now
        if is_confirmed or now - self._confirmed_at > MAX_UNCONFIRMED_S:
            self._confirmed_offset_s = self._offset_s

    @property
    def is_known(self) -> bool:
        """Whether any scheduler has reported its time."""
        return self._offset_s is not None

    def now(self) -> float:
        """Return the time for versions and timestamps; the local time until it `is_known`."""
        return self._local_time() if self._offset_s is None else self._monotonic() + self._offset_s

    def confirmed(self) -> float:
        """Return the time by which to judge expiry, or minus infinity if there is none yet.

        This ignores a scheduler that is cut off from the others, because nobody checks its clock.
        """
        return self._monotonic() + self._confirmed_offset_s

    def latest(self) -> float:
        """Return the time at which a new TTL starts: the latest one that may be right."""
        offset_s = max(self._latest_offset_s, self._confirmed_offset_s)
        return max(self.now(), self._monotonic() + offset_s)
