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
from gossipcache.system.disk import OsDirHandle
from gossipcache.system.filesystem import RenameMode
from gossipcache.transfer.files import atomic_write as output_module
from gossipcache.transfer.files.atomic_write import (
    OutputOptions,
    StagedOutput,
    check_not_directory,
    overwrite_in_place,
)
from sim.storage.directory import SimDirHandle
from sim.storage.disk import SimDisk
from tests.fakes.manifests import PIECE, TASK, content_of
from tests.transfer.samples import Shop, put_out


class OutputFile:
    """A `StagedOutput` that holds a single file."""

    def __init__(self, shop: Shop, name: str, options: OutputOptions) -> None:
        target = shop.root / name
        check_not_directory(shop.disk, target)
        self._output = StagedOutput(shop.disk, target.parent, options, token="1234")
        try:
            self._output.reserve([((target.name,), "file")])
            self._file = self._output.create((target.name,))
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


def output(
    shop: Shop, name: str = "out", *, overwrite: bool = False, sync: bool = False
) -> OutputFile:
    return OutputFile(shop, name, OutputOptions(umask=0o027, overwrite=overwrite, sync=sync))


def names(shop: Shop) -> list[str]:
    return [name for name in shop.disk.list_dir(shop.root) if name != "store"]


def test_target_does_not_exist_before_commit(shop: Shop) -> None:
    out = output(shop)
    out.write(2, b"cd")
    assert names(shop) == [".gossipcache-1234.part"], "a hidden folder"
    out.write(0, b"ab")
    out.commit()
    assert names(shop) == ["out"]
    assert shop.read(shop.root / "out") == b"abcd"
    stamp = shop.disk.stat(shop.root / "out")
    assert stamp is not None
    assert stamp.mode == 0o640


def test_synced_output_survives_power_loss() -> None:
    disk = SimDisk()
    disk.make_dirs(PurePath("/home"))
    disk.sync_dir(PurePath("/"))
    out = output(Shop(disk, PurePath("/home")), sync=True)
    out.write(0, b"abcd")
    out.commit()
    left = Shop(disk.crash(power_loss=True), PurePath("/home"))
    assert left.read(left.root / "out") == b"abcd"


def test_commit_rolls_back_when_directory_sync_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disk = SimDisk()
    disk.make_dirs(PurePath("/home"))
    shop = Shop(disk, PurePath("/home"))
    out = output(shop, sync=True)
    sync = SimDirHandle.sync

    def sync_hidden_only(folder: SimDirHandle) -> None:
        if "out" in folder.list_names():
            raise OSError(errno.EIO, "the disk failed")
        sync(folder)

    monkeypatch.setattr(SimDirHandle, "sync", sync_hidden_only)
    with pytest.raises(OSError, match="the disk failed"):
        out.commit()
    assert names(shop) == []


def test_abort_leaves_no_files(shop: Shop) -> None:
    out = output(shop)
    out.write(0, b"ab")
    out.abort()
    assert names(shop) == []


def test_existing_file_is_replaced_only_with_overwrite(shop: Shop) -> None:
    shop.write_source("out", b"old")
    with pytest.raises(Conflict):
        output(shop)
    assert names(shop) == ["out"]
    out = output(shop, overwrite=True)
    out.write(0, b"new!")
    assert shop.read(shop.root / "out") == b"old"
    out.commit()
    assert shop.read(shop.root / "out") == b"new!"
    assert names(shop) == ["out"]


def test_replaced_file_is_removed_on_btrfs(os_shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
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
    os_shop.write_source("out", b"old")
    output(os_shop, overwrite=True).commit()
    assert names(os_shop) == ["out"]


def test_file_created_before_commit_is_not_replaced(shop: Shop) -> None:
    out = output(shop)
    shop.write_source("out", b"theirs")
    with pytest.raises(Conflict):
        out.commit()
    assert shop.read(shop.root / "out") == b"theirs"
    assert names(shop) == ["out"]


def test_file_created_just_before_rename_is_not_replaced(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(shop.disk.open_dir(shop.root)) as opened:
        kind = type(opened)
    rename = kind.rename

    def racing(folder: Any, name: str, other: Any, new: str, mode: RenameMode) -> None:
        """Create the target between the last existence check and the rename."""
        if new == "out":
            with closing(shop.disk.open(shop.root / "out", "create")) as file:
                file.write_at(0, b"theirs")
        rename(folder, name, other, new, mode)

    out = output(shop)
    monkeypatch.setattr(kind, "rename", racing)
    with pytest.raises(Conflict):
        out.commit()
    assert shop.read(shop.root / "out") == b"theirs"
    assert names(shop) == ["out"]


def test_directory_created_just_before_rename_is_not_replaced(
    os_shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    target, rename = Path(os_shop.write_source("out", b"old")), OsDirHandle.rename

    def racing(
        folder: OsDirHandle, name: str, other: OsDirHandle, new: str, mode: RenameMode
    ) -> None:
        if mode == "exchange" and target.is_file():
            target.unlink()
            target.mkdir()
            (target / "thesis").write_bytes(b"years")
        rename(folder, name, other, new, mode)

    out = output(os_shop, overwrite=True)
    monkeypatch.setattr(OsDirHandle, "rename", racing)
    with pytest.raises(Conflict, match="exists"):
        out.commit()
    assert (target / "thesis").read_bytes() == b"years"
    assert names(os_shop) == ["out"]


@pytest.mark.parametrize("is_new", [False, True])
def test_rollback_preserves_file_written_by_other_process(
    os_shop: Shop, monkeypatch: pytest.MonkeyPatch, is_new: bool
) -> None:
    first, rename = Path(os_shop.root) / "first", OsDirHandle.rename
    for name in () if is_new else ("first", "second"):
        first.with_name(name).write_bytes(b"old")

    def racing(
        folder: OsDirHandle, name: str, other: OsDirHandle, new: str, mode: RenameMode
    ) -> None:
        if new == "second":
            first.with_name("theirs").write_bytes(b"theirs")
            first.with_name("theirs").replace(first)
            raise OSError(errno.EIO, "error")
        rename(folder, name, other, new, mode)

    options = OutputOptions(overwrite=True)
    with closing(StagedOutput(os_shop.disk, os_shop.root, options, token="t")) as out:
        out.reserve([(("first",), "file"), (("second",), "file")])
        for name in ("first", "second"):
            out.create((name,)).close()
        monkeypatch.setattr(OsDirHandle, "rename", racing)
        with pytest.raises(OSError, match="error"):
            out.commit()
    assert first.read_bytes() == b"theirs"
    assert names(os_shop) == (["first"] if is_new else ["first", "second"])


def test_commit_replaces_files_in_many_directories(os_shop: Shop) -> None:
    """There are more directories than the output keeps open at a time."""
    paths = [("top",), *((f"{number}", "deep", "file") for number in range(50))]
    for path in paths:
        os_shop.write_source("/".join(path), b"old")
    options = OutputOptions(overwrite=True)
    with closing(StagedOutput(os_shop.disk, os_shop.root, options, token="t")) as out:
        out.reserve([(path, "file") for path in paths])
        for path in paths:
            out.create(path).close()
        out.apply_metadata()
        out.commit()
    assert {os_shop.read(os_shop.root.joinpath(*path)) for path in paths} == {b""}


@pytest.mark.parametrize("when", ["write", "commit"])
def test_symlink_swapped_for_staging_directory_is_not_followed(os_shop: Shop, when: str) -> None:
    """Any user with write access to the parent directory can do this."""
    root = Path(os_shop.root)
    (root / "private").mkdir(mode=0o700)
    (root / "private" / "staged-0").write_bytes(b"secret")
    out = output(os_shop)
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
    os_shop: Shop,
) -> None:
    """File systems reuse the inode number of a removed directory for the next new one."""
    root = Path(os_shop.root)
    folders = [f"folder-{number}" for number in range(40)]
    for name in folders:
        (root / name).mkdir()
    options = OutputOptions()
    with closing(StagedOutput(os_shop.disk, os_shop.root, options, token="t")) as out:
        out.reserve([((name, "file"), "file") for name in folders])
        os.chown(root / folders[0] / ".gossipcache-t.part", 12345, 12345)
        with pytest.raises(Conflict, match="replaced"):
            out.create((folders[0], "file"))


@pytest.mark.parametrize(("depth", "umask"), [(300, 0o022), (5, 0o777)])
def test_close_removes_staged_tree_of_any_depth_and_mode(
    os_shop: Shop, depth: int, umask: int
) -> None:
    options = OutputOptions(umask=umask)
    deep = ("d",) * depth
    with closing(StagedOutput(os_shop.disk, os_shop.root, options, token="t")) as out:
        out.reserve([((*deep, "file"), "file")])
        out.create((*deep, "file")).close()
        out.apply_metadata()
        assert names(os_shop) == [".gossipcache-t.part"]
    assert names(os_shop) == []


@pytest.mark.parametrize("sync", [False, True])
def test_output_works_in_write_only_directory(
    os_shop: Shop, sync: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def opened(path: PurePath | str, flags: int, folder: int | None = None) -> int:
        is_box = str(path).endswith("drop box")  # Root ignores the mode, so simulate it.
        return os.open(path, flags | (os.O_PATH if is_box else 0), dir_fd=folder)

    monkeypatch.setattr("gossipcache.system.disk._open_dir_fd", opened)
    folder = Path(os_shop.root) / "drop box"
    folder.mkdir(mode=0o300)
    out = output(os_shop, "drop box/out", sync=sync)
    out.write(0, b"abcd")
    out.commit()
    assert (folder / "out").read_bytes() == b"abcd"
    folder.chmod(0o700)
    assert os.listdir(folder) == ["out"]


def test_output_inherits_group_and_default_acl(os_shop: Shop) -> None:
    folder = Path(os_shop.root) / "shared"
    folder.mkdir()
    if os.geteuid() == 0:
        os.chown(folder, -1, 12)
        folder.chmod(0o2770)
    # user::rwx, user:7:rwx, group::r-x, mask::rwx, other::---
    entries = [(1, 7, -1), (2, 7, 7), (4, 5, -1), (16, 7, -1), (32, 0, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    try:
        os.setxattr(folder, "system.posix_acl_default", acl)
    except OSError:
        pytest.skip("this file system has no ACLs")
    output(os_shop, "shared/out").commit()
    (folder / "other").write_bytes(b"")
    told = [
        (path.stat().st_mode, path.stat().st_gid, os.getxattr(path, "system.posix_acl_access"))
        for path in (folder / "out", folder / "other")
    ]
    assert told[0] == told[1]


@pytest.mark.parametrize("parts", [("out",), ("folder", "out")])
def test_bind_mounted_file_is_overwritten_in_place(
    os_shop: Shop, monkeypatch: pytest.MonkeyPatch, parts: tuple[str, ...]
) -> None:
    def busy(source: int, name: str, target: int, new: str, flags: int) -> None:
        raise OSError(errno.EEXIST if flags == 1 else errno.EBUSY, "not for a mount point")

    monkeypatch.setattr("gossipcache.system.disk._renameat2", busy)
    mounted = Path(os_shop.write_source("/".join(parts), b"longer than the new content"))
    before = mounted.stat()
    options = OutputOptions(overwrite=True, sync=True)
    with closing(StagedOutput(os_shop.disk, os_shop.root, options, token="t")) as out:
        out.reserve([(parts, "file")])
        with closing(out.create(parts)) as file:
            file.write_at(0, b"abcd")
        out.apply_metadata()
        out.commit()
    assert mounted.read_bytes() == b"abcd"
    assert mounted.stat().st_ino == before.st_ino
    assert names(os_shop) == [parts[0]]


def test_overwrite_in_place_keeps_old_content_when_disk_is_full() -> None:
    disk = SimDisk()
    disk.put(PurePath("/mounted"), b"old")
    disk.put(PurePath("/new"), content_of(3 * 2**20))
    disk.medium.capacity_bytes = 5 * 2**20
    with (
        closing(disk.open(PurePath("/new"), "read")) as new,
        closing(disk.open(PurePath("/mounted"), "write")) as mounted,
        pytest.raises(NoSpace),
    ):
        overwrite_in_place(new, mounted, sync=False)
    assert disk.get(PurePath("/mounted")) == b"old"


@pytest.mark.parametrize("has_links", [True, False])
def test_commit_works_without_renameat2(
    os_shop: Shop, monkeypatch: pytest.MonkeyPatch, has_links: bool
) -> None:
    def not_known(*_arguments: object, **_options: object) -> None:
        raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr("gossipcache.system.disk._renameat2", not_known)
    if not has_links:
        monkeypatch.setattr("os.link", not_known)
    for content, overwrite in ((b"old!", False), (b"new!", True)):
        out = output(os_shop, overwrite=overwrite)
        out.write(0, content)
        out.commit()
        assert os_shop.read(os_shop.root / "out") == content
        with pytest.raises(Conflict):
            output(os_shop)
    assert names(os_shop) == ["out"]


def test_export_removes_stale_staging_directories(os_shop: Shop) -> None:
    root = Path(os_shop.root)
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
    output(os_shop).commit()
    left = [f".gossipcache-{name}" for name in ("busy.part", "new.part", "notes", "theirs.part")]
    assert names(os_shop) == [*left, "film.part", "out"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives a folder to another user")
def test_export_keeps_stale_staging_directory_of_other_user(os_shop: Shop) -> None:
    hidden = Path(os_shop.root) / ".gossipcache-old.part"
    hidden.mkdir()
    os.utime(hidden, (1, 1))
    os.chown(hidden, 12345, 12345)
    output(os_shop).commit()
    assert names(os_shop) == [".gossipcache-old.part", "out"]


def test_large_directory_is_rarely_scanned_for_stale_staging(
    os_shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    listed: list[OsDirHandle] = []

    def note(folder: OsDirHandle) -> list[str]:
        listed.append(folder)
        return []

    # Make the directory count as large. An empty one has a size of 4 KiB on ext4 and almost zero on
    # Btrfs.
    size = Path(os_shop.root).stat().st_size
    monkeypatch.setattr(output_module, "_ALWAYS_SCAN_DIR_BYTES", max(1, size // 40))
    monkeypatch.setattr(OsDirHandle, "list_names", note)
    for number in range(100):
        with closing(
            StagedOutput(os_shop.disk, os_shop.root, OutputOptions(), token=f"{number}")
        ) as out:
            out.reserve([(("new",), "file")])
    assert 0 < len(listed) < 20


def test_file_never_replaces_directory_or_special_file(os_shop: Shop) -> None:
    root = Path(os_shop.root)
    (root / "folder").mkdir()
    (root / "link").symlink_to("folder")
    for name in ("folder", "link"):
        with pytest.raises(Conflict, match="is a directory") as raised:
            output(os_shop, name, overwrite=True)
        assert str(root / name / "NAME") in raised.value.hint
    os.mkfifo(root / "pipe")
    with pytest.raises(Conflict, match="not a regular file"):
        output(os_shop, "pipe", overwrite=True)
    with pytest.raises(UsageError, match="does not exist"):
        output(os_shop, "no/such/folder")
    assert names(os_shop) == ["folder", "link", "pipe"]


def test_symlink_at_target_is_replaced_not_followed(os_shop: Shop) -> None:
    root = Path(os_shop.root)
    (root / "precious").write_bytes(b"precious")
    (root / "out").symlink_to("precious")
    out = output(os_shop, overwrite=True)
    out.write(0, b"abcd")
    out.commit()
    assert not (root / "out").is_symlink()
    assert (root / "precious").read_bytes() == b"precious"


@pytest.mark.parametrize("size", [0, 1, PIECE, 2 * 2**20 + 1])
def test_complete_task_is_exported_from_local_store(shop: Shop, size: int) -> None:
    content, target = content_of(size), shop.root / "out"
    shop.keep(content)
    put_out(shop, target)
    assert shop.read(target) == content
    with pytest.raises(Conflict):
        put_out(shop, target)
    put_out(shop, target, overwrite=True)
    assert names(shop) == ["out"]


def test_corrupt_piece_fails_export(shop: Shop) -> None:
    shop.keep(content_of(3 * PIECE))
    with closing(shop.disk.open(shop.store.data_path(TASK), "write")) as file:
        file.write_at(PIECE, b"rot")
    for link in (False, True):
        with pytest.raises(IntegrityError, match="piece 1 "):
            put_out(shop, shop.root / "out", link=link)
    assert names(shop) == []
    assert shop.store.verify(TASK) == (1,)


@pytest.mark.parametrize("end", [b"end", b""], ids=["data", "hole"])
def test_export_preserves_holes(os_shop: Shop, end: bytes) -> None:
    source, target = Path(os_shop.root) / "source", Path(os_shop.root) / "out"
    with source.open("wb") as file:
        file.write(b"begin")
        file.seek(8 * 2**20)
        file.write(end)
        file.truncate()
    os_shop.keep_linked(source)
    assert put_out(os_shop, target) in ("copy", "reflink")
    assert target.read_bytes() == source.read_bytes()
    assert target.stat().st_blocks * 512 < 2**20


def test_link_export_shares_read_only_inode_with_store(os_shop: Shop) -> None:
    content = content_of(2 * PIECE)
    os_shop.keep(content)
    target = Path(os_shop.root) / "out"
    assert put_out(os_shop, target, umask=0o077, link=True) == "link"
    assert target.samefile(os_shop.store.data_path(TASK))
    assert stat.S_IMODE(target.stat().st_mode) == 0o400
    os_shop.reopen()
    assert os_shop.content() == content
    with pytest.raises(Conflict):
        put_out(os_shop, target, umask=0o077, link=True)
    put_out(os_shop, target, umask=0o077, link=True, overwrite=True)
    assert os_shop.content() == content
    assert names(os_shop) == ["out"]

    target.chmod(0o644)
    with target.open("r+b") as file:
        file.write(b"edited")
    with pytest.raises(IntegrityError):
        os_shop.store.open_data(os_shop.manifest())
    assert os_shop.store.verify(TASK) == (0,)


def test_link_export_falls_back_to_copy_across_file_systems() -> None:
    disk = SimDisk()
    shop = Shop(disk, PurePath("/home"))
    shop.keep(content_of(2 * PIECE))
    disk.fail_next("link", errno.EXDEV)
    assert put_out(shop, shop.root / "out", link=True) != "link"
    assert shop.read(shop.root / "out") == content_of(2 * PIECE)


def test_link_export_respects_umask(os_shop: Shop) -> None:
    os_shop.keep(content_of(2 * PIECE))
    root = Path(os_shop.root)
    for name in ("private", "private too"):
        put_out(os_shop, root / name, umask=0o077, link=True)
        assert stat.S_IMODE((root / name).stat().st_mode) == 0o400
    with pytest.raises(PermissionError):  # The node then falls back to a copy.
        os_shop.share(TASK, 0o022)


def test_link_export_keeps_mode_of_linked_source(os_shop: Shop) -> None:
    source, target = Path(os_shop.root) / "source", Path(os_shop.root) / "out"
    source.write_bytes(content_of(2 * PIECE))
    source.chmod(0o644)
    os_shop.keep_linked(PurePath(source))
    put_out(os_shop, target, link=True)
    assert target.samefile(source)
    assert stat.S_IMODE(source.stat().st_mode) == 0o644
