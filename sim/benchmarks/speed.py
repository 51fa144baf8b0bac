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
_SAMPLE_COUNT = 8
_WARMUP_S = 5.0
_CHURN_LOSS = 0.015
_DOWN_S = 20.0
_KILL_INTERVAL_S = 5.0
_PIECE_COUNT = 512


@dataclass(frozen=True, slots=True)
class SpeedResult:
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
class SpeedSample:
    """One measured part of a run."""

    virtual_s: float
    cpu_s: float
    pieces: int = 0


def bench_membership_only(nodes: int) -> Iterator[SpeedSample]:
    """Nodes with nothing but membership know each other, and nothing happens."""
    return _sample_cluster(nodes, members_only=True)


def bench_light_nodes(nodes: int) -> Iterator[SpeedSample]:
    """The same for nodes with all services, over light connections."""
    return _sample_cluster(nodes, light=True)


def bench_full_nodes(nodes: int) -> Iterator[SpeedSample]:
    """The same over websockets."""
    return _sample_cluster(nodes)


def bench_churn(nodes: int) -> Iterator[SpeedSample]:
    """Nodes with nothing but membership, of which one dies every five seconds and comes back 20 s
    later, while 1.5 % of all packets are lost."""

    async def step(cluster: SimCluster) -> None:
        rng = cluster.streams.get("scenario")
        name = rng.choice(cluster.running_names())
        await cluster.kill(name)
        cluster.spawn(_restart_later, cluster, name)
        await trio.sleep(_KILL_INTERVAL_S)

    return _sample_cluster(nodes, step, loss=_CHURN_LOSS, members_only=True)


async def _restart_later(cluster: SimCluster, name: str) -> None:
    await trio.sleep(_DOWN_S)
    await cluster.start(name)


async def _idle(_cluster: SimCluster) -> None:
    await trio.sleep(1.0)


def _sample_cluster(
    nodes: int,
    step: Callable[[SimCluster], Awaitable[None]] = _idle,
    *,
    loss: float = 0.0,
    light: bool = False,
    members_only: bool = False,
) -> Iterator[SpeedSample]:
    """Repeats `live` in a cluster that has long been there."""
    samples: list[SpeedSample] = []

    async def main(clock: SimClock, streams: RandomStreams) -> None:
        async with trio.open_nursery() as nursery:
            trace = Trace(clock)
            cluster = SimCluster(
                clock, streams, trace, nursery, light=light, members_only=members_only
            )
            await cluster.add_converged_nodes(
                nodes, schedulers=None if members_only else SCHEDULERS
            )
            cluster.fabric.add_impairment(Impairment(loss=loss))
            await trio.sleep(_WARMUP_S)
            for _ in range(_SAMPLE_COUNT):
                started, cpu_s = clock.now, time.process_time()
                await step(cluster)
                samples.append(SpeedSample(clock.now - started, time.process_time() - cpu_s))
            cluster.shutdown()

    with cache_signature_checks():
        engine.run(main, seed=SEED)
    yield from samples


def bench_piece_transfer(nodes: int) -> Iterator[SpeedSample]:
    """Whole nodes export what one has: pieces of 64 KiB over websockets."""
    samples: list[SpeedSample] = []

    async def main(clock: SimClock, streams: RandomStreams) -> None:
        async with trio.open_nursery() as nursery:
            cluster = SimCluster(clock, streams, Trace(clock), nursery)
            await cluster.start_cluster(nodes)
            await cluster.import_content("n0", "content", _PIECE_COUNT * PIECE_BYTES)
            for number in range(1, nodes):
                started, cpu_s = clock.now, time.process_time()
                await cluster.export(f"n{number}", "content")
                used_s = time.process_time() - cpu_s
                samples.append(SpeedSample(clock.now - started, used_s, _PIECE_COUNT))
            cluster.shutdown()

    engine.run(main, seed=SEED)
    yield from samples


CASES: tuple[tuple[str, int, Callable[[int], Iterator[SpeedSample]]], ...] = (
    ("members only, quiet", 1000, bench_membership_only),
    ("members only, churn", 1000, bench_churn),
    ("light nodes, quiet", 100, bench_light_nodes),
    ("whole nodes, quiet", 100, bench_full_nodes),
    ("whole nodes, pieces", 5, bench_piece_transfer),
)


def measure_speed(
    case: str, nodes: int, samples: Callable[[int], Iterator[SpeedSample]]
) -> SpeedResult:
    """One case, in a process of its own."""
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        return pool.apply(_measure_in_process, (case, nodes, samples))


def _measure_in_process(
    case: str, nodes: int, samples: Callable[[int], Iterator[SpeedSample]]
) -> SpeedResult:
    gc.disable()
    started_s = time.process_time()
    results = list(samples(nodes))
    cpu_s = sum(sample.cpu_s for sample in results)
    virtual_s = sum(sample.virtual_s for sample in results)
    return SpeedResult(
        case=case,
        nodes=nodes,
        virtual_s=round(virtual_s, 3),
        times_real=round(virtual_s / cpu_s, 1),
        best_times_real=round(max(sample.virtual_s / sample.cpu_s for sample in results), 1),
        start_s=round(time.process_time() - started_s - cpu_s, 1),
        memory_mib=round(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024, 1),
        pieces_per_s=round(statistics.median(sample.pieces / sample.cpu_s for sample in results)),
    )
