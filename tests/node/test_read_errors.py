"""Tests that a node takes no failed read for an answer, and still repairs a bad sector."""

import pytest
import trio

from gossipcache.errors import NotPermitted
from gossipcache.model.results import VerifyResult
from gossipcache.node.commands.cleanup import RETRY_BACKOFF
from gossipcache.requests import PinRequest
from gossipcache.transfer.store.verifier import MAX_READ_ATTEMPTS
from sim.cluster.cluster import HOME
from sim.cluster.oracle import Tree
from sim.storage.inodes import find_files
from tests.node.harness import PIECE_BYTES, SimCluster, get_stored_blob, query, run_in_cluster
from tests.node.helpers import flip_bit, get_current, list_complete

pytestmark = pytest.mark.slow

SIZE = 20 * PIECE_BYTES
LAYOUTS = ("file", "packed", "linked", "directory")
RECOVERY_LIMIT_S = 120.0


async def import_layout(world: SimCluster, layout: str) -> None:
    """Import "report" on n0, in one of the ways in which the store lays content out."""
    if layout == "directory":
        weights = world.streams.get("test").randbytes(SIZE)
        await world.import_tree("n0", "report", {"config": b"{}", "weights": weights})
    else:
        size = 100 if layout == "packed" else SIZE
        await world.import_content("n0", "report", size, link=layout == "linked")


def add_bad_sector(world: SimCluster, machine: str, position: int = -1) -> None:
    """Make one byte of a copy of "report" unreadable. The default is the last."""
    blob, disk = get_stored_blob(world, machine, "report"), world.machines[machine].disk
    path = world.node(machine).services.store.files.get_path(blob.file_numbers[-1])
    stat = disk.stat(path)
    assert stat is not None
    disk.add_bad_sector(path, position % stat.size)


def clear_bad_sectors(world: SimCluster, machine: str) -> None:
    for file in find_files(world.machines[machine].disk.medium.root).values():
        file.bad_sectors.clear()


async def verify(world: SimCluster, machine: str) -> VerifyResult:
    return await world.run_on_node(machine, lambda node: node.services.verifier.verify(None))


@pytest.mark.parametrize("machine", ["n0", "n1"], ids=["importer", "reader"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_verify_repairs_bad_sector_from_other_copy(layout: str, machine: str) -> None:
    async def test(world: SimCluster) -> None:
        await import_layout(world, layout)
        await world.export("n1", "report", sync=True)
        await trio.sleep(5.0)
        add_bad_sector(world, machine)
        other = world.node("n1" if machine == "n0" else "n0")
        sent_bytes = other.metrics.value("piece_sent_bytes")
        (found,) = (await verify(world, machine)).rotten
        assert found.repaired
        assert other.metrics.value("piece_sent_bytes") - sent_bytes <= PIECE_BYTES
        result = await verify(world, machine)
        assert (result.rotten, result.unchecked) == ((), ())

    run_in_cluster(test, nodes=2)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_sole_copy_returns_without_command_when_sector_recovers(layout: str) -> None:
    async def test(world: SimCluster) -> None:
        await import_layout(world, layout)
        add_bad_sector(world, "n0")
        result = await verify(world, "n0")
        assert (result.rotten, len(result.unchecked)) == ((), 1)
        await world.kill("n0")
        await world.start("n0")
        await trio.sleep(300.0)
        clear_bad_sectors(world, "n0")
        await trio.sleep(RECOVERY_LIMIT_S)
        await world.export("n1", "report", timeout_s=10.0)

    run_in_cluster(test, nodes=2)


def test_bad_sector_is_read_again_only_with_backoff() -> None:
    async def test(world: SimCluster) -> None:
        await import_layout(world, "file")
        add_bad_sector(world, "n0")
        await verify(world, "n0")
        verified_at = get_stored_blob(world, "n0", "report").verified_at
        await trio.sleep(120.0)
        hits = world.machines["n0"].disk.fault_hits
        hits.clear()
        await trio.sleep(300.0)
        assert 0 < hits["read_error"] <= MAX_READ_ATTEMPTS * 300.0 / RETRY_BACKOFF.longest_s
        assert get_stored_blob(world, "n0", "report").verified_at == verified_at

    run_in_cluster(test, nodes=1)


def test_pieces_stay_until_other_copy_delivers() -> None:
    async def test(world: SimCluster) -> None:
        await import_layout(world, "linked")
        await world.export("n1", "report", sync=True)
        await trio.sleep(5.0)
        before = get_stored_blob(world, "n0", "report")
        add_bad_sector(world, "n0")
        add_bad_sector(world, "n1")
        assert len((await verify(world, "n0")).unchecked) == 1
        after = get_stored_blob(world, "n0", "report")
        assert (after.location, after.state) == (before.location, "complete")
        clear_bad_sectors(world, "n1")
        await trio.sleep(2 * RECOVERY_LIMIT_S)
        assert get_stored_blob(world, "n0", "report").is_reliable

    run_in_cluster(test, nodes=2)


def test_pieces_stay_when_repair_has_no_space() -> None:
    async def test(world: SimCluster) -> None:
        await import_layout(world, "linked")
        await world.export("n1", "report", sync=True)
        world.node("n0").services.store.quota.limit_bytes = SIZE // 2
        add_bad_sector(world, "n0")
        (unchecked,) = (await verify(world, "n0")).unchecked
        assert unchecked.code == "no_space"
        await world.kill("n1")
        clear_bad_sectors(world, "n0")
        await world.export("n0", "report")

    run_in_cluster(test, nodes=2)


def test_export_repairs_linked_file_that_is_corrupt_and_has_bad_sector() -> None:
    async def test(world: SimCluster) -> None:
        await import_layout(world, "linked")
        await world.export("n1", "report", sync=True)
        flip_bit(world, "n0", "report", 0)
        world.node("n0").services.store.verifier.verify(get_current(world, "n0", "report").blob_id)
        add_bad_sector(world, "n0")
        await world.export("n0", "report")

    run_in_cluster(test, nodes=2)


def test_bad_sector_is_repaired_when_start_has_failed_to_sync_download() -> None:
    async def test(world: SimCluster) -> None:
        await import_layout(world, "file")
        await world.export("n1", "report", sync=True)
        catalog = world.node("n1").services.store.verifier.catalog
        blob = get_stored_blob(world, "n1", "report")
        catalog.update_blob(blob, "lazy", state="written")
        catalog.set_unsynced(blob.blob_id, True)
        add_bad_sector(world, "n1")
        await trio.sleep(RECOVERY_LIMIT_S)
        assert get_stored_blob(world, "n1", "report").is_reliable

    run_in_cluster(test, nodes=2)


def test_copies_repair_each_other_when_their_bad_sectors_differ() -> None:
    async def test(world: SimCluster) -> None:
        await import_layout(world, "file")
        await world.export("n1", "report", sync=True)
        add_bad_sector(world, "n0", 0)
        add_bad_sector(world, "n1")
        async with trio.open_nursery() as nursery:
            for machine in ("n0", "n1"):
                nursery.start_soon(verify, world, machine)
        await trio.sleep(RECOVERY_LIMIT_S)
        for machine in ("n0", "n1"):
            await world.export(machine, "report", timeout_s=1.0)

    run_in_cluster(test, nodes=2)


@pytest.mark.parametrize("fault", ["bad sector", "outage"])
def test_unreadable_copy_does_not_confirm_removal_of_good_one(fault: str) -> None:
    async def test(world: SimCluster) -> None:
        await import_layout(world, "file")
        await world.export("n1", "report", sync=True)
        await trio.sleep(5.0)
        if fault == "outage":
            world.machines["n1"].disk.fail_next("read", count=1000)
        else:
            # The schedulers do not hear of it, and nothing can be written to repair it.
            add_bad_sector(world, "n1")
            store = world.node("n1").services.store
            store.verifier.verify(get_stored_blob(world, "n1", "report").blob_id)
            world.machines["n1"].disk.fail_next("write", count=1000)
        with pytest.raises(NotPermitted):
            await world.delete("n0", "report", local=True)
        assert list_complete(world, "n0") == ["report"]

    run_in_cluster(test, nodes=2)


def test_unreadable_copy_does_not_count_for_import() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE, copies=2)
        for machine in ("n0", "n1"):  # The import repairs only that of n0.
            add_bad_sector(world, machine)
        await verify(world, "n0")
        await trio.sleep(RECOVERY_LIMIT_S)
        result = await world.import_content("n0", "report", SIZE, copies=2)
        assert "1 of 2 copies" in result.warnings[0]

    run_in_cluster(test, nodes=2)


@pytest.mark.parametrize("layout", ["file", "directory"])
def test_import_repairs_sole_copy(layout: str) -> None:
    async def test(world: SimCluster) -> None:
        tree: Tree = {"weights": world.streams.get("test").randbytes(SIZE)}
        for _ in range(2):
            if layout == "file":
                await world.import_content("n0", "report", SIZE)
            else:
                await world.import_tree("n0", "report", tree)
            assert (await verify(world, "n0")).unchecked == ()
            add_bad_sector(world, "n0")
            assert len((await verify(world, "n0")).unchecked) == 1

    run_in_cluster(test, nodes=1)


def test_export_succeeds_when_sidecar_has_bad_sector() -> None:
    async def test(world: SimCluster) -> None:
        await import_layout(world, "file")
        number = get_stored_blob(world, "n0", "report").location.file_number
        sidecar = world.node("n0").services.store.files.get_sidecar_path(number)
        for machine in ("n0", "n1"):
            world.machines["n0"].disk.add_bad_sector(sidecar, 5)
            await world.export(machine, "report")

    run_in_cluster(test, nodes=2)


@pytest.mark.parametrize("prefix", ["store/format", "store/index", "records-", "members", "pins"])
def test_start_fails_until_unreadable_state_file_is_moved_aside(prefix: str) -> None:
    async def test(world: SimCluster) -> None:
        await import_layout(world, "file")
        await world.run_on_node("n0", lambda node: node.pin(PinRequest(query("report"))))
        await trio.sleep(5.0)
        await world.kill("n0")
        machine, pattern = world.machines["n0"], HOME / prefix
        names = machine.disk.list_dir(pattern.parent)
        path = pattern.with_name(min(name for name in names if name.startswith(pattern.name)))
        machine.disk.add_bad_sector(path, 0)
        await world.start("n0")
        assert not machine.has_started
        machine.disk.rename(path, path.with_name(f"{path.name}.bad"))
        await world.start("n0")
        await trio.sleep(30.0)
        await world.export("n1", "report")

    run_in_cluster(test, nodes=2)
