"""Detect unusually low values without a fixed threshold.

We use the Hampel identifier (Hampel, 1974), which is based on the median and the median absolute
deviation (MAD), because a few extreme values would distort the mean and standard deviation.
"""

from collections.abc import Collection
from statistics import median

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
    return min(_hampel_lower_bound(rates), SLOW_RATE_FRACTION * median(rates))


def compute_straggler_threshold(counts: Collection[float]) -> float:
    """Return the progress below which a child is a straggler.

    Returns 0 if there are too few samples.
    """
    if len(counts) < MIN_SAMPLES:
        return 0.0
    return _hampel_lower_bound(counts)


def _hampel_lower_bound(values: Collection[float]) -> float:
    center = median(values)
    sigma = MAD_TO_SIGMA * median(abs(value - center) for value in values)
    return max(0.0, center - OUTLIER_SIGMAS * sigma)
