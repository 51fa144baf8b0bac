"""Tests for `wait_for_version`, which reports new versions of a task."""

import pytest
import trio

from gossipcache.model.results import EntryVersion
from gossipcache.protocol.messages.records import ReadRecordsRequest
from sim.cluster.cluster import SimCluster
from sim.storage.inodes import DiskTiming
from tests.node.harness import query, record_requests, run_in_cluster
from tests.node.helpers import import_latest, make_content

MAX_NOTIFY_DELAY_S = 0.1
SLOW = DiskTiming(operation_s=0.1)


async def wait_for_version(
    world: SimCluster, name: str, after: int, timeout_s: float = 30.0
) -> EntryVersion | None:
    """Wait for a version newer than `after`. Return None on timeout."""
    found = await world.run_on_node(
        name,
        lambda node: node.services.version_watcher.wait_for_version(
            query("latest"), after, timeout_s=timeout_s
        ),
    )
    return found.version


async def record_versions(
    world: SimCluster, name: str, seen: list[tuple[float, EntryVersion]]
) -> None:
    """Append each new version and its arrival time to `seen`."""
    after = 0
    while True:
        if (found := await wait_for_version(world, name, after)) is not None:
            seen.append((trio.current_time(), found))
            after = found.version


@pytest.mark.slow
def test_watchers_on_all_nodes_see_new_version_promptly() -> None:
    async def test(world: SimCluster) -> None:
        seen: dict[str, list[tuple[float, EntryVersion]]] = {
            name: [] for name in world.running_names()
        }
        async with trio.open_nursery() as nursery:
            for name in seen:
                nursery.start_soon(record_versions, world, name, seen[name])
            await trio.sleep(1)
            for number in range(3):
                written = await import_latest(world, f"n{number}", make_content(number, 100))
                at = trio.current_time()
                await trio.sleep(1)
                for told in seen.values():
                    assert len(told) == number + 1
                    assert told[-1][1].digest == written.digest
                    assert told[-1][0] <= at + MAX_NOTIFY_DELAY_S
            nursery.cancel_scope.cancel()

    run_in_cluster(test, nodes=5)


@pytest.mark.slow
def test_watchers_on_one_node_share_record_read() -> None:
    async def test(world: SimCluster) -> None:
        seen: list[tuple[float, EntryVersion]] = []
        await import_latest(world, "n0", make_content(0, 100))
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(record_versions, world, "n1", seen)
            await trio.sleep(1)
            with record_requests(world, "n1", ReadRecordsRequest) as reads:
                await import_latest(world, "n0", make_content(1, 100))
                await trio.sleep(1)
            assert len(seen) == 40
            assert len(reads) == 1
            nursery.cancel_scope.cancel()

    run_in_cluster(test)


@pytest.mark.slow
def test_remaining_watcher_takes_over_when_polling_watcher_exits() -> None:
    async def test(world: SimCluster) -> None:
        first = await import_latest(world, "n0", make_content(0, 100))
        known = await wait_for_version(world, "n1", 0)
        assert known is not None
        assert known.digest == first.digest
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_for_version, world, "n1", known.version, 1.0)
            await trio.sleep(0.5)
            nursery.start_soon(wait_for_version, world, "n1", known.version)
            await trio.sleep(0.8)
            await import_latest(world, "n0", make_content(1, 100))
            at = trio.current_time()
        assert trio.current_time() <= at + MAX_NOTIFY_DELAY_S

    run_in_cluster(test)


@pytest.mark.slow
def test_watch_ignores_expired_version() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0, 100), ttl_s=5.0)
        assert await wait_for_version(world, "n1", 0) is not None
        await trio.sleep(6)
        assert await wait_for_version(world, "n1", 0, timeout_s=1.0) is None

    run_in_cluster(test)


@pytest.mark.slow
def test_slow_watcher_skips_to_latest_version() -> None:
    async def test(world: SimCluster) -> None:
        first = await import_latest(world, "n0", make_content(0, 100))
        known = await wait_for_version(world, "n1", 0)
        assert known is not None
        assert known.digest == first.digest
        for number in (1, 2):
            last = await import_latest(world, "n0", make_content(number, 100))
        newest = await wait_for_version(world, "n1", known.version)
        assert newest is not None
        assert newest.digest == last.digest
        assert await wait_for_version(world, "n1", newest.version, timeout_s=1.0) is None

    run_in_cluster(test)


@pytest.mark.slow
def test_watch_ignores_renewal_and_deletion() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0, 100), replace=False, ttl_s=1000.0)
        known = await wait_for_version(world, "n1", 0)
        assert known is not None
        await import_latest(world, "n1", make_content(0, 100), replace=False)
        assert await wait_for_version(world, "n2", known.version, timeout_s=1.0) is None
        found = await world.run_on_node("n2", lambda node: node.history(query("latest")))
        assert [one.digest for one in found.versions] == 2 * [known.digest]
        await world.delete("n0", "latest")
        assert await wait_for_version(world, "n2", known.version, timeout_s=1.0) is None
        again = await import_latest(world, "n0", make_content(1, 100))
        newest = await wait_for_version(world, "n2", known.version)
        assert newest is not None
        assert newest.digest == again.digest

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("dies", [0, 1, 2])
def test_watch_survives_scheduler_crash(dies: int) -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0, 100))
        owner, replicas, (watcher, writer) = await world.find_record_replicas("n0", "latest")
        replicas = [owner, *replicas]
        seen: list[tuple[float, EntryVersion]] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(record_versions, world, watcher, seen)
            await trio.sleep(1)
            await world.kill(replicas[dies])
            written = await import_latest(world, writer, make_content(1, 100))
            await trio.sleep(2)
            assert seen[-1][1].digest == written.digest
            nursery.cancel_scope.cancel()

    run_in_cluster(test, nodes=5)


@pytest.mark.slow
@pytest.mark.parametrize("old_holder_dies", [False, True])
def test_stat_finds_holder_immediately_after_watch_fires(
    old_holder_dies: bool,
) -> None:
    """The record is updated some time before the new holder is announced."""

    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0, 100))
        if old_holder_dies:
            await world.kill("n0")
        watchers, looked = world.running_names(), list[str]()

        async def look(name: str) -> None:
            known = await wait_for_version(world, name, 0)
            assert known is not None
            newest = await wait_for_version(world, name, known.version)
            found = await world.run_on_node(name, lambda node: node.stat(query("latest")))
            assert newest is not None
            assert found.digest == newest.digest
            assert [one.name for one in found.holders] == ["n1"]
            looked.append(name)

        async with trio.open_nursery() as nursery:
            for name in watchers:
                nursery.start_soon(look, name)
            await trio.sleep(10)  # Wait until a missing copy counts as lost.
            world.machines["n1"].disk.medium.timing = SLOW
            await import_latest(world, "n1", make_content(1, 100))
        assert sorted(looked) == sorted(watchers)

    run_in_cluster(test, nodes=5)
