"""The `plan` command, which estimates the time and traffic of a broadcast."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict

import click

from gossipcache.cli.forecast import Broadcast, BroadcastEstimate, estimate_broadcast
from gossipcache.cli.options import (
    RATE,
    SIZE,
    GlobalOptions,
    format_examples,
    global_options,
    pass_options,
)
from gossipcache.cli.output import format_fields
from gossipcache.model.units import format_size

DEFAULT_NODE_RATE_BYTES_S = 500 * 2**20
"""The measured rate at which two CPU cores receive, decrypt and verify (`bench/RESULTS.md`)."""


@click.command(
    "plan", hidden=True, epilog=format_examples("plan --nodes 800 --size 140GB --link 25Gbit")
)
@click.option("--nodes", type=click.IntRange(2), required=True, help="Number of machines.")
@click.option("--size", type=SIZE, required=True, help="Size of the file.")
@click.option("--link", type=RATE, required=True,
              help="Bandwidth of each machine, such as 25Gbit or 1GiB/s.")  # fmt: skip
@click.option("--zones", type=click.IntRange(1),
              help="Number of racks or data centers (default: 3, at most --nodes).")  # fmt: skip
@click.option("--node-rate", type=RATE, default=DEFAULT_NODE_RATE_BYTES_S,
              help="CPU-bound throughput per machine (default: 500MiB/s, two cores).")  # fmt: skip
@global_options
@pass_options
def plan_command(
    options: GlobalOptions, /, nodes: int, size: int, link: int, zones: int | None, node_rate: int
) -> None:
    """Estimate how long a file takes to reach all machines.

    Also estimates cross-zone traffic and the effect of losing a zone, by scaling the theoretical
    minimum with factors measured in simulation. No cluster is needed.
    """
    if not link or not node_rate:
        raise click.UsageError("--link and --node-rate cannot be 'none'")
    zones = zones or min(3, nodes)
    broadcast = Broadcast(nodes, size, min(link, node_rate), zones)
    estimate = estimate_broadcast(broadcast)
    one_server_s = nodes * size / link

    def lines() -> Iterator[str]:
        if node_rate < link:
            rate = format_size(node_rate)
            yield f"limited by CPU rather than bandwidth: {rate}/s (see --node-rate)"
        rows = _format_estimate(estimate, zones) | {
            "time from a single server": _format_duration(one_server_s)
        }
        yield from format_fields(list(rows.items()))

    options.print_result(asdict(estimate) | {"one_server_s": one_server_s}, lines)


def _format_estimate(estimate: BroadcastEstimate, zones: int) -> dict[str, str]:
    rows = {
        "time to reach half of the machines": _format_duration(estimate.half_s),
        "time to reach all machines": _format_duration(estimate.last_s),
        "theoretical minimum": _format_duration(estimate.bound_s),
        "time until a second copy exists": _format_duration(estimate.safe_after_s),
        "uploaded by the publisher": format_size(estimate.sent_by_publisher_bytes),
    }
    if zones > 1:
        rows |= {
            "inbound traffic per zone": format_size(estimate.into_a_zone_bytes),
            "total cross-zone traffic": format_size(estimate.between_zones_bytes),
            "time if a zone fails halfway": _format_duration(estimate.last_without_zone_s),
        }
    return rows


def _format_duration(seconds: float) -> str:
    for unit, length_s in (("h", 3600), ("min", 60)):
        if seconds >= 2 * length_s:
            return f"{seconds / length_s:.1f} {unit}"
    return f"{seconds:.1f} s"
