"""Spread a dataset over the cluster, and keep a checkpoint's copies in few sets of machines."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import cycle
from statistics import mean

import trio

from gossipcache.client.commands.batches import MAX_CONCURRENT_REQUESTS
from gossipcache.errors import GossipcacheError
from gossipcache.model.config import StoreConfig
from gossipcache.model.results import ImportResult
from gossipcache.node.progress import ProgressTracker
from gossipcache.requests import BatchPushRequest
from gossipcache.system.concurrency import for_each_concurrent
from sim.cluster.cluster import PIECE_BYTES, SimCluster
from sim.cluster.machine import NodeKilled
from sim.faults import Kill, Restart
from sim.harness.scenario import ScenarioContext, scenario

FILES_PER_QUOTA = 24
FILE_BYTES = 2 * PIECE_BYTES
MAX_IMBALANCE = 1.25
"""What the fullest machine may keep, relative to the mean."""
MAX_KILL_DELAY_S = 0.02
"""Longer than one import with its copies takes, so that the kill may hit any of its steps."""
CHECKPOINT_COUNT = 3
SHARDS_PER_MACHINE = 4


@scenario("spread-fills-pool", nodes=4)
async def spread_fills_pool(ctx: ScenarioContext) -> None:
    """Spread three quarters of the cluster's room, evenly, and read all of it on one machine."""
    cluster = ctx.cluster
    store = StoreConfig(quota_bytes=FILES_PER_QUOTA * FILE_BYTES)
    await cluster.start_cluster(ctx.nodes, store=store)
    importer, reader = cluster.streams.get("scenario").sample(cluster.running_names(), 2)
    sizes = _name_shards(FILES_PER_QUOTA * ctx.nodes * 3 // 4)
    results: dict[str, ImportResult] = {}
    await _spread(cluster, importer, sizes, results, copies=1)
    if len(results) < len(sizes):
        cluster.report_violation(f"only {len(results)} of {len(sizes)} files were imported")
    holders = {cid: _list_holders(cluster, cid) for cid in results}
    if any(len(names) != 1 for names in holders.values()):
        cluster.report_violation("a file that wants one copy has none, or more")
    counts = [list(holders.values()).count([name]) for name in cluster.running_names()]
    if max(counts) > MAX_IMBALANCE * mean(counts):
        cluster.report_violation(f"the machines keep {counts} files")
    for cid in results:
        await cluster.export(reader, cid)
    for name in cluster.running_names():
        await cluster.run_on_node(
            name, lambda node: node.services.sweeper.sweep_and_collect_garbage(evict_all=True)
        )
    if any(holders[cid][0] not in _list_holders(cluster, cid) for cid in results):
        cluster.report_violation("a machine has evicted a file of its share")


@scenario("spread-machine-dies", nodes=4)
async def spread_machine_dies(ctx: ScenarioContext) -> None:
    """Kill any machine during a spread; what was reported with two copies must stay readable."""
    cluster = ctx.cluster
    rng = cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    importer, victim = rng.choices(cluster.running_names(), k=2)
    sizes = _name_shards(FILES_PER_QUOTA)
    results: dict[str, ImportResult] = {}

    async def kill() -> None:
        count = rng.randrange(1, len(sizes) // 2)
        await cluster.wait_for(
            "some imports", lambda: len(results) >= count, 60.0, MAX_KILL_DELAY_S
        )
        await trio.sleep(rng.uniform(0.0, MAX_KILL_DELAY_S))
        await ctx.faults.inject(Kill(node=victim))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(kill)
        await _spread(cluster, importer, sizes, results, copies=2)
    reader = rng.choice(cluster.running_names())
    for cid, result in results.items():
        if result.copies == 2:
            await cluster.export(reader, cid)
    await ctx.faults.inject(Restart(node=victim))
    await cluster.wait_converged(ctx.nodes)
    missing = {cid: size for cid, size in sizes.items() if cid not in results}
    await _spread(cluster, importer, missing, results, copies=2)
    lacking = [cid for cid in sizes if len(_list_holders(cluster, cid)) < 2]
    if lacking:
        cluster.report_violation(f"after a second run, these lack a copy: {lacking}")


@scenario("push-overfills-target", nodes=3)
async def push_overfills_target(ctx: ScenarioContext) -> None:
    """Push more than a machine can hold; the check must say so, and must download nothing."""
    cluster = ctx.cluster
    store = StoreConfig(quota_bytes=FILES_PER_QUOTA * FILE_BYTES)
    await cluster.start_cluster(ctx.nodes, store=store)
    *sources, target = cluster.running_names()
    sizes = _name_shards(FILES_PER_QUOTA * 5 // 4)
    for source, (cid, size) in zip(cycle(sources), sizes.items()):
        await cluster.import_content(source, cid, size)

    async def push(cids: Iterable[str], *, is_check: bool) -> str:
        request = BatchPushRequest(tuple(cids), (target,), is_check=is_check)
        result = await cluster.run_on_node(
            sources[0], lambda node: node.services.pusher.push(request, ProgressTracker())
        )
        return result.copies[0].state

    def list_held() -> list[str]:
        return [cid for cid in sizes if target in _list_holders(cluster, cid)]

    await push(sizes, is_check=False)
    held = list_held()
    if await push(held, is_check=True) != "complete":
        cluster.report_violation("the check misses a file that the target has")
    if await push(sizes, is_check=True) != "missing":
        cluster.report_violation(f"the check passes with {len(held)} of {len(sizes)} files")
    await trio.sleep(5.0)
    if not set(held).issuperset(list_held()):
        cluster.report_violation("the check has started a download")


@scenario("checkpoint-copysets", nodes=8)
async def checkpoint_copysets(ctx: ScenarioContext) -> None:
    """Save checkpoints from every machine; few pairs may hold both copies of a shard."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    names = cluster.running_names()
    fatal_pairs = []
    for step in range(CHECKPOINT_COUNT):
        pairs = set()
        for rank, name in enumerate(names * SHARDS_PER_MACHINE):
            cid = f"run/step-{step}/rank-{rank}"
            await cluster.import_content(name, cid, 100, copies=2)
            pairs.add(frozenset(_list_holders(cluster, cid)))
        if len(pairs) > len(names):
            cluster.report_violation(f"{len(pairs)} pairs of machines destroy checkpoint {step}")
        fatal_pairs.append(pairs)
    if all(pairs == fatal_pairs[0] for pairs in fatal_pairs):
        cluster.report_violation("the same pairs of machines destroy every checkpoint")


def _name_shards(count: int) -> dict[str, int]:
    return {f"data/shard-{number:03}": FILE_BYTES for number in range(count)}


def _list_holders(cluster: SimCluster, cid: str) -> list[str]:
    blobs = {name: cluster.find_blob(name, cid) for name in cluster.serving_names()}
    return [name for name, blob in blobs.items() if blob is not None and blob.is_complete]


async def _spread(
    cluster: SimCluster,
    importer: str,
    sizes: Mapping[str, int],
    results: dict[str, ImportResult],
    *,
    copies: int,
) -> None:
    """Import each file with `spread`, and add each success to `results` at once."""

    async def import_one(cid: str) -> None:
        if importer not in cluster.running_names():
            return
        with suppress(GossipcacheError, NodeKilled):  # The scenario judges what is missing.
            results[cid] = await cluster.import_content(
                importer, cid, sizes[cid], copies=copies, spread=True
            )

    await for_each_concurrent(list(sizes), import_one, limit=MAX_CONCURRENT_REQUESTS)
