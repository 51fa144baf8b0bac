"""Linearizability tests on random histories from `tests.dht.records.model`."""

from __future__ import annotations

import pytest

from gossipcache.dht.records import proposer
from gossipcache.dht.records.acceptor import Acceptor, get_replicas
from tests.dht.records.model import simulate

SCENARIOS = [
    ("one", False, False),
    ("any", False, False),
    ("any", True, False),
    ("one", False, True),
]


def find_violations(
    seeds: range, faults: str, *, alone: bool = False, deletes: bool = False
) -> list[str]:
    """Simulate each seed and return the linearizability violations."""
    results = [(seed, simulate(seed, faults, alone=alone, deletes=deletes)) for seed in seeds]
    assert sum(result.response_rate for _, result in results) > len(seeds) / 2
    return [f"seed {seed}: {result.failure}" for seed, result in results if result.failure]


@pytest.mark.parametrize(("faults", "alone", "deletes"), SCENARIOS)
def test_histories_are_linearizable(faults: str, alone: bool, deletes: bool) -> None:
    assert find_violations(range(50), faults, alone=alone, deletes=deletes) == []


@pytest.mark.soak
@pytest.mark.parametrize(("faults", "alone", "deletes"), SCENARIOS)
def test_histories_are_linearizable_with_many_seeds(
    faults: str, alone: bool, deletes: bool
) -> None:
    assert find_violations(range(1000, 4000), faults, alone=alone, deletes=deletes) == []


def test_checker_detects_skipped_state_transfer(monkeypatch: pytest.MonkeyPatch) -> None:
    def can_vote_on(self: Acceptor, key: bytes) -> bool:
        return self.me in get_replicas(self.ring.members, key)

    monkeypatch.setattr(Acceptor, "can_vote_on", can_vote_on)
    assert find_violations(range(30), "one")


def test_checker_detects_quorum_of_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposer, "quorum_size", lambda _group: 1)
    assert find_violations(range(5), "one")
