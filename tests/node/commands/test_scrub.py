"""Tests that corruption on disk is found and repaired before the content is requested."""

import errno
from contextlib import closing
from unittest.mock import patch

import pytest
import trio

from gossipcache.errors import IntegrityError, TimedOut
from gossipcache.model.config import StoreConfig, TransferConfig
from gossipcache.requests import ExportRequest
from tests.node.harness import (
    DATA_DIR,
    PIECE_BYTES,
    SimCluster,
    get_stored_blob,
    make_delete_request,
    make_export_request,
    make_import_request,
    query,
    read,
    run_in_cluster,
)
from tests.node.helpers import flip_bit, get_current, list_complete

SIZE = 4 * PIECE_BYTES


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_readable", "bad"), [(True, 1), (False, 0)], ids=["flipped bit", "unreadable digests"]
)
def test_background_scrub_repairs_corruption(
    is_readable: bool, bad: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossipcache.node.commands.scrub.SCRUB_AGE_S", 100.0)
    monkeypatch.setattr("gossipcache.node.commands.scrub.SCRUB_SCAN_INTERVAL_S", 10.0)

    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.export("n1", "report")
        node, disk = world.node("n1"), world.machines["n1"].disk
        if is_readable:
            flip_bit(world, "n1", "report", PIECE_BYTES + 5)
        else:
            disk.fail_next("read")
        await trio.sleep(150.0)
        assert node.metrics.value("pieces_corrupt") == bad
        assert (
            await world.run_on_node("n1", lambda node: node.services.verifier.verify(None))
        ).rotten == ()

    run_in_cluster(test, store=StoreConfig(gc_interval_s=10.0))


@pytest.mark.slow
def test_verify_ignores_missing_pieces_of_partial_download() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", 8 * SIZE)
        with pytest.raises(TimedOut):
            await world.export("n1", "report", timeout_s=2.0)
        found = await world.run_on_node("n1", lambda node: node.services.verifier.verify(None))
        assert (found.checked, found.rotten) == (1, ())
        (task,) = world.node("n1").services.store_lister.list_tasks()
        assert 0 < task.pieces_present < task.pieces

    slow = TransferConfig(leaf_size_bytes=PIECE_BYTES, upload_rate=SIZE)
    run_in_cluster(test, transfer=slow)


@pytest.mark.slow
def test_verify_reports_unrepairable_task_and_continues() -> None:
    async def test(world: SimCluster) -> None:
        for cid in ("report", "table"):
            await world.import_content("n0", cid, SIZE)
        flip_bit(world, "n0", "report", 5)
        found = await world.run_on_node("n0", lambda node: node.services.verifier.verify(None))
        assert (found.checked, [bad.repaired for bad in found.rotten]) == (2, [False])

    run_in_cluster(test)


@pytest.mark.slow
def test_verify_reports_task_as_lost_when_all_copies_are_corrupt() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        flip_bit(world, "n0", "report", 5)
        for _ in range(2):
            started = trio.current_time()
            (task,) = (
                await world.run_on_node("n0", lambda node: node.services.verifier.verify(None))
            ).rotten
            assert (task.bad, task.repaired, task.lost) == ((0,), False, True)
            assert "'report'" in task.cause
            assert trio.current_time() - started < 10.0

    run_in_cluster(test)


def corrupt_sidecar(world: SimCluster, machine: str, cid: str) -> None:
    files = world.node(machine).services.store.files
    path = files.get_sidecar_path(get_stored_blob(world, machine, cid).location.file_number)
    world.machines[machine].disk.flip_bit(path, 20)


@pytest.mark.slow
def test_export_reports_corruption_when_only_holder_has_corrupt_sidecar_and_content() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        flip_bit(world, "n0", "report", 5)
        corrupt_sidecar(world, "n0", "report")
        with pytest.raises(IntegrityError):
            await world.export("n1", "report")

    run_in_cluster(test)


@pytest.mark.slow
def test_digest_check_keeps_last_copy_when_only_its_sidecar_is_corrupt() -> None:
    async def test(world: SimCluster) -> None:
        result = await world.import_content("n0", "report", SIZE)
        await world.export("n1", "report")
        await world.kill("n0")
        corrupt_sidecar(world, "n1", "report")
        request = ExportRequest(task=query("report", digest=result.digest), path=DATA_DIR / "out")
        await world.run_on_node("n1", lambda node: node.export(request))
        assert list_complete(world, "n1") == ["report"]

    run_in_cluster(test)


@pytest.mark.slow
def test_linked_file_is_still_served_after_append() -> None:
    async def test(world: SimCluster) -> None:
        content = bytes(range(256)) * (SIZE // 256)
        log = world.machines["n0"].write_user_file("log", content)
        await world.run_on_node(
            "n0", lambda node: node.import_file(make_import_request(log, "log", link=True))
        )
        with closing(world.machines["n0"].disk.open(log, "write")) as file:
            file.write_at(SIZE, b"more")
        world.machines["n1"].disk.make_dirs(DATA_DIR)
        await world.run_on_node("n1", lambda node: node.export(make_export_request("log", "out")))
        assert read(world, "n1", "out") == content

    run_in_cluster(test)


@pytest.mark.slow
def test_export_waits_while_holder_reverifies_linked_file() -> None:
    async def test(world: SimCluster) -> None:
        content = bytes(range(256)) * (SIZE // 256)
        store, log = (
            world.node("n0").services.store,
            world.machines["n0"].write_user_file("log", content),
        )
        await world.run_on_node(
            "n0", lambda node: node.import_file(make_import_request(log, "log", link=True))
        )
        with closing(world.machines["n0"].disk.open(log, "write")) as file:
            file.write_at(0, content[:1])
        world.machines["n1"].disk.make_dirs(DATA_DIR)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                world.run_on_node, "n1", lambda node: node.export(make_export_request("log", "out"))
            )
            with patch.object(store.verifier, "verify", side_effect=OSError(errno.ENOMEM, "busy")):
                await trio.sleep(20.0)
        assert read(world, "n1", "out") == content

    run_in_cluster(test, store=StoreConfig(gc_interval_s=10.0))


@pytest.mark.slow
def test_failed_reverification_is_retried_with_backoff() -> None:
    async def test(world: SimCluster) -> None:
        node, log = world.node("n0"), world.machines["n0"].write_user_file("log", b"x" * SIZE)
        await node.import_file(make_import_request(log, "log", link=True))
        store = node.services.store
        with closing(world.machines["n0"].disk.open(log, "write")) as file:
            file.write_at(0, b"x")
        with pytest.raises(IntegrityError):
            store.reader.open(get_current(world, "n0", "log").blob_id)
        with patch.object(
            store.verifier, "verify", side_effect=OSError(errno.ENOMEM, "busy")
        ) as verify:
            await trio.sleep(100.0)
        assert 3 < verify.call_count < 20
        await trio.sleep(30.0)
        assert list_complete(world, "n0") == ["log"]

    run_in_cluster(test, nodes=1, store=StoreConfig(gc_interval_s=10.0))


@pytest.mark.slow
def test_holder_serves_content_after_catalog_corruption() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        catalog = world.node("n0").services.config.home / "store" / "index"
        await world.kill("n0")
        disk = world.machines["n0"].disk
        for offset in range(200):
            disk.flip_bit(catalog, offset)
        await world.start("n0")
        await trio.sleep(10.0)
        (holder,) = (await world.stat("n1", "report")).holders
        assert holder.complete
        await world.export("n1", "report")

    run_in_cluster(test)


def test_verifying_finds_no_damage_when_blob_has_just_been_removed() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        blob_id, services = get_current(world, "n0", "report").blob_id, world.node("n0").services
        await world.run_on_node("n0", lambda node: node.delete(make_delete_request("report")))
        verify = services.fetcher.drop_corrupt_pieces
        assert await world.run_on_node("n0", lambda _: verify(blob_id)) == ()

    run_in_cluster(test, nodes=1)
