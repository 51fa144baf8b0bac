"""Handlers for the faults in `sim.faults.disk`."""

import errno
from functools import partial
from pathlib import PurePath

from sim.faults import (
    BitRot,
    DiskFull,
    DiskOutage,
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
from sim.faults.injection.dispatch import HitCounter, Injection, fault_handler, no_hits
from sim.storage.defects import LostWriteDefect, MisdirectedWriteDefect, TornWriteDefect
from sim.storage.disk import SimDisk
from sim.storage.inodes import Defect


def _add_defect(injection: Injection, name: str, for_s: float, defect: Defect) -> HitCounter:
    """Add `defect` to a machine's disk for `for_s` seconds."""
    disk = _find_disk(injection, name)
    if disk is None:
        return no_hits
    injection.add_temporary_condition(disk.medium.defects, defect, for_s)
    return lambda: defect.hits


def _add_silent_write_defect(
    injection: Injection, name: str, for_s: float, defect: Defect
) -> HitCounter:
    """Add a write defect that the page cache hides until it is dropped after `for_s` seconds."""
    disk = _find_disk(injection, name)
    if disk is not None:
        injection.schedule_undo(for_s, disk.medium.drop_cache)
    return _add_defect(injection, name, for_s, defect)


def _find_disk(injection: Injection, name: str) -> SimDisk | None:
    machine = injection.cluster.machines.get(name)
    return None if machine is None else machine.disk


@fault_handler(DiskFull)
async def _inject_disk_full(injection: Injection, fault: DiskFull) -> HitCounter:
    disk = _find_disk(injection, fault.node)
    capacity_bytes = fault.free_bytes + (0 if disk is None else disk.used_bytes)
    return _add_defect(injection, fault.node, fault.for_s, Defect(capacity_bytes=capacity_bytes))


@fault_handler(ReadError)
async def _inject_read_error(injection: Injection, fault: ReadError) -> HitCounter:
    return _add_defect(
        injection, fault.node, fault.for_s, Defect(failing_operation="read", count=fault.count)
    )


@fault_handler(DiskOutage)
async def _inject_disk_outage(injection: Injection, fault: DiskOutage) -> HitCounter:
    code = getattr(errno, fault.error)
    defect = Defect(outage=fault.failing, code=code, reads_before_outage=fault.after_reads)
    return _add_defect(injection, fault.node, fault.for_s, defect)


@fault_handler(WriteError)
async def _inject_write_error(injection: Injection, fault: WriteError) -> HitCounter:
    return _add_defect(
        injection, fault.node, fault.for_s, Defect(failing_operation="write", count=fault.count)
    )


@fault_handler(SyncError)
async def _inject_sync_error(injection: Injection, fault: SyncError) -> HitCounter:
    return _add_defect(
        injection, fault.node, fault.for_s, Defect(failing_operation="sync", count=fault.count)
    )


@fault_handler(TornWrite)
async def _inject_torn_write(injection: Injection, fault: TornWrite) -> HitCounter:
    torn = TornWriteDefect(lose_power=partial(injection.cluster.cut_power, fault.node))
    return _add_defect(injection, fault.node, fault.for_s, torn)


@fault_handler(LostWrite)
async def _inject_lost_write(injection: Injection, fault: LostWrite) -> HitCounter:
    return _add_silent_write_defect(
        injection, fault.node, fault.for_s, LostWriteDefect(min_bytes=fault.min_bytes)
    )


@fault_handler(MisdirectedWrite)
async def _inject_misdirected_write(injection: Injection, fault: MisdirectedWrite) -> HitCounter:
    return _add_silent_write_defect(
        injection, fault.node, fault.for_s, MisdirectedWriteDefect(min_bytes=fault.min_bytes)
    )


@fault_handler(SlowSync)
async def _inject_slow_sync(injection: Injection, fault: SlowSync) -> HitCounter:
    return _add_defect(injection, fault.node, fault.for_s, Defect(sync_delay_s=fault.seconds))


@fault_handler(ReadOnlyDisk)
async def _inject_read_only_disk(injection: Injection, fault: ReadOnlyDisk) -> HitCounter:
    return _add_defect(injection, fault.node, fault.for_s, Defect(read_only=True))


@fault_handler(BitRot)
async def _inject_bit_rot(injection: Injection, fault: BitRot) -> HitCounter:
    disk = _find_disk(injection, fault.node)
    if disk is None or not _is_file(disk, fault.path):
        return no_hits
    disk.flip_bit(PurePath(fault.path), fault.offset)
    return _make_hit_counter(disk, "rot")


@fault_handler(VanishedFile)
async def _inject_vanished_file(injection: Injection, fault: VanishedFile) -> HitCounter:
    disk, path = _find_disk(injection, fault.node), PurePath(fault.path)
    if disk is None or not _is_file(disk, fault.path):
        return no_hits
    with disk.suspend_faults():
        disk.remove(path)
        disk.sync_dir(path.parent)
    disk.medium.vanished[path] = None
    return _make_hit_counter(disk, "vanished")


def _make_hit_counter(disk: SimDisk, kind: str) -> HitCounter:
    """Return a function that counts how often faults of `kind` take effect after this call."""
    before = disk.fault_hits.get(kind, 0)
    return lambda: disk.fault_hits.get(kind, 0) - before


def _is_file(disk: SimDisk, path: str) -> bool:
    stat = disk.stat(PurePath(path))
    return stat is not None and stat.kind == "file"
