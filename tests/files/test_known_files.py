"""Tests for what a command remembers about files."""

import time
from pathlib import PurePath
from unittest.mock import Mock, patch

import pytest

from gossipcache.files import known_files
from gossipcache.files.known_files import MIN_SYNCED_BYTES, KnownFiles
from gossipcache.files.stat_cache import CachedFile, FileStamp, StatCache
from gossipcache.system.filesystem import Disk

SMALL = CachedFile(FileStamp(MIN_SYNCED_BYTES - 1, 1, 1, 1), b"small")
LARGE = CachedFile(FileStamp(MIN_SYNCED_BYTES, 2, 1, 1), b"large")


def run_command(
    previous: StatCache, boot_id: str, read: dict[bytes, CachedFile], disk: Mock | None = None
) -> StatCache:
    with patch.object(known_files, "read_boot_id", return_value=boot_id):
        known = KnownFiles(previous, time.time_ns, time.sleep)
    for path, file in read.items():
        known.add(path, file, time.time_ns())
    known.sync(disk or Mock(Disk), PurePath("/out"))
    return known.build_cache()


def test_sync_flushes_only_large_files() -> None:
    disk = Mock(Disk)
    cache = run_command(StatCache(), "boot", {b"small": SMALL, b"large": LARGE}, disk)
    disk.sync_all.assert_called_once_with([PurePath("/out/large")])
    assert (cache.files, cache.unsynced_files) == ({b"large": LARGE}, {b"small": SMALL})
    assert run_command(cache, "boot", {}) == cache


def test_large_file_is_not_durable_when_sync_fails() -> None:
    disk = Mock(Disk, **{"sync_all.side_effect": PermissionError})
    assert not run_command(StatCache(), "boot", {b"large": LARGE}, disk).files


def test_small_file_is_durable_when_found_unchanged_after_reboot() -> None:
    cache = run_command(StatCache(), "first", {b"same": SMALL, b"edited": SMALL, b"unread": SMALL})
    edited = CachedFile(FileStamp(1, 1, 2, 2), SMALL.content_id)
    cache = run_command(cache, "second", {b"same": SMALL, b"edited": edited})
    assert (cache.files, cache.unsynced_files) == ({b"same": SMALL}, {b"edited": edited})


@pytest.mark.parametrize(("first", "second"), [("", ""), ("", "boot"), ("boot", "")])
def test_small_file_is_never_trusted_when_boot_is_unknown(first: str, second: str) -> None:
    cache = run_command(StatCache(), first, {b"read": SMALL, b"unread": SMALL})
    cache = run_command(cache, second, {b"read": SMALL})
    assert (cache.files, cache.unsynced_files) == ({}, {b"read": SMALL})
