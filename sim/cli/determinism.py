"""The `check-determinism` command."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from itertools import zip_longest
from pathlib import Path

import click

from sim.cli.options import nodes_option, plan_runs, scenarios_option, seeds_option
from sim.runner.swarm import RunSpec

_HASH_SEEDS = ("0", "4242")


@click.command("check-determinism")
@seeds_option("1..3")
@scenarios_option
@nodes_option
def check_determinism(seeds: str, names: tuple[str, ...], nodes: int | None) -> None:
    """Check that runs are reproducible.

    Runs each seed under different values of PYTHONHASHSEED. If the digests differ, prints the first
    diverging event and exits with status 1.
    """
    runs = plan_runs(names, seeds, nodes)
    with tempfile.TemporaryDirectory() as directory:
        started = [
            _spawn_swarm(names, seeds, nodes, hash_seed, directory) for hash_seed in _HASH_SEEDS
        ]
        outputs = [process.communicate()[0] for process in started]
        found = [_parse_digests(output) for output in outputs]
        differing = 0
        for planned in runs:
            digests = sorted({run[planned.scenario, planned.seed] for run in found})
            click.echo(f"{planned.scenario} seed {planned.seed}: {' != '.join(digests)}")
            if len(digests) > 1:
                differing += 1
                click.echo(_explain_divergence(planned, Path(directory)))
    sys.exit(1 if differing else 0)


def find_first_difference(left: Iterable[str], right: Iterable[str]) -> str | None:
    """Describe the first event at which two traces differ, or return None if they are equal."""
    for number, (line, opposite) in enumerate(zip_longest(left, right), start=1):
        if line != opposite:
            event = _format_event(line)
            return f"  event {number} differs:\n    {event}\n    {_format_event(opposite)}"
    return None


def _format_event(line: str | None) -> str:
    if line is None:
        return "(end of trace)"
    event = json.loads(line)
    return (
        f"{event['t']:.9f} s: {event['kind']} {event['where']}, {event['size']} bytes "
        f"(digest {event['bytes']})"
    )


def _explain_divergence(run: RunSpec, directory: Path) -> str:
    """Repeat a run with tracing under each hash seed, and describe where the traces diverge."""
    traces = [directory / f"trace-{hash_seed}" for hash_seed in _HASH_SEEDS]
    for hash_seed, trace in zip(_HASH_SEEDS, traces, strict=True):
        args = ["--scenario", run.scenario, "--seed", str(run.seed), "--trace", str(trace)]
        args += ["--failures", str(directory), *_format_nodes_option(run.nodes)]
        _spawn_simulator("run", *args, hash_seed=hash_seed).communicate()
    with traces[0].open() as left, traces[1].open() as right:
        return find_first_difference(left, right) or "  the divergence did not reproduce"


def _spawn_swarm(
    names: tuple[str, ...], seeds: str, nodes: int | None, hash_seed: str, directory: str
) -> subprocess.Popen[str]:
    args = [
        "--json",
        "--jobs",
        "1",
        "--seeds",
        seeds,
        "--failures",
        directory,
        *_format_nodes_option(nodes),
    ]
    args += [part for name in names for part in ("--scenario", name)]
    return _spawn_simulator("swarm", *args, hash_seed=hash_seed)


def _format_nodes_option(nodes: int | None) -> list[str]:
    return ["--nodes", str(nodes)] if nodes else []


def _spawn_simulator(*command: str, hash_seed: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "sim", *command],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    )


def _parse_digests(swarm_output: str) -> dict[tuple[str, int], str]:
    lines = swarm_output.splitlines()
    if not lines:
        raise click.ClickException(
            "cannot compare runs: a simulator process exited without a result\n"
            "hint: run 'python -m sim swarm' with the same options to see why"
        )
    return {(name, seed): digest for name, seed, digest in json.loads(lines[-1])["digests"]}
