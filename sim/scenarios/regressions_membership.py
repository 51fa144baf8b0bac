"""Failures that other systems met in the field, on bare nodes: members that are not believed.

Each scenario is named after the system and its issue; `docs/how-to/simulator.md` lists them all.
"""

from __future__ import annotations

from dataclasses import replace

import trio

from gossipcache.dht.membership.member import Member
from gossipcache.model.config import SwimConfig
from gossipcache.model.ids import Address
from sim.cluster.cluster import PORT
from sim.faults import (
    AddressChange,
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
from sim.scenarios.helpers.member_views import member_on, state_on

AWAY_S = 120.0
HOUR_S = 3600.0
SLOW = SwimConfig(
    probe_interval_s=60.0,
    probe_timeout_s=30.0,
    dead_member_ttl_s=HOUR_S,
)
"""Sixty times slower than the defaults. The dead are kept for an hour, in the place of a day."""


@scenario("memberlist-311-stale-dead-after-mass-restart", nodes=8, members_only=True)
async def stale_dead_after_mass_restart(stage: ScenarioContext) -> None:
    """Clocks that ran ahead are set right, all but one restart, and that one says they are dead.

    In memberlist the rumours, which stand at higher incarnations than the new lives, made the
    cluster forget its members for good. Here a node that hears of an incarnation of its key above
    its own outbids it by a boot epoch (`View.refute`), and who holds somebody for dead tries
    him again (`AntiEntropy.on_reconnect_tick`).
    """
    world = stage.cluster
    await world.add_converged_nodes(stage.nodes)
    *others, replica = list(world.machines)
    for name in others:
        await stage.faults.inject(ClockSkew(node=name, by_s=HOUR_S, for_s=20.0))
    await trio.sleep(30.0)
    assert world.has_converged(), "the nodes whose clocks are ahead see each other"
    struck = await stage.faults.inject(Isolation(node=replica, for_s=AWAY_S))
    world.metrics["alone after s"] = await world.wait_for(
        "the one cut off holds the others for dead",
        lambda: all(state_on(world, replica, name) == "dead" for name in others),
        within_s=AWAY_S,
    )
    await stage.faults.inject(RollingRestart(nodes=tuple(others), down_s=3.0, interval_s=0.2))
    await trio.sleep(struck + AWAY_S - world.clock.now)
    world.metrics["one view after s"] = await world.wait_for("one view", world.has_converged, 30.0)


@scenario("memberlist-222-never-rejoins-after-outage", nodes=7, members_only=True)
async def never_rejoins_after_outage(stage: ScenarioContext) -> None:
    """A node whose seeds are gone is cut off for two minutes, and comes back by itself.

    memberlist (222) and foca (15) drop whom they hold for dead, so that neither side calls the
    other again. Here the dead are remembered, and one of them is tried every few seconds
    (`AntiEntropy.on_reconnect_tick`).
    """
    world = stage.cluster
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(2)
    *seeds, lonely = [*list(world.machines)[:3], list(world.machines)[-1]]
    for name in seeds:
        await stage.faults.inject(Kill(node=name))
    await world.wait_for("the seeds are missed", world.has_converged, 20.0)
    await stage.faults.inject(Isolation(node=lonely, for_s=AWAY_S))
    await trio.sleep(AWAY_S)
    if state_on(world, world.running_names()[0], lonely) != "dead":
        world.report_violation(f"{lonely} was away for two minutes, and is not missed")
    world.metrics["one view after s"] = await world.wait_for("one view", world.has_converged, 15.0)


@scenario("memberlist-140-rejoin-after-leave", nodes=6, members_only=True)
async def rejoin_after_leave(stage: ScenarioContext) -> None:
    """Two nodes leave and come back, one of them with a clock that ran ahead before its goodbye.

    In memberlist (140, 217) who had left was not let in again until the others forgot him. Here
    a later life outranks the goodbye (`boot_incarnation`), and where the clock went back, the
    goodbye that the node is shown is outbid (`View.refute`).
    """
    world = stage.cluster
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(2)
    gone = ("n3", "n4")
    await stage.faults.inject(ClockSkew(node="n4", by_s=HOUR_S, for_s=5.0))
    await trio.sleep(10)
    for name in gone:
        await stage.faults.inject(Leave(node=name))
    await world.wait_for(
        "both have left",
        lambda: len(world.running_names()) == stage.nodes - 2 and world.has_converged(),
        5.0,
    )
    for viewer in world.running_names():
        if {state_on(world, viewer, name) for name in gone} != {"left"}:
            world.report_violation(f"{viewer} takes a goodbye for a crash")
    for name in gone:
        await stage.faults.inject(Restart(node=name))
    world.metrics["one view after s"] = await world.wait_for("one view", world.has_converged, 10.0)


@scenario("cortex-2130-same-name-new-address", nodes=6, members_only=True)
async def same_name_new_address(stage: ScenarioContext) -> None:
    """A node comes back under its name at a new address, and a stranger takes the old one.

    In Cortex (2130, memberlist 229) the name was refused at any other address until its old life
    had timed out. Here a member is its key, and the newest record that the key signed says where
    it is (`MembershipState.apply_record`); an address belongs to who gave it last (`MemberTable.put`).
    """
    world = stage.cluster
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(2)
    left = world.machines["n4"]
    ip, listen = left.ip, left.config.listen
    world.spawn(stage.faults.inject, AddressChange(node="n4"))
    await trio.sleep(0.001)  # n4 has left its address, and does not serve yet
    stranger = world.add_machine(listen=listen)
    stranger.ip = ip
    await world.start(stranger.name)
    world.metrics["one view after s"] = await world.wait_for("one view", world.has_converged, 5.0)
    for viewer in world.running_names():
        for machine in (left, stranger):
            member = member_on(world, viewer, machine.name)
            if member is None or member.address != machine.config.listen:
                world.report_violation(f"{viewer} looks for {machine.name} where it is not")


@scenario("foca-19-dead-forgotten", nodes=5, limit_s=2 * HOUR_S, members_only=True)
async def dead_forgotten(stage: ScenarioContext) -> None:
    """A node is off for most of the time for which the dead are kept: all know that it is dead, and
    forget it later.

    foca (19) forgot its dead after minutes, so that the next stale rumour brought them back.
    Here they are kept for `dead_member_ttl_s`, 24 h by default (`MembershipState.mark_dead`).
    """
    world = stage.cluster
    await world.add_converged_nodes(stage.nodes, swim=SLOW)
    await trio.sleep(60.0)
    gone = f"n{stage.nodes - 1}"
    await stage.faults.inject(PowerLoss(node=gone))
    await world.wait_for("it is missed", world.has_converged, within_s=HOUR_S, poll_interval_s=10.0)
    await trio.sleep(0.9 * HOUR_S - world.clock.now)
    if any(state_on(world, viewer, gone) != "dead" for viewer in world.running_names()):
        world.report_violation(f"{gone}, which is off, is not remembered as dead")
    await trio.sleep(0.6 * HOUR_S)
    if any(member_on(world, viewer, gone) is not None for viewer in world.running_names()):
        world.report_violation(f"{gone} was off for long, and is still listed")


@scenario("foca-31-phantom-members", nodes=12, members_only=True)
async def phantom_members(stage: ScenarioContext) -> None:
    """Nodes come with new keys again and again, while one that knows them all for alive sleeps.

    With foca (30, 31) four hundred nodes that restarted under new identities were listed as six
    thousand: the forgotten dead came back by stale rumours. Here the dead are remembered and
    outrank a record of their incarnation (`MembershipState.apply_record`); a newcomer is not told of them at all
    (`sync.diff`).
    """
    world = stage.cluster
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(2)
    buried: set[tuple[str, str]] = set()
    revived: set[str] = set()

    def look(viewer: str, name: str, member: Member) -> None:
        if member.state == "dead":
            buried.add((viewer, name))
        elif (viewer, name) in buried and not world.machines[name].is_up:
            revived.add(name)

    world.view_listeners.append(look)
    for _ in range(3):
        world.spawn(stage.faults.inject, FlashJoin(count=stage.nodes, for_s=6.0))
        await trio.sleep(5.0)
        struck = await stage.faults.inject(Pause(node="n5", for_s=12.0))
        await trio.sleep(struck + 13.0 - world.clock.now)
    await world.wait_for("one view", world.has_converged, 30.0)
    newcomer = world.add_machine().name
    await world.start(newcomer)
    await world.wait_for("the newcomer sees all", world.has_converged, 5.0)
    await trio.sleep(20)
    listed = len(world.node(newcomer).services.membership.members())
    world.metrics["listed by a newcomer"] = listed
    if listed != stage.nodes + 1 or not world.has_converged():
        world.report_violation(
            f"a newcomer lists {listed} members, and {stage.nodes + 1} are there"
        )
    if revived:
        world.report_violation(f"{len(revived)} members that died came back without a new life")


@scenario("olric-243-split-at-start", nodes=12, members_only=True)
async def split_at_start(stage: ScenarioContext) -> None:
    """All start at once with three seeds, in halves that do not reach each other: one cluster.

    Olric (243, 254) became two clusters that never met: whoever found no seed at its start founded
    his own. Here a node with several seeds waits until another node has answered, and missing
    seeds are tried for ever; whom others called first joins through them
    (`AntiEntropy.on_reconnect_tick`).
    """
    world = stage.cluster
    machines = [world.add_machine() for _ in range(stage.nodes)]
    seeds = tuple(Address(machine.ip, PORT) for machine in machines[:3])
    for machine in machines:
        machine.config = replace(machine.config, join=seeds)
    names = list(world.machines)
    late, early = names[2], [name for name in names if name != names[2]]
    await stage.faults.inject(Partition(island=tuple(names[1::2]), for_s=6.0))
    await world.start_all(early)
    await trio.sleep(6.0)

    def all_serve() -> bool:
        rings = {
            world.node(name).services.membership.ring().members for name in world.running_names()
        }
        return world.has_converged() and {len(members) for members in rings} == {
            len(world.running_names())
        }

    world.metrics["all serve after s"] = await world.wait_for("all serve", all_serve, 10.0)
    await world.start(late)
    await world.wait_for("the third seed serves too", all_serve, 10.0)


@scenario("olric-253-common-seed-late", nodes=12, members_only=True)
async def common_seed_late(stage: ScenarioContext) -> None:
    """Two halves start whose only common seed comes last: they become one cluster through it.

    The same split (253, 258). Here a seed that is not a member yet is tried again and again, also
    by who has company (`AntiEntropy.on_reconnect_tick`).
    """
    world = stage.cluster
    machines = [world.add_machine() for _ in range(stage.nodes)]
    addresses = [Address(machine.ip, PORT) for machine in machines]
    *early, late = machines
    for number, machine in enumerate(early):
        seeds = (addresses[number % 2], addresses[-1])
        machine.config = replace(machine.config, join=seeds)
    late.config = replace(late.config, join=())
    await world.start_all(machine.name for machine in early)
    await trio.sleep(20)
    if len(world.alive_members("n0")) > stage.nodes / 2:
        world.report_violation("the halves found each other before their common seed was there")
    await world.start(late.name)
    world.metrics["one view after s"] = await world.wait_for("one view", world.has_converged, 30.0)


@scenario("al8n-157-dead-notice-without-incarnation", nodes=6, members_only=True)
async def dead_notice_without_incarnation(stage: ScenarioContext) -> None:
    """A node that slept through its death is told, and claims a higher incarnation at once.

    In al8n/memberlist (157) a notice of death about the node itself could be dropped without
    raising its incarnation, so that it stayed dead for the others. Here a ping to somebody who
    is held for dead carries the proof (`DatagramWriter.send`), and this member refutes it.
    """
    world = stage.cluster
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(2)
    before = world.node("n3").services.membership.me.incarnation
    others = stage.nodes - 1
    struck = await stage.faults.inject(Pause(node="n3", for_s=40.0))
    await world.wait_for(
        "all miss it", lambda: len(world.nodes_not_seeing("n3")) == others, within_s=39.0
    )
    await trio.sleep(struck + 40.0 - world.clock.now)
    world.metrics["one view after s"] = await world.wait_for("one view", world.has_converged, 8.0)
    for viewer in world.running_names():
        member = member_on(world, viewer, "n3")
        if member is None or member.incarnation <= before:
            world.report_violation(f"on {viewer} n3 lives at an incarnation at which it died")
