"""Tests for clusters that use the light transport."""

import pytest
import trio

from gossipcache.system.metrics import Metrics
from sim.cluster.cluster import PIECE_BYTES
from sim.cluster.invariants import final_checks
from sim.cluster.light_transport import MessageStream
from sim.faults import HalfOpen, Kill, Restart
from sim.harness.registry import RunContext, RunReport
from sim.harness.scenario import ScenarioBody, ScenarioContext, run_scenario_body
from tests.sim.network import test_network

SIZE = 20 * PIECE_BYTES + 1


def run_light(body: ScenarioBody, *, nodes: int = 4, members_only: bool = False) -> RunReport:
    report = RunReport("test", seed=1, nodes=nodes)
    run_scenario_body(
        body, RunContext(report), limit_s=600.0, light=True, members_only=members_only
    )
    assert report.violations == []
    return report


def test_export_succeeds_after_importer_is_killed() -> None:
    async def body(ctx: ScenarioContext) -> None:
        cluster = ctx.cluster
        await cluster.start_cluster(ctx.nodes)
        await cluster.import_content("n0", "report.csv", SIZE)
        final_checks.check_no_duplicate_fetch(
            cluster, await cluster.export("n1", "report.csv"), SIZE
        )
        await ctx.faults.inject(Kill(node="n0"))
        final_checks.check_no_duplicate_fetch(
            cluster, await cluster.export("n2", "report.csv"), SIZE
        )

    assert not run_light(body).vacuous


def test_light_run_is_deterministic() -> None:
    async def body(ctx: ScenarioContext) -> None:
        await ctx.cluster.start_cluster(ctx.nodes)
        await ctx.cluster.import_content("n0", "a", SIZE)
        await ctx.cluster.export("n1", "a")

    assert run_light(body).digest == run_light(body).digest


def test_half_open_connection_is_replaced() -> None:
    async def body(ctx: ScenarioContext) -> None:
        cluster = ctx.cluster
        await cluster.start_cluster(ctx.nodes)
        await cluster.import_content("n0", "a", 100)
        await ctx.faults.inject(HalfOpen(node="n0"))
        await trio.sleep(30.0)
        await cluster.export("n1", "a")

    assert not run_light(body).vacuous


def test_send_fails_when_connection_is_closed() -> None:
    async def body(pair: test_network.HostPair) -> None:
        stream, _ = await pair.connect()
        connection = MessageStream(stream, Metrics(), is_client=True)
        await connection.aclose()
        assert not connection.send_nowait((b"late",), ())
        with pytest.raises(trio.ClosedResourceError):
            await connection.send_messages((), ())

    test_network.run_with_hosts(body)


def test_preconverged_cluster_detects_kill_and_restart() -> None:
    async def body(ctx: ScenarioContext) -> None:
        cluster = ctx.cluster
        await cluster.add_converged_nodes(ctx.nodes)
        await cluster.wait_converged(ctx.nodes, within_s=0.0)
        await ctx.faults.inject(Kill(node="n3"))
        await cluster.wait_converged(ctx.nodes - 1, within_s=6.0)
        await ctx.faults.inject(Restart(node="n3"))
        await cluster.wait_converged(ctx.nodes, within_s=6.0)

    assert not run_light(body, nodes=30, members_only=True).vacuous
