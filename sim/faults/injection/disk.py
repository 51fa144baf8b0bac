"""Applies what befalls disks."""

from __future__ import annotations

from functools import partial
from pathlib import PurePath

from sim.faults import (
    BitRot,
    DiskFull,
    LostWrite,
    MisdirectedWrite,
    ReadError,
    ReadOnlyDisk,
    SlowSync,
    SyncError,
    TornWrite,
    VanishedFile,
    WriteError,
)
from sim.faults.injection.dispatch import Bites, Strike, applies, nothing
from sim.storage.defects import LostWriteDefect as Losing
from sim.storage.defects import MisdirectedWriteDefect as Misdirecting
from sim.storage.defects import TornWriteDefect as Tearing
from sim.storage.disk import SimDisk
from sim.storage.inodes import Defect


def _stands(strike: Strike, name: str, for_s: float, defect: Defect) -> Bites:
    """A machine's disk has a `defect` for a while."""
    disk = _disk(strike, name)
    if disk is None:
        return nothing
    strike.stands(disk.medium.defects, defect, for_s)
    return lambda: defect.hits


def _goes_astray(strike: Strike, name: str, for_s: float, defect: Defect) -> Bites:
    """A write of a machine goes astray. The page cache hides that for a while."""
    disk = _disk(strike, name)
    if disk is not None:
        strike.ends(for_s, disk.medium.drop_cache)
    return _stands(strike, name, for_s, defect)


def _disk(strike: Strike, name: str) -> SimDisk | None:
    machine = strike.world.machines.get(name)
    return None if machine is None else machine.disk


@applies(DiskFull)
async def _fill(strike: Strike, fault: DiskFull) -> Bites:
    disk = _disk(strike, fault.node)
    capacity_bytes = fault.free_bytes + (0 if disk is None else disk.used_bytes)
    return _stands(strike, fault.node, fault.for_s, Defect(capacity_bytes=capacity_bytes))


@applies(ReadError)
async def _fail_reads(strike: Strike, fault: ReadError) -> Bites:
    return _stands(
        strike, fault.node, fault.for_s, Defect(failing_operation="read", count=fault.count)
    )


@applies(WriteError)
async def _fail_writes(strike: Strike, fault: WriteError) -> Bites:
    return _stands(
        strike, fault.node, fault.for_s, Defect(failing_operation="write", count=fault.count)
    )


@applies(SyncError)
async def _fail_syncs(strike: Strike, fault: SyncError) -> Bites:
    return _stands(
        strike, fault.node, fault.for_s, Defect(failing_operation="sync", count=fault.count)
    )


@applies(TornWrite)
async def _tear(strike: Strike, fault: TornWrite) -> Bites:
    torn = Tearing(lose_power=partial(strike.world.lose_power, fault.node))
    return _stands(strike, fault.node, fault.for_s, torn)


@applies(LostWrite)
async def _lose(strike: Strike, fault: LostWrite) -> Bites:
    return _goes_astray(strike, fault.node, fault.for_s, Losing(min_bytes=fault.min_bytes))


@applies(MisdirectedWrite)
async def _misdirect(strike: Strike, fault: MisdirectedWrite) -> Bites:
    return _goes_astray(strike, fault.node, fault.for_s, Misdirecting(min_bytes=fault.min_bytes))


@applies(SlowSync)
async def _slow_syncs(strike: Strike, fault: SlowSync) -> Bites:
    return _stands(strike, fault.node, fault.for_s, Defect(sync_delay_s=fault.seconds))


@applies(ReadOnlyDisk)
async def _mount_read_only(strike: Strike, fault: ReadOnlyDisk) -> Bites:
    return _stands(strike, fault.node, fault.for_s, Defect(read_only=True))


@applies(BitRot)
async def _rot(strike: Strike, fault: BitRot) -> Bites:
    disk = _disk(strike, fault.node)
    if disk is None or not _is_file(disk, fault.path):
        return nothing
    disk.flip_bit(PurePath(fault.path), fault.offset)
    return _bites(disk, "rot")


@applies(VanishedFile)
async def _vanish(strike: Strike, fault: VanishedFile) -> Bites:
    disk, path = _disk(strike, fault.node), PurePath(fault.path)
    if disk is None or not _is_file(disk, fault.path):
        return nothing
    with disk.suspend_faults():
        disk.remove(path)
        disk.sync_dir(path.parent)
    disk.medium.vanished[path] = None
    return _bites(disk, "vanished")


def _bites(disk: SimDisk, kind: str) -> Bites:
    """How often a fault of `kind` took effect from now on."""
    before = disk.fault_hits.get(kind, 0)
    return lambda: disk.fault_hits.get(kind, 0) - before


def _is_file(disk: SimDisk, path: str) -> bool:
    stamp = disk.stat(PurePath(path))
    return stamp is not None and stamp.kind == "file"
