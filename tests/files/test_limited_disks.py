"""Tests for outputs on file systems that lack something. Each fake follows a real mount."""

import errno
import os
from contextlib import closing
from pathlib import Path

import pytest

from gossipcache.errors import NotPermitted
from gossipcache.files.materialize import ContentFile, compare_output
from gossipcache.files.output_options import FileAttributes, OutputOptions
from gossipcache.model.results import FileChange
from gossipcache.model.warnings import NOT_PRIVATE_WARNING
from gossipcache.system.disk import OsDirHandle, OsDisk
from gossipcache.system.filesystem import BytesFile

PRIVATE = FileAttributes(private=True, mtime_ns=1_700_000_001_123_456_789)


def export(path: Path, options: OutputOptions) -> tuple[list[FileChange], list[str]]:
    content = ContentFile(BytesFile(b"data"), 4, attributes=PRIVATE)
    with compare_output(OsDisk(), content, path, options, token="0") as writer:
        if not options.dry_run:
            writer.write(content)
        return list(writer.changes), writer.list_warnings()


@pytest.fixture
def exfat_file(tmp_path: Path) -> Path:
    """Write the content as exfat-fuse shows it: with mode 0777, and a time in whole seconds."""
    path = tmp_path / "file"
    path.write_bytes(b"data")
    path.chmod(0o777)
    os.utime(path, (1_700_000_001, 1_700_000_001))
    return path


@pytest.mark.parametrize("dry_run", [False, True])
def test_export_is_up_to_date_and_warns_when_modes_are_not_stored(
    exfat_file: Path, monkeypatch: pytest.MonkeyPatch, dry_run: bool
) -> None:
    fchmod = os.fchmod
    monkeypatch.setattr(os, "fchmod", lambda descriptor, _mode: fchmod(descriptor, 0o777))
    monkeypatch.setattr(OsDirHandle, "may_impose_modes", lambda _: True)
    os.utime(exfat_file.parent, ns=(0, 0))
    umask = os.umask(0o777)  # So that every new file gets its mode from fchmod.
    try:
        assert export(exfat_file, OutputOptions(dry_run=dry_run)) == ([], [NOT_PRIVATE_WARNING])
    finally:
        os.umask(umask)
    assert os.listdir(exfat_file.parent) == ["file"]
    assert not dry_run or exfat_file.parent.stat().st_mtime_ns == 0


@pytest.mark.parametrize("dry_run", [False, True])
def test_export_corrects_mode_when_modes_are_stored(exfat_file: Path, dry_run: bool) -> None:
    options = OutputOptions(overwrite=True, dry_run=dry_run)
    assert export(exfat_file, options) == ([FileChange("updated", "file")], [])
    assert exfat_file.stat().st_mode & 0o777 == (0o777 if dry_run else 0o600)


def test_export_only_appends_and_error_names_cache_mode_when_mount_is_rclone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def truncate(descriptor: int, size: int) -> None:
        if size != os.fstat(descriptor).st_size:
            raise OSError(errno.EPERM, "Operation not permitted")

    def link(*_args: object, **_named: object) -> None:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "ftruncate", truncate)
    monkeypatch.setattr(os, "link", link)
    export(tmp_path / "file", OutputOptions())
    assert (tmp_path / "file").read_bytes() == b"data"
    file = OsDisk().open(tmp_path / "sparse", "create")
    with closing(file), pytest.raises(NotPermitted) as caught:
        file.truncate(1)
    assert "--vfs-cache-mode" in caught.value.hint
