"""A full store gives up what was used the longest ago, and never what must stay."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from gossipcache.errors import NoSpace
from gossipcache.model.config import StoreConfig
from gossipcache.model.results import BatchItemResult, ImportResult
from gossipcache.node.commands.export import NOT_KEPT
from sim.cluster.client import SimNode
from sim.storage.inodes import Defect
from tests.node.commands.test_replace import content, move, seen_by
from tests.node.harness import PIECE_BYTES, SimCluster, make_import_request, query, run_in_cluster

SIZE = 4 * PIECE_BYTES
ROOM_FOR_FOUR = StoreConfig(quota_bytes=4 * SIZE + PIECE_BYTES)


def held(world: SimCluster, machine: str) -> list[str]:
    return [task.cid for task in world.node(machine).list_tasks() if task.complete]


async def fill(world: SimCluster) -> None:
    """n0 publishes `a`, `b`, `c`, `d`; n1 fetches them in this order, and is full."""
    for cid in "abcd":
        await world.import_content("n0", cid, SIZE)
        await world.export("n1", cid)
        await trio.sleep(2.0)


def test_export_evicts_least_recently_used() -> None:
    async def test(world: SimCluster) -> None:
        await fill(world)
        await world.export("n1", "a")  # used again: b is the oldest now
        await world.import_content("n2", "e", 2 * SIZE)
        await world.export("n1", "e")
        assert held(world, "n1") == ["a", "d", "e"]

    run_in_cluster(test, store=ROOM_FOR_FOUR)


def test_file_and_stream_imports_evict_least_recently_used() -> None:
    async def test(world: SimCluster) -> None:
        await fill(world)
        await world.import_content("n1", "e", SIZE)
        assert held(world, "n1") == ["b", "c", "d", "e"]
        await world.import_stream("n1", "f", SIZE, chunk_bytes=PIECE_BYTES, interval_s=0.01)
        assert held(world, "n1") == ["c", "d", "e", "f"]

    run_in_cluster(test, store=ROOM_FOR_FOUR)


def test_eviction_skips_file_that_cannot_be_removed() -> None:
    async def test(world: SimCluster) -> None:
        await fill(world)
        world.machines["n1"].disk.medium.defects.append(Defect(failing_operation="remove", count=1))
        await world.import_content("n1", "e", SIZE)
        assert held(world, "n1") == ["a", "c", "d", "e"]

    run_in_cluster(test, store=ROOM_FOR_FOUR)


def test_batch_import_evicts_least_recently_used() -> None:
    async def test(world: SimCluster) -> None:
        await fill(world)
        machine, found = world.machines["n1"], dict[int, BatchItemResult]()
        paths = [machine.write_user_file(cid, cid.encode() * SIZE) for cid in "ef"]
        requests = [make_import_request(path, path.name) for path in paths]
        await world.run_on_node("n1", lambda node: node.import_files(requests, found.__setitem__))
        assert [type(found[number]) for number in range(2)] == [ImportResult, ImportResult]
        assert held(world, "n1") == ["c", "d", "e", "f"]

    run_in_cluster(test, store=ROOM_FOR_FOUR)


def test_eviction_keeps_pinned_open_and_last_copies() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "last", SIZE)
        await world.import_content("n0", "spare", SIZE)
        for cid in ("pinned", "busy", "spare"):
            if cid != "spare":
                await world.import_content("n0", cid, SIZE)
            await world.export("n1", cid)
            await trio.sleep(2.0)
        await world.run_on_node("n1", lambda node: node.pin(query("pinned"), True))
        async with world.node("n1").open_reader(query("busy")):
            await world.import_content("n2", "new", SIZE)
            await world.export("n1", "new")
            assert held(world, "n1") == ["busy", "last", "new", "pinned"]
            await world.import_content("n2", "large", 3 * SIZE)
            assert (await world.export("n1", "large")).warnings == (NOT_KEPT,)
        assert held(world, "n1") == ["busy", "last", "pinned"]

    run_in_cluster(test, store=ROOM_FOR_FOUR)


def test_import_evicts_nothing_when_content_exceeds_quota() -> None:
    async def test(world: SimCluster) -> None:
        await fill(world)
        with pytest.raises(NoSpace):
            await world.import_content("n1", "huge", 5 * SIZE)
        assert held(world, "n1") == ["a", "b", "c", "d"]

    run_in_cluster(test, store=ROOM_FOR_FOUR)


def test_content_replaced_by_another_node_is_evictable_immediately() -> None:
    async def test(world: SimCluster) -> None:
        for mover in ("n0", "n1"):
            for cid in "abcd":
                path = world.machines[mover].write_user_file(
                    cid, mover.encode() + cid.encode() * SIZE
                )
                request = make_import_request(path, cid, replace=True)
                await world.run_on_node(mover, partial(SimNode.import_file, request=request))
        for cid in "efgh":
            await world.import_content("n0", cid, SIZE)
        assert held(world, "n0") == ["e", "f", "g", "h"]
        assert held(world, "n1") == ["a", "b", "c", "d"]

    run_in_cluster(test, store=ROOM_FOR_FOUR)


def test_repeated_replacement_does_not_exhaust_quota() -> None:
    async def test(world: SimCluster) -> None:
        for number in range(40):
            await move(world, f"n{number // 4 % 3}", content(number, SIZE))
        assert await seen_by(world, "n1") == content(39, SIZE)

    run_in_cluster(test, store=ROOM_FOR_FOUR)
