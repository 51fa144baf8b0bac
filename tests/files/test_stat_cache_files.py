"""Tests for keeping stat caches on disk."""

import errno
import os
import tracemalloc
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from gossipcache.files import stat_cache_files
from gossipcache.files.stat_cache import CachedFile, FileStamp, StatCache
from gossipcache.files.stat_cache_files import DeleteRecordFile, StatCacheFile
from gossipcache.home.directory import Home

CACHE = StatCache({b"a/b": CachedFile(FileStamp(1, 2, 3, 4), b"id")}, b"base")


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home(tmp_path / "home")
    home.prepare()
    return home


def list_cache_files(home: Home) -> list[Path]:
    return list(home.path.rglob("import-*"))


def test_cache_belongs_to_the_real_path_and_the_purpose(home: Home, tmp_path: Path) -> None:
    (tmp_path / "alias").symlink_to("model")
    StatCacheFile(home, "import", tmp_path / "model").save(CACHE)
    assert StatCacheFile(home, "import", tmp_path / "alias").load() == CACHE
    assert StatCacheFile(home, "export", tmp_path / "model").load() == StatCache()
    assert StatCacheFile(home, "import", tmp_path / "other").load() == StatCache()


def test_cache_is_empty_when_damaged(home: Home) -> None:
    file = StatCacheFile(home, "import", "/model")
    file.save(CACHE)
    (path,) = list_cache_files(home)
    path.write_bytes(path.read_bytes().replace(b"base", b"vase"))
    assert file.load() == StatCache()


def test_save_removes_unused_caches(home: Home) -> None:
    StatCacheFile(home, "import", "/old").save(CACHE)
    (old,) = list_cache_files(home)
    os.utime(old, (0, 0))
    StatCacheFile(home, "import", "/new").save(CACHE)
    assert not old.exists()
    assert len(list_cache_files(home)) == 1


def test_old_cache_stays_when_save_fails(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    file, error = StatCacheFile(home, "import", "/model"), OSError(errno.EIO, "failed")
    file.save(CACHE)
    monkeypatch.setattr(os, "replace", Mock(side_effect=error))
    assert file.save(StatCache()) is error
    assert file.load() == CACHE


def test_record_keeps_foreign_paths_when_cache_directory_becomes_read_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    home = Home(tmp_path / "home", is_default=True)
    StatCacheFile(home, "export", "/model").save(StatCache(foreign_paths=(b"notes",)))
    monkeypatch.setattr(os, "access", lambda *_: False)
    assert DeleteRecordFile(home, "/model").load().foreign_paths == (b"notes",)


def make_files(count: int) -> dict[bytes, CachedFile]:
    stamps = (FileStamp(at, 10**6 + at, 10**18 + at, 10**18 - at) for at in range(count))
    return {b"train/n%08d.JPEG" % stamp.size: CachedFile(stamp, b"id") for stamp in stamps}


@pytest.mark.parametrize("count", [0, 1, 2, 16, 3000])
def test_packed_and_plain_caches_read_each_other(
    home: Home, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stat_cache_files, "MAX_UNPACKED_BYTES", 0)
    file, files = StatCacheFile(home, "import", "/model"), make_files(count)
    file.save_packed(StatCache(base=b"base"), files.items())
    assert file.load() == StatCache(files, b"base")

    file.save(StatCache(files, b"other"))
    cache, packed = file.load_packed()
    assert cache == StatCache(base=b"other")
    assert packed == files
    assert not any(path + b"x" in packed for path in [b"", *files])


@pytest.mark.parametrize("files", [[1, 2], {b"a": b"b"}, {b"a": [[1, 2]]}, {1: 2}, None])
def test_load_packed_returns_nothing_when_files_are_invalid(
    home: Home, files: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stat_cache_files, "MAX_UNPACKED_BYTES", 0)
    file = StatCacheFile(home, "import", "/model")
    file.save(StatCache(files, b"base"))
    assert file.load_packed() == (StatCache(), {})


@pytest.mark.slow
def test_load_packed_takes_few_bytes_for_each_file(home: Home) -> None:
    file, count = StatCacheFile(home, "import", "/model"), 50_000
    file.save_packed(StatCache(), make_files(count).items())
    tracemalloc.start()
    _, files = file.load_packed()
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert len(files) == count
    assert peak_bytes < 100 * count
