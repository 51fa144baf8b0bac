"""How fast the simulator is: virtual seconds for a second of processor time, on one core.

Each case runs in a process of its own, so that its memory is its own too. A case is measured in
stretches; beside all of them together the best one is told, since a machine that does other
things at the same time makes any of them slower (processor time counts waiting for memory).
"""

from __future__ import annotations

import gc
import multiprocessing
import resource
import statistics
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass

import trio

from sim.cluster.cluster import PIECE_BYTES, SimCluster
from sim.cluster.security import cache_signature_checks
from sim.kernel import engine
from sim.kernel.clock import SimClock
from sim.kernel.entropy import RandomStreams
from sim.kernel.trace import Trace
from sim.network.impairment import Impairment

SEED = 1
SCHEDULERS = 5
_STRETCHES = 8
_SETTLING_S = 5.0
_CHURN_LOSS = 0.015
_DOWN_S = 20.0
_DEATH_INTERVAL_S = 5.0
_PIECES = 512


@dataclass(frozen=True, slots=True)
class Speed:
    """What one case came to."""

    case: str
    nodes: int
    virtual_s: float
    times_real: float
    """Virtual seconds a second of processor time, over all stretches."""
    best_times_real: float
    """The same in the fastest stretch."""
    start_s: float
    """Processor time until the case began."""
    memory_mib: float
    """The most that the process had in memory."""
    pieces_per_s: float = 0.0
    """Pieces of 64 KiB that went over websockets, verified and stored, a second of processor
    time."""


@dataclass(frozen=True, slots=True)
class Stretch:
    """One measured part of a run."""

    virtual_s: float
    cpu_s: float
    pieces: int = 0


def members(nodes: int) -> Iterator[Stretch]:
    """Nodes with nothing but membership know each other, and nothing happens."""
    return _lived(nodes, members_only=True)


def light(nodes: int) -> Iterator[Stretch]:
    """The same for nodes with all services, over light connections."""
    return _lived(nodes, light=True)


def full(nodes: int) -> Iterator[Stretch]:
    """The same over websockets."""
    return _lived(nodes)


def churn(nodes: int) -> Iterator[Stretch]:
    """Nodes with nothing but membership, of which one dies every five seconds and comes back 20 s
    later, while 1.5 % of all packets are lost."""

    async def live(world: SimCluster) -> None:
        rng = world.streams.get("scenario")
        name = rng.choice(world.running_names())
        await world.kill(name)
        world.spawn(_return, world, name)
        await trio.sleep(_DEATH_INTERVAL_S)

    return _lived(nodes, live, loss=_CHURN_LOSS, members_only=True)


async def _return(world: SimCluster, name: str) -> None:
    await trio.sleep(_DOWN_S)
    await world.start(name)


async def _rest(_world: SimCluster) -> None:
    await trio.sleep(1.0)


def _lived(
    nodes: int,
    live: Callable[[SimCluster], Awaitable[None]] = _rest,
    *,
    loss: float = 0.0,
    light: bool = False,
    members_only: bool = False,
) -> Iterator[Stretch]:
    """Repeats `live` in a cluster that has long been there."""
    stretches: list[Stretch] = []

    async def main(clock: SimClock, streams: RandomStreams) -> None:
        async with trio.open_nursery() as nursery:
            trace = Trace(clock)
            world = SimCluster(
                clock, streams, trace, nursery, light=light, members_only=members_only
            )
            await world.add_converged_nodes(nodes, schedulers=None if members_only else SCHEDULERS)
            world.fabric.add_impairment(Impairment(loss=loss))
            await trio.sleep(_SETTLING_S)
            for _ in range(_STRETCHES):
                started, cpu_s = clock.now, time.process_time()
                await live(world)
                stretches.append(Stretch(clock.now - started, time.process_time() - cpu_s))
            world.shutdown()

    with cache_signature_checks():
        engine.run(main, seed=SEED)
    yield from stretches


def pieces(nodes: int) -> Iterator[Stretch]:
    """Whole nodes export what one has: pieces of 64 KiB over websockets."""
    stretches: list[Stretch] = []

    async def main(clock: SimClock, streams: RandomStreams) -> None:
        async with trio.open_nursery() as nursery:
            world = SimCluster(clock, streams, Trace(clock), nursery)
            await world.start_cluster(nodes)
            await world.import_content("n0", "content", _PIECES * PIECE_BYTES)
            for number in range(1, nodes):
                started, cpu_s = clock.now, time.process_time()
                await world.export(f"n{number}", "content")
                used_s = time.process_time() - cpu_s
                stretches.append(Stretch(clock.now - started, used_s, _PIECES))
            world.shutdown()

    engine.run(main, seed=SEED)
    yield from stretches


CASES: tuple[tuple[str, int, Callable[[int], Iterator[Stretch]]], ...] = (
    ("members only, quiet", 1000, members),
    ("members only, churn", 1000, churn),
    ("light nodes, quiet", 100, light),
    ("whole nodes, quiet", 100, full),
    ("whole nodes, pieces", 5, pieces),
)


def measure(case: str, nodes: int, stretches: Callable[[int], Iterator[Stretch]]) -> Speed:
    """One case, in a process of its own."""
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        return pool.apply(_measure, (case, nodes, stretches))


def _measure(case: str, nodes: int, stretches: Callable[[int], Iterator[Stretch]]) -> Speed:
    gc.disable()
    started_s = time.process_time()
    found = list(stretches(nodes))
    cpu_s = sum(each.cpu_s for each in found)
    virtual_s = sum(each.virtual_s for each in found)
    return Speed(
        case=case,
        nodes=nodes,
        virtual_s=round(virtual_s, 3),
        times_real=round(virtual_s / cpu_s, 1),
        best_times_real=round(max(each.virtual_s / each.cpu_s for each in found), 1),
        start_s=round(time.process_time() - started_s - cpu_s, 1),
        memory_mib=round(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024, 1),
        pieces_per_s=round(statistics.median(each.pieces / each.cpu_s for each in found)),
    )
