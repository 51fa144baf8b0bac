import errno
import os
import stat
import struct
from collections.abc import Callable
from contextlib import closing
from pathlib import Path, PurePath

import pytest

from gossipcache.errors import IntegrityError
from gossipcache.files.atomic_write import StagedOutput
from gossipcache.files.output_options import FileAttributes, OutputOptions
from gossipcache.system.disk import OsDisk
from sim.storage.disk import SimDisk
from tests.fakes.manifests import PIECE, TASK, random_content
from tests.files.outputs import list_output_names, open_output
from tests.transfer.samples import StoreHarness, export_task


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


def replace_file(path: Path) -> None:
    path.unlink()
    path.write_bytes(b"another")


@pytest.mark.parametrize(
    ("disturb", "attributes"),
    [
        (replace_file, FileAttributes()),
        (lambda path: path.parent.rename(path.parent.with_name("moved")), FileAttributes()),
        (lambda _: None, FileAttributes(mtime_ns=1)),
    ],
    ids=["another file has the path", "the directory is gone", "the time would change"],
)
def test_move_in_leaves_the_file_when_it_is_in_doubt(
    tmp_path: Path, disturb: Callable[[Path], object], attributes: FileAttributes
) -> None:
    disk, path = OsDisk(), tmp_path / "spool/file"
    path.parent.mkdir()
    path.write_bytes(b"downloaded")
    with (
        closing(disk.open(path, "read")) as file,
        closing(StagedOutput(disk, tmp_path, OutputOptions(umask=0o022), token="1234")) as output,
    ):
        output.comparison.reserve_paths([(("out",), "file")])
        disturb(path)
        assert not output.staged.move_in(path, file, ("out",), attributes)
    [kept] = tmp_path.glob("*/file")
    assert not kept.is_symlink()
