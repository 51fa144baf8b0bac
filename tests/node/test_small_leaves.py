"""Content below 32 MiB has smaller leaves. These tests run with the product's own leaf size."""

import random

import pytest
import trio
from msgspec.structs import replace

from gossipcache.errors import Conflict
from gossipcache.model.ids import derive_task_id
from gossipcache.protocol.blob import LEAF_BYTES, MIN_LEAF_BYTES
from gossipcache.protocol.messages.replication import ReplicateRequest, ReplicateResponse
from gossipcache.requests import ImportRequest
from gossipcache.transfer.ingest import file as ingest_file
from sim.cluster import fleet
from tests.node.harness import SimCluster, run_in_cluster
from tests.node.helpers import get_current
from tests.security.scenario import AttackScenario, run_scenario
from tests.security.test_digest_names import find_publisher, stage
from tests.security.test_write_permissions import WRITER, start_cluster, start_peer, write

MIB = 2**20


@pytest.fixture(autouse=True)
def _use_full_leaves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fleet, "PIECE_BYTES", LEAF_BYTES)


def test_repeated_import_needs_replace_when_name_has_leaves_of_development_build() -> None:
    async def test(world: SimCluster) -> None:
        with pytest.MonkeyPatch.context() as old_build:
            old_build.setattr(ingest_file, "choose_leaf_size", lambda _size, full: full)
            await world.import_content("n0", "x", 2 * MIB)
        await world.export("n1", "x")
        with pytest.raises(Conflict):
            await world.import_content("n0", "x", 2 * MIB)
        await world.import_content("n0", "x", 2 * MIB, replace=True)
        assert get_current(world, "n0", "x").signed.manifest.leaf_size == MIN_LEAF_BYTES
        await world.export("n1", "x")

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_chain_of_patches_starts_anew_when_leaf_size_changes() -> None:
    async def test(world: SimCluster) -> None:
        content = bytearray(random.Random(0).randbytes(32 * MIB))
        patch_counts = []
        for number, size in enumerate((32 * MIB - 1, 32 * MIB - 1, 32 * MIB)):
            content[number :: MIB // 4] = bytes([number]) * len(content[number :: MIB // 4])
            version = bytes(content[:size])
            await world.import_content("n0", "x", size, content=version, replace=True)
            patch_counts.append(len(get_current(world, "n0", "x").signed.manifest.patches))
            network_bytes = (await world.export("n1", "x", sync=True)).network_bytes
            assert number == 0 or network_bytes < MIB
            await trio.sleep(1)  # For the announcement.
        assert patch_counts == [0, 1, 1]

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
@pytest.mark.parametrize("is_directory", [False, True])
@pytest.mark.parametrize("leaf_size", [4 * MIN_LEAF_BYTES, LEAF_BYTES])
def test_publisher_keeps_digest_name_when_peer_disputes_it_with_other_leaves(
    is_directory: bool, leaf_size: int
) -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        await start_cluster(cluster)
        attacker, owner = await start_peer(cluster, WRITER), await start_peer(cluster, WRITER)
        path = owner.write_user_file("d/file", random.Random(0).randbytes(2 * MIB))
        request = ImportRequest(path.parent if is_directory else path, None)
        cid = (await world.run_on_node(owner.name, lambda node: node.import_file(request))).name
        genuine = get_current(world, owner.name, cid).signed
        file = world.node(owner.name).services.store.reader.open_complete(genuine.blob_id)
        content = file.read_at(0, genuine.manifest.size)
        file.close()
        # A scheduler verifies a blob only once, so the attacker first has it checked under a tag.
        template = replace(genuine.manifest, leaf_size=leaf_size)
        tagged = replace(template, tag="x", task_id=derive_task_id(cid, "x"))
        plain = replace(template, context=(genuine.dot,))
        with_segments = replace(plain, segments=((leaf_size, 1, False),))
        for manifest in (tagged, plain, with_segments):
            signed = await stage(world, attacker, manifest, content)
            dispute = ReplicateRequest(manifests=(signed.signed,), mode="pending", wait=True)
            await cluster.request(attacker.name, "n1", dispute, ReplicateResponse)
            await trio.sleep(5.0)
        assert await find_publisher(world, cid) == owner.name

    run_scenario(test)


@pytest.mark.slow
@pytest.mark.parametrize("factor", [0, 2])
def test_publisher_keeps_digest_name_when_peer_disputes_it_with_other_listing_size(
    factor: int,
) -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        await start_cluster(cluster)
        attacker, owner = await start_peer(cluster, WRITER), await start_peer(cluster, WRITER)
        path = owner.write_user_file("d/file", random.Random(0).randbytes(2 * MIB))
        request = ImportRequest(path.parent, None)
        cid = (await world.run_on_node(owner.name, lambda node: node.import_file(request))).name
        genuine = get_current(world, owner.name, cid).signed
        file = world.node(owner.name).services.store.reader.open_complete(genuine.blob_id)
        content = file.read_at(0, genuine.manifest.size)
        file.close()
        # Both are admitted together, and then the first has the blob verified for the second.
        tagged = replace(genuine.manifest, tag="x", task_id=derive_task_id(cid, "x"))
        listing_size = factor * genuine.manifest.listing_size
        false = replace(genuine.manifest, listing_size=listing_size, context=(genuine.dot,))
        staged = [await stage(world, attacker, manifest, content) for manifest in (tagged, false)]
        manifests = tuple(item.signed for item in staged)
        dispute = ReplicateRequest(manifests=manifests, mode="pending", wait=True)
        await cluster.request(attacker.name, "n1", dispute, ReplicateResponse)
        await trio.sleep(5.0)
        assert await find_publisher(world, cid) == owner.name

    run_scenario(test)


@pytest.mark.slow
@pytest.mark.parametrize("is_directory", [False, True])
def test_import_wins_digest_name_when_peer_has_forged_it(is_directory: bool) -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        await start_cluster(cluster)
        attacker, owner = await start_peer(cluster, WRITER), await start_peer(cluster, WRITER)
        path = owner.write_user_file("d/file", random.Random(0).randbytes(2 * MIB))
        request = ImportRequest(path.parent if is_directory else path, None, tag="first")
        cid = (await world.run_on_node(owner.name, lambda node: node.import_file(request))).name
        catalog = world.node(owner.name).services.catalog
        (genuine,) = catalog.get_references(derive_task_id(cid, "first"))
        template = replace(genuine.signed.manifest, tag="", task_id=derive_task_id(cid, ""))
        forged = await stage(world, attacker, template, bytes(template.size))
        assert await write(cluster, attacker, forged, is_replay=False) == ""
        untagged = ImportRequest(request.path, None)
        await world.run_on_node(owner.name, lambda node: node.import_file(untagged))
        assert await find_publisher(world, cid) == owner.name

    run_scenario(test)
