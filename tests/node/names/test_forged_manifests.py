"""Tests for recovery from a forged manifest under a content-addressed cid."""

import hashlib
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from gossipcache.auth.trust import LOOPBACK_CLUSTER
from gossipcache.errors import IntegrityError, NodeUnreachable, NotPermitted
from gossipcache.node.references.migration import migrate_local_tasks
from gossipcache.node.space.manager import Priority
from gossipcache.protocol.manifest import SignedManifest, sign_manifest
from gossipcache.protocol.messages.records import (
    RecordChange,
    WriteRecordsRequest,
    WriteRecordsResponse,
)
from gossipcache.protocol.messages.replication import ReplicateRequest, ReplicateResponse
from gossipcache.protocol.messages.transfer import InlineContentEntry
from gossipcache.requests import CopyRequest, ImportRequest, TaskQuery
from gossipcache.system.filesystem import BytesFile
from gossipcache.transfer.store.committer import NewBlob
from gossipcache.transfer.store.rows import Reference
from sim.cluster.machine import SimMachine
from tests.fakes.env import START_S
from tests.fakes.manifests import build_digest_tree, make_reference, manifest_for
from tests.node.harness import (
    PIECE_BYTES,
    SimCluster,
    claim_digest,
    count_received_bytes,
    read_content,
    run_in_cluster,
)
from tests.node.helpers import get_current, request_copy
from tests.security.scenario import AttackScenario, run_scenario
from tests.security.test_malicious_members import start_with_attacker

CONTENT = b"genuine content!" * 20_000
OTHER_CONTENT = bytes(len(CONTENT))
CID = f"sha256:{hashlib.sha256(CONTENT).hexdigest()}"
PEER = "n4"
LATER = int(1000 * START_S) + 100_000


def run_with_peers(test: Callable[[AttackScenario, SimMachine], Awaitable[None]]) -> None:
    """Run `test` with three schedulers, the malicious peer `n3` and the honest peer `n4`."""

    async def main(cluster: AttackScenario) -> None:
        attacker = await start_with_attacker(cluster, ("peer",))
        assert cluster.add_member(("peer",), ["copy"]).name == PEER
        await cluster.world.start(PEER)
        await cluster.world.wait_converged(5)
        await test(cluster, attacker)

    run_scenario(main)


def forge_manifest(attacker: SimMachine, content: bytes = b"", **fields: object) -> SignedManifest:
    """Sign a manifest for `content` that claims the digest of `CONTENT`."""
    cluster_id = attacker.cluster.cluster_id
    known = {"cid": CID, "digest": CID, "publisher": attacker.identity, "cluster_id": cluster_id}
    return manifest_for(content, **{**known, **fields})


async def write_record(
    cluster: AttackScenario, attacker: SimMachine, forged: SignedManifest, **fields: Any
) -> None:
    change = RecordChange(
        task_id=forged.task_id, write_id=forged.hash[:8], manifest=forged.signed, **fields
    )
    await cluster.request(
        attacker.name, "n0", WriteRecordsRequest(changes=(change,)), WriteRecordsResponse
    )


async def store_on_attacker(
    cluster: AttackScenario, attacker: SimMachine, forged: SignedManifest, content: bytes
) -> None:
    """Make the attacker store and announce `content` under its manifest."""
    manifest = forged.manifest
    blob = NewBlob(manifest.blob, build_digest_tree(content, manifest.leaf_size), content)
    await cluster.world.run_on_node(
        attacker.name,
        lambda node: node.services.fetcher.store_references([make_reference(forged)], [blob]),
    )
    await trio.sleep(1)


async def import_genuine(cluster: AttackScenario, name: str) -> None:
    await cluster.world.import_content(name, CID, 0, content=CONTENT)


async def get_publisher(cluster: AttackScenario) -> str:
    return cluster.world.name_of((await cluster.world.stat("n0", CID)).publisher)


@pytest.mark.slow
@pytest.mark.parametrize("importer", ["n1", PEER])
@pytest.mark.parametrize(
    "wrong",
    [
        {"size": len(CONTENT)},
        {"size": 50 * 2**20, "leaf_size": 2**20},
        {"leaf_size": PIECE_BYTES},
    ],
)
def test_import_replaces_forged_manifest(importer: str, wrong: dict[str, int]) -> None:
    async def test(cluster: AttackScenario, attacker: SimMachine) -> None:
        await write_record(cluster, attacker, forge_manifest(attacker, OTHER_CONTENT, **wrong))
        with pytest.raises(NodeUnreachable):
            await cluster.world.export("n2", CID)
        await import_genuine(cluster, importer)
        await write_record(
            cluster, attacker, forge_manifest(attacker, OTHER_CONTENT, **wrong, generation=LATER)
        )
        await cluster.world.export("n2", CID)
        assert await get_publisher(cluster) == importer

    run_with_peers(test)


@pytest.mark.slow
def test_export_rejects_forged_content_and_succeeds_after_import() -> None:
    async def test(cluster: AttackScenario, attacker: SimMachine) -> None:
        forged = forge_manifest(attacker, OTHER_CONTENT)
        await write_record(cluster, attacker, forged)
        await store_on_attacker(cluster, attacker, forged, OTHER_CONTENT)
        with pytest.raises(IntegrityError):
            await cluster.world.export("n2", CID)
        await import_genuine(cluster, PEER)
        await cluster.world.export("n2", CID)

    run_with_peers(test)


@pytest.mark.slow
def test_running_export_switches_to_genuine_manifest() -> None:
    async def test(cluster: AttackScenario, attacker: SimMachine) -> None:
        await write_record(cluster, attacker, forge_manifest(attacker, OTHER_CONTENT))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.world.export, "n2", CID)
            await trio.sleep(0.5)
            await import_genuine(cluster, PEER)

    run_with_peers(test)


@pytest.mark.slow
def test_concurrent_imports_all_succeed_over_forged_manifest() -> None:
    async def test(cluster: AttackScenario, attacker: SimMachine) -> None:
        await write_record(cluster, attacker, forge_manifest(attacker, OTHER_CONTENT))
        async with trio.open_nursery() as nursery:
            for name in ("n0", "n1", "n2", PEER):
                nursery.start_soon(import_genuine, cluster, name)
        await cluster.world.export("n2", CID)

    run_with_peers(test)


@pytest.mark.slow
@pytest.mark.parametrize("content", [OTHER_CONTENT, CONTENT], ids=["forged", "genuine"])
def test_peer_cannot_replace_genuine_manifest(content: bytes) -> None:
    """That includes a manifest for the genuine content with another leaf size."""

    async def test(cluster: AttackScenario, attacker: SimMachine) -> None:
        await import_genuine(cluster, PEER)
        forged = forge_manifest(attacker, content, generation=LATER)
        await store_on_attacker(cluster, attacker, forged, content)
        for name in cluster.honest:
            request = ReplicateRequest(manifests=(forged.signed,), mode="pending", wait=True)
            await cluster.request(attacker.name, name, request, ReplicateResponse)
        read = await cluster.world.run_on_node(
            "n0", lambda node: node.services.records.read(forged.task_id, timeout_s=5.0)
        )
        record = read.record
        assert record is not None
        assert record.manifest is not None
        await write_record(
            cluster, attacker, forged, is_replay=True, disproves=record.manifest.hash
        )
        await trio.sleep(30)
        assert await get_publisher(cluster) == PEER
        await cluster.world.export("n2", CID)

    run_with_peers(test)


@pytest.mark.slow
def test_copy_does_not_replace_genuine_content_when_source_only_claims_its_digest() -> None:
    async def test(cluster: AttackScenario, attacker: SimMachine) -> None:
        world, request = cluster.world, ImportRequest(None, CID)
        await world.run_on_node("n0", lambda node: node.import_file(request, BytesFile(CONTENT)))
        forged = forge_manifest(attacker, OTHER_CONTENT, cid="attacker/bait", generation=LATER)
        await write_record(cluster, attacker, forged)
        await store_on_attacker(cluster, attacker, forged, OTHER_CONTENT)
        await world.run_on_node(
            "n0",
            lambda node: node.services.fetcher.fetch_blob(make_reference(forged), Priority.CACHE),
        )
        copy = CopyRequest(TaskQuery("attacker/bait"), CID, replace=True)
        with pytest.raises(IntegrityError):
            await world.run_on_node("n0", lambda node: node.copy(copy))
        assert await read_content(world, PEER, CID) == CONTENT

    run_with_peers(test)


async def assert_range_is_refused(world: SimCluster, name: str) -> None:
    async with world.node(name).open_reader(TaskQuery(CID), prefetch=False) as reader:
        with pytest.raises(IntegrityError):
            await reader.read(0, 1)


def test_range_read_fetches_one_piece_when_trusted_member_published_digest() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", CID, 0, content=CONTENT)
        async with world.node("n1").open_reader(TaskQuery(CID), prefetch=False) as reader:
            assert await reader.read(1, 10) == CONTENT[1:11]
        assert count_received_bytes(world) <= PIECE_BYTES

    run_in_cluster(test, nodes=1, peers=1)


@pytest.mark.parametrize(
    ("digest", "count"), [(CID, 1), (None, len(CONTENT))], ids=["pinned range", "whole file"]
)
def test_read_checks_digest_although_publisher_is_trusted(
    monkeypatch: pytest.MonkeyPatch, digest: str | None, count: int
) -> None:
    claim_digest(monkeypatch, CID)

    async def test(world: SimCluster) -> None:
        await world.import_content("n0", CID, 0, content=CONTENT.upper())
        query = TaskQuery(CID, digest=digest)
        async with world.node("n1").open_reader(query, prefetch=False) as reader:
            with pytest.raises(IntegrityError):
                await reader.read(0, count)

    run_in_cluster(test, nodes=1, peers=1)


def test_rollback_is_refused_when_previous_version_only_claims_its_digest() -> None:
    async def test(world: SimCluster) -> None:
        with pytest.MonkeyPatch.context() as patch:
            claim_digest(patch, CID)
            await world.import_content("n1", CID, 0, content=OTHER_CONTENT)
        # An honest node never names a previous version of a digest.
        services = world.node("n1").services
        first = get_current(world, "n1", CID).signed
        manifest = replace(
            first.manifest,
            generation=services.records.next_version(),
            context=(first.dot,),
            previous=first.dot,
        )
        second = sign_manifest(manifest, world.machines["n1"].identity)
        await services.records.replay(second, 5.0, previous=first)
        with pytest.raises(IntegrityError):
            await world.run_on_node("n0", lambda node: node.rollback(TaskQuery(CID)))
        await assert_range_is_refused(world, "n0")

    run_in_cluster(test, nodes=1, peers=1, prefixes=["own/"])


@pytest.mark.slow
@pytest.mark.parametrize("content", [OTHER_CONTENT, CONTENT], ids=["forged", "genuine"])
def test_trusted_holder_signs_conflict_copy_only_when_content_has_digest(content: bytes) -> None:
    async def test(world: SimCluster) -> None:
        with pytest.MonkeyPatch.context() as patch:
            claim_digest(patch, CID)
            await world.import_content("n1", CID, 0, content=CONTENT.upper())
        services, leaf_size = world.node("n0").services, PIECE_BYTES
        head = get_current(world, "n1", CID).signed.manifest
        loser = forge_manifest(
            world.machines["n1"],
            content,
            leaf_size=leaf_size,
            generation=head.generation - 1,
            branch=2**40,
        )
        blob = NewBlob(loser.manifest.blob, build_digest_tree(content, leaf_size), content)
        await services.fetcher.store_references([Reference.create(loser, "current", 0)], [blob])
        services.reconciler.schedule([loser.task_id])
        await trio.sleep(30)
        assert bool(services.conflicts.list_recent()) == (content == CONTENT)

    run_in_cluster(test, nodes=1, peers=1, prefixes=["own/"])


@pytest.mark.parametrize("content", [OTHER_CONTENT, CONTENT], ids=["forged", "genuine"])
def test_migration_signs_digest_name_only_when_content_has_digest(content: bytes) -> None:
    async def test(world: SimCluster) -> None:
        services = world.node("n0").services
        old = manifest_for(content, cid=CID, digest=CID, cluster_id=LOOPBACK_CLUSTER.cluster_id)
        tree = build_digest_tree(content, old.manifest.leaf_size)
        services.store.committer.commit(
            [make_reference(old)], [NewBlob(old.manifest.blob, tree, content)]
        )
        migrated = await migrate_local_tasks(
            services.env,
            services.identity,
            services.cluster.cluster_id,
            services.store,
            services.catalog,
            services.records,
        )
        assert bool(migrated) == (content == CONTENT)

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_read_rejects_small_content_that_lacks_digest_in_its_name() -> None:
    async def test(cluster: AttackScenario, attacker: SimMachine) -> None:
        forged = forge_manifest(attacker, b"small enough to be sent inline", leaf_size=PIECE_BYTES)
        await write_record(cluster, attacker, forged)
        await store_on_attacker(cluster, attacker, forged, b"small enough to be sent inline")
        with pytest.raises(IntegrityError):
            await read_content(cluster.world, PEER, CID)

    run_with_peers(test)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("publisher", "copy", "code"),
    [
        ("n1", "none", NotPermitted.code),
        ("n2", "verified", NotPermitted.code),
        ("n2", "none", IntegrityError.code),
        ("n2", "partial", IntegrityError.code),
    ],
)
def test_scheduler_examines_dispute_of_peer_only_when_name_is_in_doubt(
    publisher: str, copy: str, code: str
) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content(publisher, CID, 0, content=CONTENT)
        if copy == "verified":
            await world.export("n0", CID, sync=True)
        elif copy == "partial":
            signed = get_current(world, publisher, CID).signed
            fetcher = world.node("n0").services.fetcher
            async with fetcher.open_blob(make_reference(signed), Priority.CACHE, fetch_all=False):
                await trio.sleep(1)
        await world.import_content("n3", "own/other", 0, content=b"other")
        genuine = get_current(world, publisher, CID).signed.manifest
        forged = forge_manifest(
            world.machines["n3"],
            b"other",
            leaf_size=genuine.leaf_size,
            generation=genuine.generation + 1,
        )
        await world.node("n3").services.fetcher.store_references([make_reference(forged)])
        assert (await request_copy(world, "n3", "n0", forged, "pending")).code == code

    run_in_cluster(test, nodes=2, peers=2, prefixes=["own/"])


@pytest.mark.slow
def test_read_document_rejects_forged_content_when_store_is_full() -> None:
    async def test(cluster: AttackScenario, attacker: SimMachine) -> None:
        content = CONTENT.upper()
        forged = forge_manifest(attacker, content)
        await write_record(cluster, attacker, forged)
        await store_on_attacker(cluster, attacker, forged, content)
        services = cluster.world.node(PEER).services
        services.store.quota.limit_bytes = 1
        with pytest.raises(IntegrityError):
            await services.indexes.read_document(TaskQuery(CID))

    run_with_peers(test)


def test_inline_content_is_rejected_when_it_has_digest_but_not_root_of_manifest() -> None:
    async def test(world: SimCluster) -> None:
        node = world.node("n0")
        forged = forge_manifest(world.machines["n0"], OTHER_CONTENT)
        entry = InlineContentEntry(blob_id=forged.blob_id, data=CONTENT, holders=())
        assert (
            node.services.resolver.prefetcher.inline.verify_entry(forged, node.node_id, entry)
            is None
        )

    run_in_cluster(test, nodes=1)
