"""Import directories and streams while nodes crash."""

from contextlib import suppress
from operator import methodcaller

import trio

from gossipcache.requests import ExportRequest, TaskQuery
from sim.cluster.cluster import PIECE_BYTES, SimCluster
from sim.cluster.invariants import final_checks
from sim.cluster.machine import DATA_DIR, NodeKilled
from sim.cluster.oracle import Tree
from sim.faults import Kill, PowerLoss, Restart
from sim.harness.scenario import ScenarioContext, scenario

CID = "site"
STREAM_BYTES = 60 * PIECE_BYTES + 11
CHUNK_BYTES = 100_000
UPDATED_FILE_COUNT = 200


@scenario("tree", nodes=6)
async def directory_export_after_owner_death(ctx: ScenarioContext) -> None:
    """Import a directory, kill the owner, and check that the export is identical."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    owner, replicas, (importer, *_) = await cluster.find_record_replicas("n0", CID)
    imported = await cluster.import_tree(importer, CID, _build_tree(cluster))
    await ctx.faults.inject(Kill(node=owner))
    result = await cluster.export(replicas[0], CID)
    final_checks.check_no_duplicate_fetch(cluster, result, imported.size)


@scenario("tree-update", nodes=2)
async def directory_update_shares_runs(ctx: ScenarioContext) -> None:
    """Grow one of many small files; both nodes must share the other runs, despite a power loss."""
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    # Where runs end depends on the sizes, so those are the same for every seed.
    files = {f"{n:03}": rng.randbytes(PIECE_BYTES // 2 + n) for n in range(UPDATED_FILE_COUNT)}
    size = (await cluster.import_tree("n0", CID, {**files})).size
    await cluster.export("n1", CID, sync=True)
    names = cluster.running_names()
    used_bytes = {name: cluster.node(name).services.catalog.used_bytes for name in names}
    files[rng.choice(list(files))] += b"one more line"
    await cluster.import_tree("n0", CID, {**files}, replace=True)
    fetched_bytes = (await cluster.export("n1", CID)).network_bytes
    if fetched_bytes > size / 2:
        cluster.report_violation(f"n1 fetched {fetched_bytes} of {size} bytes")
    for name in names:
        growth_bytes = cluster.node(name).services.catalog.used_bytes - used_bytes[name]
        if growth_bytes > size / 2:
            cluster.report_violation(f"{name} stored {growth_bytes} of {size} bytes again")
    await ctx.faults.inject(PowerLoss(node="n1"))
    await ctx.faults.inject(Restart(node="n1"))
    await cluster.wait_converged(ctx.nodes)
    await cluster.export("n1", CID)
    await final_checks.check_settled(cluster)


@scenario("tree-delete", nodes=3)
async def directory_update_deletes_old_files_last(ctx: ScenarioContext) -> None:
    """Interrupt an export with `delete`, then cut the power; one version must always be intact."""
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    machine, output = cluster.machines["n1"], DATA_DIR / CID
    old, new = rng.randbytes(PIECE_BYTES), rng.randbytes(STREAM_BYTES)
    machine.write_user_file(f"{CID}/old-shard", old)
    await cluster.import_tree("n0", CID, {"new-shard": new})
    request = ExportRequest(TaskQuery(CID), output, delete=True)

    def read_shards() -> tuple[bytes | None, bytes | None]:
        return machine.read_file(output / "old-shard"), machine.read_file(output / "new-shard")

    async def export_until_killed() -> None:
        with suppress(NodeKilled):
            await cluster.run_on_node("n1", methodcaller("export", request))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(export_until_killed)
        await trio.sleep(rng.uniform(0.0, 0.02))
        await ctx.faults.inject(Kill(node="n1"))
    if read_shards() not in ((old, None), (old, new), (None, new)):
        cluster.report_violation("the interrupted export on n1 has left no intact version")
    await ctx.faults.inject(Restart(node="n1"))
    await cluster.wait_converged(ctx.nodes)
    await cluster.run_on_node("n1", methodcaller("export", request))
    machine.disk.sync_dir(output)  # A journal commit keeps the renames, but not the data.
    await ctx.faults.inject(PowerLoss(node="n1", lost="all"))
    if read_shards() != (None, new):
        cluster.report_violation("n1 lacks the new version, or has the old one, after a power loss")


@scenario("stream-import")
async def stream_import_interrupted(ctx: ScenarioContext) -> None:
    """Kill a node during a stream import; no partial task may remain and a retry must work."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    kill_after_s = cluster.streams.get("scenario").uniform(0.0, 0.45)

    async def import_until_killed() -> None:
        with suppress(NodeKilled):
            await _import_stream(cluster)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(import_until_killed)
        await trio.sleep(kill_after_s)
        await ctx.faults.inject(Kill(node="n1"))
    await ctx.faults.inject(Restart(node="n1"))
    await cluster.wait_converged(ctx.nodes)
    await final_checks.check_store(cluster, "n1")
    if any(not task.complete for task in cluster.node("n1").services.store_lister.list_tasks()):
        cluster.report_violation("n1 lists an incomplete task")
    await _import_stream(cluster)
    final_checks.check_no_duplicate_fetch(cluster, await cluster.export("n2", CID), STREAM_BYTES)


async def _import_stream(cluster: SimCluster) -> None:
    await cluster.import_stream("n1", CID, STREAM_BYTES, chunk_bytes=CHUNK_BYTES, interval_s=0.01)


def _build_tree(cluster: SimCluster) -> Tree:
    rng = cluster.streams.get("scenario")
    small: Tree = {f"pages/{n:03}.html": rng.randbytes(rng.randrange(2000)) for n in range(100)}
    return {
        "README": b"",
        "a name with spaces/Ünïcode.txt": "größer".encode(),
        "bin/run.sh": b"#!/bin/sh\n",
        "empty": None,
        "latest": "pages/001.html",
        "bin/up": "../README",
        "bin/python": "/usr/bin/python3",
        "video": rng.randbytes(20 * PIECE_BYTES + 1),
        **small,
    }
