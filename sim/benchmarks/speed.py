"""Measure simulator speed in virtual seconds per CPU second on one core.

Each case runs in its own process so that peak memory can be attributed to it. We report the fastest
sample as well as the overall rate, because on a busy machine memory stalls inflate even CPU time.
"""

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
SCHEDULER_COUNT = 5
_SAMPLE_COUNT = 8
_WARMUP_S = 5.0
_CHURN_LOSS_RATE = 0.015
_RESTART_DELAY_S = 20.0
_KILL_INTERVAL_S = 5.0
_PIECE_COUNT = 512


@dataclass(frozen=True, slots=True)
class SpeedResult:
    """The result of one benchmark case."""

    case: str
    nodes: int
    virtual_s: float
    times_real: float
    """Virtual seconds per CPU second, over all samples."""
    best_times_real: float
    """Virtual seconds per CPU second in the fastest sample."""
    start_s: float
    """CPU time spent on setup."""
    memory_mib: float
    """Peak resident set size."""
    pieces_per_s: float = 0.0
    """Number of 64 KiB pieces transferred, verified and stored per CPU second."""


@dataclass(frozen=True, slots=True)
class SpeedSample:
    """One timed interval of a benchmark."""

    virtual_s: float
    cpu_s: float
    pieces: int = 0


def bench_membership_only(nodes: int) -> Iterator[SpeedSample]:
    """Benchmark an idle cluster of nodes that run only the membership protocol."""
    return _time_cluster_steps(nodes, members_only=True)


def bench_light_nodes(nodes: int) -> Iterator[SpeedSample]:
    """Benchmark an idle cluster of full nodes on the light transport."""
    return _time_cluster_steps(nodes, light=True)


def bench_full_nodes(nodes: int) -> Iterator[SpeedSample]:
    """Benchmark an idle cluster of full nodes connected by WebSockets."""
    return _time_cluster_steps(nodes)


def bench_churn(nodes: int) -> Iterator[SpeedSample]:
    """Benchmark membership-only nodes under churn and 1.5% packet loss.

    One node is killed every 5 seconds and restarted 20 seconds later.
    """

    async def step(cluster: SimCluster) -> None:
        rng = cluster.streams.get("scenario")
        name = rng.choice(cluster.running_names())
        await cluster.kill(name)
        cluster.spawn(_restart_later, cluster, name)
        await trio.sleep(_KILL_INTERVAL_S)

    return _time_cluster_steps(nodes, step, loss=_CHURN_LOSS_RATE, members_only=True)


async def _restart_later(cluster: SimCluster, name: str) -> None:
    await trio.sleep(_RESTART_DELAY_S)
    await cluster.start(name)


async def _sleep_one_second(_cluster: SimCluster) -> None:
    await trio.sleep(1.0)


def _time_cluster_steps(
    nodes: int,
    step: Callable[[SimCluster], Awaitable[None]] = _sleep_one_second,
    *,
    loss: float = 0.0,
    light: bool = False,
    members_only: bool = False,
) -> Iterator[SpeedSample]:
    """Time repeated calls of `step` on a converged cluster."""
    samples: list[SpeedSample] = []

    async def main(clock: SimClock, streams: RandomStreams) -> None:
        async with trio.open_nursery() as nursery:
            trace = Trace(clock)
            cluster = SimCluster(
                clock, streams, trace, nursery, light=light, members_only=members_only
            )
            await cluster.add_converged_nodes(
                nodes, schedulers=None if members_only else SCHEDULER_COUNT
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
    """Benchmark exports that transfer 64 KiB pieces over WebSockets."""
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


BENCHMARK_CASES: tuple[tuple[str, int, Callable[[int], Iterator[SpeedSample]]], ...] = (
    ("membership only, idle", 1000, bench_membership_only),
    ("membership only, churn", 1000, bench_churn),
    ("light nodes, idle", 100, bench_light_nodes),
    ("full nodes, idle", 100, bench_full_nodes),
    ("full nodes, transfer", 5, bench_piece_transfer),
)


def measure_speed(
    case: str, nodes: int, samples: Callable[[int], Iterator[SpeedSample]]
) -> SpeedResult:
    """Run one benchmark case in a fresh process."""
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
