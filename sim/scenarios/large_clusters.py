"""Run the membership protocol on hundreds of nodes, or on a thousand in `make scale`."""

import trio

from sim.faults import Kill, Loss, Restart
from sim.harness.scenario import ScenarioContext, scenario


@scenario("large-idle", nodes=200, members_only=True)
async def large_cluster_idle(ctx: ScenarioContext) -> None:
    """Measure the idle traffic of a large cluster and check that its views stay stable."""
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(5)
    before = cluster.fabric.sent_bytes
    await trio.sleep(30)
    cluster.metrics["bytes per node-second"] = round(
        (cluster.fabric.sent_bytes - before) / 30 / ctx.nodes, 1
    )
    if not cluster.has_converged():
        cluster.report_violation("views diverged in an idle cluster")


@scenario("large-churn", nodes=200, members_only=True)
async def large_cluster_churn(ctx: ScenarioContext) -> None:
    """Kill and restart nodes in a large cluster with 2% packet loss."""
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(2)
    await ctx.faults.inject(Loss(probability=0.02, for_s=40.0))
    rng = cluster.streams.get("scenario")
    victims = rng.sample(sorted(cluster.machines), max(2, ctx.nodes // 50))
    for name in victims:
        await ctx.faults.inject(Kill(node=name))
        await trio.sleep(0.5)
    cluster.metrics["deaths detected after s"] = await cluster.wait_for(
        "all deaths are detected", cluster.has_converged, 60.0
    )
    for name in victims:
        await ctx.faults.inject(Restart(node=name))
    cluster.metrics["rejoined after s"] = await cluster.wait_for(
        "views converge", cluster.has_converged, 60.0
    )
