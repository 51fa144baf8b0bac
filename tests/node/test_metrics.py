"""Tests for the histograms and gauges that a node exports."""

from functools import partial

import pytest

from gossipcache.errors import EntryNotFound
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


def read_sample(world: SimCluster, machine: str, sample: str, /, **labels: str) -> float:
    value = world.node(machine).metrics.registry.get_sample_value(f"gossipcache_{sample}", labels)
    assert value is not None
    return value


@pytest.mark.slow
def test_histograms_record_command_and_first_byte_latency() -> None:
    async def test(world: SimCluster) -> None:
        path = world.machines["n0"].write_user_file("in", CONTENT)
        request = make_import_request(path, "k")
        await world.run_on_node("n0", partial(SimNode.import_file, request=request))
        with pytest.raises(EntryNotFound):
            await world.run_on_node("n1", lambda node: node.stat(query("none")))

        async def read_twice(node: SimNode) -> None:
            async with node.open_reader(query("k")) as reader:
                assert await reader.read(0, len(CONTENT)) == CONTENT
                await reader.read(0, 1)

        await world.run_on_node("n1", read_twice)
        count = "command_duration_seconds_count"
        assert read_sample(world, "n0", count, command="import", result="ok") == 1
        assert read_sample(world, "n1", count, command="stat", result="not_found") == 1
        assert read_sample(world, "n1", "first_byte_seconds_count") == 1
        assert 0 < read_sample(world, "n1", "first_byte_seconds_sum") < 1

    run_in_cluster(test)


def test_gauges_report_store_and_members() -> None:
    async def test(world: SimCluster) -> None:
        path = world.machines["n0"].write_user_file("in", CONTENT)
        request = make_import_request(path, "k")
        await world.run_on_node("n0", partial(SimNode.import_file, request=request))
        await world.node("n0").services.status.collect_metrics()
        read = partial(read_sample, world, "n0")
        assert read("members", state="alive") == 3
        assert (read("entries"), read("downloads")) == (1, 0)
        assert len(CONTENT) <= read("store_used_bytes") < read("store_quota_bytes")
        assert read("disk_free_bytes") > 0
        labels = {"node": node_id(world, "n0"), "name": "n0", "zone": "", "roles": "peer,scheduler"}
        assert read("node_info", **labels) == 1

    run_in_cluster(test)


@pytest.mark.slow
def test_gauge_counts_under_replicated_tasks() -> None:
    async def test(world: SimCluster) -> None:
        path = world.machines["n0"].write_user_file("in", CONTENT)
        request = make_import_request(path, "k", copies=3)
        await world.run_on_node("n0", partial(SimNode.import_file, request=request))

        def short() -> float:
            return sum(
                read_sample(world, name, "entries_under_replicated") for name in ("n0", "n1")
            )

        await world.wait_for("reviewed", lambda: True, 100.0)
        assert short() == 0
        await world.kill("n2")
        await world.wait_for("one task is short of copies", lambda: short() == 1, 200.0)

    run_in_cluster(test, store=StoreConfig(repair_grace_period_s=0.0))
