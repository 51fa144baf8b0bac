"""Members that go, stall, move, or lose sight of each other."""

from __future__ import annotations

from dataclasses import replace

import trio

from gossipcache.dht.membership.snapshot import MIN_WRITE_INTERVAL_S
from sim.cluster.cluster import PIECE_BYTES
from sim.cluster.invariants import final_checks
from sim.faults import (
    AddressChange,
    ClockSkew,
    ClockStepBack,
    ClockStepForward,
    Isolation,
    Kill,
    Leave,
    Partition,
    Pause,
    PowerLoss,
)
from sim.harness.scenario import ScenarioContext, scenario
from sim.scenarios.helpers.member_views import never_dead, owns_keys, state_on

CID = "notes.txt"
SIZE = 5 * PIECE_BYTES + 3


@scenario("leave")
async def leave(stage: ScenarioContext) -> None:
    """A node leaves in order: all others know at once, and nobody thinks that it crashed."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    await world.import_content("n0", CID, SIZE)
    others = [name for name in world.machines if name != "n1"]
    async with never_dead(world, "n1", others):
        await stage.faults.inject(Leave(node="n1"))
        await world.expect_eventually(
            "all know that it left",
            lambda: all(state_on(world, name, "n1") == "left" for name in others),
            within_s=2.0,
        )
    await world.export(others[-1], CID)


@scenario("suspect-keeps-its-keys")
async def suspect_keeps_its_keys(stage: ScenarioContext) -> None:
    """A suspected scheduler keeps its keys and is cleared; one that is off loses them."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    others = [name for name in world.machines if name != "n1"]
    await trio.sleep(1.0)  # until all probe each other
    await stage.faults.inject(Pause(node="n1", for_s=2.0))
    suspected = False
    for _ in range(60):
        await trio.sleep(0.05)
        for name in others:
            suspected |= state_on(world, name, "n1") == "suspect"
            if not owns_keys(world, name, "n1"):
                world.report_violation(f"on {name} n1 lost its keys, and was only slow")
                return
    assert suspected, "nobody suspected the node that stopped"
    await world.expect_eventually(
        "the slow node is cleared",
        lambda: all("n1" in world.alive_members(name) for name in others),
        within_s=5.0,
    )
    await stage.faults.inject(PowerLoss(node="n1"))
    await world.expect_eventually(
        "the node that is off lost its keys",
        lambda: not any(owns_keys(world, name, "n1") for name in others),
        within_s=20.0,
    )


@scenario("moved-node")
async def moved_node(stage: ScenarioContext) -> None:
    """A node comes back at another address: all find it there, with what it holds."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    moving = list(world.machines)[-1]
    await world.import_content(moving, CID, SIZE)
    await stage.faults.inject(AddressChange(node=moving))
    await world.wait_converged(stage.nodes, within_s=20.0)
    final_checks.check_sources(world, await world.export("n1", CID, timeout_s=20), (moving,))


@scenario("partition-without-seeds", nodes=6)
async def partition_without_seeds(stage: ScenarioContext) -> None:
    """The seeds are gone for good when the rest is cut in two: it becomes one cluster again."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    seeds, rest = list(world.machines)[:3], list(world.machines)[3:]
    for name in seeds:
        await stage.faults.inject(Kill(node=name))
    await world.wait_converged(len(rest))
    island = set(rest[:1])
    struck = await stage.faults.inject(Partition(island=tuple(rest[:1]), for_s=40.0))
    await world.expect_eventually(
        "both sides see the split",
        lambda: all(
            world.alive_members(name) == (island if name in island else set(rest) - island)
            for name in rest
        ),
        within_s=35.0,
    )
    await trio.sleep_until(struck + 40.0)
    await world.wait_converged(len(rest))


@scenario("power-loss-everywhere", nodes=7)
async def power_loss_everywhere(stage: ScenarioContext) -> None:
    """The seeds are retired, then all machines lose power and start without a seed: each calls the
    members of last time, and they are one cluster again, though one has another address."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    seeds, rest = list(world.machines)[:3], list(world.machines)[3:]
    for name in seeds:
        await stage.faults.inject(Leave(node=name))
    await world.wait_converged(len(rest))
    await world.import_content(rest[0], CID, SIZE, copies=2)
    await trio.sleep(MIN_WRITE_INTERVAL_S + 1.0)
    for name in rest:
        await world.kill(name, power_loss=True)
    world.change_address(rest[1])
    for name in reversed(rest):
        machine = world.machines[name]
        machine.config = replace(machine.config, join=())
        await world.start(name)
        await trio.sleep(20.0)
    await world.wait_converged(len(rest), within_s=10.0)
    await world.export(rest[-1], CID, timeout_s=20)


@scenario("clock-behind")
async def clock_behind(stage: ScenarioContext) -> None:
    """A node restarts with a clock that is minutes behind, and can refute all the same."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    await world.import_content("n1", CID, SIZE)
    await stage.faults.inject(ClockSkew(node="n1", by_s=-200.0, for_s=60.0))
    await world.wait_converged(stage.nodes, within_s=20.0)
    await stage.faults.inject(Pause(node="n1", for_s=3.0))
    await trio.sleep(15.0)
    await world.wait_converged(stage.nodes, within_s=1.0)
    final_checks.check_sources(world, await world.export("n2", CID, timeout_s=20), ("n1",))


@scenario("clock-month-off")
async def clock_month_off(stage: ScenarioContext) -> None:
    """A clock is a month behind, then ahead, also in isolation: no file with a TTL is lost."""
    world, day_s = stage.cluster, 24 * 3600.0
    await world.start_cluster(stage.nodes)
    await stage.faults.inject(ClockStepBack(node="n1", by_s=30 * day_s, for_s=5.0))
    await world.import_content("n1", CID, SIZE, ttl_s=7 * day_s)
    await trio.sleep(6.0)
    await stage.faults.inject(ClockStepForward(node="n1", by_s=30 * day_s, for_s=120.0))
    await world.run_on("n1", lambda node: node.gc(dry_run=False))
    await stage.faults.inject(Isolation(node="n1", for_s=40.0))
    await trio.sleep(30.0)
    await world.run_on("n1", lambda node: node.gc(dry_run=False))
    await trio.sleep(10.0)
    await world.wait_converged(stage.nodes)
    final_checks.check_sources(world, await world.export("n2", CID, timeout_s=20), ("n1",))
