"""Tests for nodes with a full, failing or read-only disk."""

from unittest.mock import patch

import pytest
import trio

from gossipcache.errors import GossipcacheError, NoSpace, NotPermitted
from gossipcache.model.config import StoreConfig, TransferConfig
from gossipcache.model.ids import derive_task_id
from gossipcache.model.results import BatchItemResult, ExportResult
from gossipcache.node.commands.export import NOT_CACHED_WARNING
from gossipcache.requests import ExportRequest
from sim.cluster.cluster import HOME
from sim.storage.inodes import Defect
from tests.node.harness import (
    DATA_DIR,
    PIECE_BYTES,
    SimCluster,
    count_bytes_by_source,
    make_export_request,
    make_import_request,
    node_id,
    query,
    read,
    run_in_cluster,
)

Options = dict[str, object]
SIZE = 64 * PIECE_BYTES
RATE = SIZE // 8  # Transferring SIZE bytes takes eight seconds.


def list_outputs(world: SimCluster, machine: str) -> list[str]:
    """List the export outputs on a machine, including temporary files."""
    return [name for name in world.machines[machine].disk.list_dir(DATA_DIR) if "out" in name]


async def add_full_node(world: SimCluster) -> str:
    """Add a node with free disk space but no store quota, and return its name."""
    machine = world.add_machine(store=StoreConfig(quota_bytes=1))
    machine.disk.make_dirs(DATA_DIR)
    await world.start(machine.name)
    await world.wait_converged(len(world.machines))
    return machine.name


def fill_disk(world: SimCluster, machine: str, free_bytes: int = 0) -> None:
    """Shrink the machine's disk until only `free_bytes` are left."""
    disk = world.machines[machine].disk
    disk.medium.capacity_bytes += free_bytes - disk.free_bytes(DATA_DIR.parent)


@pytest.mark.slow
def test_running_download_completes_when_disk_fills_up() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        world.machines["n1"].disk.make_dirs(DATA_DIR)

        async def fill_midway() -> None:
            await trio.sleep(4.0)
            fill_disk(world, "n1")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(fill_midway)
            await world.run_on_node(
                "n1", lambda node: node.export(make_export_request("report", "out", link=True))
            )
        assert read(world, "n1", "out") == world.expected_contents["report", ""]
        assert world.node("n1").services.store_lister.list_tasks()[0].complete

    run_in_cluster(test, transfer=TransferConfig(leaf_size_bytes=PIECE_BYTES, upload_rate=RATE))


@pytest.mark.slow
def test_export_raises_no_space_until_space_is_freed() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        world.machines["n1"].disk.make_dirs(DATA_DIR)
        fill_disk(world, "n1", free_bytes=SIZE // 2)
        with pytest.raises(NoSpace):
            await world.run_on_node(
                "n1", lambda node: node.export(make_export_request("report", "out"))
            )
        assert list_outputs(world, "n1") == []
        fill_disk(world, "n1", free_bytes=3 * SIZE)
        await world.run_on_node(
            "n1", lambda node: node.export(make_export_request("report", "out"))
        )
        assert read(world, "n1", "out") == world.expected_contents["report", ""]

    run_in_cluster(test)


@pytest.mark.slow
def test_standalone_node_starts_and_deletes_on_full_disk() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "old", SIZE)
        await world.import_content("n0", "older", SIZE)
        await world.stop("n0")
        fill_disk(world, "n0")
        await world.start("n0")
        assert [task.name for task in world.node("n0").services.store_lister.list_tasks()] == [
            "old",
            "older",
        ]
        assert (await world.stat("n0", "old")).holders
        await world.delete("n0", "old")
        await world.delete("n0", "older", local=True, force=True)
        assert world.node("n0").services.store_lister.list_tasks() == ()
        assert world.machines["n0"].disk.free_bytes(DATA_DIR) > SIZE
        await world.import_content("n0", "new", SIZE)
        await world.kill("n0")
        await world.start("n0")
        assert [task.name for task in world.node("n0").services.store_lister.list_tasks()] == [
            "new"
        ]

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_batch_reports_no_space_for_each_item() -> None:
    async def test(world: SimCluster) -> None:
        cids = [f"report {number}" for number in range(5)]
        await world.import_many("n0", cids, 30_000)
        fill_disk(world, "n1")
        exported = await world.export_many("n1", cids)
        assert {type(exported[cid]) for cid in cids} == {NoSpace}
        paths = [
            world.machines["n1"].write_user_file(f"new {number}", bytes(30_000))
            for number in range(5)
        ]
        fill_disk(world, "n1")
        outcomes: dict[int, BatchItemResult] = {}
        requests = [make_import_request(path, f"new {number}") for number, path in enumerate(paths)]
        await world.run_on_node(
            "n1", lambda node: node.import_files(requests, outcomes.__setitem__)
        )
        assert [type(outcomes[number]) for number in range(5)] == [NoSpace] * 5

        fill_disk(world, "n1", free_bytes=SIZE)
        exported = await world.export_many("n1", cids)
        assert not any(isinstance(outcome, GossipcacheError) for outcome in exported.values())

    run_in_cluster(test)


@pytest.mark.slow
def test_small_export_bypasses_full_store() -> None:
    """The destination may be on a different disk than the store."""

    async def test(world: SimCluster) -> None:
        cids = ["one", "two"]
        await world.import_many("n0", cids, 30_000)
        name = await add_full_node(world)
        assert (await world.export(name, "one")).warnings == (NOT_CACHED_WARNING,)
        for outcome in (await world.export_many(name, cids)).values():
            assert isinstance(outcome, ExportResult)
            assert outcome.warnings == (NOT_CACHED_WARNING,)
        assert world.node(name).services.store_lister.list_tasks() == ()

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"link": True}, {"sync": True}], ids=str)
def test_large_export_bypasses_full_store(options: Options) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        name = await add_full_node(world)
        done = await world.run_on_node(
            name, lambda node: node.export(make_export_request("report", "out", **options))
        )
        assert read(world, name, "out") == world.expected_contents["report", ""]
        assert done.warnings == (NOT_CACHED_WARNING,)
        assert count_bytes_by_source(done) == {node_id(world, "n0"): SIZE}
        assert list_outputs(world, name) == ["out"]
        assert world.node(name).services.store_lister.list_tasks() == ()
        assert [holder.name for holder in (await world.stat("n0", "report")).holders] == ["n0"]

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("exists", [False, True])
def test_directory_export_bypasses_full_store(exists: bool) -> None:
    async def test(world: SimCluster) -> None:
        content = bytes(range(256)) * 1000
        await world.import_tree("n0", "site", {"one": content, "sub/two": content[7:]})
        name = await add_full_node(world)
        if exists:
            world.machines[name].disk.make_dirs(DATA_DIR / "out")
        done = await world.run_on_node(
            name, lambda node: node.export(make_export_request("site", "out"))
        )
        assert read(world, name, "out/one") == content
        assert read(world, name, "out/sub/two") == content[7:]
        assert done.warnings == (NOT_CACHED_WARNING,)
        assert world.machines[name].disk.list_dir(DATA_DIR) == ["out"]
        assert world.machines[name].disk.list_dir(DATA_DIR / "out") == ["one", "sub"]

    run_in_cluster(test)


@pytest.mark.slow
def test_concurrent_exports_bypass_full_store() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        name = await add_full_node(world)
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(world.export, name, "report")

    run_in_cluster(test)


@pytest.mark.slow
def test_export_with_pinned_digest_bypasses_full_store() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        digest = (await world.stat("n0", "report")).digest
        name = await add_full_node(world)
        task = query("report", digest=digest)
        request = ExportRequest(task=task, path=DATA_DIR / "out")
        await world.run_on_node(name, lambda node: node.export(request))
        assert read(world, name, "out") == world.expected_contents["report", ""]

    run_in_cluster(test)


@pytest.mark.slow
def test_export_error_blames_destination_when_its_disk_is_full() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        name = await add_full_node(world)
        fill_disk(world, name, free_bytes=SIZE // 2)
        with pytest.raises(NoSpace, match="destination disk"):
            await world.run_on_node(
                name, lambda node: node.export(make_export_request("report", "out"))
            )
        assert list_outputs(world, name) == []

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["write", "sync"])
def test_node_survives_temporary_disk_failure(kind: str) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "report", SIZE)
        disk = world.machines["n1"].disk
        disk.fail_next(kind, count=1000)
        await trio.sleep(200.0)
        assert (await world.stat("n1", "report")).holders
        disk.medium.defects.clear()
        await world.import_content("n1", "new", SIZE)
        await world.export("n0", "new")

    run_in_cluster(test)


@pytest.mark.slow
def test_node_serves_and_restarts_on_read_only_disk() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "report", SIZE)
        defects = world.machines["n1"].disk.medium.defects
        defects.append(Defect(read_only=True))
        await trio.sleep(100.0)
        await world.export("n0", "report")
        await world.kill("n1")
        await world.start("n1")
        await world.wait_converged(3)
        assert [task.name for task in world.node("n1").services.store_lister.list_tasks()] == [
            "report"
        ]
        await world.export("n2", "report")
        defects.clear()
        await world.import_content("n1", "new", SIZE)

    run_in_cluster(test)


@pytest.mark.slow
def test_running_scheduler_recovers_from_journal_corruption() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "old", SIZE)
        disk = world.machines["n1"].disk
        journal = next(HOME / name for name in disk.list_dir(HOME) if name.startswith("records"))
        for offset in range(100, disk.room(journal), 100):
            disk.flip_bit(journal, offset)
        disk.fail_next("sync")
        await world.import_content("n0", "new", SIZE)
        await trio.sleep(20.0)
        record_server = world.node("n1").services.record_server
        assert all(record_server.get_record(derive_task_id(cid, "")) for cid in ("old", "new"))

    run_in_cluster(test)


async def assert_delete_waits_for_durable_copy(
    world: SimCluster, defects: list[Defect], within_s: float
) -> None:
    """Check that `n0` can delete its copy only after the disk of `n1` has recovered."""
    with pytest.raises(NotPermitted, match="the last complete copy"):
        await world.delete("n0", "report", local=True)
    defects.clear()
    await trio.sleep(within_s)
    await world.delete("n0", "report", local=True)


@pytest.mark.slow
def test_node_starts_on_read_only_disk_when_moved_export_is_gone() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        with patch.object(world.node("n1").services.store.finisher, "sync_download"):
            await world.export("n1", "report")  # This deletes the output afterwards.
            await world.kill("n1")
        world.machines["n1"].disk.medium.defects.append(Defect(read_only=True))
        await world.start("n1")
        await world.wait_converged(3)
        with pytest.raises(NotPermitted):
            await world.delete("n0", "report", local=True)

    run_in_cluster(test)


@pytest.mark.slow
def test_unsynced_copy_counts_once_read_only_disk_recovers() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE // 2)  # Too small for an export to move.
        store, defects = world.node("n1").services.store, world.machines["n1"].disk.medium.defects
        with patch.object(store.finisher, "sync_download"):  # Crash before the copy is synced.
            await world.export("n1", "report")
            await world.kill("n1")
        defects.append(Defect(read_only=True))
        await world.start("n1")
        await world.wait_converged(3)
        await assert_delete_waits_for_durable_copy(world, defects, within_s=10.0)

    run_in_cluster(test)


@pytest.mark.slow
def test_unsynced_copy_does_not_count_for_last_copy_check() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        defects = world.machines["n1"].disk.medium.defects
        defects.append(Defect(sync_delay_s=10.0))
        await world.export("n1", "report")
        assert world.node("n1").services.store_lister.list_tasks()[0].complete
        await assert_delete_waits_for_durable_copy(world, defects, within_s=60.0)

    run_in_cluster(test)
