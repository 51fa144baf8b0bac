"""Patches and manifests that a malicious member with write access can publish."""

import dataclasses
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from gossipcache.errors import EntryNotFound
from gossipcache.model.ids import BlobId, derive_task_id
from gossipcache.node.fetch.patch_fetch import STALL_TIMEOUT_S, PatchDeadline
from gossipcache.node.names.patch_creation import PatchCreator
from gossipcache.node.names.publication import Publication
from gossipcache.node.references.reconciler import PENDING_TTL_S
from gossipcache.protocol.blob import PATCH_LEAVES_PER_LEAF
from gossipcache.protocol.manifest import MAX_PATCHES, Patch, sign_manifest
from gossipcache.protocol.messages.replication import ReplicateRequest, ReplicateResponse
from gossipcache.protocol.messages.transfer import DownloadRateRequest, DownloadRateResponse
from gossipcache.transfer.patch.layout import UnitKind
from gossipcache.transfer.store.committer import NewBlob
from gossipcache.transfer.store.rows import Reference
from sim.faults import EndlessPromise
from sim.faults.injection.injector import FaultInjector
from sim.scenarios.helpers.versions import make_versions
from tests.fakes.manifests import random_content
from tests.node.harness import (
    PIECE_BYTES,
    SendRequest,
    SimCluster,
    intercept_requests,
    list_references,
    read_content,
    run_in_cluster,
)
from tests.node.helpers import get_current, list_states
from tests.transfer.patch.helpers import (
    compress_zeros,
    describe_content,
    encode_patch,
    forge_patch,
    pack_unit,
)

ATTACKER, VICTIM, HONEST = "n0", "n1", "n2"
LEAF_COUNT = 16
SIZE = LEAF_COUNT * PIECE_BYTES
PATCH_LEAF = PIECE_BYTES // PATCH_LEAVES_PER_LEAF
OLD, NEW, NEWEST = make_versions(SIZE, 3)
VALID = encode_patch(OLD, NEW, PIECE_BYTES)


def make_blob(content: bytes, leaf_size: int = PATCH_LEAF) -> NewBlob:
    described = describe_content(content, leaf_size)
    return NewBlob(described.info, described.tree, content)


def describe_patch(base: BlobId, patch: bytes) -> Patch:
    return Patch(base, len(patch), make_blob(patch).info.root, 2**62)


OLD_ID = make_blob(OLD, PIECE_BYTES).info.blob_id
NEW_ID = make_blob(NEW, PIECE_BYTES).info.blob_id
UNKNOWN_ID = BlobId(bytes(32))


async def publish(
    world: SimCluster,
    content: bytes,
    patches: Sequence[tuple[BlobId, bytes]] = (),
    *,
    cid: str = "model",
    leaf_size: int = PIECE_BYTES,
    is_withheld: bool = False,
    **options: Any,
) -> None:
    """Publish a version with the given bases and patches, newest first, on the attacker."""

    @asynccontextmanager
    async def attach(
        _creator: object, item: Publication, _tracker: object
    ) -> AsyncIterator[Publication]:
        blob = make_blob(content, leaf_size)
        listed = tuple(describe_patch(*pair) for pair in patches)
        manifest = replace(item.manifest, leaf_size=leaf_size, root=blob.info.root, patches=listed)
        yield dataclasses.replace(item, manifest=manifest, content=blob)

    with mock.patch.object(PatchCreator, "attach_patch", attach):
        await world.import_content(ATTACKER, cid, 0, content=content, replace=True, **options)
    views = get_current(world, ATTACKER, cid).signed.patch_views
    references = [Reference.create(view, "patch", 0) for view in views if not is_withheld]
    blobs = [make_blob(patch) for _, patch in patches]
    await world.run_on_node(
        ATTACKER, lambda node: node.services.fetcher.store_references(references, blobs)
    )
    await trio.sleep(1)


def run_with_base(test: Callable[[SimCluster], Awaitable[None]], peers: int = 0) -> None:
    """Run `test` once the victim has cached `OLD`."""

    async def main(world: SimCluster) -> None:
        await publish(world, OLD)
        await world.export(VICTIM, "model")
        await test(world)

    run_in_cluster(main, peers=peers, prefixes=["other"])


async def check_export(world: SimCluster, within_s: float = 1.0) -> None:
    """Export on the victim. The cluster's oracle verifies the content."""
    started = trio.current_time()
    await world.export(VICTIM, "model")
    assert trio.current_time() - started < within_s
    assert [task.name for task in world.node(VICTIM).services.store_lister.list_tasks()].count(
        "model"
    ) == 1


def count_failures(world: SimCluster) -> int:
    return world.node(VICTIM).services.metrics.value("patch_failures")


async def expect_empty_stores(world: SimCluster) -> None:
    def is_empty(name: str) -> bool:
        used_bytes = world.node(name).services.store.catalog.used_bytes
        return not used_bytes and not list_references(world, name)

    await world.expect_eventually(
        "all stores are empty", lambda: all(map(is_empty, world.machines)), within_s=120
    )


def forge_uniform_patch(record: bytes) -> bytes:
    return forge_patch(NEW, [record] * LEAF_COUNT, PIECE_BYTES)


BOMB = forge_uniform_patch(pack_unit(UnitKind.MATCHES, PIECE_BYTES, 0, compress_zeros(64)))
INVALID_CHAINS = {
    "garbage": [(OLD_ID, random_content(SIZE // 2))],
    "one byte": [(OLD_ID, b"x")],
    "truncated": [(OLD_ID, VALID[: len(VALID) // 2])],
    "other target": [(OLD_ID, encode_patch(OLD, NEWEST, PIECE_BYTES))],
    "other base": [(OLD_ID, encode_patch(NEWEST, NEW, PIECE_BYTES))],
    "bomb": [(OLD_ID, BOMB)],
    "repeated": [*[(UNKNOWN_ID, VALID)] * (MAX_PATCHES - 1), (OLD_ID, VALID)],
    "own base": [(NEW_ID, VALID), (OLD_ID, VALID)],
    "patch as base": [(make_blob(BOMB).info.blob_id, VALID), (OLD_ID, BOMB)],
}


@pytest.mark.slow
@pytest.mark.parametrize("name", INVALID_CHAINS)
def test_export_falls_back_when_patch_is_invalid(name: str) -> None:
    async def test(world: SimCluster) -> None:
        await publish(world, NEW, INVALID_CHAINS[name])
        await check_export(world)
        assert count_failures(world) == 1
        await world.delete(HONEST, "model")
        await expect_empty_stores(world)

    run_with_base(test)


@pytest.mark.slow
def test_export_falls_back_when_patch_is_withheld() -> None:
    async def test(world: SimCluster) -> None:
        await publish(world, NEW, [(OLD_ID, VALID)], is_withheld=True)
        await check_export(world, within_s=STALL_TIMEOUT_S / 2)

    run_with_base(test)


@pytest.mark.slow
def test_export_is_verified_when_base_belongs_to_other_task() -> None:
    async def test(world: SimCluster) -> None:
        await publish(world, NEW, [(OLD_ID, VALID)], cid="other")
        assert (await world.export(VICTIM, "other")).network_bytes == len(VALID)
        await world.delete(HONEST, "model")
        await world.export(VICTIM, "other")
        assert {item.task_id for item in list_references(world, VICTIM)} == {
            derive_task_id("other", "")
        }

    run_with_base(test)


@pytest.mark.slow
@pytest.mark.parametrize("cid", ["model", "other"])
def test_version_keeps_its_state_when_listed_as_patch_and_base(cid: str) -> None:
    async def test(world: SimCluster) -> None:
        await publish(world, VALID, cid=cid, leaf_size=PATCH_LEAF)
        await world.export(VICTIM, cid)
        await publish(world, NEW, [(make_blob(VALID).info.blob_id, VALID)])
        await check_export(world)
        assert "patch" not in list_states(world, VICTIM, cid)
        await world.delete(HONEST, "model")
        if cid == "other":
            assert await read_content(world, VICTIM, cid) == VALID
            await world.delete(HONEST, cid)
        await expect_empty_stores(world)

    run_with_base(test)


@pytest.mark.slow
def test_patch_is_not_readable_until_it_is_published_as_version() -> None:
    async def test(world: SimCluster) -> None:
        await publish(world, NEW, [(OLD_ID, VALID)])
        await check_export(world)
        with pytest.raises(EntryNotFound):
            await read_content(world, VICTIM, "model", blob_id=make_blob(VALID).info.blob_id.hex())
        await publish(world, VALID, leaf_size=PATCH_LEAF)
        await check_export(world)
        assert not get_current(world, VICTIM, "model").signed.is_patch_view
        await publish(world, NEW, [(OLD_ID, VALID)])
        await check_export(world)
        await world.delete(HONEST, "model")
        await expect_empty_stores(world)

    run_with_base(test)


@pytest.mark.slow
def test_patch_is_removed_when_task_expires() -> None:
    async def test(world: SimCluster) -> None:
        await publish(world, NEW, [(OLD_ID, VALID)])
        await check_export(world)
        await publish(world, NEWEST, [(NEW_ID, BOMB), (OLD_ID, VALID)], ttl_s=20)
        await check_export(world)
        await expect_empty_stores(world)

    run_with_base(test)


@pytest.mark.slow
def test_patch_is_removed_when_local_copy_is_deleted() -> None:
    async def test(world: SimCluster) -> None:
        await publish(world, NEW, [(OLD_ID, VALID)])
        await check_export(world)
        await world.delete(VICTIM, "model", local=True)
        assert not list_references(world, VICTIM)

    run_with_base(test)


@pytest.mark.slow
def test_patch_is_charged_and_removed_when_peer_never_publishes_its_version() -> None:
    async def test(world: SimCluster) -> None:
        peer, garbage = world.node("n3").services, random_content(SIZE // 2)
        template = get_current(world, VICTIM, "model").signed.manifest
        manifest = replace(
            template,
            cid="other",
            task_id=derive_task_id("other", ""),
            generation=2**62,
            root=bytes(32),
            patches=(describe_patch(OLD_ID, garbage),),
        )
        signed = sign_manifest(manifest, peer.identity)
        reference = Reference.create(signed.patch_views[0], "patch", 0)
        request = ReplicateRequest(manifests=(signed.signed,), mode="pending", wait=True)

        async def attack(_node: object) -> None:
            peer.reconciler.hold(signed, peer.node_id, PENDING_TTL_S)
            await peer.fetcher.store_references([reference], [make_blob(garbage)])
            victim = world.node(VICTIM).services.node_id
            await peer.transport.request(victim, request, ReplicateResponse, 30)

        await world.run_on_node("n3", attack)
        (stored,) = (item for item in list_references(world, VICTIM) if item.state == "patch")
        assert stored.size == len(garbage)
        await trio.sleep(PENDING_TTL_S + 10)
        assert list_states(world, VICTIM, "other") == []

    run_with_base(test, peers=1)


async def inherit_chain(world: SimCluster, patch: bytes) -> None:
    """Have an honest node publish `NEWEST`, which inherits the attacker's patch to `NEW`."""
    await publish(world, NEW, [(OLD_ID, patch)])
    await world.export(HONEST, "model")
    await world.import_content(HONEST, "model", 0, content=NEWEST, replace=True)
    assert len(get_current(world, HONEST, "model").signed.patch_views) == 2


@pytest.mark.slow
def test_export_falls_back_when_honest_version_inherits_invalid_patch() -> None:
    async def test(world: SimCluster) -> None:
        await inherit_chain(world, BOMB)
        await check_export(world)
        assert count_failures(world) == 1

    run_with_base(test)


@pytest.mark.slow
def test_export_falls_back_when_only_holder_of_patch_trickles() -> None:
    async def test(world: SimCluster) -> None:
        await inherit_chain(world, random_content(SIZE // 3))
        world.node(ATTACKER).services.limits.upload.set_rate(2000, trio.current_time())
        await check_export(world, within_s=2 * STALL_TIMEOUT_S)

    run_with_base(test)


@pytest.mark.slow
def test_export_falls_back_when_only_holder_of_patch_keeps_promising() -> None:
    async def test(world: SimCluster) -> None:
        await inherit_chain(world, random_content(SIZE // 3))
        await FaultInjector(world).inject(EndlessPromise(node=ATTACKER, for_s=300.0))
        await check_export(world, within_s=2 * STALL_TIMEOUT_S)
        assert world.node(VICTIM).metrics.value("patch_failures", cause="unavailable") == 1

    run_with_base(test)


async def test_deadline_is_not_renewed_when_progress_restarts(autojump_clock: MockClock) -> None:
    deadline = PatchDeadline(size_bytes=100, timeout_s=10.0)

    async def restart_repeatedly() -> None:
        for done_bytes in [50, 0] * 20:
            await trio.sleep(1)
            deadline.record_progress(NEW_ID, done_bytes)

    with pytest.raises(trio.TooSlowError), deadline.enforce():
        await restart_repeatedly()
    assert trio.current_time() == 11


@pytest.mark.slow
@pytest.mark.parametrize(
    "fields",
    [
        {"kind": "tree", "digest": f"tree:{'0' * 64}", "listing_size": 100},
        {"kind": "index"},
        {"leaf_size": 1000},
        {"leaf_size": 16 * 2**20},
    ],
    ids=["invalid listing", "invalid index", "small leaves", "huge leaves"],
)
def test_import_succeeds_when_base_is_hostile(fields: dict[str, object]) -> None:
    @asynccontextmanager
    async def attach(
        _creator: object, item: Publication, _tracker: object
    ) -> AsyncIterator[Publication]:
        manifest = replace(item.manifest, **fields)
        blob = make_blob(OLD, manifest.leaf_size)
        yield dataclasses.replace(
            item, manifest=replace(manifest, root=blob.info.root), content=blob
        )

    async def test(world: SimCluster) -> None:
        with mock.patch.object(PatchCreator, "attach_patch", attach):
            await world.import_content(ATTACKER, "model", 0, content=OLD, copies=3)
        await world.import_content(HONEST, "model", 0, content=NEW, replace=True)
        await check_export(world)
        assert not count_failures(world)

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("rate", [None, 0, 1, 2**63 - 1, math.inf])
def test_import_creates_patch_when_one_holder_lies_about_rate(rate: float | None) -> None:
    """An infinite rate stands for a holder that never responds."""

    async def lie(target: str, _request: DownloadRateRequest, send: SendRequest) -> Any:
        if target != ATTACKER:
            return await send()
        asked.append(target)
        if isinstance(rate, float):
            await trio.sleep_forever()
        return DownloadRateResponse(bytes_per_s=None if rate is None else int(rate))

    asked: list[str] = []

    async def test(world: SimCluster) -> None:
        await world.export(HONEST, "model")
        started = trio.current_time()
        with intercept_requests(world, HONEST, DownloadRateRequest, lie):
            await world.import_content(HONEST, "model", 0, content=NEW, replace=True)
        assert trio.current_time() - started < 1
        assert (await world.export(VICTIM, "model")).network_bytes < 0.02 * SIZE

    run_with_base(test)
    assert asked
