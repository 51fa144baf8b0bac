"""Tests for the detection of slow parents and lagging children."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossipcache.schedule.outliers import (
    MIN_SAMPLES,
    compute_slow_threshold,
    compute_straggler_threshold,
)

RATES = st.lists(st.floats(0.0, 1e9), max_size=64)


def find_slow_rates(rates: list[float]) -> list[float]:
    return [rate for rate in rates if rate < compute_slow_threshold(rates)]


def test_rates_ten_times_below_median_are_slow() -> None:
    fast = [90.0 + step for step in range(18)]
    assert find_slow_rates([*fast, 9.0, 10.0]) == [9.0, 10.0]


def test_no_rate_is_slow_when_spread_is_wide() -> None:
    assert find_slow_rates([10.0, 30.0, 60.0, 100.0, 150.0, 200.0]) == []


def test_half_median_rate_is_not_slow_when_spread_is_zero() -> None:
    assert find_slow_rates([100.0] * 9 + [50.0]) == []


def test_no_rate_is_slow_with_too_few_samples() -> None:
    assert find_slow_rates([100.0] * (MIN_SAMPLES - 2) + [1.0]) == []


@given(RATES)
def test_slow_rates_are_minority_below_median(rates: list[float]) -> None:
    slow = find_slow_rates(rates)
    assert 2 * len(slow) < max(1, len(rates))
    assert all(rate < sorted(rates)[len(rates) // 2] for rate in slow)


@pytest.mark.slow
@given(RATES, st.floats(0.001, 1000.0))
def test_slow_threshold_scales_with_unit(rates: list[float], unit: float) -> None:
    scaled = compute_slow_threshold([unit * rate for rate in rates])
    assert abs(scaled - unit * compute_slow_threshold(rates)) <= 1e-6 * unit * max(
        rates, default=0.0
    )


@pytest.mark.slow
@given(RATES)
def test_slow_threshold_is_independent_of_order(rates: list[float]) -> None:
    assert compute_slow_threshold(rates[::-1]) == compute_slow_threshold(rates)


def test_straggler_threshold_depends_on_spread() -> None:
    clustered, scattered = [200, 201, 203, 204, 206], [150, 180, 200, 220, 250]
    assert compute_straggler_threshold(clustered) > 190
    assert compute_straggler_threshold(scattered) < 190
