"""Kill replicas, parents and importers at critical moments."""

from contextlib import suppress

import trio

from gossipcache.model.results import ExportResult, Progress
from gossipcache.requests import TaskQuery
from sim.cluster.cluster import PIECE_BYTES, SimCluster
from sim.cluster.invariants import final_checks
from sim.cluster.machine import NodeKilled
from sim.faults import Kill, PowerLoss, Restart
from sim.harness.scenario import ScenarioContext, scenario
from sim.scenarios.helpers.export_faults import busiest_parent, export_with_fault

CID = "report.csv"
FILE_BYTES = 64 * PIECE_BYTES + 17
LARGE_FILE_BYTES = 240 * PIECE_BYTES + 17


@scenario("owner-death")
async def owner_death(ctx: ScenarioContext) -> None:
    """Kill the owner between import and stat."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    owner, _, (holder, *_) = await _import_on_non_replica(ctx, FILE_BYTES)
    await ctx.faults.inject(Kill(node=owner))
    for name in [node for node in cluster.running_names() if node != holder][:2]:
        await _check_stat_and_export(cluster, name, FILE_BYTES)


@scenario("owner-power-loss")
async def owner_power_loss(ctx: ScenarioContext) -> None:
    """Cut the owner's power after an import, then restart it."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    owner, _, (holder, *_) = await _import_on_non_replica(ctx, FILE_BYTES)
    await ctx.faults.inject(PowerLoss(node=owner))
    child = next(node for node in cluster.running_names() if node != holder)
    await _check_stat_and_export(cluster, child, FILE_BYTES)
    await ctx.faults.inject(Restart(node=owner))
    await cluster.wait_converged(ctx.nodes)
    await _check_stat_and_export(cluster, owner, FILE_BYTES)


@scenario("owner-and-replica-death", nodes=6)
async def owner_and_replica_death(ctx: ScenarioContext) -> None:
    """Kill the owner and one replica between import and stat."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    owner, replicas, (holder, *_) = await _import_on_non_replica(ctx, FILE_BYTES)
    await ctx.faults.inject(Kill(node=owner))
    await ctx.faults.inject(Kill(node=replicas[0]))
    child = next(node for node in cluster.running_names() if node != holder)
    await _check_stat_and_export(cluster, child, FILE_BYTES)


@scenario("owner-death-during-export", nodes=6)
async def owner_death_during_export(ctx: ScenarioContext) -> None:
    """Kill the owner and one replica during an export; no piece may be fetched twice."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    owner, replicas, (_, child, *_) = await _import_on_non_replica(ctx, LARGE_FILE_BYTES)

    async def inject_fault(_sources: dict[str, int]) -> None:
        await ctx.faults.inject(Kill(node=owner))
        await ctx.faults.inject(Kill(node=replicas[0]))

    result = await export_with_fault(cluster, child, CID, inject_fault)
    final_checks.check_no_duplicate_fetch(cluster, result, LARGE_FILE_BYTES)


@scenario("parent-death", nodes=6)
async def parent_death(ctx: ScenarioContext) -> None:
    """Kill one of two parents during an export; no piece may be fetched twice."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    _, replicas, (holder, *others) = await _import_on_non_replica(ctx, LARGE_FILE_BYTES)
    second, child = others[0], others[1] if len(others) > 1 else replicas[-1]
    await cluster.export(second, CID)

    async def inject_fault(sources: dict[str, int]) -> None:
        await ctx.faults.inject(Kill(node=busiest_parent(cluster, sources)))

    result = await export_with_fault(cluster, child, CID, inject_fault)
    final_checks.check_no_duplicate_fetch(cluster, result, LARGE_FILE_BYTES)
    final_checks.check_download_sources(cluster, result, (holder, second))


@scenario("owner-death-while-forming")
async def owner_death_while_forming(ctx: ScenarioContext) -> None:
    """Import while the cluster is still forming, then kill the owner immediately."""
    cluster = ctx.cluster
    for _ in range(ctx.nodes):
        cluster.add_machine()
    async with trio.open_nursery() as nursery:
        for name in cluster.machines:
            nursery.start_soon(cluster.start, name)
    await cluster.wait_converged(ctx.nodes)
    non_owners: list[str] = []

    def has_non_owner() -> bool:
        non_owners[:] = [
            name
            for name in cluster.running_names()
            if _get_owner(cluster, name) not in (None, name)
        ]
        return bool(non_owners)

    assert await cluster.expect_eventually("some node is not the owner", has_non_owner, 30.0)
    holder = cluster.streams.get("scenario").choice(non_owners)
    cluster.metrics["schedulers"] = len(
        cluster.node(holder).services.status.describe_ring(None).schedulers
    )
    await cluster.import_content(holder, CID, FILE_BYTES)
    owner, replicas, _ = await cluster.find_record_replicas(holder, CID)
    await ctx.faults.inject(Kill(node=owner if owner != holder else replicas[0]))
    for name in [node for node in cluster.running_names() if node != holder][:2]:
        await _check_stat_and_export(cluster, name, FILE_BYTES)


@scenario("parents-die-in-turn", nodes=6)
async def parents_die_in_turn(ctx: ScenarioContext) -> None:
    """Kill and restart each of three parents in turn during one export."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    parents = ["n0", "n1", "n2"]
    await cluster.import_content("n0", CID, LARGE_FILE_BYTES)
    for name in parents[1:]:
        await cluster.export(name, CID)
    done_bytes = 0
    progressed = trio.Event()
    done: list[ExportResult] = []

    def watch(progress: Progress) -> None:
        nonlocal done_bytes
        done_bytes = progress.done_bytes
        progressed.set()

    async def export() -> None:
        done.append(await cluster.export("n3", CID, progress=watch))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(export)
        for turn, name in enumerate(parents):
            while done_bytes * (len(parents) + 1) < (turn + 1) * LARGE_FILE_BYTES:
                progressed = trio.Event()
                await progressed.wait()
            assert not done, "the export finished before the fault was injected"
            await ctx.faults.inject(Kill(node=name))
            nursery.start_soon(_restart_later, ctx, name)
    final_checks.check_no_duplicate_fetch(cluster, done[0], LARGE_FILE_BYTES)
    final_checks.check_download_sources(cluster, done[0], parents)


async def _restart_later(ctx: ScenarioContext, name: str) -> None:
    await trio.sleep(2.0)
    await ctx.faults.inject(Restart(node=name))


@scenario("cluster-power-loss")
async def cluster_power_loss(ctx: ScenarioContext) -> None:
    """Cut power to all machines right after an import; the task must survive."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n1", CID, FILE_BYTES)
    names = list(cluster.machines)
    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(ctx.faults.inject, PowerLoss(node=name))
    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(ctx.faults.inject, Restart(node=name))
    await cluster.wait_converged(ctx.nodes)
    await _check_stat_and_export(cluster, names[-1], FILE_BYTES)


@scenario("import-death")
async def importer_death(ctx: ScenarioContext) -> None:
    """Kill a node during an import; it must list no incomplete task after restarting."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    victim, other = "n1", "n2"
    kill_after_s = ctx.cluster.streams.get("scenario").uniform(0.0, 0.15)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(_import_until_killed, cluster, victim)
        await trio.sleep(kill_after_s)
        await ctx.faults.inject(Kill(node=victim))
    await ctx.faults.inject(Restart(node=victim))
    await cluster.wait_converged(ctx.nodes)
    await final_checks.check_store(cluster, victim)
    if any(not task.complete for task in cluster.node(victim).services.store_lister.list_tasks()):
        cluster.report_violation(f"{victim} lists an incomplete task")
    await cluster.import_content(victim, CID, LARGE_FILE_BYTES)
    await _check_stat_and_export(cluster, other, LARGE_FILE_BYTES)


async def _import_until_killed(cluster: SimCluster, victim: str) -> None:
    with suppress(NodeKilled):
        await cluster.import_content(victim, CID, LARGE_FILE_BYTES)


def _get_owner(cluster: SimCluster, name: str) -> str | None:
    """Return the task's owner according to one node, or None if its ring is still empty."""
    owner = cluster.node(name).services.status.describe_ring(TaskQuery(CID)).owner
    return None if owner is None else cluster.name_of(owner)


async def _import_on_non_replica(
    ctx: ScenarioContext, size: int
) -> tuple[str, list[str], list[str]]:
    """Import on a node that is not a replica of the task, if there is one.

    Returns the owner, the other replicas and the remaining nodes. The first remaining node is the
    importer.
    """
    cluster = ctx.cluster
    owner, replicas, others = await cluster.find_record_replicas("n0", CID)
    others = others or replicas[-1:]
    done = await cluster.import_content(others[0], CID, size)
    cluster.metrics["record copies"] = done.record_copies
    return owner, replicas, others


async def _check_stat_and_export(cluster: SimCluster, name: str, size: int) -> None:
    """Check that stat and export succeed on a node, and record how long they take."""
    started = cluster.clock.now
    found = await cluster.stat(name, CID)
    assert found.size == size, f"stat returned {found.size} bytes, expected {size}"
    cluster.metrics["stat after death s"] = round(cluster.clock.now - started, 3)
    result = await cluster.export(name, CID)
    final_checks.check_no_duplicate_fetch(cluster, result, size)
    cluster.metrics["export s"] = round(cluster.clock.now - started, 3)
