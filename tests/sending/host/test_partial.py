"""Tests for the directory of an unfinished download."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from gossipcache.sending.host.partial import PartialDirectory, locate_partial_directory

NFS_NAME = ".nfs0001"


def unlink_on_nfs(name: str, *, dir_fd: int) -> None:
    """Rename an open file instead of deleting it, as an NFS client does."""
    os.rename(name, NFS_NAME, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)


def test_partial_directory_is_removed_when_nfs_keeps_the_open_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    partial = PartialDirectory(locate_partial_directory(tmp_path, "model"))
    with partial.open_lock(), monkeypatch.context() as patch:
        patch.setattr(os, "unlink", unlink_on_nfs)
        partial.remove()
    (partial.path / NFS_NAME).unlink()  # The client does this when the file is closed.

    partial.close()

    assert not partial.path.exists()
