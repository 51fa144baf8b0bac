"""Read through caches that are full, with several workers on each machine."""

from functools import partial

import trio

from gossipcache.errors import GossipcacheError
from gossipcache.requests import TaskQuery
from gossipcache.system.concurrency import for_each_concurrent
from sim.cluster.client import SimNode
from sim.cluster.cluster import EXPORT_TIMEOUT_S, PIECE_BYTES, SimCluster
from sim.harness.scenario import ScenarioContext, scenario

SHARD_BYTES = 5 * PIECE_BYTES
SHARD_COUNT = 32
QUOTA_BYTES = SHARD_COUNT * SHARD_BYTES // 2
WORKER_COUNT = 4
EPOCH_COUNT = 3
STEP_S = 1.0
"""How long a worker computes on each shard."""
MIN_HIT_RATE = 0.4


@scenario("full-cache-epochs", nodes=3)
async def full_cache_epochs(ctx: ScenarioContext) -> None:
    """Read shuffled epochs over twice the quota, on one machine that can evict and one that cannot.

    No read may fail. From the second epoch on, 40 % of the first machine's reads must be hits.
    """
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    holder, caching, stuffed, *_ = cluster.running_names()
    shards = {f"data/{number}": rng.randbytes(SHARD_BYTES) for number in range(SHARD_COUNT)}
    for cid, content in shards.items():
        await cluster.import_content(holder, cid, 0, content=content)
    await cluster.import_content(stuffed, "own", QUOTA_BYTES)
    for name in (caching, stuffed):
        cluster.node(name).services.store.quota.limit_bytes = QUOTA_BYTES

    for epoch in range(EPOCH_COUNT):
        hits: list[str] = []
        async with trio.open_nursery() as nursery:
            for name in (caching, stuffed):
                order = rng.sample(list(shards.items()), SHARD_COUNT)
                read = partial(_read_shard, cluster, name, hits)
                nursery.start_soon(partial(for_each_concurrent, order, read, limit=WORKER_COUNT))
        hit_count = hits.count(caching)
        if epoch and hit_count < MIN_HIT_RATE * SHARD_COUNT:
            cluster.report_violation(f"epoch {epoch} had {hit_count} hits in {SHARD_COUNT} reads")


async def _read_shard(
    cluster: SimCluster, name: str, hits: list[str], shard: tuple[str, bytes]
) -> None:
    cid, content = shard

    async def read(node: SimNode) -> bytes:
        async with node.open_reader(TaskQuery(cid), timeout_s=EXPORT_TIMEOUT_S) as reader:
            if reader.is_cached:
                hits.append(name)
            return await reader.read(0, reader.size)

    try:
        if await cluster.run_on_node(name, read) != content:
            cluster.report_violation(f"{name} read wrong bytes of {cid!r}")
    except GossipcacheError as error:
        cluster.report_violation(f"{name} could not read {cid!r}: {error.message}")
    await trio.sleep(STEP_S)
