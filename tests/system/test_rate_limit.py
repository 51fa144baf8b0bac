"""Token buckets: no more than rate and burst, in turn, and changed while they are in use.

Who makes a node check too many signatures waits; nobody else does.
"""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossipcache.model.ids import TaskId
from gossipcache.system.rate_limit import (
    INVALID_SIGNATURE_COST,
    MAX_BURST_S,
    THROTTLED_SLICE_BYTES,
    BandwidthLimits,
    PerSourceRateLimiter,
    RateLimiter,
    TokenBucket,
)

MIB = 2**20
ONE, OTHER = TaskId(b"1" * 16), TaskId(b"2" * 16)


@given(st.lists(st.tuples(st.floats(0, 5), st.floats(0, 50)), max_size=30))
def test_a_bucket_gives_no_more_than_burst_and_rate(
    takes: list[tuple[float, float]],
) -> None:
    bucket, now, taken = TokenBucket(rate=10, burst=20), 0.0, 0.0
    for wait, amount in takes:
        now += wait
        taken += amount
        now += bucket.consume(amount, now)
        assert taken <= 20 + 10 * now + 1e-6


def send(pace: RateLimiter, size_bytes: int, now: float) -> float:
    """Sends so much in slices, and returns when the last of them went."""
    for _ in range(size_bytes // THROTTLED_SLICE_BYTES):
        pace.consume(THROTTLED_SLICE_BYTES, now)
        now = max(now, pace.ready_at())
    return now


def test_a_direction_holds_its_rate() -> None:
    pace = BandwidthLimits(rate=MIB).create_limiter(ONE)
    assert send(pace, 100 * MIB, now=0.0) == pytest.approx(100 - MAX_BURST_S)


def test_without_a_limit_nothing_waits() -> None:
    pace = BandwidthLimits().create_limiter(ONE)
    assert not pace.is_limited
    assert send(pace, 100 * MIB, now=5.0) == 5.0


def test_debts_are_paid_in_the_order_they_were_made() -> None:
    direction = BandwidthLimits(rate=MIB)
    first, second = direction.create_limiter(ONE), direction.create_limiter(OTHER)
    first.consume(MIB, 0.0)
    second.consume(2 * MIB, 0.0)
    first_at = first.ready_at()
    assert [first_at, second.ready_at()] == pytest.approx([1 - MAX_BURST_S, 3 - MAX_BURST_S])
    first.consume(MIB, first_at)
    assert first.ready_at() == pytest.approx(4 - MAX_BURST_S), "behind the other one"


def test_a_task_has_a_rate_of_its_own_within_that_of_the_node() -> None:
    direction = BandwidthLimits(rate=10 * MIB, task_rate=2 * MIB)
    assert send(direction.create_limiter(ONE), 20 * MIB, now=0.0) == pytest.approx(10 - MAX_BURST_S)
    direction.set_task_rate(OTHER, None, now=10.0)
    assert send(direction.create_limiter(OTHER), 20 * MIB, now=10.0) == pytest.approx(
        12 - MAX_BURST_S
    )


def test_two_transfers_of_a_task_share_its_rate() -> None:
    direction = BandwidthLimits(task_rate=MIB)
    paces = direction.create_limiter(ONE), direction.create_limiter(ONE)
    for pace in paces:
        pace.consume(MIB, 0.0)
    assert [pace.ready_at() for pace in paces] == pytest.approx([1 - MAX_BURST_S, 2 - MAX_BURST_S])


def test_what_is_owed_follows_a_change_of_the_rate() -> None:
    direction = BandwidthLimits(rate=MIB)
    pace = direction.create_limiter(ONE)
    pace.consume(10 * MIB, 0.0)
    assert pace.ready_at() == pytest.approx(10 - MAX_BURST_S)
    direction.set_rate(9 * MIB, now=1 - MAX_BURST_S)
    assert pace.ready_at() == pytest.approx(2 - MAX_BURST_S), "nine tenths are left"
    direction.set_rate(None, now=1.0)
    assert pace.ready_at() < 1.0
    direction.set_rate(MIB, now=50.0)
    assert send(pace, 10 * MIB, now=50.0) == pytest.approx(60), "nothing was saved up"


def test_a_task_goes_back_to_what_holds_for_every_task() -> None:
    direction = BandwidthLimits(task_rate=2 * MIB)
    pace = direction.create_limiter(ONE)
    direction.set_task_rate(ONE, MIB, now=0.0)
    assert (direction.get_task_rate(ONE), direction.get_task_rate(OTHER)) == (MIB, 2 * MIB)
    direction.clear_task_rate(ONE, now=0.0)
    direction.set_default_task_rate(4 * MIB, now=0.0)
    assert direction.get_task_rate(ONE) == 4 * MIB
    assert send(pace, 40 * MIB, now=0.0) == pytest.approx(10, rel=0.05)


def test_a_purse_is_emptied_by_checks_and_filled_by_time() -> None:
    budget = PerSourceRateLimiter(burst=10, per_s=2.0)
    for _ in range(10):
        assert not budget.is_exhausted("liar", 0.0)
        budget.charge("liar", 1, 0.0)
    assert budget.is_exhausted("liar", 0.0)
    assert not budget.is_exhausted("liar", 0.5)
    budget.charge("liar", 1, 0.5)
    assert budget.is_exhausted("liar", 0.5)
    assert not budget.is_exhausted("other", 0.5)


def test_void_signatures_cost_more() -> None:
    budget = PerSourceRateLimiter(burst=2 * INVALID_SIGNATURE_COST, per_s=1.0)
    budget.penalize("liar", 1, 0.0)
    assert not budget.is_exhausted("liar", 0.0)
    budget.penalize("liar", 1, 0.0)
    assert budget.is_exhausted("liar", 0.0)


def test_sources_without_debts_are_forgotten() -> None:
    budget = PerSourceRateLimiter(burst=1, per_s=1.0)
    for number in range(20_000):
        budget.charge(number, 1, number * 0.001)
    assert len(budget._debts) < 10_000
