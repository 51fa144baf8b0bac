"""A sweep frees the shards that no name needs."""

from functools import partial

import pytest
import trio

from gossipcache.model.ids import SHARD_PREFIX
from gossipcache.requests import TaskQuery
from sim.scenarios.helpers.datasets import FREEING_TIME_S, draw_files, read_files, spread
from tests.node.harness import SimCluster, run_in_cluster

MACHINES = ("n0", "n1")


def count_shards(world):
    catalogs = (world.node(name).services.catalog for name in MACHINES)
    return sum(len(catalog.list_tasks_by_prefix(SHARD_PREFIX)) for catalog in catalogs)


@pytest.mark.slow
def test_gc_all_frees_previous_version_before_schedulers_learn_of_its_eviction(monkeypatch):
    async def test(world: SimCluster) -> None:
        name = TaskQuery("set")
        for files in (draw_files(world, 4), draw_files(world, 4)):
            await world.run_on_node("n0", partial(spread, name=name, files=files))
        await trio.sleep(FREEING_TIME_S)  # The schedulers' own sweeps end.
        assert count_shards(world) == 8

        for machine in MACHINES:
            services = world.node(machine).services
            monkeypatch.setattr(services.scheduler_client, "announce", lambda _entry: None)
            await world.run_on_node(
                machine,
                lambda node: node.services.sweeper.sweep_and_collect_garbage(evict_all=True),
            )

        await trio.sleep(FREEING_TIME_S)
        assert count_shards(world) == 4
        assert await world.run_on_node("n1", partial(read_files, name=name)) == files

    run_in_cluster(test, nodes=len(MACHINES))
