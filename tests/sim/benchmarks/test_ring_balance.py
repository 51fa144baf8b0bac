"""Tests for hash ring balance and minimal key movement."""

import pytest

from sim.benchmarks.ring_balance import MAX_PEAK_TO_MEAN, measure_balance


@pytest.mark.parametrize(("schedulers", "rings"), [(10, 50), (100, 4)])
def test_ring_is_balanced_and_moves_minimal_keys(schedulers: int, rings: int) -> None:
    balance = measure_balance(schedulers, rings, seed=1)
    assert balance.peak_over_mean <= MAX_PEAK_TO_MEAN[schedulers]
    assert balance.strayed == 0
