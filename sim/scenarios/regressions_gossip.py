"""Failures that other systems met in the field, on bare nodes: more talk than there is to say.

Each scenario is named after the system and its issue; `docs/how-to/simulator.md` lists them all.
"""

from __future__ import annotations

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
from sim.faults.injection.forged_gossip import accuse_dead, broadcast
from sim.harness.scenario import ScenarioContext, scenario

IDLE_DATAGRAMS = 2.5
"""A node and second: a ping, and the answer to one."""
QUIET_DATAGRAMS = 4.0
"""The same where there are dead, who are looked after."""
BUSY_DATAGRAMS = 12.0
BYTES_A_DEPARTURE = 4000.0
"""That a node sends about each member that goes: its news `retransmit_limit` times, and what
it takes to find out."""


@scenario("memberlist-243-cost-at-scale", nodes=2500, members_only=True)
async def cost_at_scale(stage: ScenarioContext) -> None:
    """What a node does each second does not grow with the cluster, be it idle or one member dead.

    memberlist (243) burnt whole cores at 2,500 nodes. Here a node pings one member a second, views
    are compared by 8 bytes in each ping (`SwimCore._handle_ping`), and an item of news is repeated
    O(log n) times (`retransmit_limit`).
    """
    world = stage.cluster
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(3)
    before = world.fabric.datagrams
    await trio.sleep(5)
    idle = (world.fabric.datagrams - before) / 5 / stage.nodes
    before = world.fabric.datagrams
    await stage.faults.inject(Kill(node="n1"))
    await trio.sleep(5)
    busy = (world.fabric.datagrams - before) / 5 / stage.nodes
    world.metrics |= {"idle datagrams a node-second": idle, "busy": busy}
    if idle > IDLE_DATAGRAMS or busy > BUSY_DATAGRAMS:
        world.report_violation(
            f"a node sends {idle:.1f} datagrams a second, {busy:.1f} when one died"
        )
    if len(world.nodes_not_seeing("n1")) < stage.nodes - 1:
        world.report_violation("not all miss the dead node after five seconds")


@scenario("consul-5928-gossip-storm", nodes=60, members_only=True)
async def gossip_storm(stage: ScenarioContext) -> None:
    """A third of the nodes leaves, a sixth loses its power, all at once: then it is quiet again.

    In Consul (5928, 5567, 8343) goodbyes were sent on for ever, by nodes that had told each other
    before. Here what a node holds already is no news (`MembershipState.apply_record`), and news is dropped after
    `retransmit_limit` repetitions (`BroadcastQueue.get_broadcasts`).
    """
    world = stage.cluster
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(5)
    names = list(world.machines)
    leaving, dying = names[: stage.nodes // 3], names[-(stage.nodes // 6) :]
    before = world.fabric.sent_bytes
    for name in leaving:
        await stage.faults.inject(Leave(node=name))
    for name in dying:
        await stage.faults.inject(PowerLoss(node=name))
    gone = len(leaving) + len(dying)
    left = stage.nodes - gone
    world.metrics["one view after s"] = await world.wait_for(
        "all miss all of them",
        lambda: len(world.running_names()) == left and world.has_converged(),
        40.0,
    )
    await trio.sleep(10)
    spent = (world.fabric.sent_bytes - before) / stage.nodes / gone
    sent = world.fabric.datagrams
    await trio.sleep(20)
    idle = (world.fabric.datagrams - sent) / 20 / left
    world.metrics["bytes a node and departure"] = round(spent)
    world.metrics["datagrams a node-second afterwards"] = round(idle, 2)
    if idle > QUIET_DATAGRAMS:
        world.report_violation(f"news still goes round: {idle:.1f} datagrams a node-second")
    if spent > BYTES_A_DEPARTURE:
        world.report_violation(f"{spent:.0f} bytes a node for each member that went")


@scenario("consul-7396-cloned-key", nodes=12, members_only=True)
async def cloned_key(stage: ScenarioContext) -> None:
    """A machine is copied with its key, and both copies run: the cluster stays usable.

    In Consul and Serf (7396, 4879, serf 115) two nodes with one name or id outbid each other
    without pause. Here a key outbids itself five times a second at the most (`View.refute`),
    and all others are as well as ever; when one copy ends, so does the conflict.
    """
    world = stage.cluster
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(2)
    lost: list[str] = []
    world.view_listeners.append(
        lambda viewer, name, member: (
            None if name == "n4" or member.is_live else lost.append(f"{name} on {viewer}")
        )
    )
    before = world.fabric.sent_bytes
    for_s = 30.0
    await stage.faults.inject(ClonedKey(node="n4", for_s=for_s))
    rate = world.sum_metric("gossip_refutations") / for_s
    spent = (world.fabric.sent_bytes - before) / for_s / stage.nodes
    world.metrics |= {"refutations a second": round(rate, 2), "bytes a node-second": round(spent)}
    if rate > 2:
        world.report_violation(f"two nodes with one key refute {rate:.0f} times a second")
    if lost:
        world.report_violation(f"a conflict about n4 cost {len(lost)} others, first {lost[0]}")
    world.metrics["one view after s"] = await world.wait_for("one view", world.has_converged, 20.0)


@scenario("foca-25-refutation-flood", nodes=16, members_only=True)
async def refutation_flood(stage: ScenarioContext) -> None:
    """A node wakes up amid rumours of its death, of which late copies keep coming: it refutes once.

    In foca (25) each copy of an old rumour drew another refutation, and that another rumour. Here
    an accusation counts against the one incarnation that it names (`MembershipState.apply_accusation`), so that one
    refutation answers them all, whenever they arrive.
    """
    world = stage.cluster
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(2)
    for name in list(world.machines)[:4]:
        await stage.faults.inject(Replay(node=name, probability=1.0, after_s=7.0, for_s=40.0))
    struck = await stage.faults.inject(Pause(node="n9", for_s=6.0))
    await trio.sleep(struck + 6.0 - world.clock.now)
    world.metrics["one view after s"] = await world.wait_for("one view", world.has_converged, 10.0)
    await trio.sleep(40)
    refuted = world.sum_metric("gossip_refutations")
    world.metrics["refutations"] = refuted
    if not 1 <= refuted <= 3:
        world.report_violation(f"{refuted} refutations of one spell of silence")
    if not world.has_converged():
        world.report_violation("late rumours changed a view")


@scenario("foca-25-tireless-accuser", nodes=8, members_only=True)
async def tireless_accuser(stage: ScenarioContext) -> None:
    """A member accuses another of each of its lives: that one refutes, but not ever faster.

    The same flood (25), with somebody who feeds it. Here a node refutes at most once a gossip
    interval (`MembershipState.apply_accusation`), and no one accuser makes a death (`Suspicion.has_death_quorum`).
    """
    world = stage.cluster
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(5)
    liar, victim = world.machines["n1"], world.machines["n2"]
    for_s, step_s = 20.0, 0.02
    for _ in range(int(for_s / step_s)):
        lie = accuse_dead(liar, world.node(victim.name).services.membership.me)
        await broadcast(world, liar, accusations=(lie,))
        await trio.sleep(step_s)
        if world.nodes_not_seeing("n2"):
            world.report_violation("one liar made the others bury a member")
            return
    rate = world.sum_metric("gossip_refutations") / for_s
    world.metrics["refutations a second"] = round(rate, 2)
    if rate > 6:
        world.report_violation(f"{rate:.0f} refutations a second")


@scenario("ringpop-143-perpetual-full-sync", nodes=16, members_only=True)
async def perpetual_full_sync(stage: ScenarioContext) -> None:
    """Views agree, but some remember dead that others never met: nobody compares them again.

    In Ringpop (143, 151) nodes whose memories of the dead differed sent each other their whole
    views for ever. Here the digest of a view takes in the living alone (`MemberTable.put`), and
    pings compare it, so that push/pulls end when these agree.
    """
    world = stage.cluster
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(2)
    await stage.faults.inject(Partition(island=("n0", "n1", "n2"), for_s=30.0))
    await trio.sleep(1)
    world.spawn(stage.faults.inject, FlashJoin(count=4, for_s=5.0))
    await stage.faults.inject(PowerLoss(node="n9"))
    await trio.sleep(45)
    newcomer = world.add_machine().name
    await world.start(newcomer)
    world.metrics["one view after s"] = await world.wait_for("one view", world.has_converged, 20.0)
    await trio.sleep(10)
    before = world.sum_metric("syncs_done")
    await trio.sleep(60)
    syncs = world.sum_metric("syncs_done") - before
    listed = {len(world.node(name).services.membership.members()) for name in world.running_names()}
    assert len(listed) > 1, "all remember the same dead, so that this shows nothing"
    world.metrics["push/pulls a node and minute"] = syncs / len(world.running_names())
    if syncs > len(world.running_names()) // 2:
        world.report_violation(f"{syncs} push/pulls in a minute in which nothing happened")


@scenario("serf-627-isolated-node", nodes=30, members_only=True)
async def isolated_node(stage: ScenarioContext) -> None:
    """A node is cut off from everybody: it does not go on to hold the others for alive.

    In Serf (627) the isolated node kept showing its old members as alive. Here suspicions that
    nobody can confirm end too (`MembershipState.on_suspicion_timeout`), and who has heard nobody at all for a minute looks
    at many at once instead of at one after another, ever more slowly (`SwimCore._on_probe_tick`).
    """
    world, for_s = stage.cluster, 240.0
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(2)
    struck = await stage.faults.inject(Isolation(node="n5", for_s=for_s))
    world.metrics["none alive after s"] = await world.wait_for(
        "the isolated node sees nobody alive", lambda: world.alive_members("n5") == {"n5"}, for_s
    )
    await trio.sleep(struck + for_s - world.clock.now)
    world.metrics["one view after s"] = await world.wait_for("one view", world.has_converged, 15.0)
