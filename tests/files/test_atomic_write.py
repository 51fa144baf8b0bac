import errno
import os
from contextlib import closing
from pathlib import Path, PurePath
from typing import Any

import pytest

from gossipcache.errors import Conflict, IntegrityError
from sim.storage.directory import SimDirHandle
from sim.storage.disk import SimDisk
from tests.fakes.manifests import PIECE, random_content
from tests.files.outputs import list_output_names, open_output
from tests.transfer.samples import StoreHarness, export_task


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
