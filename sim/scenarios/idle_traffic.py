"""Measure the background traffic of an idle cluster."""

import trio

from sim.cluster.cluster import SimCluster
from sim.faults import Kill
from sim.harness.scenario import ScenarioContext, scenario
from sim.network.impairment import Carrier

MAX_IDLE_BYTES_PER_S = 400.0
"""The maximum send rate of an idle node, including IP, UDP and TCP headers."""
MAX_CHURN_BYTES_PER_MEMBER = 6_000.0
"""The most a node may send within `CHURN_WINDOW_S` of a join or death, per cluster member.

The limit scales with the cluster because new replicas request records from every scheduler.
"""
IDLE_WINDOW_S = 60.0
CHURN_WINDOW_S = 10.0
IDLE_CLOSE_WAIT_S = 130.0
"""Long enough for both sides to close idle connections."""


@scenario("idle-traffic", nodes=10)
async def idle_traffic(ctx: ScenarioContext) -> None:
    """Check the traffic per node when idle, after a join and after a death."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await trio.sleep(IDLE_CLOSE_WAIT_S)
    sent = await _measure_traffic(cluster, IDLE_WINDOW_S)
    rates = {carrier: count / IDLE_WINDOW_S for carrier, count in sent.items()}
    for carrier, rate in rates.items():
        cluster.metrics[f"idle {carrier} bytes per node-second"] = round(rate, 1)
    if sum(rates.values()) > MAX_IDLE_BYTES_PER_S:
        cluster.report_violation(f"an idle node sends {sum(rates.values()):.0f} bytes per second")
    new_node = cluster.add_machine()
    await cluster.start(new_node.name)
    await _check_churn_traffic(cluster, "join")
    await cluster.wait_converged(ctx.nodes + 1)
    await trio.sleep(IDLE_CLOSE_WAIT_S)
    await ctx.faults.inject(Kill(node="n1"))
    await _check_churn_traffic(cluster, "death")
    await cluster.wait_converged(ctx.nodes)


async def _check_churn_traffic(cluster: SimCluster, event: str) -> None:
    sent = await _measure_traffic(cluster, CHURN_WINDOW_S)
    for carrier, count in sent.items():
        cluster.metrics[f"{event} {carrier} bytes per node"] = round(count)
    if sum(sent.values()) > MAX_CHURN_BYTES_PER_MEMBER * len(cluster.running_names()):
        cluster.report_violation(f"a {event} cost {sum(sent.values()):.0f} bytes per node")


async def _measure_traffic(cluster: SimCluster, window_s: float) -> dict[Carrier, float]:
    """Return the mean bytes sent per running node over the next `window_s` seconds."""
    names = cluster.running_names()
    before = {name: _sent_bytes(cluster, name) for name in names}
    await trio.sleep(window_s)
    carriers: tuple[Carrier, ...] = ("datagram", "stream")
    return {
        carrier: sum(_sent_bytes(cluster, name)[carrier] - before[name][carrier] for name in names)
        / len(names)
        for carrier in carriers
    }


def _sent_bytes(cluster: SimCluster, name: str) -> dict[Carrier, int]:
    return dict(cluster.fabric.hosts[cluster.machines[name].ip].sent_bytes)
