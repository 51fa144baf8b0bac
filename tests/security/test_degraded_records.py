"""A peer gains no permission from a degraded record, or from a conflict copy."""

from typing import Any

import pytest
import trio
from msgspec.structs import replace

from gossipcache.model.ids import derive_task_id
from gossipcache.protocol.manifest import SignedManifest, renew_manifest, sign_manifest
from gossipcache.protocol.messages.records import (
    MAX_HISTORY_ENTRIES,
    OfferRecordsRequest,
    OfferRecordsResponse,
    RecordOffer,
)
from gossipcache.protocol.messages.replication import ConflictCopyRequest, ConflictCopyResponse
from gossipcache.protocol.policy import WriteGrant
from tests.node.harness import SimCluster, list_references, read_content
from tests.security.scenario import SIZE, AttackScenario, run_scenario
from tests.security.test_write_permissions import (
    READER,
    WRITER,
    start_cluster,
    start_peer,
)


def get_manifest(world: SimCluster, name: str, cid: str) -> SignedManifest:
    return world.node(name).services.store.catalog.get_references(derive_task_id(cid, ""))[0].signed


def list_conflict_copies(world: SimCluster) -> list[SignedManifest]:
    references = [item for name in world.running_names() for item in list_references(world, name)]
    return [item.signed for item in references if item.signed.manifest.tag.startswith("conflict-")]


async def degrade_record(cluster: AttackScenario) -> tuple[str, str, list[str]]:
    """Publish `release` on a trusted node, and kill two of its three record replicas.

    Returns the publisher, a peer that may write `bait`, and the killed schedulers.
    """
    world = cluster.world
    await cluster.start(5)
    await cluster.amend_policy("n0", grants=[WriteGrant(WRITER, "bait")])
    peer = await start_peer(cluster, WRITER)
    owner, replicas, _ = await world.find_record_replicas("n0", "release")
    await world.import_content(owner, "release", SIZE, content=b"g" * SIZE, pin=True)
    await world.import_content(peer.name, "bait", SIZE, content=b"e" * SIZE)
    await trio.sleep(5.0)
    for name in replicas:
        await world.kill(name)
        cluster.honest.remove(name)
    await trio.sleep(30.0)
    return owner, peer.name, replicas


async def offer(cluster: AttackScenario, peer: str, content: SignedManifest, **fields: Any) -> None:
    manifest = replace(
        content.manifest,
        cid="release",
        task_id=derive_task_id("release", ""),
        generation=cluster.world.node(peer).services.records.next_version(),
        **fields,
    )
    signed = sign_manifest(manifest, cluster.world.machines[peer].identity)
    request = OfferRecordsRequest(offers=(RecordOffer(signed.signed, None, 0),))
    for name in cluster.honest:
        await cluster.request(peer, name, request, OfferRecordsResponse)


@pytest.mark.slow
def test_offer_of_peer_does_not_replace_trusted_entry_when_record_is_degraded() -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        owner, peer, _ = await degrade_record(cluster)
        await offer(cluster, peer, get_manifest(world, peer, "bait"))
        await trio.sleep(5.0)
        reader = next(name for name in cluster.honest if name != owner)
        assert (await read_content(world, reader, "release"))[:1] == b"g"

    run_scenario(test)


@pytest.mark.slow
def test_offer_of_peer_does_not_expire_pinned_copy_when_record_is_degraded() -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        owner, peer, killed = await degrade_record(cluster)
        expires_at = int(world.node(peer).services.records.clock.now()) + 20
        await offer(cluster, peer, get_manifest(world, owner, "release"), expires_at=expires_at)
        await world.stat(owner, "release")
        await trio.sleep(25.0)
        await world.start_all(killed)
        await trio.sleep(60.0)
        assert world.find_blob(owner, "release") is not None

    run_scenario(test)


@pytest.mark.slow
def test_conflict_copy_is_not_signed_by_scheduler_when_peer_has_no_conflict() -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        await cluster.start(3)
        await cluster.amend_policy("n0", grants=[WriteGrant(WRITER, "bait")])
        peer = await start_peer(cluster, WRITER)
        await world.import_content(peer.name, "bait", SIZE)
        own = get_manifest(world, peer.name, "bait").manifest
        manifest = replace(own, generation=own.generation + 1)
        signed = sign_manifest(manifest, peer.identity).signed
        request = ConflictCopyRequest(manifest=signed, renewal=None)
        await cluster.request(peer.name, "n0", request, ConflictCopyResponse)
        await trio.sleep(60.0)
        copies = list_conflict_copies(world)
        assert not [world.name_of(item.publisher.hex()) for item in copies]

    run_scenario(test)


@pytest.mark.slow
def test_read_only_peer_cannot_restore_old_version_when_history_has_rolled_over() -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        genuine, peer = await start_cluster(cluster), await start_peer(cluster, READER)
        await world.export(peer.name, "models/a")
        for number in range(MAX_HISTORY_ENTRIES):
            await world.import_content("n0", "models/a", SIZE + 1 + number, replace=True)
        renewal = renew_manifest(genuine, None, 1000, peer.identity).renewal
        request = ConflictCopyRequest(manifest=genuine.signed, renewal=renewal)
        await cluster.request(peer.name, "n0", request, ConflictCopyResponse)
        await trio.sleep(30.0)
        assert not [item.manifest.copies for item in list_conflict_copies(world)]

    run_scenario(test)


@pytest.mark.slow
def test_read_only_peer_cannot_restore_file_when_its_deletion_was_purged() -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        genuine, peer = await start_cluster(cluster), await start_peer(cluster, READER)
        manifest = replace(genuine.manifest, cid="purged", task_id=derive_task_id("purged", ""))
        signed = sign_manifest(manifest, world.machines["n0"].identity)
        request = ConflictCopyRequest(manifest=signed.signed, renewal=None)
        await cluster.request(peer.name, "n0", request, ConflictCopyResponse)
        assert not list_conflict_copies(world)

    run_scenario(test)
