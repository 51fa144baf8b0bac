"""The `shrink` and `report` commands."""

import json
import logging
import sys
from pathlib import Path

import click
import msgspec

from sim.cli.options import exit_on_usage_error, json_option
from sim.cluster.event_log import EventLog
from sim.runner.recording import (
    format_replay_command,
    format_report_command,
    read_recording,
    replay,
    write_recording,
)
from sim.runner.report.document import render_report
from sim.runner.shrinking.search import ShrinkBudget, ShrinkResult, shrink_recording


@click.command()
@click.argument("file", type=click.Path(path_type=Path))
@click.option(
    "--seconds",
    type=click.FloatRange(0),
    default=60.0,
    show_default=True,
    help="Wall-clock time limit.",
)
@click.option(
    "--runs",
    type=click.IntRange(1),
    default=10_000,
    show_default=True,
    help="Maximum number of runs.",
)
@click.option(
    "--any-of",
    type=click.IntRange(1),
    default=1,
    show_default=True,
    metavar="K",
    help="Try each schedule with K seeds, and keep it if any of them fails.",
)
@json_option
def shrink(file: Path, seconds: float, runs: int, any_of: int, as_json: bool) -> None:
    """Minimize the failing run recorded in FILE.

    Searches for a smaller fault schedule that violates the same invariant, and writes it next to
    FILE. Exits with status 1 if the recorded run no longer fails.

    The result is reproducible unless --seconds cuts the search short.
    """
    logging.basicConfig(level=logging.CRITICAL)
    with exit_on_usage_error():
        recording = read_recording(file)
        result = shrink_recording(
            recording, ShrinkBudget(seconds, runs), any_of, lambda line: click.echo(line, err=True)
        )
    if result is None:
        click.echo(f"{file} no longer violates any invariant", err=True)
        sys.exit(1)
    path = file.with_name(f"{file.stem.removesuffix('-shrunk')}-shrunk.json")
    write_recording(result.recording, path)
    if as_json:
        click.echo(json.dumps({**_to_builtins(result), "file": str(path)}))
    else:
        _print_result(result, path)


@click.command()
@click.argument("file", type=click.Path(path_type=Path))
@click.option(
    "-o",
    "--output",
    type=click.Path(dir_okay=False, writable=True, path_type=Path),
    help="Output path. Defaults to FILE with an .html extension.",
)
def report(file: Path, output: Path | None) -> None:
    """Replay the run recorded in FILE and render it as an HTML timeline."""
    logging.basicConfig(level=logging.CRITICAL)
    with exit_on_usage_error():
        recording = read_recording(file)
        event_log = EventLog()
        run_report = replay(recording, event_log)
    path = output or file.with_suffix(".html")
    path.write_text(render_report(run_report, event_log, file))
    if not run_report.violations:
        click.echo("all invariants held", err=True)
    click.echo(f"{path}: {path.stat().st_size / 1e6:.1f} MB")


def _print_result(result: ShrinkResult, path: Path) -> None:
    for fault in result.recording.faults or []:
        if fault is not None:
            click.echo(f"  {msgspec.json.encode(fault).decode()}")
    click.echo(f"  FAILED   {result.recording.violations[0]}")
    ending = "search complete" if result.is_finished else "budget exhausted"
    click.echo(
        f"{result.before} faults → {result.after}, {result.recording.nodes} nodes, "
        f"in {result.runs} runs and {result.seconds:.1f} s; {ending}"
    )
    click.echo(f"to visualize: {format_report_command(path)}")
    click.echo(f"to replay: {format_replay_command(path)}")


def _to_builtins(result: ShrinkResult) -> dict[str, object]:
    plain: dict[str, object] = msgspec.to_builtins(result)
    return plain
