"""Tests for names that have equal content, and therefore share one blob."""

from contextlib import closing

import pytest
import trio

from gossipcache.errors import EntryNotFound
from gossipcache.model.config import TransferConfig
from gossipcache.requests import CopyRequest
from sim.cluster.client import SimNode
from tests.node.harness import (
    PIECE_BYTES,
    SimCluster,
    count_received_bytes,
    make_import_request,
    query,
    read_content,
    run_in_cluster,
)

DATA = b"".join(b"%08d" % number * (PIECE_BYTES // 8) for number in range(16))
SLOW = TransferConfig(leaf_size_bytes=PIECE_BYTES, upload_rate=len(DATA) // 8)
"""Limits the upload rate so that downloading `DATA` takes eight seconds."""


async def import_twice(world: SimCluster, data: bytes = DATA) -> None:
    for cid in ("a", "b"):
        await world.import_content("n0", cid, len(data), content=data)


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, len(DATA)])
def test_equal_content_is_stored_once(size: int) -> None:
    async def test(world: SimCluster) -> None:
        await import_twice(world, DATA[:size])
        for name in ("n0", "n1"):
            for cid in ("a", "b"):
                await world.export(name, cid)
            store = world.node(name).services.store
            (blob,) = list(store.catalog.iter_blobs())
            assert store.catalog.used_bytes == blob.disk_bytes
            assert len(set(store.files.list_numbers())) == 1
            assert len(world.node(name).services.store_lister.list_tasks()) == 2
        assert world.sum_metric("piece_received_bytes") <= size

    run_in_cluster(test)


@pytest.mark.slow
def test_equal_content_is_downloaded_once_when_read_concurrently() -> None:
    async def test(world: SimCluster) -> None:
        await import_twice(world)
        async with trio.open_nursery() as nursery:
            for cid in ("a", "b"):
                nursery.start_soon(world.export, "n1", cid)
        assert count_received_bytes(world) == len(DATA)

    run_in_cluster(test, transfer=SLOW)


@pytest.mark.slow
def test_blob_is_freed_only_with_its_last_name() -> None:
    async def test(world: SimCluster) -> None:
        await import_twice(world)
        await world.delete("n1", "a")
        assert await read_content(world, "n0", "b") == DATA
        await world.delete("n1", "b")
        assert world.node("n0").services.store.catalog.used_bytes == 0

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("deleted", ["a", "b"], ids=["first reader", "second reader"])
def test_delete_interrupts_only_readers_of_that_name(deleted: str) -> None:
    async def test(world: SimCluster) -> None:
        outcomes: dict[str, bool] = {}

        async def read(cid: str) -> None:
            try:
                outcomes[cid] = await read_content(world, "n1", cid) == DATA
            except EntryNotFound:
                outcomes[cid] = False

        await import_twice(world)
        async with trio.open_nursery() as nursery:
            for cid in ("a", "b"):
                nursery.start_soon(read, cid)
                await trio.sleep(1)
            await world.delete("n2", deleted)
        assert outcomes == {"a": True, "b": True, deleted: False}
        assert count_received_bytes(world) == len(DATA)

    run_in_cluster(test, transfer=SLOW)


@pytest.mark.slow
def test_editing_linked_import_does_not_harm_other_name() -> None:
    async def test(world: SimCluster) -> None:
        machine = world.machines["n0"]
        path = machine.write_user_file("linked", DATA)
        await world.node("n0").import_file(make_import_request(path, "a", link=True))
        await world.run_on_node("n1", lambda node: node.copy(CopyRequest(query("a"), "b")))
        with closing(machine.disk.open(path, "write")) as file:
            file.write_at(0, b"edit")
        assert await read_content(world, "n2", "b") == DATA

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("is_started", [False, True])
def test_stalled_download_finishes_when_import_completes_its_blob(is_started: bool) -> None:
    async def test(world: SimCluster) -> None:
        async def import_later() -> None:
            await trio.sleep(1)
            await world.import_content("n1", "b", len(DATA), content=DATA)

        async def read(node: SimNode) -> bytes:
            async with node.open_reader(query("a")) as reader:
                if is_started:
                    await reader.read(0, 1)
                    await world.kill("n0")
                return await reader.read(0, reader.size)

        await world.import_content("n0", "a", len(DATA), content=DATA)
        if not is_started:
            await world.kill("n0")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(import_later)
            with trio.fail_after(3):
                assert await world.run_on_node("n1", read) == DATA
        assert [task.complete for task in world.node("n1").services.store_lister.list_tasks()] == [
            True,
            True,
        ]

    run_in_cluster(test, transfer=SLOW)
