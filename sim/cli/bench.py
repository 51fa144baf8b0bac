"""The `bench` command."""

import json
from dataclasses import asdict

import click

from sim.benchmarks.speed import BENCHMARK_CASES, SpeedResult, measure_speed
from sim.cli.options import json_option


@click.command()
@json_option
@click.option("--case", "case_filter", help="Run only cases whose name contains TEXT.")
def bench(as_json: bool, case_filter: str | None) -> None:
    """Measure simulator speed in virtual seconds per CPU second."""
    speeds: list[SpeedResult] = []
    for case, nodes, benchmark in BENCHMARK_CASES:
        if case_filter and case_filter not in f"{nodes} {case}":
            continue
        speeds.append(measure_speed(case, nodes, benchmark))
        if not as_json:
            _print_speed(speeds[-1])
    if as_json:
        click.echo(json.dumps({"speeds": [asdict(speed) for speed in speeds]}))


def _print_speed(speed: SpeedResult) -> None:
    line = (
        f"{speed.nodes:5} {speed.case:22} {speed.times_real:7.1f}x real time "
        f"(best {speed.best_times_real:.1f}x)  {speed.memory_mib:6.0f} MiB  "
        f"started in {speed.start_s:.1f} s"
    )
    if speed.pieces_per_s:
        line += f"  {speed.pieces_per_s:.0f} pieces/s"
    click.echo(line)
