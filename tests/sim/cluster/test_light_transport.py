"""A light cluster runs the same services over connections that hand messages over."""

from __future__ import annotations

import pytest
import trio

from gossipcache.system.metrics import Metrics
from sim.cluster.cluster import PIECE_BYTES
from sim.cluster.invariants import final_checks
from sim.cluster.light_transport import MessageStream
from sim.faults import HalfOpen, Kill, Restart
from sim.harness.registry import RunContext, RunReport
from sim.harness.scenario import ScenarioBody, ScenarioContext, run_body
from tests.sim.network import test_network

SIZE = 20 * PIECE_BYTES + 1


def played(body: ScenarioBody, *, nodes: int = 4, members_only: bool = False) -> RunReport:
    report = RunReport("test", seed=1, nodes=nodes)
    run_body(body, RunContext(report), limit_s=600.0, light=True, members_only=members_only)
    assert report.violations == []
    return report


def test_content_travels_through_a_light_cluster_and_outlives_its_first_holder() -> None:
    async def body(stage: ScenarioContext) -> None:
        world = stage.cluster
        await world.start_cluster(stage.nodes)
        await world.import_content("n0", "report.csv", SIZE)
        final_checks.check_no_duplicate_fetch(world, await world.export("n1", "report.csv"), SIZE)
        await stage.faults.inject(Kill(node="n0"))
        final_checks.check_no_duplicate_fetch(world, await world.export("n2", "report.csv"), SIZE)

    assert not played(body).vacuous


def test_a_light_run_is_its_seeds() -> None:
    async def body(stage: ScenarioContext) -> None:
        await stage.cluster.start_cluster(stage.nodes)
        await stage.cluster.import_content("n0", "a", SIZE)
        await stage.cluster.export("n1", "a")

    assert played(body).digest == played(body).digest


def test_a_connection_that_is_half_open_is_noticed_and_replaced() -> None:
    async def body(stage: ScenarioContext) -> None:
        world = stage.cluster
        await world.start_cluster(stage.nodes)
        await world.import_content("n0", "a", 100)
        await stage.faults.inject(HalfOpen(node="n0"))
        await trio.sleep(30.0)
        await world.export("n1", "a")

    assert not played(body).vacuous


def test_a_message_to_a_connection_that_has_ended_fails_when_it_is_waited_for() -> None:
    async def body(pair: test_network.Pair) -> None:
        stream, _ = await pair.connected()
        connection = MessageStream(stream, Metrics(), dialled=True)
        await connection.aclose()
        assert not connection.send_nowait((b"late",), ())
        with pytest.raises(trio.ClosedResourceError):
            await connection.send_messages((), ())

    test_network.play(body)


def test_grown_members_know_each_other_and_miss_who_dies() -> None:
    async def body(stage: ScenarioContext) -> None:
        world = stage.cluster
        await world.add_converged_nodes(stage.nodes)
        await world.wait_converged(stage.nodes, within_s=0.0)
        await stage.faults.inject(Kill(node="n3"))
        await world.wait_converged(stage.nodes - 1, within_s=6.0)
        await stage.faults.inject(Restart(node="n3"))
        await world.wait_converged(stage.nodes, within_s=6.0)

    assert not played(body, nodes=30, members_only=True).vacuous
