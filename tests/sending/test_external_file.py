"""Tests for reading the user's files in place."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from gossipcache.sending.external_file import ExternalFile
from gossipcache.system.disk import OsDisk, OsFile


def test_read_fails_when_file_is_shorter_than_its_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"content")
    stat = OsDisk().stat(path)
    assert stat is not None
    monkeypatch.setattr(OsFile, "read_into", lambda *_args: 3)
    with pytest.raises(OSError) as failure:
        ExternalFile([(path, stat)]).read_at(0, stat.size)
    assert failure.value.errno == errno.EIO


def test_read_fails_when_file_is_edited_during_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    os.utime(path, (1, 1))  # The edit may come within the same tick of the clock.
    stat = OsDisk().stat(path)
    assert stat is not None
    read_into = OsFile.read_into

    def edit_and_read(file: OsFile, offset: int, buffer: memoryview) -> int:
        path.write_bytes(b"new")
        return read_into(file, offset, buffer)

    monkeypatch.setattr(OsFile, "read_into", edit_and_read)
    file = ExternalFile([(path, stat)])
    with pytest.raises(OSError) as failure:
        file.read_at(0, stat.size)
    assert failure.value.errno == errno.ESTALE
    assert file.has_failed
