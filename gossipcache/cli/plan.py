"""What a broadcast to many machines will take: plan."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict

import click

from gossipcache.cli.forecast import Broadcast, Forecast, forecast
from gossipcache.cli.options import (
    RATE,
    SIZE,
    GlobalOptions,
    format_examples,
    global_options,
    pass_options,
)
from gossipcache.model.units import format_size

NODE_RATE_BYTES_S = 500 * 2**20
"""What a node received, decrypted and verified on two processors (`bench/RESULTS.md`)."""


@click.command("plan", epilog=format_examples("plan --nodes 800 --size 140GB --link 25Gbit"))
@click.option("--nodes", type=click.IntRange(2), required=True, help="Machines that want the file.")
@click.option("--size", type=SIZE, required=True, help="Size of the file.")
@click.option("--link", type=RATE, required=True, help="Of each machine, as 25Gbit or 1GiB/s.")
@click.option("--zones", type=click.IntRange(1),
              help="Racks or data centres. Default: 3, but at most --nodes.")  # fmt: skip
@click.option("--node-rate", type=RATE, default=NODE_RATE_BYTES_S,
              help="What a machine's processors manage. With two: 500MiB/s.")  # fmt: skip
@global_options
@pass_options
def plan_command(
    options: GlobalOptions, /, nodes: int, size: int, link: int, zones: int | None, node_rate: int
) -> None:
    """Forecast how long a file takes to reach all machines.

    Also estimates cross-zone traffic and the effect of losing a zone. The command scales the
    theoretical minimum by factors measured in simulated broadcasts. It needs no cluster.
    """
    if not link or not node_rate:
        raise click.UsageError("A forecast needs rates; none is no rate.")
    zones = zones or min(3, nodes)
    broadcast = Broadcast(nodes, size, min(link, node_rate), zones)
    found = forecast(broadcast)
    one_server_s = nodes * size / link

    def lines() -> Iterator[str]:
        if node_rate < link:
            rate = format_size(node_rate)
            yield f"The processors are the limit, not the link: {rate}/s (--node-rate)."
        rows = _rows(found, zones) | {"one server with such a link needs": _time(one_server_s)}
        width = max(map(len, rows))
        yield from (f"{what:{width}}  {value}" for what, value in rows.items())

    options.print_result(asdict(found) | {"one_server_s": one_server_s}, lines)


def _rows(found: Forecast, zones: int) -> dict[str, str]:
    rows = {
        "half of the machines have the file after": _time(found.half_s),
        "all machines have it after": _time(found.last_s),
        "the shortest possible time is": _time(found.bound_s),
        "the publisher may die after": _time(found.safe_after_s),
        "the publisher sends": format_size(found.sent_by_publisher_bytes),
    }
    if zones > 1:
        rows |= {
            "from other zones, each zone receives": format_size(found.into_a_zone_bytes),
            "between all zones go": format_size(found.between_zones_bytes),
            "if a zone dies half-way, the others are done after": _time(found.last_without_zone_s),
        }
    return rows


def _time(seconds: float) -> str:
    for unit, length_s in (("h", 3600), ("min", 60)):
        if seconds >= 2 * length_s:
            return f"{seconds / length_s:.1f} {unit}"
    return f"{seconds:.1f} s"
