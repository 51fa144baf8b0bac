"""Keep a version for a snapshot while its name is replaced and its holders collect garbage."""

from collections.abc import Awaitable, Callable
from functools import partial

import trio
from msgspec.structs import replace

from gossipcache.node.commands.snapshot import KEEP_S, RENEWAL_INTERVAL_S
from gossipcache.node.references.reconciler import MAX_SUPERSEDED_VERSIONS, SUPERSEDED_IDLE_TTL_S
from gossipcache.requests import DeleteRequest, TaskQuery
from gossipcache.transfer.store.rows import Reference
from sim.cluster.client import SimNode
from sim.cluster.cluster import SimCluster
from sim.faults import Kill
from sim.harness.scenario import ScenarioContext, scenario
from sim.scenarios.helpers.datasets import Files, check_freed, check_whole, draw_files, spread

NAME = TaskQuery("set")
PAUSE_S = 30.0


async def _open_version(node: SimNode) -> Reference:
    async with node.open_reader(NAME, prefetch=False) as reader:
        return reader.blob.reference


async def _keep_forever(cluster: SimCluster, reader: str, version: Reference) -> None:
    """Do what the daemon does while a table is locked."""
    while True:
        await cluster.run_on_node(reader, lambda node: node.services.version_keeper.keep(version))
        await trio.sleep(RENEWAL_INTERVAL_S)


async def _evict_all(cluster: SimCluster) -> None:
    for name in cluster.running_names():
        await cluster.run_on_node(
            name, lambda node: node.services.evictor.collect_garbage(evict_all=True)
        )


async def _outlast_replaces(
    cluster: SimCluster, publish: Callable[[Files], Awaitable[object]], idle_s: float
) -> Reference:
    """Check that the first version stays whole for a snapshot on n1, and return it."""
    first = draw_files(cluster, 40)
    await publish(first)
    version = await cluster.run_on_node("n1", _open_version)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_keep_forever, cluster, "n1", version)
        await trio.sleep(1)
        for _ in range(MAX_SUPERSEDED_VERSIONS + 2):
            await publish(draw_files(cluster, 1))
        await trio.sleep(idle_s)
        await _evict_all(cluster)
        await check_whole(cluster, "n1", replace(NAME, blob_id=version.blob_id.hex()), first)
        nursery.cancel_scope.cancel()
    return version


@scenario("snapshot-outlasts-replaces", nodes=3, light=True)
async def snapshot_outlasts_replaces(ctx: ScenarioContext) -> None:
    """Keep an unread version of a plain directory, until the machine of its snapshot dies."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)

    async def publish(files: Files) -> None:
        await cluster.import_tree("n0", NAME.cid, dict(files), replace=True)

    version = await _outlast_replaces(cluster, publish, SUPERSEDED_IDLE_TTL_S + PAUSE_S)
    await ctx.faults.inject(Kill(node="n1"))
    await trio.sleep(KEEP_S + PAUSE_S)
    await _evict_all(cluster)
    if cluster.node("n0").services.catalog.find_blob(version.blob_id) is not None:
        cluster.report_violation("the version has stayed after its snapshot's machine died")


@scenario("snapshot-keeps-shards", nodes=3, light=True)
async def snapshot_keeps_shards(ctx: ScenarioContext) -> None:
    """Keep an unread version of a spread directory, until its name is deleted."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)

    async def publish(files: Files) -> None:
        await cluster.run_on_node("n0", partial(spread, name=NAME, files=files))

    version = await _outlast_replaces(cluster, publish, 5 * KEEP_S)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_keep_forever, cluster, "n1", version)
        await cluster.run_on_node("n0", partial(SimNode.delete, request=DeleteRequest(NAME)))
        await check_freed(cluster)
        nursery.cancel_scope.cancel()
