"""Linearizability tests on random histories from `tests.dht.records.model`."""

import dataclasses

import pytest

from gossipcache.dht.records import proposer, reconfiguration
from gossipcache.dht.records.acceptor import Acceptor, get_replicas
from gossipcache.dht.records.proposer import Proposer
from gossipcache.dht.records.reconfiguration import Reconfigurer, SchedulerView
from gossipcache.model.ids import TaskId
from tests.dht.records.model import simulate

SCENARIOS = [
    ("one", False, False),
    ("any", False, False),
    ("any", True, False),
    ("one", False, True),
]


def find_violations(
    seeds: range, faults: str, *, forget: bool = False, deletes: bool = False
) -> list[str]:
    """Simulate each seed and return the linearizability violations."""
    results = [(seed, simulate(seed, faults, forget=forget, deletes=deletes)) for seed in seeds]
    assert sum(result.response_rate for _, result in results) > len(seeds) / 2
    return [f"seed {seed}: {result.failure}" for seed, result in results if result.failure]


@pytest.mark.slow
@pytest.mark.parametrize(("faults", "forget", "deletes"), SCENARIOS)
def test_histories_are_linearizable(faults: str, forget: bool, deletes: bool) -> None:
    assert find_violations(range(50), faults, forget=forget, deletes=deletes) == []


@pytest.mark.soak
@pytest.mark.parametrize(("faults", "forget", "deletes"), SCENARIOS)
def test_histories_are_linearizable_with_many_seeds(
    faults: str, forget: bool, deletes: bool
) -> None:
    assert find_violations(range(1000, 2000), faults, forget=forget, deletes=deletes) == []


@pytest.mark.slow
def test_checker_detects_skipped_state_transfer(monkeypatch: pytest.MonkeyPatch) -> None:
    def can_vote_on(self: Acceptor, key: TaskId) -> bool:
        return self.me in get_replicas(self.ring.members, key)

    monkeypatch.setattr(Acceptor, "can_vote_on", can_vote_on)
    assert find_violations(range(30), "one")


@pytest.mark.slow
def test_checker_detects_quorum_of_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposer, "quorum_size", lambda _group: 1)
    assert find_violations(range(5), "one")


@pytest.mark.slow
def test_checker_detects_transfer_without_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconfiguration, "has_quorums", lambda _ring, _available: True)
    assert find_violations(range(50), "any")


@pytest.mark.slow
def test_checker_detects_epoch_without_forget(monkeypatch: pytest.MonkeyPatch) -> None:
    initialize = Reconfigurer.__init__

    def forget_everyone(self: Reconfigurer, proposer: Proposer, view: SchedulerView) -> None:
        initialize(self, proposer, dataclasses.replace(view, is_forgotten=lambda _node: True))

    monkeypatch.setattr(Reconfigurer, "__init__", forget_everyone)
    assert any("epoch changed" in failure for failure in find_violations(range(20), "any"))
