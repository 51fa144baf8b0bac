"""Run the candidate cases proposed by the shrinker."""

import time
from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from sim.faults import AnyFault, fault_kind
from sim.harness.registry import RunReport, StopCondition, run_scenario
from sim.runner.discovery import find_scenario
from sim.runner.recording import Recording
from sim.runner.shrinking.shrinker import ShrinkCase, Shrinker
from sim.runner.shrinking.signature import violation_signature

_TIME_LIMIT_FACTOR = 1.5
_TIME_LIMIT_SLACK_S = 10.0
"""A case may run `_TIME_LIMIT_FACTOR` times as long as the last failing run, plus this margin."""


@dataclass(frozen=True, slots=True)
class ShrinkBudget:
    """Limits on a search. The result is reproducible only if the time limit is not reached."""

    seconds: float = 60.0
    runs: int = 10_000


@dataclass(frozen=True, slots=True)
class ShrinkResult:
    """The outcome of a search."""

    recording: Recording
    invariant: str
    """Signature of the violation that was preserved."""
    before: int
    """Number of faults injected before the violation in the original run."""
    after: int
    runs: int
    seconds: float
    is_finished: bool
    """True if the search ran out of candidates rather than out of budget."""


class CaseRunner:
    """A runner that tests whether a case still violates the original invariant."""

    def __init__(self, recording: Recording, any_of: int = 1) -> None:
        self.seed = recording.seed
        """Seed of the most recent failing run."""
        self.runs = 0
        self.invariant = ""
        """Signature of the target violation, set by `reproduce`."""
        self._scenario = find_scenario(recording.scenario)
        self._seeds = range(recording.seed, recording.seed + any_of)
        self._recording = recording
        self._stop = StopCondition(lambda violation: True)

    def reproduce_failure(self) -> ShrinkCase | None:
        """Replay the recording up to its first violation, which becomes the target.

        Returns a case with the faults injected up to that point, or None if the run passes.
        """
        recording = self._recording
        self.runs += 1
        report = run_scenario(
            self._scenario, recording.seed, recording.nodes, plan=recording.faults, stop=self._stop
        )
        if not report.violations:
            return None
        self.invariant = invariant = violation_signature(report.violations[0])
        self._stop = StopCondition(lambda violation: violation_signature(violation) == invariant)
        self._set_time_limit(report.virtual_s)
        faults = msgspec.convert(report.schedule, list[AnyFault | None])
        return ShrinkCase(recording.nodes, tuple(faults))

    def run_case(self, case: ShrinkCase) -> int | None:
        """Return the number of faults injected before the violation, or None if all seeds pass."""
        for seed in sorted(self._seeds, key=lambda seed: seed != self.seed):
            report = self._run(case, seed)
            if report is not None and any(
                self._stop.on_violation(violation) for violation in report.violations
            ):
                self.seed = seed
                self._set_time_limit(report.virtual_s)
                return len(report.schedule)
        return None

    def record_case(self, case: ShrinkCase) -> Recording:
        """Run a failing case to completion and return its recording."""
        self.runs += 1
        report = run_scenario(self._scenario, self.seed, case.nodes, plan=case.faults)
        return Recording(
            scenario=self._scenario.name,
            seed=self.seed,
            nodes=case.nodes,
            digest=report.digest,
            violations=report.violations,
            faults=list(case.faults),
        )

    def _run(self, case: ShrinkCase, seed: int) -> RunReport | None:
        self.runs += 1
        try:
            return run_scenario(self._scenario, seed, case.nodes, plan=case.faults, stop=self._stop)
        except Exception:
            # The case is invalid, for example because the scenario needs a removed node.
            return None

    def _set_time_limit(self, virtual_s: float) -> None:
        """Abort runs that take much longer than the last failure, unless that was a timeout."""
        if not self.invariant.startswith("time limit"):
            self._stop = StopCondition(
                self._stop.on_violation, virtual_s * _TIME_LIMIT_FACTOR + _TIME_LIMIT_SLACK_S
            )


def shrink_recording(
    recording: Recording,
    budget: ShrinkBudget,
    any_of: int = 1,
    on_progress: Callable[[str], None] = lambda line: None,
    clock: Callable[[], float] = time.monotonic,
) -> ShrinkResult | None:
    """Search for the smallest run that reproduces the recording's first violation.

    Returns None if the recording does not fail. `on_progress` receives status lines, and `clock`
    measures the time budget.
    """
    started = clock()
    runner = CaseRunner(recording, any_of)
    case = runner.reproduce_failure()
    if case is None:
        return None
    on_progress(f"violated: {runner.invariant}")
    search = Shrinker(case)
    before = len(search.best.fault_indexes)
    while (proposed := search.next_case()) is not None:
        if runner.runs >= budget.runs or clock() - started >= budget.seconds:
            break
        smallest = search.best
        search.report_result(runner.run_case(proposed))
        if search.best != smallest:
            on_progress(_format_progress(search.best, runner.runs, clock() - started))
    return ShrinkResult(
        runner.record_case(search.best),
        runner.invariant,
        before,
        len(search.best.fault_indexes),
        runner.runs,
        round(clock() - started, 3),
        search.next_case() is None,
    )


def _format_progress(case: ShrinkCase, runs: int, elapsed_s: float) -> str:
    kinds = [fault_kind(fault) for fault in case.faults if fault is not None]
    return (
        f"run {runs:3}, {elapsed_s:5.1f} s: {case.nodes} nodes, {', '.join(kinds) or 'no faults'}"
    )
