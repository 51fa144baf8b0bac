"""Measure membership convergence after mass joins, partitions and restarts."""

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
async def join_storm(ctx: ScenarioContext) -> None:
    """Join all nodes through one seed simultaneously and measure the time to converge."""
    cluster = ctx.cluster
    seeds: tuple[Address, ...] = ()
    for _ in range(ctx.nodes):
        machine = cluster.add_machine(join=seeds)
        seeds = seeds or (Address(machine.ip, PORT),)
    dead: list[str] = []
    cluster.view_listeners.append(
        lambda _viewer, subject, member: dead.append(subject) if member.state == "dead" else None
    )
    await cluster.start_all(cluster.machines)
    elapsed_s = await cluster.wait_for("views converge", cluster.has_converged, 120.0)
    await trio.sleep(30)
    cluster.metrics["converged after s"] = round(elapsed_s, 2)
    cluster.metrics["false deaths"] = len(dead)
    cluster.metrics["bytes sent per node"] = round(ctx.cluster.fabric.sent_bytes / ctx.nodes)
    limits = ((100, 3.0), (200, 8.0))
    within_s = next((limit_s for upto, limit_s in limits if ctx.nodes <= upto), 120.0)
    if elapsed_s > within_s:
        cluster.report_violation(f"convergence took {elapsed_s:.2f} s, limit {within_s:g} s")
    if dead:
        cluster.report_violation(f"{len(dead)} false deaths, first: {dead[0]}")


@scenario("long-partition", nodes=30, members_only=True)
async def long_partition(ctx: ScenarioContext) -> None:
    """Split the cluster in half for ten minutes and measure the time to reconverge."""
    cluster, for_s = ctx.cluster, 600.0
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(5)
    names = cluster.running_names()
    island = set(cluster.streams.get("scenario").sample(names, len(names) // 2))
    injected_at = await ctx.faults.inject(Partition(island=tuple(sorted(island)), for_s=for_s))
    await trio.sleep(for_s - 1 - (cluster.clock.now - injected_at))
    for name in names:
        if cluster.alive_members(name) != (island if name in island else set(names) - island):
            cluster.report_violation(f"the view of {name} does not match its side of the partition")
    await trio.sleep(1)
    elapsed_s = await cluster.wait_for("views converge", cluster.has_converged, 120.0)
    cluster.metrics["converged after s"] = round(elapsed_s, 2)
    if elapsed_s > 15.0:
        cluster.report_violation(f"convergence took {elapsed_s:.2f} s, limit 15 s")


@scenario("minority-returns", nodes=30, members_only=True)
async def minority_returns(ctx: ScenarioContext) -> None:
    """Cut off a few nodes for 30 s; afterwards, none may stay suspect for long."""
    cluster, for_s = ctx.cluster, 30.0
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(5)
    island = cluster.streams.get("scenario").sample(cluster.running_names(), 1 + ctx.nodes // 12)
    await ctx.faults.inject(Partition(island=tuple(island), for_s=for_s))
    await trio.sleep(for_s)
    await cluster.wait_converged(ctx.nodes, within_s=15.0)


@scenario("stale-rumours", nodes=60, members_only=True)
async def stale_gossip(ctx: ScenarioContext) -> None:
    """Restart all nodes, many with clocks set back, and replay stale reports of their death."""
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    for _ in range(ctx.nodes):
        cluster.add_machine().wall_clock.ahead_s = rng.choice((0.0, 60.0, 3600.0))
    await cluster.start_all(cluster.machines)
    await cluster.wait_for("views converge", cluster.has_converged, 60.0)
    reports = [build_death_report(cluster, machine) for machine in cluster.machines.values()]
    names = list(cluster.machines)
    for name in names:
        await ctx.faults.inject(Kill(node=name))
    await trio.sleep(rng.uniform(0, 2))
    spreaders = set(rng.sample(names, max(2, len(names) // 10)))
    for name in names:
        ahead_s = rng.choice((0.0, -60.0, -3600.0, -30 * 86_400.0))
        cluster.machines[name].wall_clock.ahead_s = ahead_s
        await ctx.faults.inject(Restart(node=name))
        if name in spreaders:
            sampled = [reports[index] for index in rng.sample(range(len(names)), len(names) // 2)]
            records = [record for record, _ in sampled]
            accusations = [accusation for _, accusations in sampled for accusation in accusations]
            await deliver_gossip(cluster, name, records, accusations)
    elapsed_s = await cluster.wait_for("all nodes are seen as alive", cluster.has_converged, 120.0)
    cluster.metrics["converged after s"] = round(elapsed_s, 2)
    if elapsed_s > 30.0:
        cluster.report_violation(f"convergence took {elapsed_s:.2f} s, limit 30 s")


async def deliver_gossip(
    cluster: SimCluster, name: str, records: Iterable[Signed], accusations: Iterable[Accusation]
) -> None:
    """Deliver records and accusations to a node as if they came from a push/pull."""
    push = SyncPush(records=tuple(records), accusations=tuple(accusations))
    await cluster.run_on_node(name, lambda node: node.services.transport.notify(node.node_id, push))


def build_death_report(
    cluster: SimCluster, subject_machine: SimMachine
) -> tuple[Signed, list[Accusation]]:
    """Return a running node's record and two signed accusations declaring the node dead."""
    rng, me = (
        cluster.streams.get("rumours"),
        cluster.node(subject_machine.name).services.membership.me,
    )
    others = [machine for machine in cluster.machines.values() if machine is not subject_machine]
    return me.record, [
        sign_accusation(
            accuser.identity, subject_machine.cluster.cluster_id, me.node_id, me.incarnation, "dead"
        )
        for accuser in rng.sample(others, 2)
    ]
