"""Read one file on many nodes at once, as a stream or in small ranges."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from itertools import pairwise

import trio

from gossipcache.model.config import TransferConfig
from gossipcache.requests import TaskQuery
from sim.cluster.client import SimNode
from sim.cluster.cluster import SimCluster
from sim.harness.scenario import ScenarioContext, scenario
from sim.scenarios.broadcast import (
    EXPORT_TIMEOUT_S,
    GIGABIT_LINK,
    LINK_BYTES_PER_S,
    PIECE_BYTES,
    PIECE_COUNT,
    PIECE_WEIGHT,
    SCHEDULER_COUNT,
    SEED_NODE,
    WARMUP_S,
)

SIZE = PIECE_COUNT * PIECE_BYTES
MAX_SEED_COPIES = 1.2
MAX_DURATION_RATIO = 1.25
MAX_FIRST_BYTE_S = 0.5
"""The seed sends the first piece to eight children, which pass it on to the others."""
MAX_WAIT_RATIO = 0.3
"""The longest that one read may wait, as a fraction of the duration of an export."""
HOLDER_NODE = "n1"
READER_INTERVAL_S = 0.1
IDLE_S = 5.0
"""How long the active reader waits for the others to fall idle."""
PAUSE_S = 15.0
"""The time between the two reads of an idle reader."""
MAX_SEEK_S = 0.25

RANGE_BYTES, CONCURRENT_RANGES = 8 * 2**20 // PIECE_WEIGHT, 10
"""The defaults of boto3 and the AWS CLI, at the scale of the simulated file."""


@dataclass
class _Waits:
    """The longest times that any reader has waited."""

    first_byte_s: float = 0.0
    later_byte_s: float = 0.0


@scenario("readers", nodes=17, light=True, profile=GIGABIT_LINK)
async def streams_use_swarm(ctx: ScenarioContext) -> None:
    """Stream 1 GiB on every node; that must cost the seed and the readers no more than exports."""
    await _compare_with_exports(ctx, prefetch=True)


@scenario("readers-range", nodes=17, light=True, profile=GIGABIT_LINK)
async def ranges_use_swarm(ctx: ScenarioContext) -> None:
    """Stream the second half of 2 GiB on every node, as for one file of a directory."""
    await _compare_with_exports(ctx, prefetch=False)


@scenario("readers-idle", nodes=35, light=True, profile=GIGABIT_LINK)
async def idle_readers_delay_nobody(ctx: ScenarioContext) -> None:
    """Keep a file open on 32 nodes; one more must read it as fast as if it were alone.

    The publisher has no copy, and each idle reader has one piece that no other reader needs.
    """
    cluster = ctx.cluster
    _, *idle_readers, active_reader = await _start_cluster(ctx)
    await cluster.import_content(SEED_NODE, "streamed", SIZE)
    await cluster.export(HOLDER_NODE, "streamed", sync=True)
    await trio.sleep(WARMUP_S)
    await cluster.delete(SEED_NODE, "streamed", local=True, force=True)
    await trio.sleep(WARMUP_S)

    seeks_s: list[float] = []
    waits, start = _Waits(), SIZE // 2
    async with trio.open_nursery() as nursery:
        for piece, name in enumerate(idle_readers):
            read = partial(_read_and_idle, offset=piece * PIECE_BYTES, seeks_s=seeks_s)
            nursery.start_soon(cluster.run_on_node, name, read)
            await trio.sleep(READER_INTERVAL_S)
        await trio.sleep(IDLE_S)
        started_at = cluster.clock.now
        stream = partial(_stream, start=start, prefetch=False, waits=waits)
        await cluster.run_on_node(active_reader, stream)
        stream_s = cluster.clock.now - started_at
    link_s = (SIZE - start) * PIECE_WEIGHT / LINK_BYTES_PER_S
    _check_limit(cluster, "longest seek of an idle reader s", max(seeks_s), MAX_SEEK_S)
    _check_limit(cluster, "first byte s", waits.first_byte_s, MAX_SEEK_S)
    _check_limit(cluster, "longest wait s", waits.later_byte_s, MAX_SEEK_S)
    _check_limit(cluster, "ratio to the link", stream_s / link_s, MAX_DURATION_RATIO)


async def _read_and_idle(node: SimNode, *, offset: int, seeks_s: list[float]) -> None:
    """Read one byte, and another one after the active reader has finished."""
    started_at = trio.current_time()
    async with node.open_reader(TaskQuery("streamed"), prefetch=False) as reader:
        await reader.read(offset, 1)
        seeks_s.append(trio.current_time() - started_at)
        await trio.sleep(PAUSE_S)
        started_at = trio.current_time()
        await reader.read(offset + SIZE // 4, 1)
        seeks_s.append(trio.current_time() - started_at)


@scenario("readers-parallel", nodes=17, light=True, profile=GIGABIT_LINK)
async def parallel_ranges_use_swarm(ctx: ScenarioContext) -> None:
    """Read 1 GiB on every node as S3 clients do, in ranges that start in the middle of a piece."""
    cluster, readers = ctx.cluster, await _start_cluster(ctx)
    export_s = await _time_exports(cluster, readers)
    await cluster.import_content(SEED_NODE, "streamed", SIZE)
    await _check_reads(cluster, readers, _read_parallel_ranges, export_s)


async def _start_cluster(ctx: ScenarioContext) -> list[str]:
    """Start the nodes, and return the names of all but the seed."""
    await ctx.cluster.add_converged_nodes(
        ctx.nodes,
        schedulers=min(SCHEDULER_COUNT, ctx.nodes),
        transfer=TransferConfig(leaf_size_bytes=PIECE_BYTES),
    )
    await trio.sleep(WARMUP_S)
    return [name for name in ctx.cluster.machines if name != SEED_NODE]


async def _compare_with_exports(ctx: ScenarioContext, *, prefetch: bool) -> None:
    cluster, readers = ctx.cluster, await _start_cluster(ctx)
    export_s = await _time_exports(cluster, readers)
    start = 0 if prefetch else SIZE - PIECE_BYTES
    await cluster.import_content(SEED_NODE, "streamed", start + SIZE)
    waits = _Waits()
    stream = partial(_stream, start=start, prefetch=prefetch, waits=waits)
    await _check_reads(cluster, readers, stream, export_s)
    _check_limit(cluster, "first byte s", waits.first_byte_s, MAX_FIRST_BYTE_S)
    _check_limit(cluster, "longest wait s", waits.later_byte_s, MAX_WAIT_RATIO * export_s)


async def _time_exports(cluster: SimCluster, readers: list[str]) -> float:
    await cluster.import_content(SEED_NODE, "exported", SIZE)
    await trio.sleep(WARMUP_S)
    started_at = cluster.clock.now
    async with trio.open_nursery() as nursery:
        for name in readers:
            nursery.start_soon(
                partial(cluster.export, name, "exported", timeout_s=EXPORT_TIMEOUT_S)
            )
    return cluster.clock.now - started_at


async def _check_reads(
    cluster: SimCluster,
    readers: list[str],
    read: Callable[[SimNode], Awaitable[None]],
    export_s: float,
) -> None:
    """Call `read` on all readers at once, and check the seed's copies and the duration."""
    await trio.sleep(WARMUP_S)
    started_at, sent_before_bytes = cluster.clock.now, _count_sent_bytes(cluster)
    async with trio.open_nursery() as nursery:
        for name in readers:
            nursery.start_soon(cluster.run_on_node, name, read)
    read_s = cluster.clock.now - started_at
    copies = (_count_sent_bytes(cluster) - sent_before_bytes) / SIZE
    _check_limit(cluster, "copies sent by the seed", copies, MAX_SEED_COPIES)
    _check_limit(cluster, "ratio to export", read_s / export_s, MAX_DURATION_RATIO)


async def _read_parallel_ranges(node: SimNode) -> None:
    query, starts = TaskQuery("streamed"), iter(range(PIECE_BYTES // 2, SIZE, RANGE_BYTES))

    async def read_ranges() -> None:
        for start in starts:
            opening = node.open_reader(query, prefetch=False, timeout_s=EXPORT_TIMEOUT_S)
            async with opening as reader:
                async for _ in reader.iter_chunks(start, start + RANGE_BYTES):
                    pass

    async with trio.open_nursery() as nursery:
        for _ in range(CONCURRENT_RANGES):
            nursery.start_soon(read_ranges)


async def _stream(node: SimNode, *, start: int, prefetch: bool, waits: _Waits) -> None:
    started_at = trio.current_time()
    query = TaskQuery("streamed")
    async with node.open_reader(query, prefetch=prefetch, timeout_s=EXPORT_TIMEOUT_S) as reader:
        times = [trio.current_time() async for _ in reader.iter_chunks(start)]
    waits.first_byte_s = max(waits.first_byte_s, times[0] - started_at)
    for earlier, later in pairwise(times):
        waits.later_byte_s = max(waits.later_byte_s, later - earlier)


def _count_sent_bytes(cluster: SimCluster) -> float:
    return cluster.node(SEED_NODE).metrics.value("piece_sent_bytes")


def _check_limit(cluster: SimCluster, metric: str, value: float, limit: float) -> None:
    cluster.metrics[metric] = round(value, 3)
    if value > limit:
        cluster.report_violation(f"{metric} is {value:.2f}, which exceeds {limit:.2f}")
