"""The invariants of replay, checked on the histories of `tests.dht.records.replay_model`."""

import pytest

from tests.dht.records.replay_model.cluster import run_history
from tests.dht.records.replay_model.history import (
    History,
    generate_history,
    parse_history,
    shrink_history,
)
from tests.dht.records.replay_model.mutants import MUTANTS, apply_mutant
from tests.dht.records.replay_model.oracle import VIOLATIONS

# Faults that the product has had.
SCENARIOS = {
    "a reader rolls back the only writer": (
        "SSP a:import b:stop a:replace c:export a:replace b:start c:replay"
    ),
    "deleted content becomes a conflict copy": (
        "SSP a:import b:export b:stop a:forget a:burst a:delete"
    ),
    "an offline import of known bytes vanishes": (
        "SSP a:import b:export b:stop a:forget a:delete a:stop b:start b:import_again"
    ),
    "rollback skips a provisional version": (
        "SSP a:import b:stop a:replace a:replace b:start a:rollback"
    ),
    "a fast clock strands a write": "SSP a:import b:stop a:fast_clock a:replace",
    "a fast clock strands a write whose conflict has ended": (
        "SSS a:fast_clock a:split:a b:replace a:replace a:heal a:delete"
    ),
}

# For each mutant, a violation and a short history in which it causes that.
COUNTEREXAMPLES = {
    "no-branches": (
        "lost",
        "SSP a:import a:split:ac a:replace c:export a:drop a:replace:c a:heal a:replay",
    ),
    "no-permission-filter": ("displaced", "SSF a:import a:split:a a:replace b:delete c:import"),
    "no-merging": (
        "needless",
        "SSS b:split:c c:forget b:replace a:heal c:replace c:stop b:replace c:start b:replace",
    ),
    "no-retiring": (
        "undeleted",
        "SSP a:import a:split:a a:replace b:replace c:export a:heal a:replay b:replay"
        " b:delete_copies",
    ),
    "floor-only-if-absent": (
        "undeleted",
        "SS a:burst b:split:a b:forget a:heal b:delete a:purge b:replace",
    ),
    "previous-unchecked": (
        "undeleted",
        "SSS a:import c:export c:split:c c:replace a:delete a:heal c:replay",
    ),
    "previous-is-old-head": ("rollback", SCENARIOS["rollback skips a provisional version"]),
    "no-signing-again": ("stranded", SCENARIOS["a fast clock strands a write"]),
    "3-entries": (
        "undeleted",
        "SSP a:split:ac c:replace b:replace a:import_again a:delete a:heal b:replace a:rollback",
    ),
    "replaced-ignored": (
        "undeleted",
        "SSP a:import b:stop a:replace c:export a:replace b:start a:delete c:replay",
    ),
    "provisional-writes-unordered": ("rewound", SCENARIOS["a reader rolls back the only writer"]),
    "last-replay-wins": ("displaced", "SS a:import a:split:a a:replace b:replace"),
}


def find_violations(history: History) -> set[str]:
    return run_history(history).findings & VIOLATIONS.keys()


@pytest.mark.parametrize(
    ("seeds", "step_count"),
    [
        (range(25), 60),
        pytest.param(range(25, 150), 60, marks=pytest.mark.slow),
        pytest.param(range(150, 5000), 60, marks=pytest.mark.soak),
        pytest.param(range(150), 600, marks=pytest.mark.soak),
    ],
    ids=str,
)
def test_random_histories_keep_invariants(seeds: range, step_count: int) -> None:
    found = {seed: run_history(generate_history(seed, step_count)).findings for seed in seeds}
    assert [seed for seed in seeds if found[seed] & {*VIOLATIONS, "refused"}] == []
    # Histories without concurrent writes would prove nothing.
    assert sum("copies" in findings for findings in found.values()) > len(seeds) / 5


@pytest.mark.parametrize("title", SCENARIOS)
def test_scenario_keeps_invariants(title: str) -> None:
    for seed in range(5):
        outcome = run_history(parse_history(SCENARIOS[title], seed))
        assert not outcome.findings, "\n".join(outcome.log)


@pytest.mark.parametrize("name", MUTANTS)
def test_oracle_detects_mutant(name: str) -> None:
    violation, script = COUNTEREXAMPLES[name]
    history = parse_history(script)
    with apply_mutant(name):
        assert violation in find_violations(history)
    assert not find_violations(history)


def test_every_violation_has_mutant() -> None:
    assert {violation for violation, _ in COUNTEREXAMPLES.values()} == set(VIOLATIONS)


def test_history_is_reproduced_by_its_script() -> None:
    history = generate_history(seed=1, step_count=30)
    assert run_history(parse_history(str(history), history.seed)) == run_history(history)


def test_shrinking_keeps_only_needed_steps() -> None:
    history = parse_history("SS a:import:b b:export a:fast_clock a:replay b:stop a:replace:b")
    with apply_mutant("no-signing-again"):
        shrunk = shrink_history(history, lambda item: "stranded" in find_violations(item))
    assert str(shrunk) == "SS a:fast_clock b:stop a:replace"
