"""Tests that a linked import counts against the quota once the user's file is gone."""

from pathlib import PurePath

import pytest

from gossipcache.model.config import StoreConfig
from tests.fakes.manifests import random_content
from tests.node.harness import PIECE_BYTES, SimCluster, make_import_request, run_in_cluster

SIZE = 4 * PIECE_BYTES


async def import_linked(world: SimCluster, version: int) -> PurePath:
    path = world.machines["n0"].write_user_file(f"v{version}", random_content(SIZE, seed=version))
    await world.node("n0").import_file(make_import_request(path, "model", link=True, replace=True))
    return path


@pytest.mark.slow
def test_import_evicts_linked_versions_when_user_has_deleted_their_files() -> None:
    async def test(world: SimCluster) -> None:
        store = world.node("n0").services.store
        for version in range(5):
            path = await import_linked(world, version)
            world.machines["n0"].disk.remove(path)
            # The version that was current during the import could not be evicted yet.
            assert len(list(store.catalog.iter_blobs())) <= 2

    run_in_cluster(test, store=StoreConfig(quota_bytes=SIZE + PIECE_BYTES))


@pytest.mark.slow
def test_metrics_count_linked_file_when_user_has_deleted_it() -> None:
    async def test(world: SimCluster) -> None:
        status = world.node("n0").services.status
        path = await import_linked(world, 0)
        assert status.describe_node().store_bytes == 0
        world.machines["n0"].disk.remove(path)
        await status.collect_metrics()
        assert status.describe_node().store_bytes >= SIZE

    run_in_cluster(test)
