"""Run a long random fault schedule against the membership protocol alone.

These runs are fast and expose many membership bugs. Few of the faults matter to any one failure,
which also makes them a good test of the shrinker.
"""

import random

import trio

from sim.faults import AnyFault, Delay, Duplication, Kill, Leave, Loss, Partition, Pause, PowerLoss
from sim.harness.scenario import ScenarioContext, scenario

FAULT_COUNT = 12


@scenario("weather", nodes=10, members_only=True)
async def random_membership_faults(ctx: ScenarioContext) -> None:
    """Inject a dozen random faults, then check that membership reconverges."""
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes)
    await trio.sleep(2)
    rng = cluster.streams.get("scenario")
    for _ in range(FAULT_COUNT):
        await trio.sleep(rng.uniform(0.2, 6.0))
        await ctx.faults.inject(_random_fault(rng, cluster.running_names(), ctx.nodes))
    await trio.sleep(45)  # Longer than any fault lasts.
    for name in [name for name in cluster.machines if name not in cluster.running_names()]:
        await cluster.start(name)
    cluster.metrics["converged after s"] = await cluster.wait_for(
        "views converge", cluster.has_converged, 60.0
    )


def _random_fault(rng: random.Random, up: list[str], nodes: int) -> AnyFault:
    """Return a random fault, stopping a node only if more than half are running."""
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
