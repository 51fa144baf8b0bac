"""Distribute and delete content."""

import trio

from gossipcache.errors import EntryNotFound, NotPermitted
from gossipcache.node.copies.locator import ANNOUNCE_DELAY_S
from sim.cluster.cluster import PIECE_BYTES, SimCluster
from sim.cluster.invariants import final_checks
from sim.faults import Kill, Partition, Restart
from sim.harness.scenario import ScenarioContext, scenario

CID = "dataset.tar"
FILE_BYTES = 40 * PIECE_BYTES + 5
FOLDER = "run/"
FOLDER_FILE_COUNT = 12


@scenario("delete-partition", nodes=6)
async def delete_with_partitioned_holder(ctx: ScenarioContext) -> None:
    """Delete a task while a holder is partitioned; it must drop its copy on rejoining."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    owner, _, (offline, *_) = await cluster.find_record_replicas("n0", CID)
    await cluster.import_content("n0" if offline != "n0" else owner, CID, FILE_BYTES)
    await cluster.export(offline, CID)
    injected_at = await ctx.faults.inject(Partition(island=(offline,), for_s=60.0))
    await trio.sleep(45.0)
    deleter = next(name for name in cluster.running_names() if name != offline)
    await cluster.delete(deleter, CID)
    await _check_not_found(cluster, deleter)
    await trio.sleep_until(injected_at + 60.0)
    await cluster.wait_converged(ctx.nodes)
    await _expect_copy_dropped(cluster, offline)
    await trio.sleep(60.0)
    for name in cluster.running_names():
        await _check_not_found(cluster, name)
        await _expect_copy_dropped(cluster, name)


@scenario("delete-dead-holder", nodes=6)
async def delete_with_dead_holder(ctx: ScenarioContext) -> None:
    """Delete a task while a holder is down; its restart must not resurrect the task."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    owner, _, (dead, *_) = await cluster.find_record_replicas("n0", CID)
    await cluster.import_content(dead, CID, FILE_BYTES)
    await ctx.faults.inject(Kill(node=dead))
    await trio.sleep(30.0)
    await cluster.delete(owner, CID)
    await ctx.faults.inject(Restart(node=dead))
    await cluster.wait_converged(ctx.nodes)
    await _expect_copy_dropped(cluster, dead)
    for name in cluster.running_names():
        await _check_not_found(cluster, name)
    await cluster.import_content("n0", CID, FILE_BYTES)
    await cluster.export(dead, CID)


@scenario("delete-folder-dead-holder", nodes=6)
async def delete_folder_with_dead_holder(ctx: ScenarioContext) -> None:
    """Delete names in one batch while a holder is down; every holder must be reported."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    dead, reader, deleter = cluster.streams.get("scenario").sample(cluster.running_names(), 3)
    cids = [f"{FOLDER}{number}" for number in range(FOLDER_FILE_COUNT)]
    for cid in cids:
        await cluster.import_content(dead, cid, PIECE_BYTES, copies=1)
        await cluster.export(reader, cid)
    await trio.sleep(ANNOUNCE_DELAY_S)
    await ctx.faults.inject(Kill(node=dead))
    await trio.sleep(30.0)
    for cid, result in (await cluster.delete_folder(deleter, FOLDER)).items():
        holders = {copy.name for copy in result.copies}
        if not holders >= {dead, reader}:
            cluster.report_violation(f"the deletion of {cid} reports only {sorted(holders)}")
    await ctx.faults.inject(Restart(node=dead))
    await cluster.wait_converged(ctx.nodes)
    await cluster.expect_eventually(
        "both holders drop their copies",
        lambda: not any(cluster.find_blob(name, cid) for name in (dead, reader) for cid in cids),
        60.0,
    )


@scenario("import-again", nodes=3)
async def reimport_after_delete(ctx: ScenarioContext) -> None:
    """Delete a task, then immediately re-import and export it."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, FILE_BYTES)
    await cluster.delete("n1", CID)
    with trio.move_on_after(3.0) as timeout:
        await cluster.import_content("n2", CID, FILE_BYTES)
    if timeout.cancelled_caught:
        cluster.report_violation("the import of a deleted task timed out")
        return
    await cluster.export("n1", CID)


@scenario("delete-last-copies")
async def delete_last_copies(ctx: ScenarioContext) -> None:
    """Delete the last two local copies concurrently; exactly one deletion must succeed."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, FILE_BYTES)
    await cluster.export("n1", CID)
    await trio.sleep(5.0)  # Let the replicas learn of both copies.
    refused: list[str] = []

    async def drop(name: str) -> None:
        try:
            await cluster.delete(name, CID, local=True)
        except NotPermitted:
            refused.append(name)

    async with trio.open_nursery() as nursery:
        for name in ("n0", "n1"):
            nursery.start_soon(drop, name)
    if len(refused) != 1:
        cluster.report_violation(f"expected 1 refused deletion, got {len(refused)}: {refused}")
    child = await cluster.export("n2", CID)
    final_checks.check_no_duplicate_fetch(cluster, child, FILE_BYTES)
    final_checks.check_download_sources(cluster, child, refused)


@scenario("one-to-many", nodes=10)
async def concurrent_exports_from_one_seed(ctx: ScenarioContext) -> None:
    """Export a task on all nodes concurrently and measure the seed's share of the traffic."""
    cluster = ctx.cluster
    size = 64 * PIECE_BYTES + 5
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, size)
    children = [name for name in cluster.running_names() if name != "n0"]
    started = cluster.clock.now
    from_seed = 0

    async def export(name: str) -> None:
        nonlocal from_seed
        result = await cluster.export(name, CID)
        final_checks.check_no_duplicate_fetch(cluster, result, size)
        seed = cluster.machines["n0"].identity.node_id.hex()
        from_seed += sum(source.size_bytes for source in result.sources if source.node == seed)

    async with trio.open_nursery() as nursery:
        for name in children:
            nursery.start_soon(export, name)
    elapsed_s = cluster.clock.now - started
    cluster.metrics["broadcast s"] = round(elapsed_s, 3)
    cluster.metrics["fraction from the seed"] = round(from_seed / (size * len(children)), 3)
    wire_s = size / cluster.fabric.profile.host_bytes_per_s
    cluster.metrics["ratio to wire time"] = round(elapsed_s / wire_s, 2)


@scenario("minutes-of-use", nodes=3)
async def long_running_workload(ctx: ScenarioContext) -> None:
    """Import, export and delete over four minutes, so that periodic jobs also run."""
    cluster = ctx.cluster
    rng = cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    cids = [f"task {number}" for number in range(8)]
    for cid in cids:
        await cluster.import_content(rng.choice(cluster.running_names()), cid, PIECE_BYTES)
    until_s = cluster.clock.now + 240.0
    while cluster.clock.now < until_s:
        for cid in rng.sample(cids, 3):
            await cluster.export(rng.choice(cluster.running_names()), cid)
        await trio.sleep(15.0)
    await cluster.delete("n1", cids[0])


async def _check_not_found(cluster: SimCluster, name: str) -> None:
    try:
        await cluster.stat(name, CID)
    except EntryNotFound:
        return
    cluster.report_violation(f"{name} still finds the deleted task")


async def _expect_copy_dropped(cluster: SimCluster, name: str) -> None:
    node = cluster.node(name)
    await cluster.expect_eventually(
        f"{name} dropped its copy",
        lambda: not any(task.name == CID for task in node.services.store_lister.list_tasks()),
        within_s=30.0,
    )
