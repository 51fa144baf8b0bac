"""Tests for reading the user's files in place."""

import errno
import os
from pathlib import Path

import pytest

from gossipcache.sending.external_file import ExternalFile
from gossipcache.sending.file_version import FileVersion
from gossipcache.system.disk import OsDisk


def test_read_fails_when_file_is_shorter_than_its_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"content")
    stat = OsDisk().stat(path)
    assert stat is not None
    monkeypatch.setattr(os, "pread", lambda *_args: b"")
    with pytest.raises(OSError) as failure:
        ExternalFile([FileVersion(str(path), stat)]).read_at(0, stat.size)
    assert failure.value.errno == errno.EIO


def test_read_fails_when_file_is_edited_during_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    os.utime(path, (1, 1))  # The edit may come within the same tick of the clock.
    stat = OsDisk().stat(path)
    assert stat is not None
    pread = os.pread

    def edit_and_read(descriptor: int, count: int, offset: int) -> bytes:
        path.write_bytes(b"new")
        return pread(descriptor, count, offset)

    monkeypatch.setattr(os, "pread", edit_and_read)
    file = ExternalFile([FileVersion(str(path), stat)])
    with pytest.raises(OSError) as failure:
        file.read_at(0, stat.size)
    assert failure.value.errno == errno.ESTALE
    assert file.has_failed
