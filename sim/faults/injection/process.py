"""Applies what befalls processes and their machines."""

from __future__ import annotations

from dataclasses import replace

import trio

from gossipcache.errors import DuplicateNodeKey
from gossipcache.model.ids import Address
from sim.cluster.cluster import SimCluster
from sim.faults import (
    ClonedKey,
    CrashLoop,
    FlashJoin,
    Kill,
    Leave,
    OldSnapshot,
    Pause,
    PowerLoss,
    Restart,
    RollingRestart,
    SchedulerDeath,
    SlowCpu,
    Stall,
)
from sim.faults.injection.dispatch import Bites, Strike, applies, nothing
from sim.storage.disk import SimDisk


@applies(Kill)
async def _kill(strike: Strike, fault: Kill) -> Bites:
    return await kill(strike.world, fault.node)


@applies(PowerLoss)
async def _lose_power(strike: Strike, fault: PowerLoss) -> Bites:
    return await kill(strike.world, fault.node, power_loss=fault.lost)


async def kill(world: SimCluster, name: str, *, power_loss: str = "") -> Bites:
    """Ends a node's process; bites whoever was connected, or calls it in vain."""
    machine = world.machines.get(name)
    life = machine.instance if machine is not None else None
    if life is None:
        return nothing
    open_streams = 0 if life.is_stopping else len(life.host.streams)
    await world.kill(name, power_loss=bool(power_loss), lose_all=power_loss == "all")
    return lambda: open_streams + life.host.missed_packets


async def start(world: SimCluster, name: str) -> None:
    """Starts a dead node. If another fault keeps it down, that fault starts it when it ends."""
    if not world.machines[name].outages:
        await world.start(name)


async def _outage(world: SimCluster, name: str, down_s: float) -> Bites:
    """Kills a node, and starts it again when no fault keeps it down any more."""
    machine = world.machines[name]
    machine.outages += 1
    bites = await kill(world, name)
    await trio.sleep(down_s)
    machine.outages -= 1
    await start(world, name)
    return bites


@applies(Restart)
async def _restart(strike: Strike, fault: Restart) -> Bites:
    world = strike.world
    if fault.node not in world.machines or world.machines[fault.node].is_up:
        return nothing
    if fault.wiped:
        world.wipe_disk(fault.node)
    await start(world, fault.node)
    return lambda: 1


@applies(OldSnapshot)
async def _restore(strike: Strike, fault: OldSnapshot) -> Bites:
    world, name = strike.world, fault.node
    if strike.life(name) is None:
        return nothing
    image = world.machines[name].disk.medium.snapshot()
    await trio.sleep(fault.after_s)
    while world.machines[name].is_up:  # another fault may start it at this instant
        await world.kill(name)
    world.machines[name].disk = SimDisk(medium=image)
    world.oracle.record_disk_rollback(name)
    await start(world, name)
    return lambda: 1


@applies(Leave)
async def _leave(strike: Strike, fault: Leave) -> Bites:
    if strike.life(fault.node) is None:
        return nothing
    await strike.world.stop(fault.node)
    return lambda: 1


@applies(Pause)
async def _pause(strike: Strike, fault: Pause) -> Bites:
    life = strike.life(fault.node)
    if life is None:
        return nothing
    life.process.suspend()
    strike.ends(fault.for_s, life.process.resume)
    return lambda: life.process.deferred_wakeups


@applies(Stall)
async def _stall(strike: Strike, fault: Stall) -> Bites:
    life = strike.life(fault.node)
    if life is None:
        return nothing

    def stall() -> None:
        life.process.suspend()
        strike.ends(fault.stall_s, life.process.resume)

    for turn in range(max(1, int(fault.for_s / fault.every_s))):
        strike.begins(turn * fault.every_s, stall)
    return lambda: life.process.deferred_wakeups


@applies(SlowCpu)
async def _slow_cpu(strike: Strike, fault: SlowCpu) -> Bites:
    life = strike.life(fault.node)
    if life is None:
        return nothing
    machine = strike.world.machines[fault.node]
    strike.stands(machine.step_delays_s, fault.step_s, fault.for_s, machine.apply_cpu_slowdown)
    return lambda: life.process.delayed_steps


@applies(RollingRestart)
async def _restart_in_turn(strike: Strike, fault: RollingRestart) -> Bites:
    bites: list[Bites] = []
    for name in fault.nodes:
        if strike.life(name) is None:
            continue
        bites.append(await _outage(strike.world, name, fault.down_s))
        await trio.sleep(fault.interval_s)
    return lambda: sum(each() for each in bites)


@applies(SchedulerDeath)
async def _kill_schedulers(strike: Strike, fault: SchedulerDeath) -> Bites:
    world = strike.world
    bites: list[Bites] = []

    async def strike_down(name: str) -> None:
        bites.append(await _outage(world, name, fault.down_s))

    async with trio.open_nursery() as nursery:
        for name, machine in world.machines.items():
            is_there = machine.is_up or machine.outages > 0
            if is_there and "scheduler" in machine.config.roles:
                nursery.start_soon(strike_down, name)
    return lambda: sum(each() for each in bites)


@applies(CrashLoop)
async def _crash_again_and_again(strike: Strike, fault: CrashLoop) -> Bites:
    bites: list[Bites] = []
    for _ in range(fault.times):
        if strike.life(fault.node) is None:
            break
        bites.append(await _outage(strike.world, fault.node, fault.down_s))
        await trio.sleep(fault.up_s)
    return lambda: sum(each() for each in bites)


@applies(FlashJoin)
async def _join_in_a_flash(strike: Strike, fault: FlashJoin) -> Bites:
    world = strike.world
    visitors = [world.add_machine() for _ in range(fault.count)]
    for visitor in visitors:
        visitor.is_temporary = True
    async with trio.open_nursery() as nursery:
        for visitor in visitors:
            nursery.start_soon(world.start, visitor.name)
    await trio.sleep(fault.for_s)
    bites = [await kill(world, visitor.name) for visitor in visitors]
    return lambda: sum(each() for each in bites)


@applies(ClonedKey)
async def _clone(strike: Strike, fault: ClonedKey) -> Bites:
    world = strike.world
    if fault.node not in world.machines:
        return nothing
    original = world.machines[fault.node]
    clone = world.add_machine(join=(Address(original.ip, 7100), *original.config.join))
    clone.identity, clone.credentials = original.identity, original.credentials
    # What is wrong with the disk of the original is not copied, and neither is what comes later.
    clone.disk = SimDisk(medium=replace(original.disk.medium.snapshot(), defects=[]))
    clone.is_temporary = True
    await world.start(clone.name)
    life = clone.instance
    confused = 0
    assert life is not None
    await trio.sleep(fault.for_s)
    for each in (life, strike.life(fault.node)):
        if each is not None and not each.is_stopping:
            confused += int(each.node.metrics.value("gossip_refutations"))
    for name in world.running_names():
        membership = world.node(name).services.membership
        believed = membership.resolve(clone.identity.node_id)
        confused += name != clone.name and believed is not None and believed.host == clone.ip
        confused += any(each.code == DuplicateNodeKey.code for each in membership.list_problems())
    await kill(world, clone.name)
    return lambda: confused
