"""Tests for bandwidth and concurrency limits on a running node."""

from typing import Any

import pytest
import trio

from gossipcache.model.config import TransferConfig
from gossipcache.requests import LimitsChange
from gossipcache.system.rate_limit import MAX_BURST_S
from tests.node.harness import PIECE_BYTES, SimCluster, run_in_cluster

KIB, MIB = 1024, 2**20
SIZE = 128 * PIECE_BYTES  # 8 MiB


def make_transfer_config(**rates: Any) -> TransferConfig:
    return TransferConfig(leaf_size_bytes=PIECE_BYTES, **rates)


async def time_export(world: SimCluster, machine: str, cid: str) -> float:
    """Export a task and return the elapsed virtual time in seconds."""
    before = trio.current_time()
    await world.export(machine, cid)
    return trio.current_time() - before


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["upload_rate", "download_rate"])
def test_node_rate_limit_is_accurate(limit: str) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        assert await time_export(world, "n1", "report") == pytest.approx(8 - MAX_BURST_S, rel=0.04)

    run_in_cluster(test, transfer=make_transfer_config(**{limit: MIB}))


@pytest.mark.slow
def test_children_share_parent_upload_rate() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.import_content("n0", "other", SIZE)
        before = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.export, "n1", "report")
            nursery.start_soon(world.export, "n2", "other")
        assert trio.current_time() - before == pytest.approx(16 - MAX_BURST_S, rel=0.04)

    run_in_cluster(test, transfer=make_transfer_config(upload_rate=MIB))


@pytest.mark.slow
def test_low_rate_limit_is_not_treated_as_stall() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", 2 * MIB)
        assert await time_export(world, "n1", "report") == pytest.approx(64, rel=0.04)
        metrics = world.node("n1").metrics
        assert metrics.value("parents_dropped") == 0

    run_in_cluster(test, transfer=TransferConfig(leaf_size_bytes=MIB, upload_rate=32 * KIB))


@pytest.mark.slow
def test_control_messages_bypass_rate_limit() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)

        async def stat_s() -> float:
            before = trio.current_time()
            await world.stat("n1", "report")
            return trio.current_time() - before

        idle_s = await stat_s()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.export, "n1", "report")
            await trio.sleep(1.0)
            busy_s = [await stat_s() for _ in range(20)]
        assert max(busy_s) <= idle_s + 2 * PIECE_BYTES / world.fabric.profile.host_bytes_per_s

    run_in_cluster(test, transfer=make_transfer_config(upload_rate=MIB, download_rate=MIB))


@pytest.mark.slow
def test_limit_change_applies_to_running_transfer() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        before = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.export, "n1", "report")
            await trio.sleep(4.0)
            world.node("n0").services.limits.update(LimitsChange(upload_rate=256 * KIB))
            await trio.sleep(4.0)
            world.node("n0").services.limits.update(LimitsChange(upload_rate=0))
            assert world.node("n0").services.limits.upload.rate is None
        assert trio.current_time() - before == pytest.approx(8, rel=0.1)

    run_in_cluster(test, transfer=make_transfer_config(upload_rate=MIB))


@pytest.mark.slow
def test_uploads_queue_when_max_uploads_is_reached() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        node = world.node("n0")
        node.services.limits.update(LimitsChange(max_uploads=1, upload_rate=MIB))
        async with trio.open_nursery() as nursery:
            for name in ("n1", "n2"):
                nursery.start_soon(world.export, name, "report")
            await trio.sleep(1.0)
            slots = node.services.limits.slots
            assert (slots.capacity, slots.running_count) == (1, 1)
            assert slots.waiting_count >= 1
            node.services.limits.update(LimitsChange(max_uploads=8, upload_rate=0))

    run_in_cluster(test)
