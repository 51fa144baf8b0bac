"""Tests that what a node imported stays on it until it is deleted."""

from collections.abc import Awaitable, Callable

import pytest
import trio

from gossipcache.errors import NoSpace
from gossipcache.model.config import StoreConfig
from sim.cluster.cluster import HOME
from tests.node.harness import PIECE_BYTES, SimCluster, run_in_cluster
from tests.node.helpers import delete_local, list_complete

SIZE = 4 * PIECE_BYTES
CONTENT = b"model" * (SIZE // 5)
ONE_FILE_STORE = StoreConfig(quota_bytes=SIZE + PIECE_BYTES)


async def import_and_spread(world: SimCluster, *, ttl_s: float | None = None) -> None:
    """Import `model` on n0, and download it on all other nodes."""
    await world.import_content("n0", "model", 0, content=CONTENT, ttl_s=ttl_s)
    for name in ("n1", "n2"):
        await world.export(name, "model", sync=True)


async def restart(world: SimCluster) -> str:
    await world.kill("n0", power_loss=True)
    await world.start("n0")
    await world.wait_converged(3)
    return "model"


async def lose_catalog(world: SimCluster) -> str:
    await world.stop("n0")
    world.machines["n0"].disk.remove(HOME / "store" / "index")
    await world.start("n0")
    await world.wait_converged(3)
    await world.export("n0", "model", sync=True)
    return "model"


async def renew_elsewhere(world: SimCluster) -> str:
    world.node("n1").services.store.quota.limit_bytes = 3 * SIZE
    await world.import_content("n1", "model", 0, content=CONTENT)
    return "model"


async def move_here(world: SimCluster) -> str:
    await world.copy("n0", "model", "moved", move=True)
    return "moved"


async def move_elsewhere(world: SimCluster) -> str:
    await world.copy("n1", "model", "moved", move=True)
    return "moved"


async def copy_elsewhere_and_delete(world: SimCluster) -> str:
    await world.copy("n1", "model", "copied")
    await world.delete("n1", "model")
    return "copied"


async def replace_and_roll_back(world: SimCluster) -> str:
    await world.import_content("n1", "model", 10, replace=True)
    await world.rollback("n1", "model")
    return "model"


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        restart,
        lose_catalog,
        renew_elsewhere,
        move_here,
        move_elsewhere,
        copy_elsewhere_and_delete,
        replace_and_roll_back,
    ],
)
def test_import_stays_until_it_is_deleted(change: Callable[[SimCluster], Awaitable[str]]) -> None:
    async def test(world: SimCluster) -> None:
        await import_and_spread(world, ttl_s=3600.0)
        cid = await change(world)
        await trio.sleep(15.0)
        with pytest.raises(NoSpace):
            await world.import_content("n0", "next", SIZE)
        assert list_complete(world, "n0") == [cid]
        assert await delete_local(world, "n0", cid)
        await world.import_content("n0", "next", SIZE)

    run_in_cluster(test, store=ONE_FILE_STORE)


@pytest.mark.slow
def test_download_stays_once_same_content_is_imported() -> None:
    async def test(world: SimCluster) -> None:
        await import_and_spread(world)
        for name in ("n1", "n2"):
            world.node(name).services.store.quota.limit_bytes = 3 * SIZE
        await world.import_content("n1", "model", 0, content=CONTENT)
        await world.import_content("n2", "next", 3 * SIZE)
        with pytest.raises(NoSpace):
            await world.import_content("n1", "other", 3 * SIZE)

    run_in_cluster(test, store=ONE_FILE_STORE)


@pytest.mark.slow
def test_download_is_evicted_after_it_was_renamed() -> None:
    async def test(world: SimCluster) -> None:
        await import_and_spread(world)
        await move_elsewhere(world)
        await world.import_content("n1", "next", SIZE)
        assert list_complete(world, "n1") == ["next"]

    run_in_cluster(test, store=ONE_FILE_STORE)
