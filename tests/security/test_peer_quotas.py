"""Tests that quotas stop a peer from filling other nodes with replication requests."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
import trio

from gossipcache.errors import NoSpace
from gossipcache.model.config import StoreConfig, TransferConfig
from gossipcache.node.content.replication import request_copies
from gossipcache.protocol.messages.transfer import OpenBlobRequest
from gossipcache.requests import PushRequest
from sim.cluster.client import SimNode
from tests.node.content.helpers import (
    get_current,
    list_complete,
)
from tests.node.harness import PIECE_BYTES, query
from tests.security.scenario import AttackScenario, run_scenario

SIZE = 2 * PIECE_BYTES
QUOTA = StoreConfig(quota_bytes=16 * SIZE)


async def start_with_peers(cluster: AttackScenario, count: int) -> tuple[str, list[str]]:
    """Start a scheduler with capacity for 16 tasks, and `count` peers from one invite."""
    await cluster.start(3)
    small = cluster.world.add_machine(store=QUOTA).name
    peers = [cluster.add_member(("peer",)).name for _ in range(count)]
    await cluster.world.start_all([small, *peers])
    await cluster.world.wait_converged(4 + count)
    return small, peers


async def replicate_tasks(
    cluster: AttackScenario, peer: str, target: str, count: int, size: int = SIZE
) -> int:
    """Replicate `count` new tasks from `peer` to `target` and delete the peer's copies.

    Returns the number of the peer's tasks that `target` then stores.
    """

    async def push(cid: str, node: SimNode) -> None:
        services = node.services
        stored = get_current(cluster.world, peer, cid)
        await request_copies(services, cluster.node_id(target), [stored.signed], "copy")
        await services.reconciler.update([stored.task_id], lambda _reference: "deleted")

    for number in range(count):
        cid = f"{number} of {peer}"
        await cluster.world.import_content(peer, cid, size, replace=True)
        await cluster.world.run_on_node(peer, partial(push, cid))
    return count_tasks_from(cluster, target, peer)


def count_tasks_from(cluster: AttackScenario, node: str, publisher: str) -> int:
    tasks = list(cluster.world.node(node).services.store.index.iter_current())
    return sum(one.signed.publisher == cluster.node_id(publisher) for one in tasks)


def test_local_imports_evict_peer_copies_over_quota() -> None:
    async def test(cluster: AttackScenario) -> None:
        small, (peer,) = await start_with_peers(cluster, 1)
        assert await replicate_tasks(cluster, peer, small, 20) == 16
        for number in range(12):
            await cluster.world.import_content(small, f"mine {number}", SIZE)
        assert count_tasks_from(cluster, small, peer) == 4

    run_scenario(test)


def test_last_copies_within_peer_quota_are_not_evicted() -> None:
    async def test(cluster: AttackScenario) -> None:
        small, (peer,) = await start_with_peers(cluster, 1)
        assert await replicate_tasks(cluster, peer, small, 5) == 5
        for number in range(11):
            await cluster.world.import_content(small, f"mine {number}", SIZE)
        with pytest.raises(NoSpace):
            await cluster.world.import_content(small, "twice as large", 2 * SIZE)
        assert count_tasks_from(cluster, small, peer) == 4

    run_scenario(test)


def test_replaced_content_counts_toward_peer_quota() -> None:
    async def test(cluster: AttackScenario) -> None:
        small, (peer,) = await start_with_peers(cluster, 1)
        await replicate_tasks(cluster, peer, small, 14, size=10)
        assert await replicate_tasks(cluster, peer, small, 14) == 14
        for number in range(12):
            await cluster.world.import_content(small, f"mine {number}", SIZE)
        assert count_tasks_from(cluster, small, peer) == 4

    run_scenario(test)


def test_resumed_copy_counts_toward_peer_quota() -> None:
    async def test(cluster: AttackScenario) -> None:
        small, (peer,) = await start_with_peers(cluster, 1)
        cid, world = f"0 of {peer}", cluster.world
        await world.import_content(peer, cid, SIZE)
        source, target = (world.node(name).services.store for name in (peer, small))
        reference = get_current(world, peer, cid)
        target.begin_download(reference, source.load_tree(reference.blob_id))
        await replicate_tasks(cluster, peer, small, 1)
        assert list_complete(world, small) == [cid]
        assert get_current(world, small, cid).invite is not None

    run_scenario(test)


def test_local_import_removes_copy_from_peer_quota() -> None:
    async def test(cluster: AttackScenario) -> None:
        small, (peer,) = await start_with_peers(cluster, 1)
        await replicate_tasks(cluster, peer, small, 1)
        cid = f"0 of {peer}"
        assert get_current(cluster.world, small, cid).invite is not None
        await cluster.world.import_content(small, cid, SIZE)
        assert get_current(cluster.world, small, cid).invite is None

    run_scenario(test)


def test_each_peer_has_its_own_quota() -> None:
    async def test(cluster: AttackScenario) -> None:
        small, (greedy, other) = await start_with_peers(cluster, 2)
        await replicate_tasks(cluster, greedy, small, 16)
        assert await replicate_tasks(cluster, other, small, 6) == 4
        assert count_tasks_from(cluster, small, greedy) == 12

    run_scenario(test)


def test_peers_of_one_invite_are_limited_to_half_of_store() -> None:
    async def test(cluster: AttackScenario) -> None:
        small, peers = await start_with_peers(cluster, 4)
        for peer in peers:
            await replicate_tasks(cluster, peer, small, 4)
        for number in range(8):
            await cluster.world.import_content(small, f"mine {number}", SIZE)
        assert sum(count_tasks_from(cluster, small, peer) for peer in peers) == 8

    run_scenario(test)


@pytest.mark.parametrize("way", ["export", "read", "follow", "push"])
def test_last_copy_over_quota_is_not_evicted_for_cached_content(way: str) -> None:
    async def read(node: SimNode) -> None:
        with suppress(NoSpace):
            async with node.open_reader(query("other")) as reader:
                await reader.read(0, SIZE)

    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        small, (peer,) = await start_with_peers(cluster, 1)
        await replicate_tasks(cluster, peer, small, 16)
        await world.import_content("n0", "other", SIZE)
        if way == "export":
            await world.export(small, "other")
        elif way == "read":
            await world.run_on_node(small, read)
        elif way == "follow":
            await world.run_on_node(
                small, lambda node: node.subscriptions.subscribe(query("other"))
            )
        else:
            await world.run_on_node(
                "n0", lambda node: node.push(PushRequest(query("other"), (small,)))
            )
        await trio.sleep(2.0)
        assert count_tasks_from(cluster, small, peer) == 16

    run_scenario(test)


def test_import_evicts_copy_over_quota_when_peer_sends_it_slowly() -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        small, _ = await start_with_peers(cluster, 0)
        slow = TransferConfig(leaf_size_bytes=PIECE_BYTES, upload_rate=PIECE_BYTES // 8)
        peer = world.add_machine(admitted=("peer",), transfer=slow).name
        await world.start(peer)
        await world.wait_converged(5)
        await world.import_content(peer, "ballast", 16 * SIZE)
        manifests, target = [get_current(world, peer, "ballast").signed], cluster.node_id(small)
        await world.run_on_node(
            peer, lambda node: request_copies(node.services, target, manifests, "copy", wait=False)
        )
        await trio.sleep(10.0)
        assert count_tasks_from(cluster, small, peer) == 1
        await world.import_content(small, "mine", SIZE)

    run_scenario(test)


@pytest.mark.parametrize("copy", ["spare", "over quota"])
def test_import_evicts_copy_when_peer_keeps_upload_open(copy: str) -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        small, (peer,) = await start_with_peers(cluster, 1)
        if copy == "spare":
            await world.import_content("n0", f"0 of {peer}", 16 * SIZE)
            await world.export(small, f"0 of {peer}", sync=True)
        else:
            await replicate_tasks(cluster, peer, small, 1, 16 * SIZE)
        blob_id = get_current(world, small, f"0 of {peer}").blob_id

        async def hold_channel(node: SimNode) -> None:
            channel = await node.services.transport.open_channel(cluster.node_id(small))
            await channel.send(OpenBlobRequest(blob_id=blob_id, follow=False))
            await trio.sleep(10.0)
            await channel.aclose()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.run_on_node, peer, hold_channel)
            await trio.sleep(5.0)
            assert world.node(small).services.store.index.is_leased(blob_id)
            await world.import_content(small, "mine", SIZE)

    run_scenario(test)


@pytest.mark.parametrize("copy", ["spare", "over quota"])
def test_import_keeps_copy_when_local_reader_has_it_open(copy: str) -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        small, (peer,) = await start_with_peers(cluster, 1)
        cid = f"0 of {peer}"
        if copy == "spare":
            await world.import_content("n0", cid, 16 * SIZE)
            await world.export(small, cid, sync=True)
        else:
            await replicate_tasks(cluster, peer, small, 1, 16 * SIZE)

        async def read_slowly(node: SimNode) -> None:
            async with node.open_reader(query(cid)) as reader:
                await trio.sleep(30.0)
                assert len(await reader.read(0, reader.size)) == 16 * SIZE

        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.run_on_node, small, read_slowly)
            await trio.sleep(5.0)
            with pytest.raises(NoSpace):
                await world.import_content(small, "mine", SIZE)
        await world.import_content(small, "mine", SIZE)

    run_scenario(test)
