"""The `ring` command."""

import json
import sys
from dataclasses import asdict

import click

from sim.benchmarks.ring_balance import MAX_PEAK_TO_MEAN, measure_balance
from sim.cli.options import json_option


@click.command("ring")
@click.option(
    "--rings",
    type=click.IntRange(1),
    default=200,
    show_default=True,
    help="Rings per cluster size.",
)
@click.option("--seed", default=1, show_default=True, help="Seed for generating node IDs.")
@json_option
def ring(rings: int, seed: int, as_json: bool) -> None:
    """Measure hash ring balance for 10, 100 and 500 schedulers.

    Exits with status 1 if a bound is exceeded.
    """
    measured = [measure_balance(schedulers, rings, seed) for schedulers in MAX_PEAK_TO_MEAN]
    for balance in measured:
        if not as_json:
            click.echo(
                f"{balance.schedulers:4} schedulers, {balance.rings} rings: "
                f"peak/mean {balance.peak_over_mean:.3f} "
                f"(bound {MAX_PEAK_TO_MEAN[balance.schedulers]}), "
                f"{balance.strayed} needless moves, lookup {balance.lookup_us:.2f} µs, "
                f"rebuild {balance.change_ms:.2f} ms"
            )
        for message in balance.exceeded_bounds:
            click.echo(f"  FAILED  {balance.schedulers} schedulers: {message}", err=True)
    if as_json:
        click.echo(json.dumps({"rings": [asdict(balance) for balance in measured]}))
    sys.exit(1 if any(balance.exceeded_bounds for balance in measured) else 0)
