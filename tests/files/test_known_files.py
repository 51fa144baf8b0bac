"""Tests for what a command remembers about files."""

from __future__ import annotations

import time
from pathlib import PurePath
from unittest.mock import Mock

from gossipcache.files.known_files import KnownFiles
from gossipcache.files.stat_cache import CachedFile, FileStamp, StatCache
from gossipcache.system.filesystem import MAX_SEPARATE_SYNCS, Disk


def test_sync_covers_file_that_is_mounted_from_another_device() -> None:
    known, disk = KnownFiles(StatCache(), time.time_ns, time.sleep), Mock(Disk)
    file = CachedFile(FileStamp(1, 1, 1, 1), b"id")
    for number in range(MAX_SEPARATE_SYNCS + 1):
        known.add(b"%d" % number, file, device=1, known_at_ns=time.time_ns())
    known.add(b"mounted", file, device=2, known_at_ns=time.time_ns())

    known.sync(disk, PurePath("/out"))

    disk.sync_file_system.assert_called_once_with(PurePath("/out/0"))
    assert list(disk.sync_all.call_args.args[0]) == [PurePath("/out/mounted")]
