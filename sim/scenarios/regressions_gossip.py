"""Reproduce excessive gossip traffic reported in other systems.

Each scenario is named after the system and issue number, and runs only the membership layer.
"""

import trio

from sim.faults import (
    ClonedKey,
    FlashJoin,
    Isolation,
    Kill,
    Leave,
    Partition,
    Pause,
    PowerLoss,
    Replay,
)
from sim.faults.injection.forged_gossip import broadcast_gossip, sign_death_accusation
from sim.harness.scenario import ScenarioContext, scenario

MAX_IDLE_DATAGRAMS_PER_S = 2.5
"""Per-node limit for an idle cluster, in which a node sends about one ping and one ack a second."""
MAX_POST_CHURN_DATAGRAMS_PER_S = 4.0
"""Per-node limit for an idle cluster that also has dead members to retry."""
MAX_BUSY_DATAGRAMS_PER_S = 12.0
MAX_BYTES_PER_DEPARTURE = 4000.0
"""The most a node may send per departed member, including detection and retransmits."""


@scenario("memberlist-243-cost-at-scale", nodes=250, members_only=True)
async def gossip_traffic_at_scale(ctx: ScenarioContext) -> None:
    """Check that per-node traffic stays low in a large cluster, idle or after a death.

    memberlist (issue 243) saturated whole CPU cores at 2,500 nodes. Here a node pings one member
    per second, views are compared by an 8-byte digest in each ping (`SwimCore._handle_ping`), and
    each update is retransmitted O(log n) times (`retransmit_limit`).
    """
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(3)
    before = cluster.fabric.sent_datagrams
    await trio.sleep(5)
    idle = (cluster.fabric.sent_datagrams - before) / 5 / ctx.nodes
    before = cluster.fabric.sent_datagrams
    await ctx.faults.inject(Kill(node="n1"))
    await trio.sleep(5)
    busy = (cluster.fabric.sent_datagrams - before) / 5 / ctx.nodes
    cluster.metrics |= {
        "idle datagrams per node-second": idle,
        "busy datagrams per node-second": busy,
    }
    if idle > MAX_IDLE_DATAGRAMS_PER_S or busy > MAX_BUSY_DATAGRAMS_PER_S:
        cluster.report_violation(
            f"each node sends {idle:.1f} datagrams/s when idle and {busy:.1f} after a death"
        )
    if len(cluster.nodes_considering_down("n1")) < ctx.nodes - 1:
        cluster.report_violation("not all nodes detected the death within 5 s")


@scenario("consul-5928-gossip-storm", nodes=60, members_only=True)
async def gossip_storm(ctx: ScenarioContext) -> None:
    """Stop a third of the nodes and power off a sixth; gossip must die down afterwards.

    In Consul (issues 5928, 5567, 8343), nodes rebroadcast leave messages to each other forever.
    Here a known record is not rebroadcast (`MembershipState.apply_record`), and an update is
    dropped after `retransmit_limit` transmissions (`BroadcastQueue.take_updates`).
    """
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(5)
    names = list(cluster.machines)
    leaving, dying = names[: ctx.nodes // 3], names[-(ctx.nodes // 6) :]
    before = cluster.fabric.sent_bytes
    for name in leaving:
        await ctx.faults.inject(Leave(node=name))
    for name in dying:
        await ctx.faults.inject(PowerLoss(node=name))
    gone = len(leaving) + len(dying)
    left = ctx.nodes - gone
    cluster.metrics["converged after s"] = await cluster.wait_for(
        "all departures are detected",
        lambda: len(cluster.running_names()) == left and cluster.has_converged(),
        40.0,
    )
    await trio.sleep(10)
    cost_bytes = (cluster.fabric.sent_bytes - before) / ctx.nodes / gone
    sent = cluster.fabric.sent_datagrams
    await trio.sleep(20)
    idle = (cluster.fabric.sent_datagrams - sent) / 20 / left
    cluster.metrics["bytes per node per departure"] = round(cost_bytes)
    cluster.metrics["datagrams per node-second afterwards"] = round(idle, 2)
    if idle > MAX_POST_CHURN_DATAGRAMS_PER_S:
        cluster.report_violation(f"gossip did not stop: {idle:.1f} datagrams per node-second")
    if cost_bytes > MAX_BYTES_PER_DEPARTURE:
        cluster.report_violation(f"each departure cost {cost_bytes:.0f} bytes per node")


@scenario("consul-7396-cloned-key", nodes=12, members_only=True)
async def cloned_key(ctx: ScenarioContext) -> None:
    """Run two machines with the same key; the other members must be unaffected.

    In Consul (issues 7396, 4879) and Serf (issue 115), two nodes with the same name or ID refuted
    each other continuously. Here refutations are limited to five per second
    (`MembershipState.refute`), and the conflict ends when one of the clones stops.
    """
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(2)
    lost: list[str] = []
    cluster.view_listeners.append(
        lambda viewer, name, member: (
            None if name == "n4" or member.is_live else lost.append(f"{name} on {viewer}")
        )
    )
    before = cluster.fabric.sent_bytes
    for_s = 30.0
    await ctx.faults.inject(ClonedKey(node="n4", for_s=for_s))
    rate = cluster.sum_metric("gossip_refutations") / for_s
    cost_bytes = (cluster.fabric.sent_bytes - before) / for_s / ctx.nodes
    cluster.metrics |= {
        "refutations per second": round(rate, 2),
        "bytes per node-second": round(cost_bytes),
    }
    if rate > 2:
        cluster.report_violation(f"the cloned nodes sent {rate:.0f} refutations per second")
    if lost:
        cluster.report_violation(f"the key conflict caused {len(lost)} evictions, first: {lost[0]}")
    cluster.metrics["converged after s"] = await cluster.wait_for(
        "views converge", cluster.has_converged, 20.0
    )


@scenario("foca-25-refutation-flood", nodes=16, members_only=True)
async def refutation_flood(ctx: ScenarioContext) -> None:
    """Pause a node and replay the resulting accusations; it must not refute every copy.

    In foca (issue 25), each copy of an old accusation triggered a refutation, which triggered more
    gossip. Here an accusation applies only to the incarnation it names
    (`MembershipState.apply_accusation`), so one refutation covers all copies, however late.
    """
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(2)
    for name in list(cluster.machines)[:4]:
        await ctx.faults.inject(Replay(node=name, probability=1.0, after_s=7.0, for_s=40.0))
    injected_at = await ctx.faults.inject(Pause(node="n9", for_s=6.0))
    await trio.sleep(injected_at + 6.0 - cluster.clock.now)
    cluster.metrics["converged after s"] = await cluster.wait_for(
        "views converge", cluster.has_converged, 10.0
    )
    await trio.sleep(40)
    refuted = cluster.sum_metric("gossip_refutations")
    cluster.metrics["refutations"] = refuted
    if not 1 <= refuted <= 3:
        cluster.report_violation(f"one pause caused {refuted} refutations, expected 1 to 3")
    if not cluster.has_converged():
        cluster.report_violation("replayed gossip changed a view")


@scenario("foca-25-tireless-accuser", nodes=8, members_only=True)
async def repeated_accusations(ctx: ScenarioContext) -> None:
    """Accuse each new incarnation of a member; its refutations must be rate-limited.

    This is the flood from foca issue 25, driven by an attacker. Here a node refutes at most once
    per gossip interval (`MembershipState.apply_accusation`), and a single accuser cannot declare a
    member dead (`Suspicion.has_death_quorum`).
    """
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(5)
    attacker, victim = cluster.machines["n1"], cluster.machines["n2"]
    for_s, step_s = 20.0, 0.02
    for _ in range(int(for_s / step_s)):
        accusation = sign_death_accusation(
            attacker, cluster.node(victim.name).services.membership.me
        )
        await broadcast_gossip(cluster, attacker, accusations=(accusation,))
        await trio.sleep(step_s)
        if cluster.nodes_considering_down("n2"):
            cluster.report_violation("a member was declared dead on a single accusation")
            return
    rate = cluster.sum_metric("gossip_refutations") / for_s
    cluster.metrics["refutations per second"] = round(rate, 2)
    if rate > 6:
        cluster.report_violation(f"the accused node sent {rate:.0f} refutations per second")


@scenario("ringpop-143-perpetual-full-sync", nodes=16, members_only=True)
async def perpetual_full_sync(ctx: ScenarioContext) -> None:
    """Give nodes different lists of dead members; full syncs must still stop.

    In Ringpop (issues 143, 151), nodes that remembered different dead members exchanged their full
    state forever. Here the view digest covers only live members (`MemberTable.put`), and push/pulls
    stop once the digests in pings match.
    """
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(2)
    await ctx.faults.inject(Partition(island=("n0", "n1", "n2"), for_s=30.0))
    await trio.sleep(1)
    cluster.spawn(ctx.faults.inject, FlashJoin(count=4, for_s=5.0))
    await ctx.faults.inject(PowerLoss(node="n9"))
    await trio.sleep(45)
    new_node = cluster.add_machine().name
    await cluster.start(new_node)
    cluster.metrics["converged after s"] = await cluster.wait_for(
        "views converge", cluster.has_converged, 20.0
    )
    await trio.sleep(10)
    before = cluster.sum_metric("member_sync_successes")
    await trio.sleep(60)
    syncs = cluster.sum_metric("member_sync_successes") - before
    listed = {
        len(cluster.node(name).services.membership.members()) for name in cluster.running_names()
    }
    assert len(listed) > 1, "precondition failed: all nodes list the same number of members"
    cluster.metrics["push/pulls per node-minute"] = syncs / len(cluster.running_names())
    if syncs > len(cluster.running_names()) // 2:
        cluster.report_violation(f"the idle cluster ran {syncs} push/pulls in one minute")


@scenario("serf-627-isolated-node", nodes=30, members_only=True)
async def isolated_node(ctx: ScenarioContext) -> None:
    """Isolate a node; it must stop listing the other members as alive.

    In Serf (issue 627), an isolated node kept listing its former members as alive. Here unconfirmed
    suspicions also expire (`MembershipState.on_suspicion_timeout`), and a node that has received
    nothing for a minute probes many members concurrently instead of backing off further
    (`SwimCore._on_probe_tick`).
    """
    cluster, for_s = ctx.cluster, 240.0
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(2)
    injected_at = await ctx.faults.inject(Isolation(node="n5", for_s=for_s))
    cluster.metrics["none alive after s"] = await cluster.wait_for(
        "the isolated node sees no live members",
        lambda: cluster.alive_members("n5") == {"n5"},
        for_s,
    )
    await trio.sleep(injected_at + for_s - cluster.clock.now)
    cluster.metrics["converged after s"] = await cluster.wait_for(
        "views converge", cluster.has_converged, 15.0
    )
