"""A peer cannot capture a digest name by publishing the same content in another form."""

from contextlib import closing

import pytest
import trio
from msgspec.structs import replace

from gossipcache.errors import NotPermitted
from gossipcache.model.ids import derive_task_id
from gossipcache.protocol.blob import MIN_SEGMENT_LEAVES
from gossipcache.protocol.manifest import Manifest, SignedManifest, sign_manifest
from gossipcache.protocol.messages.replication import ReplicateRequest, ReplicateResponse
from gossipcache.requests import ImportRequest
from gossipcache.transfer.merkle import hash_leaves
from gossipcache.transfer.store.committer import NewBlob
from sim.cluster.client import SimNode
from sim.cluster.machine import SimMachine
from tests.fakes.manifests import make_reference
from tests.node.harness import PIECE_BYTES, SimCluster
from tests.node.helpers import get_current
from tests.security.scenario import SIZE, AttackScenario, run_scenario
from tests.security.test_write_permissions import (
    LAYER,
    LAYER_CID,
    WRITER,
    forge,
    start_cluster,
    start_peer,
    write,
)


async def stage(
    world: SimCluster, peer: SimMachine, template: Manifest, content: bytes
) -> SignedManifest:
    """Store `content` on a malicious peer, under an unpublished manifest."""
    tree = hash_leaves(content, template.leaf_size)
    generation = world.node(peer.name).services.records.next_version(template.generation)
    manifest = replace(template, root=tree.root, size=len(content), generation=generation)
    signed = sign_manifest(manifest, peer.identity)
    reference = replace(make_reference(signed), state="unpublished", is_pending=True)

    async def store(node: SimNode) -> None:
        node.services.reconciler.hold(signed, node.node_id)
        await node.services.fetcher.store_references(
            [reference], [NewBlob(manifest.blob, tree, content)]
        )

    await world.run_on_node(peer.name, store)
    return signed


async def find_publisher(world: SimCluster, cid: str) -> str:
    return world.name_of((await world.stat("n0", cid)).publisher)


@pytest.mark.slow
@pytest.mark.parametrize("is_trusted", [True, False])
def test_publisher_keeps_directory_when_peer_disputes_it_with_other_padding(
    is_trusted: bool,
) -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        await start_cluster(cluster)
        attacker = await start_peer(cluster, WRITER)
        owner = "n0" if is_trusted else (await start_peer(cluster, WRITER)).name
        path = world.machines[owner].write_user_file(
            "d/file", b"x" * (MIN_SEGMENT_LEAVES * PIECE_BYTES + 5)
        )
        request = ImportRequest(path.parent, None)
        cid = (await world.run_on_node(owner, lambda node: node.import_file(request))).name
        genuine = get_current(world, owner, cid).signed
        file = world.node(owner).services.store.reader.open_complete(genuine.blob_id)
        with closing(file):
            content = bytearray(file.read_at(0, genuine.manifest.size))
        content[genuine.manifest.listing_size + 1] = 1
        signed = await stage(
            world, attacker, replace(genuine.manifest, segments=()), bytes(content)
        )
        dispute = ReplicateRequest(manifests=(signed.signed,), mode="pending", wait=True)
        await cluster.request(attacker.name, "n1", dispute, ReplicateResponse)
        await trio.sleep(5.0)
        assert await find_publisher(world, cid) == owner

    run_scenario(test)


@pytest.mark.slow
def test_trusted_import_succeeds_when_peer_has_published_digest_with_other_leaf_size() -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        genuine, peer = await start_cluster(cluster), await start_peer(cluster, WRITER)
        template = replace(
            genuine.manifest,
            cid=LAYER_CID,
            digest=LAYER_CID,
            task_id=derive_task_id(LAYER_CID, ""),
            leaf_size=2 * PIECE_BYTES,
        )
        signed = await stage(world, peer, template, LAYER)
        assert await write(cluster, peer, signed, is_replay=False) == ""
        push = ReplicateRequest(manifests=(signed.signed,), mode="push", wait=True)
        await world.stat(peer.name, LAYER_CID)
        for name in cluster.honest:
            await cluster.request(peer.name, name, push, ReplicateResponse)
        await trio.sleep(5.0)
        await world.import_content("n0", LAYER_CID, SIZE, content=LAYER)
        assert await find_publisher(world, LAYER_CID) == "n0"

    run_scenario(test)


@pytest.mark.slow
def test_confined_peer_cannot_write_other_content_under_name_that_resembles_digest() -> None:
    async def test(cluster: AttackScenario) -> None:
        genuine, peer = await start_cluster(cluster), await start_peer(cluster, WRITER)
        truncated, upper_case = LAYER_CID[:-1], f"sha256:{'A' * 64}"
        with pytest.raises(NotPermitted):
            await cluster.world.import_content(peer.name, truncated, SIZE, content=LAYER)
        for cid, code in ((truncated, "not_permitted"), (upper_case, "integrity")):
            forged = forge(genuine, cid, peer.identity)
            assert await write(cluster, peer, forged, is_replay=False) == code

    run_scenario(test)
