"""Tests for the shrinking algorithm, using predicates in place of simulation runs."""

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sim.faults import AnyFault, BitRot, CrashLoop, Kill, Loss, Partition, Pause, fault_kind
from sim.runner.shrinking.candidates import simplify_fault
from sim.runner.shrinking.shrinker import ShrinkCase, Shrinker
from sim.runner.shrinking.signature import violation_signature

FailurePredicate = Callable[[ShrinkCase], bool]


def shrink(case: ShrinkCase, fails: FailurePredicate) -> tuple[ShrinkCase, int]:
    """Return the smallest failing case and the number of runs it took to find."""
    search, runs = Shrinker(case), 0
    while (proposed := search.next_case()) is not None:
        runs += 1
        search.report_result(len(proposed.faults) if fails(proposed) else None)
    return search.best, runs


def make_kill_case(count: int) -> ShrinkCase:
    """Build a case with `count` faults that each kill a different node."""
    return ShrinkCase(3, tuple(Kill(node=f"m{number}") for number in range(count)))


def killed_nodes(case: ShrinkCase) -> set[int]:
    return {int(fault.node[1:]) for fault in case.faults if isinstance(fault, Kill)}


def test_shrinker_isolates_single_fault_in_few_runs() -> None:
    best, runs = shrink(make_kill_case(12), lambda case: 5 in killed_nodes(case))
    assert best == ShrinkCase(3, (None, None, None, None, None, Kill(node="m5")))
    assert runs <= 8


def test_shrinker_tries_empty_schedule_first() -> None:
    assert shrink(make_kill_case(12), lambda case: True) == (ShrinkCase(3, ()), 1)


@given(count=st.integers(1, 12), data=st.data())
def test_shrinker_finds_exact_cause_of_monotone_failure(count: int, data: st.DataObject) -> None:
    causal = data.draw(st.sets(st.integers(0, count - 1), min_size=1))
    best, _ = shrink(make_kill_case(count), lambda case: causal <= killed_nodes(case))
    assert killed_nodes(best) == causal
    assert all(fault == Kill(node=f"m{index}") for index, fault in enumerate(best.faults) if fault)


@given(failing=st.sets(st.sets(st.integers(0, 7)).map(frozenset), max_size=40))
def test_shrinker_result_is_one_minimal(
    failing: set[frozenset[int]],
) -> None:
    first = make_kill_case(8)
    failing.add(frozenset(killed_nodes(first)))

    def fails(case: ShrinkCase) -> bool:
        return frozenset(killed_nodes(case)) in failing

    best, runs = shrink(first, fails)
    assert fails(best)
    for index in best.fault_indexes:
        assert not fails(best.keep_only(other for other in best.fault_indexes if other != index))
    assert runs <= 8**2 + 3 * 8  # The worst case for ddmin.


def test_shrinker_drops_faults_after_violation() -> None:
    search = Shrinker(make_kill_case(8))
    assert search.next_case() == ShrinkCase(3, ())
    search.report_result(None)
    proposed = search.next_case()
    assert proposed is not None
    assert killed_nodes(proposed) == {4, 5, 6, 7}
    search.report_result(6)
    assert killed_nodes(search.best) == {4, 5}


def test_shrinker_simplifies_fault_parameters() -> None:
    island = ("n0", "n1", "n2", "n3")
    faults = (
        Partition(at_s=3.217, island=island, for_s=63.2, one_way=True),
        Loss(at_s=4.5, probability=0.0731, for_s=10.0),
    )

    def fails(case: ShrinkCase) -> bool:
        match case.faults:
            case (Partition() as cut, Loss() as loss):
                return "n2" in cut.island and cut.for_s > 11 and loss.probability > 0.05
        return False

    best, _ = shrink(ShrinkCase(5, faults), fails)
    assert best == ShrinkCase(
        3,
        (
            Partition(island=("n2",), for_s=20.0),
            Loss(probability=0.07, for_s=0.05),
        ),
    )


def test_with_nodes_retargets_faults_on_removed_nodes() -> None:
    case = ShrinkCase(9, (Kill(node="n8"), None, Pause(node="n1", for_s=1.0)))
    assert case.with_cluster_size(3) == ShrinkCase(
        3, (Kill(node="n2"), None, Pause(node="n1", for_s=1.0))
    )
    assert (
        ShrinkCase(9, tuple(Kill(node=f"n{item}") for item in range(4))).with_cluster_size(3)
        is None
    )


def test_simplify_fault_halves_counts_and_durations() -> None:
    loop = CrashLoop(node="n0", times=4, up_s=1.0, down_s=2.0)
    assert list(simplify_fault(loop)) == [
        CrashLoop(node="n0", times=2, up_s=1.0, down_s=2.0),
        CrashLoop(node="n0", times=4, up_s=0.5, down_s=2.0),
        CrashLoop(node="n0", times=4, up_s=1.0, down_s=1.0),
    ]


@pytest.mark.parametrize(
    "fault",
    [
        Kill(at_s=1.234, node="n1"),
        Pause(at_s=1.0, node="n1", for_s=37.25),
        Partition(island=tuple(f"n{item}" for item in range(9)), for_s=1e6, one_way=True),
        BitRot(node="n0", path="/x", offset=123_456),
        CrashLoop(node="n0", times=40, up_s=1.5, down_s=2.5),
    ],
    ids=fault_kind,
)
def test_repeated_simplification_terminates(fault: AnyFault) -> None:
    variants = {fault}
    for _ in range(60):
        variants = {
            simplified for item in variants for simplified in list(simplify_fault(item))[:3]
        }
    assert variants == set()


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("1.250 s: n1 shows 'a' again", "70.000 s: n12 shows 'b c' again"),
        ("9.0 s: timed out after 60 s: views agree", "12.0 s: timed out after 30.5 s: views agree"),
        ("bytes came from ['n1', 'n2'], not from ['n0']", "bytes came from [], not from ['n3']"),
        (
            "3.000 s: scenario aborted: EntryNotFound: no task 'a' (asked n1 (dead), n2)",
            "4.000 s: scenario aborted: EntryNotFound: no task 'b' (asked nobody)",
        ),
        (
            "deadlock at 3.100 virtual seconds; waiting: - main:3; n0 run:4",
            "deadlock at 71.100 virtual seconds; waiting: n1 run:4",
        ),
        ("no node 0123456789abcdef", "no node 88888888deadbeef"),
    ],
)
def test_signature_ignores_times_names_and_numbers(first: str, second: str) -> None:
    assert violation_signature(first) == violation_signature(second)


def test_signature_distinguishes_invariants() -> None:
    texts = ["1.0 s: n1 shows 'a' again", "1.0 s: n1 still finds 'a'", "1.0 s: n1 failed: OSError"]
    assert len({violation_signature(text) for text in texts}) == 3
