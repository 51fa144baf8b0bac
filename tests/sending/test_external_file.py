"""Tests for reading the user's files in place."""

from __future__ import annotations

import errno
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
