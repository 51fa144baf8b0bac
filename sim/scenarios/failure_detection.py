"""How soon the dead are noticed, and how seldom the living are taken for dead."""

from __future__ import annotations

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
    Loss,
    PowerLoss,
    Restart,
)
from sim.harness.scenario import ScenarioContext, scenario

HOUR_S = 3600.0
TRIALS = 20
MAX_FALSE_DEATHS = 20
"""With 16 nodes. Plain SWIM (2002), without local health, had 1,190."""
REST_S = 10.0
"""After which nodes that could not reach the last victim trust themselves again."""


@scenario("crash-noticed", nodes=100, limit_s=4 * HOUR_S, members_only=True)
async def crash_noticed(stage: ScenarioContext) -> None:
    """Processes are killed one by one: how long until all others hold each for dead."""
    took = await _noticed(stage, lambda name: Kill(node=name))
    _hold(stage.cluster, took, median_s=2.5, longest_s=4.0)


@scenario("silence-noticed", nodes=100, members_only=True)
async def silence_noticed(stage: ScenarioContext) -> None:
    """Machines go off one by one, without a word: how long until all others miss each."""
    took = await _noticed(stage, lambda name: PowerLoss(node=name))
    within_s = 6.0 if stage.nodes <= 10 else 9.0
    _hold(stage.cluster, took, median_s=within_s, longest_s=10.0)


@scenario("heavy-loss", nodes=10, limit_s=4 * HOUR_S, members_only=True)
async def heavy_loss(stage: ScenarioContext) -> None:
    """A quarter of all datagrams is lost, no link helps out: nobody is taken for dead."""
    world = stage.cluster
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(5)
    deaths = _deaths(world, set())
    # Ten hours of nodes; the tests play a few nodes for minutes.
    for_s = HOUR_S if stage.nodes >= 10 else 300.0
    await stage.faults.inject(Loss(probability=1.0, for_s=for_s, carrier="stream"))
    await stage.faults.inject(Loss(probability=0.25, for_s=for_s))
    await trio.sleep(for_s)
    world.metrics["node-hours"] = round(stage.nodes * for_s / HOUR_S, 2)
    world.metrics["false deaths"] = len(deaths)
    if deaths:
        world.report_violation(f"{len(deaths)} false deaths, the first: {deaths[0]}")


@scenario("stalled-nodes", nodes=64, members_only=True)
async def stalled_nodes(stage: ScenarioContext) -> None:
    """The messages of some nodes stall half of the time: they blame hardly any healthy node.

    As in the experiments of the Lifeguard paper, packets are held up and timers go on. A process
    that is stopped as a whole does not blame anybody here: all of it runs in one event loop.
    """
    world = stage.cluster
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(5)
    stalled = world.streams.get("scenario").sample(world.running_names(), max(1, stage.nodes // 16))
    deaths = _deaths(world, set(stalled))
    stalls_s = {name: 3.0 + 2.0 * (place % 4) for place, name in enumerate(stalled)}
    next_at = dict.fromkeys(stalled, world.clock.now)
    for _second in range(300 if stage.nodes > 20 else 100):
        for name, stall_s in stalls_s.items():
            if world.clock.now >= next_at[name]:
                await stage.faults.inject(Delay(node=name, seconds=stall_s, for_s=stall_s))
                next_at[name] += 2 * stall_s
        await trio.sleep(1)
    world.metrics["false deaths"] = len(deaths)
    if len(deaths) > MAX_FALSE_DEATHS:
        world.report_violation(
            f"{len(deaths)} healthy nodes were called dead, the first: {deaths[0]}"
        )


@scenario("bad-links", nodes=1000, members_only=True)
async def bad_links(stage: ScenarioContext) -> None:
    """A few bad links, lossy or one-way and flapping: no healthy node is called dead."""
    world, for_s = stage.cluster, 600.0
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(5)
    names = world.running_names()
    bad = world.streams.get("scenario").sample(names, max(2, stage.nodes // 100))
    deaths = _deaths(world, set(bad), blind=set(bad))
    lossy, deaf, mute = bad[::2], bad[1::4], bad[3::4]
    await stage.faults.inject(Loss(probability=0.8, for_s=for_s, nodes=tuple(lossy)))
    for name in mute:
        await stage.faults.inject(
            FlappingPartition(island=(name,), every_s=40.0, for_s=for_s, one_way=True)
        )
    for name in deaf:
        others = tuple(each for each in names if each != name)
        await stage.faults.inject(
            FlappingPartition(island=others, every_s=40.0, for_s=for_s, one_way=True)
        )
    await trio.sleep(for_s)
    world.metrics["healthy evicted"] = len(deaths)
    if deaths:
        world.report_violation(f"{len(deaths)} healthy nodes were evicted, the first: {deaths[0]}")


async def _noticed(stage: ScenarioContext, strike: Callable[[str], AnyFault]) -> list[float]:
    """For each trial, how long until all running nodes missed the victim."""
    world, rng = stage.cluster, stage.cluster.streams.get("scenario")
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(5)
    took: list[float] = []
    for _ in range(TRIALS if stage.nodes >= 10 else TRIALS // 4):
        victim = rng.choice(world.running_names())
        await trio.sleep(rng.uniform(0, 2))
        deaths = _deaths(world, {victim})
        await stage.faults.inject(strike(victim))
        everybody = len(world.running_names())
        took.append(
            await world.wait_for(
                f"all miss {victim}",
                lambda name=victim, count=everybody: len(world.nodes_not_seeing(name)) == count,  # type: ignore[misc]
                60.0,
            )
        )
        if deaths:
            world.report_violation(f"with {victim} others were called dead, the first: {deaths[0]}")
        await stage.faults.inject(Restart(node=victim))
        await world.wait_for("one view again", world.has_converged, 60.0)
        await trio.sleep(REST_S)
    return took


def _hold(
    world: SimCluster, took: list[float], *, median_s: float, longest_s: float | None = None
) -> None:
    """Notes the times, and whether they are within the limits."""
    median, longest = statistics.median(took), max(took)
    world.metrics["trials"] = len(took)
    world.metrics["noticed by all p50 s"] = round(median, 2)
    world.metrics["noticed by all max s"] = round(longest, 2)
    if median > median_s:
        world.report_violation(f"half took longer than {median:.2f} s, not within {median_s:g} s")
    if longest_s is not None and longest > longest_s:
        world.report_violation(f"one took {longest:.2f} s, not within {longest_s:g} s")


def _deaths(world: SimCluster, sick: set[str], blind: Container[str] = ()) -> list[str]:
    """A list that grows with each death of a node that is not `sick`, in whosever view but
    those of the `blind`."""
    found: list[str] = []
    dead: set[tuple[str, str]] = set()

    def look(viewer: str, subject: str, member: Member) -> None:
        if viewer in blind:
            return
        if member.is_live:
            dead.discard((viewer, subject))
        elif member.state == "dead" and subject not in sick and (viewer, subject) not in dead:
            dead.add((viewer, subject))
            found.append(f"{subject} in the view of {viewer} at {world.clock.now:.1f} s")

    world.view_listeners.append(look)
    return found
