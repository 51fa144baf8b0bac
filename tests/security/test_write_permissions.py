"""No write exceeds its author's permissions, whether it is published, replayed or offered."""

import pytest
import trio
from msgspec.structs import replace

from gossipcache.errors import Conflict, EntryNotFound, NotPermitted
from gossipcache.model.ids import MIRROR_PREFIX, derive_task_id
from gossipcache.protocol.index import compute_sha256_cid
from gossipcache.protocol.manifest import SignedManifest, renew_manifest, sign_manifest
from gossipcache.protocol.messages.membership import SyncPush
from gossipcache.protocol.messages.records import (
    OfferRecordsRequest,
    OfferRecordsResponse,
    RecordChange,
    RecordOffer,
    Unconditional,
    WriteRecordsRequest,
    WriteRecordsResponse,
)
from gossipcache.protocol.messages.replication import ConflictCopyRequest, ConflictCopyResponse
from gossipcache.protocol.policy import WriteGrant
from gossipcache.protocol.signing import Identity
from sim.cluster.machine import SimMachine
from tests.security.scenario import SIZE, AttackScenario, run_scenario

WRITER, READER = b"write", b"read-"
THROWAWAY_KEY = Identity(b"t" * 32)
LAYER = b"l" * SIZE
LAYER_CID = compute_sha256_cid(LAYER)


async def start_peer(cluster: AttackScenario, invite: bytes) -> SimMachine:
    world = cluster.world
    machine = world.add_machine(admitted=("peer",))
    machine.credentials = world.authority.issue_credentials(machine.identity, ("peer",), invite)
    await world.start(machine.name)
    await world.wait_converged(len(world.running_names()))
    return machine


async def start_cluster(cluster: AttackScenario) -> SignedManifest:
    """Start a cluster in which `WRITER` may write `models/`, and publish `models/a`."""
    await cluster.start(3)
    await cluster.amend_policy("n0", grants=[WriteGrant(WRITER, "models/")])
    await cluster.world.import_content("n0", "models/a", SIZE)
    catalog = cluster.world.node("n0").services.store.catalog
    return catalog.get_references(derive_task_id("models/a", ""))[0].signed


def forge(genuine: SignedManifest, cid: str, signer: Identity) -> SignedManifest:
    """Sign other content for `cid`, as a successor of `genuine`."""
    manifest = replace(
        genuine.manifest,
        cid=cid,
        task_id=derive_task_id(cid, ""),
        generation=genuine.manifest.generation + 1,
        root=bytes(32),
        digest=f"blake3:{'0' * 64}",
        context=(genuine.dot,),
    )
    return sign_manifest(manifest, signer)


async def write(
    cluster: AttackScenario, sender: SimMachine, signed: SignedManifest, *, is_replay: bool
) -> str:
    """Send a write past the sender's own checks, and return its error code."""
    change = RecordChange(
        task_id=signed.task_id,
        write_id=signed.hash[:8],
        manifest=None if signed.renewal else signed.signed,
        renewal=signed.renewal,
        condition=Unconditional(),
        is_replay=is_replay,
    )
    request = WriteRecordsRequest(changes=(change,))
    response = await cluster.request(sender.name, "n0", request, WriteRecordsResponse)
    assert isinstance(response, WriteRecordsResponse)
    return response.results[0].code


@pytest.mark.slow
def test_confined_peer_replaces_names_under_its_prefix_when_job_has_moved() -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        await start_cluster(cluster)
        first = await start_peer(cluster, WRITER)
        await world.import_content(first.name, "models/b", SIZE)
        await world.kill(first.name)
        second = await start_peer(cluster, WRITER)
        await world.import_content(second.name, "models/b", SIZE + 1, replace=True)
        await world.delete(second.name, "models/a")
        with pytest.raises(NotPermitted):
            await world.import_content(second.name, "notes", SIZE)

    run_scenario(test)


@pytest.mark.slow
@pytest.mark.parametrize("is_replay", [False, True])
@pytest.mark.parametrize(
    ("invite", "cids"),
    [(WRITER, ["notes", f"{MIRROR_PREFIX}1"]), (READER, ["models/a", "notes"])],
)
def test_scheduler_refuses_write_when_peer_lacks_permission(
    invite: bytes, cids: list[str], is_replay: bool
) -> None:
    async def test(cluster: AttackScenario) -> None:
        genuine, peer = await start_cluster(cluster), await start_peer(cluster, invite)
        for cid in cids:
            for signer in (peer.identity, THROWAWAY_KEY):
                code = await write(cluster, peer, forge(genuine, cid, signer), is_replay=is_replay)
                assert code in ("not_permitted", "conflict")
        await cluster.world.export(peer.name, "models/a")
        for cid in ("models/b", "notes"):
            with pytest.raises(EntryNotFound):
                await cluster.world.stat("n1", cid)

    run_scenario(test)


@pytest.mark.slow
def test_scheduler_refuses_renewal_when_peer_is_read_only() -> None:
    async def test(cluster: AttackScenario) -> None:
        genuine, peer = await start_cluster(cluster), await start_peer(cluster, READER)
        renewed = renew_manifest(genuine, None, 2, peer.identity)
        assert await write(cluster, peer, renewed, is_replay=False) == "not_permitted"

    run_scenario(test)


@pytest.mark.slow
def test_manifest_of_non_member_fills_only_vacant_name_by_replay() -> None:
    async def test(cluster: AttackScenario) -> None:
        genuine, peer = await start_cluster(cluster), await start_peer(cluster, WRITER)
        taken, vacant = (forge(genuine, cid, THROWAWAY_KEY) for cid in ("models/a", "models/b"))
        assert await write(cluster, peer, vacant, is_replay=False) == "not_permitted"
        await write(cluster, peer, taken, is_replay=True)  # A conflict is not an error.
        assert (await cluster.world.stat("n1", "models/a")).digest == genuine.manifest.digest
        assert await write(cluster, peer, vacant, is_replay=True) == ""
        await cluster.world.delete("n1", "models/b")

    run_scenario(test)


@pytest.mark.slow
def test_scheduler_refuses_offer_when_peer_lacks_permission() -> None:
    async def test(cluster: AttackScenario) -> None:
        genuine, peer = await start_cluster(cluster), await start_peer(cluster, WRITER)
        for name in ("n1", "n2"):
            await cluster.world.kill(name)
        await trio.sleep(30.0)
        manifests = [forge(genuine, cid, peer.identity) for cid in ("notes", "models/b")]
        offers = tuple(RecordOffer(item.signed, None, 0) for item in manifests)
        request = OfferRecordsRequest(offers=offers)
        response = await cluster.request(peer.name, "n0", request, OfferRecordsResponse)
        assert response == OfferRecordsResponse(accepted=(manifests[1].task_id,))

    run_scenario(test)


@pytest.mark.slow
def test_read_only_holder_gets_conflict_copy_only_when_version_is_unknown() -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        genuine, peer = await start_cluster(cluster), await start_peer(cluster, READER)
        await world.export(peer.name, "models/a")
        await world.import_content("n0", "models/a", SIZE + 1, replace=True)
        # The same content, as if another scheduler had published it in a partition.
        manifest = replace(genuine.manifest, generation=genuine.manifest.generation + 10**6)
        unknown = sign_manifest(manifest, world.machines["n1"].identity)
        for signed, tag_count in (
            (sign_manifest(manifest, peer.identity), 1),
            (genuine, 1),
            (unknown, 2),
        ):
            request = ConflictCopyRequest(manifest=signed.signed, renewal=None)
            await cluster.request(peer.name, "n0", request, ConflictCopyResponse)
            listing = await world.run_on_node("n0", lambda node: node.list_cluster_tasks())
            assert len(listing.entries) == tag_count

    run_scenario(test)


@pytest.mark.slow
def test_permissions_stay_when_old_member_record_is_replayed() -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        await start_cluster(cluster)
        attacker, peer = await start_peer(cluster, READER), await start_peer(cluster, READER)
        old_record = world.node(peer.name).services.membership.me.record
        await world.kill(peer.name)
        world.wipe_disk(peer.name)
        peer.credentials = world.authority.issue_credentials(peer.identity, ("peer",), WRITER)
        await world.start(peer.name)
        await trio.sleep(10.0)
        push = SyncPush(records=(old_record,), accusations=())
        await cluster.notify(attacker.name, push, [*cluster.honest, peer.name])
        await trio.sleep(1.0)
        await world.import_content(peer.name, "models/b", SIZE)

    run_scenario(test)


@pytest.mark.slow
def test_import_of_peer_leaves_digest_name_of_another_member_unchanged() -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        await start_cluster(cluster)
        peer = await start_peer(cluster, WRITER)
        await world.import_content("n0", LAYER_CID, SIZE, content=LAYER, ttl_s=100.0)
        await world.import_content(peer.name, LAYER_CID, SIZE, content=LAYER, ttl_s=10.0, copies=2)
        with pytest.raises(NotPermitted):
            await world.import_content(peer.name, LAYER_CID, SIZE, content=LAYER)
        await trio.sleep(110.0)
        with pytest.raises(EntryNotFound):
            await world.stat("n1", LAYER_CID)

    run_scenario(test)


@pytest.mark.slow
def test_trusted_member_becomes_publisher_when_it_imports_content_of_peer() -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        await start_cluster(cluster)
        peer = await start_peer(cluster, WRITER)
        for cid in (LAYER_CID, "models/b"):
            await world.import_content(peer.name, cid, SIZE, content=LAYER)
            await world.import_content("n1", cid, SIZE, content=LAYER, ttl_s=10.0)
            await world.import_content("n2", cid, SIZE, content=LAYER, ttl_s=10.0)
            found = await world.stat("n0", cid)
            assert (world.name_of(found.publisher), found.expires_at) == ("n2", None)
        with pytest.raises(NotPermitted):
            await world.delete(peer.name, LAYER_CID)

    run_scenario(test)


@pytest.mark.slow
def test_trusted_member_needs_replace_when_content_of_peer_differs() -> None:
    async def test(cluster: AttackScenario) -> None:
        await start_cluster(cluster)
        peer = await start_peer(cluster, WRITER)
        await cluster.world.import_content(peer.name, "models/b", SIZE)
        with pytest.raises(Conflict):
            await cluster.world.import_content("n0", "models/b", SIZE + 1)

    run_scenario(test)
