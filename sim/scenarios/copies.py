"""Keep the required copies although nodes share machines or cannot be relied on."""

from __future__ import annotations

import trio

from sim.cluster.cluster import PIECE_BYTES
from sim.faults import Kill
from sim.harness.scenario import ScenarioContext, scenario

NAMES = [f"checkpoint-{number}" for number in range(8)]
FILE_BYTES = 3 * PIECE_BYTES + 7
REPAIR_S = 120.0


@scenario("shared-machine", nodes=3, light=True)
async def shared_machine(ctx: ScenarioContext) -> None:
    """Lose a machine that runs three nodes, and then another; two copies must outlast both."""
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    others = cluster.running_names()
    colocated = [machine.name for machine in cluster.add_colocated("gpu1", 3)]
    reader = cluster.add_machine(admitted=("peer",)).name
    await cluster.start_all([*colocated, reader])
    await cluster.wait_converged(len(cluster.machines))
    for cid in NAMES:
        await cluster.import_content(rng.choice(colocated), cid, FILE_BYTES, copies=2)
        await cluster.export(reader, cid, sync=True)
    # These nodes are all schedulers, so they leave the ring one at a time.
    for name in colocated:
        await ctx.faults.inject(Kill(node=name))
        await trio.sleep(15.0)
    await trio.sleep(REPAIR_S)
    lost = rng.choice(others)
    for name in (reader, lost):
        await ctx.faults.inject(Kill(node=name))
    for cid in NAMES:
        await cluster.export(cluster.running_names()[0], cid)
