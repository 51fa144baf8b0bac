"""A long schedule on few bare nodes: quick runs in which many bugs of membership show, and many
faults of which few matter."""

from __future__ import annotations

import random

import trio

from sim.faults import AnyFault, Delay, Duplication, Kill, Leave, Loss, Partition, Pause, PowerLoss
from sim.harness.scenario import ScenarioContext, scenario

STRIKES = 12


@scenario("weather", nodes=10, members_only=True)
async def weather(stage: ScenarioContext) -> None:
    """A dozen faults that the seed draws strike ten nodes; then all heals, and all see all."""
    world = stage.cluster
    await world.add_converged_nodes(stage.nodes)
    await trio.sleep(2)
    rng = world.streams.get("scenario")
    for _ in range(STRIKES):
        await trio.sleep(rng.uniform(0.2, 6.0))
        await stage.faults.inject(_drawn(rng, world.running_names(), stage.nodes))
    await trio.sleep(45)  # longer than any of them lasts
    for name in [name for name in world.machines if name not in world.running_names()]:
        await world.start(name)
    world.metrics["one view after s"] = await world.wait_for("one view", world.has_converged, 60.0)


def _drawn(rng: random.Random, up: list[str], nodes: int) -> AnyFault:
    """A fault of any kind; half of the nodes stay."""
    node, for_s = rng.choice(up), round(rng.uniform(1.0, 40.0), 2)
    kind = rng.randrange(8) if len(up) * 2 > nodes else rng.randrange(3, 8)
    if kind == 0:
        return Kill(node=node)
    if kind == 1:
        return PowerLoss(node=node)
    if kind == 2:
        return Leave(node=node)
    if kind == 3:
        return Pause(node=node, for_s=for_s)
    if kind == 4:
        return Loss(probability=round(rng.uniform(0.02, 0.3), 3), for_s=for_s)
    if kind == 5:
        return Delay(node=node, seconds=round(rng.uniform(0.05, 1.5), 3), for_s=for_s)
    if kind == 6:
        return Duplication(probability=round(rng.uniform(0.05, 0.5), 3), for_s=for_s)
    island = sorted(rng.sample(range(nodes), rng.randint(1, nodes // 2)))
    names = tuple(f"n{number}" for number in island)
    return Partition(island=names, for_s=for_s, one_way=rng.random() < 0.5)
