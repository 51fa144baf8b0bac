"""Fill and corrupt disks, and interrupt writes."""

from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from operator import methodcaller
from pathlib import PurePath

import trio

from gossipcache.errors import GossipcacheError, IntegrityError, NoSpace
from gossipcache.model.config import StoreConfig, TransferConfig
from gossipcache.requests import ExportRequest, TaskQuery
from gossipcache.system.concurrency import result_or_error
from gossipcache.system.journal import RESERVE_BYTES
from gossipcache.transfer.download.writer import DETACHED_COPY_DELAY_S
from gossipcache.transfer.store.download_finish import MIN_DETACHED_LEAVES
from sim.cluster.cluster import HOME, PIECE_BYTES
from sim.cluster.invariants import final_checks
from sim.cluster.machine import DATA_DIR, NodeKilled, SimMachine
from sim.faults import (
    BandwidthCap,
    BitRot,
    DiskFull,
    Kill,
    PowerLoss,
    ReadOnlyDisk,
    Restart,
    SlowSync,
)
from sim.harness.scenario import ScenarioContext, scenario
from sim.storage.disk import SimDisk

CID = "weights.bin"
FILE_BYTES = 48 * PIECE_BYTES + 3
BAD_SECTOR_ERROR_LIMIT_S = 22.0
"""Half of the time for which a download waits for a holder that may recover."""


@scenario("bit-rot")
async def bit_rot(ctx: ScenarioContext) -> None:
    """Corrupt one of two copies on disk, twice; exports must never contain corrupt data."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, FILE_BYTES)
    await cluster.export("n1", CID)
    data = _find_data_file(cluster.machines["n0"], FILE_BYTES)
    rng = cluster.streams.get("scenario")
    await ctx.faults.inject(BitRot(node="n0", path=str(data), offset=rng.randrange(FILE_BYTES)))
    result = await cluster.export("n2", CID)
    final_checks.check_no_duplicate_fetch(cluster, result, FILE_BYTES)
    # Serving n2 may have triggered a repair, so corrupt the file again.
    await ctx.faults.inject(BitRot(node="n0", path=str(data), offset=rng.randrange(FILE_BYTES)))
    await cluster.export("n0", CID)


@scenario("rotten-only-copy")
async def rotten_only_copy(ctx: ScenarioContext) -> None:
    """Corrupt the only copy; a reader's complaint must withdraw it, and keep its intact pieces."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, FILE_BYTES)
    data = _find_data_file(cluster.machines["n0"], FILE_BYTES)
    offset = cluster.streams.get("scenario").randrange(FILE_BYTES)
    await ctx.faults.inject(BitRot(node="n0", path=str(data), offset=offset))
    with suppress(IntegrityError):
        await cluster.export("n1", CID)
    await trio.sleep(5.0)
    with suppress(IntegrityError):
        await cluster.stat("n2", CID)
        cluster.report_violation("a copy that has proved corrupt is still complete")
    (entry,) = cluster.node("n0").services.store_lister.list_tasks()
    if entry.pieces_present != entry.pieces - 1:
        cluster.report_violation(f"{entry.pieces_present} of {entry.pieces} pieces were kept")
    await cluster.delete("n0", CID)


@scenario("bad-sector", nodes=3)
async def bad_sector(ctx: ScenarioContext) -> None:
    """Put a bad sector into two copies; one must be repaired, and the sole one must keep serving.

    A reader of the bad sector must get an error within seconds, and not one of corruption.
    """
    cluster, holder = ctx.cluster, ctx.cluster.streams.get("scenario").choice(("n0", "n1"))
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, FILE_BYTES)
    await cluster.export("n1", CID, sync=True)
    offset = cluster.streams.get("scenario").randrange(FILE_BYTES // 2, FILE_BYTES)
    machine = cluster.machines[holder]
    machine.disk.add_bad_sector(_find_data_file(machine, FILE_BYTES), offset)
    await cluster.export(holder, CID, sync=True)
    await cluster.delete("n1" if holder == "n0" else "n0", CID, local=True, force=True)
    machine.disk.add_bad_sector(_find_data_file(machine, FILE_BYTES), offset)
    for reader in ("n2", holder):
        started_at = trio.current_time()
        outcome = await result_or_error(partial(cluster.export, reader, CID))
        if not isinstance(outcome, GossipcacheError) or isinstance(outcome, IntegrityError):
            cluster.report_violation(f"the export of a bad sector on {reader} gave {outcome}")
        if trio.current_time() - started_at > BAD_SECTOR_ERROR_LIMIT_S:
            cluster.report_violation(f"{reader} waited too long for the error")
    await cluster.delete("n2", CID, local=True, force=True)
    for reader in ("n2", holder):
        await cluster.read_ranges(reader, CID, [(0.0, 100), (0.25, 100)], timeout_s=5.0)
    await cluster.delete(holder, CID)


@scenario("disk-full")
async def disk_full(ctx: ScenarioContext) -> None:
    """Fill a child's disk; the export must fail, then succeed once space is freed."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, FILE_BYTES)
    await ctx.faults.inject(DiskFull(node="n1", free_bytes=FILE_BYTES // 2, for_s=20.0))
    try:
        await cluster.export("n1", CID)
        cluster.report_violation("an export to a full disk succeeded")
    except NoSpace:
        pass
    await cluster.export("n2", CID)
    await trio.sleep(21.0)
    await cluster.export("n1", CID)


@scenario("disk-fault-in-a-pair", nodes=2)
async def disk_fault_in_a_pair(ctx: ScenarioContext) -> None:
    """Fill, hang and write-protect a scheduler's disk; the other machine must keep working."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, FILE_BYTES)
    services = cluster.node("n0").services
    epoch, other = services.records.epoch, cluster.machines["n1"].identity.node_id
    faults: dict[str, DiskFull | SlowSync | ReadOnlyDisk] = {
        # The journal's reserve does not help, as if another program took what it frees.
        "full": DiskFull(node="n1", free_bytes=-2 * RESERVE_BYTES, for_s=40.0),
        "hung": SlowSync(node="n1", seconds=40.0, for_s=40.0),
        "failing": ReadOnlyDisk(node="n1", for_s=40.0),
    }
    for cause, fault in faults.items():
        await ctx.faults.inject(fault)
        await cluster.import_content("n0", cause, FILE_BYTES)
        await cluster.export("n0", CID)
        if services.membership.get_disk_fault(other) != cause:
            cluster.report_violation(f"n0 does not know that the disk of n1 is {cause}")
        await cluster.expect_eventually(
            "n1 recovers", lambda: not services.membership.get_disk_fault(other), within_s=120.0
        )
        await trio.sleep(10.0)
        if (await cluster.export("n1", cause)).warnings:
            cluster.report_violation("the provisional write was not confirmed")
    if services.records.epoch != epoch:
        cluster.report_violation("a disk fault started an epoch")


@scenario("child-power-loss")
async def child_power_loss(ctx: ScenarioContext) -> None:
    """Cut a child's power right after a synced export; the output must be intact."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, FILE_BYTES)
    machine = cluster.machines["n1"]
    machine.disk.make_dirs(DATA_DIR)
    machine.disk.sync_dir(DATA_DIR.parent)
    path = DATA_DIR / "weights"
    request = ExportRequest(task=TaskQuery(CID), path=path, sync=True)
    await cluster.run_on_node("n1", lambda node: node.export(request))
    await ctx.faults.inject(PowerLoss(node="n1"))
    if machine.read_file(path) != cluster.expected_contents[CID, ""]:
        cluster.report_violation("the synced export on n1 is damaged after a power loss")
    await ctx.faults.inject(Restart(node="n1"))
    await cluster.wait_converged(ctx.nodes)
    await ctx.faults.inject(Kill(node="n0"))
    await final_checks.check_store(cluster, "n1")
    final_checks.check_download_sources(cluster, await cluster.export("n2", CID), ("n1",))


@scenario("child-killed-after-export")
async def child_killed_after_export(ctx: ScenarioContext) -> None:
    """Kill a child right after an export, before its copy is synced to disk.

    After restarting, the child must hold a complete copy and serve the task to other nodes once the
    publisher is dead.
    """
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, FILE_BYTES)
    await cluster.export("n1", CID)
    await ctx.faults.inject(Kill(node="n1"))
    await ctx.faults.inject(Restart(node="n1"))
    await cluster.wait_converged(ctx.nodes)
    await ctx.faults.inject(Kill(node="n0"))
    await final_checks.check_store(cluster, "n1")
    final_checks.check_download_sources(cluster, await cluster.export("n2", CID), ("n1",))


@scenario("child-power-loss-midway")
async def child_power_loss_midway(ctx: ScenarioContext) -> None:
    """Cut a child's power during an export; every checkpointed piece must be on disk."""
    cluster = ctx.cluster
    transfer = TransferConfig(leaf_size_bytes=PIECE_BYTES, checkpoint_interval_s=1.0)
    await cluster.start_cluster(ctx.nodes, transfer=transfer)
    await cluster.import_content("n0", CID, FILE_BYTES)
    await ctx.faults.inject(BandwidthCap(node="n0", bytes_per_s=FILE_BYTES / 4, for_s=60.0))

    async def export() -> None:
        with suppress(NodeKilled):
            await cluster.export("n1", CID)

    def has_durable_pieces() -> bool:
        blob = cluster.find_blob("n1", CID)
        return blob is not None and blob.durable.count > 0

    async with trio.open_nursery() as nursery:
        nursery.start_soon(export)
        assert await cluster.expect_eventually("n1 has some pieces", has_durable_pieces, 30.0)
        await ctx.faults.inject(PowerLoss(node="n1"))
    await ctx.faults.inject(Restart(node="n1"))
    await cluster.wait_converged(ctx.nodes)
    await final_checks.check_store(cluster, "n1")
    result = await cluster.export("n1", CID)
    if not result.resumed_bytes:
        cluster.report_violation("n1 did not resume from its checkpointed pieces")


@scenario("child-power-loss-after-export")
async def child_power_loss_after_export(ctx: ScenarioContext) -> None:
    """Cut a child's power after an unsynced export; the pieces it keeps must be valid."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, FILE_BYTES)
    await cluster.export("n1", CID)
    await ctx.faults.inject(PowerLoss(node="n1"))
    await ctx.faults.inject(Restart(node="n1"))
    await cluster.wait_converged(ctx.nodes)
    await final_checks.check_store(cluster, "n1")
    await cluster.export("n1", CID)
    await cluster.export("n2", CID)


@scenario("moved-export")
async def moved_export(ctx: ScenarioContext) -> None:
    """Edit, delete or crash right after exports that moved their file out of the store.

    The node must never serve an edit or modify the user's file. It may lose pieces only to an edit
    or a power loss.
    """
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    rng, machine = cluster.streams.get("scenario"), cluster.machines["n1"]
    for action in ("edit", "delete", "kill", "power loss"):
        await cluster.import_content("n0", action, (MIN_DETACHED_LEAVES + 5) * PIECE_BYTES)
        disk, path = machine.disk, DATA_DIR / action
        disk.make_dirs(DATA_DIR)
        request = ExportRequest(TaskQuery(action), path)
        await cluster.run_on_node("n1", methodcaller("export", request))
        blob = cluster.find_blob("n1", action)
        if blob is None or not cluster.node("n1").services.store.reader.is_detached(blob.blob_id):
            cluster.report_violation("the export did not return before its file was cached")
        await trio.sleep(rng.uniform(0, 1.2 * DETACHED_COPY_DELAY_S))
        if action == "edit":
            with closing(disk.open(path, "write")) as file:
                file.write_at(rng.randrange(file.size()), b"edited")
        elif action == "delete":
            disk.remove(path)
        else:
            await ctx.faults.inject(Kill(node="n1") if action == "kill" else PowerLoss(node="n1"))
            await ctx.faults.inject(Restart(node="n1"))
            await cluster.wait_converged(ctx.nodes)
        output = machine.read_file(path)
        if action in ("delete", "kill"):
            await trio.sleep(2)
            if (blob := cluster.find_blob("n1", action)) is None or blob.state != "complete":
                cluster.report_violation(f"n1 lost its cached copy after {action!r}")
        async with trio.open_nursery() as nursery:
            for name in ("n1", "n2"):
                nursery.start_soon(cluster.export, name, action)
        await trio.sleep(1)
        await final_checks.check_store(cluster, "n1")
        if machine.read_file(path) != output:
            cluster.report_violation(f"n1 modified the user's file after {action!r}")


@scenario("rotten-catalog")
async def corrupt_catalog(ctx: ScenarioContext) -> None:
    """Corrupt one byte of a node's catalog; the node must restart with all its tasks."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    cids = [f"part-{number}" for number in range(4)]
    for cid in cids:
        await cluster.import_content("n0", cid, 3 * PIECE_BYTES)
    await ctx.faults.inject(Kill(node="n0"))
    disk = cluster.machines["n0"].disk
    catalog = next(path for path in _walk_files(disk, HOME) if "index" in path.name)
    stat = disk.stat(catalog)
    assert stat is not None
    offset = cluster.streams.get("scenario").randrange(stat.size)
    await ctx.faults.inject(BitRot(node="n0", path=str(catalog), offset=offset))
    await ctx.faults.inject(Restart(node="n0"))
    await cluster.wait_converged(ctx.nodes)
    for cid in cids:
        await cluster.export("n1", cid)


@scenario("quota-of-the-last-copy")
async def quota_keeps_last_copy(ctx: ScenarioContext) -> None:
    """Put a node far over quota; it must evict only downloads that have another copy."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    full = list(cluster.machines)[-1]
    for cid in ("alone", "shared"):
        await cluster.import_content("n1", cid, FILE_BYTES)
        await cluster.export(full, cid, sync=True)
    await cluster.delete("n1", "alone", local=True)
    await cluster.import_content(full, "imported", FILE_BYTES)
    await cluster.export("n1", "imported", sync=True)
    await ctx.faults.inject(Kill(node=full))
    machine = cluster.machines[full]
    machine.config = replace(machine.config, store=StoreConfig(quota_bytes=1, gc_interval_s=5.0))
    await ctx.faults.inject(Restart(node=full))
    await cluster.wait_converged(ctx.nodes)
    node = cluster.node(full)
    await cluster.expect_eventually(
        "the spare copy is evicted",
        lambda: len(node.services.store_lister.list_tasks()) <= 2,
        within_s=30.0,
    )
    await trio.sleep(20.0)
    # The periodic collection considers only the copies that the schedulers report as spare.
    await cluster.run_on_node(full, lambda node: node.services.sweeper.sweep_and_collect_garbage())
    for cid in ("alone", "shared", "imported"):
        await cluster.export("n2", cid)


def _find_data_file(machine: SimMachine, size: int) -> PurePath:
    """Return the path of the file of `size` bytes in a node's store."""
    for path in _walk_files(machine.disk, HOME / "store"):
        stat = machine.disk.stat(path)
        if stat is not None and stat.size == size:
            return path
    raise AssertionError(f"no file of {size} bytes in the store of {machine.name}")


def _walk_files(disk: SimDisk, directory: PurePath) -> Iterator[PurePath]:
    pending = [directory]
    for path in pending:  # Breadth-first: the list grows during iteration.
        stat = disk.stat(path)
        if stat is not None and stat.kind == "file":
            yield path
        if stat is not None and stat.kind == "directory":
            pending.extend(path / name for name in disk.list_dir(path))
