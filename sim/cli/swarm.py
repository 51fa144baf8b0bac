"""The `swarm` command."""

import json
import sys
import time
from dataclasses import asdict
from pathlib import Path

import click

from gossipcache.model.units import format_age
from sim.cli.options import (
    failures_option,
    jobs_option,
    json_option,
    nodes_option,
    plan_runs,
    scenarios_option,
    seeds_option,
)
from sim.cli.output import save_failure
from sim.runner.swarm import ScenarioSummary, run_in_parallel

PROGRESS_INTERVAL_S = 10.0
"""Interval between progress lines when stderr is not a terminal."""


@click.command()
@seeds_option("1..10")
@scenarios_option
@nodes_option
@jobs_option
@json_option
@failures_option
def swarm(
    seeds: str,
    names: tuple[str, ...],
    nodes: int | None,
    jobs: int,
    as_json: bool,
    failures: Path,
) -> None:
    """Run many scenarios and seeds in parallel.

    Exits with status 1 if any run violates an invariant.
    """
    runs = plan_runs(names, seeds, nodes)
    summaries: dict[str, ScenarioSummary] = {}
    digests = []
    progress = ProgressLine(len(runs))
    progress.show()
    for report in run_in_parallel(runs, jobs):
        progress.record_run(is_failed=bool(report.violations))
        summary = summaries.setdefault(report.scenario, ScenarioSummary(report.scenario))
        summary.add_report(report)
        digests.append([report.scenario, report.seed, report.digest])
        if summary.runs == len(runs) // len({item.scenario for item in runs}) and not as_json:
            _print_summary(summary)
        for violation in report.violations:
            click.echo(f"{report.scenario} seed {report.seed}: {violation}", err=True)
        save_failure(report, failures)
        progress.show()
    progress.clear()
    failed = sum(len(item.failed) for item in summaries.values())
    if as_json:
        results = [
            {**asdict(item), "metrics": item.summarize_metrics()} for item in summaries.values()
        ]
        click.echo(
            json.dumps(
                {"runs": len(runs), "failed": failed, "scenarios": results, "digests": digests}
            )
        )
    else:
        click.echo(f"{len(runs)} runs, {failed} failed")
    sys.exit(1 if failed else 0)


class ProgressLine:
    """A progress line on stderr, updated in place on a terminal and repeated otherwise."""

    def __init__(self, total: int) -> None:
        self._total = total
        self._done = self._failed = 0
        self._started_at = self._shown_at = time.monotonic()
        self._is_terminal = sys.stderr.isatty()

    def record_run(self, *, is_failed: bool) -> None:
        """Count a finished run, and clear the line so that other output can be printed."""
        self._done += 1
        self._failed += is_failed
        self.clear()

    def show(self) -> None:
        now = time.monotonic()
        if self._is_terminal:
            click.echo(self.format_status(now - self._started_at), err=True, nl=False)
        elif now >= self._shown_at + PROGRESS_INTERVAL_S:
            self._shown_at = now
            click.echo(self.format_status(now - self._started_at), err=True)

    def clear(self) -> None:
        if self._is_terminal:
            click.echo("\r\x1b[K", err=True, nl=False)

    def format_status(self, elapsed_s: float) -> str:
        text = f"{self._done}/{self._total} runs, {self._failed} failed"
        if not self._done:
            return text
        left_s = elapsed_s / self._done * (self._total - self._done)
        return f"{text}, about {format_age(left_s)} left"


def _print_summary(summary: ScenarioSummary) -> None:
    verdict = f"{len(summary.failed)} FAILED" if summary.failed else "passed"
    click.echo(
        f"{summary.scenario:27} {summary.runs:4} runs  {verdict:10} "
        f"{len(summary.vacuous):3} vacuous  "
        f"{summary.virtual_s:8.0f} s virtual in {summary.wall_s:6.1f} s"
    )
