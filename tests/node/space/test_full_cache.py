"""Full is the normal state of a cache, so it fails no read, and still has hits."""

from __future__ import annotations

import pytest
import trio

from gossipcache.requests import ImportRequest
from tests.node.harness import PIECE_BYTES, SimCluster, read_content, run_in_cluster
from tests.node.helpers import make_content

pytestmark = pytest.mark.slow

INLINE_BYTES, DOWNLOAD_BYTES = 8192, 5 * PIECE_BYTES
ANNOUNCE_S = 5.0


async def publish(world: SimCluster, folder: str, count: int, size: int) -> dict[str, bytes]:
    """Import files on n0. Each has other content."""
    files = {}
    for number in range(count):
        name = f"{folder}/{number}"
        files[name] = (name.encode() + make_content(number, size))[:size]
        await world.import_content("n0", name, 0, content=files[name])
    return files


def set_quota(world: SimCluster, size_bytes: int, machine: str = "n1") -> None:
    world.node(machine).services.store.quota.limit_bytes = size_bytes


async def read_all(world: SimCluster, files: dict[str, bytes], machine: str = "n1") -> None:
    for name, content in files.items():
        assert await read_content(world, machine, name) == content


@pytest.mark.parametrize("size", [INLINE_BYTES, DOWNLOAD_BYTES])
def test_concurrent_writes_all_find_room_in_cache_of_spare_copies(size: int) -> None:
    async def test(world: SimCluster) -> None:
        old, new = await publish(world, "old", 24, size), await publish(world, "new", 6, size)
        set_quota(world, 24 * size)
        await read_all(world, old)
        await trio.sleep(ANNOUNCE_S)
        node = world.node("n1")
        async with trio.open_nursery() as nursery:
            for number, name in enumerate(new):
                nursery.start_soon(world.export, "n1", name)
                content = make_content(100 + number, size)
                nursery.start_soon(node.import_bytes, ImportRequest(None, f"own/{number}"), content)
                await trio.sleep(0.001)
        assert all(world.find_blob("n1", name) for name in new)
        assert node.services.catalog.used_bytes <= 24 * size

    run_in_cluster(test, nodes=2)
