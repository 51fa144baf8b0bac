"""Contract tests for `filesystem.Disk`, run against the real and the simulated file system."""

import errno
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path, PurePath
from threading import Barrier
from unittest.mock import patch

import pytest

from gossipcache.errors import IntegrityError, NoSpace
from gossipcache.system.disk import WRITE_BEHIND_BYTES, OsDisk, OsFile
from gossipcache.system.filesystem import MAX_SEPARATE_SYNCS, DirHandle, Disk, DiskFile
from sim.storage.disk import SimDisk


@pytest.fixture(params=["real", "simulated"])
def disk_and_home(
    request: pytest.FixtureRequest, tmp_path: Path
) -> Iterator[tuple[Disk, PurePath]]:
    if request.param == "real":
        before = os.umask(0o777)
        yield OsDisk(), tmp_path
        os.umask(before)
    else:
        disk = SimDisk()
        disk.make_dirs(PurePath("/home/node"))
        yield disk, PurePath("/home/node")


@pytest.fixture
def disk(disk_and_home: tuple[Disk, PurePath]) -> Disk:
    return disk_and_home[0]


@pytest.fixture
def home(disk_and_home: tuple[Disk, PurePath]) -> PurePath:
    return disk_and_home[1]


def create_file(disk: Disk, path: PurePath, data: bytes) -> DiskFile:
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
    create_file(disk, path, data).close()


def symlink(disk: Disk, target: str, path: PurePath) -> None:
    with closing(disk.open_dir(path.parent)) as directory:
        directory.symlink(target, path.name)


def test_read_returns_written_data(disk: Disk, home: PurePath) -> None:
    file = create_file(disk, home / "a", b"0123456789")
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


def test_write_past_eof_fills_gap_with_zeros(disk: Disk, home: PurePath) -> None:
    file = disk.open(home / "a", "create")
    file.write_at(3, b"x")
    assert file.read_at(0, 9) == b"\0\0\0x"
    file.close()


def test_allocate_restores_size_and_content_when_disk_fills(tmp_path: Path) -> None:
    def allocate_half(descriptor: int, _offset: int, size: int) -> None:
        os.ftruncate(descriptor, size // 2)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with closing(create_file(OsDisk(), tmp_path / "a", b"abc")) as file:
        with patch("os.posix_fallocate", allocate_half), pytest.raises(NoSpace):
            file.allocate(10_000)
        assert file.read_at(0, 10_000) == b"abc"


def test_allocate_sets_size_when_file_system_cannot_reserve_space(tmp_path: Path) -> None:
    with closing(create_file(OsDisk(), tmp_path / "a", b"abc")) as file:
        with patch("os.posix_fallocate", side_effect=OSError(errno.EOPNOTSUPP, "")):
            file.allocate(5)
        assert file.read_at(0, 9) == b"abc\0\0"


def test_allocate_and_truncate_set_size(disk: Disk, home: PurePath) -> None:
    file = create_file(disk, home / "a", b"abc")
    file.allocate(10_000)
    assert file.size() == 10_000
    assert file.read_at(0, 5) == b"abc\0\0"
    file.truncate(2)
    assert file.read_at(0, 5) == b"ab"
    file.allocate(0)
    assert file.size() == 0
    file.close()


def test_modes_ignore_umask(disk: Disk, home: PurePath) -> None:
    disk.make_dirs(home / "p" / "q")
    put(disk, home / "p" / "q" / "f", b"")
    for path, mode in [("p", 0o700), ("p/q", 0o700), ("p/q/f", 0o600)]:
        stat = disk.stat(home / path)
        assert stat is not None
        assert stat.mode == mode
    disk.set_mode(home / "p/q/f", 0o755)
    stat = disk.stat(home / "p/q/f")
    assert stat is not None
    assert stat.mode == 0o755


def test_create_fails_when_file_exists(disk: Disk, home: PurePath) -> None:
    put(disk, home / "a", b"old")
    with pytest.raises(FileExistsError):
        disk.open(home / "a", "create")
    assert content(disk, home / "a") == b"old"


def test_open_fails_when_file_is_missing(disk: Disk, home: PurePath) -> None:
    for mode in ("read", "write"):
        with pytest.raises(FileNotFoundError):
            disk.open(home / "a", mode)
    put(disk, home / "f", b"")
    with pytest.raises(NotADirectoryError):
        disk.open(home / "f" / "x", "read")


def test_write_fails_when_opened_read_only(disk: Disk, home: PurePath) -> None:
    put(disk, home / "a", b"old")
    file = disk.open(home / "a", "read")
    with pytest.raises(OSError):
        file.write_at(0, b"new")
    assert file.read_at(0, 9) == b"old"
    file.close()


def test_open_rejects_symlinks_and_directories(disk: Disk, home: PurePath) -> None:
    put(disk, home / "a", b"old")
    symlink(disk, "a", home / "link")
    disk.make_dirs(home / "directory")
    for name in ("link", "directory"):
        for mode in ("read", "write"):
            with pytest.raises(OSError):
                disk.open(home / name, mode)
    with pytest.raises(FileExistsError):
        disk.open(home / "link", "create")
    assert disk.read_symlink(home / "link") == "a"


def test_symlinks_in_parent_directories_are_followed(disk: Disk, home: PurePath) -> None:
    disk.make_dirs(home / "directory")
    put(disk, home / "directory" / "a", b"x")
    symlink(disk, "directory", home / "link")
    assert content(disk, home / "link" / "a") == b"x"
    assert disk.list_dir(home / "link") == ["a"]


def test_stat_reports_kind_and_detects_changes(disk: Disk, home: PurePath) -> None:
    file = create_file(disk, home / "f", b"12345")
    disk.make_dirs(home / "d")
    symlink(disk, "anywhere", home / "l")
    stats = [disk.stat(home / name) for name in "fdl"]
    assert [stat and stat.kind for stat in stats] == ["file", "directory", "link"]
    first = stats[0]
    assert first is not None
    assert first.size == 5
    assert disk.stat(home / "f") == first
    file.truncate(4)
    assert disk.stat(home / "f") != first
    assert disk.stat(home / "none") is None
    assert disk.stat(home / "f" / "none") is None
    file.close()


def test_rename_replaces_existing_file(disk: Disk, home: PurePath) -> None:
    put(disk, home / "a", b"new")
    put(disk, home / "b", b"old")
    disk.rename(home / "a", home / "b")
    assert disk.list_dir(home) == ["b"]
    assert content(disk, home / "b") == b"new"
    with pytest.raises(FileNotFoundError):
        disk.rename(home / "a", home / "b")


def test_rename_replaces_directory_only_when_empty(disk: Disk, home: PurePath) -> None:
    disk.make_dirs(home / "full")
    put(disk, home / "full" / "x", b"")
    disk.make_dirs(home / "empty")
    disk.rename(home / "full", home / "empty")
    assert disk.list_dir(home / "empty") == ["x"]
    disk.make_dirs(home / "other")
    with pytest.raises(OSError):
        disk.rename(home / "other", home / "empty")


@pytest.fixture
def directory(disk: Disk, home: PurePath) -> Iterator[DirHandle]:
    disk.make_dirs(home / "directory")
    with closing(disk.open_dir(home / "directory")) as opened:
        yield opened


def test_dir_handle_survives_rename_of_its_path(
    disk: Disk, home: PurePath, directory: DirHandle
) -> None:
    disk.rename(home / "directory", home / "moved")
    symlink(disk, "/", home / "directory")
    directory.open("a", "create").close()
    directory.make_dir("b").close()
    assert disk.list_dir(home / "moved") == directory.list_names() == ["a", "b"]
    assert directory.stat() == disk.stat(home / "moved")
    assert directory.is_owned_by_user()


def test_dir_handle_does_not_follow_symlinks(
    disk: Disk, home: PurePath, directory: DirHandle
) -> None:
    put(disk, home / "precious", b"")
    disk.make_dirs(home / "other")
    directory.symlink("../precious", "file")
    directory.symlink("../other", "inner")
    before = disk.stat(home / "precious")
    for call in (
        lambda: directory.open("file", "write"),
        lambda: directory.open_dir("inner"),
        lambda: directory.set_mode("file", 0o777),
        lambda: directory.make_dir("inner"),
    ):
        with pytest.raises(OSError):
            call()
    directory.clear()
    assert directory.list_names() == []
    assert disk.stat(home / "precious") == before
    assert disk.list_dir(home) == ["directory", "other", "precious"]


def test_dir_handle_rename_honors_replace_mode(
    disk: Disk, home: PurePath, directory: DirHandle
) -> None:
    with closing(directory.make_dir("inner")) as inner:
        for name in ("a", "b", "c"):
            put(disk, home / "directory" / "inner" / name, name.encode())
        inner.rename("a", directory, "a", "new")
        with pytest.raises(FileExistsError):
            inner.rename("b", directory, "a", "new")
        inner.rename("b", directory, "a", "exchange")
        assert content(disk, home / "directory" / "inner" / "b") == b"a"
        assert content(disk, home / "directory" / "a") == b"b"
        inner.rename("c", directory, "a", "replace")
        assert content(disk, home / "directory" / "a") == b"c"
        with pytest.raises(FileNotFoundError):
            inner.rename("c", directory, "a", "exchange")
        with pytest.raises(OSError):
            inner.rename("b", directory, "inner", "replace")
        assert inner.list_names() == ["b"]


def test_dir_handle_clear_is_recursive_but_remove_is_not(
    disk: Disk, home: PurePath, directory: DirHandle
) -> None:
    disk.make_dirs(home / "directory" / "a" / "b" / "c")
    put(disk, home / "directory" / "a" / "b" / "f", b"")
    with pytest.raises(OSError):
        directory.remove("a")
    directory.clear()
    assert directory.list_names() == []
    directory.make_dir("a").close()
    with pytest.raises(FileExistsError):
        directory.make_dir("a")
    directory.remove("a")
    directory.sync()
    directory.close()
    directory.close()
    with pytest.raises(OSError):
        directory.list_names()


def test_hard_link_shares_content(disk: Disk, home: PurePath) -> None:
    file = create_file(disk, home / "a", b"1")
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


def test_copy_from_copies_range_of_sparse_file(disk: Disk, home: PurePath) -> None:
    source, copy = create_file(disk, home / "a", b"0123"), disk.open(home / "b", "create")
    source.truncate(3 * 2**20)
    source.write_at(2 * 2**20, b"45")
    copy.truncate(3 * 2**20)
    copy.copy_from(source, 1, 2**21, 0)
    assert copy.read_at(0, 3 * 2**20) == (b"123" + bytes(2**21 - 4) + b"4").ljust(3 * 2**20, b"\0")
    with pytest.raises(IntegrityError, match="truncated"):
        copy.copy_from(source, 2**20, 3 * 2**20, 0)
    source.close()
    copy.close()


@pytest.mark.parametrize("size", [100, 2**20])
def test_copy_from_extends_file_when_source_ends_with_hole(
    disk: Disk, home: PurePath, size: int
) -> None:
    with (
        closing(create_file(disk, home / "a", b"data")) as source,
        closing(disk.open(home / "b", "create")) as copy,
    ):
        source.truncate(size)
        copy.copy_from(source, 0, size, 0)
        assert content(disk, home / "b") == b"data".ljust(size, b"\0")
        with pytest.raises(IntegrityError):
            copy.copy_from(source, 1, size, 0)


def test_find_data_skips_only_zeros_before_eof(disk: Disk, home: PurePath) -> None:
    with closing(create_file(disk, home / "a", b"1")) as file:
        file.write_at(2**21, b"2")
        file.truncate(2**22)
        covered, start = list[range](), 0
        while start < 2**23:
            data_start, start = file.find_data(start, 2**23)
            covered.append(range(data_start, start))
    for offset in (0, 2**21, 2**22, 2**23 - 1):
        assert any(offset in data for data in covered)


def test_find_data_seeks_end_of_run_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On tmpfs, seeking it for each file of a directory would take quadratic time."""
    seeks, lseek = list[int](), os.lseek

    def record_seek(descriptor: int, offset: int, whence: int) -> int:
        seeks.append(whence)
        return lseek(descriptor, offset, whence)

    monkeypatch.setattr(os, "lseek", record_seek)
    with closing(create_file(OsDisk(), tmp_path / "a", b"x" * 100)) as file:
        for start in range(100):
            assert file.find_data(start, start + 1) == (start, start + 1)
    assert seeks.count(os.SEEK_HOLE) == 1


def test_clone_creates_independent_copy_or_no_file(disk: Disk, home: PurePath) -> None:
    file = create_file(disk, home / "a", b"data")
    if disk.clone(file, home / "b"):
        changed = disk.open(home / "b", "write")
        changed.write_at(0, b"D")
        changed.close()
        assert content(disk, home / "b") == b"Data"
    else:
        assert disk.stat(home / "b") is None
    assert content(disk, home / "a") == b"data"
    file.close()


def test_remove_is_recursive_and_ignores_missing_paths(disk: Disk, home: PurePath) -> None:
    disk.make_dirs(home / "d" / "e")
    put(disk, home / "d" / "e" / "f", b"")
    put(disk, home / "kept", b"kept")
    symlink(disk, "../kept", home / "d" / "link")
    disk.remove(home / "d")
    disk.remove(home / "d")
    disk.remove(home / "kept" / "beneath")
    assert disk.list_dir(home) == ["kept"]


def test_open_file_stays_readable_after_unlink(disk: Disk, home: PurePath) -> None:
    file = create_file(disk, home / "a", b"still here")
    disk.remove(home / "a")
    assert file.read_at(0, 100) == b"still here"
    file.close()


def test_list_dir_returns_sorted_names(disk: Disk, home: PurePath) -> None:
    for name in ("b", "ä", "a b", "a"):
        put(disk, home / name, b"")
    assert disk.list_dir(home) == sorted(["b", "ä", "a b", "a"])
    disk.sync_dir(home)
    with pytest.raises(FileNotFoundError):
        disk.list_dir(home / "none")


def test_write_new_creates_complete_file(disk: Disk, home: PurePath) -> None:
    with closing(disk.open_dir(home)) as directory:
        written = directory.write_new("a", 0o666, b"content", 10**9)
        assert written == directory.stat("a")
        assert (written.size, written.mode, written.mtime_ns) == (7, 0o666, 10**9)
        with pytest.raises(FileExistsError):
            directory.write_new("a", 0o666, b"", None)


def test_sync_all_accepts_files_and_directories(disk: Disk, home: PurePath) -> None:
    put(disk, home / "a", b"1")
    put(disk, home / "b", b"2")
    disk.sync_all([home / "a", home / "b", home])
    disk.sync_all([home / "a", home / "b", home] * 4)
    disk.sync_all([home / "a"] * (MAX_SEPARATE_SYNCS + 1))
    disk.sync_all([])
    with pytest.raises(FileNotFoundError):
        disk.sync_all([home / "none"])


def test_sync_all_syncs_files_concurrently(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk, paths = OsDisk(), [tmp_path / str(number) for number in range(8)]
    for path in paths:
        put(disk, path, b"x")
    barrier, sync = Barrier(len(paths), timeout=20), os.fsync

    def fsync_at_barrier(descriptor: int) -> None:
        barrier.wait()  # Times out unless all fsync calls are in flight concurrently.
        sync(descriptor)

    monkeypatch.setattr(os, "fsync", fsync_at_barrier)
    disk.sync_all(paths)


def test_sync_all_syncs_each_of_many_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    paths = [tmp_path / str(number) for number in range(50)]
    for path in paths:
        path.touch()
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor).st_ino))
    OsDisk().sync_all(paths)
    assert sorted(synced) == sorted(path.stat().st_ino for path in paths)


@pytest.mark.slow
def test_write_behind_covers_copy_and_its_last_bytes(tmp_path: Path) -> None:
    disk = OsDisk()
    put(disk, tmp_path / "source", b"x" * WRITE_BEHIND_BYTES)
    with (
        patch.object(
            OsFile, "start_writeback", autospec=True, side_effect=OsFile.start_writeback
        ) as start_writeback,
        closing(disk.open(tmp_path / "source", "read")) as source,
        closing(disk.open(tmp_path / "copy", "create")) as copy,
    ):
        copy.enable_write_behind()
        copy.copy_from(source, 0, WRITE_BEHIND_BYTES, 0)
        copy.write_at(WRITE_BEHIND_BYTES, b"end")
        assert start_writeback.call_count == 1
    assert start_writeback.call_count == 2


def test_sync_all_error_includes_file_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def failing_fsync(_descriptor: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    disk = OsDisk()
    put(disk, tmp_path / "a", b"x")
    monkeypatch.setattr(os, "fsync", failing_fsync)
    with pytest.raises(OSError) as caught:
        disk.sync_all([tmp_path / "a", tmp_path])
    assert (caught.value.errno, caught.value.filename) == (errno.EIO, str(tmp_path / "a"))


def test_remove_fails_when_unlinking_a_file_is_denied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing_unlink(_path: PurePath) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    disk = OsDisk()
    put(disk, tmp_path / "a", b"x")
    monkeypatch.setattr(os, "unlink", failing_unlink)
    with pytest.raises(PermissionError):
        disk.remove(tmp_path / "a")


def test_remove_on_read_only_disk_fails_only_when_path_exists(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing_unlink(_path: PurePath) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    disk = OsDisk()
    put(disk, tmp_path / "a", b"x")
    monkeypatch.setattr(os, "unlink", failing_unlink)
    disk.remove(tmp_path / "none")
    with pytest.raises(OSError, match="Read-only"):
        disk.remove(tmp_path / "a")


def test_make_dirs_fails_when_path_is_file(disk: Disk, home: PurePath) -> None:
    put(disk, home / "a", b"")
    with pytest.raises(OSError):
        disk.make_dirs(home / "a")
    with pytest.raises(OSError):
        disk.make_dirs(home / "a" / "b")


def test_free_bytes_is_positive(disk: Disk, home: PurePath) -> None:
    assert disk.free_bytes(home) > 0


def test_punch_hole_zeroes_range_and_keeps_size(disk: Disk, home: PurePath) -> None:
    file = create_file(disk, home / "a", b"x" * 3 * 4096)
    file.sync()
    hole = bytes(4096) if file.punch_hole(4096, 4096) else b"x" * 4096
    assert file.size() == 3 * 4096
    assert file.read_at(0, 3 * 4096) == b"x" * 4096 + hole + b"x" * 4096
    file.write_at(5000, b"y")
    assert file.read_at(4999, 3) == hole[:1] + b"y" + hole[:1]
    file.close()


def test_punch_hole_past_eof_does_not_extend_file(disk: Disk, home: PurePath) -> None:
    file = create_file(disk, home / "a", b"")
    file.punch_hole(0, 1)
    assert file.size() == 0
    file.close()


def test_owner_probe_leaves_no_file_when_unnamed_files_are_unsupported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "O_TMPFILE", os.O_DIRECTORY)  # This is what an old kernel sees.
    (tmp_path / "kept").touch()
    with closing(OsDisk().open_dir(tmp_path)) as directory:
        assert not directory.is_own_uid(os.geteuid() + 1)
    assert os.listdir(tmp_path) == ["kept"]
