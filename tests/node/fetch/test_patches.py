"""Patches between versions, from the import that creates one to the download that applies it."""

import random
from functools import cache, partial
from typing import Any

import pytest
import trio

from gossipcache.errors import EntryNotFound, NodeUnreachable, TimedOut
from gossipcache.model.config import StoreConfig, TransferConfig
from gossipcache.model.ids import CONFLICT_TAG_PREFIX
from gossipcache.node.fetch import patch_policy
from gossipcache.node.fetch.patch_fetch import STALL_TIMEOUT_S
from gossipcache.protocol.manifest import MAX_PATCHES
from gossipcache.protocol.messages.replication import ReconcileRequest
from gossipcache.protocol.messages.transfer import DownloadRateRequest
from gossipcache.requests import DeleteRequest, ExportRequest, LimitsChange, TaskQuery
from gossipcache.transfer.store.rows import Reference
from sim.cluster.client import SimNode
from sim.cluster.oracle import Tree, write_tree
from sim.faults import AnyFault, Isolation, Kill, StreamsBlocked
from sim.faults.injection.injector import FaultInjector
from sim.scenarios.helpers.versions import make_versions
from tests.node.harness import (
    DATA_DIR,
    PIECE_BYTES,
    SimCluster,
    intercept_requests,
    list_references,
    lose_request,
    make_delete_request,
    make_export_request,
    make_import_request,
    read,
    read_content,
    run_in_cluster,
)
from tests.node.helpers import get_current, list_states

SIZE = 32 * PIECE_BYTES
MAX_PATCH_BYTES = SIZE // 50


@cache
def list_versions() -> list[bytes]:
    return make_versions(SIZE, MAX_PATCHES + 3)


async def publish(world: SimCluster, number: int, machine: str = "n0", **options: Any) -> None:
    content = list_versions()[number]
    await world.import_content(machine, "model", SIZE, content=content, replace=True, **options)


async def seed(world: SimCluster, **options: Any) -> None:
    """Publish the first version on n0, and cache it on n1."""
    await publish(world, 0, **options)
    await export(world)


async def export(world: SimCluster, machine: str = "n1") -> int:
    """Export and verify the current version, and return how many bytes that downloaded."""
    result = await world.export(machine, "model", sync=True)
    await trio.sleep(1)  # For the announcement.
    return result.network_bytes


def list_patches(world: SimCluster, machine: str) -> list[Reference]:
    return [item for item in list_references(world, machine) if item.state == "patch"]


def get_used_bytes(world: SimCluster, machine: str) -> int:
    return world.node(machine).services.store.catalog.used_bytes


def count_failures(world: SimCluster, cause: str) -> int:
    return world.node("n1").services.metrics.value("patch_failures", cause=cause)


def flip_bit(world: SimCluster, machine: str, reference: Reference, offset: int) -> None:
    store, disk = world.node(machine).services.store, world.machines[machine].disk
    number = store.catalog.get_blob(reference.blob_id).location.file_number
    disk.flip_bit(store.files.get_path(number), offset)


# Downloads


@pytest.mark.slow
def test_export_downloads_only_patch_when_previous_version_is_cached() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await publish(world, 1)
        network_bytes = await export(world)
        assert 0 < network_bytes < MAX_PATCH_BYTES
        assert world.sum_metric("patch_received_bytes") == network_bytes
        assert world.sum_metric("patch_rebuilt_bytes") == SIZE
        assert await export(world, "n2") == SIZE

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, MAX_PATCHES, MAX_PATCHES + 1])
def test_export_applies_chain_when_only_holder_was_offline(count: int) -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await world.stop("n1")
        for number in range(1, count + 1):
            await publish(world, number)
        await world.start("n1")
        await world.wait_converged(3)
        network_bytes = await export(world)
        if count > MAX_PATCHES:
            assert network_bytes == SIZE
        else:
            assert network_bytes < count * MAX_PATCH_BYTES
            assert len(list_states(world, "n1", "model")) == 2 + count

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize(("count", "duration_s"), [(1, 40), (MAX_PATCHES, 75)])
def test_export_keeps_patches_when_link_has_slowed_down(count: int, duration_s: int) -> None:
    """A tenth of the chain arrives in time, but one piece of each of its patches would not."""

    async def test(world: SimCluster) -> None:
        await seed(world)
        for number in range(1, count + 1):
            await publish(world, number)
        patch_bytes = sum(item.size for item in list_patches(world, "n0"))
        rate = patch_bytes // duration_s
        world.node("n0").services.limits.upload.set_rate(rate, trio.current_time())
        with trio.fail_after(duration_s + STALL_TIMEOUT_S):
            assert await export(world) == patch_bytes

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_chain_continues_when_no_node_downloaded_intermediate_version() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        for number in (1, 2, 3):
            await publish(world, number)
        assert await export(world) < 3 * MAX_PATCH_BYTES

    run_in_cluster(test)


@pytest.mark.slow
def test_concurrent_exports_share_one_patch() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await publish(world, 1)
        before = world.sum_metric("piece_received_bytes")
        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(export, world)
        assert world.sum_metric("piece_received_bytes") - before < MAX_PATCH_BYTES

    run_in_cluster(test)


@pytest.mark.slow
def test_reader_rebuilds_only_requested_range() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await publish(world, 1)
        before = world.sum_metric("piece_received_bytes")
        await world.read_ranges("n1", "model", [(0.9, 100), (0.1, 100)])
        assert 0 < world.sum_metric("patch_rebuilt_bytes") < SIZE
        await export(world)
        assert world.sum_metric("piece_received_bytes") - before < MAX_PATCH_BYTES

    run_in_cluster(test)


@pytest.mark.slow
def test_replica_receives_patch_when_copies_are_wanted() -> None:
    async def test(world: SimCluster) -> None:
        await publish(world, 0, copies=3)
        before = world.sum_metric("piece_received_bytes")
        await publish(world, 1)
        assert world.sum_metric("piece_received_bytes") - before < 2 * MAX_PATCH_BYTES
        assert world.sum_metric("patch_rebuilt_bytes") == 2 * SIZE

    run_in_cluster(test)


@pytest.mark.slow
def test_directory_is_patched_when_each_file_shifts_differently() -> None:
    async def publish_shards(world: SimCluster, number: int) -> int:
        content, header = list_versions()[number], b"h" * (3 + 5 * number)
        shards = (content[start : start + SIZE // 5] for start in range(0, SIZE, SIZE // 5))
        tree: Tree = {f"shard-{at}": header + shard for at, shard in enumerate(shards)}
        write_tree(world.machines["n0"].disk, DATA_DIR / f"v{number}", tree)
        request = make_import_request(DATA_DIR / f"v{number}", "shards", replace=True)
        await world.run_on_node("n0", partial(SimNode.import_file, request=request))
        export = make_export_request("shards", f"v{number}", sync=True)
        result = await world.run_on_node("n1", lambda node: node.export(export))
        assert all(read(world, "n1", f"v{number}/{name}") == data for name, data in tree.items())
        return result.network_bytes

    async def test(world: SimCluster) -> None:
        world.machines["n1"].disk.make_dirs(DATA_DIR)
        await publish_shards(world, 0)
        assert await publish_shards(world, 1) < MAX_PATCH_BYTES

    run_in_cluster(test)


@pytest.mark.slow
def test_directory_patch_needs_neither_space_nor_work_for_shared_segments() -> None:
    shard = random.Random(1).randbytes(4 * SIZE)

    async def publish_directory(world: SimCluster, number: int) -> int:
        tree: Tree = {"adapter": list_versions()[number], "shard": shard}
        write_tree(world.machines["n0"].disk, DATA_DIR / f"v{number}", tree)
        request = make_import_request(DATA_DIR / f"v{number}", "model", replace=True)
        await world.run_on_node("n0", partial(SimNode.import_file, request=request))
        export = make_export_request("model", f"v{number}", sync=True)
        result = await world.run_on_node("n1", lambda node: node.export(export))
        assert all(read(world, "n1", f"v{number}/{name}") == data for name, data in tree.items())
        await trio.sleep(1)  # For the announcement.
        return result.network_bytes

    async def test(world: SimCluster) -> None:
        world.machines["n1"].disk.make_dirs(DATA_DIR)
        await publish_directory(world, 0)
        world.node("n1").services.store.quota.limit_bytes = 7 * SIZE
        assert await publish_directory(world, 1) < SIZE // 10
        [patch] = get_current(world, "n1", "model").signed.manifest.patches
        listing_bytes = PIECE_BYTES
        assert world.sum_metric("patch_rebuilt_bytes") == SIZE + listing_bytes
        assert patch.unshared_bytes == SIZE + listing_bytes

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_patch_starts_from_restored_version_when_rolled_back() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await publish(world, 1)
        await export(world)
        await world.rollback("n0", "model")
        assert await export(world) == 0
        await publish(world, 2)
        assert await export(world) < 2 * MAX_PATCH_BYTES

    run_in_cluster(test)


# New tags


async def export_tag(world: SimCluster, tag: str, number: int, machine: str = "n1") -> int:
    """Export a tag, check that it is version `number`, and return the bytes downloaded."""
    world.machines[machine].disk.make_dirs(DATA_DIR)
    request = ExportRequest(TaskQuery("model", tag), DATA_DIR / tag, sync=True)
    result = await world.run_on_node(machine, lambda node: node.export(request))
    assert read(world, machine, tag) == list_versions()[number]
    await trio.sleep(1)  # For the announcement.
    return result.network_bytes


async def add_tag(
    world: SimCluster, tag: str, number: int, machine: str = "n0", **options: Any
) -> None:
    await world.import_content(
        machine, "model", 0, tag=tag, content=list_versions()[number], **options
    )


def list_bases(world: SimCluster, tag: str, machine: str = "n0") -> list[bytes]:
    patches = get_current(world, machine, "model", tag).signed.manifest.patches
    return [patch.base for patch in patches]


@pytest.mark.slow
@pytest.mark.parametrize("retention", ["keep", "cache"])
def test_new_tag_gets_one_patch_from_newest_tag(retention: str) -> None:
    async def test(world: SimCluster) -> None:
        await add_tag(world, "z", 0, retention=retention)
        await export_tag(world, "z", 0)
        for number, (previous, tag) in enumerate([("z", "a"), ("a", "m")], 1):
            await add_tag(world, tag, number, retention=retention)
            assert list_bases(world, tag) == [get_current(world, "n0", "model", previous).blob_id]
            assert await export_tag(world, tag, number) < MAX_PATCH_BYTES

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_new_tag_gets_patch_when_receiver_has_base_under_other_name() -> None:
    async def test(world: SimCluster) -> None:
        await add_tag(world, "stable", 0)
        await export_tag(world, "stable", 0)
        await add_tag(world, "v1", 0)
        await add_tag(world, "v2", 1)
        assert await export_tag(world, "v2", 1) < MAX_PATCH_BYTES

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_new_tag_gets_patch_when_importer_has_restarted() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "model", 1)
        await seed(world)
        await world.stop("n0")
        await world.start("n0")
        await world.wait_converged(2)
        await add_tag(world, "v2", 1)
        assert await export_tag(world, "v2", 1) < MAX_PATCH_BYTES

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_new_tag_gets_patch_when_importer_is_confined_to_prefix() -> None:
    async def test(world: SimCluster) -> None:
        await add_tag(world, "v1", 0, "n1")
        await export_tag(world, "v1", 0, "n0")
        await add_tag(world, "v2", 1, "n1")
        assert await export_tag(world, "v2", 1, "n0") < MAX_PATCH_BYTES

    run_in_cluster(test, nodes=1, peers=1, prefixes=["model"])


@pytest.mark.slow
def test_new_tag_skips_deleted_tags_and_conflict_copies() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await add_tag(world, "deleted", 1)
        await world.node("n0").delete(DeleteRequest(task=TaskQuery("model", "deleted")))
        await add_tag(world, f"{CONFLICT_TAG_PREFIX}0", 2)
        await add_tag(world, "v2", 3)
        assert list_bases(world, "v2") == [get_current(world, "n0", "model").blob_id]

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_new_tag_lists_no_patch_when_base_was_deleted_unnoticed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def assume_slow_holder(*_arguments: object) -> float:
        return 0.0

    async def test(world: SimCluster) -> None:
        await seed(world)
        with intercept_requests(world, "n2", ReconcileRequest, lose_request):
            await world.node("n2").delete(make_delete_request("model", timeout_s=0.5))
            assert list_states(world, "n0", "model") == ["current"]
            await add_tag(world, "v2", 1)
        assert not list_bases(world, "v2")

    monkeypatch.setattr(patch_policy.PatchPolicy, "poll_slowest_rate", assume_slow_holder)
    run_in_cluster(test)


# Fallback to a whole download


@pytest.mark.slow
def test_export_downloads_whole_version_when_patch_holder_is_gone() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await publish(world, 1)
        await export(world, "n2")
        await world.kill("n0")
        started_at = trio.current_time()
        assert await export(world) == SIZE
        assert trio.current_time() - started_at < 10
        assert count_failures(world, "unavailable") == 1

    run_in_cluster(test, nodes=4)


@pytest.mark.slow
def test_export_downloads_whole_version_when_patch_is_corrupt() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await publish(world, 1)
        await export(world)
        await publish(world, 2)
        await world.read_ranges("n1", "model", [(0, 1)])
        await trio.sleep(10)
        patch = list_patches(world, "n1")[0]
        flip_bit(world, "n1", patch, patch.size // 2)
        assert 0 < await export(world) < SIZE
        assert count_failures(world, "invalid") == 1

    run_in_cluster(test)


@pytest.mark.slow
def test_export_downloads_remaining_pieces_when_base_is_corrupt() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        flip_bit(world, "n1", get_current(world, "n1", "model"), SIZE // 2)
        await publish(world, 1)
        assert SIZE // 2 <= await export(world) < SIZE // 2 + MAX_PATCH_BYTES

    run_in_cluster(test)


@pytest.mark.slow
def test_export_evicts_base_when_only_one_version_fits() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        world.node("n1").services.store.quota.limit_bytes = SIZE + PIECE_BYTES
        await publish(world, 1)
        assert await export(world) == SIZE
        assert list_states(world, "n1", "model") == ["current"]

    run_in_cluster(test)


@pytest.mark.slow
def test_export_keeps_base_when_other_content_can_be_evicted() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "other", SIZE)
        await world.export("n1", "other", sync=True)
        await seed(world)
        world.node("n1").services.store.quota.limit_bytes = 2 * SIZE + 2 * PIECE_BYTES
        await publish(world, 1)
        assert await export(world) < MAX_PATCH_BYTES

    run_in_cluster(test)


@pytest.mark.slow
def test_export_keeps_base_when_space_runs_out_during_patch_download() -> None:
    async def test(world: SimCluster) -> None:
        async def lower_quota() -> None:
            while not list_patches(world, "n1"):  # noqa: ASYNC110
                await trio.sleep(0.0001)
            world.node("n1").services.store.quota.limit_bytes = 2 * SIZE + 2 * PIECE_BYTES

        await seed(world)
        await world.import_content("n0", "other", SIZE)
        await world.export("n1", "other", sync=True)
        await publish(world, 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lower_quota)
            assert await export(world) < MAX_PATCH_BYTES
        assert list_states(world, "n1", "other") == []

    run_in_cluster(test)


@pytest.mark.slow
def test_import_succeeds_when_patch_exceeds_quota() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        world.node("n0").services.store.quota.limit_bytes = 2 * SIZE + 100
        await publish(world, 1)
        assert await export(world) == SIZE
        assert get_used_bytes(world, "n0") == 2 * SIZE

    run_in_cluster(test, store=StoreConfig(min_free="0%"))


# Outages


async def inject_during_patch(world: SimCluster, fault: AnyFault) -> None:
    """Inject `fault` once n1 has a part of a patch from n0."""
    world.node("n0").services.limits.upload.set_rate(MAX_PATCH_BYTES // 10, trio.current_time())
    while not world.node("n1").metrics.value("patch_received_bytes"):  # noqa: ASYNC110 (no event)
        await trio.sleep(0.001)
    await FaultInjector(world).inject(fault)


@pytest.mark.slow
@pytest.mark.parametrize("node", ["n0", "n1"])
@pytest.mark.parametrize("outage_s", [9, 25, 230])
def test_export_keeps_patch_when_link_is_lost(node: str, outage_s: float) -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await publish(world, 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(inject_during_patch, world, Isolation(node=node, for_s=outage_s))
            result = await world.export("n1", "model", timeout_s=outage_s + 3 * STALL_TIMEOUT_S)
        assert result.network_bytes < MAX_PATCH_BYTES

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("fault_type", [Isolation, StreamsBlocked])
def test_export_keeps_patch_when_outage_precedes_its_first_byte(
    fault_type: type[Isolation | StreamsBlocked],
) -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await publish(world, 1)
        await FaultInjector(world).inject(fault_type(node="n0", for_s=25))
        assert await export(world) < MAX_PATCH_BYTES

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("timeout_s", "error", "expected_s"), [(600, NodeUnreachable, 300), (80, TimedOut, 80)]
)
def test_export_fails_and_names_holder_of_patch_that_never_returns(
    timeout_s: float, error: type[Exception], expected_s: float
) -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await publish(world, 1)
        started_at = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(inject_during_patch, world, Kill(node="n0"))
            with pytest.raises(error, match="n0"):
                await world.export("n1", "model", timeout_s=timeout_s)
        assert expected_s - 1 < trio.current_time() - started_at < expected_s + 20

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_export_downloads_whole_version_when_other_holder_ends_outage() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await publish(world, 1)
        await export(world, "n2")
        await world.stop("n2")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(world.export, "n1", "model", timeout_s=600))
            await inject_during_patch(world, Kill(node="n0"))
            await trio.sleep(100)
            assert not count_failures(world, "unavailable")
            await world.start("n2")
            returned_at = trio.current_time()
        assert trio.current_time() - returned_at < 4 * STALL_TIMEOUT_S
        assert count_failures(world, "unavailable") == 1

    run_in_cluster(test, nodes=5)


# Whether a patch is used


@pytest.mark.slow
def test_import_creates_no_patch_when_no_other_node_has_base() -> None:
    async def test(world: SimCluster) -> None:
        await publish(world, 0)
        await publish(world, 1)
        assert not list_patches(world, "n0")

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("alphabet", [bytes(range(256)), b"ab"], ids=["random", "compressible"])
def test_import_creates_no_patch_when_content_is_unrelated(alphabet: bytes) -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        content = bytes(random.Random(1).choices(alphabet, k=SIZE))
        await world.import_content("n0", "model", SIZE, content=content, replace=True)
        assert not list_patches(world, "n0")

    run_in_cluster(test)


@pytest.mark.slow
def test_import_creates_no_patch_when_disabled() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await publish(world, 1)
        assert await export(world) == SIZE

    run_in_cluster(test, transfer=TransferConfig(leaf_size_bytes=PIECE_BYTES, patches=False))


@pytest.mark.slow
def test_import_creates_patch_only_when_link_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(patch_policy, "APPLIED_BYTES_PER_S", SIZE)

    async def test(world: SimCluster) -> None:
        await seed(world)
        await publish(world, 1)
        assert not list_patches(world, "n0")
        await export(world)
        world.node("n1").services.limits.update(LimitsChange(download_rate=SIZE // 10))
        await publish(world, 2)
        assert await export(world) < MAX_PATCH_BYTES

    run_in_cluster(test)


@pytest.mark.slow
def test_export_skips_patch_when_own_link_is_fast(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(patch_policy, "APPLIED_BYTES_PER_S", SIZE)

    async def test(world: SimCluster) -> None:
        await seed(world)
        world.node("n2").services.limits.update(LimitsChange(download_rate=SIZE // 10))
        await export(world, "n2")
        await publish(world, 1)
        assert await export(world, "n1") == SIZE
        assert await export(world, "n2") < MAX_PATCH_BYTES

    run_in_cluster(test)


@pytest.mark.parametrize(
    ("rate", "patch_bytes", "patch_count", "is_faster"),
    [
        (150e6, 250_000_000, 1, True),
        (250e6, 250_000_000, 1, False),
        (250e6, 10_000_000, 1, True),
        (250e6, 150_000_000, 3, True),
    ],
    ids=["dense on slow link", "dense", "sparse", "chain of sparse"],
)
def test_policy_expects_dense_patch_to_decode_more_slowly(
    rate: float, patch_bytes: int, patch_count: int, is_faster: bool
) -> None:
    assert patch_policy.is_patch_faster(rate, 10**9, patch_bytes, patch_count) == is_faster


@pytest.mark.parametrize(("gbit_per_s", "is_patched"), [(1.5, True), (3, False)])
def test_policy_skips_patch_above_documented_link_rate(gbit_per_s: float, is_patched: bool) -> None:
    rate = patch_policy.MEASURED_RATE_FACTOR * gbit_per_s * 1e9 / 8
    assert patch_policy.is_patch_faster(rate, 10**9, 10**7) == is_patched


# Storage


@pytest.mark.slow
def test_patch_counts_towards_quota_but_is_not_listed() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await publish(world, 1)
        await export(world)
        for name in ("n0", "n1"):
            (patch,) = list_patches(world, name)
            assert get_used_bytes(world, name) >= 2 * SIZE + patch.size
            assert [
                (task.name, task.size)
                for task in world.node(name).services.store_lister.list_tasks()
            ] == [("model", SIZE)]
            with pytest.raises(EntryNotFound):
                await read_content(world, name, "model", blob_id=patch.blob_id.hex())

    run_in_cluster(test)


@pytest.mark.slow
def test_patches_are_removed_when_no_version_lists_them() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        for number in range(1, len(list_versions())):
            await publish(world, number)
            await export(world)
        # The previous version lists one more, for the case of a rollback.
        assert len(list_patches(world, "n0")) == len(list_patches(world, "n1")) == MAX_PATCHES + 1

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("is_offline", [False, True], ids=["online", "offline"])
def test_delete_removes_patches(is_offline: bool) -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await publish(world, 1)
        await export(world)
        if is_offline:
            await world.stop("n1")
        await world.delete("n0", "model")
        if is_offline:
            await world.start("n1")
        await world.expect_eventually(
            "all space is free",
            lambda: get_used_bytes(world, "n0") == get_used_bytes(world, "n1") == 0,
            within_s=30,
        )

    run_in_cluster(test)


@pytest.mark.slow
def test_expiry_removes_patches_when_expiring_version_was_never_fetched() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await publish(world, 1)
        await export(world)
        await publish(world, 2, ttl_s=30)
        await trio.sleep(10)
        assert list_patches(world, "n1")
        await world.expect_eventually(
            "all space is free", lambda: get_used_bytes(world, "n1") == 0, within_s=60
        )

    run_in_cluster(test)


@pytest.mark.slow
def test_patch_is_served_when_publisher_has_restarted() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await publish(world, 1)
        await world.kill("n0", power_loss=True)
        await world.start("n0")
        await world.wait_converged(3)
        assert await export(world) < MAX_PATCH_BYTES

    run_in_cluster(test)


@pytest.mark.slow
def test_copy_lists_no_patches() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await publish(world, 1)
        await world.copy("n0", "model", "alias")
        assert not get_current(world, "n0", "alias").signed.manifest.patches

    run_in_cluster(test)


@pytest.mark.slow
def test_import_lists_no_patch_when_base_was_replaced_unnoticed() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        await world.import_content("n2", "model", 1, replace=True)
        await publish(world, 1)
        assert not get_current(world, "n0", "model").signed.manifest.patches

    run_in_cluster(test)


@pytest.mark.slow
def test_import_lists_no_patch_when_base_was_deleted_unnoticed() -> None:
    """The patch would reveal most of the deleted content."""

    async def test(world: SimCluster) -> None:
        await seed(world)
        with intercept_requests(world, "n2", ReconcileRequest, lose_request):
            await world.node("n2").delete(make_delete_request("model", timeout_s=0.5))
            await publish(world, 1)
        assert not get_current(world, "n0", "model").signed.manifest.patches

    run_in_cluster(test)


@pytest.mark.slow
def test_import_creates_patch_when_holder_does_not_report_its_rate() -> None:
    async def test(world: SimCluster) -> None:
        await seed(world)
        with intercept_requests(world, "n0", DownloadRateRequest, lose_request):
            await publish(world, 1)
        assert list_patches(world, "n0")

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_node_neither_uses_nor_creates_patches_when_only_it_disables_them() -> None:
    async def test(world: SimCluster) -> None:
        disabled = TransferConfig(leaf_size_bytes=PIECE_BYTES, patches=False)
        await world.start(world.add_machine(transfer=disabled).name)
        await world.wait_converged(3)
        await seed(world)
        await export(world, "n2")
        await publish(world, 1)
        assert await export(world, "n1") < MAX_PATCH_BYTES
        assert await export(world, "n2") == SIZE
        await publish(world, 2, "n2")
        assert not list_patches(world, "n2")

    run_in_cluster(test, nodes=2)
