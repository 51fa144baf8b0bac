"""Run each mutant against its scenarios until one reports a violation.

The same runs are then repeated on unmodified code, so that a scenario that always fails does not
count as detecting a mutant.
"""

from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from sim.mutation.mutant import Mutant
from sim.mutation.worker import RunOutcome, RunSpec, run_with_mutant, run_without_mutant


@dataclass(frozen=True, slots=True)
class MutantResult:
    """The outcomes of all runs with one mutant."""

    mutant: Mutant
    outcomes: tuple[RunOutcome, ...]

    @property
    def detecting_run(self) -> RunOutcome | None:
        """The run that detected the mutant, if any."""
        last = self.outcomes[-1] if self.outcomes else None
        return last if last is not None and last.violation is not None else None

    @property
    def seed_count(self) -> int:
        """The number of seeds tried."""
        return len({outcome.seed for outcome in self.outcomes})

    @property
    def cpu_s(self) -> float:
        """The total CPU time of the runs."""
        return round(sum(outcome.cpu_s for outcome in self.outcomes), 1)


def run_mutants(
    mutants: Iterable[Mutant],
    seeds: Sequence[int],
    jobs: int,
    *,
    scenarios: Sequence[str] = (),
    shrink_s: float = 0.0,
) -> Iterator[MutantResult]:
    """Test `jobs` mutants at a time and yield the results in input order.

    If given, `scenarios` replaces each mutant's own list. Each failing run is shrunk for up to
    `shrink_s` seconds of CPU time.
    """

    def run_mutant(mutant: Mutant) -> MutantResult:
        names = scenarios or mutant.scenarios
        runs = [(scenario, seed) for seed in seeds for scenario in names]
        return MutantResult(mutant, tuple(run_with_mutant(mutant.name, runs, shrink_s)))

    with ThreadPoolExecutor(jobs) as pool:
        yield from pool.map(run_mutant, mutants)


def run_unmutated_controls(results: Iterable[MutantResult], jobs: int) -> list[RunOutcome]:
    """Repeat the runs in `results` on unmodified code."""
    runs: set[RunSpec] = {(run.scenario, run.seed) for result in results for run in result.outcomes}
    ordered = sorted(runs)
    parts = [part for start in range(jobs) if (part := ordered[start::jobs])]
    with ThreadPoolExecutor(jobs) as pool:
        return [outcome for outcomes in pool.map(run_without_mutant, parts) for outcome in outcomes]
