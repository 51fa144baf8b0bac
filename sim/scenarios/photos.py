"""Read files of one piece, which travel inline in several parts."""

import trio

from gossipcache.model.config import TransferConfig
from sim.cluster.cluster import SimCluster
from sim.harness.scenario import ScenarioContext, scenario
from sim.network.fabric import LinkProfile
from sim.scenarios.broadcast import WARMUP_S
from sim.scenarios.slowness import expect_no_blame

HOLDER, READER = "n0", "n1"
PHOTO_BYTES = 250_000
BURST_COUNT = 40
MODEM_BYTES_PER_S = 2e6 / 8
MAX_OTHER_CALL_S = 5.0
"""The burst takes 40 s, so a call that waits behind it cannot meet this."""
CROWD_LINK = LinkProfile(host_bytes_per_s=10e6 / 8)
MAX_SOURCE_SHARE = 0.75
"""Of the copies that a crowd needs. A source that serves each reader inline sends them all."""


@scenario("photo-burst", nodes=2)
async def photo_burst(ctx: ScenarioContext) -> None:
    """Read many photos at once at 2 Mbit/s; other calls go on, and nothing is sent twice."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes, transfer=TransferConfig())
    cids = [f"photo-{number}" for number in range(BURST_COUNT)]
    for cid in cids:
        await cluster.import_content(HOLDER, cid, PHOTO_BYTES)
    cluster.fabric.hosts[cluster.machines[HOLDER].ip].up_bytes_per_s = MODEM_BYTES_PER_S

    async def read_photos() -> None:
        async with trio.open_nursery() as nursery:
            for cid in cids:
                nursery.start_soon(cluster.export, READER, cid)
            await trio.sleep(MAX_OTHER_CALL_S)
            with trio.fail_after(MAX_OTHER_CALL_S):
                await cluster.import_content(HOLDER, "note", 100)
                await cluster.export(READER, "note")

    await expect_no_blame(cluster, "burst", read_photos)
    copies = _count_sent_bytes(cluster) // PHOTO_BYTES
    cluster.metrics["inline bytes"] = cluster.sum_metric("inline_sent_bytes")
    if copies > BURST_COUNT:
        cluster.report_violation(f"{copies} photos were sent for {BURST_COUNT} reads")


@scenario("photo-crowd", nodes=17, light=True, profile=CROWD_LINK)
async def photo_crowd(ctx: ScenarioContext) -> None:
    """Read one photo on 16 machines at once; they must pass it on."""
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes, schedulers=ctx.nodes, transfer=TransferConfig())
    readers = [name for name in cluster.running_names() if name != HOLDER]
    await cluster.import_content(HOLDER, "photo", PHOTO_BYTES)
    await trio.sleep(WARMUP_S)
    async with trio.open_nursery() as nursery:
        for name in readers:
            nursery.start_soon(cluster.export, name, "photo")
    copies = cluster.metrics["copies"] = round(_count_sent_bytes(cluster) / PHOTO_BYTES, 1)
    if copies > MAX_SOURCE_SHARE * len(readers):
        cluster.report_violation(f"the source sent {copies} copies")


def _count_sent_bytes(cluster: SimCluster) -> int:
    metrics = cluster.node(HOLDER).metrics
    return metrics.value("piece_sent_bytes") + metrics.value("inline_sent_bytes")
