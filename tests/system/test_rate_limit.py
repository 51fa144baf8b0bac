"""Tests for token buckets, bandwidth limits and per-source signature budgets."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossipcache.system.rate_limit import (
    INVALID_SIGNATURE_COST,
    MAX_BURST_S,
    THROTTLED_SLICE_BYTES,
    BandwidthLimiter,
    PerSourceRateLimiter,
    TokenBucket,
)

MIB = 2**20


@pytest.mark.slow
@given(st.lists(st.tuples(st.floats(0, 5), st.floats(0, 50)), max_size=30))
def test_token_bucket_never_exceeds_burst_plus_rate(
    requests: list[tuple[float, float]],
) -> None:
    bucket, now, consumed = TokenBucket(rate=10, burst=20), 0.0, 0.0
    for wait, amount in requests:
        now += wait
        consumed += amount
        now += bucket.consume(amount, now)
        assert consumed <= 20 + 10 * now + 1e-6


def send(limiter: BandwidthLimiter, size_bytes: int, now: float) -> float:
    """Simulate sending `size_bytes` in slices, and return the time of completion."""
    for _ in range(size_bytes // THROTTLED_SLICE_BYTES):
        now += limiter.consume(THROTTLED_SLICE_BYTES, now)
    return now


def test_limiter_enforces_node_rate() -> None:
    limiter = BandwidthLimiter(rate=MIB)
    assert send(limiter, 100 * MIB, now=0.0) == pytest.approx(100 - MAX_BURST_S)


def test_limiter_does_not_delay_when_unlimited() -> None:
    limiter = BandwidthLimiter()
    assert send(limiter, 100 * MIB, now=5.0) == 5.0


def test_transfers_are_served_in_fifo_order() -> None:
    limiter = BandwidthLimiter(rate=MIB)
    limiter.consume(MIB, 0.0)
    limiter.consume(2 * MIB, 0.0)
    first_at, second_at = limiter.ready_at(MIB), limiter.ready_at(3 * MIB)
    assert [first_at, second_at] == pytest.approx([1 - MAX_BURST_S, 3 - MAX_BURST_S])
    assert limiter.consume(MIB, first_at) == pytest.approx(3), "should queue behind the second"


def test_rate_change_reschedules_pending_delay() -> None:
    limiter = BandwidthLimiter(rate=MIB)
    limiter.consume(10 * MIB, 0.0)
    assert limiter.ready_at(10 * MIB) == pytest.approx(10 - MAX_BURST_S)
    limiter.set_rate(9 * MIB, now=1 - MAX_BURST_S)
    assert limiter.ready_at(10 * MIB) == pytest.approx(2 - MAX_BURST_S), "9 MiB should remain"
    limiter.set_rate(None, now=1.0)
    assert limiter.ready_at(10 * MIB) < 1.0
    limiter.set_rate(MIB, now=50.0)
    assert send(limiter, 10 * MIB, now=50.0) == pytest.approx(60), "no tokens should have accrued"


def test_per_source_budget_drains_and_refills() -> None:
    budget = PerSourceRateLimiter(burst=10, per_s=2.0)
    for _ in range(10):
        assert not budget.is_exhausted("attacker", 0.0)
        budget.charge("attacker", 1, 0.0)
    assert budget.is_exhausted("attacker", 0.0)
    assert not budget.is_exhausted("attacker", 0.5)
    budget.charge("attacker", 1, 0.5)
    assert budget.is_exhausted("attacker", 0.5)
    assert not budget.is_exhausted("other", 0.5)


def test_invalid_signature_costs_extra() -> None:
    budget = PerSourceRateLimiter(burst=2 * INVALID_SIGNATURE_COST, per_s=1.0)
    budget.penalize("attacker", 1, 0.0)
    assert not budget.is_exhausted("attacker", 0.0)
    budget.penalize("attacker", 1, 0.0)
    assert budget.is_exhausted("attacker", 0.0)


def test_per_source_limiter_evicts_idle_sources() -> None:
    budget = PerSourceRateLimiter(burst=1, per_s=1.0)
    for number in range(20_000):
        budget.charge(number, 1, number * 0.001)
    assert len(budget._debts) < 10_000
