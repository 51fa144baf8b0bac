"""Broadcast files and directories of everyday sizes, with the leaves that the product chooses."""

import trio

from gossipcache.model.config import TransferConfig
from sim.cluster.cluster import SimCluster
from sim.cluster.oracle import Tree
from sim.harness.scenario import ScenarioContext, scenario
from sim.network.fabric import LinkProfile
from sim.scenarios.broadcast import EXPORT_TIMEOUT_S, SCHEDULER_COUNT, SEED_NODE, WARMUP_S

MIB = 2**20
LINK_BYTES_PER_S = 10e6 / 8
PIECE_WEIGHT = 4
"""Weighted pieces let messages pass. Otherwise those would queue for longer than on a real link."""
LINK = LinkProfile(host_bytes_per_s=PIECE_WEIGHT * LINK_BYTES_PER_S, piece_weight=PIECE_WEIGHT)
FILE_SIZES_MIB = (1, 4, 16)
DIRECTORY_SIZES_MIB = (1, 4, 16)
"""The last is the smallest directory that is padded, and that therefore keeps full leaves."""
DIRECTORY_FILE_BYTES = MIB // 4
START_SPREAD_S = 0.2
"""Commands that are started together on several machines still begin this far apart."""
MAX_COPIES = 1.3


@scenario("broadcast-small-files", nodes=17, light=True, profile=LINK)
async def broadcast_small_files(ctx: ScenarioContext) -> None:
    """Broadcast files of 1, 4 and 16 MiB over 10 Mbit/s links."""
    await _start_cluster(ctx)
    for size_mib in FILE_SIZES_MIB:
        name = f"{size_mib} MiB"
        await ctx.cluster.import_content(SEED_NODE, name, size_mib * MIB)
        await _check_broadcast(ctx.cluster, name, size_mib * MIB)


@scenario("broadcast-small-directories", nodes=17, light=True, profile=LINK)
async def broadcast_small_directories(ctx: ScenarioContext) -> None:
    """Broadcast directories of 1, 4 and 16 MiB over 10 Mbit/s links."""
    await _start_cluster(ctx)
    rng = ctx.cluster.streams.get("scenario")
    for size_mib in DIRECTORY_SIZES_MIB:
        name, file_count = f"{size_mib} MiB", size_mib * MIB // DIRECTORY_FILE_BYTES
        tree: Tree = {f"{n:02}": rng.randbytes(DIRECTORY_FILE_BYTES) for n in range(file_count)}
        await ctx.cluster.import_tree(SEED_NODE, name, tree)
        await _check_broadcast(ctx.cluster, name, size_mib * MIB)


async def _start_cluster(ctx: ScenarioContext) -> None:
    schedulers = min(SCHEDULER_COUNT, ctx.nodes)
    await ctx.cluster.add_converged_nodes(
        ctx.nodes, schedulers=schedulers, transfer=TransferConfig()
    )


async def _check_broadcast(cluster: SimCluster, cid: str, size: int) -> None:
    """Export `cid` on all other nodes, and check the seed's upload.

    The slowdown is the time from the last start on, relative to that for sending one copy.
    """
    rng, seed_metrics = cluster.streams.get("scenario"), cluster.node(SEED_NODE).metrics

    async def export(name: str, delay_s: float) -> None:
        await trio.sleep(delay_s)
        await cluster.export(name, cid, timeout_s=EXPORT_TIMEOUT_S, link=True)

    await trio.sleep(WARMUP_S)
    started_at, sent_before = cluster.clock.now, seed_metrics.value("piece_sent_bytes")
    async with trio.open_nursery() as nursery:
        for name in cluster.running_names():
            if name != SEED_NODE:
                nursery.start_soon(export, name, rng.uniform(0, START_SPREAD_S))
    elapsed_s = cluster.clock.now - started_at - START_SPREAD_S
    slowdown = elapsed_s * LINK_BYTES_PER_S / size
    copies = (seed_metrics.value("piece_sent_bytes") - sent_before) / size
    cluster.metrics |= {f"{cid}: slowdown": round(slowdown, 2), f"{cid}: copies": round(copies, 2)}
    if copies > MAX_COPIES:
        cluster.report_violation(f"the seed uploaded {copies:.2f} copies of {cid}")
