"""Tests that a transfer which moves slowly, or waits for its turn, fails and blames nobody."""

from functools import partial

import pytest
import trio

from gossipcache.errors import TimedOut
from gossipcache.model.config import TransferConfig
from gossipcache.model.results import Progress
from gossipcache.net import pool
from gossipcache.node.copies.replicator import STALL_TIMEOUT_S
from gossipcache.node.node import Node
from gossipcache.requests import LimitsChange, PushRequest
from gossipcache.transfer.download.core import PARENT_QUEUE_TIMEOUT_S
from gossipcache.transfer.upload import server
from sim.network import pipe, stream
from tests.node.harness import SimCluster, query, read_content, run_in_cluster

pytestmark = pytest.mark.slow

KIB = 1024
MIN_RATE = 16 * KIB
ONE_PIECE_BYTES = 500 * KIB
"""With the default settings, a file of this size is a single piece."""


def limit_uplink(world: SimCluster, machine: str, bytes_per_s: float) -> None:
    world.fabric.hosts[world.machines[machine].ip].up_bytes_per_s = bytes_per_s


@pytest.fixture
def small_packets(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let connections share a slow link as TCP does, instead of queueing a MiB each."""
    monkeypatch.setattr(stream, "SEGMENT_BYTES", KIB)
    monkeypatch.setattr(pipe, "WINDOW_BYTES", 2 * KIB)


async def import_files(world: SimCluster, count: int, size: int) -> list[str]:
    names = [f"file-{number}" for number in range(count)]
    for name in names:
        await world.import_content("n0", name, size)
    return names


async def occupy_upload_slot(world: SimCluster, duration_s: float) -> None:
    """Make n0 queue every piece request for a while."""
    limits = world.node("n0").services.limits
    limits.update(LimitsChange(max_uploads=1))
    async with limits.upload_slot(world.machines["n0"].identity.node_id):
        await trio.sleep(duration_s)


@pytest.mark.usefixtures("small_packets")
def test_import_gets_its_copy_when_one_piece_takes_minutes() -> None:
    """This outlasts the timeouts of the sender, of the receiver, and its time slice."""

    async def test(world: SimCluster) -> None:
        limit_uplink(world, "n0", 4 * KIB)
        result = await world.import_content("n0", "report", ONE_PIECE_BYTES, copies=2)
        assert (result.copies, result.warnings) == (2, ())
        assert result.seconds < 1.5 * ONE_PIECE_BYTES / (4 * KIB), "nothing is sent twice"

    run_in_cluster(test, nodes=2, transfer=TransferConfig())


@pytest.mark.parametrize("command", ["import", "push"])
def test_copy_succeeds_when_it_waits_minutes_for_its_turn(command: str) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", ONE_PIECE_BYTES)
        world.spawn(occupy_upload_slot, world, STALL_TIMEOUT_S + 40)
        if command == "import":
            result = await world.import_content("n0", "other", ONE_PIECE_BYTES, copies=2)
            assert (result.copies, result.warnings) == (2, ())
        else:
            request = PushRequest(task=query("report"), to=("n1",))
            pushed = await world.run_on_node("n0", lambda node: node.push(request))
            assert [copy.state for copy in pushed.copies] == ["complete"]

    run_in_cluster(test, nodes=2)


def test_import_gets_its_copy_when_download_rate_pauses_it() -> None:
    async def test(world: SimCluster) -> None:
        names = await import_files(world, 3, ONE_PIECE_BYTES)
        world.node("n1").services.limits.update(LimitsChange(download_rate=MIN_RATE))
        for name in names:
            await world.export("n1", name)  # The copy has to wait until these are paid for.
        result = await world.import_content("n0", "report", 600 * KIB, copies=2)
        assert (result.copies, result.warnings) == (2, ())

    run_in_cluster(test, nodes=2, transfer=TransferConfig())


def test_export_says_that_it_waits_for_its_turn_and_keeps_its_parent() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", ONE_PIECE_BYTES)
        world.spawn(occupy_upload_slot, world, PARENT_QUEUE_TIMEOUT_S + 30)
        with pytest.raises(TimedOut, match="its turn at n0"):
            await world.export("n1", "report", timeout_s=10)
        reports: list[Progress] = []
        await world.export("n1", "report", timeout_s=400, progress=reports.append)
        assert {report.waits_for for report in reports} == {"", "its turn at n0"}
        assert reports[-1].waits_for == ""
        assert world.sum_metric("parents_dropped") == 0

    run_in_cluster(test, nodes=2)


def test_exports_blame_nobody_when_they_share_the_lowest_upload_rate() -> None:
    async def test(world: SimCluster) -> None:
        reports: list[Progress] = []
        export = partial(world.export, timeout_s=400, progress=reports.append)
        names = await import_files(world, 10, 200 * KIB)
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(export, "n1", name)
        assert {report.waits_for for report in reports} == {"", "its turn at n0"}
        assert world.sum_metric("parents_dropped") == 0

    run_in_cluster(test, nodes=2, transfer=TransferConfig(upload_rate=MIN_RATE))


def test_reads_succeed_when_they_outnumber_the_channels_of_their_holder(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert server.MAX_CHANNELS_PER_CHILD < pool.MAX_CHANNELS_PER_NODE
    monkeypatch.setattr(server, "MAX_CHANNELS_PER_CHILD", 2)
    monkeypatch.setattr(pool, "MAX_CHANNELS_PER_NODE", 4)

    async def test(world: SimCluster) -> None:
        names = await import_files(world, 6, 100 * KIB)
        world.spawn(occupy_upload_slot, world, 60)
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(read_content, world, "n1", name)

    run_in_cluster(test, nodes=2)


def test_open_files_leave_channels_for_another_download() -> None:
    """Each file asks for two channels, and only one of them is needed."""

    async def read_each(node: Node, names: list[str]) -> None:
        async def keep_open(name: str, task_status: trio.TaskStatus[None]) -> None:
            async with node.open_reader(query(name), prefetch=False) as reader:
                await reader.read(0, 1)
                task_status.started()
                await trio.sleep(5)
                await reader.read(reader.content_size - 1, 1)

        async with trio.open_nursery() as nursery:
            with trio.fail_after(4):
                for name in names:
                    await nursery.start(keep_open, name)

    async def test(world: SimCluster) -> None:
        names = await import_files(world, server.MAX_CHANNELS_PER_CHILD // 2 + 4, 1000 * KIB)
        await world.run_on_node("n1", partial(read_each, names=names))
        assert world.sum_metric("parents_dropped") == 0

    run_in_cluster(test, nodes=2)
