"""Tests for torn, lost and misdirected writes and other disk defects."""

import errno
from pathlib import PurePath

import pytest

from sim.storage.defects import LostWriteDefect, MisdirectedWriteDefect, TornWriteDefect
from sim.storage.disk import SimDisk
from sim.storage.inodes import Defect

FILE = PurePath("/file")


@pytest.fixture
def disk() -> SimDisk:
    disk = SimDisk()
    write_file(disk, FILE, b"." * 16_384)
    return disk


def write_file(disk: SimDisk, path: PurePath, data: bytes) -> None:
    file = disk.open(path, "create")
    file.write_at(0, data)
    file.sync()
    file.close()
    disk.sync_dir(path.parent)


def test_lost_write_succeeds_and_marks_range_corrupt(disk: SimDisk) -> None:
    disk.medium.defects.append(LostWriteDefect(min_bytes=100))
    file = disk.open(FILE, "write")
    file.write_at(0, b"small")
    file.write_at(100, b"x" * 100)
    file.sync()
    disk.medium.drop_cache()
    assert file.read_at(0, 200) == b"small" + b"." * 195
    assert file.is_corrupt(150, 1)
    assert not file.is_corrupt(0, 100)
    file.write_at(100, b"x" * 100)
    assert file.read_at(100, 100) == b"x" * 100
    assert not file.is_corrupt(0, 200)


def test_lost_write_is_masked_by_page_cache(
    disk: SimDisk,
) -> None:
    disk.medium.defects.append(LostWriteDefect(min_bytes=100))
    new = PurePath("/new")
    write_file(disk, new, b"x" * 100)
    assert disk.get_file(new) == b"x" * 100
    assert disk.crash().get_file(new) == bytes(100)


def test_misdirected_write_lands_at_wrong_offset(disk: SimDisk) -> None:
    disk.medium.defects.append(MisdirectedWriteDefect(min_bytes=100))
    file = disk.open(FILE, "write")
    file.write_at(0, b"x" * 100)
    assert file.read_at(0, 16_384) == b"x" * 100 + b"." * 16_284
    disk.medium.drop_cache()
    content = file.read_at(0, 16_384)
    assert content.count(b"x") == 100
    assert not content.startswith(b"x")
    assert file.is_corrupt(0, 100)
    assert file.is_corrupt(content.index(b"x"), 1)


def test_misdirected_write_can_hit_another_file(disk: SimDisk) -> None:
    disk.medium.defects.append(MisdirectedWriteDefect(min_bytes=100))
    write_file(disk, PurePath("/new"), b"x" * 100)
    disk.medium.drop_cache()
    assert disk.open(FILE, "read").read_at(0, 100) == b"x" * 100
    assert disk.open(PurePath("/new"), "read").read_at(0, 100) == bytes(100)


def test_torn_write_persists_first_half(disk: SimDisk) -> None:
    power_losses: list[bool] = []
    disk.medium.defects.append(TornWriteDefect(lose_power=lambda: power_losses.append(True)))
    disk.open(FILE, "write").write_at(0, b"x" * 4096)
    assert power_losses == [True]
    after = disk.crash()
    assert after.open(FILE, "read").read_at(0, 4096) == b"x" * 2048 + b"." * 2048


def test_failed_sync_is_not_repaired_by_retry(disk: SimDisk) -> None:
    file = disk.open(FILE, "write")
    file.write_at(0, b"x" * 10)
    disk.fail_next("sync")
    with pytest.raises(OSError, match="Input/output"):
        file.sync()
    file.sync()
    assert file.read_at(0, 10) == b"x" * 10
    assert disk.crash().open(FILE, "read").read_at(0, 10) == b"." * 10


def test_read_only_disk_rejects_writes_and_allows_reads(disk: SimDisk) -> None:
    disk.medium.defects.append(Defect(read_only=True))
    with pytest.raises(OSError) as caught:
        disk.open(FILE, "write").write_at(0, b"x")
    assert caught.value.errno == errno.EROFS
    assert disk.open(FILE, "read").read_at(0, 1) == b"."


def test_snapshot_contains_only_synced_data(disk: SimDisk) -> None:
    disk.open(FILE, "write").write_at(0, b"not synced")
    image = SimDisk(medium=disk.medium.snapshot())
    disk.remove(FILE)
    assert image.open(FILE, "read").read_at(0, 3) == b"..."


def test_suspend_faults_bypasses_defects(disk: SimDisk) -> None:
    disk.fail_next("write")
    disk.medium.defects.append(read_only := Defect(read_only=True))
    with disk.suspend_faults():
        write_file(disk, PurePath("/mine"), b"written")
    disk.medium.defects.remove(read_only)
    with pytest.raises(OSError, match="Input/output"):
        disk.open(FILE, "write").write_at(0, b"x")
