"""The contract of `filesystem.Disk`, on the real file system and on the simulated one."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path, PurePath
from threading import Barrier

import pytest

from gossipcache.errors import IntegrityError
from gossipcache.system.disk import OsDisk
from gossipcache.system.filesystem import DirHandle, Disk, DiskFile
from sim.storage.disk import SimDisk


@pytest.fixture(params=["real", "simulated"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[Disk, PurePath]]:
    if request.param == "real":
        before = os.umask(0o777)
        yield OsDisk(), tmp_path
        os.umask(before)
    else:
        disk = SimDisk()
        disk.make_dirs(PurePath("/home/node"))
        yield disk, PurePath("/home/node")


@pytest.fixture
def disk(place: tuple[Disk, PurePath]) -> Disk:
    return place[0]


@pytest.fixture
def home(place: tuple[Disk, PurePath]) -> PurePath:
    return place[1]


def written(disk: Disk, path: PurePath, data: bytes) -> DiskFile:
    file = disk.open(path, "create")
    file.write_at(0, data)
    return file


def content(disk: Disk, path: PurePath) -> bytes:
    file = disk.open(path, "read")
    try:
        return file.read_at(0, 1 << 20)
    finally:
        file.close()


def put(disk: Disk, path: PurePath, data: bytes) -> None:
    written(disk, path, data).close()


def symlink(disk: Disk, target: str, path: PurePath) -> None:
    with closing(disk.open_dir(path.parent)) as folder:
        folder.symlink(target, path.name)


def test_a_file_reads_back_what_was_written(disk: Disk, home: PurePath) -> None:
    file = written(disk, home / "a", b"0123456789")
    file.write_at(4, b"xx")
    file.sync()
    assert file.size() == 10
    assert file.read_at(2, 5) == b"23xx6"
    assert file.read_at(8, 100) == b"89"
    assert file.read_at(50, 1) == b""
    buffer = bytearray(4)
    assert file.read_into(8, memoryview(buffer)) == 2
    assert bytes(buffer) == b"89\0\0"
    file.close()
    file.close()
    with pytest.raises(OSError):
        file.read_at(0, 1)


def test_a_write_beyond_the_end_leaves_zeros(disk: Disk, home: PurePath) -> None:
    file = disk.open(home / "a", "create")
    file.write_at(3, b"x")
    assert file.read_at(0, 9) == b"\0\0\0x"
    file.close()


def test_allocate_and_truncate_set_the_length(disk: Disk, home: PurePath) -> None:
    file = written(disk, home / "a", b"abc")
    file.allocate(10_000)
    assert file.size() == 10_000
    assert file.read_at(0, 5) == b"abc\0\0"
    file.truncate(2)
    assert file.read_at(0, 5) == b"ab"
    file.allocate(0)
    assert file.size() == 0
    file.close()


def test_modes_ignore_the_umask(disk: Disk, home: PurePath) -> None:
    disk.make_dirs(home / "p" / "q")
    put(disk, home / "p" / "q" / "f", b"")
    for path, mode in [("p", 0o700), ("p/q", 0o700), ("p/q/f", 0o600)]:
        stamp = disk.stat(home / path)
        assert stamp is not None
        assert stamp.mode == mode
    disk.set_mode(home / "p/q/f", 0o755)
    stamp = disk.stat(home / "p/q/f")
    assert stamp is not None
    assert stamp.mode == 0o755


def test_create_refuses_what_exists(disk: Disk, home: PurePath) -> None:
    put(disk, home / "a", b"old")
    with pytest.raises(FileExistsError):
        disk.open(home / "a", "create")
    assert content(disk, home / "a") == b"old"


def test_read_and_write_need_what_exists(disk: Disk, home: PurePath) -> None:
    for mode in ("read", "write"):
        with pytest.raises(FileNotFoundError):
            disk.open(home / "a", mode)
    put(disk, home / "f", b"")
    with pytest.raises(NotADirectoryError):
        disk.open(home / "f" / "x", "read")


def test_a_file_opened_to_read_is_not_writable(disk: Disk, home: PurePath) -> None:
    put(disk, home / "a", b"old")
    file = disk.open(home / "a", "read")
    with pytest.raises(OSError):
        file.write_at(0, b"new")
    assert file.read_at(0, 9) == b"old"
    file.close()


def test_open_never_follows_a_link_nor_opens_a_folder(disk: Disk, home: PurePath) -> None:
    put(disk, home / "a", b"old")
    symlink(disk, "a", home / "link")
    disk.make_dirs(home / "folder")
    for name in ("link", "folder"):
        for mode in ("read", "write"):
            with pytest.raises(OSError):
                disk.open(home / name, mode)
    with pytest.raises(FileExistsError):
        disk.open(home / "link", "create")
    assert disk.read_symlink(home / "link") == "a"


def test_links_to_folders_are_followed_on_the_way(disk: Disk, home: PurePath) -> None:
    disk.make_dirs(home / "folder")
    put(disk, home / "folder" / "a", b"x")
    symlink(disk, "folder", home / "link")
    assert content(disk, home / "link" / "a") == b"x"
    assert disk.list_dir(home / "link") == ["a"]


def test_stamp_tells_kinds_and_changes(disk: Disk, home: PurePath) -> None:
    file = written(disk, home / "f", b"12345")
    disk.make_dirs(home / "d")
    symlink(disk, "anywhere", home / "l")
    stamps = [disk.stat(home / name) for name in "fdl"]
    assert [stamp and stamp.kind for stamp in stamps] == ["file", "directory", "link"]
    first = stamps[0]
    assert first is not None
    assert first.size == 5
    assert disk.stat(home / "f") == first
    file.truncate(4)
    assert disk.stat(home / "f") != first
    assert disk.stat(home / "none") is None
    assert disk.stat(home / "f" / "none") is None
    file.close()


def test_rename_replaces(disk: Disk, home: PurePath) -> None:
    put(disk, home / "a", b"new")
    put(disk, home / "b", b"old")
    disk.rename(home / "a", home / "b")
    assert disk.list_dir(home) == ["b"]
    assert content(disk, home / "b") == b"new"
    with pytest.raises(FileNotFoundError):
        disk.rename(home / "a", home / "b")


def test_rename_moves_folders_but_onto_empty_ones_only(disk: Disk, home: PurePath) -> None:
    disk.make_dirs(home / "full")
    put(disk, home / "full" / "x", b"")
    disk.make_dirs(home / "empty")
    disk.rename(home / "full", home / "empty")
    assert disk.list_dir(home / "empty") == ["x"]
    disk.make_dirs(home / "other")
    with pytest.raises(OSError):
        disk.rename(home / "other", home / "empty")


@pytest.fixture
def folder(disk: Disk, home: PurePath) -> Iterator[DirHandle]:
    disk.make_dirs(home / "folder")
    with closing(disk.open_dir(home / "folder")) as opened:
        yield opened


def test_an_open_folder_stays_the_same_wherever_its_path_leads(
    disk: Disk, home: PurePath, folder: DirHandle
) -> None:
    disk.rename(home / "folder", home / "moved")
    symlink(disk, "/", home / "folder")
    folder.open("a", "create").close()
    folder.make_dir("b").close()
    assert disk.list_dir(home / "moved") == folder.list_names() == ["a", "b"]
    assert folder.stat() == disk.stat(home / "moved")
    assert folder.is_owned_by_user()


def test_an_open_folder_follows_no_link(disk: Disk, home: PurePath, folder: DirHandle) -> None:
    put(disk, home / "precious", b"")
    disk.make_dirs(home / "other")
    folder.symlink("../precious", "file")
    folder.symlink("../other", "inner")
    before = disk.stat(home / "precious")
    for call in (
        lambda: folder.open("file", "write"),
        lambda: folder.open_dir("inner"),
        lambda: folder.set_mode("file", 0o777),
        lambda: folder.make_dir("inner"),
    ):
        with pytest.raises(OSError):
            call()
    folder.clear()
    assert folder.list_names() == []
    assert disk.stat(home / "precious") == before
    assert disk.list_dir(home) == ["folder", "other", "precious"]


def test_a_rename_between_open_folders_replaces_only_if_asked(
    disk: Disk, home: PurePath, folder: DirHandle
) -> None:
    with closing(folder.make_dir("inner")) as inner:
        for name in ("a", "b", "c"):
            put(disk, home / "folder" / "inner" / name, name.encode())
        inner.rename("a", folder, "a", "new")
        with pytest.raises(FileExistsError):
            inner.rename("b", folder, "a", "new")
        inner.rename("b", folder, "a", "exchange")
        assert content(disk, home / "folder" / "inner" / "b") == b"a"
        assert content(disk, home / "folder" / "a") == b"b"
        inner.rename("c", folder, "a", "replace")
        assert content(disk, home / "folder" / "a") == b"c"
        with pytest.raises(FileNotFoundError):
            inner.rename("c", folder, "a", "exchange")
        with pytest.raises(OSError):
            inner.rename("b", folder, "inner", "replace")
        assert inner.list_names() == ["b"]


def test_an_open_folder_removes_only_what_is_empty_but_clears_all(
    disk: Disk, home: PurePath, folder: DirHandle
) -> None:
    disk.make_dirs(home / "folder" / "a" / "b" / "c")
    put(disk, home / "folder" / "a" / "b" / "f", b"")
    with pytest.raises(OSError):
        folder.remove("a")
    folder.clear()
    assert folder.list_names() == []
    folder.make_dir("a").close()
    with pytest.raises(FileExistsError):
        folder.make_dir("a")
    folder.remove("a")
    folder.sync()
    folder.close()
    folder.close()
    with pytest.raises(OSError):
        folder.list_names()


def test_a_hard_link_is_the_same_file(disk: Disk, home: PurePath) -> None:
    file = written(disk, home / "a", b"1")
    disk.link(file, home / "b")
    file.write_at(0, b"2")
    disk.remove(home / "a")
    assert content(disk, home / "b") == b"2"
    with pytest.raises(FileExistsError):
        disk.link(file, home / "b")
    disk.remove(home / "b")
    with pytest.raises(FileNotFoundError):
        disk.link(file, home / "c")
    file.close()


def test_a_part_of_a_file_is_copied_without_its_holes(disk: Disk, home: PurePath) -> None:
    source, copy = written(disk, home / "a", b"0123"), disk.open(home / "b", "create")
    source.truncate(3 * 2**20)
    source.write_at(2 * 2**20, b"45")
    copy.truncate(3 * 2**20)
    copy.copy_from(source, 1, 2**21, 0)
    assert copy.read_at(0, 3 * 2**20) == (b"123" + bytes(2**21 - 4) + b"4").ljust(3 * 2**20, b"\0")
    with pytest.raises(IntegrityError, match="shorter"):
        copy.copy_from(source, 2**20, 3 * 2**20, 0)
    source.close()
    copy.close()


def test_clone_is_a_copy_of_its_own_or_nothing(disk: Disk, home: PurePath) -> None:
    file = written(disk, home / "a", b"data")
    if disk.clone(file, home / "b"):
        changed = disk.open(home / "b", "write")
        changed.write_at(0, b"D")
        changed.close()
        assert content(disk, home / "b") == b"Data"
    else:
        assert disk.stat(home / "b") is None
    assert content(disk, home / "a") == b"data"
    file.close()


def test_remove_takes_whole_folders_and_forgives_absence(disk: Disk, home: PurePath) -> None:
    disk.make_dirs(home / "d" / "e")
    put(disk, home / "d" / "e" / "f", b"")
    put(disk, home / "kept", b"kept")
    symlink(disk, "../kept", home / "d" / "link")
    disk.remove(home / "d")
    disk.remove(home / "d")
    disk.remove(home / "kept" / "beneath")
    assert disk.list_dir(home) == ["kept"]


def test_an_open_file_outlives_its_name(disk: Disk, home: PurePath) -> None:
    file = written(disk, home / "a", b"still here")
    disk.remove(home / "a")
    assert file.read_at(0, 100) == b"still here"
    file.close()


def test_folders_list_sorted_and_sync(disk: Disk, home: PurePath) -> None:
    for name in ("b", "ä", "a b", "a"):
        put(disk, home / name, b"")
    assert disk.list_dir(home) == sorted(["b", "ä", "a b", "a"])
    disk.sync_dir(home)
    with pytest.raises(FileNotFoundError):
        disk.list_dir(home / "none")


def test_many_files_and_folders_sync_at_once(disk: Disk, home: PurePath) -> None:
    put(disk, home / "a", b"1")
    put(disk, home / "b", b"2")
    disk.sync_all([home / "a", home / "b", home])
    disk.sync_all([home / "a", home / "b", home] * 4)
    disk.sync_all([])
    with pytest.raises(FileNotFoundError):
        disk.sync_all([home / "none"])


def test_a_few_files_sync_at_the_same_moment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, paths = OsDisk(), [tmp_path / str(number) for number in range(8)]
    for path in paths:
        put(disk, path, b"x")
    together, sync = Barrier(len(paths), timeout=20), os.fsync

    def synced(descriptor: int) -> None:
        together.wait()  # fails unless all are there
        sync(descriptor)

    monkeypatch.setattr(os, "fsync", synced)
    disk.sync_all(paths)


def test_a_sync_of_many_that_fails_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def failed(_descriptor: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    disk = OsDisk()
    put(disk, tmp_path / "a", b"x")
    monkeypatch.setattr(os, "fsync", failed)
    with pytest.raises(OSError, match="Input/output error") as found:
        disk.sync_all([tmp_path / "a", tmp_path])
    assert found.value.filename == str(tmp_path / "a")


def test_a_read_only_disk_refuses_to_remove_only_what_is_there(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refused(_path: PurePath) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    disk = OsDisk()
    put(disk, tmp_path / "a", b"x")
    monkeypatch.setattr(os, "unlink", refused)
    disk.remove(tmp_path / "none")
    with pytest.raises(OSError, match="Read-only"):
        disk.remove(tmp_path / "a")


def test_making_a_folder_over_a_file_fails(disk: Disk, home: PurePath) -> None:
    put(disk, home / "a", b"")
    with pytest.raises(OSError):
        disk.make_dirs(home / "a")
    with pytest.raises(OSError):
        disk.make_dirs(home / "a" / "b")


def test_there_is_room(disk: Disk, home: PurePath) -> None:
    assert disk.free_bytes(home) > 0


def test_a_hole_reads_as_zeros_and_leaves_the_length(disk: Disk, home: PurePath) -> None:
    file = written(disk, home / "a", b"x" * 3 * 4096)
    file.sync()
    hole = bytes(4096) if file.punch_hole(4096, 4096) else b"x" * 4096
    assert file.size() == 3 * 4096
    assert file.read_at(0, 3 * 4096) == b"x" * 4096 + hole + b"x" * 4096
    file.write_at(5000, b"y")
    assert file.read_at(4999, 3) == hole[:1] + b"y" + hole[:1]
    file.close()


def test_a_hole_beyond_the_end_makes_nothing_longer(disk: Disk, home: PurePath) -> None:
    file = written(disk, home / "a", b"")
    file.punch_hole(0, 1)
    assert file.size() == 0
    file.close()
