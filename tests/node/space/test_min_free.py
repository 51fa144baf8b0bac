"""Tests that a nearly full disk evicts spare copies, and nothing else."""

import pytest
import trio

from gossipcache.errors import NoSpace
from gossipcache.model.config import StoreConfig
from gossipcache.protocol.messages.schedule import SampleTasksRequest
from tests.node.harness import (
    DATA_DIR,
    PIECE_BYTES,
    SimCluster,
    make_export_request,
    record_requests,
    run_in_cluster,
)
from tests.node.helpers import (
    get_current,
    list_complete,
    request_copy,
)
from tests.node.test_disk_full import fill_disk

SIZE = 64 * PIECE_BYTES
MIN_FREE = 8 * SIZE
STORE = StoreConfig(min_free=str(MIN_FREE))


async def store_last_and_spare_copies(world: SimCluster) -> None:
    """Give n1 the only copy of `last`, and then spare copies of `a` and `b`."""
    await world.import_content("n1", "last", SIZE)
    for cid in "ab":
        await world.import_content("n0", cid, SIZE)
        await world.export("n1", cid)
        await trio.sleep(2.0)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["import", "export"])
def test_command_evicts_oldest_spare_copy_when_disk_would_fall_below_min_free(command: str) -> None:
    async def test(world: SimCluster) -> None:
        await store_last_and_spare_copies(world)
        if command == "import":
            fill_disk(world, "n1", MIN_FREE + SIZE + SIZE // 2)  # The source file takes space too.
            await world.import_content("n1", "new", SIZE)
        else:
            await world.import_content("n0", "new", SIZE)
            fill_disk(world, "n1", MIN_FREE + SIZE // 2)
            await world.export("n1", "new")
        assert list_complete(world, "n1") == ["b", "last", "new"]

    run_in_cluster(test, store=STORE)


@pytest.mark.slow
def test_maintenance_evicts_only_spare_copies_when_another_program_fills_disk() -> None:
    async def test(world: SimCluster) -> None:
        await store_last_and_spare_copies(world)
        fill_disk(world, "n1", MIN_FREE - SIZE // 2)
        assert (
            len(
                (
                    await world.run_on_node(
                        "n1",
                        lambda node: node.services.sweeper.sweep_and_collect_garbage(dry_run=True),
                    )
                ).removed
            )
            == 1
        )
        await trio.sleep(1.5 * STORE.gc_interval_s)
        assert list_complete(world, "n1") == ["b", "last"]
        fill_disk(world, "n1", SIZE)
        await trio.sleep(1.5 * STORE.gc_interval_s)
        assert list_complete(world, "n1") == ["last"]

    run_in_cluster(test, store=STORE)


@pytest.mark.slow
def test_store_accepts_what_fits_when_below_min_free_with_nothing_to_evict() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "last", SIZE)
        fill_disk(world, "n1", MIN_FREE - SIZE)
        await world.import_content("n1", "imported", SIZE)
        assert (await world.import_content("n0", "copied", SIZE, copies=2)).copies == 2
        assert list_complete(world, "n1") == ["copied", "imported", "last"]

    run_in_cluster(test, nodes=2, store=STORE)


@pytest.mark.slow
def test_imports_search_for_spare_copies_once_when_below_min_free_with_nothing_to_evict() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "last", SIZE)
        fill_disk(world, "n1", MIN_FREE - SIZE)
        with record_requests(world, "n1", SampleTasksRequest) as requests:
            for cid in "abc":
                await world.import_content("n1", cid, PIECE_BYTES)
        assert [request.kind for request in requests] == ["spare"] * 2  # One for each replica.

    run_in_cluster(test, nodes=2, store=STORE)


@pytest.mark.slow
def test_export_evicts_spare_copy_when_disk_is_full_after_fruitless_search() -> None:
    async def test(world: SimCluster) -> None:
        for cid in ("spare", "new"):
            await world.import_content("n0", cid, SIZE)
        fill_disk(world, "n1", MIN_FREE - SIZE)
        await world.export("n1", "spare")
        await trio.sleep(2.0)
        fill_disk(world, "n1", SIZE // 2)
        request = make_export_request("new", "out", link=True)
        world.machines["n1"].disk.make_dirs(DATA_DIR)
        await world.run_on_node("n1", lambda node: node.export(request))
        assert list_complete(world, "n1") == ["new"]

    run_in_cluster(test, store=STORE)


@pytest.mark.slow
def test_export_evicts_nothing_when_content_exceeds_disk() -> None:
    async def test(world: SimCluster) -> None:
        await store_last_and_spare_copies(world)
        await world.import_content("n0", "huge", 5 * SIZE)
        fill_disk(world, "n1", SIZE)
        with pytest.raises(NoSpace):
            await world.export("n1", "huge")
        assert list_complete(world, "n1") == ["a", "b", "last"]

    run_in_cluster(test, store=STORE)


@pytest.mark.slow
def test_import_does_not_evict_wanted_copy_with_cache_retention_to_keep_min_free() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "wanted", PIECE_BYTES, retention="cache", copies=2)
        fill_disk(world, "n1", MIN_FREE - SIZE)
        await world.import_content("n1", "new", PIECE_BYTES)
        assert list_complete(world, "n1") == ["new", "wanted"]

    run_in_cluster(test, nodes=2, store=STORE)


@pytest.mark.parametrize("size", [100, SIZE], ids=["inline", "download"])
def test_node_refuses_copy_for_peer_when_it_would_use_min_free(size: int) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "shared/model", size)
        fill_disk(world, "n0", MIN_FREE - SIZE)
        signed = get_current(world, "n1", "shared/model").signed
        assert (await request_copy(world, "n1", "n0", signed, "copy")).code == NoSpace.code

    run_in_cluster(test, nodes=1, peers=1, prefixes=["shared/"], store=STORE)
