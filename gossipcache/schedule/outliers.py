"""Finds values that are far from the others, without a fixed limit.

A rate is *slow* if it is far below the median, compared with the spread of the others, and less
than a fixed fraction of the median. Median and median absolute deviation (Hampel, 1974) are used,
since a few extreme values would spoil mean and standard deviation.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

MIN_SAMPLES = 5
"""With fewer rates, none is called slow, unless the caller accepts fewer."""
DEVIATIONS = 3.0
SIGMA_OF_MAD = 1.4826
"""Turns the median absolute deviation of a normal distribution into its standard deviation."""
SLOW_SHARE = 1 / 3
"""A slow rate is below this fraction of the median, even if all rates are almost equal."""


def slow_below(rates: Collection[float], least: int = MIN_SAMPLES) -> float:
    """Rates below this value are slow; 0 if there are fewer than `least`. Always less than half of
    them."""
    if len(rates) < max(1, least):
        return 0.0
    ordered = sorted(rates)
    return min(_out_of_line(ordered), SLOW_SHARE * _median(ordered))


def behind_below(counts: Collection[float]) -> float:
    """The same for counts that grow everywhere, for example the pieces of each child."""
    if len(counts) < MIN_SAMPLES:
        return 0.0
    return _out_of_line(sorted(counts))


def _out_of_line(ascending: Sequence[float]) -> float:
    middle = _median(ascending)
    scatter = SIGMA_OF_MAD * _median(sorted(abs(value - middle) for value in ascending))
    return max(0.0, middle - DEVIATIONS * scatter)


def _median(ascending: Sequence[float]) -> float:
    half = len(ascending) // 2
    return ascending[half] if len(ascending) % 2 else (ascending[half - 1] + ascending[half]) / 2
