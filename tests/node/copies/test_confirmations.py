"""Tests for which copies a node relies on when it drops its own."""

import pytest
import trio

from gossipcache.errors import NoSpace
from gossipcache.model.config import StoreConfig
from gossipcache.protocol.messages.replication import ConfirmCopiesRequest, ConfirmCopiesResponse
from sim.cluster.machine import SimMachine
from tests.node.harness import PIECE_BYTES, SimCluster, run_in_cluster
from tests.node.helpers import (
    delete_local,
    download_first_piece,
    get_content_path,
    get_current,
    list_complete,
)
from tests.security.scenario import AttackScenario, run_scenario

SIZE = 4 * PIECE_BYTES
ONE_FILE_STORE = StoreConfig(quota_bytes=SIZE + PIECE_BYTES)


async def start_machine(world: SimCluster, machine: SimMachine) -> str:
    await world.start(machine.name)
    await world.wait_converged(len(world.machines))
    return machine.name


@pytest.mark.slow
@pytest.mark.parametrize("copies", [1, 2])
def test_concurrent_evictions_leave_exactly_required_copies(copies: int) -> None:
    async def import_next(world: SimCluster, name: str) -> None:
        try:
            await world.import_content(name, f"next on {name}", SIZE)
        except NoSpace:
            refused.append(name)

    async def test(world: SimCluster) -> None:
        _, *readers = world.running_names()
        await world.import_content("n0", "model", SIZE, copies=copies)
        for name in readers:
            await world.export(name, "model", sync=True)
        assert await delete_local(world, "n0", "model")
        async with trio.open_nursery() as nursery:
            for name in readers:
                nursery.start_soon(import_next, world, name)
        holders = [name for name in readers if list_complete(world, name) == ["model"]]
        assert holders == sorted(refused)
        assert len(holders) == copies

    refused: list[str] = []
    run_in_cluster(test, nodes=4, store=ONE_FILE_STORE)


@pytest.mark.slow
def test_trusted_member_does_not_rely_on_untrusted_copy() -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        await cluster.start(2)
        reader = await start_machine(world, cluster.add_member(("peer",)))
        await world.import_content("n0", "model", SIZE)
        await world.export(reader, "model", sync=True)
        assert not await delete_local(world, "n0", "model")
        await world.export("n1", "model", sync=True)
        assert await delete_local(world, "n0", "model")
        world.node("n1").services.store.quota.limit_bytes = SIZE
        with pytest.raises(NoSpace):
            await world.import_content("n1", "next", SIZE)

    run_scenario(test)


@pytest.mark.slow
def test_reader_relies_on_any_member() -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        await cluster.start(1)
        readers = [await start_machine(world, cluster.add_member(("peer",))) for _ in range(2)]
        await world.import_content("n0", "model", SIZE, copies=2)
        await world.import_content("n0", "next", SIZE)
        for name in readers:
            await world.export(name, "model", sync=True)
        world.node(readers[0]).services.store.quota.limit_bytes = SIZE
        await world.export(readers[0], "next", sync=True)
        assert list_complete(world, readers[0]) == ["next"]

    run_scenario(test)


@pytest.mark.slow
def test_copies_on_one_machine_count_once() -> None:
    async def test(world: SimCluster) -> None:
        first, second = (machine.name for machine in world.add_colocated("shared", 2))
        await world.start_all([first, second])
        await world.wait_converged(4)
        await world.import_content(first, "model", SIZE)
        await world.export(second, "model", sync=True)
        assert not await delete_local(world, first, "model")
        await world.import_content(first, "model", SIZE, copies=2)
        (holder,) = [name for name in ("n0", "n1") if list_complete(world, name)]
        world.node(holder).services.store.quota.limit_bytes = SIZE
        with pytest.raises(NoSpace):
            await world.import_content(holder, "next", SIZE)

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_linked_import_is_not_relied_on() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "model", SIZE, link=True)
        await world.export("n1", "model", sync=True)
        assert not await delete_local(world, "n1", "model")
        assert await delete_local(world, "n0", "model")

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_copy_is_not_relied_on_when_its_file_is_gone() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "model", SIZE)
        await world.export("n1", "model", sync=True)
        world.machines["n1"].disk.remove(get_content_path(world, "n1", "model"))
        await delete_local(world, "n0", "model")  # This succeeds only after a repair on n1.
        await world.export("n1", "model")

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_holder_confirms_only_complete_copies_of_current_version() -> None:
    async def test(world: SimCluster) -> None:
        for cid in ("complete", "replaced", "partial"):
            await world.import_content("n0", cid, 16 * SIZE if cid == "partial" else SIZE)
        references = [get_current(world, "n0", cid) for cid in ("complete", "replaced", "partial")]
        for cid in ("complete", "replaced"):
            await world.export("n1", cid, sync=True)
        await world.import_content("n0", "replaced", SIZE + 1, replace=True)
        await download_first_piece(world, "n1", "partial")
        tasks = tuple((item.task_id, item.manifest_hash) for item in references)
        other_version = (references[0].task_id, bytes(32))
        request = ConfirmCopiesRequest(tasks=(*tasks, other_version))
        transport, holder = world.node("n0").services.transport, world.node("n1").node_id
        response = await transport.request(holder, request, ConfirmCopiesResponse, 5.0)
        assert response.statuses == ("confirmed", "missing", "missing", "missing")

    run_in_cluster(test, nodes=2)


def test_trusted_member_relies_on_untrusted_copy_when_peer_has_published_it() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "model", SIZE)
        await world.export("n0", "model", sync=True)
        assert await delete_local(world, "n0", "model")

    run_in_cluster(test, nodes=1, peers=1, prefixes=["model"])
