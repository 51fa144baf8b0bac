"""Print run reports and save failing runs."""

import json
from dataclasses import asdict
from pathlib import Path

import click

from sim.harness.registry import RunReport
from sim.runner.recording import (
    format_replay_command,
    format_report_command,
    format_shrink_command,
    save_recording,
)


def save_failure(report: RunReport, directory: Path) -> None:
    """Record a failing run, and print the commands to replay, shrink and render it."""
    if report.violations:
        path = save_recording(report, directory)
        click.echo(f"to replay: {format_replay_command(path)}", err=True)
        click.echo(f"to minimize: {format_shrink_command(path)}", err=True)
        click.echo(f"to visualize: {format_report_command(path)}", err=True)


def print_report(report: RunReport, as_json: bool) -> None:
    """Print a run report as text or as a JSON object."""
    if as_json:
        click.echo(json.dumps(asdict(report)))
        return
    click.echo(f"{report.scenario}, seed {report.seed}, {report.nodes} nodes")
    click.echo(f"  digest   {report.digest} over {report.events} events")
    click.echo(f"  time     {report.virtual_s:.3f} s virtual, {report.wall_s:.3f} s wall clock")
    for kind, count in report.faults.items():
        click.echo(f"  fault    {kind}: {count['armed']} injected, {count['bit']} took effect")
    for key, value in report.metrics.items():
        click.echo(f"  metric   {key}: {value:g}")
    for violation in report.violations:
        click.echo(f"  FAILED   {violation}")
    if report.vacuous:
        click.echo("  vacuous  at least one injected fault had no effect")
    click.echo("  invariants violated" if report.violations else "  all invariants held")
