"""Nodes die at the worst moment: replicas, parents, importers."""

from __future__ import annotations

from contextlib import suppress

import trio

from gossipcache.model.results import ExportResult, Progress
from gossipcache.requests import TaskQuery
from sim.cluster.cluster import PIECE_BYTES, SimCluster
from sim.cluster.invariants import final_checks
from sim.cluster.machine import NodeKilled
from sim.faults import Kill, PowerLoss, Restart
from sim.harness.scenario import ScenarioContext, scenario
from sim.scenarios.helpers.export_faults import busiest, struck_midway

CID = "report.csv"
SIZE = 64 * PIECE_BYTES + 17
BIG = 240 * PIECE_BYTES + 17


@scenario("owner-death")
async def owner_death(stage: ScenarioContext) -> None:
    """The owner of a task dies between import and stat."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    owner, _, (holder, *_) = await _imported_away_from_its_replicas(stage, SIZE)
    await stage.faults.inject(Kill(node=owner))
    for name in [each for each in world.running_names() if each != holder][:2]:
        await _can_be_had(world, name, SIZE)


@scenario("owner-power-loss")
async def owner_power_loss(stage: ScenarioContext) -> None:
    """The owner's machine goes off without a word; then it comes back."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    owner, _, (holder, *_) = await _imported_away_from_its_replicas(stage, SIZE)
    await stage.faults.inject(PowerLoss(node=owner))
    child = next(each for each in world.running_names() if each != holder)
    await _can_be_had(world, child, SIZE)
    await stage.faults.inject(Restart(node=owner))
    await world.wait_converged(stage.nodes)
    await _can_be_had(world, owner, SIZE)


@scenario("owner-and-replica-death", nodes=6)
async def owner_and_replica_death(stage: ScenarioContext) -> None:
    """The owner and one replica die together, between import and stat."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    owner, replicas, (holder, *_) = await _imported_away_from_its_replicas(stage, SIZE)
    await stage.faults.inject(Kill(node=owner))
    await stage.faults.inject(Kill(node=replicas[0]))
    child = next(each for each in world.running_names() if each != holder)
    await _can_be_had(world, child, SIZE)


@scenario("owner-death-during-export", nodes=6)
async def owner_death_during_export(stage: ScenarioContext) -> None:
    """The owner and one replica die while a task is exported; nothing is fetched twice."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    owner, replicas, (_, child, *_) = await _imported_away_from_its_replicas(stage, BIG)

    async def strike(_sources: dict[str, int]) -> None:
        await stage.faults.inject(Kill(node=owner))
        await stage.faults.inject(Kill(node=replicas[0]))

    result = await struck_midway(world, child, CID, strike)
    final_checks.check_no_duplicate_fetch(world, result, BIG)


@scenario("parent-death", nodes=6)
async def parent_death(stage: ScenarioContext) -> None:
    """The parent dies in mid-export; another holder is alive; no piece is fetched twice."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    _, replicas, (holder, *others) = await _imported_away_from_its_replicas(stage, BIG)
    second, child = others[0], others[1] if len(others) > 1 else replicas[-1]
    await world.export(second, CID)

    async def strike(sources: dict[str, int]) -> None:
        await stage.faults.inject(Kill(node=busiest(world, sources)))

    result = await struck_midway(world, child, CID, strike)
    final_checks.check_no_duplicate_fetch(world, result, BIG)
    final_checks.check_sources(world, result, (holder, second))


@scenario("owner-death-while-forming")
async def owner_death_while_forming(stage: ScenarioContext) -> None:
    """A task is imported while the cluster still forms, and its owner dies at once."""
    world = stage.cluster
    for _ in range(stage.nodes):
        world.add_machine()
    async with trio.open_nursery() as nursery:
        for name in world.machines:
            nursery.start_soon(world.start, name)
    await world.wait_converged(stage.nodes)
    apart: list[str] = []

    def somebody_is_not_the_owner() -> bool:
        apart[:] = [
            name for name in world.running_names() if _owner_on(world, name) not in (None, name)
        ]
        return bool(apart)

    assert await world.expect_eventually(
        "somebody is not the owner", somebody_is_not_the_owner, 30.0
    )
    holder = world.streams.get("scenario").choice(apart)
    world.metrics["schedulers"] = len(world.node(holder).ring(None).schedulers)
    await world.import_content(holder, CID, SIZE)
    owner, replicas, _ = await world.locate_record(holder, CID)
    await stage.faults.inject(Kill(node=owner if owner != holder else replicas[0]))
    for name in [each for each in world.running_names() if each != holder][:2]:
        await _can_be_had(world, name, SIZE)


@scenario("parents-die-in-turn", nodes=6)
async def parents_die_in_turn(stage: ScenarioContext) -> None:
    """Each of three parents dies in mid-export and restarts: the child ends with every piece."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    parents = ["n0", "n1", "n2"]
    await world.import_content("n0", CID, BIG)
    for name in parents[1:]:
        await world.export(name, CID)
    done_bytes = 0
    news = trio.Event()
    done: list[ExportResult] = []

    def watch(progress: Progress) -> None:
        nonlocal done_bytes
        done_bytes = progress.done_bytes
        news.set()

    async def export() -> None:
        done.append(await world.export("n3", CID, progress=watch))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(export)
        for turn, name in enumerate(parents):
            while done_bytes * (len(parents) + 1) < (turn + 1) * BIG:
                news = trio.Event()
                await news.wait()
            assert not done, "the export was over before the fault"
            await stage.faults.inject(Kill(node=name))
            nursery.start_soon(_restart_later, stage, name)
    final_checks.check_no_duplicate_fetch(world, done[0], BIG)
    final_checks.check_sources(world, done[0], parents)


async def _restart_later(stage: ScenarioContext, name: str) -> None:
    await trio.sleep(2.0)
    await stage.faults.inject(Restart(node=name))


@scenario("cluster-power-loss")
async def cluster_power_loss(stage: ScenarioContext) -> None:
    """All machines lose power the moment an import has returned; it is there when they are."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    await world.import_content("n1", CID, SIZE)
    names = list(world.machines)
    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(stage.faults.inject, PowerLoss(node=name))
    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(stage.faults.inject, Restart(node=name))
    await world.wait_converged(stage.nodes)
    await _can_be_had(world, names[-1], SIZE)


@scenario("import-death")
async def import_death(stage: ScenarioContext) -> None:
    """A node dies at some point of an import; after its restart no half task is shown."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    victim, other = "n1", "n2"
    moment_s = stage.cluster.streams.get("scenario").uniform(0.0, 0.15)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(_import_and_die, world, victim)
        await trio.sleep(moment_s)
        await stage.faults.inject(Kill(node=victim))
    await stage.faults.inject(Restart(node=victim))
    await world.wait_converged(stage.nodes)
    await final_checks.check_store(world, victim)
    if any(not task.complete for task in world.node(victim).list_tasks()):
        world.report_violation(f"{victim} shows half a task")
    await world.import_content(victim, CID, BIG)
    await _can_be_had(world, other, BIG)


async def _import_and_die(world: SimCluster, victim: str) -> None:
    with suppress(NodeKilled):
        await world.import_content(victim, CID, BIG)


def _owner_on(world: SimCluster, name: str) -> str | None:
    """The owner of the task on one node's view of the ring, which may be empty yet."""
    owner = world.node(name).ring(TaskQuery(CID)).owner
    return None if owner is None else world.name_of(owner)


async def _imported_away_from_its_replicas(
    stage: ScenarioContext, size: int
) -> tuple[str, list[str], list[str]]:
    """Imports on a node that keeps no record of the task, if there is one; (owner, replicas, this
    node and the others without the record)."""
    world = stage.cluster
    owner, replicas, others = await world.locate_record("n0", CID)
    others = others or replicas[-1:]
    done = await world.import_content(others[0], CID, size)
    world.metrics["record copies"] = done.record_copies
    return owner, replicas, others


async def _can_be_had(world: SimCluster, name: str, size: int) -> None:
    """stat and export work on a node, at once."""
    started = world.clock.now
    found = await world.stat(name, CID)
    assert found.size == size, f"stat says {found.size} bytes, not {size}"
    world.metrics["stat after death s"] = round(world.clock.now - started, 3)
    result = await world.export(name, CID)
    final_checks.check_no_duplicate_fetch(world, result, size)
    world.metrics["export s"] = round(world.clock.now - started, 3)
