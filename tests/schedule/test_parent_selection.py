"""Tests for `choose_parents`."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossipcache.model.ids import NodeId
from gossipcache.schedule.parent_selection import ParentCandidate, choose_parents

CHILD = NodeId(b"child")


def choose(*candidates: ParentCandidate, **overrides: Any) -> tuple[NodeId, ...]:
    limits: dict[str, Any] = {"child": CHILD, "max_parents": 2, "max_children": 4}
    return choose_parents(candidates, **(limits | overrides))


def make_candidate(name: str, **overrides: Any) -> ParentCandidate:
    fields: dict[str, Any] = {"coverage": 1.0} | overrides
    return ParentCandidate(NodeId(name.encode()), **fields)


def choose_best(*candidates: ParentCandidate) -> str:
    return choose(*candidates)[0].decode()


def test_every_score_term_affects_ranking() -> None:
    plain = make_candidate("plain", rate_bytes_s=10.0, child_count=1, depth=1)
    assert (
        choose_best(plain, make_candidate("fast", rate_bytes_s=20.0, child_count=1, depth=1))
        == "fast"
    )
    assert choose_best(plain, make_candidate("idle", rate_bytes_s=10.0, depth=1)) == "idle"
    assert choose_best(plain, make_candidate("near", rate_bytes_s=10.0, child_count=1)) == "near"
    poor = make_candidate("poor", rate_bytes_s=10.0, child_count=1, depth=1, coverage=0.2)
    assert choose_best(plain, poor) == "plain"
    bad = make_candidate("bad", rate_bytes_s=10.0, child_count=1, depth=1, failure_reports=3)
    assert choose_best(plain, bad) == "plain"
    failed_once = make_candidate("blamed", rate_bytes_s=10.0, depth=1, failure_reports=1)
    assert choose_best(plain, failed_once) == "plain", "a failure should outweigh one child of load"


def test_inflated_rate_does_not_flatten_other_scores() -> None:
    inflated = make_candidate("inflated", rate_bytes_s=1e21, child_count=3)
    slow, fast = make_candidate("slow", rate_bytes_s=1e6), make_candidate("fast", rate_bytes_s=4e6)
    assert choose(inflated, slow, fast, max_parents=3)[0] == b"fast"


def test_candidate_without_missing_pieces_is_excluded() -> None:
    assert choose(make_candidate("empty", coverage=0.0)) == ()


def test_full_parent_is_skipped_when_another_has_free_slots() -> None:
    assert choose(make_candidate("full", child_count=4), make_candidate("free", coverage=0.1)) == (
        b"free",
    )


def test_least_loaded_parent_is_chosen_when_all_are_full() -> None:
    assert choose(
        make_candidate("fuller", child_count=9), make_candidate("full", child_count=4)
    ) == (b"full",)


def test_current_parent_is_kept_unless_another_is_clearly_better() -> None:
    current = make_candidate("mine", child_count=1, is_parent=True)
    assert choose_best(current, make_candidate("idle")) == "mine"
    assert (
        choose_best(current, make_candidate("closer and faster", rate_bytes_s=1.0))
        == "closer and faster"
    )


def test_equal_candidates_are_spread_across_children() -> None:
    holders = [make_candidate(f"holder {number}") for number in range(4)]
    firsts = {
        choose(*holders, child=NodeId(bytes([number])), max_parents=1)[0] for number in range(32)
    }
    assert len(firsts) == 4


candidates = st.lists(
    st.builds(
        ParentCandidate,
        st.binary(min_size=1, max_size=2).map(NodeId),
        coverage=st.floats(0, 1),
        child_count=st.integers(0, 6),
        rate_bytes_s=st.none() | st.floats(0, 1e9),
        failure_reports=st.integers(0, 5),
        depth=st.integers(0, 5),
        is_parent=st.booleans(),
    ),
    unique_by=lambda found: found.node_id,
)


@pytest.mark.slow
@given(candidates, st.randoms(use_true_random=False))
@settings(max_examples=100)
def test_choice_is_bounded_useful_and_order_independent(
    pool: list[ParentCandidate], rng: Any
) -> None:
    chosen = choose(*pool)
    assert len(set(chosen)) == len(chosen) <= 2
    useful = {entry.node_id for entry in pool if entry.coverage > 0}
    assert set(chosen) <= useful
    assert bool(chosen) == bool(useful)
    rng.shuffle(pool)
    assert choose(*pool) == chosen


def test_slow_outlier_is_excluded() -> None:
    fast = [
        make_candidate(f"quick{n}", rate_bytes_s=100.0 + n, child_count=2, depth=2)
        for n in range(6)
    ]
    slow = make_candidate("slow", rate_bytes_s=10.0)
    assert b"slow" not in choose(*fast, slow, max_parents=7)
    assert b"slow" in choose(*fast, make_candidate("slow"), max_parents=7), "unmeasured is not slow"


def test_slow_candidate_is_kept_when_only_complete_one() -> None:
    fast = [make_candidate(f"quick{n}", rate_bytes_s=100.0 + n, coverage=0.5) for n in range(6)]
    assert b"slow" in choose(*fast, make_candidate("slow", rate_bytes_s=10.0), max_parents=7)
