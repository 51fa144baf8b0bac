"""Tests that replaced content stays available, so that only changed pieces are transferred."""

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from unittest.mock import patch

import pytest
import trio

from gossipcache.errors import EntryNotFound
from gossipcache.model.config import StoreConfig
from gossipcache.node.references import reconciler
from sim.cluster.client import SimNode
from sim.cluster.oracle import Tree, write_tree
from sim.storage.inodes import Defect
from tests.node.commands.test_pin import pin_latest
from tests.node.harness import (
    DATA_DIR,
    PIECE_BYTES,
    SimCluster,
    make_export_request,
    make_import_request,
    query,
    read_content,
    run_in_cluster,
)
from tests.node.helpers import export_content, get_current, import_latest, list_states, make_content

SIZE = 3 * PIECE_BYTES
GC_S = 75.0
"""Every node collects garbage within this time."""
FILE_BYTES = 8 * PIECE_BYTES
DIRECTORY: Tree = {f"{number}": make_content(number, FILE_BYTES) for number in range(8)}


async def import_directory(world: SimCluster, name: str, tree: Tree) -> None:
    """Write `tree` to the directory `name` on n0, and import it as `latest`."""
    write_tree(world.machines["n0"].disk, DATA_DIR / name, tree)
    request = make_import_request(DATA_DIR / name, "latest", replace=True)
    await world.run_on_node("n0", partial(SimNode.import_file, request=request))


async def count_received_bytes(world: SimCluster, name: str) -> int:
    """Export `latest` on n1, and return how many bytes it downloaded."""
    result = await world.run_on_node(
        "n1", lambda node: node.export(make_export_request("latest", name))
    )
    return result.network_bytes


async def replace_after_export(world: SimCluster) -> None:
    """Replace `latest` after n1 has cached it."""
    await import_latest(world, "n0", make_content(0))
    await export_content(world, "n1")
    await import_latest(world, "n0", make_content(1))
    await trio.sleep(GC_S)
    assert list_states(world, "n1") == ["previous"]


async def continue_immediately(_: SimCluster) -> None:
    """Leave n1 unaware of the new content."""


async def wait_for_gc(world: SimCluster) -> None:
    await trio.sleep(2 * GC_S)
    assert not world.node("n1").services.store_lister.list_tasks()


async def restart_after_gc(world: SimCluster) -> None:
    await wait_for_gc(world)
    await world.kill("n1")
    await world.start("n1")


@pytest.mark.slow
@pytest.mark.parametrize("when", [continue_immediately, wait_for_gc, restart_after_gc])
def test_replaced_directory_transfers_only_changed_file(
    when: Callable[[SimCluster], Awaitable[None]],
) -> None:
    async def test(world: SimCluster) -> None:
        world.machines["n1"].disk.make_dirs(DATA_DIR)
        await import_directory(world, "old", DIRECTORY)
        assert await count_received_bytes(world, "first") == 8 * FILE_BYTES
        await import_directory(world, "new", DIRECTORY | {"3": make_content(9, FILE_BYTES)})
        await when(world)
        # The listing has changed too, and the file shares its end pieces with its neighbors.
        assert await count_received_bytes(world, "second") <= FILE_BYTES + 2 * PIECE_BYTES
        assert list_states(world, "n1") == ["current", "previous"]

    run_in_cluster(test)


@pytest.mark.slow
def test_replaced_file_transfers_only_changed_pieces() -> None:
    async def test(world: SimCluster) -> None:
        world.machines["n1"].disk.make_dirs(DATA_DIR)
        old = bytearray(b"".join(make_content(number, PIECE_BYTES) for number in range(20)))
        await import_latest(world, "n0", bytes(old))
        await count_received_bytes(world, "first")
        old[5 * PIECE_BYTES] ^= 1
        await import_latest(world, "n0", bytes(old) + b"more")
        assert await count_received_bytes(world, "second") == PIECE_BYTES + len(b"more")

    run_in_cluster(test)


@pytest.mark.slow
def test_superseded_content_is_removed_when_idle_and_not_previous() -> None:
    async def test(world: SimCluster) -> None:
        await replace_after_export(world)
        with pytest.raises(EntryNotFound):
            await world.run_on_node(
                "n1", lambda node: node.export(make_export_request("latest", "out", local=True))
            )
        await trio.sleep(3 * GC_S)
        assert list_states(world, "n1") == ["previous"]
        await import_latest(world, "n0", make_content(2))
        await trio.sleep(GC_S)
        assert list_states(world, "n1") == ["superseded"]
        await trio.sleep(2 * GC_S)
        assert list_states(world, "n1") == []

    with patch.object(reconciler, "SUPERSEDED_IDLE_TTL_S", 1.5 * GC_S):
        run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("role", ["copy holder", "reader", "follower"])
@patch.object(reconciler, "MAX_SUPERSEDED_VERSIONS", 2)
def test_replace_keeps_limited_number_of_references(role: str) -> None:
    """A replace reads and writes every reference of its name, so their number is its cost."""

    async def test(world: SimCluster) -> None:
        copies = 2 if role == "copy holder" else 1
        await import_latest(world, "n0", make_content(0, 100), copies=copies)
        if role == "follower":
            await pin_latest(world, "n1")
        for number in range(1, 8):
            await import_latest(world, "n0", make_content(number, 100))
            if role == "reader":
                await export_content(world, "n1")
            await trio.sleep(10.0)
        for name in ("n0", "n1"):
            assert list_states(world, name) == ["current", "previous", "superseded", "superseded"]
            assert len(list(world.node(name).services.catalog.iter_blobs())) == 4

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
@patch.object(reconciler, "MAX_SUPERSEDED_VERSIONS", 2)
def test_replace_keeps_limited_number_of_references_when_other_machine_is_off() -> None:
    async def test(world: SimCluster) -> None:
        await world.stop("n1")
        for number in range(8):
            await import_latest(world, "n0", make_content(number, 100))
        assert len(list_states(world, "n0")) <= 5

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
@pytest.mark.parametrize("is_open", [False, True])
@patch.object(reconciler, "MAX_SUPERSEDED_VERSIONS", 2)
def test_replace_keeps_old_version_when_it_is_being_read(is_open: bool) -> None:
    """A reader either holds its version open, or asks for it again with every range."""

    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0))
        blob_id = get_current(world, "n0", "latest").blob_id
        await read_content(world, "n0", "latest")
        protection = world.node("n0").services.store.catalog.protect(blob_id)
        with protection if is_open else nullcontext():
            for number in range(1, 8):
                await import_latest(world, "n0", make_content(number, 100))
                if not is_open:
                    await read_content(world, "n0", "latest", blob_id=blob_id.hex())
        assert await read_content(world, "n0", "latest", blob_id=blob_id.hex()) == make_content(0)

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_delete_removes_superseded_content() -> None:
    async def test(world: SimCluster) -> None:
        await replace_after_export(world)
        await world.delete("n0", "latest")
        await trio.sleep(GC_S)
        assert list_states(world, "n1") == []

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("is_disk_full", [False, True])
def test_superseded_content_is_evicted_first(is_disk_full: bool) -> None:
    async def test(world: SimCluster) -> None:
        world.node("n0").services.store.quota.limit_bytes = 4 * SIZE
        await world.import_content("n0", "other", SIZE)
        await import_latest(world, "n0", make_content(0))
        await world.export("n1", "other")
        await export_content(world, "n1")
        await import_latest(world, "n0", make_content(1))
        await trio.sleep(GC_S)
        assert list_states(world, "n1") == ["previous"]
        if is_disk_full:
            disk = world.machines["n1"].disk
            disk.medium.capacity_bytes += 3 * SIZE // 2 - disk.free_bytes(DATA_DIR)
        await world.import_content("n1", "mine", SIZE)
        assert list_states(world, "n1") == []
        assert {task.name for task in world.node("n1").services.store_lister.list_tasks()} == {
            "mine",
            "other",
        }
        assert await world.run_on_node("n1", lambda node: node.stat(query("latest")))

    quota_bytes = None if is_disk_full else 2 * SIZE + PIECE_BYTES
    run_in_cluster(test, store=StoreConfig(quota_bytes=quota_bytes))


@pytest.mark.slow
def test_import_succeeds_when_removing_superseded_content_fails_once() -> None:
    async def test(world: SimCluster) -> None:
        await replace_after_export(world)
        await world.import_content("n0", "other", SIZE)
        await world.export("n1", "other")
        assert list_states(world, "n1") == ["previous"]
        world.machines["n1"].disk.medium.defects.append(Defect(failing_operation="remove", count=1))
        await world.import_content("n1", "new", SIZE)
        assert "new" in [task.name for task in world.node("n1").services.store_lister.list_tasks()]

    run_in_cluster(test, store=StoreConfig(quota_bytes=2 * SIZE + PIECE_BYTES))
