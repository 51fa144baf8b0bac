"""A file that is imported with `spread` is stored on a machine that has room."""

import pytest
import trio

from gossipcache.errors import NoSpace, UsageError
from gossipcache.model.config import StoreConfig
from gossipcache.model.results import ImportResult
from gossipcache.protocol.messages.diagnostics import StatusRequest
from gossipcache.requests import ImportRequest
from tests.node.harness import (
    PIECE_BYTES,
    SimCluster,
    read_content,
    record_requests,
    run_in_cluster,
)
from tests.node.helpers import list_complete, make_content

SIZE = 4 * PIECE_BYTES
MACHINES = ("n0", "n1", "n2", "n3")


def make_store(file_count: int) -> StoreConfig:
    return StoreConfig(quota_bytes=file_count * SIZE)


async def spread(world: SimCluster, machine: str, name: str, **options) -> ImportResult:
    return await world.import_content(machine, name, SIZE, spread=True, **options)


def count_files(world: SimCluster) -> list[int]:
    return [len(list_complete(world, machine)) for machine in MACHINES]


def list_holders(world: SimCluster, name: str) -> list[str]:
    return [machine for machine in MACHINES if name in list_complete(world, machine)]


@pytest.mark.slow
def test_spread_fills_cluster_evenly_and_then_refuses() -> None:
    async def test(world: SimCluster) -> None:
        for number in range(16):
            await spread(world, "n0", f"file-{number}")
        assert count_files(world) == [4] * 4
        for number in range(16, 32):
            await spread(world, "n0", f"file-{number}")
        with pytest.raises(NoSpace, match="no machine has room"):
            await spread(world, "n0", "too-many")
        assert count_files(world) == [8] * 4

    run_in_cluster(test, nodes=4, store=make_store(8))


@pytest.mark.parametrize("file_count", [1, 6])
@pytest.mark.slow
def test_spread_is_even_when_all_machines_write_at_once(file_count: int) -> None:
    async def write(world: SimCluster, machine: str) -> None:
        for number in range(file_count):
            await spread(world, machine, f"{machine}-{number}")

    async def test(world: SimCluster) -> None:
        world.node("n2").services.store.quota.limit_bytes += SIZE
        async with trio.open_nursery() as nursery:
            for machine in MACHINES:
                nursery.start_soon(write, world, machine)
        assert sum(count_files(world)) == 4 * file_count
        assert max(count_files(world)) <= 1.25 * file_count

    run_in_cluster(test, nodes=4, store=make_store(40))


@pytest.mark.slow
def test_spread_follows_room_and_polls_once_for_many_small_files() -> None:
    async def test(world: SimCluster) -> None:
        world.node("n1").services.store.quota.limit_bytes *= 3
        with record_requests(world, "n0", StatusRequest) as polls:
            for number in range(36):
                await world.import_content("n0", f"file-{number}", 1000, spread=True)
        assert len(polls) <= 2 * len(MACHINES)
        assert count_files(world) == pytest.approx([6, 18, 6, 6], abs=1)

    run_in_cluster(test, nodes=4, store=make_store(40))


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.slow
def test_spread_waits_for_files_in_transit_when_writer_is_small(is_batch: bool) -> None:
    async def test(world: SimCluster) -> None:
        node = world.node("n0")
        node.services.store.quota.limit_bytes = 2 * SIZE
        files = {f"file-{number}": make_content(number, SIZE) for number in range(12)}
        if is_batch:
            requests = [ImportRequest(None, name, spread=True) for name in files]
            outcomes = await node.import_many(requests, list(files.values()))
            assert all(isinstance(outcome, ImportResult) for outcome in outcomes), outcomes
        else:
            async with trio.open_nursery() as nursery:
                for name, content in files.items():
                    request = ImportRequest(None, name, spread=True)
                    nursery.start_soon(node.import_file, request, content)
        assert count_files(world) == [0, 4, 4, 4]
        for name, content in files.items():
            assert await read_content(world, "n1", name) == content

    run_in_cluster(test, nodes=4, store=make_store(40))


@pytest.mark.parametrize("copies", [1, 2])
@pytest.mark.slow
def test_spread_keeps_holders_when_name_is_written_again(copies: int) -> None:
    async def test(world: SimCluster) -> None:
        names = [f"file-{number}" for number in range(5)]
        for name in names:
            await spread(world, "n0", name, copies=copies)
        holders = {name: list_holders(world, name) for name in names}
        assert {len(item) for item in holders.values()} == {copies}
        for name in reversed(names):
            await spread(world, "n1", name)
            assert list_holders(world, name) == holders[name]
            content = (name.encode() * SIZE)[:SIZE]
            result = await spread(world, "n2", name, content=content, replace=True)
            assert (list_holders(world, name), result.copies) == (holders[name], copies)

    run_in_cluster(test, nodes=4, store=make_store(40))


def test_spread_says_so_when_file_cannot_pass_through_writer() -> None:
    async def test(world: SimCluster) -> None:
        world.node("n0").services.store.quota.limit_bytes = SIZE // 2
        with pytest.raises(NoSpace, match="pass through this machine"):
            await spread(world, "n0", "file")

    run_in_cluster(test, store=make_store(40))


@pytest.mark.parametrize("option", ["link", "no_wait", "pin"])
def test_spread_refuses_options_that_keep_file_here(option: str) -> None:
    async def test(world: SimCluster) -> None:
        with pytest.raises(UsageError):
            await spread(world, "n0", "file", **{option: True})

    run_in_cluster(test, nodes=1)
