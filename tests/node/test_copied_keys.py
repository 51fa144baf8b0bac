"""Tests for a cloned machine that runs with the same node key as the original."""

import pytest
import trio

from gossipcache.errors import DuplicateNodeKey
from gossipcache.model.ids import Address, derive_task_id
from sim.storage.disk import SimDisk
from tests.node.harness import SimCluster, run_in_cluster


async def copy_machine(world: SimCluster, name: str) -> str:
    """Start a clone of a machine and return the clone's name."""
    original = world.machines[name]
    copy = world.add_machine(join=(Address(original.ip, 7100), *original.config.join))
    copy.identity, copy.credentials = original.identity, original.credentials
    copy.disk = SimDisk(medium=original.disk.medium.snapshot())
    await world.start(copy.name)
    return copy.name


@pytest.mark.slow
@pytest.mark.parametrize("copied", ["n0", "n2"])
def test_cloned_scheduler_stores_no_records_until_original_stops(copied: str) -> None:
    async def test(world: SimCluster) -> None:
        before = world.node("n1").services.record_server.ring
        copy = await copy_machine(world, copied)
        for number in range(5):
            await world.import_content("n1", f"task-{number}", 100)
            await trio.sleep(2)
        nodes = [world.node(name) for name in ("n0", "n1", "n2")]
        assert all(node.services.record_server.ring == before for node in nodes)
        for number in range(5):
            task_id = derive_task_id(f"task-{number}", "")
            assert all(node.services.record_server.get_record(task_id) for node in nodes)
        problems = world.node(copy).services.membership.list_problems()
        assert {one.code for one in problems} == {DuplicateNodeKey.code}

        await world.kill(copied)
        await trio.sleep(20)
        record_server = world.node(copy).services.record_server
        assert record_server.ring == world.node("n1").services.record_server.ring
        assert all(
            record_server.get_record(derive_task_id(f"task-{number}", "")) for number in range(5)
        )

    run_in_cluster(test)
