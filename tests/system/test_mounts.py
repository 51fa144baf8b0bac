"""Tests for the parser of the mount table."""

import os
from pathlib import Path

import pytest

from gossipcache.system import mounts
from gossipcache.system.mounts import Mount, find_mount, read_mounts

TABLE = r"""22 1 8:1 / / rw - ext4 /dev/sda1 rw
30 22 0:45 / /my\040-\040disk rw shared:1 master:2 - nfs4 server:/export rw
31 30 0:46 /a\012b /my\040-\040disk rw - fuse.sshfs  rw
"""


def test_find_mount_returns_the_latest_of_the_nearest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mounts, "MOUNT_TABLE", tmp_path / "mountinfo")
    assert read_mounts() == []
    mounts.MOUNT_TABLE.write_text(TABLE)
    latest = Mount(os.makedev(0, 46), "/a\nb", "/my - disk", "fuse.sshfs")
    assert find_mount(Path("/my - disk/file")) == latest
    assert find_mount(Path("/my - disk2")) == Mount(os.makedev(8, 1), "/", "/", "ext4")


def test_find_mount_agrees_with_the_kernel() -> None:
    found = find_mount(Path("/proc"))
    assert found is not None
    assert (found.device, found.file_system_type) == (os.stat("/proc").st_dev, "proc")
