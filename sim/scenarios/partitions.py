"""Write on both sides of a partition, and check that no acknowledged write is lost."""

from contextlib import suppress
from functools import partial

import trio

from gossipcache.errors import Conflict
from sim.cluster.client import SimNode
from sim.faults import Partition
from sim.harness.scenario import ScenarioContext, scenario
from sim.scenarios.helpers.partitions import check_recovered, check_writes_survive, write_on_side

ROUND_COUNT = 3
PARTITION_S = 70.0
DETECTION_S = 35.0
SETTLE_S = 40.0


@scenario("partition-writes", nodes=5)
async def partition_writes(ctx: ScenarioContext) -> None:
    """Split the cluster repeatedly while nodes write and restart; every write must survive."""
    await _run_rounds(ctx, forget_probability=0.0)


@scenario("partition-forget", nodes=5)
async def partition_forget(ctx: ScenarioContext) -> None:
    """Run `cluster forget` on both sides of a partition; one ring must keep every write."""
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
        writes = [await write_on_side(cluster, rng, side, base) for side in sides]
        if not has_forgotten and all("counter" in written for written in writes):
            cluster.report_violation("a conditional write succeeded on both sides")
        restarted = rng.choice(machines)
        await cluster.kill(restarted, power_loss=True)
        await cluster.start(restarted)
        await trio.sleep_until(heals_at + SETTLE_S)
        await check_writes_survive(cluster, "n0", writes)
        check_recovered(cluster, cluster.running_names(), may_change_epoch=forget_probability > 0)


async def _forget(names: list[str], node: SimNode) -> None:
    await node.services.forgetter.forget(names)
