"""Tests for the histograms and gauges that a node exports."""

from __future__ import annotations

from functools import partial

import pytest

from gossipcache.errors import TaskNotFound
from gossipcache.model.config import StoreConfig
from sim.cluster.client import SimNode
from tests.node.harness import (
    PIECE_BYTES,
    SimCluster,
    make_import_request,
    node_id,
    query,
    run_in_cluster,
)

CONTENT = b"x" * 3 * PIECE_BYTES


def test_histograms_record_command_and_first_byte_latency() -> None:
    async def test(world: SimCluster) -> None:
        path = world.machines["n0"].write_user_file("in", CONTENT)
        request = make_import_request(path, "k")
        await world.run_on_node("n0", partial(SimNode.import_file, request=request))
        with pytest.raises(TaskNotFound):
            await world.run_on_node("n1", lambda node: node.stat(query("none")))

        async def read_twice(node: SimNode) -> None:
            async with node.open_reader(query("k")) as reader:
                assert await reader.read(0, len(CONTENT)) == CONTENT
                await reader.read(0, 1)

        await world.run_on_node("n1", read_twice)
        timed = world.node("n0").metrics.histograms
        assert sum(timed["command_duration_seconds", "import", "ok"].counts) == 1
        timed = world.node("n1").metrics.histograms
        assert sum(timed["command_duration_seconds", "stat", "not_found"].counts) == 1
        assert sum(timed["first_byte_seconds",].counts) == 1
        assert 0 < timed["first_byte_seconds",].sum_s < 1

    run_in_cluster(test)


def test_gauges_report_store_and_members() -> None:
    async def test(world: SimCluster) -> None:
        path = world.machines["n0"].write_user_file("in", CONTENT)
        request = make_import_request(path, "k")
        await world.run_on_node("n0", partial(SimNode.import_file, request=request))
        gauges = (await world.node("n0").collect_metrics()).gauges
        assert gauges["members", "alive"] == 3
        assert gauges["tasks", "complete"] == 1
        assert gauges["tasks", "partial"] == gauges["downloads",] == 0
        assert len(CONTENT) <= gauges["store_used_bytes",] < gauges["store_quota_bytes",]
        assert gauges["disk_free_bytes",] > 0
        assert gauges["node_info", node_id(world, "n0"), "n0", "", "peer,scheduler"] == 1

    run_in_cluster(test)


def test_gauge_counts_under_replicated_tasks() -> None:
    async def test(world: SimCluster) -> None:
        path = world.machines["n0"].write_user_file("in", CONTENT)
        request = make_import_request(path, "k", copies=3)
        await world.run_on_node("n0", partial(SimNode.import_file, request=request))
        nodes = [world.node(name) for name in ("n0", "n1")]

        def short() -> float:
            return sum(node.metrics.gauges["tasks_under_replicated",] for node in nodes)

        await world.wait_for("reviewed", lambda: True, 100.0)
        assert short() == 0
        await world.kill("n2")
        await world.wait_for("one task is short of copies", lambda: short() == 1, 200.0)

    run_in_cluster(test, store=StoreConfig(repair_grace_period_s=0.0))
