"""Write on both sides of a partition, and check that no acknowledged write is lost."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from random import Random

import trio

from gossipcache.errors import Conflict, QuorumLost
from gossipcache.model.results import ImportResult
from gossipcache.model.warnings import PROVISIONAL_WRITE_WARNING
from sim.cluster.client import SimNode
from sim.cluster.cluster import SimCluster
from sim.faults import Partition
from sim.harness.scenario import ScenarioContext, scenario

NAMES = ("model", "dataset", "counter")
ROUND_COUNT = 3
FILE_BYTES = 500
PARTITION_S = 70.0
DETECTION_S = 35.0
SETTLE_S = 40.0


@scenario("partition-writes", nodes=5)
async def partition_writes(ctx: ScenarioContext) -> None:
    """Split the cluster repeatedly while nodes write and restart; every write must survive."""
    await _run_rounds(ctx, forget_probability=0.0)


@scenario("partition-forget", nodes=5)
async def partition_forget(ctx: ScenarioContext) -> None:
    """Let the sides of a partition forget each other; one ring with every write must remain."""
    await _run_rounds(ctx, forget_probability=0.7)


async def _run_rounds(ctx: ScenarioContext, forget_probability: float) -> None:
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("partitions")
    await cluster.start_cluster(ctx.nodes)
    cluster.oracle.is_linearizable = False
    for number in range(ROUND_COUNT):
        machines = cluster.running_names()
        island = rng.sample(machines, rng.randint(1, len(machines) // 2))
        sides = island, [name for name in machines if name not in island]
        base = await cluster.import_content(
            "n0", "counter", 0, content=b"base %d" % number, replace=True
        )
        heals_at = trio.current_time() + PARTITION_S
        await ctx.faults.inject(Partition(island=tuple(island), for_s=PARTITION_S))
        await trio.sleep(DETECTION_S)
        has_forgotten = False
        for side, other in (sides, sides[::-1]):
            if rng.random() < forget_probability:
                with suppress(Conflict):  # Some of them may only be suspect so far.
                    await cluster.run_on_node(side[0], partial(_forget, other))
                    has_forgotten = True
        writes = [await _write_on_side(cluster, rng, side, base) for side in sides]
        if not has_forgotten and all("counter" in written for written in writes):
            cluster.report_violation("a conditional write succeeded on both sides")
        restarted = rng.choice(machines)
        await cluster.kill(restarted, power_loss=True)
        await cluster.start(restarted)
        await trio.sleep_until(heals_at + SETTLE_S)
        await _check_writes_survive(cluster, writes)
        _check_recovered(cluster, may_change_epoch=forget_probability > 0)


async def _forget(names: list[str], node: SimNode) -> None:
    await node.forget(names)


async def _write_on_side(
    cluster: SimCluster, rng: Random, side: list[str], base: ImportResult
) -> dict[str, list[str]]:
    """Write each name from some nodes, and return the digests that must survive, by name."""
    written: dict[str, list[str]] = {}
    for cid in NAMES:
        options = {"if_digest": base.digest} if cid == "counter" else {"replace": True}
        for machine in rng.sample(side, min(len(side), 2)):
            content = rng.randbytes(FILE_BYTES)
            with suppress(*((Conflict, QuorumLost) if cid == "counter" else ())):
                result = await cluster.import_content(
                    machine, cid, 0, tag="", content=content, **options
                )
                # A confirmed write has knowingly replaced those before it.
                is_provisional = PROVISIONAL_WRITE_WARNING in result.warnings
                written[cid] = [*(written.get(cid, ()) if is_provisional else ()), result.digest]
    return written


async def _check_writes_survive(cluster: SimCluster, writes: list[dict[str, list[str]]]) -> None:
    listing = await cluster.run_on_node("n0", lambda node: node.list_cluster_tasks())
    stored = {(task.cid, task.digest) for task in listing.tasks if task.copies}
    for written in writes:
        for cid, digests in written.items():
            if any((cid, digest) not in stored for digest in digests):
                cluster.report_violation(f"an acknowledged write of {cid!r} was lost")


def _check_recovered(cluster: SimCluster, *, may_change_epoch: bool) -> None:
    nodes = [cluster.node(name).services for name in cluster.running_names()]
    if len({node.records.ring for node in nodes}) > 1:
        cluster.report_violation("several rings remain after the partition")
    if not may_change_epoch and any(node.records.epoch_counter > 1 for node in nodes):
        cluster.report_violation("the epoch changed although no member was forgotten")
    if any(item.is_provisional for node in nodes for item in node.store.index.iter_current()):
        cluster.report_violation("a write is still provisional after the partition")
