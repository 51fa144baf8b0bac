"""Tests for `Backoff`."""

from random import Random

import pytest

from gossipcache.model.backoff import Backoff

BACKOFF = Backoff(first_s=0.5, longest_s=5.0)


def test_delay_doubles_up_to_longest():
    assert [BACKOFF.compute_delay_s(attempt) for attempt in range(6)] == [0.5, 1, 2, 4, 5, 5]


def test_delay_stays_longest_when_failures_never_end():
    assert BACKOFF.compute_delay_s(10**9) == 5


def test_next_delay_follows_same_sequence():
    delay_s = 0.0
    for attempt in range(6):
        delay_s = BACKOFF.compute_next_delay_s(delay_s)
        assert delay_s == BACKOFF.compute_delay_s(attempt)


def test_next_delay_is_longest_when_previous_was_longer():
    assert BACKOFF.compute_next_delay_s(3600.0) == 5


@pytest.mark.parametrize(("attempt", "shortest_s", "longest_s"), [(1, 0.5, 1.5), (9, 2.5, 7.5)])
def test_drawn_delays_fill_range_of_jitter(attempt, shortest_s, longest_s):
    backoff, rng = BACKOFF._replace(jitter=(0.5, 1.5)), Random(0)
    delays_s = [backoff.draw_delay_s(attempt, rng) for _ in range(1000)]
    assert shortest_s <= min(delays_s) < 1.05 * shortest_s
    assert 0.95 * longest_s < max(delays_s) <= longest_s


def test_drawn_delay_depends_only_on_seed():
    backoff = BACKOFF._replace(jitter=(0.0, 1.0))
    assert backoff.draw_delay_s(3, Random(1)) == backoff.draw_delay_s(3, Random(1))
