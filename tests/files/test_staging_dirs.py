import os
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from gossipcache.files import staging_dirs
from gossipcache.files.atomic_write import StagedOutput
from gossipcache.files.output_options import OutputOptions
from gossipcache.system.disk import OsDirHandle
from tests.files.outputs import list_output_names, open_output
from tests.transfer.samples import StoreHarness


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


@pytest.mark.slow
@pytest.mark.parametrize(("depth", "umask"), [(300, 0o022), (5, 0o777)])
def test_close_removes_staged_tree_of_any_depth_and_mode(
    os_harness: StoreHarness, depth: int, umask: int
) -> None:
    options = OutputOptions(umask=umask)
    deep = ("d",) * depth
    with closing(StagedOutput(os_harness.disk, os_harness.root, options, token="t")) as out:
        out.comparison.reserve_paths([((*deep, "file"), "file")])
        out.staged.create_file((*deep, "file")).close()
        out.staged.apply_metadata()
        assert list_output_names(os_harness) == [".gossipcache-t.part"]
    assert list_output_names(os_harness) == []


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
    monkeypatch.setattr(staging_dirs, "_ALWAYS_SCAN_MAX_DIR_BYTES", max(1, size // 40))
    monkeypatch.setattr(OsDirHandle, "list_names", note)
    for number in range(100):
        with closing(
            StagedOutput(os_harness.disk, os_harness.root, OutputOptions(), token=f"{number}")
        ) as out:
            out.comparison.reserve_paths([(("new",), "file")])
    assert 0 < len(listed) < 20
