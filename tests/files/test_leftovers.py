"""Tests for exporting a directory over one that has other files."""

import errno
import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path, PurePath
from typing import Any

import pytest

from gossipcache.errors import Conflict, Interrupted, PartialFailure
from gossipcache.model.path_filter import PathFilter
from gossipcache.system.disk import OsDirHandle
from gossipcache.system.filesystem import RenameMode
from sim.storage.disk import SimDisk
from tests.transfer.samples import StoreHarness, export_task

CONTENT = {"a": b"new", "sub/b": b"new"}
Mount = Callable[[Path, Path], None]


@pytest.fixture
def target(os_harness: StoreHarness) -> Path:
    """Import `CONTENT`, and return an empty directory to export it to."""
    os_harness.import_directory("a cid", CONTENT)
    path = Path(os_harness.root) / "out"
    path.mkdir()
    return path


@pytest.fixture
def bind_mount() -> Iterator[Mount]:
    mounted: list[Path] = []

    def mount(source: Path, path: Path) -> None:
        path.mkdir(parents=True)
        if subprocess.run(["mount", "--bind", source, path], check=False).returncode:
            pytest.skip("cannot create a bind mount")
        mounted.append(path)

    yield mount
    for path in mounted:
        subprocess.run(["umount", path], check=True)


def create_files(root: Path, *names: str) -> None:
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(b"old")


def list_paths(root: Path) -> set[str]:
    return {str(path.relative_to(root)) for path in root.rglob("*")}


def list_extra_paths(root: Path) -> set[str]:
    """Check that `root` has `CONTENT`, and return its other paths."""
    assert {name: (root / name).read_bytes() for name in CONTENT} == CONTENT
    return list_paths(root) - {*CONTENT, "sub"}


def export_with_delete(harness: StoreHarness, target: PurePath, **options: Any) -> list[str]:
    """Export with the `delete` option, and return the warnings."""
    warnings: list[str] = []
    export_task(harness, target, overwrite=True, delete=True, warn=warnings.append, **options)
    return warnings


def test_export_names_leftovers_in_bounded_warning(os_harness: StoreHarness, target: Path) -> None:
    create_files(target, "old/x", "log", ".gossipcache-1.part/staged-0")
    create_files(target, *(f"sub/{number}" for number in range(100)))
    before, warnings = list_paths(target), list[str]()
    export_task(os_harness, target, warn=warnings.append, path_filter=PathFilter((), ("log",)))
    assert list_extra_paths(target) == before - {"sub"}
    (warning,) = warnings
    assert ": old, sub/0, sub/1, sub/10, sub/11 and 96 more;" in warning


@pytest.mark.parametrize("sync", [False, True])
def test_delete_creates_exact_copy_without_following_symlinks(
    os_harness: StoreHarness, target: Path, sync: bool
) -> None:
    create_files(target, "a", "old/deep/x", "sub/c", "../private/secret")
    for name in ("link", "old/link"):
        (target / name).symlink_to(target.with_name("private"))
    os.mkfifo(target / "pipe")
    assert export_with_delete(os_harness, target, sync=sync) == []
    assert list_extra_paths(target) == set()
    assert list_paths(target.with_name("private")) == {"secret"}


def test_delete_empties_directory_that_is_exported_empty(os_harness: StoreHarness) -> None:
    root = Path(os_harness.root)
    (root / "a cid" / "empty").mkdir(parents=True)
    os_harness.import_directory("a cid", {})
    create_files(root / "out", "empty/old")
    export_with_delete(os_harness, root / "out")
    assert list_paths(root / "out") == {"empty"}


@pytest.mark.parametrize("sub", ["file", "symlink"])
def test_delete_replaces_entries_of_wrong_type(
    os_harness: StoreHarness, target: Path, sub: str
) -> None:
    create_files(target, "a/deep/x", "../private/secret")
    if sub == "file":
        create_files(target, "sub")
    else:
        (target / "sub").symlink_to("../private")
    export_with_delete(os_harness, target)
    assert list_extra_paths(target) == set()
    assert list_paths(target.with_name("private")) == {"secret"}


@pytest.mark.parametrize(
    ("path_filter", "kept"),
    [
        (PathFilter(exclude=("*.log",)), {"old", "old/x.log", "x.log"}),
        (PathFilter(exclude=("/old",)), {"old", "old/x.log", "old/y"}),
        (PathFilter(exclude=("old/", "y/")), {"old", "old/x.log", "old/y"}),
        (PathFilter(exclude=("*", "!*/", "!y")), {"old", "old/x.log", "x.log"}),
        (PathFilter(include=("*.log",)), {"old", "old/y", "y"}),
    ],
)
def test_delete_keeps_paths_that_filter_does_not_select(
    os_harness: StoreHarness, target: Path, path_filter: PathFilter, kept: set[str]
) -> None:
    create_files(target, "x.log", "y", "old/x.log", "old/y")
    assert export_with_delete(os_harness, target, path_filter=path_filter) == []
    assert list_extra_paths(target) == kept


@pytest.mark.parametrize("home", [".", "sub", "old/home"])
def test_delete_keeps_node_home(os_harness: StoreHarness, target: Path, home: str) -> None:
    create_files(target / home, "node.key", "node.lock", "store/content/1")
    before = list_paths(target)
    (warning,) = export_with_delete(os_harness, target)
    assert warning.endswith(f": {home}")
    assert list_extra_paths(target) == before - {"sub"}


def test_delete_keeps_store_when_it_is_outside_home(os_harness: StoreHarness, target: Path) -> None:
    create_files(target / "store", "format.json", "index", "content/1")
    export_with_delete(os_harness, target)
    assert "store/content/1" in list_extra_paths(target)


@pytest.mark.parametrize("mount_point", ["sub", "old/mnt"])
def test_delete_does_not_enter_mount_point(
    os_harness: StoreHarness, target: Path, bind_mount: Mount, mount_point: str
) -> None:
    create_files(target, "../volume/data", "old/x")
    bind_mount(target.with_name("volume"), target / mount_point)
    (warning,) = export_with_delete(os_harness, target)
    assert warning.endswith(f": {mount_point}")
    assert f"{mount_point}/data" in list_extra_paths(target)
    assert not (target / "old" / "x").exists()


@pytest.mark.parametrize("appears_late", [False, True])
def test_delete_fails_when_directory_in_the_way_contains_node_home(
    os_harness: StoreHarness, target: Path, appears_late: bool
) -> None:
    def create_home() -> None:
        create_files(target, "a/home/node.key", "a/home/node.lock")

    create_files(target, "a/x", "old")
    if not appears_late:
        create_home()
    with pytest.raises(Conflict):
        export_with_delete(os_harness, target, on_staged=create_home)
    assert list_paths(target) == {
        "a",
        "a/x",
        "a/home",
        "a/home/node.key",
        "a/home/node.lock",
        "old",
    }


def test_delete_keeps_files_of_concurrent_writers(os_harness: StoreHarness, target: Path) -> None:
    create_files(target, ".gossipcache-1.part/staged-0")
    export_with_delete(os_harness, target, on_staged=lambda: create_files(target, "late"))
    assert list_extra_paths(target) == {
        ".gossipcache-1.part",
        ".gossipcache-1.part/staged-0",
        "late",
    }


@pytest.mark.parametrize("step", ["write", "rename"])
def test_delete_removes_nothing_when_export_fails(
    os_harness: StoreHarness, target: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    rename = OsDirHandle.rename

    def fail_write() -> None:
        if step == "write":
            raise Interrupted("interrupted")

    def fail_rename(
        directory: OsDirHandle, name: str, other: OsDirHandle, new: str, mode: RenameMode
    ) -> None:
        if new == "b":
            raise Interrupted("interrupted")
        rename(directory, name, other, new, mode)

    create_files(target, "a/x", "old", "sub/c")
    before = list_paths(target)
    monkeypatch.setattr(OsDirHandle, "rename", fail_rename)
    with pytest.raises(Interrupted):
        export_with_delete(os_harness, target, on_staged=fail_write)
    assert list_paths(target) == before


def test_delete_does_not_follow_symlink_swapped_for_leftover_directory(
    os_harness: StoreHarness, target: Path
) -> None:
    """Any user with write access to the target directory can do this."""
    create_files(target, "old/x", "../private/x", *(f"z{number}/x" for number in range(40)))

    def swap() -> None:
        if not (target / "old").is_symlink():
            (target / "old").rename(target.with_name("moved"))
            (target / "old").symlink_to("../private")

    with pytest.raises(PartialFailure) as caught:
        export_with_delete(os_harness, target, on_staged=swap)
    assert any(str(path).startswith("old") for path in caught.value.failures)
    assert list_paths(target.with_name("private")) == {"x"}


def test_delete_keeps_and_reports_leftover_when_its_directory_has_another_inode(
    os_harness: StoreHarness, target: Path
) -> None:
    def rotate() -> None:
        if not target.with_name("rotated").exists():
            (target / "logs").rename(target.with_name("rotated"))
            create_files(target, "logs/today")

    create_files(target, "logs/today", "logs/yesterday", "old")
    with pytest.raises(PartialFailure) as caught:
        export_with_delete(os_harness, target, on_staged=rotate)
    assert set(caught.value.failures) == {"logs/today"}
    assert list_extra_paths(target) == {"logs", "logs/today"}
    export_with_delete(os_harness, target)
    assert not list_extra_paths(target)


def test_delete_reports_partial_failure_after_deleting_other_files(
    os_harness: StoreHarness, target: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove = OsDirHandle.remove

    def fail_remove(directory: OsDirHandle, name: str) -> None:
        if name == "locked":  # chmod would not stop root.
            raise PermissionError(errno.EACCES, "Permission denied")
        remove(directory, name)

    create_files(target, "locked", "old")
    monkeypatch.setattr(OsDirHandle, "remove", fail_remove)
    with pytest.raises(PartialFailure, match="locked"):
        export_with_delete(os_harness, target)
    assert list_extra_paths(target) == {"locked"}


def test_delete_keeps_exported_file_that_is_listed_in_other_case(
    os_harness: StoreHarness, target: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    list_names = OsDirHandle.list_names
    create_files(target, "a")
    os.link(target / "a", target / "A")
    monkeypatch.setattr(
        OsDirHandle, "list_names", lambda handle: [n for n in list_names(handle) if n != "a"]
    )
    export_with_delete(os_harness, target)
    assert list_extra_paths(target) == {"A"}


@pytest.mark.parametrize("old", ["old", "a/old"])
def test_delete_syncs_new_files_before_removing_old_ones(old: str) -> None:
    disk, target = SimDisk(), PurePath("/home/out")
    harness = StoreHarness(disk, target.parent)
    harness.import_directory("a cid", CONTENT)
    harness.write_source(f"out/{old}", b"old")
    export_with_delete(harness, target)
    for directory in (target, *target.parents):
        disk.sync_dir(directory)
    assert disk.crash(power_loss=True).get_file(target / "a") == b"new"
