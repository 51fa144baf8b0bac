"""Tests that a copy is counted only after it has been synced to disk."""

import os
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from gossipcache import open_node
from gossipcache.model.ids import derive_task_id
from gossipcache.requests import ImportRequest
from gossipcache.transfer.download.writer import PieceWriter
from tests.node.commands.test_push import push
from tests.node.harness import PIECE_BYTES, SimCluster, read_content, run_in_cluster

SIZE = 3 * PIECE_BYTES


@pytest.fixture
def may_sync(monkeypatch: pytest.MonkeyPatch) -> trio.Event:
    """Hold back the final sync of every download until the event is set."""
    event, sync = trio.Event(), PieceWriter.sync

    async def sync_later(writer: PieceWriter) -> None:
        await event.wait()
        await sync(writer)

    monkeypatch.setattr(PieceWriter, "sync", sync_later)
    return event


async def assert_waits_for(event: trio.Event, work: Callable[[], Awaitable[object]]) -> None:
    async def set_later() -> None:
        await trio.sleep(10)
        event.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(set_later)
        await work()
        assert event.is_set()


@pytest.mark.slow
def test_copy_is_not_counted_when_sync_is_pending(may_sync: trio.Event) -> None:
    async def test(world: SimCluster) -> None:
        async def count_copies() -> int:
            await trio.sleep(3)
            (task,) = (await world.node("n2").list_cluster_tasks()).entries
            return task.copies

        await world.import_content("n0", "report", SIZE)
        await world.export("n1", "report")
        world.node("n1").services.reconciler.announce([derive_task_id("report", "")])
        assert await count_copies() == 1
        may_sync.set()
        assert await count_copies() == 2

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("is_written", [False, True])
def test_push_waits_for_sync(may_sync: trio.Event, is_written: bool) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        if is_written:
            await world.export("n1", "report")
        await assert_waits_for(may_sync, partial(push, world, "n0", "n1"))

    run_in_cluster(test)


@pytest.mark.slow
def test_export_waits_for_sync_when_asked(may_sync: trio.Event) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await assert_waits_for(may_sync, partial(world.export, "n1", "report", sync=True))

    run_in_cluster(test)


async def test_import_syncs_four_times_when_file_is_small(tmp_path: Path) -> None:
    async with open_node(tmp_path) as cache:
        await cache.import_bytes(b"first", "first")
        with (
            patch("os.fsync", wraps=os.fsync) as fsync,
            patch("os.fdatasync", wraps=os.fdatasync) as fdatasync,
        ):
            await cache.import_bytes(b"second", "second")
    assert len(fsync.mock_calls) + len(fdatasync.mock_calls) == 4


def test_small_imports_survive_power_loss_on_standalone_node() -> None:
    async def test(world: SimCluster) -> None:
        for cid in "abc":
            await world.node("n0").import_file(ImportRequest(None, cid), cid.encode())
        await world.kill("n0", power_loss=True, lose_all=True)
        await world.start("n0")
        assert [await read_content(world, "n0", cid) for cid in "abc"] == [b"a", b"b", b"c"]

    run_in_cluster(test, nodes=1)
