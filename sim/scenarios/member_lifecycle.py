"""Stop, pause, move and partition individual members."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

import trio

from gossipcache.dht.membership.snapshot import MIN_WRITE_INTERVAL_S
from gossipcache.model.config import StoreConfig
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
from sim.scenarios.helpers.member_views import (
    expect_never_marked_dead,
    get_member_state,
    is_on_ring,
)

CID = "notes.txt"
FILE_BYTES = 5 * PIECE_BYTES + 3


@scenario("leave")
async def graceful_leave(ctx: ScenarioContext) -> None:
    """Stop a node gracefully; the others must promptly mark it as left rather than dead."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, FILE_BYTES)
    others = [name for name in cluster.machines if name != "n1"]
    async with expect_never_marked_dead(cluster, "n1", others):
        await ctx.faults.inject(Leave(node="n1"))
        await cluster.expect_eventually(
            "all nodes see n1 as left",
            lambda: all(get_member_state(cluster, name, "n1") == "left" for name in others),
            within_s=2.0,
        )
    await cluster.export(others[-1], CID)


@scenario("rolling-upgrade", nodes=3)
async def rolling_upgrade(ctx: ScenarioContext) -> None:
    """Restart the nodes in turn with a new build; every node must list each one's build."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes, build="01" * 8)

    def are_builds_known() -> bool:
        builds = {name: machine.config.build for name, machine in cluster.machines.items()}
        views = [cluster.node(name).services.status.list_members() for name in builds]
        return all({member.name: member.build for member in view} == builds for view in views)

    for name, machine in cluster.machines.items():
        await cluster.stop(name)
        machine.config = replace(machine.config, build="02" * 8)
        await cluster.start(name)
        await cluster.expect_eventually(
            f"all nodes know the new build of {name}", are_builds_known, within_s=10.0
        )


@scenario("suspect-keeps-its-keys")
async def suspect_stays_on_ring(ctx: ScenarioContext) -> None:
    """Check that a scheduler stays on the ring while suspect and is removed once dead."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    others = [name for name in cluster.machines if name != "n1"]
    await trio.sleep(1.0)  # Let probing start on all nodes.
    await ctx.faults.inject(Pause(node="n1", for_s=2.0))
    suspected = False
    for _ in range(60):
        await trio.sleep(0.05)
        for name in others:
            suspected |= get_member_state(cluster, name, "n1") == "suspect"
            if not is_on_ring(cluster, name, "n1"):
                cluster.report_violation(f"{name} removed n1 from the ring during a brief pause")
                return
    assert suspected, "no node suspected the paused node"
    await cluster.expect_eventually(
        "the paused node is alive again",
        lambda: all("n1" in cluster.alive_members(name) for name in others),
        within_s=5.0,
    )
    await ctx.faults.inject(PowerLoss(node="n1"))
    await cluster.expect_eventually(
        "the powered-off node leaves the ring",
        lambda: not any(is_on_ring(cluster, name, "n1") for name in others),
        within_s=20.0,
    )


@scenario("moved-node")
async def node_address_change(ctx: ScenarioContext) -> None:
    """Restart a node at a new address and export a task from it."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    moving = list(cluster.machines)[-1]
    await cluster.import_content(moving, CID, FILE_BYTES)
    await ctx.faults.inject(AddressChange(node=moving))
    await cluster.wait_converged(ctx.nodes, within_s=20.0)
    final_checks.check_download_sources(
        cluster, await cluster.export("n1", CID, timeout_s=20), (moving,)
    )


@scenario("partition-without-seeds", nodes=6)
async def partition_without_seeds(ctx: ScenarioContext) -> None:
    """Kill the seeds, then partition the remaining nodes; the cluster must reconverge."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    seeds, rest = list(cluster.machines)[:3], list(cluster.machines)[3:]
    for name in seeds:
        await ctx.faults.inject(Kill(node=name))
    await cluster.wait_converged(len(rest))
    island = set(rest[:1])
    injected_at = await ctx.faults.inject(Partition(island=tuple(rest[:1]), for_s=40.0))
    await cluster.expect_eventually(
        "both sides detect the partition",
        lambda: all(
            cluster.alive_members(name) == (island if name in island else set(rest) - island)
            for name in rest
        ),
        within_s=35.0,
    )
    await trio.sleep_until(injected_at + 40.0)
    await cluster.wait_converged(len(rest))


@scenario("power-loss-everywhere", nodes=7)
async def rejoin_after_total_power_loss(ctx: ScenarioContext) -> None:
    """Retire the seeds, cut all power, and restart the nodes without any seed address.

    The nodes must rejoin from their member snapshots, even though one has changed its address.
    """
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    seeds, rest = list(cluster.machines)[:3], list(cluster.machines)[3:]
    for name in seeds:
        await ctx.faults.inject(Leave(node=name))
    await cluster.wait_converged(len(rest))
    await cluster.import_content(rest[0], CID, FILE_BYTES, copies=2)
    await trio.sleep(MIN_WRITE_INTERVAL_S + 1.0)
    for name in rest:
        await cluster.kill(name, power_loss=True)
    cluster.change_address(rest[1])
    for name in reversed(rest):
        machine = cluster.machines[name]
        machine.config = replace(machine.config, join=())
        await cluster.start(name)
        await trio.sleep(20.0)
    await cluster.wait_converged(len(rest), within_s=10.0)
    await cluster.export(rest[-1], CID, timeout_s=20)


@scenario("rolling-reboot", nodes=6, limit_s=1800.0)
async def rolling_reboot(ctx: ScenarioContext) -> None:
    """Reboot every machine, one or two at a time; no file may be copied because of it."""
    await ctx.cluster.start_cluster(ctx.nodes)
    await _reboot_all_machines(ctx, (ctx.cluster.stop,))


@scenario("rolling-hard-reboot", nodes=6, limit_s=1800.0)
async def rolling_hard_reboot(ctx: ScenarioContext) -> None:
    """Reboot machines with or without notice, within a raised grace period; nothing is copied."""
    await ctx.cluster.start_cluster(ctx.nodes, store=StoreConfig(crash_grace_period_s=600.0))
    await _reboot_all_machines(ctx, (ctx.cluster.stop, ctx.cluster.kill))


@scenario("alternating-reboots", nodes=2)
async def alternating_reboots(ctx: ScenarioContext) -> None:
    """Import on each of two machines while the other is off; both must soon have every file."""
    cluster = ctx.cluster
    await cluster.start_cluster(2)
    await trio.sleep(MIN_WRITE_INTERVAL_S + 1.0)
    for writer, other in (("n0", "n1"), ("n1", "n0")):
        await cluster.stop(other)
        await cluster.import_content(writer, f"from-{writer}", FILE_BYTES, copies=2)
        await cluster.start(other)
        await cluster.wait_converged(2)

    def has_all_copies() -> bool:
        tasks = (
            task
            for name in ("n0", "n1")
            for task in cluster.node(name).services.store_lister.list_tasks()
        )
        return sum(task.complete for task in tasks) == 4

    await cluster.expect_eventually("each file has two copies", has_all_copies, within_s=40.0)


async def _reboot_all_machines(
    ctx: ScenarioContext, shutdowns: Sequence[Callable[[str], Awaitable[object]]]
) -> None:
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    names = list(cluster.machines)
    for number in range(20):
        await cluster.import_content(rng.choice(names), f"part-{number}", 100, copies=2)
    await trio.sleep(MIN_WRITE_INTERVAL_S + 1.0)

    def count_copies() -> int:
        return sum(len(cluster.node(name).services.store_lister.list_tasks()) for name in names)

    async def reboot(name: str) -> None:
        await rng.choice(shutdowns)(name)
        await trio.sleep(rng.choice((0.5, 20.0, 120.0)))
        await cluster.start(name)

    before, remaining = count_copies(), rng.sample(names, len(names))
    while remaining:
        async with trio.open_nursery() as nursery:
            for _ in range(min(len(remaining), rng.randint(1, 2))):
                nursery.start_soon(reboot, remaining.pop())
        await cluster.wait_converged(ctx.nodes)
    await trio.sleep(70.0)
    if (after := count_copies()) != before:
        cluster.report_violation(f"the number of copies changed from {before} to {after}")


@scenario("clock-behind")
async def clock_behind(ctx: ScenarioContext) -> None:
    """Restart a node with its clock minutes behind; it must still refute suspicions."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n1", CID, FILE_BYTES)
    await ctx.faults.inject(ClockSkew(node="n1", by_s=-200.0, for_s=60.0))
    await cluster.wait_converged(ctx.nodes, within_s=20.0)
    await ctx.faults.inject(Pause(node="n1", for_s=3.0))
    await trio.sleep(15.0)
    await cluster.wait_converged(ctx.nodes, within_s=1.0)
    final_checks.check_download_sources(
        cluster, await cluster.export("n2", CID, timeout_s=20), ("n1",)
    )


@scenario("clock-month-off")
async def clock_off_by_one_month(ctx: ScenarioContext) -> None:
    """Set a node's clock a month back, then ahead, and isolate it; files must not expire early."""
    cluster, day_s = ctx.cluster, 24 * 3600.0
    await cluster.start_cluster(ctx.nodes)
    await ctx.faults.inject(ClockStepBack(node="n1", by_s=30 * day_s, for_s=5.0))
    await cluster.import_content("n1", CID, FILE_BYTES, ttl_s=7 * day_s)
    await trio.sleep(6.0)
    await ctx.faults.inject(ClockStepForward(node="n1", by_s=30 * day_s, for_s=120.0))
    await cluster.run_on_node(
        "n1", lambda node: node.services.sweeper.sweep_and_collect_garbage(dry_run=False)
    )
    await ctx.faults.inject(Isolation(node="n1", for_s=40.0))
    await trio.sleep(30.0)
    await cluster.run_on_node(
        "n1", lambda node: node.services.sweeper.sweep_and_collect_garbage(dry_run=False)
    )
    await trio.sleep(10.0)
    await cluster.wait_converged(ctx.nodes)
    final_checks.check_download_sources(
        cluster, await cluster.export("n2", CID, timeout_s=20), ("n1",)
    )
