"""Plays the cases of a search for a smaller failing run."""

from __future__ import annotations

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
"""A case that has not failed after this many times the virtual time that the failure took, and
as many seconds more, passes."""


@dataclass(frozen=True, slots=True)
class ShrinkBudget:
    """What a search may cost. Only a number of runs gives the same result everywhere."""

    seconds: float = 60.0
    runs: int = 10_000


@dataclass(frozen=True, slots=True)
class ShrinkResult:
    """What a search came to."""

    recording: Recording
    invariant: str
    """The kind of the violation that was kept."""
    before: int
    """Faults in the run that was given; those after the violation not counted."""
    after: int
    runs: int
    seconds: float
    is_finished: bool
    """Whether nothing smaller was left to try when the search ended."""


class CaseRunner:
    """Whether a scenario, played with other faults and nodes, breaks the same invariant."""

    def __init__(self, recording: Recording, any_of: int = 1) -> None:
        self.seed = recording.seed
        """That of the last run that failed."""
        self.runs = 0
        self.invariant = ""
        """The kind of the violation that is looked for; known once `start` has found it."""
        self._scenario = find_scenario(recording.scenario)
        self._seeds = range(recording.seed, recording.seed + any_of)
        self._recording = recording
        self._stop = StopCondition(lambda violation: True)

    def reproduce(self) -> ShrinkCase | None:
        """Plays the recorded run up to its first violation, which is the one to be kept, and
        gives what was asked for until then. None if it does not fail."""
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
        """How many faults were asked for until the invariant broke; None if it held, with each
        of the seeds."""
        for seed in sorted(self._seeds, key=lambda seed: seed != self.seed):
            report = self._run(case, seed)
            if report is not None and any(
                self._stop.on_violation(violation) for violation in report.violations
            ):
                self.seed = seed
                self._set_time_limit(report.virtual_s)
                return len(report.schedule)
        return None

    def record(self, case: ShrinkCase) -> Recording:
        """The whole run of a case that fails."""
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
            # The scenario cannot be played so: a node that it needs is gone, say.
            return None

    def _set_time_limit(self, virtual_s: float) -> None:
        """A run that takes much longer than one that failed passes; unless what is looked for
        is a run that does not end."""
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
    """The smallest run found that breaks the invariant which the recorded one breaks first;
    None if it breaks none. `tell` is told of progress; `clock` measures the budget's seconds."""
    started = clock()
    runner = CaseRunner(recording, any_of)
    case = runner.reproduce()
    if case is None:
        return None
    on_progress(f"violated: {runner.invariant}")
    search = Shrinker(case)
    before = len(search.best.fault_indexes)
    while (proposed := search.propose()) is not None:
        if runner.runs >= budget.runs or clock() - started >= budget.seconds:
            break
        smallest = search.best
        search.report_result(runner.run_case(proposed))
        if search.best != smallest:
            on_progress(_format_progress(search.best, runner.runs, clock() - started))
    return ShrinkResult(
        runner.record(search.best),
        runner.invariant,
        before,
        len(search.best.fault_indexes),
        runner.runs,
        round(clock() - started, 3),
        search.propose() is None,
    )


def _format_progress(case: ShrinkCase, runs: int, elapsed_s: float) -> str:
    kinds = [fault_kind(fault) for fault in case.faults if fault is not None]
    return f"run {runs:3}, {elapsed_s:5.1f} s: {case.nodes} nodes, {', '.join(kinds) or 'no fault'}"
