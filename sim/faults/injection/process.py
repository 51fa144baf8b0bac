"""Handlers for the faults in `sim.faults.process`."""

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
from sim.faults.injection.dispatch import HitCounter, Injection, fault_handler, no_hits
from sim.storage.disk import SimDisk


@fault_handler(Kill)
async def _inject_kill(injection: Injection, fault: Kill) -> HitCounter:
    return await kill_node(injection.cluster, fault.node)


@fault_handler(PowerLoss)
async def _inject_power_loss(injection: Injection, fault: PowerLoss) -> HitCounter:
    return await kill_node(injection.cluster, fault.node, power_loss=fault.lost)


async def kill_node(cluster: SimCluster, name: str, *, power_loss: str = "") -> HitCounter:
    """Kill a node. Its open streams, and packets sent to it afterwards, count as hits."""
    machine = cluster.machines.get(name)
    instance = machine.instance if machine is not None else None
    if instance is None:
        return no_hits
    open_streams = 0 if instance.is_stopping else len(instance.host.streams)
    await cluster.kill(name, power_loss=bool(power_loss), lose_all=power_loss == "all")
    return lambda: open_streams + instance.host.missed_packets


async def start_unless_in_outage(cluster: SimCluster, name: str) -> None:
    """Start a node, unless an ongoing outage is keeping it down and will restart it later."""
    if not cluster.machines[name].active_outages:
        await cluster.start(name)


async def _run_outage(cluster: SimCluster, name: str, down_s: float) -> HitCounter:
    """Kill a node and restart it once all overlapping outages have ended."""
    machine = cluster.machines[name]
    machine.active_outages += 1
    hits = await kill_node(cluster, name)
    await trio.sleep(down_s)
    machine.active_outages -= 1
    await start_unless_in_outage(cluster, name)
    return hits


@fault_handler(Restart)
async def _inject_restart(injection: Injection, fault: Restart) -> HitCounter:
    cluster = injection.cluster
    if fault.node not in cluster.machines or cluster.machines[fault.node].is_up:
        return no_hits
    if fault.wiped:
        cluster.wipe_disk(fault.node)
    await start_unless_in_outage(cluster, fault.node)
    return lambda: 1


@fault_handler(OldSnapshot)
async def _inject_old_snapshot(injection: Injection, fault: OldSnapshot) -> HitCounter:
    cluster, name = injection.cluster, fault.node
    if injection.running_instance(name) is None:
        return no_hits
    image = cluster.machines[name].disk.medium.snapshot()
    await trio.sleep(fault.after_s)
    while cluster.machines[name].is_up:  # Another fault may restart it at the same instant.
        await cluster.kill(name)
    cluster.machines[name].disk = SimDisk(medium=image)
    cluster.oracle.record_disk_rollback(name)
    await start_unless_in_outage(cluster, name)
    return lambda: 1


@fault_handler(Leave)
async def _inject_leave(injection: Injection, fault: Leave) -> HitCounter:
    if injection.running_instance(fault.node) is None:
        return no_hits
    await injection.cluster.stop(fault.node)
    return lambda: 1


@fault_handler(Pause)
async def _inject_pause(injection: Injection, fault: Pause) -> HitCounter:
    instance = injection.running_instance(fault.node)
    if instance is None:
        return no_hits
    instance.process.suspend()
    injection.schedule_undo(fault.for_s, instance.process.resume)
    return lambda: instance.process.deferred_wakeups


@fault_handler(Stall)
async def _inject_stall(injection: Injection, fault: Stall) -> HitCounter:
    instance = injection.running_instance(fault.node)
    if instance is None:
        return no_hits

    def stall() -> None:
        instance.process.suspend()
        injection.schedule_undo(fault.stall_s, instance.process.resume)

    for turn in range(max(1, int(fault.for_s / fault.every_s))):
        injection.schedule_action(turn * fault.every_s, stall)
    return lambda: instance.process.deferred_wakeups


@fault_handler(SlowCpu)
async def _inject_slow_cpu(injection: Injection, fault: SlowCpu) -> HitCounter:
    instance = injection.running_instance(fault.node)
    if instance is None:
        return no_hits
    machine = injection.cluster.machines[fault.node]
    injection.add_temporary_condition(
        machine.step_delays_s, fault.step_s, fault.for_s, machine.apply_cpu_slowdown
    )
    return lambda: instance.process.delayed_steps


@fault_handler(RollingRestart)
async def _inject_rolling_restart(injection: Injection, fault: RollingRestart) -> HitCounter:
    hits: list[HitCounter] = []
    for name in fault.nodes:
        if injection.running_instance(name) is None:
            continue
        hits.append(await _run_outage(injection.cluster, name, fault.down_s))
        await trio.sleep(fault.interval_s)
    return lambda: sum(item() for item in hits)


@fault_handler(SchedulerDeath)
async def _inject_scheduler_death(injection: Injection, fault: SchedulerDeath) -> HitCounter:
    cluster = injection.cluster
    hits: list[HitCounter] = []

    async def take_down(name: str) -> None:
        hits.append(await _run_outage(cluster, name, fault.down_s))

    async with trio.open_nursery() as nursery:
        for name, machine in cluster.machines.items():
            is_affected = machine.is_up or machine.active_outages > 0
            if is_affected and "scheduler" in machine.config.roles:
                nursery.start_soon(take_down, name)
    return lambda: sum(item() for item in hits)


@fault_handler(CrashLoop)
async def _inject_crash_loop(injection: Injection, fault: CrashLoop) -> HitCounter:
    hits: list[HitCounter] = []
    for _ in range(fault.times):
        if injection.running_instance(fault.node) is None:
            break
        hits.append(await _run_outage(injection.cluster, fault.node, fault.down_s))
        await trio.sleep(fault.up_s)
    return lambda: sum(item() for item in hits)


@fault_handler(FlashJoin)
async def _inject_flash_join(injection: Injection, fault: FlashJoin) -> HitCounter:
    cluster = injection.cluster
    joiners = [cluster.add_machine() for _ in range(fault.count)]
    for joiner in joiners:
        joiner.is_temporary = True
    async with trio.open_nursery() as nursery:
        for joiner in joiners:
            nursery.start_soon(cluster.start, joiner.name)
    await trio.sleep(fault.for_s)
    hits = [await kill_node(cluster, joiner.name) for joiner in joiners]
    return lambda: sum(item() for item in hits)


@fault_handler(ClonedKey)
async def _inject_cloned_key(injection: Injection, fault: ClonedKey) -> HitCounter:
    cluster = injection.cluster
    if fault.node not in cluster.machines:
        return no_hits
    original = cluster.machines[fault.node]
    clone = cluster.add_machine(join=(Address(original.ip, 7100), *original.config.join))
    clone.identity, clone.credentials = original.identity, original.credentials
    # The clone does not share the original's current or future disk defects.
    clone.disk = SimDisk(medium=replace(original.disk.medium.snapshot(), defects=[]))
    clone.is_temporary = True
    await cluster.start(clone.name)
    instance = clone.instance
    conflicts = 0
    assert instance is not None
    await trio.sleep(fault.for_s)
    for item in (instance, injection.running_instance(fault.node)):
        if item is not None and not item.is_stopping:
            conflicts += int(item.node.metrics.value("gossip_refutations"))
    for name in cluster.running_names():
        membership = cluster.node(name).services.membership
        resolved = membership.resolve(clone.identity.node_id)
        conflicts += name != clone.name and resolved is not None and resolved.host == clone.ip
        conflicts += any(item.code == DuplicateNodeKey.code for item in membership.list_problems())
    await kill_node(cluster, clone.name)
    return lambda: conflicts
