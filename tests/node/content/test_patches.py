"""Patches between versions, from the import that creates one to the download that applies it."""

from __future__ import annotations

from typing import Any

from sim.scenarios.helpers.versions import make_versions
from tests.node.harness import PIECE_BYTES, SimCluster, list_references, run_in_cluster

SIZE = 32 * PIECE_BYTES
VERSIONS = make_versions(SIZE, 12)


async def publish(world: SimCluster, number: int, machine: str = "n0", **options: Any) -> None:
    content = VERSIONS[number]
    await world.import_content(machine, "model", SIZE, content=content, replace=True, **options)


def count_patches(world: SimCluster, machine: str) -> int:
    return sum(item.state == "patch" for item in list_references(world, machine))


def test_export_downloads_only_patch_when_previous_version_is_cached() -> None:
    async def test(world: SimCluster) -> None:
        await publish(world, 0)
        await world.export("n1", "model")
        await publish(world, 1)
        result = await world.export("n1", "model")
        assert 0 < result.network_bytes < 0.02 * SIZE
        assert world.sum_metric("patch_received_bytes") == result.network_bytes
        assert world.sum_metric("patch_rebuilt_bytes") == SIZE

    run_in_cluster(test)
