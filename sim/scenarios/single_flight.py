"""Create one name from many callers, while creators fail and die."""

from contextlib import suppress
from functools import partial

import trio

from gossipcache.requests import ImportRequest, TaskQuery
from gossipcache.system.filesystem import BytesFile
from sim.cluster.client import SimNode
from sim.cluster.machine import NodeKilled
from sim.faults import Kill, Restart
from sim.harness.scenario import ScenarioContext, scenario

CID = "dataset"
CALLERS_PER_NODE = 4
CREATE_DURATION_S = 20.0
MAX_TAKEOVER_S = 15.0


class _CreateFailed(Exception):
    pass


@scenario("single-flight", nodes=5, light=True)
async def single_flight(ctx: ScenarioContext) -> None:
    """Fail the first creator and kill the second; the third must create the name for all."""
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    content = rng.randbytes(1000)
    creators: list[str] = []
    has_started, ended_at = [trio.Event() for _ in range(3)], [cluster.clock.now]

    async def create(name: str, node: SimNode, _if_digest: str | None) -> None:
        creators.append(name)
        if len(creators) != len(ended_at):
            cluster.report_violation(f"creators overlap or repeat: {creators}")
            return
        if (delay_s := cluster.clock.now - ended_at[-1]) > MAX_TAKEOVER_S:
            cluster.report_violation(f"{name} took over after {delay_s:.1f} s")
        has_started[len(creators) - 1].set()
        await trio.sleep(CREATE_DURATION_S)
        if len(creators) == 1:
            ended_at.append(cluster.clock.now)
            raise _CreateFailed
        with cluster.oracle.track_mutation(cluster.oracle.begin_import((CID, ""), content)):
            await node.import_file(ImportRequest(None, CID, copies=2), BytesFile(content))

    async def call(name: str) -> None:
        async def work(node: SimNode) -> None:
            with suppress(_CreateFailed):
                await node.services.once.create_once(TaskQuery(CID), partial(create, name, node))
                await node.stat(TaskQuery(CID))

        await trio.sleep(rng.uniform(0.0, 0.05))
        with suppress(NodeKilled):
            await cluster.run_on_node(name, work)

    async with trio.open_nursery() as nursery:
        for name in cluster.running_names() * CALLERS_PER_NODE:
            nursery.start_soon(call, name)
        await has_started[1].wait()
        await trio.sleep(rng.uniform(0.0, CREATE_DURATION_S / 2))
        ended_at.append(cluster.clock.now)
        await ctx.faults.inject(Kill(node=creators[1]))
    if len(creators) != 3:
        cluster.report_violation(f"expected three creators: {creators}")


@scenario("once-during-reboot", nodes=3, light=True)
async def once_during_reboot(ctx: ScenarioContext) -> None:
    """Restart the only holder of a name while others call `once`; nobody may replace the name."""
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    holder, *callers = cluster.running_names()
    await cluster.import_content(holder, CID, 1000)

    async def create(_if_digest: str | None) -> None:
        cluster.report_violation("a caller was allowed to replace the name")

    async def keep_calling(name: str) -> None:
        while True:
            await trio.sleep(rng.uniform(0.0, 2.0))
            await cluster.run_on_node(
                name, lambda node: node.services.once.create_once(TaskQuery(CID), create)
            )

    await ctx.faults.inject(Kill(node=holder))
    async with trio.open_nursery() as nursery:
        for name in callers:
            nursery.start_soon(keep_calling, name)
        await trio.sleep(rng.uniform(1.0, 40.0))
        await ctx.faults.inject(Restart(node=holder))
        await trio.sleep(10.0)
        nursery.cancel_scope.cancel()
    await cluster.export(callers[0], CID)
