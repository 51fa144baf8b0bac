"""Holders and parents that go, stall, or come back with less than they had."""

from __future__ import annotations

import trio

from sim.cluster.cluster import PIECE_BYTES, SimCluster
from sim.cluster.invariants import final_checks
from sim.faults import Kill, Pause, Restart
from sim.harness.scenario import ScenarioContext, scenario
from sim.scenarios.helpers.export_faults import busiest, struck_midway

CID = "layers.oci"
SIZE = 40 * PIECE_BYTES + 7
BIG = 240 * PIECE_BYTES + 7
LEASE_S = 30.0


@scenario("wiped-holder")
async def wiped_holder(stage: ScenarioContext) -> None:
    """A holder comes back without its disk: when its lease is over nobody names it any more."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    await world.import_content("n0", CID, SIZE)
    # Synced, since only then the schedulers hear of the copy.
    await world.export("n1", CID, sync=True)
    await stage.faults.inject(Kill(node="n1"))
    await stage.faults.inject(Restart(node="n1", wiped=True))
    await world.wait_converged(stage.nodes)
    await trio.sleep(LEASE_S + 5.0)
    found = await world.stat("n2", CID)
    holders = [world.name_of(holder.node) for holder in found.holders]
    if holders != ["n0"]:
        world.report_violation(f"{holders} are named as holders, but only n0 has a copy")
    final_checks.check_sources(world, await world.export("n1", CID), ("n0",))


@scenario("two-parents")
async def two_parents(stage: ScenarioContext) -> None:
    """Two holders feed a child long after the second one came: each sends a part of it."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    await world.import_content("n0", CID, BIG)
    await world.export("n1", CID)
    await trio.sleep(LEASE_S + 5.0)  # until its session is forgotten
    sent_before = _sent(world, "n0", "n1")
    result = await world.export("n2", CID)
    final_checks.check_no_duplicate_fetch(world, result, BIG)
    if len(result.bytes_by_source) != 2:
        world.report_violation("one of two holders gave nothing")
    sent = _sent(world, "n0", "n1") - sent_before
    world.metrics["sent of what was needed"] = round(sent / BIG, 3)
    if sent > 1.2 * BIG:
        world.report_violation(f"the parents sent {sent} bytes of {BIG}")


@scenario("stalled-parent")
async def stalled_parent(stage: ScenarioContext) -> None:
    """A parent hangs in mid-export: the other one gives what it owes, within a few seconds."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    await world.import_content("n0", CID, BIG)
    await world.export("n1", CID, sync=True)
    struck_at = 0.0

    async def strike(sources: dict[str, int]) -> None:
        nonlocal struck_at
        struck_at = await stage.faults.inject(Pause(node=busiest(world, sources), for_s=28.0))

    final_checks.check_no_duplicate_fetch(world, await struck_midway(world, "n2", CID, strike), BIG)
    took_s = world.clock.now - struck_at
    world.metrics["export after the stall s"] = round(took_s, 3)
    if took_s > 4.0:
        world.report_violation(f"a parent hung, and the export took {took_s:.1f} s more")


@scenario("owner-then-parent-death", nodes=7)
async def owner_then_parent_death(stage: ScenarioContext) -> None:
    """Owner and only parent die in mid-export; another holder comes back and ends it."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    owner, _, (parent, second, child, *_) = await world.locate_record("n0", CID)
    await world.import_content(parent, CID, BIG)
    await world.export(second, CID)
    await stage.faults.inject(Kill(node=second))
    await world.wait_converged(stage.nodes - 1)

    async def strike(_sources: dict[str, int]) -> None:
        await stage.faults.inject(Kill(node=owner))
        await stage.faults.inject(Kill(node=parent))
        await stage.faults.inject(Restart(node=second))

    final_checks.check_no_duplicate_fetch(
        world, await struck_midway(world, child, CID, strike), BIG
    )


def _sent(world: SimCluster, *names: str) -> int:
    return sum(int(world.node(name).metrics.value("piece_sent_bytes")) for name in names)
