"""Evict and drain the same files on several nodes at once."""

from collections.abc import Sequence
from functools import partial

import trio

from gossipcache.errors import GossipcacheError
from gossipcache.model.config import StoreConfig
from sim.cluster.cluster import PIECE_BYTES, SimCluster
from sim.harness.scenario import ScenarioContext, scenario
from sim.network.fabric import LinkProfile

FILE_BYTES = 2 * PIECE_BYTES + 3
COPIES_BY_CID = {"single-a": 1, "single-b": 1, "double-a": 2, "double-b": 2, "triple": 3}
IDLE_TTL_S = 1.0
EAGER_STORE = StoreConfig(idle_ttl_s=IDLE_TTL_S, gc_interval_s=1e6)
"""`gc` tries to evict every copy, but runs only when the scenario asks for it."""
DISTANT_LINKS = LinkProfile(latency_s=0.02)
"""A request takes longer than a removal, so that holders ask each other before any drops a copy."""
STAYING_COUNT = 2
START_DELAYS_S = (0.0, 0.0, 0.001, 0.01, 0.1)
"""Most operations start together, so that their marks and requests overlap."""


@scenario("evictions-and-drains", nodes=5, profile=DISTANT_LINKS)
async def evictions_and_drains(ctx: ScenarioContext) -> None:
    """Evict on all nodes at once, then drain all but two of them while those two evict again.

    Every drain must succeed, and each file must keep as many copies as it can.
    """
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes, store=EAGER_STORE)
    names = cluster.running_names()
    leaving, staying = names[:-STAYING_COUNT], names[-STAYING_COUNT:]
    importer = leaving[0]
    for cid, copies in COPIES_BY_CID.items():
        await cluster.import_content(importer, cid, FILE_BYTES, copies=copies)
    await _download_everything(cluster, names)
    # Without the importer's copy, only the confirmations keep the other holders from dropping all.
    for cid in ("single-a", "double-a"):
        await cluster.delete(importer, cid, local=True)

    await _run_concurrently(ctx, evicting=names, draining=())
    for cid, copies in COPIES_BY_CID.items():
        holders = _list_holders(cluster, cid)
        if len(holders) < copies or len(holders) == len(names):
            cluster.report_violation(f"{cid!r} requires {copies} copies, and is on {holders}")

    await _download_everything(
        cluster, cluster.streams.get("scenario").sample(names, len(names) // 2)
    )
    await _run_concurrently(ctx, evicting=staying, draining=leaving)
    for cid, copies in COPIES_BY_CID.items():
        holders = _list_holders(cluster, cid)
        if len(holders) < min(copies, STAYING_COUNT):
            cluster.report_violation(f"after the drains, {cid!r} is only on {holders}")
    await _download_everything(cluster, staying)


async def _download_everything(cluster: SimCluster, names: Sequence[str]) -> None:
    for name in names:
        for cid in COPIES_BY_CID:
            await cluster.export(name, cid, sync=True)
    await trio.sleep(5 * IDLE_TTL_S)


async def _run_concurrently(
    ctx: ScenarioContext, *, evicting: Sequence[str], draining: Sequence[str]
) -> None:
    cluster = ctx.cluster

    async def evict(name: str, delay_s: float) -> None:
        await trio.sleep(delay_s)
        await cluster.run_on_node(
            name, lambda node: node.services.sweeper.sweep_and_collect_garbage()
        )

    async def drain(name: str, delay_s: float) -> None:
        await trio.sleep(delay_s)
        try:
            await cluster.run_on_node(name, lambda node: node.drain())
        except GossipcacheError as error:
            cluster.report_violation(f"{name} could not be drained: {error.message}")
        await cluster.stop(name)

    choose_delay = partial(cluster.streams.get("scenario").choice, START_DELAYS_S)
    async with trio.open_nursery() as nursery:
        for name in evicting:
            nursery.start_soon(evict, name, choose_delay())
        for name in draining:
            nursery.start_soon(drain, name, choose_delay())


def _list_holders(cluster: SimCluster, cid: str) -> list[str]:
    blobs = {name: cluster.find_blob(name, cid) for name in cluster.running_names()}
    return [name for name, blob in blobs.items() if blob is not None and blob.is_complete]
