"""Exponential backoff with jitter, for everything that retries at growing intervals."""

from typing import NamedTuple
lazy from random import Random

_MAX_DOUBLINGS = 64
"""More than any backoff needs to reach its longest delay. A float overflows after 1023."""


class Backoff(NamedTuple):
    """Delays that double from `first_s` up to `longest_s`. The caller keeps the state."""

    first_s: float
    longest_s: float
    jitter: tuple[float, float] = (1.0, 1.0)
    """The range of the factor in `draw_delay_s`, so that nodes do not all retry together."""

    def compute_delay_s(self, attempt: int) -> float:
        """Return the delay after a failed attempt, counted from 0, without jitter."""
        return min(self.first_s * (1 << min(attempt, _MAX_DOUBLINGS)), self.longest_s)

    def draw_delay_s(self, attempt: int, rng: Random) -> float:
        """Return the delay after a failed attempt, counted from 0, with jitter."""
        return self.compute_delay_s(attempt) * rng.uniform(*self.jitter)

    def compute_next_delay_s(self, previous_s: float) -> float:
        """Return the delay that follows one of `previous_s`, which is 0 if there was none."""
        return min(max(2 * previous_s, self.first_s), self.longest_s)
