"""Tests for running many seeds in parallel."""

import json
import os
import subprocess
import sys
from pathlib import Path

from sim.cli.swarm import ProgressLine
from sim.harness.registry import RunReport, run_scenario
from sim.runner.discovery import find_scenario
from sim.runner.swarm import ScenarioSummary


def test_swarm_digest_matches_standalone_run(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "sim", "swarm", "--seeds", "1..2", "--json", "--jobs", "1"]
    command += ["--scenario", "owner-death", "--failures", str(tmp_path)]
    result = subprocess.run(
        command, env={**os.environ, "PYTHONHASHSEED": "7"}, capture_output=True, text=True
    )
    assert result.returncode == 0
    found = json.loads(result.stdout.splitlines()[-1])
    assert (found["runs"], found["failed"]) == (2, 0)
    (_, _, first), (name, seed, second) = found["digests"]
    assert (name, seed) == ("owner-death", 2)
    assert first != second
    assert second == run_scenario(find_scenario("owner-death"), seed=2).digest
    assert list(tmp_path.iterdir()) == []


def test_progress_shows_failures_and_remaining_time() -> None:
    progress = ProgressLine(40)
    for number in range(10):
        progress.record_run(is_failed=number == 3)
    assert progress.format_status(elapsed_s=60.0) == "10/40 runs, 1 failed, about 3 min left"


def test_summary_lists_failed_and_vacuous_seeds() -> None:
    summary = ScenarioSummary("x")
    summary.add_report(RunReport("x", 1, 3, violations=["wrong"], metrics={"s": 1.0}))
    summary.add_report(RunReport("x", 2, 3, vacuous=True, metrics={"s": 3.0}))
    assert (summary.runs, summary.failed, summary.vacuous) == (2, [1], [2])
    assert summary.summarize_metrics() == {"s": {"median": 2.0, "max": 3.0}}
