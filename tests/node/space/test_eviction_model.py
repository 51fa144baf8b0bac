"""Tests that no interleaving of evictions and drains loses a copy, and that each rule is needed."""

import pytest

from tests.node.space.eviction_model import EvictionModel, Mutant, Outcome


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "copies"),
    [("EEE", 1), ("EEE", 2), ("EEEE", 2), ("DEE", 2), ("DDEe", 2), ("DDds", 2), ("DDDs", 2)],
)
def test_every_interleaving_is_safe_and_can_finish(setup: str, copies: int) -> None:
    outcome = EvictionModel(copies).explore(setup)
    assert (outcome.unsafe_count, outcome.stuck_count) == (0, 0)


def test_last_drain_fails_when_no_machine_stays() -> None:
    assert EvictionModel(2).explore("DDD") == Outcome(827, unsafe_count=0, stuck_count=827)


@pytest.mark.parametrize(
    ("setup", "copies", "mutant", "outcome"),
    [
        ("EEE", 1, "mark after asking", Outcome(216, unsafe_count=1, stuck_count=0)),
        ("EEE", 2, "reuse responses", Outcome(729, unsafe_count=25, stuck_count=0)),
        ("DDDs", 2, "count draining machines", Outcome(610, unsafe_count=0, stuck_count=610)),
    ],
)
def test_model_finds_fault_when_rule_is_broken(
    setup: str, copies: int, mutant: Mutant, outcome: Outcome
) -> None:
    assert EvictionModel(copies, mutant).explore(setup) == outcome
