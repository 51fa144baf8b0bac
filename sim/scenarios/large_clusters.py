"""A thousand nodes and more, as callbacks."""

from __future__ import annotations

import trio

from sim.faults import Kill, Loss, Restart
from sim.harness.scenario import ScenarioContext, scenario


@scenario("thousand-idle", nodes=1000, members_only=True)
async def thousand_idle(stage: ScenarioContext) -> None:
    """A thousand nodes that know each other have nothing to say, and say little."""
    world = stage.cluster
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(5)
    before = world.fabric.sent_bytes
    await trio.sleep(30)
    world.metrics["bytes a node and second"] = round(
        (world.fabric.sent_bytes - before) / 30 / stage.nodes, 1
    )
    if not world.has_converged():
        world.report_violation("somebody lost sight of somebody in a quiet cluster")


@scenario("thousand-churn", nodes=1000, members_only=True)
async def thousand_churn(stage: ScenarioContext) -> None:
    """Nodes of a thousand die and come back while two percent of all packets are lost."""
    world = stage.cluster
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(2)
    await stage.faults.inject(Loss(probability=0.02, for_s=40.0))
    rng = world.streams.get("scenario")
    victims = rng.sample(sorted(world.machines), max(2, stage.nodes // 50))
    for name in victims:
        await stage.faults.inject(Kill(node=name))
        await trio.sleep(0.5)
    world.metrics["all missed after s"] = await world.wait_for(
        "all miss the dead", world.has_converged, 60.0
    )
    for name in victims:
        await stage.faults.inject(Restart(node=name))
    world.metrics["all back after s"] = await world.wait_for("one view", world.has_converged, 60.0)
