"""Run many simulations in worker processes and summarize the results."""

import logging
import multiprocessing
import statistics
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from sim.harness.registry import RunReport, run_scenario
from sim.runner.discovery import find_scenario

RUNS_PER_PROCESS = 50
"""Workers are recycled after this many runs, because each run leaves garbage behind."""


@dataclass(frozen=True, slots=True)
class RunSpec:
    """The parameters of one run."""

    scenario: str
    seed: int
    nodes: int | None = None


@dataclass(slots=True)
class ScenarioSummary:
    """Aggregated results for one scenario."""

    scenario: str
    runs: int = 0
    failed: list[int] = field(default_factory=list)
    """Seeds that violated an invariant."""
    vacuous: list[int] = field(default_factory=list)
    """Seeds for which some fault never took effect."""
    virtual_s: float = 0.0
    wall_s: float = 0.0
    metrics: dict[str, list[float]] = field(default_factory=dict)
    """The values of each metric, one per run."""

    def add_report(self, report: RunReport) -> None:
        self.runs += 1
        if report.violations:
            self.failed.append(report.seed)
        if report.vacuous:
            self.vacuous.append(report.seed)
        self.virtual_s += report.virtual_s
        self.wall_s += report.wall_s
        for name, value in report.metrics.items():
            self.metrics.setdefault(name, []).append(value)

    def summarize_metrics(self) -> dict[str, dict[str, float]]:
        """Return the median and maximum of each metric."""
        return {
            name: {"median": statistics.median(values), "max": max(values)}
            for name, values in sorted(self.metrics.items())
        }


def run_in_parallel(runs: Iterable[RunSpec], jobs: int) -> Iterator[RunReport]:
    """Execute `runs` in `jobs` processes and yield their reports in order."""
    # Spawn rather than fork, so that workers start in the same state as `python -m sim run`.
    context = multiprocessing.get_context("spawn")
    with context.Pool(
        jobs, initializer=_silence_logging, maxtasksperchild=RUNS_PER_PROCESS
    ) as pool:
        yield from pool.imap(_execute_run, runs)


def _silence_logging() -> None:
    logging.basicConfig(level=logging.CRITICAL)


def _execute_run(spec: RunSpec) -> RunReport:
    return run_scenario(find_scenario(spec.scenario), spec.seed, spec.nodes)
