"""Tests for `read_many`, and for what a hit costs."""

from __future__ import annotations

import time
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio

from gossipcache import AsyncCache, Cache
from gossipcache.client.fsspec import CacheFileSystem
from gossipcache.errors import (
    EntryNotFound,
    IntegrityError,
    IsDirectory,
    NodeUnreachable,
    PartialFailure,
    UsageError,
)
from gossipcache.node.commands import read_batch
from gossipcache.testing import cluster
from tests.embedded import EmbeddedDaemon
from tests.fakes.nesting import allow_nested_names

pytestmark = pytest.mark.slow

SIZES = {"empty": 0, "small": 10_000, "sub/medium": 300_000, "large": 5 * 2**20}
FILES = {path: Random(path).randbytes(size) for path, size in SIZES.items()}


def write_files(root: Path, files: dict[str, bytes]) -> Path:
    for path, data in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_bytes(data)
    return root


def test_read_many_returns_entries_and_members_in_order_when_cold_and_warm(
    daemon: EmbeddedDaemon, tmp_path: Path
) -> None:
    reader = daemon.add_peer().cache
    daemon.cache.import_file(write_files(tmp_path / "set", FILES))
    for path, data in FILES.items():
        daemon.cache.import_bytes(data, f"folder/{path}")
    paths = [*reversed(FILES), "small"]
    names = [f"{top}/{path}" for path in paths for top in ("set", "folder")]
    expected = tuple(FILES[path] for path in paths for _ in range(2))

    for cache in (reader, reader, daemon.cache):
        assert cache.read_many(iter(names)) == expected
    assert reader.read_many([]) == ()


async def test_async_read_many_selects_tag(daemon: EmbeddedDaemon) -> None:
    cache = AsyncCache(daemon.home.path)
    await cache.import_bytes(b"plain", "a")
    await cache.import_bytes(b"tagged", "a", "v1")
    assert await cache.read_many(["a"], tag="v1") == (b"tagged",)


def test_read_many_reports_each_failure_and_reads_the_rest(cache: Cache, tmp_path: Path) -> None:
    cache.import_file(write_files(tmp_path / "set", FILES))
    names = ["missing", "set/small", "set/missing", "set/sub", "set", ""]

    with pytest.raises(PartialFailure) as caught:
        cache.read_many(names)

    kinds = [EntryNotFound, bytes, EntryNotFound, IsDirectory, IsDirectory, UsageError]
    assert list(map(type, caught.value.outcomes)) == kinds
    assert set(caught.value.failures) == set(names) - {"set/small"}
    with pytest.raises(TypeError):
        cache.read_many("set/small")


def test_read_many_prefers_name_that_hides_a_file(cache: Cache, tmp_path: Path) -> None:
    cache.import_file(write_files(tmp_path / "set", FILES))
    with allow_nested_names():
        cache.import_bytes(b"own", "set/small")
    cache.import_bytes(b"other", "other")

    assert cache.read_many(["set/small", "set/empty"]) == (b"own", b"")
    assert cache.read("set/small") == b"own"


def test_read_many_stays_with_one_version_when_directory_is_replaced(
    cache: Cache, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache.import_file(write_files(tmp_path / "old", {"a": b"old", "b": b"old"}), "set")
    new = write_files(tmp_path / "new", {"a": b"new", "b": b"new"})
    read_slice = read_batch._Batch.read_slice

    async def replace_after_slice(self: Any, positions: range) -> None:
        await read_slice(self, positions)
        await trio.to_thread.run_sync(lambda: cache.import_file(new, "set", replace=True))

    monkeypatch.setattr(read_batch, "SLICE_NAMES", 1)
    monkeypatch.setattr(read_batch._Batch, "read_slice", replace_after_slice)

    assert cache.read_many(["set/a", "set/b"]) == (b"old", b"old")
    assert cache.read_many(["set/a", "set/b"]) == (b"new", b"new")


def test_reads_return_no_corrupt_member(
    daemon: EmbeddedDaemon, cache: Cache, tmp_path: Path
) -> None:
    cache.import_file(write_files(tmp_path / "set", FILES))
    assert cache.read_many(["set/small"]) == (FILES["small"],)
    for path in Path(daemon.node.services.store.files.directory).rglob("*"):
        offset = path.read_bytes().find(FILES["small"]) if path.is_file() else -1
        if offset >= 0:
            with path.open("r+b") as file:
                file.seek(offset)
                file.write(b"corrupt")
    daemon.node.services.readers.read_cache.leaves.clear()

    with pytest.raises(PartialFailure) as caught:
        cache.read_many(["set/small"], timeout_s=5)
    assert isinstance(caught.value.failures["set/small"], IntegrityError)


def test_hits_in_a_directory_cost_one_lookup_and_one_thread_switch(
    daemon: EmbeddedDaemon, cache: Cache, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {str(number): Random(number).randbytes(30_000) for number in range(100)}
    cache.import_file(write_files(tmp_path / "set", files))
    cache.read("set/0")
    services, calls = daemon.node.services, list[str]()

    def count(target: object, method: str) -> None:
        original = getattr(target, method)

        def record(*arguments: Any, **options: Any) -> Any:
            calls.append(method)
            return original(*arguments, **options)

        monkeypatch.setattr(target, method, record)

    count(services.resolver, "_read_names")
    count(services.readers.env.workers, "run")
    count(services.inspector, "stat")

    assert cache.read("set/98") == files["98"]
    assert calls == ["_read_names", "run"]
    calls.clear()
    assert CacheFileSystem(str(daemon.home.path)).cat_file("set/99") == files["99"]
    assert calls[0] == "_read_names"
    calls.clear()
    assert cache.read_many(f"set/{path}" for path in files) == tuple(files.values())
    # The second finds the chosen version in the store, and asks no scheduler.
    assert calls == ["_read_names", "_read_names", "run"]


def test_fsspec_does_not_wait_for_dead_holder(tmp_path: Path) -> None:
    with cluster(3) as (holder, reader, _):
        holder.import_file(write_files(tmp_path / "set", FILES))
        holder.import_bytes(FILES["large"], "large")
        holder.kill()
        files, started_at = CacheFileSystem(str(reader.home), start=False), time.monotonic()

        for path in ("large", "set/small"):
            with pytest.raises(NodeUnreachable):
                files.cat_file(path)
        errors = files.cat(["large", "set/small"], on_error="return")

        assert list(map(type, errors.values())) == [NodeUnreachable] * 2
        assert time.monotonic() - started_at < 20, "an export would wait 45 s for each"


def test_fsspec_finds_a_folder_with_one_page_of_its_names(
    daemon: EmbeddedDaemon, cache: Cache, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").touch()
    cache.import_files((tmp_path / "file", f"folder/{number}") for number in range(600))
    records = daemon.node.services.records
    pages = AsyncMock(wraps=records.list_tasks)
    monkeypatch.setattr(records, "list_tasks", pages)

    assert CacheFileSystem(str(daemon.home.path)).isdir("folder")

    assert pages.call_count == 1
