"""Tests for what `export --remove-first` may evict."""

from gossipcache.model.ids import derive_task_id
from tests.node.harness import PIECE_BYTES, SimCluster, run_in_cluster
from tests.node.helpers import import_latest


def test_versions_stay_when_no_output_links_to_them() -> None:
    async def test(world: SimCluster) -> None:
        for byte in b"12":
            await import_latest(world, "n0", bytes([byte]) * 4 * PIECE_BYTES)
        services, task_id = world.node("n0").services, derive_task_id("latest", "")
        current = services.catalog.find_current(task_id)
        assert current is not None
        before = services.catalog.get_references(task_id)
        assert len(before) == 2

        await world.run_on_node("n0", lambda _: services.evictor.evict_exported_versions(current))

        assert services.catalog.get_references(task_id) == before

    run_in_cluster(test, nodes=1)
