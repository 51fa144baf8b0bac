"""Detect unusually low values without a fixed threshold.

We use the Hampel identifier (Hampel, 1974), which is based on the median and the median absolute
deviation (MAD), because a few extreme values would distort the mean and standard deviation.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

MIN_SAMPLES = 5
"""Smaller samples have no outliers."""
OUTLIER_SIGMAS = 3.0
MAD_TO_SIGMA = 1.4826
"""Scale factor from the MAD to the standard deviation of a normal distribution."""
SLOW_RATE_FRACTION = 1 / 3
"""A slow rate must also be below this fraction of the median, in case the spread is tiny."""


def compute_slow_threshold(rates: Collection[float]) -> float:
    """Return the threshold below which a rate is slow, or 0 if there are too few samples.

    Fewer than half of the rates are ever below the threshold.
    """
    if len(rates) < MIN_SAMPLES:
        return 0.0
    ordered = sorted(rates)
    return min(_hampel_lower_bound(ordered), SLOW_RATE_FRACTION * _median(ordered))


def compute_straggler_threshold(counts: Collection[float]) -> float:
    """Return the progress below which a child is a straggler.

    Returns 0 if there are too few samples.
    """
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
