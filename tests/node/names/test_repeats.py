"""Tests of repeats, the writes of content that a name has already."""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any

import pytest
import trio

from gossipcache.model.results import EntryVersion, ImportResult
from gossipcache.protocol.messages.records import WriteRecordsRequest
from gossipcache.requests import CopyRequest
from sim.cluster.client import SimNode
from tests.node.harness import (
    SendRequest,
    SimCluster,
    intercept_requests,
    list_references,
    make_delete_request,
    make_import_request,
    query,
    read_content,
    run_in_cluster,
)
from tests.node.helpers import export_content, import_latest, make_content

CONTENT = make_content(0)
SETTLE_S = 30.0


async def write_with(world: SimCluster, machine: str, how: str) -> ImportResult:
    """Write `CONTENT` to the name `latest`, or a directory that contains it."""
    path = world.machines[machine].write_user_file("directory/file", CONTENT)

    async def write(node: SimNode) -> ImportResult:
        if how == "directory":
            return await node.import_file(make_import_request(path.parent, "latest"))
        if how == "batch":
            return await node.import_bytes(make_import_request(path, "latest"), CONTENT[:100])
        await node.import_file(make_import_request(path, "source"))
        return await node.copy(CopyRequest(query("source"), "latest", move=True))

    return await world.run_on_node(machine, write)


async def wait_for_change(
    world: SimCluster, machine: str, seen: ImportResult
) -> EntryVersion | None:
    """Wait as `follow` does once it has handled `seen`. Return None on timeout."""
    found = await world.run_on_node(
        machine,
        lambda node: node.services.version_watcher.wait_for_version(
            query("latest"), seen.version, seen.digest, SETTLE_S
        ),
    )
    return found.version


@contextmanager
def repeat_before_writes(world: SimCluster, machine: str, repeaters: list[str]) -> Iterator[None]:
    """Let one of `repeaters` import `CONTENT` just before each record write of `machine`."""

    async def repeat_and_send(_target: str, _request: object, send: SendRequest) -> Any:
        if repeaters:
            await import_latest(world, repeaters.pop(), CONTENT, ttl_s=20.0)
        return await send()

    with intercept_requests(world, machine, WriteRecordsRequest, repeat_and_send):
        yield
    assert not repeaters


@pytest.mark.slow
@pytest.mark.parametrize("how", ["directory", "batch", "move"])
def test_repeat_survives_deletion_that_did_not_see_it(how: str) -> None:
    async def test(world: SimCluster) -> None:
        first = await write_with(world, "n0", how)
        await world.kill("n1")
        await trio.sleep(SETTLE_S)
        await world.run_on_node("n0", lambda node: node.delete(make_delete_request("latest")))
        await world.kill("n0")
        await world.start("n1")
        await trio.sleep(SETTLE_S)
        assert (await write_with(world, "n1", how)).already_present
        await world.start("n0")
        await trio.sleep(SETTLE_S)
        found = await world.run_on_node("n0", lambda node: node.stat(query("latest")))
        assert found.digest == first.digest

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_earlier_import_stays_when_repeated_during_its_absence() -> None:
    async def test(world: SimCluster) -> None:
        first = await import_latest(world, "n0", CONTENT, copies=2)
        await world.kill("n0")
        await trio.sleep(SETTLE_S)
        await import_latest(world, "n1", CONTENT)
        await world.start("n0")
        await trio.sleep(SETTLE_S)
        await world.run_on_node(
            "n0", lambda node: node.services.sweeper.sweep_and_collect_garbage(evict_all=True)
        )
        (reference,) = list_references(world, "n0")
        assert (reference.is_original, reference.copies) == (True, 2)
        assert await wait_for_change(world, "n0", first) is None
        listing = await world.run_on_node("n2", lambda node: node.list_cluster_tasks("latest"))
        (entry,) = listing.entries
        assert await read_content(world, "n2", "latest", version=entry.version) == CONTENT

    run_in_cluster(test)


@pytest.mark.slow
def test_concurrent_repeats_disturb_neither_each_other_nor_readers() -> None:
    async def test(world: SimCluster) -> None:
        first = await import_latest(world, "n0", CONTENT, ttl_s=1000.0)

        async def repeat(machine: str) -> None:
            for _ in range(6):
                ttl_s = 2000.0 + next(extensions)
                assert (await import_latest(world, machine, CONTENT, ttl_s=ttl_s)).already_present

        async def follow() -> None:
            assert await wait_for_change(world, "n3", first) is None

        extensions = count(step=10)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow)
            for machine in ("n0", "n1", "n2"):
                nursery.start_soon(repeat, machine)
            assert await export_content(world, "n3") == CONTENT

    run_in_cluster(test, nodes=4)


@pytest.mark.slow
def test_repeat_extends_ttl_when_other_repeats_overtake_each_of_its_writes() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", CONTENT, ttl_s=10.0)
        with repeat_before_writes(world, "n2", ["n0", "n1"]):
            result = await import_latest(world, "n2", CONTENT, ttl_s=5000.0)
        assert result.already_present
        await trio.sleep(SETTLE_S)
        assert await export_content(world, "n0") == CONTENT

    run_in_cluster(test)


@pytest.mark.slow
def test_watcher_returns_to_repeated_version_when_its_own_write_loses() -> None:
    async def test(world: SimCluster) -> None:
        first = await import_latest(world, "n0", CONTENT)
        await world.kill("n1")
        await trio.sleep(SETTLE_S)
        offline = await import_latest(world, "n0", make_content(1))
        await world.kill("n0")
        await world.start("n1")
        await trio.sleep(SETTLE_S)
        await import_latest(world, "n1", CONTENT)
        await world.start("n0")
        await trio.sleep(SETTLE_S)
        current = await world.run_on_node("n0", lambda node: node.stat(query("latest")))
        assert current.digest == first.digest
        found = await wait_for_change(world, "n0", offline)
        assert found is not None
        assert found.digest == first.digest

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_delete_removes_all_copies_when_repeat_overtakes_it() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", CONTENT)
        with repeat_before_writes(world, "n2", ["n1"]):
            await world.run_on_node("n2", lambda node: node.delete(make_delete_request("latest")))
        assert not any(list_references(world, name) for name in world.machines)

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_replace_later", "skew_s", "replace_wins"),
    [(True, 0, True), (True, -7200, False), (False, 200, True), (False, 7200, False)],
)
def test_clock_chooses_between_repeat_and_replace_but_loses_neither(
    is_replace_later: bool, skew_s: float, replace_wins: bool
) -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", CONTENT, copies=3)
        for name in world.machines:
            await world.kill(name)
        world.machines["n2"].wall_clock.ahead_s = skew_s
        turns = [(["n0", "n1"], CONTENT), (["n2"], make_content(1))]
        digests = set()
        for names, content in turns if is_replace_later else reversed(turns):
            await world.start_all(names)
            await trio.sleep(SETTLE_S)
            digests.add((await import_latest(world, names[0], content)).digest)
            for name in names:
                await world.kill(name)
        await world.start_all(world.machines)
        await trio.sleep(SETTLE_S)

        listing = await world.run_on_node("n0", lambda node: node.list_cluster_tasks("latest"))
        assert {entry.digest for entry in listing.entries} == digests
        if replace_wins:
            assert await export_content(world, "n0") == make_content(1)
            await world.run_on_node("n0", lambda node: node.rollback(query("latest")))
        assert await export_content(world, "n0") == CONTENT

    run_in_cluster(test)
