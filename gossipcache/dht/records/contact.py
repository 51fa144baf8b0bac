"""Track whether a scheduler has been running ever since it last met another one."""

from collections.abc import Callable
from math import inf

from gossipcache.model.config import SwimConfig

TICK_INTERVAL_S = 0.5
MAX_TICK_GAP_S = SwimConfig().suspicion_factor * SwimConfig().probe_interval_s + TICK_INTERVAL_S
"""A shorter pause cannot get us counted as offline, which takes a failed probe and a suspicion."""


class ContactTracker:
    """Remembers a meeting with another scheduler until this process is paused.

    During a pause, the other may count us as offline, and accept writes that we never see.
    Call `tick` every `TICK_INTERVAL_S`.
    """

    def __init__(
        self, *, monotonic_time: Callable[[], float], wall_time: Callable[[], float]
    ) -> None:
        self._monotonic_time, self._wall_time = monotonic_time, wall_time
        self._ticked_at, self._ticked_at_wall_s = monotonic_time(), wall_time()
        self._resumed_at = -inf
        self._has_met = False

    @property
    def has_met_others(self) -> bool:
        """Whether we have met another scheduler since we started, or were last paused."""
        # After a pause, a request may be handled before the next tick.
        return self._has_met and not self._is_tick_overdue()

    def _is_tick_overdue(self) -> bool:
        # The monotonic clock stands still while the system is suspended. A step of the wall clock
        # looks the same, and costs one more meeting.
        gap_s = self._monotonic_time() - self._ticked_at
        return max(gap_s, self._wall_time() - self._ticked_at_wall_s) > MAX_TICK_GAP_S

    def tick(self) -> None:
        """Note that the process is running, and forget the meeting if it has been paused."""
        now = self._monotonic_time()
        if self._is_tick_overdue():
            self._has_met, self._resumed_at = False, now
        self._ticked_at, self._ticked_at_wall_s = now, self._wall_time()

    def record_request(self) -> None:
        """Count a request as a meeting, unless it may have waited in a socket during a pause."""
        self.tick()
        self._has_met |= self._resumed_at == -inf

    def record_response(self, sent_at: float) -> None:
        """Count a response as a meeting, if we sent the request after the last pause."""
        self.tick()
        self._has_met |= sent_at >= self._resumed_at
