"""Replaced content stays for a while, so that only what has changed travels."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from unittest.mock import patch

import pytest
import trio

from gossipcache.errors import TaskNotFound
from gossipcache.model.config import StoreConfig
from gossipcache.node.content import eviction
from sim.cluster.client import SimNode
from sim.cluster.invariants.oracle import Tree, write_tree
from sim.storage.inodes import Defect
from tests.node.commands.test_replace import SIZE, content, move, seen_by
from tests.node.harness import (
    DATA_DIR,
    PIECE_BYTES,
    SimCluster,
    make_export_request,
    make_import_request,
    query,
    run_in_cluster,
)

GC_S = 75.0
"""Within this time each node has tidied its store."""
FILE_BYTES = 8 * PIECE_BYTES
FOLDER: Tree = {f"{number}": content(number, FILE_BYTES) for number in range(8)}


async def put(world: SimCluster, name: str, tree: Tree) -> None:
    """n0 imports its folder `name` with these files as `latest`."""
    write_tree(world.machines["n0"].disk, DATA_DIR / name, tree)
    request = make_import_request(DATA_DIR / name, "latest", replace=True)
    await world.run_on_node("n0", partial(SimNode.import_file, request=request))


async def received(world: SimCluster, name: str) -> int:
    """Exports `latest` to n1. Returns the number of bytes that came from other nodes."""
    result = await world.run_on_node(
        "n1", lambda node: node.export(make_export_request("latest", name))
    )
    return sum(result.bytes_by_source.values())


def kept(world: SimCluster, name: str = "n1") -> int:
    """How much replaced content a node still has."""
    return len(world.node(name).services.store.earlier())


async def replace(world: SimCluster) -> None:
    """Gives `latest` new content. n1 keeps the old content for now."""
    await move(world, "n0", content(0))
    await seen_by(world, "n1")
    await move(world, "n0", content(1))
    await trio.sleep(GC_S)
    assert kept(world) == 1


async def at_once(_: SimCluster) -> None:
    """n1 has not heard of the new content."""


async def later(world: SimCluster) -> None:
    """n1 has heard of the new content, and has tidied its store."""
    await trio.sleep(2 * GC_S)
    assert not world.node("n1").list_tasks()


async def after_a_restart(world: SimCluster) -> None:
    await later(world)
    await world.kill("n1")
    await world.start("n1")


@pytest.mark.parametrize("when", [at_once, later, after_a_restart])
def test_replaced_directory_transfers_only_changed_file(
    when: Callable[[SimCluster], Awaitable[None]],
) -> None:
    async def test(world: SimCluster) -> None:
        world.machines["n1"].disk.make_dirs(DATA_DIR)
        await put(world, "old", FOLDER)
        assert await received(world, "first") > 8 * FILE_BYTES
        await put(world, "new", FOLDER | {"3": content(9, FILE_BYTES)})
        await when(world)
        # The listing, and the pieces that hold the end of one file and the start of the next.
        assert await received(world, "second") <= FILE_BYTES + 2 * PIECE_BYTES
        await trio.sleep(GC_S)
        assert kept(world) == 0

    run_in_cluster(test)


def test_replaced_file_transfers_only_changed_pieces() -> None:
    async def test(world: SimCluster) -> None:
        world.machines["n1"].disk.make_dirs(DATA_DIR)
        old = bytearray(b"".join(content(number, PIECE_BYTES) for number in range(20)))
        await move(world, "n0", bytes(old))
        await received(world, "first")
        old[5 * PIECE_BYTES] ^= 1
        await move(world, "n0", bytes(old) + b"more")
        assert await received(world, "second") == PIECE_BYTES + len(b"more")

    run_in_cluster(test)


def test_superseded_content_is_removed_after_retention_period() -> None:
    async def test(world: SimCluster) -> None:
        await replace(world)
        with pytest.raises(TaskNotFound):
            await world.run_on_node(
                "n1", lambda node: node.export(make_export_request("latest", "out", local=True))
            )
        await trio.sleep(2 * GC_S)
        assert kept(world) == 0

    with patch.object(eviction, "KEPT_S", int(1.5 * GC_S)):
        run_in_cluster(test)


def test_delete_removes_superseded_content() -> None:
    async def test(world: SimCluster) -> None:
        await replace(world)
        await world.delete("n0", "latest")
        await trio.sleep(GC_S)
        assert kept(world) == 0

    run_in_cluster(test)


@pytest.mark.parametrize("is_disk_full", [False, True])
def test_superseded_content_is_evicted_first(is_disk_full: bool) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "other", SIZE)
        await move(world, "n0", content(0))
        await world.export("n1", "other")
        await seen_by(world, "n1")
        await move(world, "n0", content(1))
        await trio.sleep(GC_S)
        assert kept(world) == 1
        if is_disk_full:
            disk = world.machines["n1"].disk
            disk.medium.capacity_bytes += 3 * SIZE // 2 - disk.free_bytes(DATA_DIR)
        await world.import_content("n1", "mine", SIZE)
        assert kept(world) == 0
        assert {task.cid for task in world.node("n1").list_tasks()} == {"mine", "other"}
        assert await world.run_on_node("n1", lambda node: node.stat(query("latest")))

    quota_bytes = None if is_disk_full else 2 * SIZE + PIECE_BYTES
    run_in_cluster(test, store=StoreConfig(quota_bytes=quota_bytes))


def test_import_succeeds_when_removing_superseded_content_fails_once() -> None:
    async def test(world: SimCluster) -> None:
        await replace(world)
        await world.import_content("n0", "other", SIZE)
        await world.export("n1", "other")
        assert kept(world) == 1
        world.machines["n1"].disk.medium.defects.append(Defect(failing_operation="remove", count=1))
        await world.import_content("n1", "new", SIZE)
        assert "new" in [task.cid for task in world.node("n1").list_tasks()]

    run_in_cluster(test, store=StoreConfig(quota_bytes=2 * SIZE + PIECE_BYTES))
