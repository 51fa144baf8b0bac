"""Tests for the simulated disk's crash semantics, capacity limit and bit rot."""

import errno
import random
from pathlib import PurePath

import pytest

from gossipcache.errors import NoSpace
from sim.storage.disk import SimDisk
from sim.storage.volume import DiskCrashed

HOME = PurePath("/home")


@pytest.fixture
def disk() -> SimDisk:
    disk = SimDisk(capacity_bytes=10_000)
    disk.make_dirs(HOME)
    disk.sync_dir(PurePath("/"))
    return disk


def write_file(disk: SimDisk, name: str, data: bytes, *, sync: bool) -> None:
    file = disk.open(HOME / name, "create")
    file.write_at(0, data)
    if sync:
        file.sync()
        disk.sync_dir(HOME)
    file.close()


def read_file(disk: SimDisk, name: str) -> bytes:
    return disk.open(HOME / name, "read").read_at(0, 10_000)


def test_power_loss_discards_unsynced_changes(disk: SimDisk) -> None:
    write_file(disk, "synced", b"safe", sync=True)
    write_file(disk, "pending", b"lost", sync=False)
    file = disk.open(HOME / "synced", "write")
    file.write_at(0, b"S")
    disk = disk.crash()
    assert disk.list_dir(HOME) == ["synced"]
    assert read_file(disk, "synced") == b"safe"


def test_process_crash_keeps_unsynced_changes(disk: SimDisk) -> None:
    write_file(disk, "pending", b"kept", sync=False)
    disk = disk.crash(power_loss=False)
    assert read_file(disk, "pending") == b"kept"


def test_crashed_process_cannot_modify_disk(disk: SimDisk) -> None:
    file = disk.open(HOME / "a", "create")
    survivor = disk.crash(power_loss=False)
    with pytest.raises(DiskCrashed):
        file.write_at(0, b"x")
    with pytest.raises(DiskCrashed):
        disk.remove(HOME / "a")
    assert read_file(survivor, "a") == b""


def test_unsynced_rename_is_atomic_across_power_loss(disk: SimDisk) -> None:
    write_file(disk, "target", b"old", sync=True)
    write_file(disk, "new", b"new", sync=True)
    disk.rename(HOME / "new", HOME / "target")
    for seed in range(8):
        copy = SimDisk()
        copy.make_dirs(HOME)
        for name in ("target", "new"):
            write_file(copy, name, name.encode(), sync=True)
        copy.sync_dir(PurePath("/"))
        copy.rename(HOME / "new", HOME / "target")
        copy = copy.crash(rng=random.Random(seed))
        assert copy.list_dir(HOME) in (["target"], ["new", "target"])
        assert read_file(copy, "target") in (b"target", b"new")


def test_cross_directory_rename_is_atomic_across_power_loss() -> None:
    for seed in range(40):
        disk = SimDisk()
        for name in ("from/it", "to"):
            disk.make_dirs(HOME / name)
        for directory in (PurePath("/"), HOME, HOME / "from"):
            disk.sync_dir(directory)
        disk.rename(HOME / "from/it", HOME / "to/it")
        synced = seed % 2 == 0
        if synced:
            disk.sync_dir(HOME / "to")
        disk = disk.crash(rng=random.Random(seed))
        places = [name for name in ("from", "to") if disk.list_dir(HOME / name)]
        assert places == ["to"] or (not synced and places == ["from"])


def test_power_loss_tears_writes_at_sector_boundaries() -> None:
    seen = set()
    for seed in range(40):
        disk = SimDisk()
        disk.make_dirs(HOME)
        disk.sync_dir(PurePath("/"))
        write_file(disk, "a", b"-" * 2048, sync=True)
        file = disk.open(HOME / "a", "write")
        file.write_at(0, b"x" * 2048)
        seen.add(read_file(disk.crash(rng=random.Random(seed)), "a").count(b"x"))
    assert {0, 2048} < seen
    assert all(count % 512 == 0 for count in seen)


def test_crash_at_kills_process_before_operation(disk: SimDisk) -> None:
    disk.crash_at(disk.operations + 2)
    file = disk.open(HOME / "a", "create")
    with pytest.raises(DiskCrashed):
        file.write_at(0, b"never")
    assert read_file(disk.crash(power_loss=False), "a") == b""


def test_clone_leaves_no_file_when_disk_is_full(disk: SimDisk) -> None:
    file = disk.open(HOME / "a", "create")
    file.write_at(0, bytes(9_000))
    with pytest.raises(NoSpace):
        disk.clone(file, HOME / "b")
    file.close()
    assert disk.stat(HOME / "b") is None


def test_full_disk_raises_no_space_until_last_link_is_removed(disk: SimDisk) -> None:
    file = disk.open(HOME / "a", "create")
    with pytest.raises(NoSpace):
        file.write_at(0, bytes(10_001))
    file.write_at(0, bytes(9_000))
    assert disk.free_bytes(HOME) == 1_000
    with pytest.raises(NoSpace):
        file.allocate(10_001)
    disk.link(file, HOME / "b")
    file.close()
    disk.remove(HOME / "a")
    assert disk.free_bytes(HOME) == 1_000
    disk.remove(HOME / "b")
    assert disk.free_bytes(HOME) == 10_000
    assert disk.fault_hits["no_space"] == 2


def test_flipped_bit_counts_as_hit_when_read(disk: SimDisk) -> None:
    write_file(disk, "a", b"abc", sync=True)
    disk.flip_bit(HOME / "a", 1)
    assert disk.fault_hits.get("rot", 0) == 0
    assert read_file(disk, "a") == b"acc"
    assert disk.fault_hits["rot"] == 1
    disk.open(HOME / "a", "write").write_at(0, b"abc")
    assert read_file(disk, "a") == b"abc"
    assert disk.fault_hits["rot"] == 1


def test_fail_next_raises_once(disk: SimDisk) -> None:
    disk.fail_next("sync", errno.EIO)
    file = disk.open(HOME / "a", "create")
    with pytest.raises(OSError, match="Input/output"):
        file.sync()
    file.sync()
    assert disk.fault_hits["sync_error"] == 1


def test_operations_cost_virtual_time(disk: SimDisk) -> None:
    disk.pop_elapsed_io_s()
    write_file(disk, "a", bytes(5_000), sync=True)
    assert disk.pop_elapsed_io_s() > 2 * disk.medium.timing.sync_s
    assert disk.pop_elapsed_io_s() == 0
