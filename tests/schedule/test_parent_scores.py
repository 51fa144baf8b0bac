"""Tests for the rate and failure statistics in `ParentScores`."""

from __future__ import annotations

import pytest

from gossipcache.model.ids import NodeId
from gossipcache.schedule import parent_selection
from gossipcache.schedule.parent_selection import (
    FAILURE_REPORT_TTL_S,
    MAX_FAILURE_REPORTS,
    RATE_EWMA_WEIGHT,
    ParentScores,
)

ANNE, BERT, QUICK, SLOW = (NodeId(name * 16) for name in (b"a", b"b", b"q", b"s"))


def test_the_rate_is_a_moving_average() -> None:
    standings = ParentScores()
    assert standings.get_rate_bytes_s(ANNE) is None
    standings.record_transfer(ANNE, QUICK, 1000, 1.0)
    standings.record_transfer(ANNE, QUICK, 2000, 1.0)
    assert standings.get_rate_bytes_s(ANNE) == 1000 + RATE_EWMA_WEIGHT * 1000


def test_a_report_without_time_or_bytes_says_nothing() -> None:
    standings = ParentScores()
    standings.record_transfer(ANNE, QUICK, 1000, 0.0)
    standings.record_transfer(ANNE, QUICK, 0, 1.0)
    assert standings.get_rate_bytes_s(ANNE) is None


def test_a_child_that_gets_little_of_everybody_says_nothing_against_its_parents() -> None:
    standings = ParentScores()
    for parent in (ANNE, BERT):
        standings.record_transfer(parent, QUICK, 1000, 1.0)
    standings.record_transfer(ANNE, SLOW, 10, 1.0)
    for _ in range(9):
        standings.record_transfer(BERT, SLOW, 10, 1.0)
    assert standings.get_rate_bytes_s(BERT) == 1000


def test_a_parent_that_gives_less_than_a_child_gets_of_others_falls() -> None:
    standings = ParentScores()
    for parent in (ANNE, BERT):
        standings.record_transfer(parent, QUICK, 1000, 1.0)
    standings.record_transfer(BERT, QUICK, 100, 1.0)
    assert standings.get_rate_bytes_s(ANNE) == 1000
    assert standings.get_rate_bytes_s(BERT) == 1000 - RATE_EWMA_WEIGHT * 900


def test_a_parent_that_gives_somewhat_less_than_it_did_falls() -> None:
    standings = ParentScores()
    standings.record_transfer(ANNE, QUICK, 1000, 1.0)
    standings.record_transfer(ANNE, QUICK, 600, 1.0)
    assert standings.get_rate_bytes_s(ANNE) == 1000 - RATE_EWMA_WEIGHT * 400


def test_a_parent_that_was_measured_by_a_slow_child_first_rises() -> None:
    standings = ParentScores()
    standings.record_transfer(ANNE, SLOW, 10, 1.0)
    for _ in range(20):
        standings.record_transfer(ANNE, QUICK, 1000, 1.0)
    rate = standings.get_rate_bytes_s(ANNE)
    assert rate is not None
    assert rate > 900


def test_the_longest_unused_record_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parent_selection, "MAX_TRACKED_NODES", 3)
    standings = ParentScores()
    for parent in (ANNE, BERT):
        standings.record_transfer(parent, QUICK, 1000, 1.0)
    assert standings.get_rate_bytes_s(ANNE) == 1000
    standings.record_failure(SLOW, QUICK, 0.0)
    assert (standings.get_rate_bytes_s(ANNE), standings.get_rate_bytes_s(BERT)) == (None, 1000)


def test_a_record_that_is_used_again_is_not_the_next_to_be_forgotten(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(parent_selection, "MAX_TRACKED_NODES", 2)
    standings = ParentScores()
    for parent in (ANNE, BERT, ANNE, QUICK):
        standings.record_failure(parent, SLOW, 0.0)
    assert [standings.count_failure_reports(parent, 1.0) for parent in (ANNE, BERT, QUICK)] == [
        1,
        0,
        1,
    ]


def test_of_many_complainers_the_one_that_was_silent_longest_is_forgotten() -> None:
    standings = ParentScores()
    children = [NodeId(bytes([number]) * 16) for number in range(MAX_FAILURE_REPORTS + 1)]
    for child in children[:-1]:
        standings.record_failure(ANNE, child, 0.0)
    for child in (children[0], children[-1]):
        standings.record_failure(ANNE, child, FAILURE_REPORT_TTL_S - 1)
    assert standings.count_failure_reports(ANNE, FAILURE_REPORT_TTL_S) == 2
