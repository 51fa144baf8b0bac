"""Keep the required copies although nodes share machines or cannot be relied on."""

import trio

from sim.cluster.cluster import PIECE_BYTES
from sim.faults import Kill, SlowSync
from sim.harness.scenario import ScenarioContext, scenario

NAMES = [f"checkpoint-{number}" for number in range(8)]
FILE_BYTES = 3 * PIECE_BYTES + 7
REPAIR_S = 120.0
HANG_S = 150.0
MAX_IMPORT_S = 60.0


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


@scenario("hung-disk", nodes=3, light=True)
async def hung_disk(ctx: ScenarioContext) -> None:
    """Hang the disk of one node; every import must get its second copy from another in time."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await ctx.faults.inject(SlowSync(node="n1", seconds=HANG_S, for_s=HANG_S))

    async def import_twice(cid: str) -> None:
        for _ in range(2):  # A replacement gets its second copy before the record is written.
            result = await cluster.import_content("n0", cid, FILE_BYTES, copies=2, replace=True)
            if result.copies != 2 or result.seconds > MAX_IMPORT_S:
                cluster.report_violation(f"{result.copies} copies after {result.seconds:.0f} s")

    async with trio.open_nursery() as nursery:
        for cid in NAMES:
            nursery.start_soon(import_twice, cid)
    await trio.sleep(2 * HANG_S)
