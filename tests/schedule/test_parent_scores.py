"""Tests for the rate and failure statistics in `ParentScores`."""

import pytest

from gossipcache.model.ids import NodeId
from gossipcache.schedule import parent_selection
from gossipcache.schedule.parent_selection import (
    FAILURE_REPORT_TTL_S,
    MAX_FAILURE_REPORTS,
    RATE_EWMA_WEIGHT,
    ParentScores,
)

PARENT_A, PARENT_B, FAST_CHILD, SLOW_CHILD = (
    NodeId(name * 16) for name in (b"a", b"b", b"q", b"s")
)


def test_rate_is_exponential_moving_average() -> None:
    scores = ParentScores()
    assert scores.get_rate_bytes_s(PARENT_A) is None
    scores.record_transfer(PARENT_A, FAST_CHILD, 1000, 1.0)
    scores.record_transfer(PARENT_A, FAST_CHILD, 2000, 1.0)
    assert scores.get_rate_bytes_s(PARENT_A) == 1000 + RATE_EWMA_WEIGHT * 1000


def test_sample_without_time_or_bytes_is_ignored() -> None:
    scores = ParentScores()
    scores.record_transfer(PARENT_A, FAST_CHILD, 1000, 0.0)
    scores.record_transfer(PARENT_A, FAST_CHILD, 0, 1.0)
    assert scores.get_rate_bytes_s(PARENT_A) is None


def test_slow_child_does_not_lower_parent_rate() -> None:
    scores = ParentScores()
    for parent in (PARENT_A, PARENT_B):
        scores.record_transfer(parent, FAST_CHILD, 1000, 1.0)
    scores.record_transfer(PARENT_A, SLOW_CHILD, 10, 1.0)
    for _ in range(9):
        scores.record_transfer(PARENT_B, SLOW_CHILD, 10, 1.0)
    assert scores.get_rate_bytes_s(PARENT_B) == 1000


def test_rate_drops_when_parent_is_bottleneck() -> None:
    scores = ParentScores()
    for parent in (PARENT_A, PARENT_B):
        scores.record_transfer(parent, FAST_CHILD, 1000, 1.0)
    scores.record_transfer(PARENT_B, FAST_CHILD, 100, 1.0)
    assert scores.get_rate_bytes_s(PARENT_A) == 1000
    assert scores.get_rate_bytes_s(PARENT_B) == 1000 - RATE_EWMA_WEIGHT * 900


def test_rate_drops_after_moderately_slower_sample() -> None:
    scores = ParentScores()
    scores.record_transfer(PARENT_A, FAST_CHILD, 1000, 1.0)
    scores.record_transfer(PARENT_A, FAST_CHILD, 600, 1.0)
    assert scores.get_rate_bytes_s(PARENT_A) == 1000 - RATE_EWMA_WEIGHT * 400


def test_rate_recovers_from_slow_first_sample() -> None:
    scores = ParentScores()
    scores.record_transfer(PARENT_A, SLOW_CHILD, 10, 1.0)
    for _ in range(20):
        scores.record_transfer(PARENT_A, FAST_CHILD, 1000, 1.0)
    rate = scores.get_rate_bytes_s(PARENT_A)
    assert rate is not None
    assert rate > 900


def test_least_recently_used_node_is_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parent_selection, "MAX_TRACKED_NODES", 3)
    scores = ParentScores()
    for parent in (PARENT_A, PARENT_B):
        scores.record_transfer(parent, FAST_CHILD, 1000, 1.0)
    assert scores.get_rate_bytes_s(PARENT_A) == 1000
    scores.record_failure(SLOW_CHILD, FAST_CHILD, 0.0)
    assert (scores.get_rate_bytes_s(PARENT_A), scores.get_rate_bytes_s(PARENT_B)) == (None, 1000)


def test_update_refreshes_lru_position(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(parent_selection, "MAX_TRACKED_NODES", 2)
    scores = ParentScores()
    for parent in (PARENT_A, PARENT_B, PARENT_A, FAST_CHILD):
        scores.record_failure(parent, SLOW_CHILD, 0.0)
    assert [
        scores.count_failure_reports(parent, 1.0) for parent in (PARENT_A, PARENT_B, FAST_CHILD)
    ] == [
        1,
        0,
        1,
    ]


def test_oldest_failure_report_is_evicted_at_limit() -> None:
    scores = ParentScores()
    children = [NodeId(bytes([number]) * 16) for number in range(MAX_FAILURE_REPORTS + 1)]
    for child in children[:-1]:
        scores.record_failure(PARENT_A, child, 0.0)
    for child in (children[0], children[-1]):
        scores.record_failure(PARENT_A, child, FAILURE_REPORT_TTL_S - 1)
    assert scores.count_failure_reports(PARENT_A, FAILURE_REPORT_TTL_S) == 2
