"""Tests for what it costs to resolve a path inside a directory, and for doing so during faults."""

from typing import Any

import pytest
import trio

from gossipcache.errors import EntryNotFound, TimedOut
from gossipcache.model.warnings import NO_QUORUM_WARNING
from gossipcache.node.warnings import collect_warnings
from gossipcache.protocol.messages.records import ReadRecordsRequest
from tests.node.harness import (
    SendRequest,
    SimCluster,
    intercept_requests,
    lose_request,
    make_import_request,
    query,
    read_content,
    record_requests,
    run_in_cluster,
)

PATH = "set/a/b/c/file"


async def import_directory(world: SimCluster) -> None:
    """Import the directory `set`, which contains `PATH`, on n0."""
    machine = world.machines["n0"]
    directory = machine.write_user_file("other", b"").with_name("set")
    machine.disk.make_dirs(directory / "a/b/c")
    machine.write_user_file(PATH, b"inner")
    await world.run_on_node(
        "n0", lambda node: node.import_file(make_import_request(directory, "set"))
    )


@pytest.mark.slow
def test_resolve_looks_up_parents_together_and_only_after_miss() -> None:
    async def test(world: SimCluster) -> None:
        async def count_names_per_lookup(path: str, *, exists: bool = True) -> list[int]:
            with record_requests(world, "n3", ReadRecordsRequest) as requests:
                if exists:
                    await world.node("n3").resolve(query(path))
                else:
                    with pytest.raises(EntryNotFound):
                        await world.node("n3").resolve(query(path))
            return [len(request.task_ids) for request in requests]

        await import_directory(world)
        await world.import_content("n0", "folder/a/b/name", 10)
        assert await count_names_per_lookup("folder/a/b/name") == [1]
        assert await count_names_per_lookup(PATH) == [1, 5, 1]
        async with world.node("n3").open_reader(query(PATH)) as reader:
            await reader.read(0, 10)
        assert await count_names_per_lookup(PATH) == [5]
        assert await count_names_per_lookup("missing", exists=False) == [1]
        assert await count_names_per_lookup("no/such/file", exists=False) == [1, 3]

    run_in_cluster(test, peers=1)


@pytest.mark.slow
def test_read_finds_inner_file_when_one_of_two_nodes_is_off() -> None:
    async def test(world: SimCluster) -> None:
        await import_directory(world)
        await world.kill("n1")
        await trio.sleep(60)
        with collect_warnings() as warnings:
            async with world.node("n0").open_reader(query(PATH)) as reader:
                assert await reader.read(0, 10) == b"inner"
        assert NO_QUORUM_WARNING in warnings

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_read_finds_file_in_cached_directory_when_no_scheduler_responds() -> None:
    async def test(world: SimCluster) -> None:
        await import_directory(world)
        await read_content(world, "n3", "set")
        with intercept_requests(world, "n3", ReadRecordsRequest, lose_request):
            assert await read_content(world, "n3", PATH) == b"inner"
            with pytest.raises(TimedOut):
                await read_content(world, "n3", PATH, consistent=True)

    run_in_cluster(test, peers=1)


@pytest.mark.slow
def test_read_reports_timeout_and_not_miss_when_parents_cannot_be_looked_up() -> None:
    async def lose_batch(target: str, request: Any, send: SendRequest) -> Any:
        if len(request.task_ids) > 1:
            await lose_request(target, request, send)
        return await send()

    async def test(world: SimCluster) -> None:
        await import_directory(world)
        with (
            intercept_requests(world, "n3", ReadRecordsRequest, lose_batch),
            pytest.raises(TimedOut),
        ):
            await read_content(world, "n3", PATH)

    run_in_cluster(test, peers=1)
