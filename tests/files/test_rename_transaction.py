import errno
from contextlib import closing
from pathlib import Path, PurePath
from typing import Any

import pytest

from gossipcache.errors import Conflict, GossipcacheError, NoSpace
from gossipcache.files.atomic_write import StagedOutput
from gossipcache.files.output_options import OutputOptions
from gossipcache.files.rename_transaction import overwrite_in_place
from gossipcache.system.disk import OsDirHandle
from gossipcache.system.filesystem import RenameMode
from sim.storage.disk import SimDisk
from tests.fakes.manifests import random_content
from tests.files.outputs import list_output_names, open_output
from tests.transfer.samples import StoreHarness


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


def test_output_takes_the_name_when_its_rival_is_removed_just_after_the_rename(
    os_harness: StoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    target, rename = Path(os_harness.write_source("out", b"old")), OsDirHandle.rename

    def racing(
        directory: OsDirHandle, name: str, other: OsDirHandle, new: str, mode: RenameMode
    ) -> None:
        try:
            rename(directory, name, other, new, mode)
        except FileExistsError:
            target.unlink()
            raise

    out = open_output(os_harness, overwrite=True)
    out.write(0, b"new")
    monkeypatch.setattr(OsDirHandle, "rename", racing)
    out.commit()
    assert target.read_bytes().startswith(b"new")
    assert list_output_names(os_harness) == ["out"]


def test_old_file_stays_when_staged_file_has_vanished(os_harness: StoreHarness) -> None:
    target = Path(os_harness.write_source("out", b"old"))
    out = open_output(os_harness, overwrite=True)
    [staged] = target.parent.glob(".*/*")
    staged.unlink()
    with pytest.raises(Conflict):
        out.commit()
    assert target.read_bytes() == b"old"


def test_old_file_stays_when_its_exchange_fails(
    os_harness: StoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    target, rename = Path(os_harness.write_source("out", b"old")), OsDirHandle.rename

    def failing(
        directory: OsDirHandle, name: str, other: OsDirHandle, new: str, mode: RenameMode
    ) -> None:
        if mode == "exchange":
            raise OSError(errno.EIO, "Input/output error")
        rename(directory, name, other, new, mode)

    out = open_output(os_harness, overwrite=True)
    monkeypatch.setattr(OsDirHandle, "rename", failing)
    with pytest.raises((OSError, GossipcacheError)):
        out.commit()
    assert target.read_bytes() == b"old"
    assert list_output_names(os_harness) == ["out"]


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
        out.comparison.reserve_paths([(("first",), "file"), (("second",), "file")])
        for name in ("first", "second"):
            out.staged.create_file((name,)).close()
        monkeypatch.setattr(OsDirHandle, "rename", racing)
        with pytest.raises(OSError, match="error"):
            out.commit()
    assert first.read_bytes() == b"theirs"
    assert list_output_names(os_harness) == (["first"] if is_new else ["first", "second"])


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
        out.comparison.reserve_paths([(parts, "file")])
        with closing(out.staged.create_file(parts)) as file:
            file.write_at(0, b"abcd")
        out.staged.apply_metadata()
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
