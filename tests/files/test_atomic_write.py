from __future__ import annotations

import errno
import os
import stat
import struct
from contextlib import closing
from pathlib import Path, PurePath
from typing import Any

import pytest

from gossipcache.errors import Conflict, IntegrityError, NoSpace, UsageError
from gossipcache.files import atomic_write as output_module
from gossipcache.files.atomic_write import (
    OutputOptions,
    StagedOutput,
    check_not_directory,
    overwrite_in_place,
)
from gossipcache.system.disk import OsDirHandle
from gossipcache.system.filesystem import RenameMode
from sim.storage.directory import SimDirHandle
from sim.storage.disk import SimDisk
from tests.fakes.manifests import PIECE, TASK, random_content
from tests.transfer.samples import StoreHarness, export_task


class OutputFile:
    """A `StagedOutput` that holds a single file."""

    def __init__(self, harness: StoreHarness, name: str, options: OutputOptions) -> None:
        target = harness.root / name
        check_not_directory(harness.disk, target)
        self._output = StagedOutput(harness.disk, target.parent, options, token="1234")
        try:
            self._output.reserve_paths([((target.name,), "file")])
            self._output.check_overwrite("")
            self._file = self._output.create_file((target.name,))
        except BaseException:
            self._output.close()
            raise

    def write(self, offset: int, data: bytes) -> None:
        self._file.write_at(offset, data)

    def commit(self) -> None:
        self._file.close()
        with closing(self._output):
            self._output.apply_metadata()
            self._output.commit()

    def abort(self) -> None:
        self._file.close()
        self._output.close()


def open_output(
    harness: StoreHarness, name: str = "out", *, overwrite: bool = False, sync: bool = False
) -> OutputFile:
    return OutputFile(harness, name, OutputOptions(umask=0o027, overwrite=overwrite, sync=sync))


def list_output_names(harness: StoreHarness) -> list[str]:
    return [name for name in harness.disk.list_dir(harness.root) if name != "store"]


def test_target_does_not_exist_before_commit(harness: StoreHarness) -> None:
    out = open_output(harness)
    out.write(2, b"cd")
    assert list_output_names(harness) == [".gossipcache-1234.part"], "a hidden folder"
    out.write(0, b"ab")
    out.commit()
    assert list_output_names(harness) == ["out"]
    assert harness.read(harness.root / "out") == b"abcd"
    stamp = harness.disk.stat(harness.root / "out")
    assert stamp is not None
    assert stamp.mode == 0o640


def test_synced_output_survives_power_loss() -> None:
    disk = SimDisk()
    disk.make_dirs(PurePath("/home"))
    disk.sync_dir(PurePath("/"))
    out = open_output(StoreHarness(disk, PurePath("/home")), sync=True)
    out.write(0, b"abcd")
    out.commit()
    left = StoreHarness(disk.crash(power_loss=True), PurePath("/home"))
    assert left.read(left.root / "out") == b"abcd"


def test_commit_rolls_back_when_directory_sync_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disk = SimDisk()
    disk.make_dirs(PurePath("/home"))
    harness = StoreHarness(disk, PurePath("/home"))
    out = open_output(harness, sync=True)
    sync = SimDirHandle.sync

    def sync_hidden_only(directory: SimDirHandle) -> None:
        if "out" in directory.list_names():
            raise OSError(errno.EIO, "the disk failed")
        sync(directory)

    monkeypatch.setattr(SimDirHandle, "sync", sync_hidden_only)
    with pytest.raises(OSError) as caught:
        out.commit()
    assert caught.value.errno == errno.EIO
    assert list_output_names(harness) == []


def test_abort_leaves_no_files(harness: StoreHarness) -> None:
    out = open_output(harness)
    out.write(0, b"ab")
    out.abort()
    assert list_output_names(harness) == []


def test_existing_file_is_replaced_only_with_overwrite(harness: StoreHarness) -> None:
    harness.write_source("out", b"old")
    with pytest.raises(Conflict):
        open_output(harness)
    assert list_output_names(harness) == ["out"]
    out = open_output(harness, overwrite=True)
    out.write(0, b"new!")
    assert harness.read(harness.root / "out") == b"old"
    out.commit()
    assert harness.read(harness.root / "out") == b"new!"
    assert list_output_names(harness) == ["out"]


def test_replaced_file_is_removed_on_btrfs(
    os_harness: StoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On Btrfs, a directory descriptor lists only the entries that existed when it was opened."""
    listed: dict[int, list[str]] = {}
    os_open, listdir = os.open, os.listdir

    def opened(path: Any, flags: int, *mode: int, dir_fd: int | None = None) -> int:
        descriptor = os_open(path, flags, *mode, dir_fd=dir_fd)
        if flags & os.O_DIRECTORY:
            listed[descriptor] = listdir(descriptor)
        return descriptor

    monkeypatch.setattr(os, "open", opened)
    monkeypatch.setattr(os, "listdir", lambda at: listed[at] if at in listed else listdir(at))
    os_harness.write_source("out", b"old")
    open_output(os_harness, overwrite=True).commit()
    assert list_output_names(os_harness) == ["out"]


def test_file_created_before_commit_is_not_replaced(harness: StoreHarness) -> None:
    out = open_output(harness)
    harness.write_source("out", b"theirs")
    with pytest.raises(Conflict):
        out.commit()
    assert harness.read(harness.root / "out") == b"theirs"
    assert list_output_names(harness) == ["out"]


def test_file_created_just_before_rename_is_not_replaced(
    harness: StoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(harness.disk.open_dir(harness.root)) as opened:
        kind = type(opened)
    rename = kind.rename

    def racing(directory: Any, name: str, other: Any, new: str, mode: RenameMode) -> None:
        """Create the target between the last existence check and the rename."""
        if new == "out":
            with closing(harness.disk.open(harness.root / "out", "create")) as file:
                file.write_at(0, b"theirs")
        rename(directory, name, other, new, mode)

    out = open_output(harness)
    monkeypatch.setattr(kind, "rename", racing)
    with pytest.raises(Conflict):
        out.commit()
    assert harness.read(harness.root / "out") == b"theirs"
    assert list_output_names(harness) == ["out"]


def test_directory_created_just_before_rename_is_not_replaced(
    os_harness: StoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    target, rename = Path(os_harness.write_source("out", b"old")), OsDirHandle.rename

    def racing(
        directory: OsDirHandle, name: str, other: OsDirHandle, new: str, mode: RenameMode
    ) -> None:
        if mode == "exchange" and target.is_file():
            target.unlink()
            target.mkdir()
            (target / "thesis").write_bytes(b"years")
        rename(directory, name, other, new, mode)

    out = open_output(os_harness, overwrite=True)
    monkeypatch.setattr(OsDirHandle, "rename", racing)
    with pytest.raises(Conflict, match="exists"):
        out.commit()
    assert (target / "thesis").read_bytes() == b"years"
    assert list_output_names(os_harness) == ["out"]


@pytest.mark.parametrize("is_new", [False, True])
def test_rollback_preserves_file_written_by_other_process(
    os_harness: StoreHarness, monkeypatch: pytest.MonkeyPatch, is_new: bool
) -> None:
    first, rename = Path(os_harness.root) / "first", OsDirHandle.rename
    for name in () if is_new else ("first", "second"):
        first.with_name(name).write_bytes(b"old")

    def racing(
        directory: OsDirHandle, name: str, other: OsDirHandle, new: str, mode: RenameMode
    ) -> None:
        if new == "second":
            first.with_name("theirs").write_bytes(b"theirs")
            first.with_name("theirs").replace(first)
            raise OSError(errno.EIO, "error")
        rename(directory, name, other, new, mode)

    options = OutputOptions(overwrite=True)
    with closing(StagedOutput(os_harness.disk, os_harness.root, options, token="t")) as out:
        out.reserve_paths([(("first",), "file"), (("second",), "file")])
        for name in ("first", "second"):
            out.create_file((name,)).close()
        monkeypatch.setattr(OsDirHandle, "rename", racing)
        with pytest.raises(OSError, match="error"):
            out.commit()
    assert first.read_bytes() == b"theirs"
    assert list_output_names(os_harness) == (["first"] if is_new else ["first", "second"])


def test_commit_replaces_files_in_many_directories(os_harness: StoreHarness) -> None:
    """There are more directories than the output keeps open at a time."""
    paths = [("top",), *((f"{number}", "deep", "file") for number in range(50))]
    for path in paths:
        os_harness.write_source("/".join(path), b"old")
    options = OutputOptions(overwrite=True)
    with closing(StagedOutput(os_harness.disk, os_harness.root, options, token="t")) as out:
        out.reserve_paths([(path, "file") for path in paths])
        for path in paths:
            out.create_file(path).close()
        out.apply_metadata()
        out.commit()
    assert {os_harness.read(os_harness.root.joinpath(*path)) for path in paths} == {b""}


@pytest.mark.parametrize("when", ["write", "commit"])
def test_symlink_swapped_for_staging_directory_is_not_followed(
    os_harness: StoreHarness, when: str
) -> None:
    """Any user with write access to the parent directory can do this."""
    root = Path(os_harness.root)
    (root / "private").mkdir(mode=0o700)
    (root / "private" / "staged-0").write_bytes(b"secret")
    out = open_output(os_harness)
    if when == "commit":
        out.write(0, b"abcd")
    (root / ".gossipcache-1234.part").rename(root / "away")
    (root / ".gossipcache-1234.part").symlink_to("private")
    if when == "write":
        out.write(0, b"abcd")
    out.commit()
    assert (root / "out").read_bytes() == b"abcd"
    assert not (root / "out").is_symlink()
    assert os.listdir(root / "private") == ["staged-0"]
    assert (root / "private" / "staged-0").read_bytes() == b"secret"
    assert (root / "private").stat().st_mode & 0o777 == 0o700


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives a folder to another user")
def test_staging_directory_with_same_inode_but_other_owner_is_rejected(
    os_harness: StoreHarness,
) -> None:
    """File systems reuse the inode number of a removed directory for the next new one."""
    root = Path(os_harness.root)
    directories = [f"folder-{number}" for number in range(40)]
    for name in directories:
        (root / name).mkdir()
    options = OutputOptions()
    with closing(StagedOutput(os_harness.disk, os_harness.root, options, token="t")) as out:
        out.reserve_paths([((name, "file"), "file") for name in directories])
        os.chown(root / directories[0] / ".gossipcache-t.part", 12345, 12345)
        with pytest.raises(Conflict, match="replaced"):
            out.create_file((directories[0], "file"))


@pytest.mark.slow
@pytest.mark.parametrize(("depth", "umask"), [(300, 0o022), (5, 0o777)])
def test_close_removes_staged_tree_of_any_depth_and_mode(
    os_harness: StoreHarness, depth: int, umask: int
) -> None:
    options = OutputOptions(umask=umask)
    deep = ("d",) * depth
    with closing(StagedOutput(os_harness.disk, os_harness.root, options, token="t")) as out:
        out.reserve_paths([((*deep, "file"), "file")])
        out.create_file((*deep, "file")).close()
        out.apply_metadata()
        assert list_output_names(os_harness) == [".gossipcache-t.part"]
    assert list_output_names(os_harness) == []


@pytest.mark.parametrize("sync", [False, True])
def test_output_works_in_write_only_directory(
    os_harness: StoreHarness, sync: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_open = os.open

    def refuse_to_list(path: PurePath | str, flags: int, *args: Any, **options: Any) -> int:
        # Root ignores the mode, so simulate it.
        if str(path).endswith("drop box") and not flags & os.O_PATH:
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
        return real_open(path, flags, *args, **options)

    monkeypatch.setattr(os, "open", refuse_to_list)
    directory = Path(os_harness.root) / "drop box"
    directory.mkdir(mode=0o300)
    out = open_output(os_harness, "drop box/out", sync=sync)
    out.write(0, b"abcd")
    out.commit()
    assert (directory / "out").read_bytes() == b"abcd"
    directory.chmod(0o700)
    assert os.listdir(directory) == ["out"]


def test_output_inherits_group_and_default_acl(os_harness: StoreHarness) -> None:
    directory = Path(os_harness.root) / "shared"
    directory.mkdir()
    if os.geteuid() == 0:
        os.chown(directory, -1, 12)
        directory.chmod(0o2770)
    # user::rwx, user:7:rwx, group::r-x, mask::rwx, other::---
    entries = [(1, 7, -1), (2, 7, 7), (4, 5, -1), (16, 7, -1), (32, 0, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    try:
        os.setxattr(directory, "system.posix_acl_default", acl)
    except OSError:
        pytest.skip("this file system has no ACLs")
    open_output(os_harness, "shared/out").commit()
    (directory / "other").write_bytes(b"")
    told = [
        (path.stat().st_mode, path.stat().st_gid, os.getxattr(path, "system.posix_acl_access"))
        for path in (directory / "out", directory / "other")
    ]
    assert told[0] == told[1]


@pytest.mark.parametrize("parts", [("out",), ("folder", "out")])
def test_bind_mounted_file_is_overwritten_in_place(
    os_harness: StoreHarness, monkeypatch: pytest.MonkeyPatch, parts: tuple[str, ...]
) -> None:
    def busy(source: int, name: str, target: int, new: str, flags: int) -> None:
        raise OSError(errno.EEXIST if flags == 1 else errno.EBUSY, "not for a mount point")

    monkeypatch.setattr("gossipcache.system.disk._renameat2", busy)
    mounted = Path(os_harness.write_source("/".join(parts), b"longer than the new content"))
    before = mounted.stat()
    options = OutputOptions(overwrite=True, sync=True)
    with closing(StagedOutput(os_harness.disk, os_harness.root, options, token="t")) as out:
        out.reserve_paths([(parts, "file")])
        with closing(out.create_file(parts)) as file:
            file.write_at(0, b"abcd")
        out.apply_metadata()
        out.commit()
    assert mounted.read_bytes() == b"abcd"
    assert mounted.stat().st_ino == before.st_ino
    assert list_output_names(os_harness) == [parts[0]]


def test_overwrite_in_place_keeps_old_content_when_disk_is_full() -> None:
    disk = SimDisk()
    disk.put_file(PurePath("/mounted"), b"old")
    disk.put_file(PurePath("/new"), random_content(3 * 2**20))
    disk.medium.capacity_bytes = 5 * 2**20
    with (
        closing(disk.open(PurePath("/new"), "read")) as new,
        closing(disk.open(PurePath("/mounted"), "write")) as mounted,
        pytest.raises(NoSpace),
    ):
        overwrite_in_place(new, mounted, sync=False)
    assert disk.get_file(PurePath("/mounted")) == b"old"


@pytest.mark.parametrize("has_links", [True, False])
def test_commit_works_without_renameat2(
    os_harness: StoreHarness, monkeypatch: pytest.MonkeyPatch, has_links: bool
) -> None:
    def not_known(*_arguments: object, **_options: object) -> None:
        raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr("gossipcache.system.disk._renameat2", not_known)
    if not has_links:
        monkeypatch.setattr("os.link", not_known)
    for content, overwrite in ((b"old!", False), (b"new!", True)):
        out = open_output(os_harness, overwrite=overwrite)
        out.write(0, content)
        out.commit()
        assert os_harness.read(os_harness.root / "out") == content
        with pytest.raises(Conflict):
            open_output(os_harness)
    assert list_output_names(os_harness) == ["out"]


def test_export_removes_stale_staging_directories(os_harness: StoreHarness) -> None:
    root = Path(os_harness.root)
    for name in ("busy", "new", "old", "theirs"):
        hidden = root / f".gossipcache-{name}.part"
        hidden.mkdir()
        (hidden / ("thesis" if name == "theirs" else "staged-0")).write_bytes(b"x")
        if name in ("old", "theirs"):
            os.utime(hidden / os.listdir(hidden)[0], (1, 1))
        if name != "new":  # `busy` has been writing one large file for a day.
            os.utime(hidden, (1, 1))
    for name in (".gossipcache-notes", "film.part"):  # The user's own old, empty directories.
        (root / name).mkdir()
        os.utime(root / name, (1, 1))
    open_output(os_harness).commit()
    left = [f".gossipcache-{name}" for name in ("busy.part", "new.part", "notes", "theirs.part")]
    assert list_output_names(os_harness) == [*left, "film.part", "out"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives a folder to another user")
def test_export_keeps_stale_staging_directory_of_other_user(os_harness: StoreHarness) -> None:
    hidden = Path(os_harness.root) / ".gossipcache-old.part"
    hidden.mkdir()
    os.utime(hidden, (1, 1))
    os.chown(hidden, 12345, 12345)
    open_output(os_harness).commit()
    assert list_output_names(os_harness) == [".gossipcache-old.part", "out"]


def test_large_directory_is_rarely_scanned_for_stale_staging(
    os_harness: StoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    listed: list[OsDirHandle] = []

    def note(directory: OsDirHandle) -> list[str]:
        listed.append(directory)
        return []

    # Make the directory count as large. An empty one has a size of 4 KiB on ext4 and almost zero on
    # Btrfs.
    size = Path(os_harness.root).stat().st_size
    monkeypatch.setattr(output_module, "_ALWAYS_SCAN_MAX_DIR_BYTES", max(1, size // 40))
    monkeypatch.setattr(OsDirHandle, "list_names", note)
    for number in range(100):
        with closing(
            StagedOutput(os_harness.disk, os_harness.root, OutputOptions(), token=f"{number}")
        ) as out:
            out.reserve_paths([(("new",), "file")])
    assert 0 < len(listed) < 20


def test_file_never_replaces_directory_or_special_file(os_harness: StoreHarness) -> None:
    root = Path(os_harness.root)
    (root / "folder").mkdir()
    (root / "link").symlink_to("folder")
    for name in ("folder", "link"):
        with pytest.raises(Conflict) as raised:
            open_output(os_harness, name, overwrite=True)
        assert str(root / name / "NAME") in raised.value.hint
    os.mkfifo(root / "pipe")
    with pytest.raises(Conflict, match=str(root / "pipe")):
        open_output(os_harness, "pipe", overwrite=True)
    with pytest.raises(UsageError, match=str(root / "no/such")):
        open_output(os_harness, "no/such/folder")
    assert list_output_names(os_harness) == ["folder", "link", "pipe"]


def test_symlink_at_target_is_replaced_not_followed(os_harness: StoreHarness) -> None:
    root = Path(os_harness.root)
    (root / "precious").write_bytes(b"precious")
    (root / "out").symlink_to("precious")
    out = open_output(os_harness, overwrite=True)
    out.write(0, b"abcd")
    out.commit()
    assert not (root / "out").is_symlink()
    assert (root / "precious").read_bytes() == b"precious"


@pytest.mark.parametrize("size", [0, 1, PIECE, 2 * 2**20 + 1])
def test_complete_task_is_exported_from_local_store(harness: StoreHarness, size: int) -> None:
    content, target = random_content(size), harness.root / "out"
    harness.import_bytes(content)
    export_task(harness, target)
    assert harness.read(target) == content
    export_task(harness, target)
    harness.write_source("out", b"edited")
    with pytest.raises(Conflict):
        export_task(harness, target)
    export_task(harness, target, overwrite=True)
    assert list_output_names(harness) == ["out"]


def test_corrupt_piece_fails_export(harness: StoreHarness) -> None:
    harness.import_bytes(random_content(3 * PIECE))
    with closing(harness.disk.open(harness.content_path(), "write")) as file:
        file.write_at(PIECE, b"rot")
    for link in (False, True):
        with pytest.raises(IntegrityError, match="piece 1 "):
            export_task(harness, harness.root / "out", link=link)
    assert list_output_names(harness) == []
    assert harness.store.verifier.verify(harness.blob().blob_id) == (1,)


@pytest.mark.parametrize("end", [b"end", b""], ids=["data", "hole"])
def test_export_preserves_holes(os_harness: StoreHarness, end: bytes) -> None:
    source, target = Path(os_harness.root) / "source", Path(os_harness.root) / "out"
    with source.open("wb") as file:
        file.write(b"begin")
        file.seek(8 * 2**20)
        file.write(end)
        file.truncate()
    os_harness.import_linked(source)
    assert export_task(os_harness, target) in ("copy", "reflink")
    assert target.read_bytes() == source.read_bytes()
    assert target.stat().st_blocks * 512 < 2**20


def test_link_export_shares_read_only_inode_with_store(os_harness: StoreHarness) -> None:
    content = random_content(2 * PIECE)
    os_harness.import_bytes(content)
    target = Path(os_harness.root) / "out"
    assert export_task(os_harness, target, umask=0o077, link=True) == "link"
    assert target.samefile(os_harness.content_path())
    assert stat.S_IMODE(target.stat().st_mode) == 0o400
    os_harness.reopen()
    assert os_harness.content() == content
    export_task(os_harness, target, umask=0o077, link=True)
    assert target.samefile(os_harness.content_path())
    export_task(os_harness, target, umask=0o077, link=True, overwrite=True)
    assert os_harness.content() == content
    assert list_output_names(os_harness) == ["out"]

    target.chmod(0o644)
    with target.open("r+b") as file:
        file.write(b"edited")
    with pytest.raises(IntegrityError):
        os_harness.store.reader.open(os_harness.manifest().blob_id)
    assert os_harness.store.verifier.verify(os_harness.blob().blob_id) == (0,)


def test_link_export_falls_back_to_copy_across_file_systems() -> None:
    disk = SimDisk()
    harness = StoreHarness(disk, PurePath("/home"))
    harness.import_bytes(random_content(2 * PIECE))
    disk.fail_next("link", errno.EXDEV)
    assert export_task(harness, harness.root / "out", link=True) != "link"
    assert harness.read(harness.root / "out") == random_content(2 * PIECE)


def test_link_export_respects_umask(os_harness: StoreHarness) -> None:
    os_harness.import_bytes(random_content(2 * PIECE))
    root = Path(os_harness.root)
    for name in ("private", "private too"):
        export_task(os_harness, root / name, umask=0o077, link=True)
        assert stat.S_IMODE((root / name).stat().st_mode) == 0o400
    with pytest.raises(PermissionError):  # The node then falls back to a copy.
        os_harness.open_for_link(TASK, 0o022)


def test_link_export_keeps_mode_of_linked_source(os_harness: StoreHarness) -> None:
    source, target = Path(os_harness.root) / "source", Path(os_harness.root) / "out"
    source.write_bytes(random_content(2 * PIECE))
    source.chmod(0o644)
    os_harness.import_linked(PurePath(source))
    with pytest.raises(PermissionError):  # The node then falls back to a copy.
        os_harness.open_for_link(TASK, 0o022)
    assert stat.S_IMODE(source.stat().st_mode) == 0o644
    source.chmod(0o444)
    export_task(os_harness, target, link=True)
    assert target.samefile(source)
    assert stat.S_IMODE(source.stat().st_mode) == 0o444
