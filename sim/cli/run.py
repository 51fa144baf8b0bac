"""The `list`, `run` and `replay` commands."""

import json
import logging
import sys
from pathlib import Path
from typing import TextIO

import click

from sim.cli.options import exit_on_usage_error, failures_option, json_option, nodes_option
from sim.cli.output import print_report, save_failure
from sim.harness.registry import Scenario, run_scenario
from sim.runner.discovery import find_scenario, load_scenarios
from sim.runner.recording import read_recording
from sim.runner.recording import replay as replay_recording


@click.command("list")
@click.argument("words", nargs=-1, metavar="[WORD]...")
@json_option
def list_scenarios(words: tuple[str, ...], as_json: bool) -> None:
    """List scenarios by topic.

    If any WORD is given, list only the scenarios whose name, summary or topic contains every word.
    """
    matching = [
        scenario for scenario in load_scenarios().values() if _matches_search_words(scenario, words)
    ]
    if as_json:
        listed = [
            {"name": e.name, "nodes": e.nodes, "summary": e.summary, "theme": e.topic}
            for e in matching
        ]
        click.echo(json.dumps({"scenarios": listed}))
        return
    by_topic: dict[str, list[Scenario]] = {}
    for scenario in matching:
        by_topic.setdefault(scenario.topic, []).append(scenario)
    for topic, group in sorted(by_topic.items()):
        click.secho(topic, bold=True)
        width = max(len(scenario.name) for scenario in group)
        for scenario in group:
            click.echo(f"  {scenario.name:{width}} {scenario.nodes:4} nodes  {scenario.summary}")
        click.echo()
    if matching:
        click.echo("Run one: python -m sim run --scenario NAME --seed N", err=True)
    else:
        click.echo(f"no scenarios match {' '.join(words)!r}", err=True)


def _matches_search_words(scenario: Scenario, words: tuple[str, ...]) -> bool:
    text = f"{scenario.name} {scenario.summary} {scenario.topic}".lower()
    return all(word.lower() in text for word in words)


@click.command()
@click.option("--scenario", "name", required=True, help="Scenario to run (see 'list').")
@click.option("--seed", default=1, show_default=True, help="Random seed.")
@nodes_option
@json_option
@failures_option
@click.option("--trace", type=click.File("w"), help="Write a JSON Lines event trace to this file.")
@click.option("--verbose", is_flag=True, help="Print node logs to stderr.")
def run(
    name: str,
    seed: int,
    nodes: int | None,
    as_json: bool,
    failures: Path,
    trace: TextIO | None,
    verbose: bool,
) -> None:
    """Run one scenario.

    Exits with status 1 if an invariant is violated.
    """
    logging.basicConfig(level=logging.INFO if verbose else logging.CRITICAL)
    with exit_on_usage_error():
        report = run_scenario(find_scenario(name), seed, nodes, trace)
    save_failure(report, failures)
    print_report(report, as_json)
    sys.exit(1 if report.violations else 0)


@click.command()
@click.argument("file", type=click.Path(path_type=Path))
@json_option
def replay(file: Path, as_json: bool) -> None:
    """Replay the run recorded in FILE.

    Exits with status 1 if an invariant is violated.
    """
    logging.basicConfig(level=logging.CRITICAL)
    with exit_on_usage_error():
        recording = read_recording(file)
        report = replay_recording(recording)
    print_report(report, as_json)
    if recording.digest:
        same = report.digest == recording.digest
        click.echo(f"digest {'matches' if same else 'differs from'} the recording", err=True)
    sys.exit(1 if report.violations else 0)
