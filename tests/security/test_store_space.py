"""Tests that an untrusted member can neither displace content nor hold it forever."""

import pytest
import trio

from gossipcache.model.config import StoreConfig
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.replication import ReplicationMode
from gossipcache.protocol.messages.transfer import OpenBlobRequest
from gossipcache.transfer.upload.server import UPLOAD_PROTECTION_S
from sim.cluster.client import SimNode
from tests.node.harness import PIECE_BYTES, query
from tests.node.helpers import (
    get_current,
    list_complete,
)
from tests.security.scenario import AttackScenario, run_scenario

SIZE = 2 * PIECE_BYTES
CAPACITY = 4
"""How many tasks of `SIZE` bytes fill the small store."""
QUOTA = StoreConfig(quota_bytes=CAPACITY * SIZE)


async def start_with_peers(cluster: AttackScenario, count: int) -> tuple[str, list[str]]:
    """Start a scheduler with a small store, and `count` peers with a few prefixes."""
    await cluster.start(3)
    small = cluster.world.add_machine(store=QUOTA).name
    peers = [cluster.add_member(("peer",), ["alias", "team/"]).name for _ in range(count)]
    await cluster.world.start_all([small, *peers])
    await cluster.world.wait_converged(4 + count)
    return small, peers


async def fill_with_spare_copies(cluster: AttackScenario, machine: str, count: int) -> list[str]:
    cids = [f"spare {number:02}" for number in range(count)]
    for cid in cids:
        await cluster.world.import_content("n0", cid, SIZE)
        await cluster.world.export(machine, cid, sync=True)
    return cids


async def request_copy(
    cluster: AttackScenario,
    requester: str,
    target: str,
    signed: SignedManifest,
    mode: ReplicationMode = "copy",
) -> str:
    """Ask `target` for a copy, and return the error code, or an empty string."""
    failures = await cluster.world.run_on_node(
        requester,
        lambda node: node.services.replicator.request_copies(
            cluster.node_id(target), [signed], mode
        ),
    )
    return failures[0].code if failures else ""


@pytest.mark.slow
def test_copy_for_untrusted_member_uses_free_space() -> None:
    async def test(cluster: AttackScenario) -> None:
        small, (peer,) = await start_with_peers(cluster, 1)
        await cluster.world.import_content(peer, "team/model", CAPACITY * SIZE)
        signed = get_current(cluster.world, peer, "team/model").signed
        assert await request_copy(cluster, peer, small, signed) == ""
        assert list_complete(cluster.world, small) == ["team/model"]

    run_scenario(test)


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, 2 * SIZE])
@pytest.mark.parametrize(
    ("publisher_is_trusted", "requester_is_trusted", "mode", "code"),
    [
        (False, False, "copy", "no_space"),
        (False, True, "copy", "no_space"),
        (True, False, "copy", "no_space"),
        (True, False, "push", "no_space"),
        (False, True, "push", ""),
        (True, True, "copy", ""),
    ],
)
def test_copy_evicts_only_when_trusted_member_wants_it(
    publisher_is_trusted: bool,
    requester_is_trusted: bool,
    mode: ReplicationMode,
    code: str,
    size: int,
) -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        small, (peer,) = await start_with_peers(cluster, 1)
        spare = await fill_with_spare_copies(cluster, small, CAPACITY)
        publisher = "n1" if publisher_is_trusted else peer
        requester = "n1" if requester_is_trusted else peer
        await world.import_content(publisher, "team/model", size)
        await world.export(requester, "team/model", sync=True)
        signed = get_current(world, publisher, "team/model").signed
        assert await request_copy(cluster, requester, small, signed, mode) == code
        is_untouched = list_complete(world, small) == spare
        assert is_untouched == bool(code)

    run_scenario(test)


async def outlasts_eviction(cluster: AttackScenario, name: str, blob_id: bytes) -> bool:
    await cluster.world.run_on_node(
        name, lambda node: node.services.evictor.collect_garbage(evict_all=True)
    )
    return cluster.world.node(name).services.catalog.has_complete_blob(blob_id)


@pytest.mark.slow
def test_upload_protects_blob_from_eviction_for_limited_time() -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        small, (peer,) = await start_with_peers(cluster, 1)
        await world.import_content("n0", "model", CAPACITY * SIZE)
        await world.export(small, "model", sync=True)
        blob_id = get_current(world, small, "model").blob_id

        async def hold_channel(node: SimNode) -> None:
            channel = await node.services.transport.open_channel(cluster.node_id(small))
            await channel.send(OpenBlobRequest(blob_id=blob_id, follow=False))
            await channel.receive()
            with trio.fail_after(UPLOAD_PROTECTION_S + 30.0), pytest.raises(trio.EndOfChannel):
                await channel.receive()
            await channel.aclose()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.run_on_node, peer, hold_channel)
            await trio.sleep(5.0)
            assert await outlasts_eviction(cluster, small, blob_id)
            await trio.sleep(UPLOAD_PROTECTION_S)
            assert not await outlasts_eviction(cluster, small, blob_id)

    run_scenario(test)


@pytest.mark.slow
def test_local_reader_keeps_its_copy_until_an_import_needs_the_space() -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        small, _ = await start_with_peers(cluster, 0)
        await world.import_content("n0", "model", CAPACITY * SIZE)
        await world.export(small, "model", sync=True)

        async def read_slowly(node: SimNode) -> None:
            async with node.open_reader(query("model")) as reader:
                await trio.sleep(2 * UPLOAD_PROTECTION_S)
                assert len(await reader.read(0, reader.size)) == CAPACITY * SIZE

        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.run_on_node, small, read_slowly)
            await trio.sleep(UPLOAD_PROTECTION_S + 5.0)
            blob_id = get_current(world, small, "model").blob_id
            assert await outlasts_eviction(cluster, small, blob_id)
            await world.import_content(small, "mine", SIZE)  # The read goes on from n0.

    run_scenario(test)
