"""Options and argument parsing shared by the commands."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from gossipcache.errors import UsageError
from sim.runner.discovery import find_scenario, load_scenarios
from sim.runner.recording import DEFAULT_FAILURES_DIR
from sim.runner.swarm import RunSpec

MAX_NODES = 10_000

nodes_option = click.option(
    "--nodes", type=click.IntRange(3, MAX_NODES), help="Cluster size. Defaults to the scenario's."
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
scenarios_option = click.option(
    "--scenario", "names", multiple=True, help="Scenario to run (repeatable). Default: all."
)
jobs_option = click.option(
    "--jobs",
    type=click.IntRange(1),
    default=2,
    show_default=True,
    help="Number of worker processes.",
)
failures_option = click.option(
    "--failures",
    type=click.Path(file_okay=False, path_type=Path),
    default=DEFAULT_FAILURES_DIR,
    show_default=True,
    help="Directory in which to save failing runs.",
)


def seeds_option[Command: Callable[..., Any]](default: str) -> Callable[[Command], Command]:
    """Return a `--seeds A..B` option with the given default."""
    return click.option(
        "--seeds", default=default, show_default=True, help="A seed or an inclusive range A..B."
    )


@contextmanager
def exit_on_usage_error() -> Iterator[None]:
    """Print a `UsageError` with its hint and exit with status 2."""
    try:
        yield
    except UsageError as error:
        click.echo(f"error: {error.message}\nhint: {error.hint}", err=True)
        sys.exit(2)


def plan_runs(names: tuple[str, ...], seeds: str, nodes: int | None) -> list[RunSpec]:
    """Return one run per scenario and seed. If `names` is empty, use all scenarios."""
    with exit_on_usage_error():
        chosen = [find_scenario(name).name for name in names] or list(load_scenarios())
        return [RunSpec(name, seed, nodes) for name in chosen for seed in parse_seed_range(seeds)]


def parse_seed_range(text: str) -> range:
    """Parse `A..B` (inclusive) or a single seed. Raises `UsageError`."""
    first, separator, last = text.partition("..")
    try:
        return range(int(first), int(last if separator else first) + 1)
    except ValueError:
        raise UsageError(f"invalid seed range: {text!r}", "use '--seeds 1..10'") from None
