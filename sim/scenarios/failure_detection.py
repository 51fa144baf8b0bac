"""Measure the latency and false positive rate of failure detection."""

import statistics
from collections.abc import Callable, Container

import trio

from gossipcache.dht.membership.member import Member
from sim.cluster.cluster import SimCluster
from sim.faults import (
    AnyFault,
    Delay,
    FlappingPartition,
    Kill,
    Leave,
    Loss,
    PowerLoss,
    Restart,
)
from sim.harness.scenario import ScenarioContext, scenario

HOUR_S = 3600.0
TRIAL_COUNT = 20
MAX_FALSE_DEATHS = 20
"""The limit for 16 nodes. Plain SWIM (2002), without local health awareness, had 1,190."""
TRIAL_INTERVAL_S = 10.0
"""Time between trials, so that local health scores recover from the failed probes."""
QUICK_RESTART_DELAYS_S = (0.2, 0.4, 0.6, 0.8, 1.0, 1.2)
"""Together they span a probe interval, so that some restart falls within a probe."""


@scenario("crash-noticed", nodes=50, limit_s=4 * HOUR_S, members_only=True)
async def crash_detection(ctx: ScenarioContext) -> None:
    """Kill processes one at a time and measure how long all nodes take to detect it."""
    times_s = await _measure_detection_times(ctx, lambda name: Kill(node=name))
    _check_detection_times(ctx.cluster, times_s, median_s=2.5, longest_s=4.0)


@scenario("silence-noticed", nodes=50, members_only=True)
async def power_loss_detection(ctx: ScenarioContext) -> None:
    """Power off machines one at a time and measure how long all nodes take to detect it."""
    times_s = await _measure_detection_times(ctx, lambda name: PowerLoss(node=name))
    within_s = 6.0 if ctx.nodes <= 10 else 9.0
    _check_detection_times(ctx.cluster, times_s, median_s=within_s, longest_s=10.0)


@scenario("quick-restart", nodes=3, members_only=True)
async def quick_restart(ctx: ScenarioContext) -> None:
    """Restart a node while probes of its old process are pending; none may suspect the new one."""
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(5)
    victim = cluster.running_names()[-1]

    def watch_view(viewer: str, subject: str, member: Member) -> None:
        is_new_process = subject == victim and member.incarnation > killed_incarnation
        if is_new_process and member.state != "alive":
            cluster.report_violation(f"{viewer} marked the restarted {victim} as {member.state}")

    cluster.view_listeners.append(watch_view)
    for delay_s in QUICK_RESTART_DELAYS_S:
        killed_incarnation = cluster.node(victim).services.membership.me.incarnation
        await ctx.faults.inject(Kill(node=victim))
        await trio.sleep(delay_s)
        await ctx.faults.inject(Restart(node=victim))
        await trio.sleep(TRIAL_INTERVAL_S)


@scenario("leave-while-joining", nodes=2)
async def leave_while_joining(ctx: ScenarioContext) -> None:
    """Stop a scheduler before it has synced its records; none may take that for a crash."""
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes - 1)
    await trio.sleep(5)

    def watch_view(viewer: str, subject: str, member: Member) -> None:
        if member.state in ("suspect", "dead"):
            cluster.report_violation(f"{viewer} marked {subject} as {member.state}")

    cluster.view_listeners.append(watch_view)
    newcomer = cluster.add_machine().name
    await cluster.start(newcomer)
    membership = cluster.node(newcomer).services.membership
    await membership.joined.wait()
    if membership.me.phase != "joining":
        cluster.report_violation(f"{newcomer} was ready before it could be stopped")
    await ctx.faults.inject(Leave(node=newcomer))
    await trio.sleep(TRIAL_INTERVAL_S)


@scenario("heavy-loss", nodes=10, limit_s=4 * HOUR_S, members_only=True)
async def heavy_loss(ctx: ScenarioContext) -> None:
    """Drop 25% of datagrams and all TCP traffic; no node may be declared dead."""
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(5)
    deaths = _track_false_deaths(cluster, set())
    # A full run covers ten node-hours. The tests use fewer nodes and a shorter run.
    for_s = HOUR_S if ctx.nodes >= 10 else 300.0
    await ctx.faults.inject(Loss(probability=1.0, for_s=for_s, carrier="stream"))
    await ctx.faults.inject(Loss(probability=0.25, for_s=for_s))
    await trio.sleep(for_s)
    cluster.metrics["node-hours"] = round(ctx.nodes * for_s / HOUR_S, 2)
    cluster.metrics["false deaths"] = len(deaths)
    if deaths:
        cluster.report_violation(f"{len(deaths)} false deaths, first: {deaths[0]}")


@scenario("stalled-nodes", nodes=32, members_only=True)
async def stalled_nodes(ctx: ScenarioContext) -> None:
    """Stall some nodes' traffic half of the time and count the false deaths they cause.

    As in the Lifeguard paper's experiments, packets are delayed while timers keep running. Pausing
    the whole process would cause no accusations, because a node runs in a single event loop.
    """
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(5)
    stalled = cluster.streams.get("scenario").sample(
        cluster.running_names(), max(1, ctx.nodes // 16)
    )
    deaths = _track_false_deaths(cluster, set(stalled))
    stalls_s = {name: 3.0 + 2.0 * (index % 4) for index, name in enumerate(stalled)}
    next_at = dict.fromkeys(stalled, cluster.clock.now)
    for _second in range(300 if ctx.nodes > 20 else 100):
        for name, stall_s in stalls_s.items():
            if cluster.clock.now >= next_at[name]:
                await ctx.faults.inject(Delay(node=name, seconds=stall_s, for_s=stall_s))
                next_at[name] += 2 * stall_s
        await trio.sleep(1)
    cluster.metrics["false deaths"] = len(deaths)
    if len(deaths) > MAX_FALSE_DEATHS:
        cluster.report_violation(
            f"{len(deaths)} healthy nodes were declared dead, first: {deaths[0]}"
        )


@scenario("bad-links", nodes=100, members_only=True)
async def lossy_and_flapping_links(ctx: ScenarioContext) -> None:
    """Make a few links lossy or flapping in one direction; no healthy node may be evicted."""
    cluster, for_s = ctx.cluster, 600.0
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(5)
    names = cluster.running_names()
    bad = cluster.streams.get("scenario").sample(names, max(2, ctx.nodes // 25))
    deaths = _track_false_deaths(cluster, set(bad), ignored_viewers=set(bad))
    lossy, inbound_blocked, outbound_blocked = bad[::2], bad[1::4], bad[3::4]
    await ctx.faults.inject(Loss(probability=0.8, for_s=for_s, nodes=tuple(lossy)))
    for name in outbound_blocked:
        await ctx.faults.inject(
            FlappingPartition(island=(name,), every_s=40.0, for_s=for_s, one_way=True)
        )
    for name in inbound_blocked:
        others = tuple(other for other in names if other != name)
        await ctx.faults.inject(
            FlappingPartition(island=others, every_s=40.0, for_s=for_s, one_way=True)
        )
    await trio.sleep(for_s)
    cluster.metrics["healthy evicted"] = len(deaths)
    if deaths:
        cluster.report_violation(f"{len(deaths)} healthy nodes were evicted, first: {deaths[0]}")


async def _measure_detection_times(
    ctx: ScenarioContext, make_fault: Callable[[str], AnyFault]
) -> list[float]:
    """Return, for each trial, the time until all running nodes detected the failure."""
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(5)
    times_s: list[float] = []
    for _ in range(TRIAL_COUNT if ctx.nodes >= 10 else TRIAL_COUNT // 4):
        victim = rng.choice(cluster.running_names())
        await trio.sleep(rng.uniform(0, 2))
        deaths = _track_false_deaths(cluster, {victim})
        await ctx.faults.inject(make_fault(victim))
        running_count = len(cluster.running_names())
        times_s.append(
            await cluster.wait_for(
                f"all nodes detect the failure of {victim}",
                lambda name=victim, count=running_count: (
                    len(cluster.nodes_considering_down(name)) == count
                ),  # type: ignore[misc]
                60.0,
            )
        )
        if deaths:
            cluster.report_violation(f"false death while {victim} was down: {deaths[0]}")
        await ctx.faults.inject(Restart(node=victim))
        await cluster.wait_for("views reconverge", cluster.has_converged, 60.0)
        await trio.sleep(TRIAL_INTERVAL_S)
    return times_s


def _check_detection_times(
    cluster: SimCluster, times_s: list[float], *, median_s: float, longest_s: float | None = None
) -> None:
    """Record the detection times and check them against the limits."""
    median, longest = statistics.median(times_s), max(times_s)
    cluster.metrics["trials"] = len(times_s)
    cluster.metrics["detection p50 s"] = round(median, 2)
    cluster.metrics["detection max s"] = round(longest, 2)
    if median > median_s:
        cluster.report_violation(f"median detection time is {median:.2f} s, limit {median_s:g} s")
    if longest_s is not None and longest > longest_s:
        cluster.report_violation(
            f"maximum detection time is {longest:.2f} s, limit {longest_s:g} s"
        )


def _track_false_deaths(
    cluster: SimCluster, faulty: set[str], ignored_viewers: Container[str] = ()
) -> list[str]:
    """Return a list that is appended to whenever a node outside `faulty` is marked dead.

    The views of the nodes in `ignored_viewers` are ignored.
    """
    found: list[str] = []
    dead: set[tuple[str, str]] = set()

    def watch_view(viewer: str, subject: str, member: Member) -> None:
        if viewer in ignored_viewers:
            return
        if member.is_live:
            dead.discard((viewer, subject))
        elif member.state == "dead" and subject not in faulty and (viewer, subject) not in dead:
            dead.add((viewer, subject))
            found.append(f"{subject} in the view of {viewer} at {cluster.clock.now:.1f} s")

    cluster.view_listeners.append(watch_view)
    return found
