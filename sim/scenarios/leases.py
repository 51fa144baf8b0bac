"""Run many peers that hold leases with a few schedulers."""

import trio

from sim.faults import Kill, PowerLoss, Restart
from sim.harness.scenario import ScenarioContext, scenario

NODES_PER_SCHEDULER = 40
IDLE_WINDOW_S = 20.0
JOINER_COUNT = 5


@scenario("peers-with-leases", nodes=400, light=True, members_only=True)
async def peers_with_leases(ctx: ScenarioContext) -> None:
    """Measure idle peer traffic and the time to detect peer failures and restarts."""
    cluster = ctx.cluster
    schedulers = max(5, ctx.nodes // NODES_PER_SCHEDULER)
    await cluster.add_converged_nodes(ctx.nodes, schedulers=schedulers)
    names = list(cluster.machines)
    await trio.sleep(IDLE_WINDOW_S)
    for role, group in (("scheduler", names[:schedulers]), ("peer", names[schedulers:])):
        sent = sum(sum(_sent_bytes(ctx, name)) for name in group)
        cluster.metrics[f"idle bytes per {role}-second"] = round(sent / IDLE_WINDOW_S / len(group))
    if not cluster.has_converged():
        cluster.report_violation("views diverged in an idle cluster")
    for event, fault, limit_s in (
        ("peer killed", Kill(node=names[-1]), 5.0),
        ("peer powered off", PowerLoss(node=names[-2]), 10.0),
        ("peer restarted", Restart(node=names[-1]), 10.0),
        ("scheduler killed", Kill(node=names[0]), 10.0),
    ):
        await ctx.faults.inject(fault)
        await cluster.expect_eventually(
            f"views converge ({event})", cluster.has_converged, within_s=limit_s
        )


@scenario("peers-join-after-death", nodes=6, members_only=True)
async def peers_join_after_death(ctx: ScenarioContext) -> None:
    """Add peers right after a member has died; none of them may learn of that member.

    A new peer has missed any `cluster forget`, so it would report the member as offline.
    """
    cluster = ctx.cluster
    await cluster.add_converged_nodes(ctx.nodes, schedulers=3)
    victim = cluster.running_names()[-1]
    await ctx.faults.inject(Kill(node=victim))
    await cluster.expect_eventually("the death is detected", cluster.has_converged, within_s=10.0)
    joiners = [cluster.add_machine(roles=frozenset(("peer",))).name for _ in range(JOINER_COUNT)]
    for name in joiners:
        await cluster.start(name)
        await trio.sleep(0.5)
    await cluster.expect_eventually("views converge", cluster.has_converged, within_s=10.0)
    for name in joiners:
        if victim in {member.name for member in cluster.node(name).services.status.list_members()}:
            cluster.report_violation(f"{name} knows {victim}, which died before it joined")


def _sent_bytes(ctx: ScenarioContext, name: str) -> list[int]:
    cluster = ctx.cluster
    return list(cluster.fabric.hosts[cluster.machines[name].ip].sent_bytes.values())
