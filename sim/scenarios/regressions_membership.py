"""Reproduce join and rejoin failures reported in other systems.

Each scenario is named after the system and issue number, and runs only the membership layer.
"""

from dataclasses import replace

import trio

from gossipcache.dht.membership.member import Member
from gossipcache.model.config import SwimConfig
from gossipcache.model.ids import Address
from sim.cluster.cluster import PORT
from sim.faults import (
    ClockSkew,
    FlashJoin,
    Isolation,
    Kill,
    Leave,
    Partition,
    Pause,
    PowerLoss,
    Restart,
    RollingRestart,
)
from sim.harness.scenario import ScenarioContext, scenario
from sim.scenarios.helpers.member_views import get_member, get_member_state

OUTAGE_S = 120.0
HOUR_S = 3600.0
SLOW_SWIM_CONFIG = SwimConfig(
    probe_interval_s=60.0,
    dead_member_ttl_s=HOUR_S,
)
"""Probe 60 times slower than the default, and retain dead members for an hour, not a day."""


@scenario("memberlist-311-stale-dead-after-mass-restart", nodes=8, members_only=True)
async def stale_dead_after_mass_restart(ctx: ScenarioContext) -> None:
    """Restart all nodes but one with their clocks set back, while that one considers them dead.

    In memberlist (issue 311), stale reports of death had higher incarnations than the restarted
    nodes, which were then lost permanently. Here a node that sees a higher incarnation of itself
    jumps a full boot epoch past it (`MembershipState.refute`), and dead members are retried
    (`AntiEntropy.on_reconnect_tick`).
    """
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes)
    *others, replica = list(cluster.machines)
    for name in others:
        await ctx.faults.inject(ClockSkew(node=name, by_s=HOUR_S, for_s=20.0))
    await trio.sleep(30.0)
    assert cluster.has_converged(), "the nodes did not converge after the clock skew"
    injected_at = await ctx.faults.inject(Isolation(node=replica, for_s=OUTAGE_S))
    cluster.metrics["alone after s"] = await cluster.wait_for(
        "the isolated node marks the others dead",
        lambda: all(get_member_state(cluster, replica, name) == "dead" for name in others),
        within_s=OUTAGE_S,
    )
    await ctx.faults.inject(RollingRestart(nodes=tuple(others), down_s=3.0, interval_s=0.2))
    await trio.sleep(injected_at + OUTAGE_S - cluster.clock.now)
    cluster.metrics["converged after s"] = await cluster.wait_for(
        "views converge", cluster.has_converged, 30.0
    )


@scenario("memberlist-222-never-rejoins-after-outage", nodes=7, members_only=True)
async def rejoin_after_outage(ctx: ScenarioContext) -> None:
    """Kill the seeds and isolate a node for two minutes; it must rejoin unaided.

    memberlist (issue 222) and foca (issue 15) forget dead members, so neither side reconnects. Here
    dead members are retained, and one of them is retried every few seconds
    (`AntiEntropy.on_reconnect_tick`).
    """
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(2)
    *seeds, isolated = [*list(cluster.machines)[:3], list(cluster.machines)[-1]]
    for name in seeds:
        await ctx.faults.inject(Kill(node=name))
    await cluster.wait_for("the seeds are detected as down", cluster.has_converged, 20.0)
    await ctx.faults.inject(Isolation(node=isolated, for_s=OUTAGE_S))
    await trio.sleep(OUTAGE_S)
    if get_member_state(cluster, cluster.running_names()[0], isolated) != "dead":
        cluster.report_violation(f"{isolated} is not marked dead after two minutes of isolation")
    cluster.metrics["converged after s"] = await cluster.wait_for(
        "views converge", cluster.has_converged, 15.0
    )


@scenario("memberlist-140-rejoin-after-leave", nodes=6, members_only=True)
async def rejoin_after_leave(ctx: ScenarioContext) -> None:
    """Restart two nodes after a graceful leave, one of which had a fast clock earlier.

    In memberlist (issues 140, 217), a node that had left could not rejoin until the others forgot
    it. Here a new boot has a higher incarnation than the leave record (`compute_boot_incarnation`).
    If the clock went backwards, the node refutes that record (`MembershipState.refute`).
    """
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(2)
    gone = ("n3", "n4")
    await ctx.faults.inject(ClockSkew(node="n4", by_s=HOUR_S, for_s=5.0))
    await trio.sleep(10)
    for name in gone:
        await ctx.faults.inject(Leave(node=name))
    await cluster.wait_for(
        "both nodes have left",
        lambda: len(cluster.running_names()) == ctx.nodes - 2 and cluster.has_converged(),
        5.0,
    )
    for viewer in cluster.running_names():
        if {get_member_state(cluster, viewer, name) for name in gone} != {"left"}:
            cluster.report_violation(f"{viewer} did not record a graceful leave as 'left'")
    for name in gone:
        await ctx.faults.inject(Restart(node=name))
    cluster.metrics["converged after s"] = await cluster.wait_for(
        "views converge", cluster.has_converged, 10.0
    )


@scenario("cortex-2130-same-name-new-address", nodes=6, members_only=True)
async def same_name_new_address(ctx: ScenarioContext) -> None:
    """Restart a node at a new address and give its old address to another node.

    In Cortex (issue 2130) and memberlist (issue 229), a name was rejected at a new address until
    the old entry expired. Here a member is identified by its key, its latest signed record
    determines its address (`MembershipState.apply_record`), and an address maps to the member that
    claimed it last (`MemberTable.put`).
    """
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(2)
    left = cluster.machines["n4"]
    ip, listen = left.ip, left.config.listen
    # The successor answers for the old address at once, so an injected fault would count no hits.
    await cluster.kill("n4")
    cluster.change_address("n4")
    cluster.spawn(cluster.start, "n4")
    successor = cluster.add_machine(listen=listen)
    successor.ip = ip
    await cluster.start(successor.name)
    cluster.metrics["converged after s"] = await cluster.wait_for(
        "views converge", cluster.has_converged, 5.0
    )
    for viewer in cluster.running_names():
        for machine in (left, successor):
            member = get_member(cluster, viewer, machine.name)
            if member is None or member.address != machine.config.listen:
                cluster.report_violation(f"{viewer} has no current address for {machine.name}")


@scenario("foca-19-dead-forgotten", nodes=5, limit_s=2 * HOUR_S, members_only=True)
async def dead_member_retention(ctx: ScenarioContext) -> None:
    """Power off a node; it must be listed as dead until the retention period expires.

    foca (issue 19) forgot dead members after minutes, so stale gossip resurrected them. Here they
    are retained for `dead_member_ttl_s`, 24 hours by default (`MembershipState.mark_dead`).
    """
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes, swim=SLOW_SWIM_CONFIG)
    await trio.sleep(60.0)
    gone = f"n{ctx.nodes - 1}"
    await ctx.faults.inject(PowerLoss(node=gone))
    await cluster.wait_for(
        "the death is detected", cluster.has_converged, within_s=HOUR_S, poll_interval_s=10.0
    )
    await trio.sleep(0.9 * HOUR_S - cluster.clock.now)
    if any(get_member_state(cluster, viewer, gone) != "dead" for viewer in cluster.running_names()):
        cluster.report_violation(f"{gone} is not listed as dead during the retention period")
    await trio.sleep(0.6 * HOUR_S)
    if any(get_member(cluster, viewer, gone) is not None for viewer in cluster.running_names()):
        cluster.report_violation(f"{gone} is still listed after the retention period")


@scenario("foca-31-phantom-members", nodes=12, members_only=True)
async def phantom_members(ctx: ScenarioContext) -> None:
    """Churn nodes with new keys while one member is paused; no dead member may reappear.

    In foca (issues 30, 31), 400 nodes that restarted with new identities were listed as 6,000,
    because stale gossip resurrected forgotten members. Here dead members are retained and override
    a record with the same incarnation (`MembershipState.apply_record`), and they are not sent to
    joining nodes (`build_range_response`).
    """
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(2)
    marked_dead: set[tuple[str, str]] = set()
    revived: set[str] = set()

    def watch_view(viewer: str, name: str, member: Member) -> None:
        if member.state == "dead":
            marked_dead.add((viewer, name))
        elif (viewer, name) in marked_dead and not cluster.machines[name].is_up:
            revived.add(name)

    cluster.view_listeners.append(watch_view)
    for _ in range(3):
        cluster.spawn(ctx.faults.inject, FlashJoin(count=ctx.nodes, for_s=6.0))
        await trio.sleep(5.0)
        injected_at = await ctx.faults.inject(Pause(node="n5", for_s=12.0))
        await trio.sleep(injected_at + 13.0 - cluster.clock.now)
    await cluster.wait_for("views converge", cluster.has_converged, 30.0)
    new_node = cluster.add_machine().name
    await cluster.start(new_node)
    await cluster.wait_for("the new node sees all members", cluster.has_converged, 5.0)
    await trio.sleep(20)
    listed = len(cluster.node(new_node).services.membership.members())
    cluster.metrics["members listed by new node"] = listed
    if listed != ctx.nodes + 1 or not cluster.has_converged():
        cluster.report_violation(f"the new node lists {listed} members, expected {ctx.nodes + 1}")
    if revived:
        cluster.report_violation(f"{len(revived)} dead members reappeared without restarting")


@scenario("olric-243-split-at-start", nodes=12, members_only=True)
async def partition_at_startup(ctx: ScenarioContext) -> None:
    """Start all nodes with three seeds during a partition; they must form one cluster.

    Olric (issues 243, 254) split permanently, because a node that reached no seed at startup
    bootstrapped its own cluster. Here a node with several seeds waits for a response and retries
    missing seeds forever. A node that is contacted first joins through the node that contacted it
    (`AntiEntropy.on_reconnect_tick`).
    """
    cluster = ctx.cluster
    machines = [cluster.add_machine() for _ in range(ctx.nodes)]
    seeds = tuple(Address(machine.ip, PORT) for machine in machines[:3])
    for machine in machines:
        machine.config = replace(machine.config, join=seeds)
    names = list(cluster.machines)
    late, early = names[2], [name for name in names if name != names[2]]
    await ctx.faults.inject(Partition(island=tuple(names[1::2]), for_s=6.0))
    await cluster.start_all(early)
    await trio.sleep(6.0)

    def are_all_on_ring() -> bool:
        rings = {
            cluster.node(name).services.membership.ring().members
            for name in cluster.running_names()
        }
        return cluster.has_converged() and {len(members) for members in rings} == {
            len(cluster.running_names())
        }

    cluster.metrics["all nodes active after s"] = await cluster.wait_for(
        "all nodes are on the ring", are_all_on_ring, 10.0
    )
    await cluster.start(late)
    await cluster.wait_for("the third seed is on the ring", are_all_on_ring, 10.0)


@scenario("olric-253-common-seed-late", nodes=12, members_only=True)
async def common_seed_starts_last(ctx: ScenarioContext) -> None:
    """Start two groups whose only common seed starts last; they must merge through it.

    This split was reported in Olric (issues 253, 258). Here a node keeps retrying seeds that are
    not members yet, even after it has joined others (`AntiEntropy.on_reconnect_tick`).
    """
    cluster = ctx.cluster
    machines = [cluster.add_machine() for _ in range(ctx.nodes)]
    addresses = [Address(machine.ip, PORT) for machine in machines]
    *early, late = machines
    for number, machine in enumerate(early):
        seeds = (addresses[number % 2], addresses[-1])
        machine.config = replace(machine.config, join=seeds)
    late.config = replace(late.config, join=())
    await cluster.start_all(machine.name for machine in early)
    await trio.sleep(20)
    if len(cluster.alive_members("n0")) > ctx.nodes / 2:
        cluster.report_violation("the groups merged before their common seed started")
    await cluster.start(late.name)
    cluster.metrics["converged after s"] = await cluster.wait_for(
        "views converge", cluster.has_converged, 30.0
    )


@scenario("al8n-157-dead-notice-without-incarnation", nodes=6, members_only=True)
async def rejoin_after_false_death(ctx: ScenarioContext) -> None:
    """Pause a node until it is declared dead; it must rejoin with a higher incarnation.

    In al8n/memberlist (issue 157), a node could discard the notice of its own death without raising
    its incarnation, so the others kept it marked dead. Here a ping to a dead member carries the
    accusations (`DatagramWriter.send`), which the member then refutes.
    """
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(2)
    before = cluster.node("n3").services.membership.me.incarnation
    others = ctx.nodes - 1
    injected_at = await ctx.faults.inject(Pause(node="n3", for_s=40.0))
    await cluster.wait_for(
        "all nodes detect the pause",
        lambda: len(cluster.nodes_considering_down("n3")) == others,
        within_s=39.0,
    )
    await trio.sleep(injected_at + 40.0 - cluster.clock.now)
    cluster.metrics["converged after s"] = await cluster.wait_for(
        "views converge", cluster.has_converged, 8.0
    )
    for viewer in cluster.running_names():
        member = get_member(cluster, viewer, "n3")
        if member is None or member.incarnation <= before:
            cluster.report_violation(f"{viewer} did not see n3 rejoin with a higher incarnation")
