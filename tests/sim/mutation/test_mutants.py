"""Tests that mutants apply to the current source and that scenarios detect them."""

from importlib import import_module

import pytest

from sim.mutation.campaign import run_mutants, run_unmutated_controls
from sim.mutation.mutant import Mutant, MutantError, install_mutant
from sim.mutation.registry import MUTANTS
from sim.runner.discovery import load_scenarios

SAMPLE_MUTANTS = ("piece-not-verified", "conflict-not-seen")


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS.values(), ids=list(MUTANTS))
def test_mutant_applies_to_current_source(mutant: Mutant) -> None:
    source = mutant.path.read_text()
    patched = mutant.apply(source)
    assert patched != source
    compile(patched, str(mutant.path), "exec")
    assert set(mutant.scenarios) <= set(load_scenarios())


def test_mutants_are_distinct() -> None:
    assert len({(mutant.module, mutant.old) for mutant in MUTANTS.values()}) == len(MUTANTS)


@pytest.mark.soak
def test_mutants_are_detected_and_control_runs_pass() -> None:
    results = list(run_mutants([MUTANTS[name] for name in SAMPLE_MUTANTS], range(1, 2), jobs=1))
    assert [result.mutant.name for result in results if result.detecting_run is not None] == list(
        SAMPLE_MUTANTS
    )
    assert all(result.seed_count == 1 for result in results)
    assert [outcome.violation for outcome in run_unmutated_controls(results, jobs=1)] == [
        None
    ] * len(SAMPLE_MUTANTS)


@pytest.mark.soak
def test_run_mutants_shrinks_failing_run() -> None:
    (result,) = run_mutants([MUTANTS["replace-without-second-copy"]], [1], jobs=1, shrink_s=2.0)
    assert result.detecting_run is not None
    stats = result.detecting_run.shrinkage
    assert stats is not None
    assert 0 < stats.after <= stats.before
    assert stats.runs > 1


def test_install_mutant_fails_when_module_is_imported() -> None:
    mutant = MUTANTS["piece-not-verified"]
    import_module(mutant.module)
    with pytest.raises(MutantError, match="already imported"):
        install_mutant(mutant)


def test_apply_fails_unless_text_matches_exactly_once() -> None:
    mutant = MUTANTS["piece-not-verified"]
    for source in ("", 2 * mutant.old):
        with pytest.raises(MutantError):
            mutant.apply(source)
