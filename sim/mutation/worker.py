"""Run scenarios in a subprocess, with or without a mutant.

The subprocess, `python -m sim.mutation.worker`, reads its job as JSON from stdin and writes one
line of JSON per run.
"""

import json
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

import msgspec

from sim.mutation.mutant import MutantError, install_mutant
from sim.mutation.registry import MUTANTS

CPU_LIMIT_S = 300.0
"""The CPU time limit per mutant, because a mutant may cause an infinite loop."""
RunSpec = tuple[str, int]
"""A scenario name and a seed."""


@dataclass(frozen=True, slots=True)
class ShrinkStats:
    """The result of shrinking a failing run's fault schedule."""

    before: int
    """The number of faults injected before the violation in the original run."""
    after: int
    runs: int
    cpu_s: float


@dataclass(frozen=True, slots=True)
class RunOutcome:
    """The result of one run."""

    scenario: str
    seed: int
    violation: str | None
    """The first violation reported, without its timestamp."""
    cpu_s: float
    shrinkage: ShrinkStats | None = None


def run_with_mutant(
    mutant: str, runs: Sequence[RunSpec], shrink_s: float = 0.0
) -> list[RunOutcome]:
    """Execute `runs` with `mutant` in a subprocess, stopping at the first violation.

    The failing run is then shrunk for up to `shrink_s` seconds of CPU time.
    """
    limit_s = CPU_LIMIT_S + shrink_s
    return _run_worker({"mutant": mutant, "runs": runs, "limit_s": limit_s, "shrink_s": shrink_s})


def run_without_mutant(runs: Sequence[RunSpec]) -> list[RunOutcome]:
    """Execute all of `runs` in a subprocess, on unmodified code."""
    return _run_worker(
        {"mutant": None, "runs": runs, "limit_s": len(runs) * CPU_LIMIT_S, "shrink_s": 0}
    )


def _run_worker(job: dict[str, Any]) -> list[RunOutcome]:
    command = [sys.executable, "-m", "sim.mutation.worker"]
    done = subprocess.run(
        command, input=json.dumps(job), capture_output=True, text=True, check=False
    )
    if done.returncode not in (0, -signal.SIGXCPU):
        raise RuntimeError(f"the worker for mutant {job['mutant']} failed: {done.stderr[-2000:]}")
    return [msgspec.json.decode(line, type=RunOutcome) for line in done.stdout.splitlines()]


def main() -> None:
    """Run the job read from stdin. This is the entry point of the subprocess."""
    job: dict[str, Any] = json.load(sys.stdin)
    _, hard_limit = resource.getrlimit(resource.RLIMIT_CPU)
    resource.setrlimit(resource.RLIMIT_CPU, (int(job["limit_s"]), hard_limit))
    if job["mutant"] is not None:
        install_mutant(MUTANTS[job["mutant"]])
    for scenario, seed in job["runs"]:
        outcome = _run_scenario(scenario, seed, job["shrink_s"])
        print(json.dumps(asdict(outcome)), flush=True)
        if outcome.violation is not None and job["mutant"]:
            return


def _run_scenario(scenario: str, seed: int, shrink_s: float) -> RunOutcome:
    from sim.cluster.error_log import error_message
    from sim.harness.registry import StopCondition, run_scenario
    from sim.runner.discovery import find_scenario  # Imported late, after the mutant is installed.

    started = time.process_time()
    try:
        violations = run_scenario(
            find_scenario(scenario), seed, stop=StopCondition(on_violation=lambda _: True)
        ).violations
    except MutantError:
        raise  # A mutant that does not apply has not been detected.
    except Exception as error:
        violations = [f"{type(error).__name__}: {error_message(error)}"]
    violation = violations[0].split(" s: ", 1)[-1] if violations else None
    cpu_s = round(time.process_time() - started, 3)
    shrinkage = _shrink_failure(scenario, seed, shrink_s) if violation and shrink_s else None
    return RunOutcome(scenario, seed, violation, cpu_s, shrinkage)


def _shrink_failure(scenario: str, seed: int, seconds: float) -> ShrinkStats | None:
    from sim.runner.discovery import find_scenario
    from sim.runner.recording import Recording
    from sim.runner.shrinking.search import ShrinkBudget, shrink_recording

    recording = Recording(scenario=scenario, seed=seed, nodes=find_scenario(scenario).nodes)
    # Use CPU time, so that the budget does not depend on system load.
    found = shrink_recording(recording, ShrinkBudget(seconds), clock=time.process_time)
    if found is None:
        return None
    return ShrinkStats(found.before, found.after, found.runs, found.seconds)


if __name__ == "__main__":
    main()
