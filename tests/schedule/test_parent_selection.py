"""Tests for `choose_parents`."""

from __future__ import annotations

from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from gossipcache.model.ids import NodeId
from gossipcache.schedule.parent_selection import ParentCandidate, choose_parents

CHILD = NodeId(b"child")


def choose(*candidates: ParentCandidate, **changed: Any) -> tuple[NodeId, ...]:
    limits: dict[str, Any] = {"child": CHILD, "max_parents": 2, "max_children": 4}
    return choose_parents(candidates, **(limits | changed))


def candidate(name: str, **changed: Any) -> ParentCandidate:
    fields: dict[str, Any] = {"coverage": 1.0} | changed
    return ParentCandidate(NodeId(name.encode()), **fields)


def best(*candidates: ParentCandidate) -> str:
    return choose(*candidates)[0].decode()


def test_each_term_counts() -> None:
    plain = candidate("plain", rate_bytes_s=10.0, child_count=1, depth=1)
    assert best(plain, candidate("fast", rate_bytes_s=20.0, child_count=1, depth=1)) == "fast"
    assert best(plain, candidate("idle", rate_bytes_s=10.0, depth=1)) == "idle"
    assert best(plain, candidate("near", rate_bytes_s=10.0, child_count=1)) == "near"
    poor = candidate("poor", rate_bytes_s=10.0, child_count=1, depth=1, coverage=0.2)
    assert best(plain, poor) == "plain"
    bad = candidate("bad", rate_bytes_s=10.0, child_count=1, depth=1, failure_reports=3)
    assert best(plain, bad) == "plain"
    blamed = candidate("blamed", rate_bytes_s=10.0, depth=1, failure_reports=1)
    assert best(plain, blamed) == "plain", "a failure should outweigh one child of load"


def test_a_rate_that_somebody_made_up_does_not_make_all_others_equally_slow() -> None:
    made_up = candidate("inflated", rate_bytes_s=1e21, child_count=3)
    slow, fast = candidate("slow", rate_bytes_s=1e6), candidate("fast", rate_bytes_s=4e6)
    assert choose(made_up, slow, fast, max_parents=3)[0] == b"fast"


def test_who_has_nothing_that_the_child_lacks_is_no_parent() -> None:
    assert choose(candidate("empty", coverage=0.0)) == ()


def test_a_full_parent_is_left_alone_while_others_can_help() -> None:
    assert choose(candidate("full", child_count=4), candidate("free", coverage=0.1)) == (b"free",)


def test_a_child_is_not_left_with_nobody() -> None:
    assert choose(candidate("fuller", child_count=9), candidate("full", child_count=4)) == (
        b"full",
    )


def test_a_parent_is_kept_unless_another_is_clearly_better() -> None:
    mine = candidate("mine", child_count=1, is_parent=True)
    assert best(mine, candidate("idle")) == "mine"
    assert best(mine, candidate("closer and faster", rate_bytes_s=1.0)) == "closer and faster"


def test_equal_holders_are_spread_over_the_children() -> None:
    holders = [candidate(f"holder {number}") for number in range(4)]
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


@given(candidates, st.randoms(use_true_random=False))
@settings(max_examples=100)
def test_the_choice_is_bounded_useful_and_free_of_order(
    found: list[ParentCandidate], rng: Any
) -> None:
    chosen = choose(*found)
    assert len(set(chosen)) == len(chosen) <= 2
    useful = {entry.node_id for entry in found if entry.coverage > 0}
    assert set(chosen) <= useful
    assert bool(chosen) == bool(useful)
    rng.shuffle(found)
    assert choose(*found) == chosen


def test_who_is_slow_by_what_the_others_give_is_left_out() -> None:
    quick = [
        candidate(f"quick{n}", rate_bytes_s=100.0 + n, child_count=2, depth=2) for n in range(6)
    ]
    slow = candidate("slow", rate_bytes_s=10.0)
    assert b"slow" not in choose(*quick, slow, max_parents=7)
    assert b"slow" in choose(*quick, candidate("slow"), max_parents=7), "unmeasured is not slow"


def test_a_slow_one_that_alone_has_everything_is_not_left_out() -> None:
    quick = [candidate(f"quick{n}", rate_bytes_s=100.0 + n, coverage=0.5) for n in range(6)]
    assert b"slow" in choose(*quick, candidate("slow", rate_bytes_s=10.0), max_parents=7)
