"""Tests that mutants apply to the current source and that scenarios detect them."""

from __future__ import annotations

from importlib import import_module

import pytest

from sim.mutation.campaign import run_controls, run_mutants
from sim.mutation.mutant import Mutant, MutantError, install_mutant
from sim.mutation.registry import MUTANTS
from sim.runner.discovery import load_scenarios

SOME = ("piece-not-verified", "conflict-not-seen")


@pytest.mark.parametrize("mutant", MUTANTS.values(), ids=list(MUTANTS))
def test_a_mutant_fits_the_code(mutant: Mutant) -> None:
    source = mutant.path.read_text()
    patched = mutant.apply(source)
    assert patched != source
    compile(patched, str(mutant.path), "exec")
    assert set(mutant.scenarios) <= set(load_scenarios())


def test_there_are_many() -> None:
    assert len(MUTANTS) >= 40
    assert len({(mutant.module, mutant.old) for mutant in MUTANTS.values()}) == len(MUTANTS)


@pytest.mark.soak
def test_planted_bugs_are_found_and_only_they() -> None:
    results = list(run_mutants([MUTANTS[name] for name in SOME], range(1, 2), jobs=1))
    assert [result.mutant.name for result in results if result.found is not None] == list(SOME)
    assert all(result.seeds == 1 for result in results)
    assert [outcome.violation for outcome in run_controls(results, jobs=1)] == [None] * len(SOME)


@pytest.mark.soak
def test_what_finds_a_planted_bug_is_made_smaller() -> None:
    (result,) = run_mutants([MUTANTS["conflict-not-seen"]], [1], jobs=1, shrink_s=2.0)
    assert result.found is not None
    stats = result.found.shrinkage
    assert stats is not None
    assert 0 < stats.after <= stats.before
    assert stats.runs > 1


def test_what_is_loaded_cannot_be_mutated_any_more() -> None:
    mutant = MUTANTS["piece-not-verified"]
    import_module(mutant.module)
    with pytest.raises(MutantError, match="already imported"):
        install_mutant(mutant)


def test_a_patch_that_fits_nowhere_or_twice_is_refused() -> None:
    mutant = MUTANTS["piece-not-verified"]
    for source in ("", 2 * mutant.old):
        with pytest.raises(MutantError):
            mutant.apply(source)
