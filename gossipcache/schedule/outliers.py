"""Finds values that are far from the others, without a fixed limit.

A rate is *slow* if it is far below the median, compared with the spread of the others, and less
than a fixed fraction of the median. Median and median absolute deviation (Hampel, 1974) are used,
since a few extreme values would spoil mean and standard deviation.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

MIN_SAMPLES = 5
"""With fewer rates, none is called slow, unless the caller accepts fewer."""
OUTLIER_SIGMAS = 3.0
MAD_TO_SIGMA = 1.4826
"""Turns the median absolute deviation of a normal distribution into its standard deviation."""
SLOW_RATE_FRACTION = 1 / 3
"""A slow rate is below this fraction of the median, even if all rates are almost equal."""


def compute_slow_threshold(rates: Collection[float], min_samples: int = MIN_SAMPLES) -> float:
    """Rates below this value are slow; 0 if there are fewer than `least`. Always less than half of
    them."""
    if len(rates) < max(1, min_samples):
        return 0.0
    ordered = sorted(rates)
    return min(_hampel_lower_bound(ordered), SLOW_RATE_FRACTION * _median(ordered))


def compute_straggler_threshold(counts: Collection[float]) -> float:
    """The same for counts that grow everywhere, for example the pieces of each child."""
    if len(counts) < MIN_SAMPLES:
        return 0.0
    return _hampel_lower_bound(sorted(counts))


def _hampel_lower_bound(ascending: Sequence[float]) -> float:
    median = _median(ascending)
    sigma = MAD_TO_SIGMA * _median(sorted(abs(value - median) for value in ascending))
    return max(0.0, median - OUTLIER_SIGMAS * sigma)


def _median(ascending: Sequence[float]) -> float:
    half = len(ascending) // 2
    return ascending[half] if len(ascending) % 2 else (ascending[half - 1] + ascending[half]) / 2
