"""Tests for `node drain`, which replicates a node's files before it leaves."""

from typing import Any

import pytest
import trio

from gossipcache.errors import Busy, NoSpace, NotPermitted, QuorumLost
from gossipcache.model.config import StoreConfig, TransferConfig
from gossipcache.model.ids import MIRROR_PREFIX, derive_task_id
from gossipcache.model.results import DrainResult, Progress
from gossipcache.protocol.messages.schedule import AnnounceRequest, CopiesRequest, CopiesResponse
from sim.cluster.client import SimNode
from tests.node.harness import (
    PIECE_BYTES,
    SendRequest,
    SimCluster,
    intercept_requests,
    make_delete_request,
    run_in_cluster,
)

SIZE = 3 * PIECE_BYTES
LONG = 64 * PIECE_BYTES
SLOW = TransferConfig(leaf_size_bytes=PIECE_BYTES, upload_rate=LONG // 8)
"""Limits the upload rate so that copying `LONG` bytes takes eight seconds."""


async def drain(node: SimNode) -> DrainResult:
    return await node.drain()


def list_holders(world: SimCluster, cid: str) -> list[str]:
    """Return the names of the running nodes that store a complete copy."""
    return [
        name
        for name in world.running_names()
        if any(
            task.name == cid and task.complete
            for task in world.node(name).services.store_lister.list_tasks()
        )
    ]


async def list_reported_holders(world: SimCluster, cid: str) -> list[str]:
    """Return the names of the complete holders that `stat` reports."""
    found = await world.stat("n1", cid)
    return sorted(holder.name for holder in found.holders if holder.complete)


@pytest.mark.slow
def test_drain_copies_unreplicated_tasks() -> None:
    async def test(world: SimCluster) -> None:
        for cid in ("one", "two", "shared"):
            await world.import_content("n0", cid, SIZE)
        await world.export("n1", "shared", sync=True)
        assert await world.run_on_node("n0", drain) == DrainResult(3, 2, 2 * SIZE)
        await world.kill("n0")
        for cid in ("one", "two", "shared"):
            await world.export("n2", cid)

    run_in_cluster(test)


@pytest.mark.slow
def test_drain_hands_off_internal_tasks_without_reporting_them() -> None:
    async def test(world: SimCluster) -> None:
        internal = f"{MIRROR_PREFIX}model"
        await world.import_content("n0", "report", SIZE)
        await world.import_content("n0", internal, SIZE)
        await world.import_content("n0", f"{MIRROR_PREFIX}everywhere", SIZE, copies=3)
        assert await world.run_on_node("n0", drain) == DrainResult(1, 1, SIZE, warnings=())
        await world.kill("n0")
        assert list_holders(world, internal)

    run_in_cluster(test)


@pytest.mark.slow
def test_drain_preserves_requested_copy_count() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE, copies=2)
        assert (await world.run_on_node("n0", drain)).copied == 1
        assert len(list_holders(world, "report")) == 3
        await world.kill("n0")
        assert len(list_holders(world, "report")) == 2

    run_in_cluster(test, nodes=4)


@pytest.mark.slow
def test_drain_accepts_fewer_copies_when_cluster_is_too_small() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE, copies=3)
        result = await world.run_on_node("n0", drain)
        assert result.copied == 0
        assert len(result.warnings) == 1

    run_in_cluster(test)


@pytest.mark.slow
def test_drained_copy_does_not_count_for_last_copy_check() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.run_on_node("n0", drain)
        (other,) = [name for name in list_holders(world, "report") if name != "n0"]
        await trio.sleep(60)
        with pytest.raises(NotPermitted, match="`force=True`"):
            await world.run_on_node(
                other, lambda node: node.delete(make_delete_request("report", local=True))
            )

    run_in_cluster(test)


def test_drain_fails_and_lists_tasks_when_no_other_node_is_alive() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        with pytest.raises(NoSpace, match="'report'"):
            await world.run_on_node("n0", drain)
        await world.start(world.add_machine().name)
        await world.wait_converged(2)
        assert (await world.run_on_node("n0", drain)).copied == 1

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_drain_fails_when_other_nodes_are_full() -> None:
    async def test(world: SimCluster) -> None:
        for cid in ("one", "two", "three"):
            await world.import_content("n0", cid, SIZE)
        with pytest.raises(NoSpace) as caught:
            await world.run_on_node("n0", drain)
        stuck = [cid for cid in ("one", "two", "three") if f"'{cid}'" in caught.value.message]
        assert len(stuck) == 1, "each of the others has room for one"
        assert "n1: " in caught.value.message
        for cid in ("one", "two", "three"):
            assert "n0" in await list_reported_holders(world, cid), "it goes on as before"

    async def start(world: SimCluster) -> None:
        await world.start(world.add_machine().name)
        for _ in range(2):
            small = world.add_machine(store=StoreConfig(quota_bytes=SIZE + PIECE_BYTES))
            await world.start(small.name)
        await world.wait_converged(3)
        await test(world)

    run_in_cluster(start, nodes=0)


@pytest.mark.slow
def test_cancelled_drain_restores_normal_operation() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "small", SIZE)
        await world.import_content("n0", "long", LONG)

        async def drain_for_a_while(node: SimNode) -> None:
            with trio.move_on_after(4):
                await node.drain()

        await world.run_on_node("n0", drain_for_a_while)
        await trio.sleep(1)
        assert "n0" in await list_reported_holders(world, "small")
        assert await list_reported_holders(world, "long") == ["n0"]
        result = await world.import_content("n1", "new", SIZE, copies=3)
        assert result.copies == 3, "it takes copies again"
        assert (await world.run_on_node("n0", drain)).entries == 3

    run_in_cluster(test, transfer=SLOW)


@pytest.mark.slow
def test_drain_picks_another_target_when_first_one_dies() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", LONG)

        async def kill_the_target() -> None:
            await trio.sleep(4)
            (target,) = [
                name
                for name in ("n1", "n2", "n3")
                if world.node(name).services.store_lister.list_tasks()
            ]
            await world.kill(target)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(kill_the_target)
            await world.run_on_node("n0", drain)
        assert len(list_holders(world, "report")) == 2

    run_in_cluster(test, nodes=4, transfer=SLOW)


@pytest.mark.slow
def test_drain_is_refused_until_offline_scheduler_is_forgotten() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.kill("n2")
        await trio.sleep(30)
        with pytest.raises(QuorumLost):
            await world.run_on_node("n0", drain)
        await world.run_on_node("n0", lambda node: node.services.forgetter.forget(["n2"]))
        await world.run_on_node("n0", drain)
        await world.kill("n0")
        await trio.sleep(30)
        await world.delete("n1", "report")

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("after_s", [0.0, 0.5, 1.0, 2.0, 3.0, 4.0, 6.0, 10.0])
def test_drain_ignores_copy_on_recently_crashed_node(after_s: float) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE, copies=2)
        (holder,) = [name for name in list_holders(world, "report") if name != "n0"]
        await world.kill("n0", power_loss=True)
        await trio.sleep(after_s)
        await world.run_on_node(holder, drain)
        await world.kill(holder)
        assert len(list_holders(world, "report")) == 2

    run_in_cluster(test, nodes=4)


@pytest.mark.slow
def test_concurrently_draining_nodes_do_not_rely_on_each_other() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.export("n1", "report", sync=True)
        await world.import_content("n0", "one", SIZE)
        await world.import_content("n1", "two", SIZE)
        async with trio.open_nursery() as nursery:
            for name in ("n0", "n1"):
                nursery.start_soon(world.run_on_node, name, drain)
        for cid in ("report", "one", "two"):
            assert "n2" in list_holders(world, cid)

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("copies", [1, 2, 3])
def test_concurrent_drains_succeed_when_one_machine_stays(copies: int) -> None:
    async def test(world: SimCluster) -> None:
        *leaving, staying = world.running_names()
        for name in leaving:
            await world.import_content(name, f"from {name}", SIZE, copies=copies)
        async with trio.open_nursery() as nursery:
            for name in leaving:
                nursery.start_soon(world.run_on_node, name, drain)
        for name in leaving:
            assert staying in list_holders(world, f"from {name}")

    run_in_cluster(test, nodes=4)


@pytest.mark.slow
def test_drain_copies_tasks_imported_while_draining() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", LONG)

        async def import_more() -> None:
            await trio.sleep(4)
            await world.import_content("n0", "more", SIZE)
            with pytest.raises(Busy):
                await world.run_on_node("n0", drain)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(import_more)
            result = await world.run_on_node("n0", drain)
        assert result == DrainResult(2, 2, LONG + SIZE)

    run_in_cluster(test, transfer=SLOW)


@pytest.mark.slow
@pytest.mark.parametrize("size", [SIZE, LONG])
def test_drain_copies_content_replaced_while_draining(size: int) -> None:
    """At the time of replacement, the old copy is complete (`SIZE`) or in progress (`LONG`)."""

    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "name", size)
        await world.import_content("n0", "long", LONG)

        async def replace() -> None:
            await trio.sleep(6)
            await world.import_content("n0", "name", 9, content=b"new bytes", replace=True)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(replace)
            await world.run_on_node("n0", drain)
        await world.kill("n0")
        assert (await world.export("n1", "name")).size == 9

    run_in_cluster(test, transfer=SLOW)


@pytest.mark.slow
def test_drain_skips_task_deleted_while_draining() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "long", LONG)
        await world.import_content("n0", "other", SIZE)

        async def delete() -> None:
            await trio.sleep(4)
            await world.delete("n1", "long")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(delete)
            await world.run_on_node("n0", drain)
        assert len(list_holders(world, "other")) == 2

    run_in_cluster(test, transfer=SLOW)


@pytest.mark.slow
def test_drain_progress_is_monotonic_and_reaches_total() -> None:
    async def test(world: SimCluster) -> None:
        seen = list[Progress]()
        for cid in ("one", "two"):
            await world.import_content("n0", cid, LONG)
        await world.export("n1", "one", sync=True)
        await world.run_on_node("n0", lambda node: node.drain(seen.append))
        done = [one.done_bytes for one in seen]
        assert done == sorted(done)
        assert len(set(done)) > 8
        assert seen[-1].done_bytes == seen[-1].total_bytes == 2 * LONG

    run_in_cluster(test, transfer=SLOW)


@pytest.mark.slow
def test_find_unreplicated_lists_tasks_without_other_copies() -> None:
    async def test(world: SimCluster) -> None:
        for cid in ("b", "a", "shared"):
            await world.import_content("n0", cid, SIZE)
        await world.import_content("n0", "mirrored", SIZE, retention="cache")
        await world.export("n1", "shared", sync=True)
        found = await world.run_on_node(
            "n0", lambda node: node.services.drainer.find_unreplicated()
        )
        assert ([task.name for task in found.entries], found.unchecked) == (["a", "b"], 0)
        for name in ("n1", "n2"):
            await world.kill(name)
        await world.wait_converged(1)
        found = await world.run_on_node(
            "n0", lambda node: node.services.drainer.find_unreplicated()
        )
        assert found.entries == (), "nobody is left who could want them"

    run_in_cluster(test)


def test_drain_succeeds_when_only_mirrored_files_have_no_destination() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "mirrored", SIZE, retention="cache")
        result = await world.run_on_node("n0", lambda node: node.drain())
        assert result.copied == 0

    run_in_cluster(test, 1)


async def add_peer(world: SimCluster) -> str:
    peer = world.add_machine(roles=frozenset(("peer",)))
    await world.start(peer.name)
    await world.wait_converged(len(world.machines))
    return peer.name


@pytest.mark.parametrize("is_peer_offline", [False, True])
def test_drain_refuses_on_last_scheduler_until_another_joins(is_peer_offline: bool) -> None:
    async def test(world: SimCluster) -> None:
        peer = await add_peer(world)
        if is_peer_offline:
            await world.kill(peer)
            await world.wait_converged(1)
        with pytest.raises(NotPermitted):
            await world.run_on_node("n0", drain)
        await world.start(world.add_machine().name)
        await world.wait_converged(2 if is_peer_offline else 3)
        await world.run_on_node("n0", drain)

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_drain_leaves_one_scheduler_when_last_two_drain_concurrently() -> None:
    async def test(world: SimCluster) -> None:
        await add_peer(world)
        refused = []

        async def try_drain(name: str) -> None:
            try:
                await world.run_on_node(name, drain)
            except NotPermitted:
                refused.append(name)

        async with trio.open_nursery() as nursery:
            for name in ("n0", "n1"):
                nursery.start_soon(try_drain, name)
        assert refused
        if len(refused) == 2:
            await world.run_on_node("n0", drain)

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_drain_refuses_when_other_scheduler_dies_meanwhile() -> None:
    async def test(world: SimCluster) -> None:
        peer = await add_peer(world)
        await world.import_content("n0", "long", LONG)

        async def kill_successor() -> None:
            await trio.sleep(2)
            await world.kill("n1")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(kill_successor)
            with pytest.raises(NotPermitted):
                await world.run_on_node("n0", drain)
        await world.import_content(peer, "new", SIZE)

    run_in_cluster(test, nodes=2, transfer=SLOW)


@pytest.mark.slow
def test_drain_returns_after_every_replica_forgot_its_copy() -> None:
    async def send_late(_target: str, _request: AnnounceRequest, send: SendRequest) -> Any:
        await trio.sleep(0.1)
        return await send()

    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        request = CopiesRequest(task_ids=(derive_task_id("report", ""),))

        async def is_listed_by(name: str) -> bool:
            # A node answers itself without delay, so no late announcement can overtake this.
            node = world.node(name)
            response = await node.services.transport.request(
                node.node_id, request, CopiesResponse, 5.0
            )
            return world.node("n0").node_id in (response.copies[0] or ())

        await trio.sleep(1)
        assert [await is_listed_by(name) for name in world.running_names()] == [True] * 3
        with intercept_requests(world, "n0", AnnounceRequest, send_late):
            await world.run_on_node("n0", drain)
        assert [await is_listed_by(name) for name in world.running_names()] == [False] * 3

    run_in_cluster(test)
