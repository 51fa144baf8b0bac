"""Tests that a renewal never shortens a TTL or reduces the number of copies."""

import pytest
import trio

from gossipcache.errors import Conflict
from gossipcache.model.ids import derive_task_id
from gossipcache.protocol.codec import encode
from gossipcache.protocol.manifest import RENEWAL_DOMAIN, Manifest, Renewal
from gossipcache.protocol.messages.records import (
    RecordChange,
    WriteRecordsRequest,
    WriteRecordsResponse,
)
from tests.node.harness import SimCluster, run_in_cluster
from tests.node.helpers import (
    get_current,
)
from tests.security.scenario import CID, SIZE, AttackScenario, run_scenario

TASK_ID = derive_task_id(CID, "")


async def read_manifest(world: SimCluster) -> Manifest:
    records = world.node("n0").services.records
    signed = await world.run_on_node(
        "n0", lambda _node: records.read_manifest(TASK_ID, timeout_s=5.0)
    )
    assert signed is not None
    return signed.manifest


@pytest.mark.slow
@pytest.mark.parametrize(("expires_at", "copies"), [(0, 2), (None, 1)])
def test_scheduler_refuses_renewal_when_it_reduces_ttl_or_copies(
    expires_at: int | None, copies: int
) -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        await cluster.start(3)
        peer = cluster.add_member(("peer",), [CID])
        await world.start(peer.name)
        await world.wait_converged(4)
        await world.import_content("n0", CID, SIZE, ttl_s=5.0)
        await world.import_content("n0", CID, SIZE, copies=2)
        await trio.sleep(6.0)

        name = get_current(world, "n0", CID).manifest_hash
        renewal = Renewal(manifest_hash=name, expires_at=expires_at, copies=copies)
        signed = peer.identity.sign(RENEWAL_DOMAIN, encode(renewal))
        change = RecordChange(task_id=TASK_ID, write_id=bytes(8), renewal=signed)
        request = WriteRecordsRequest(changes=(change,))
        response = await cluster.request(peer.name, "n0", request, WriteRecordsResponse)

        assert isinstance(response, WriteRecordsResponse)
        assert response.results[0].code == Conflict.code
        manifest = await read_manifest(world)
        assert (manifest.expires_at, manifest.copies) == (None, 2)

    run_scenario(test)


@pytest.mark.slow
def test_concurrent_imports_keep_longest_ttl_and_most_copies() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", CID, SIZE, ttl_s=60.0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: world.import_content("n1", CID, SIZE))
            nursery.start_soon(lambda: world.import_content("n2", CID, SIZE, ttl_s=60.0, copies=2))
        manifest = await read_manifest(world)
        assert (manifest.expires_at, manifest.copies) == (None, 2)

    run_in_cluster(test)


@pytest.mark.slow
def test_renewal_survives_when_holder_restores_lost_record() -> None:
    async def test(world: SimCluster) -> None:
        owner, replicas, (holder, *_) = await world.find_record_replicas("n0", CID)
        await world.import_content(holder, CID, SIZE, ttl_s=60.0)
        await world.import_content(holder, CID, SIZE)
        for name in (owner, *replicas):
            await world.kill(name)
        for name in (owner, *replicas):
            world.wipe_disk(name)
            await world.start(name)
        await trio.sleep(90.0)
        await world.export(owner, CID)

    run_in_cluster(test, nodes=5)
