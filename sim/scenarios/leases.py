"""Many peers that hold leases with a few schedulers."""

from __future__ import annotations

import trio

from sim.faults import Kill, PowerLoss, Restart
from sim.harness.scenario import ScenarioContext, scenario

SCHEDULERS_SHARE = 40
"""One of so many nodes is a scheduler."""
QUIET_S = 20.0


@scenario("peers-with-leases", nodes=400, light=True, members_only=True)
async def peers_with_leases(stage: ScenarioContext) -> None:
    """Peers send little, and all know within seconds which of them died or came back."""
    world = stage.cluster
    schedulers = max(5, stage.nodes // SCHEDULERS_SHARE)
    await world.add_converged_nodes(stage.nodes, schedulers=schedulers)
    names = list(world.machines)
    await trio.sleep(QUIET_S)
    for role, group in (("scheduler", names[:schedulers]), ("peer", names[schedulers:])):
        sent = sum(sum(_sent(stage, name)) for name in group)
        world.metrics[f"idle bytes a {role} and second"] = round(sent / QUIET_S / len(group))
    if not world.has_converged():
        world.report_violation("somebody lost sight of somebody in a quiet cluster")
    for what, fault, limit_s in (
        ("killed", Kill(node=names[-1]), 5.0),
        ("silent", PowerLoss(node=names[-2]), 10.0),
        ("back", Restart(node=names[-1]), 10.0),
        ("scheduler killed", Kill(node=names[0]), 10.0),
    ):
        await stage.faults.inject(fault)
        await world.expect_eventually(
            f"{what}, and all know", world.has_converged, within_s=limit_s
        )


def _sent(stage: ScenarioContext, name: str) -> list[int]:
    world = stage.cluster
    return list(world.fabric.hosts[world.machines[name].ip].sent_bytes.values())
