"""Tests for `cp`, `mv`, `rollback` and version queries, none of which transfer content."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import Any

import pytest
import trio

from gossipcache.errors import Conflict, EntryNotFound, NodeUnreachable, NotPermitted, UsageError
from gossipcache.model.results import ImportResult
from gossipcache.protocol.messages.records import WriteRecordsRequest
from gossipcache.protocol.messages.replication import (
    CopyProgress,
    ReplicateRequest,
    ReplicateResponse,
)
from gossipcache.requests import CopyRequest
from sim.cluster.machine import NodeKilled
from tests.node.commands.test_replace import SIZE
from tests.node.harness import (
    SendRequest,
    SimCluster,
    count_received_bytes,
    intercept_requests,
    list_references,
    make_delete_request,
    query,
    read_content,
    run_in_cluster,
    wait_for_recovery,
)
from tests.node.helpers import flip_bit, get_current, import_latest, make_content


async def copy(world: SimCluster, name: str, cid: str = "other", **options: bool) -> ImportResult:
    request = CopyRequest(query("latest"), cid, **options)  # type: ignore[arg-type]
    return await world.run_on_node(name, lambda node: node.copy(request))


async def rollback(world: SimCluster, name: str, **pins: object) -> ImportResult:
    return await world.run_on_node(name, lambda node: node.rollback(query("latest", **pins)))


def list_holders(world: SimCluster, cid: str) -> list[str]:
    return [
        name
        for name in world.running_names()
        if any(
            task.name == cid and task.complete
            for task in world.node(name).services.store_lister.list_tasks()
        )
    ]


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, SIZE])
@pytest.mark.parametrize("is_move", [False, True])
@pytest.mark.parametrize("is_holder", [False, True])
def test_copy_adds_name_on_holders_without_transfer(
    size: int, is_move: bool, is_holder: bool
) -> None:
    async def test(world: SimCluster) -> None:
        source = await import_latest(world, "n0", make_content(0, size), copies=2)
        holders, received = list_holders(world, "latest"), count_received_bytes(world)
        name = next(name for name in world.running_names() if (name in holders) == is_holder)
        result = await copy(world, name, move=is_move)
        assert (result.digest, result.copies) == (source.digest, 2)
        assert list_holders(world, "other") == holders
        assert list_holders(world, "latest") == ([] if is_move else holders)
        assert count_received_bytes(world) == received
        assert await read_content(world, name, "other") == make_content(0, size)

    run_in_cluster(test)


@pytest.mark.slow
def test_copy_replaces_destination_only_when_asked() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "other", 100)
        await import_latest(world, "n0", make_content(0))
        with pytest.raises(Conflict):
            await copy(world, "n2", move=True)
        assert not (await copy(world, "n2", replace=True)).already_present
        assert (await copy(world, "n2")).already_present
        assert await read_content(world, "n1", "other") == make_content(0)

    run_in_cluster(test)


@pytest.mark.slow
def test_copy_publishes_nothing_when_source_is_offline() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0))
        await world.kill("n0")
        with pytest.raises(NodeUnreachable):
            await copy(world, "n1", move=True)
        with pytest.raises(EntryNotFound):
            await world.stat("n1", "other")
        await world.run_on_node("n1", lambda node: node.resolve(query("latest")))

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("holder", ["n0", "n1"])
def test_move_keeps_content_when_destination_has_same_blob_but_no_copy(holder: str) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "other", 0, content=make_content(0))
        await world.delete("n1", "other", local=True, force=True)
        await import_latest(world, holder, make_content(0))
        result = await copy(world, "n2", move=True)
        assert (result.already_present, result.copies) == (True, 1)
        assert result.seconds < 1  # No node was asked to download what only the source has.
        assert list_holders(world, "other") == [holder]
        await world.export("n2", "other")

    run_in_cluster(test)


@pytest.mark.slow
def test_move_keeps_source_when_equal_destination_is_offline_too() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "other", SIZE, content=make_content(0, SIZE))
        await import_latest(world, "n0", make_content(0, SIZE))
        await world.kill("n0")
        with pytest.raises(NodeUnreachable):
            await copy(world, "n1", move=True)
        await world.run_on_node("n1", lambda node: node.resolve(query("latest")))

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize(("mover", "corrupt"), [("n1", "n1"), ("n2", "n0"), ("n2", "n1")])
@pytest.mark.parametrize("is_move", [False, True])
def test_rename_keeps_intact_copy_when_another_is_corrupt(
    mover: str, corrupt: str, is_move: bool
) -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0, SIZE))
        await read_content(world, "n1", "latest")
        await trio.sleep(5)
        flip_bit(world, corrupt, "latest", 0)
        await copy(world, mover, move=is_move)
        if not is_move:
            await world.run_on_node(mover, lambda node: node.delete(make_delete_request("latest")))
        assert await read_content(world, "n2", "other") == make_content(0, SIZE)

    run_in_cluster(test)


@pytest.mark.slow
def test_opposite_moves_keep_one_name_when_content_is_equal() -> None:
    async def test(world: SimCluster) -> None:
        async def move(name: str, source: str, cid: str) -> None:
            request = CopyRequest(query(source), cid, move=True)
            with suppress(Conflict):
                await world.run_on_node(name, lambda node: node.copy(request))

        await import_latest(world, "n0", make_content(0))
        await copy(world, "n0")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(move, "n0", "latest", "other")
            nursery.start_soon(move, "n1", "other", "latest")
        assert list_holders(world, "latest") or list_holders(world, "other")

    run_in_cluster(test)


@pytest.mark.slow
def test_copy_keeps_confirmed_holder_when_another_stalls() -> None:
    async def test(world: SimCluster) -> None:
        async def stall(target: str, _request: ReplicateRequest, send: SendRequest) -> Any:
            if target == staller:
                return ReplicateResponse(copies=(CopyProgress(0, False),))
            return await send()

        await import_latest(world, "n0", make_content(0), copies=2)
        (staller,) = set(list_holders(world, "latest")) - {"n0"}
        (name,) = set(world.running_names()) - {"n0", staller}
        with intercept_requests(world, name, ReplicateRequest, stall):
            await copy(world, name)
        assert await read_content(world, name, "other") == make_content(0)

    run_in_cluster(test)


def test_copy_rejects_invalid_destination_and_foreign_move() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0))
        with pytest.raises(UsageError):
            await copy(world, "n0", "latest", move=True)
        with pytest.raises(UsageError):
            await copy(world, "n0", f"sha256:{'0' * 64}")
        with pytest.raises(NotPermitted):
            await copy(world, "n1", "jobs/copy", move=True)
        assert not (await copy(world, "n1", "jobs/copy")).already_present

    run_in_cluster(test, nodes=1, peers=1, prefixes=["jobs/"])


@pytest.mark.slow
def test_move_keeps_ttl_whereas_copy_drops_it() -> None:
    async def test(world: SimCluster) -> None:
        source = await import_latest(world, "n0", make_content(0), ttl_s=100)
        assert (await copy(world, "n1", "copied")).expires_at is None
        assert (await copy(world, "n1", "moved", move=True)).expires_at == source.expires_at

    run_in_cluster(test)


@pytest.mark.slow
def test_rollback_swaps_current_and_previous_without_transfer() -> None:
    async def test(world: SimCluster) -> None:
        versions = [
            await import_latest(world, "n0", make_content(number), copies=2) for number in range(2)
        ]
        received = count_received_bytes(world)
        for name, number in (("n1", 0), ("n2", 1), ("n0", 0)):
            result = await rollback(world, name)
            assert (result.digest, result.copies) == (versions[number].digest, 2)
            assert result.version > versions[1].version
            for holder in list_holders(world, "latest"):
                assert await read_content(world, holder, "latest") == make_content(number)
        assert count_received_bytes(world) == received

    run_in_cluster(test)


@pytest.mark.slow
def test_rollback_fails_when_previous_version_is_missing_or_name_has_moved() -> None:
    async def test(world: SimCluster) -> None:
        first = await import_latest(world, "n0", make_content(0))
        with pytest.raises(EntryNotFound):
            await rollback(world, "n1")
        await import_latest(world, "n1", make_content(1))
        with pytest.raises(Conflict):
            await rollback(world, "n2", version=first.version)
        await world.kill("n0")
        with pytest.raises(NodeUnreachable):
            await rollback(world, "n2")
        assert await read_content(world, "n2", "latest") == make_content(1)

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, SIZE])
def test_version_query_selects_current_or_previous_content(size: int) -> None:
    async def test(world: SimCluster) -> None:
        results = [
            await import_latest(world, "n0", make_content(number, size)) for number in range(3)
        ]
        for name in ("n0", "n1"):
            for number in (1, 2):
                data = await read_content(world, name, "latest", version=results[number].version)
                assert data == make_content(number, size)
            with pytest.raises(EntryNotFound):
                await read_content(world, name, "latest", version=results[0].version)
            assert await read_content(world, name, "latest") == make_content(2, size)
            assert count_received_bytes(world) == (0 if name == "n0" else 2 * size)

    run_in_cluster(test)


Change = Callable[[SimCluster], Awaitable[object]]
CHANGES: dict[str, Change] = {
    "replace": lambda world: import_latest(world, "n0", make_content(2)),
    "rollback": lambda world: rollback(world, "n0"),
    "move": lambda world: copy(world, "n0", move=True),
}


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES)
def test_content_survives_when_publisher_dies_at_any_step(change: str) -> None:
    outcomes: set[tuple[bytes | None, ...]] = set()
    finished = trio.Event()

    async def run_change(world: SimCluster) -> None:
        with suppress(NodeKilled):
            await CHANGES[change](world)
            finished.set()

    async def try_read(world: SimCluster, cid: str) -> bytes | None:
        with suppress(EntryNotFound):
            return await read_content(world, "n1", cid)
        return None

    async def test(world: SimCluster) -> None:
        for number in range(2):
            await import_latest(world, "n0", make_content(number), copies=2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_change, world)
            await trio.sleep(step * 0.004)
            await world.kill("n0", power_loss=True)
        outcomes.add((await try_read(world, "latest"), await try_read(world, "other")))

    for step in count(1):  # noqa: B007 (`test` reads it)
        run_in_cluster(test)
        if finished.is_set():
            break
    old = (make_content(1), None)
    new = {"replace": (make_content(2), None), "rollback": (make_content(0), None)}.get(change)
    assert outcomes - {(make_content(1), make_content(1))} == {old, new or (None, make_content(1))}


@pytest.mark.slow
def test_pending_copy_is_removed_when_publisher_dies_before_writing_record() -> None:
    async def test(world: SimCluster) -> None:
        def list_pending() -> list[str]:
            names = world.running_names()
            return [n for n in names if any(item.is_pending for item in list_references(world, n))]

        async def block(*_args: object) -> None:
            is_writing.set()
            await trio.sleep_forever()

        await import_latest(world, "n0", make_content(0), copies=2)
        is_writing = trio.Event()
        with intercept_requests(world, "n0", WriteRecordsRequest, block):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(import_latest, world, "n0", make_content(1))
                await is_writing.wait()
                assert len(list_pending()) == 2
                nursery.cancel_scope.cancel()
        await world.kill("n0")
        (holder,) = list_pending()
        await wait_for_recovery(world, holder)
        assert len(list(world.node(holder).services.store.catalog.iter_blobs())) == 1
        assert await read_content(world, holder, "latest") == make_content(0)

    run_in_cluster(test)


@pytest.mark.slow
def test_move_is_refused_when_only_peer_with_copy_is_online() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "latest", SIZE)
        await world.export("n3", "latest")
        await world.kill("n1")
        await trio.sleep(30.0)
        with pytest.raises(NodeUnreachable):
            await copy(world, "n0", move=True)
        assert await world.stat("n0", "latest")

    run_in_cluster(test, peers=1)


def test_copy_by_peer_does_not_count_as_import_of_trusted_holder() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "latest", SIZE)
        await copy(world, "n1", "jobs/copy")
        assert get_current(world, "n0", "latest").is_imported
        assert not get_current(world, "n0", "jobs/copy").is_imported

    run_in_cluster(test, nodes=1, peers=1, prefixes=["jobs/"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("retention", "target", "expected"),
    [
        ("cache", "releases/app", ("keep", False)),
        ("cache", "build-cache/other", ("cache", True)),
        ("keep", "releases/app", ("keep", True)),
    ],
)
def test_move_keeps_file_disposable_only_inside_build_cache(
    retention: str, target: str, expected: tuple[str, bool]
) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "build-cache/app", 100, retention=retention, ttl_s=1000.0)
        request = CopyRequest(query("build-cache/app"), target, move=True)
        await world.run_on_node("n1", lambda node: node.copy(request))

        manifest = (await world.node("n1").resolve(query(target))).manifest
        assert (manifest.retention, manifest.expires_at is not None) == expected

    run_in_cluster(test, nodes=2)
