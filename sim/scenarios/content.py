"""Content spreads to everybody, and goes for good when it is deleted."""

from __future__ import annotations

import trio

from gossipcache.errors import NotPermitted, TaskNotFound
from sim.cluster.cluster import PIECE_BYTES, SimCluster
from sim.cluster.invariants import final_checks
from sim.faults import Kill, Partition, Restart
from sim.harness.scenario import ScenarioContext, scenario

CID = "dataset.tar"
SIZE = 40 * PIECE_BYTES + 5


@scenario("delete-partition", nodes=6)
async def delete_partition(stage: ScenarioContext) -> None:
    """A holder is away while a task is deleted: the returning holder drops its copy."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    owner, _, (away, *_) = await world.locate_record("n0", CID)
    await world.import_content("n0" if away != "n0" else owner, CID, SIZE)
    await world.export(away, CID)
    struck = await stage.faults.inject(Partition(island=(away,), for_s=60.0))
    await trio.sleep(45.0)
    deleter = next(name for name in world.running_names() if name != away)
    await world.delete(deleter, CID)
    await _is_gone(world, deleter)
    await trio.sleep_until(struck + 60.0)
    await world.wait_converged(stage.nodes)
    await _dropped_by(world, away)
    await trio.sleep(60.0)
    for name in world.running_names():
        await _is_gone(world, name)
        await _dropped_by(world, name)


@scenario("delete-dead-holder", nodes=6)
async def delete_dead_holder(stage: ScenarioContext) -> None:
    """A holder is dead while a task is deleted, and restarts with its disk: no resurrection."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    owner, _, (dead, *_) = await world.locate_record("n0", CID)
    await world.import_content(dead, CID, SIZE)
    await stage.faults.inject(Kill(node=dead))
    await trio.sleep(30.0)
    await world.delete(owner, CID)
    await stage.faults.inject(Restart(node=dead))
    await world.wait_converged(stage.nodes)
    await _dropped_by(world, dead)
    for name in world.running_names():
        await _is_gone(world, name)
    await world.import_content("n0", CID, SIZE)
    await world.export(dead, CID)


@scenario("import-again", nodes=3)
async def import_again(stage: ScenarioContext) -> None:
    """What was deleted is imported again at once, and can be had."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    await world.import_content("n0", CID, SIZE)
    await world.delete("n1", CID)
    with trio.move_on_after(3.0) as patience:
        await world.import_content("n2", CID, SIZE)
    if patience.cancelled_caught:
        world.report_violation("what was deleted cannot be imported again")
        return
    await world.export("n1", CID)


@scenario("delete-last-copies")
async def delete_last_copies(stage: ScenarioContext) -> None:
    """Both holders of a task drop their copy at one instant: exactly one of them may."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    await world.import_content("n0", CID, SIZE)
    await world.export("n1", CID)
    await trio.sleep(5.0)  # until the replicas know of both copies
    refused: list[str] = []

    async def drop(name: str) -> None:
        try:
            await world.delete(name, CID, local=True)
        except NotPermitted:
            refused.append(name)

    async with trio.open_nursery() as nursery:
        for name in ("n0", "n1"):
            nursery.start_soon(drop, name)
    if len(refused) != 1:
        world.report_violation(f"{len(refused)} of the last two holders were refused: {refused}")
    child = await world.export("n2", CID)
    final_checks.check_no_duplicate_fetch(world, child, SIZE)
    final_checks.check_sources(world, child, refused)


@scenario("one-to-many", nodes=10)
async def one_to_many(stage: ScenarioContext) -> None:
    """One seed gives a task to all others at once; they give it to each other."""
    world = stage.cluster
    size = 64 * PIECE_BYTES + 5
    await world.start_cluster(stage.nodes)
    await world.import_content("n0", CID, size)
    children = [name for name in world.running_names() if name != "n0"]
    started = world.clock.now
    from_seed = 0

    async def export(name: str) -> None:
        nonlocal from_seed
        result = await world.export(name, CID)
        final_checks.check_no_duplicate_fetch(world, result, size)
        from_seed += result.bytes_by_source.get(world.machines["n0"].identity.node_id.hex(), 0)

    async with trio.open_nursery() as nursery:
        for name in children:
            nursery.start_soon(export, name)
    elapsed_s = world.clock.now - started
    world.metrics["broadcast s"] = round(elapsed_s, 3)
    world.metrics["share from the seed"] = round(from_seed / (size * len(children)), 3)
    wire_s = size / world.fabric.profile.host_bytes_per_s
    world.metrics["times the wire"] = round(elapsed_s / wire_s, 2)


@scenario("minutes-of-use", nodes=3)
async def minutes_of_use(stage: ScenarioContext) -> None:
    """Tasks come, are read and go for four minutes: what nodes do once a minute happens too."""
    world = stage.cluster
    rng = world.streams.get("scenario")
    await world.start_cluster(stage.nodes)
    cids = [f"task {number}" for number in range(8)]
    for cid in cids:
        await world.import_content(rng.choice(world.running_names()), cid, PIECE_BYTES)
    until_s = world.clock.now + 240.0
    while world.clock.now < until_s:
        for cid in rng.sample(cids, 3):
            await world.export(rng.choice(world.running_names()), cid)
        await trio.sleep(15.0)
    await world.delete("n1", cids[0])


async def _is_gone(world: SimCluster, name: str) -> None:
    try:
        await world.stat(name, CID)
    except TaskNotFound:
        return
    world.report_violation(f"{name} still finds the deleted task")


async def _dropped_by(world: SimCluster, name: str) -> None:
    node = world.node(name)
    await world.expect_eventually(
        f"{name} dropped its copy",
        lambda: not any(task.cid == CID for task in node.list_tasks()),
        within_s=30.0,
    )
