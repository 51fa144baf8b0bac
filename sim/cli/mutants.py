"""The `mutants` command."""

import json
import sys
from collections.abc import Iterator
from dataclasses import asdict, fields
from statistics import median

import click

from gossipcache.errors import UsageError
from sim.cli.options import (
    exit_on_usage_error,
    jobs_option,
    json_option,
    parse_seed_range,
    seeds_option,
)
from sim.mutation.campaign import MutantResult, run_mutants, run_unmutated_controls
from sim.mutation.mutant import Mutant
from sim.mutation.registry import MUTANTS
from sim.mutation.worker import RunOutcome, ShrinkStats
from sim.runner.discovery import find_scenario


@click.command()
@click.option("--mutant", "names", multiple=True, help="Mutant to test. Repeatable; default: all.")
@seeds_option("1..20")
@click.option(
    "--scenario",
    "scenarios",
    multiple=True,
    help="Run this scenario instead of each mutant's own. Repeatable.",
)
@click.option(
    "--shrink",
    "shrink_s",
    type=click.FloatRange(0),
    default=0.0,
    metavar="SECONDS",
    help="Spend up to this much CPU time shrinking each failing run.",
)
@jobs_option
@json_option
def mutants(
    names: tuple[str, ...],
    seeds: str,
    scenarios: tuple[str, ...],
    shrink_s: float,
    jobs: int,
    as_json: bool,
) -> None:
    """Run mutation tests against the scenarios.

    Applies each mutant in turn and tries seeds until a scenario detects it. Exits with status 1 if
    a mutant survives or an unmutated control run fails.
    """
    with exit_on_usage_error():
        chosen, wanted = _select_mutants(names), parse_seed_range(seeds)
        for name in scenarios:
            find_scenario(name)
    results: list[MutantResult] = []
    for result in run_mutants(chosen, wanted, jobs, scenarios=scenarios, shrink_s=shrink_s):
        results.append(result)
        _print_progress(result)
    control = run_unmutated_controls(results, jobs)
    broken = [run for run in control if run.violation is not None]
    for run in broken:
        click.echo(f"control failed: {run.scenario} seed {run.seed}: {run.violation}", err=True)
    found = sum(result.detecting_run is not None for result in results)
    if as_json:
        click.echo(json.dumps(_to_json(results, control)))
    else:
        click.echo("\n".join(_format_table(results)))
        click.echo(f"\n{found} of {len(results)} mutants found")
        click.echo(f"{len(control)} runs without mutants, {len(broken)} failed")
        _print_shrink_summary(results)
    sys.exit(1 if broken or found < len(results) else 0)


def _select_mutants(names: tuple[str, ...]) -> list[Mutant]:
    for name in names:
        if name not in MUTANTS:
            raise UsageError(f"unknown mutant: {name!r}", f"choose from: {', '.join(MUTANTS)}")
    return [MUTANTS[name] for name in names or MUTANTS]


def _print_progress(result: MutantResult) -> None:
    found = result.detecting_run
    where = "NOT FOUND" if found is None else f"{found.scenario}: {found.violation}"
    name = result.mutant.name
    click.echo(f"{name:38} {result.seed_count:3} seeds {result.cpu_s:6.1f} s  {where}", err=True)
    if found is not None and (stats := found.shrinkage) is not None:
        click.echo(
            f"{'':38} {stats.before} faults → {stats.after} in {stats.runs} runs, "
            f"{stats.cpu_s:.1f} s",
            err=True,
        )


def _format_table(results: list[MutantResult]) -> Iterator[str]:
    """Yield the lines of a Markdown table of the results."""
    yield "| mutant | what it breaks | found by | violation | seeds | CPU s |"
    yield "|---|---|---|---|---|---|"
    for result in results:
        scenario, violation = "**not found**", ""
        if result.detecting_run is not None and result.detecting_run.violation is not None:
            scenario, violation = (
                result.detecting_run.scenario,
                result.detecting_run.violation.replace("|", "/"),
            )
        mutant = result.mutant
        yield (
            f"| {mutant.name} | {mutant.breaks} | {scenario} | {violation} "
            f"| {result.seed_count} | {result.cpu_s} |"
        )


def _print_shrink_summary(results: list[MutantResult]) -> None:
    shrunk = [
        result.detecting_run.shrinkage
        for result in results
        if result.detecting_run and result.detecting_run.shrinkage
    ]
    if shrunk:
        before, after, runs, cpu_s = (
            median(getattr(stats, field.name) for stats in shrunk) for field in fields(ShrinkStats)
        )
        click.echo(
            f"{len(shrunk)} failures shrunk, medians: {before:g} faults → {after:g} in "
            f"{runs:g} runs and {cpu_s:.1f} s of CPU time"
        )


def _to_json(results: list[MutantResult], control: list[RunOutcome]) -> dict[str, object]:
    return {
        "mutants": [
            {
                "name": result.mutant.name,
                "breaks": result.mutant.breaks,
                "found": result.detecting_run is not None,
                "scenario": result.detecting_run and result.detecting_run.scenario,
                "violation": result.detecting_run and result.detecting_run.violation,
                "seeds": result.seed_count,
                "cpu_s": result.cpu_s,
                "shrinkage": result.detecting_run
                and result.detecting_run.shrinkage
                and asdict(result.detecting_run.shrinkage),
            }
            for result in results
        ],
        "runs_without": len(control),
        "failed_without": sum(run.violation is not None for run in control),
    }
