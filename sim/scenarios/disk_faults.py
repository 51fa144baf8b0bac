"""Disks fill up and rot."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import PurePath

import trio

from gossipcache.errors import NoSpace
from gossipcache.model.config import StoreConfig
from gossipcache.requests import ExportRequest, TaskQuery
from sim.cluster.cluster import HOME, PIECE_BYTES
from sim.cluster.invariants import final_checks
from sim.cluster.machine import DATA_DIR, NodeKilled, SimMachine
from sim.faults import BandwidthCap, BitRot, DiskFull, Kill, PowerLoss, Restart
from sim.harness.scenario import ScenarioContext, scenario
from sim.storage.disk import SimDisk

CID = "weights.bin"
SIZE = 48 * PIECE_BYTES + 3


@scenario("bit-rot")
async def bit_rot(stage: ScenarioContext) -> None:
    """One of two copies decays on its disk, twice: no export ever shows a wrong byte."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    await world.import_content("n0", CID, SIZE)
    await world.export("n1", CID)
    data = _data_file(world.machines["n0"], SIZE)
    rng = world.streams.get("scenario")
    await stage.faults.inject(BitRot(node="n0", path=str(data), offset=rng.randrange(SIZE)))
    result = await world.export("n2", CID)
    final_checks.check_no_duplicate_fetch(world, result, SIZE)
    # What a child met is repaired by now, so that a second place is to rot.
    await stage.faults.inject(BitRot(node="n0", path=str(data), offset=rng.randrange(SIZE)))
    await world.export("n0", CID)


@scenario("disk-full")
async def disk_full(stage: ScenarioContext) -> None:
    """A child's disk is full: the export says so, and works when there is room again."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    await world.import_content("n0", CID, SIZE)
    await stage.faults.inject(DiskFull(node="n1", free_bytes=SIZE // 2, for_s=20.0))
    try:
        await world.export("n1", CID)
        world.report_violation("an export to a full disk succeeded")
    except NoSpace:
        pass
    await world.export("n2", CID)
    await trio.sleep(21.0)
    await world.export("n1", CID)


@scenario("child-power-loss")
async def child_power_loss(stage: ScenarioContext) -> None:
    """A child's machine goes off when its synced export has returned: all of it is whole."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    await world.import_content("n0", CID, SIZE)
    machine = world.machines["n1"]
    machine.disk.make_dirs(DATA_DIR)
    machine.disk.sync_dir(DATA_DIR.parent)
    path = DATA_DIR / "weights"
    request = ExportRequest(task=TaskQuery(CID), path=path, sync=True)
    await world.run_on("n1", lambda node: node.export(request))
    await stage.faults.inject(PowerLoss(node="n1"))
    if machine.get_file(path) != world.contents[CID, ""]:
        world.report_violation("what n1 had exported is not whole after a power loss")
    await stage.faults.inject(Restart(node="n1"))
    await world.wait_converged(stage.nodes)
    await stage.faults.inject(Kill(node="n0"))
    await final_checks.check_store(world, "n1")
    final_checks.check_sources(world, await world.export("n2", CID), ("n1",))


@scenario("child-killed-after-export")
async def child_killed_after_export(stage: ScenarioContext) -> None:
    """A child dies as soon as its export has returned, before anything of it is durable: when it
    is back and the publisher is dead, its copy is whole, and is given on."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    await world.import_content("n0", CID, SIZE)
    await world.export("n1", CID)
    await stage.faults.inject(Kill(node="n1"))
    await stage.faults.inject(Restart(node="n1"))
    await world.wait_converged(stage.nodes)
    await stage.faults.inject(Kill(node="n0"))
    await final_checks.check_store(world, "n1")
    final_checks.check_sources(world, await world.export("n2", CID), ("n1",))


@scenario("child-power-loss-midway")
async def child_power_loss_midway(stage: ScenarioContext) -> None:
    """A child's machine goes off in mid-export: the pieces that its index claims are there."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    await world.import_content("n0", CID, SIZE)
    await stage.faults.inject(BandwidthCap(node="n0", bytes_per_s=SIZE / 4, for_s=60.0))

    async def export() -> None:
        with suppress(NodeKilled):
            await world.export("n1", CID)

    def has_some() -> bool:
        return any(task.durable.count for task in world.node("n1").services.store.tasks())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(export)
        assert await world.expect_eventually("n1 has some pieces", has_some, 30.0)
        await stage.faults.inject(PowerLoss(node="n1"))
    await stage.faults.inject(Restart(node="n1"))
    await world.wait_converged(stage.nodes)
    await final_checks.check_store(world, "n1")
    result = await world.export("n1", CID)
    if not result.resumed_bytes:
        world.report_violation("n1 kept nothing of what it had marked")


@scenario("child-power-loss-after-export")
async def child_power_loss_after_export(stage: ScenarioContext) -> None:
    """A child's machine goes off when its export has returned: what it still has is true."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    await world.import_content("n0", CID, SIZE)
    await world.export("n1", CID)
    await stage.faults.inject(PowerLoss(node="n1"))
    await stage.faults.inject(Restart(node="n1"))
    await world.wait_converged(stage.nodes)
    await final_checks.check_store(world, "n1")
    await world.export("n1", CID)
    await world.export("n2", CID)


@scenario("rotten-index")
async def rotten_index(stage: ScenarioContext) -> None:
    """A byte of a node's index decays: it starts again, with all of its tasks."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    cids = [f"part-{number}" for number in range(4)]
    for cid in cids:
        await world.import_content("n0", cid, 3 * PIECE_BYTES)
    await stage.faults.inject(Kill(node="n0"))
    disk = world.machines["n0"].disk
    index = next(path for path in _files(disk, HOME) if "index" in path.name)
    stamp = disk.stat(index)
    assert stamp is not None
    offset = world.streams.get("scenario").randrange(stamp.size)
    await stage.faults.inject(BitRot(node="n0", path=str(index), offset=offset))
    await stage.faults.inject(Restart(node="n0"))
    await world.wait_converged(stage.nodes)
    for cid in cids:
        await world.export("n1", cid)


@scenario("quota-of-the-last-copy")
async def quota_of_the_last_copy(stage: ScenarioContext) -> None:
    """A node has far more than its quota: it drops what others have too, and nothing else."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    full = list(world.machines)[-1]
    for cid in ("alone", "shared"):
        await world.import_content(full, cid, SIZE)
    await world.export("n1", "shared")
    await stage.faults.inject(Kill(node=full))
    machine = world.machines[full]
    machine.config = replace(machine.config, store=StoreConfig(quota_bytes=1, gc_interval_s=5.0))
    await stage.faults.inject(Restart(node=full))
    await world.wait_converged(stage.nodes)
    node = world.node(full)
    await world.expect_eventually(
        "what others have is dropped", lambda: len(node.list_tasks()) <= 1, within_s=30.0
    )
    await trio.sleep(20.0)
    for cid in ("alone", "shared"):
        await world.export("n2", cid)


def _data_file(machine: SimMachine, size: int) -> PurePath:
    """Where a node's store keeps content of `size` bytes."""
    for path in _files(machine.disk, HOME / "store"):
        stamp = machine.disk.stat(path)
        if stamp is not None and stamp.size == size:
            return path
    raise AssertionError(f"no file of {size} bytes in the store of {machine.name}")


def _files(disk: SimDisk, folder: PurePath) -> Iterator[PurePath]:
    waiting = [folder]
    for path in waiting:  # grows while it is walked
        stamp = disk.stat(path)
        if stamp is not None and stamp.kind == "file":
            yield path
        if stamp is not None and stamp.kind == "directory":
            waiting.extend(path / name for name in disk.list_dir(path))
