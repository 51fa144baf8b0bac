"""Tests that a full store evicts the least recently used blobs, and never one that must stay."""

import errno
from functools import partial
from unittest.mock import patch

import pytest
import trio

from gossipcache.errors import IntegrityError, NoSpace
from gossipcache.model.config import StoreConfig
from gossipcache.model.results import BatchItemResult, GcResult, ImportResult
from gossipcache.node.commands.export import NOT_CACHED_WARNING
from gossipcache.requests import PinRequest
from sim.cluster.client import SimNode
from sim.storage.inodes import Defect
from tests.node.harness import (
    PIECE_BYTES,
    SimCluster,
    make_delete_request,
    make_import_request,
    query,
    run_in_cluster,
)
from tests.node.helpers import (
    copy_name,
    delete_local,
    download_first_piece,
    export_content,
    get_content_path,
    get_current,
    import_latest,
    list_complete,
    list_states,
    make_content,
    request_copy,
    sign_next_version,
)

SIZE = 4 * PIECE_BYTES
FOUR_FILE_STORE = StoreConfig(quota_bytes=4 * SIZE + PIECE_BYTES)


async def fill_store(world: SimCluster) -> None:
    """Fill n1 with spare copies of `a`, `b`, `c` and `d`, used in that order."""
    for cid in "abcd":
        await world.import_content("n0", cid, SIZE)
        await world.export("n1", cid)
        await trio.sleep(2.0)


@pytest.mark.slow
def test_export_evicts_least_recently_used() -> None:
    async def test(world: SimCluster) -> None:
        await fill_store(world)
        await world.export("n1", "a")  # This makes `b` the least recently used.
        await world.import_content("n2", "e", 2 * SIZE)
        await world.export("n1", "e")
        assert list_complete(world, "n1") == ["a", "d", "e"]

    run_in_cluster(test, store=FOUR_FILE_STORE)


@pytest.mark.slow
def test_file_and_stream_imports_evict_least_recently_used() -> None:
    async def test(world: SimCluster) -> None:
        await fill_store(world)
        await world.import_content("n1", "e", SIZE)
        assert list_complete(world, "n1") == ["b", "c", "d", "e"]
        await world.import_stream("n1", "f", SIZE, chunk_bytes=PIECE_BYTES, interval_s=0.01)
        assert list_complete(world, "n1") == ["c", "d", "e", "f"]

    run_in_cluster(test, store=FOUR_FILE_STORE)


@pytest.mark.slow
def test_evicted_file_is_removed_later_when_first_attempt_fails() -> None:
    async def test(world: SimCluster) -> None:
        await fill_store(world)
        disk, path = world.machines["n1"].disk, get_content_path(world, "n1", "a")
        disk.medium.defects.append(Defect(failing_operation="remove", count=1))
        await world.import_content("n1", "e", SIZE)
        assert list_complete(world, "n1") == ["b", "c", "d", "e"]
        await trio.sleep(5.0)
        assert disk.stat(path) is None

    run_in_cluster(test, store=FOUR_FILE_STORE)


@pytest.mark.slow
def test_batch_import_evicts_least_recently_used() -> None:
    async def test(world: SimCluster) -> None:
        await fill_store(world)
        machine, found = world.machines["n1"], dict[int, BatchItemResult]()
        paths = [machine.write_user_file(cid, cid.encode() * SIZE) for cid in "ef"]
        requests = [make_import_request(path, path.name) for path in paths]
        await world.run_on_node("n1", lambda node: node.import_files(requests, found.__setitem__))
        assert [type(found[number]) for number in range(2)] == [ImportResult, ImportResult]
        assert list_complete(world, "n1") == ["c", "d", "e", "f"]

    run_in_cluster(test, store=FOUR_FILE_STORE)


@pytest.mark.slow
def test_eviction_keeps_pinned_open_and_last_copies() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "last", SIZE)
        await world.export("n1", "last", sync=True)
        assert await delete_local(world, "n0", "last")
        await world.import_content("n0", "spare", SIZE)
        for cid in ("pinned", "busy", "spare"):
            if cid != "spare":
                await world.import_content("n0", cid, SIZE)
            await world.export("n1", cid)
            await trio.sleep(2.0)
        await world.run_on_node("n1", lambda node: node.pin(PinRequest(query("pinned"))))
        async with world.node("n1").open_reader(query("busy")):
            await world.import_content("n2", "new", SIZE)
            await world.export("n1", "new")
            assert list_complete(world, "n1") == ["busy", "last", "new", "pinned"]
            await world.import_content("n2", "large", 3 * SIZE)
            assert (await world.export("n1", "large")).warnings == (NOT_CACHED_WARNING,)
        assert list_complete(world, "n1") == ["busy", "last", "pinned"]

    run_in_cluster(test, store=FOUR_FILE_STORE)


def test_eviction_keeps_a_copy_that_waits_to_be_verified() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0, SIZE), retention="cache")
        services, blob_id = world.node("n0").services, get_current(world, "n0", "latest").blob_id
        world.machines["n0"].disk.remove(get_content_path(world, "n0", "latest"))
        with pytest.raises(IntegrityError):
            services.store.reader.open(blob_id)

        await world.run_on_node(
            "n0", lambda _: services.evictor.evict_for(4 * SIZE, last_copies=True)
        )

        assert list_states(world, "n0") == ["current"]

    run_in_cluster(test, nodes=1, store=FOUR_FILE_STORE)


@pytest.mark.slow
def test_import_evicts_nothing_when_content_exceeds_quota() -> None:
    async def test(world: SimCluster) -> None:
        await fill_store(world)
        with pytest.raises(NoSpace):
            await world.import_content("n1", "huge", 5 * SIZE)
        assert list_complete(world, "n1") == ["a", "b", "c", "d"]

    run_in_cluster(test, store=FOUR_FILE_STORE)


@pytest.mark.slow
def test_content_replaced_by_another_node_is_evictable_immediately() -> None:
    async def test(world: SimCluster) -> None:
        for publisher in ("n0", "n1"):
            for cid in "abcd":
                path = world.machines[publisher].write_user_file(
                    cid, publisher.encode() + cid.encode() * SIZE
                )
                request = make_import_request(path, cid, replace=True)
                await world.run_on_node(publisher, partial(SimNode.import_file, request=request))
        for cid in "efgh":
            await world.import_content("n0", cid, SIZE)
        assert list_complete(world, "n0") == ["e", "f", "g", "h"]
        assert list_complete(world, "n1") == ["a", "b", "c", "d"]

    run_in_cluster(test, store=FOUR_FILE_STORE)


@pytest.mark.slow
def test_repeated_replacement_does_not_exhaust_quota() -> None:
    async def test(world: SimCluster) -> None:
        for number in range(40):
            await import_latest(world, f"n{number // 4 % 3}", make_content(number, SIZE))
        assert await export_content(world, "n1") == make_content(39, SIZE)

    run_in_cluster(test, store=FOUR_FILE_STORE)


@pytest.mark.slow
@pytest.mark.parametrize("is_alias_spare", [False, True])
def test_shared_blob_is_evicted_only_when_every_name_is_spare(is_alias_spare: bool) -> None:
    async def test(world: SimCluster) -> None:
        await fill_store(world)
        await copy_name(world, "n1", "a", "alias")
        if not is_alias_spare:
            request = make_delete_request("alias", local=True)
            await world.run_on_node("n0", lambda node: node.delete(request))
        await trio.sleep(2.0)
        for cid in "bcd":
            await world.export("n1", cid)
        await world.import_content("n1", "e", SIZE)
        kept = ["b"] if is_alias_spare else ["a", "alias"]
        assert list_complete(world, "n1") == [*kept, "c", "d", "e"]

    run_in_cluster(test, store=FOUR_FILE_STORE)


@pytest.mark.slow
def test_holder_that_missed_rollback_is_not_counted() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0))
        await export_content(world, "n1")
        stale = world.node("n1").services.reconciler
        with patch.object(stale, "apply"):
            await import_latest(world, "n0", make_content(1))
            await world.run_on_node("n0", lambda node: node.rollback(query("latest")))
            assert not await delete_local(world, "n0", "latest")
        await trio.sleep(15.0)
        assert await delete_local(world, "n0", "latest")

    run_in_cluster(test)


@pytest.mark.slow
def test_last_copy_with_cache_retention_is_evicted_after_spare_copies() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "kept", SIZE)
        await import_latest(world, "n1", make_content(0, SIZE), retention="cache", ttl_s=3600.0)
        await world.import_content("n0", "spare", SIZE)
        await world.export("n1", "spare", sync=True)
        for cid in "ab":
            await world.import_content("n1", cid, SIZE)
        assert list_complete(world, "n1") == ["a", "b", "kept", "latest"]
        await world.import_content("n1", "c", SIZE)
        assert list_complete(world, "n1") == ["a", "b", "c", "kept"]
        with pytest.raises(NoSpace):
            await world.import_content("n1", "d", SIZE)

    run_in_cluster(test, store=FOUR_FILE_STORE)


def test_eviction_finds_expired_task_without_inspecting_others() -> None:
    async def test(world: SimCluster) -> None:
        for cid in "abc":
            await world.import_content("n0", cid, SIZE, ttl_s=3600.0)
        await import_latest(world, "n0", make_content(0, SIZE), ttl_s=5.0)
        await trio.sleep(10.0)
        await world.run_on_node("n0", lambda node: node.services.records.sync_clock(5.0))
        catalog = world.node("n0").services.store.catalog
        others = {get_current(world, "n0", cid).task_id for cid in "abc"}
        with patch.object(catalog, "get_references", wraps=catalog.get_references) as lookup:
            await world.run_on_node(
                "n0", lambda node: node.services.evictor.evict_for(SIZE, last_copies=False)
            )
        assert others.isdisjoint(call.args[0] for call in lookup.call_args_list)
        assert list_states(world, "n0") == []

    run_in_cluster(test, nodes=1, store=FOUR_FILE_STORE)


async def evict_all(world: SimCluster, machine: str) -> GcResult:
    """Collect garbage under a quota that leaves room for nothing."""
    world.node(machine).services.store.quota.limit_bytes = 1
    return await world.run_on_node(
        machine, lambda node: node.services.sweeper.sweep_and_collect_garbage()
    )


@pytest.mark.slow
def test_gc_evicts_only_partial_copies_when_no_scheduler_responds() -> None:
    """The node may have missed a rollback to the version that it takes to be replaced."""

    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0))
        await export_content(world, "n1")
        await import_latest(world, "n0", make_content(1))
        await world.import_content("n0", "partial", 16 * SIZE)
        await download_first_piece(world, "n1", "partial")
        assert list_states(world, "n1", "partial") == ["current"]
        await world.kill("n0")
        await evict_all(world, "n1")
        assert list_states(world, "n1", "partial") == []
        assert list_states(world, "n1") == ["previous"]

    run_in_cluster(test, nodes=1, peers=1)


@pytest.mark.slow
def test_gc_keeps_copy_that_another_node_is_publishing() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "old", SIZE)
        await world.export("n1", "old", sync=True)
        signed = sign_next_version(world, "n0", get_current(world, "n0", "old").signed, "new")
        assert (await request_copy(world, "n0", "n1", signed, "link")).is_complete
        await evict_all(world, "n1")
        assert list_states(world, "n1", "new") == ["unpublished"]

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_gc_keeps_wanted_copies_of_content_with_cache_retention() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0), retention="cache", copies=2)
        result = await evict_all(world, "n1")
        assert (result.removed, result.kept_last_copies) == ((), 1)

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_export_does_not_evict_last_copy_with_cache_retention() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n1", make_content(0, SIZE), retention="cache")
        await world.import_content("n0", "other", 4 * SIZE)
        assert (await world.export("n1", "other")).warnings == (NOT_CACHED_WARNING,)
        assert list_complete(world, "n1") == ["latest"]

    run_in_cluster(test, nodes=2, store=FOUR_FILE_STORE)


@pytest.mark.slow
def test_export_evicts_wanted_copy_with_cache_retention_when_another_exists() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0, SIZE), retention="cache", copies=2)
        await world.import_content("n0", "other", SIZE)
        world.node("n1").services.store.quota.limit_bytes = SIZE
        await world.export("n1", "other", sync=True)
        assert list_complete(world, "n1") == ["other"]

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_gc_dry_run_stops_once_quota_would_be_met() -> None:
    async def test(world: SimCluster) -> None:
        await fill_store(world)
        world.node("n1").services.store.quota.limit_bytes = 3 * SIZE
        assert (
            await world.node("n1").services.sweeper.sweep_and_collect_garbage(dry_run=True)
        ).freed_bytes == SIZE

    run_in_cluster(test, nodes=2)


def test_gc_keeps_import_when_other_machines_have_copies() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "model", SIZE)
        await world.export("n1", "model", sync=True)
        assert not (await evict_all(world, "n0")).removed
        assert (await evict_all(world, "n1")).removed

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_import_keeps_last_copy_when_it_also_has_name_with_cache_retention() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "kept", 0, content=make_content(0, SIZE))
        await world.export("n1", "kept", sync=True)
        assert await delete_local(world, "n0", "kept")
        await import_latest(world, "n1", make_content(0, SIZE), retention="cache")
        with pytest.raises(NoSpace):
            await world.import_content("n1", "other", 4 * SIZE)

    run_in_cluster(test, nodes=2, store=FOUR_FILE_STORE)


@pytest.mark.slow
def test_gc_keeps_only_newest_version_of_pinned_name() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0))
        await world.node("n1").pin(PinRequest(query("latest")))
        await trio.sleep(2.0)
        await import_latest(world, "n0", make_content(1))
        await trio.sleep(5.0)
        assert list_states(world, "n1") == ["current", "previous"]
        await evict_all(world, "n1")
        assert list_states(world, "n1") == ["current"]

    run_in_cluster(test, nodes=2)


def test_batch_import_retries_each_file_when_disk_refuses_whole_batch() -> None:
    async def test(world: SimCluster) -> None:
        machine, found = world.machines["n0"], dict[int, BatchItemResult]()
        paths = [machine.write_user_file(cid, cid.encode() * 100) for cid in "ab"]
        requests = [make_import_request(path, path.name) for path in paths]
        machine.disk.fail_next("sync", errno.ENOSPC)
        await world.run_on_node("n0", lambda node: node.import_files(requests, found.__setitem__))
        assert [type(found[number]) for number in range(2)] == [ImportResult, ImportResult]
        assert list_complete(world, "n0") == ["a", "b"]

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_gc_dry_run_does_not_list_copy_that_is_being_read() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "model", SIZE)
        await world.export("n1", "model", sync=True)
        node = world.node("n1")
        async with node.open_reader(query("model")):
            node.services.store.quota.limit_bytes = 1
            assert not (await node.services.sweeper.sweep_and_collect_garbage(dry_run=True)).removed

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_gc_keeps_pinned_version_when_next_one_is_not_published_yet() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", make_content(0))
        await world.node("n1").pin(PinRequest(query("latest")))
        await trio.sleep(2.0)
        await world.import_content("n0", "draft", SIZE)
        signed = sign_next_version(world, "n0", get_current(world, "n0", "draft").signed, "latest")
        assert (await request_copy(world, "n0", "n1", signed, "pending")).is_complete
        await evict_all(world, "n1")
        assert list_complete(world, "n1") == ["latest"]

    run_in_cluster(test, nodes=2)


def test_gc_evicts_empty_file_when_it_is_idle() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "empty", 0)
        await world.export("n1", "empty", sync=True)
        await trio.sleep(15.0)
        assert (await world.node("n1").services.sweeper.sweep_and_collect_garbage()).removed

    run_in_cluster(test, nodes=2, store=StoreConfig(idle_ttl_s=10.0, gc_interval_s=1e6))
