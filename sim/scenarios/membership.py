"""Transfer files across joins, partitions and restarts."""

import trio

from gossipcache.model.results import ExportResult
from sim.cluster.cluster import PIECE_BYTES
from sim.cluster.invariants import final_checks
from sim.faults import Kill, Loss, Partition, Pause, Restart
from sim.harness.scenario import ScenarioContext, scenario

CID = "model.bin"
FILE_BYTES = 120 * PIECE_BYTES + 1


@scenario("scheduler-join")
async def scheduler_join(ctx: ScenarioContext) -> None:
    """Add schedulers during an export; no piece may be fetched twice."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, FILE_BYTES)
    done: list[ExportResult] = []

    async def export() -> None:
        done.append(await cluster.export("n1", CID))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(export)
        for _ in range(3):
            await trio.sleep(0.02)
            await cluster.start(cluster.add_machine().name)
    final_checks.check_no_duplicate_fetch(cluster, done[0], FILE_BYTES)
    await cluster.wait_converged(ctx.nodes + 3)
    result = await cluster.export(f"n{ctx.nodes}", CID)
    final_checks.check_no_duplicate_fetch(cluster, result, FILE_BYTES)


@scenario("partition-heal", nodes=6)
async def partition_heal(ctx: ScenarioContext) -> None:
    """Partition two nodes until they are declared dead, then heal the partition."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, FILE_BYTES)
    island = ("n1", "n2")
    majority = [name for name in cluster.machines if name not in island]
    injected_at = await ctx.faults.inject(Partition(island=island, for_s=60.0))
    await cluster.expect_eventually(
        "both sides detect the partition",
        lambda: (
            all(cluster.alive_members(name) == set(island) for name in island)
            and all(cluster.alive_members(name) == set(majority) for name in majority)
        ),
        within_s=55.0,
    )
    await cluster.export(majority[-1], CID)
    await trio.sleep_until(injected_at + 60.0)
    await cluster.wait_converged(ctx.nodes)
    for name in island:
        final_checks.check_no_duplicate_fetch(cluster, await cluster.export(name, CID), FILE_BYTES)


@scenario("mass-restart")
async def mass_restart(ctx: ScenarioContext) -> None:
    """Kill and restart every node; the cluster must reconverge without losing data."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, FILE_BYTES)
    await cluster.import_content("n1", "second", 3 * PIECE_BYTES)
    names = list(cluster.machines)
    for name in names:
        await ctx.faults.inject(Kill(node=name))
    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(ctx.faults.inject, Restart(node=name))
    await cluster.wait_converged(ctx.nodes)
    started = cluster.clock.now
    final_checks.check_no_duplicate_fetch(cluster, await cluster.export(names[-1], CID), FILE_BYTES)
    cluster.metrics["export after restart s"] = round(cluster.clock.now - started, 3)
    await cluster.export(names[-2], "second")


@scenario("lossy-network")
async def lossy_network(ctx: ScenarioContext) -> None:
    """Drop 5% of all packets; exports must finish and no node may be declared dead."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, FILE_BYTES // 4)
    await ctx.faults.inject(Loss(probability=0.05, for_s=60.0))
    final_checks.check_no_duplicate_fetch(cluster, await cluster.export("n1", CID), FILE_BYTES // 4)
    all_names = set(cluster.machines)
    for _ in range(60):
        await trio.sleep(1)
        for name in cluster.running_names():
            missing = all_names - cluster.alive_members(name)
            if missing:
                cluster.report_violation(f"{name} no longer sees healthy nodes {sorted(missing)}")
                return


@scenario("pause")
async def paused_node_rejoins(ctx: ScenarioContext) -> None:
    """Pause a node for 30 s; the other members must drop and later readmit the node."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, PIECE_BYTES)
    injected_at = await ctx.faults.inject(Pause(node="n1", for_s=30.0))
    others = [name for name in cluster.machines if name != "n1"]
    await cluster.expect_eventually(
        "the paused node is detected as down",
        lambda: all("n1" not in cluster.alive_members(name) for name in others),
        within_s=29.0,
    )
    await trio.sleep_until(injected_at + 30.0)
    await cluster.wait_converged(ctx.nodes)
    await cluster.export("n1", CID)
