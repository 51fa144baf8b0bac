"""Import, export and delete batches of small files under faults."""

import trio

from gossipcache.errors import EntryNotFound, GossipcacheError
from gossipcache.model.results import ExportResult
from sim.cluster.machine import NodeKilled
from sim.faults import Kill, LyingParent, Restart
from sim.harness.scenario import ScenarioContext, scenario

FILE_COUNT = 60
FILE_BYTES = 3000
CIDS = [f"shard-{number:03}" for number in range(FILE_COUNT)]
BATCH_DURATION_S = 0.02
"""The approximate duration of one batch."""
PROPAGATION_TIMEOUT_S = 20.0
"""Time allowed for a deletion to reach every running node."""


@scenario("batch-replica-dies", nodes=5)
async def batch_replica_dies(ctx: ScenarioContext) -> None:
    """Kill a replica during a batch import; every file must remain available."""
    cluster = ctx.cluster
    rng = cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    importer, dying, child = rng.sample(cluster.running_names(), 3)

    async def kill() -> None:
        await trio.sleep(rng.uniform(0.0, BATCH_DURATION_S))
        await ctx.faults.inject(Kill(node=dying))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(kill)
        imported = await cluster.import_many(importer, CIDS, FILE_BYTES)
    failed = [cid for cid, outcome in imported.items() if isinstance(outcome, GossipcacheError)]
    if failed or len(imported) < FILE_COUNT:
        cluster.report_violation(
            f"{FILE_COUNT - len(imported) + len(failed)} imports failed with one replica down"
        )
    exported = await cluster.export_many(child, CIDS)
    if not all(isinstance(outcome, ExportResult) for outcome in exported.values()):
        cluster.report_violation("some exports failed with one replica down")
    await ctx.faults.inject(Restart(node=dying))
    await cluster.wait_converged(ctx.nodes)
    for cid in rng.sample(CIDS, 10):
        await cluster.stat(dying, cid)


@scenario("batch-importer-dies", nodes=5)
async def batch_importer_dies(ctx: ScenarioContext) -> None:
    """Kill the importer during a batch; every acknowledged file must survive a restart."""
    cluster = ctx.cluster
    rng = cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    importer, child = rng.sample(cluster.running_names(), 2)

    async def import_all() -> None:
        try:
            await cluster.import_many(importer, CIDS, FILE_BYTES)
        except NodeKilled:
            return

    async with trio.open_nursery() as nursery:
        nursery.start_soon(import_all)
        await trio.sleep(rng.uniform(0.0, BATCH_DURATION_S))
        await ctx.faults.inject(Kill(node=importer))
    await ctx.faults.inject(Restart(node=importer))
    await cluster.wait_converged(ctx.nodes)
    await cluster.export_many(child, CIDS)


@scenario("lying-content", nodes=6)
async def corrupt_inline_content(ctx: ScenarioContext) -> None:
    """Make one of two holders serve corrupt small files; every export must still be correct."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_many("n0", CIDS, FILE_BYTES)
    await cluster.export_many("n1", CIDS)
    await trio.sleep(1.0)
    await ctx.faults.inject(LyingParent(node="n1", for_s=300.0))
    bad = 0
    for child in ("n2", "n3"):
        exported = await cluster.export_many(child, CIDS)
        for cid, outcome in exported.items():
            if isinstance(outcome, GossipcacheError):
                cluster.report_violation(f"cannot export {cid} on {child}: {outcome.message}")
            elif not isinstance(outcome, ExportResult):
                cluster.report_violation(f"unexpected result for {cid} on {child}: {outcome}")
            elif any(source.name == "n1" for source in outcome.sources):
                cluster.report_violation(f"{child} accepted {cid} from the malicious holder")
        bad += cluster.node(child).metrics.value("inline_files_rejected")
    cluster.metrics["bad contents"] = bad


@scenario("small-delete-race", nodes=5)
async def delete_during_batch_export(ctx: ScenarioContext) -> None:
    """Delete small files during exports and a replica crash; they must stay deleted."""
    cluster = ctx.cluster
    rng = cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    importer, deleter, dying, *children = rng.sample(cluster.running_names(), ctx.nodes)
    await cluster.import_many(importer, CIDS, FILE_BYTES)
    deleted_cids = rng.sample(CIDS, 20)

    async def delete(cid: str) -> None:
        await trio.sleep(rng.uniform(0.0, BATCH_DURATION_S))
        await cluster.delete(deleter, cid)

    async def kill() -> None:
        await trio.sleep(rng.uniform(0.0, BATCH_DURATION_S))
        await ctx.faults.inject(Kill(node=dying))

    async with trio.open_nursery() as nursery:
        for cid in deleted_cids:
            nursery.start_soon(delete, cid)
        nursery.start_soon(kill)
        for child in children:
            nursery.start_soon(cluster.export_many, child, CIDS)
    await ctx.faults.inject(Restart(node=dying))
    await cluster.wait_converged(ctx.nodes)
    await trio.sleep(PROPAGATION_TIMEOUT_S)
    for cid in deleted_cids:
        for name in cluster.running_names():
            try:
                await cluster.stat(name, cid)
            except EntryNotFound:
                continue
            cluster.report_violation(f"{name} still finds deleted task {cid}")
