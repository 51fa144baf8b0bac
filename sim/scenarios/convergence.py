"""How soon all views are one: after a mass join, a partition, a restart of everybody."""

from __future__ import annotations

from collections.abc import Iterable

import trio

from gossipcache.dht.membership.member import sign_accusation
from gossipcache.model.ids import Address
from gossipcache.protocol.messages.membership import Accusation, SyncPush
from gossipcache.protocol.signing import Signed
from sim.cluster.cluster import PORT, SimCluster
from sim.cluster.machine import SimMachine
from sim.faults import Kill, Partition, Restart
from sim.harness.scenario import ScenarioContext, scenario


@scenario("join-storm", nodes=100, members_only=True)
async def join_storm(stage: ScenarioContext) -> None:
    """All start at once and join through the same seed: how long until all see all."""
    world = stage.cluster
    seeds: tuple[Address, ...] = ()
    for _ in range(stage.nodes):
        machine = world.add_machine(join=seeds)
        seeds = seeds or (Address(machine.ip, PORT),)
    dead: list[str] = []
    world.view_listeners.append(
        lambda _viewer, subject, member: dead.append(subject) if member.state == "dead" else None
    )
    await world.start_all(world.machines)
    took = await world.wait_for("all see all", world.has_converged, 120.0)
    await trio.sleep(30)
    world.metrics["all see all after s"] = round(took, 2)
    world.metrics["false deaths"] = len(dead)
    world.metrics["bytes sent a node"] = round(stage.cluster.fabric.sent_bytes / stage.nodes)
    limits = ((100, 3.0), (200, 8.0))
    within_s = next((limit_s for upto, limit_s in limits if stage.nodes <= upto), 120.0)
    if took > within_s:
        world.report_violation(f"all saw all after {took:.2f} s, not within {within_s:g} s")
    if dead:
        world.report_violation(f"{len(dead)} false deaths, the first: {dead[0]}")


@scenario("long-partition", nodes=100, members_only=True)
async def long_partition(stage: ScenarioContext) -> None:
    """Two halves do not see each other for ten minutes: soon after, there is one view again."""
    world, for_s = stage.cluster, 600.0
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(5)
    names = world.running_names()
    island = set(world.streams.get("scenario").sample(names, len(names) // 2))
    struck = await stage.faults.inject(Partition(island=tuple(sorted(island)), for_s=for_s))
    await trio.sleep(for_s - 1 - (world.clock.now - struck))
    for name in names:
        if world.alive_members(name) != (island if name in island else set(names) - island):
            world.report_violation(f"{name} does not see the split as it is")
    await trio.sleep(1)
    took = await world.wait_for("one view", world.has_converged, 120.0)
    world.metrics["one view after s"] = round(took, 2)
    if took > 15.0:
        world.report_violation(f"one view after {took:.2f} s, not within 15 s")


@scenario("stale-rumours", nodes=200, members_only=True)
async def stale_rumours(stage: ScenarioContext) -> None:
    """All restart, many with clocks set back, and old news of their deaths goes round."""
    world, rng = stage.cluster, stage.cluster.streams.get("scenario")
    for _ in range(stage.nodes):
        world.add_machine().wall_clock.ahead_s = rng.choice((0.0, 60.0, 3600.0))
    await world.start_all(world.machines)
    await world.wait_for("all see all", world.has_converged, 60.0)
    rumours = [rumour_of_death(world, machine) for machine in world.machines.values()]
    names = list(world.machines)
    for name in names:
        await stage.faults.inject(Kill(node=name))
    await trio.sleep(rng.uniform(0, 2))
    gossips = set(rng.sample(names, max(2, len(names) // 10)))
    for name in names:
        ahead_s = rng.choice((0.0, -60.0, -3600.0, -30 * 86_400.0))
        world.machines[name].wall_clock.ahead_s = ahead_s
        await stage.faults.inject(Restart(node=name))
        if name in gossips:
            heard = [rumours[place] for place in rng.sample(range(len(names)), len(names) // 2)]
            records = [record for record, _ in heard]
            accusations = [accusation for _, accusations in heard for accusation in accusations]
            await hear(world, name, records, accusations)
    took = await world.wait_for("all alive everywhere", world.has_converged, 120.0)
    world.metrics["all alive everywhere after s"] = round(took, 2)
    if took > 30.0:
        world.report_violation(f"all alive everywhere after {took:.2f} s, not within 30 s")


async def hear(
    world: SimCluster, name: str, records: Iterable[Signed], accusations: Iterable[Accusation]
) -> None:
    """A node is told this, as if by a push/pull."""
    push = SyncPush(records=tuple(records), accusations=tuple(accusations))
    await world.run_on(name, lambda node: node.services.transport.notify(node.node_id, push))


def rumour_of_death(world: SimCluster, of: SimMachine) -> tuple[Signed, list[Accusation]]:
    """The record of a running node, and what two others would say of its death."""
    rng, me = world.streams.get("rumours"), world.node(of.name).services.membership.me
    others = [machine for machine in world.machines.values() if machine is not of]
    return me.record, [
        sign_accusation(judge.identity, of.cluster.cluster_id, me.node_id, me.incarnation, "dead")
        for judge in rng.sample(others, 2)
    ]
