"""`list`, `run` and `replay`: single runs."""

from __future__ import annotations

import json
import logging
import sys
from pathlib import Path
from typing import TextIO

import click

from sim.cli.options import failures_option, json_option, nodes_option, told
from sim.cli.output import keep, print_report
from sim.harness.registry import Scenario
from sim.harness.registry import run_scenario as run_scenario
from sim.runner.discovery import find, scenarios
from sim.runner.recording import read_recording
from sim.runner.recording import replay as replay_recording


@click.command("list")
@click.argument("words", nargs=-1, metavar="[WORD]...")
@json_option
def list_scenarios(words: tuple[str, ...], as_json: bool) -> None:
    """Lists the scenarios by theme: name, number of nodes, story. With WORDs, only those whose
    name, story or theme has all of them."""
    found = [each for each in scenarios().values() if _has(each, words)]
    if as_json:
        listed = [
            {"name": e.name, "nodes": e.nodes, "summary": e.summary, "theme": e.topic}
            for e in found
        ]
        click.echo(json.dumps({"scenarios": listed}))
        return
    by_theme: dict[str, list[Scenario]] = {}
    for each in found:
        by_theme.setdefault(each.topic, []).append(each)
    for theme, those in sorted(by_theme.items()):
        click.secho(theme, bold=True)
        width = max(len(each.name) for each in those)
        for each in those:
            click.echo(f"  {each.name:{width}} {each.nodes:4} nodes  {each.summary}")
        click.echo()
    if found:
        click.echo("Run one: python -m sim run --scenario NAME --seed N", err=True)
    else:
        click.echo(f"no scenario has {' and '.join(words)}; try another word", err=True)


def _has(each: Scenario, words: tuple[str, ...]) -> bool:
    text = f"{each.name} {each.summary} {each.topic}".lower()
    return all(word.lower() in text for word in words)


@click.command()
@click.option("--scenario", "name", required=True, help="Which; see `list`.")
@click.option("--seed", default=1, show_default=True, help="What all chance is drawn from.")
@nodes_option
@json_option
@failures_option
@click.option("--trace", type=click.File("w"), help="Write every event here, a JSON line each.")
@click.option("--verbose", is_flag=True, help="Let the nodes log to stderr.")
def run(
    name: str,
    seed: int,
    nodes: int | None,
    as_json: bool,
    failures: Path,
    trace: TextIO | None,
    verbose: bool,
) -> None:
    """Runs one scenario; exit 1 if an invariant was violated."""
    logging.basicConfig(level=logging.INFO if verbose else logging.CRITICAL)
    with told():
        report = run_scenario(find(name), seed, nodes, trace)
    keep(report, failures)
    print_report(report, as_json)
    sys.exit(1 if report.violations else 0)


@click.command()
@click.argument("file", type=click.Path(path_type=Path))
@json_option
def replay(file: Path, as_json: bool) -> None:
    """Plays a recorded run again, on the faults in its FILE; exit 1 on a violation."""
    logging.basicConfig(level=logging.CRITICAL)
    with told():
        recording = read_recording(file)
        report = replay_recording(recording)
    print_report(report, as_json)
    if recording.digest:
        same = report.digest == recording.digest
        click.echo("the recorded run" if same else "another run than the recorded one", err=True)
    sys.exit(1 if report.violations else 0)
