"""Tests for `read_many`, and for what a hit costs."""

from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio

from gossipcache import AsyncCache, Cache
from gossipcache.client.fsspec.filesystem import CacheFileSystem
from gossipcache.daemon import api
from gossipcache.errors import (
    EntryNotFound,
    IntegrityError,
    IsDirectory,
    NodeUnreachable,
    PartialFailure,
    QuorumLost,
    UsageError,
)
from gossipcache.node.commands import read_batch
from gossipcache.node.commands.read import TaskReader
from gossipcache.requests import OverviewRequest, TaskQuery
from gossipcache.testing import cluster
from tests.e2e.cluster import wait_until
from tests.embedded import EmbeddedDaemon, read_metrics
from tests.fakes.nesting import allow_nested_names

pytestmark = pytest.mark.slow

SIZES = {"empty": 0, "small": 10_000, "sub/medium": 300_000, "large": 5 * 2**20}
FILES = {path: Random(path).randbytes(size) for path, size in SIZES.items()}
ENDLESS_WAIT = {"transfer.no_progress_timeout_s": 86400}
"""A read that waits for a dead holder, as an export does, then never gets to its error."""


def write_files(root: Path, files: dict[str, bytes]) -> Path:
    for path, data in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_bytes(data)
    return root


@pytest.mark.both_kinds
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


@pytest.mark.both_kinds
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


@pytest.mark.both_kinds
def test_read_many_prefers_name_that_hides_a_file(cache: Cache, tmp_path: Path) -> None:
    cache.import_file(write_files(tmp_path / "set", FILES))
    with allow_nested_names():
        cache.import_bytes(b"own", "set/small")
    cache.import_bytes(b"other", "other")

    assert cache.read_many(["set/small", "set/empty"]) == (b"own", b"")
    assert cache.read("set/small") == b"own"


@pytest.mark.both_kinds
def test_read_many_stays_with_one_version_when_directory_is_replaced(
    cache: Cache, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache.import_file(write_files(tmp_path / "old", {"a": b"old", "b": b"old"}), "set")
    new = write_files(tmp_path / "new", {"a": b"new", "b": b"new"})
    read_many = read_batch.BatchReader.read_many

    async def read_and_replace(self: Any, queries: Any, ranges: Any, deliver: Any, **options: Any):
        async def deliver_and_replace(chunks: Any) -> None:
            await deliver(chunks)
            await trio.to_thread.run_sync(lambda: cache.import_file(new, "set", replace=True))

        await read_many(self, queries, ranges, deliver_and_replace, **options)

    monkeypatch.setattr(read_batch.BatchReader, "read_many", read_and_replace)
    names = ["set/a", "set/b"] * read_batch.SLICE_NAMES

    assert set(cache.read_many(names)) == {b"old"}
    assert set(cache.read_many(names)) == {b"new"}


@pytest.mark.both_kinds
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


@pytest.mark.both_kinds
def test_hits_in_a_directory_cost_one_lookup_and_one_thread_switch(
    daemon: EmbeddedDaemon, cache: Cache, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    services = daemon.node.services
    # A sweep follows a spread import at a random time, and its lookups would be counted too.
    monkeypatch.setattr(services.shard_sweeper, "_try_run", AsyncMock())
    files = {str(number): Random(number).randbytes(30_000) for number in range(100)}
    cache.import_file(write_files(tmp_path / "set", files))
    cache.read("set/0")
    lookups = AsyncMock(wraps=services.records.read_many)
    switches = AsyncMock(wraps=services.env.workers.run)
    monkeypatch.setattr(services.records, "read_many", lookups)
    monkeypatch.setattr(services.env.workers, "run", switches)
    fs = CacheFileSystem(str(daemon.home.path))

    for read, expected in [
        (lambda: cache.read("set/98"), files["98"]),
        (lambda: fs.cat_file("set/99"), files["99"]),
        (lambda: cache.read_many(f"set/{path}" for path in files), tuple(files.values())),
    ]:
        lookups.reset_mock()
        switches.reset_mock()
        assert read() == expected
        assert lookups.call_count <= 1  # A lease may save it.
        assert switches.call_count <= 1


@pytest.mark.parametrize("method", ["read", "exists"])
def test_hit_is_answered_in_one_step_of_the_event_loop(
    daemon: EmbeddedDaemon, cache: Cache, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    daemon.put("x", FILES["small"])

    def is_leased() -> bool:
        cache.read("x")
        counts = (line for line in read_metrics(daemon.home) if "leased_lookups_total " in line)
        return any(float(line.split()[-1]) for line in counts if not line.startswith("#"))

    wait_until(is_leased, "the name is leased")
    handle, suspensions = api.ControlApi._dispatch, list[bool]()

    async def record(*arguments: Any) -> None:
        turns: list[None] = []
        trio.lowlevel.spawn_system_task(note_turn, turns)
        await handle(*arguments)
        suspensions.append(bool(turns))

    async def note_turn(turns: list[None]) -> None:
        turns.append(None)

    monkeypatch.setattr(api.ControlApi, "_dispatch", record)
    for _ in range(20):
        getattr(cache, method)("x")

    assert suspensions.count(True) <= 2, "only a lease's renewal may wait"


@pytest.mark.slow
def test_hit_in_a_directory_looks_at_no_other_segment(daemon, cache, tmp_path, monkeypatch):
    files = {str(number): Random(number).randbytes(200_000) for number in range(400)}
    cache.import_file(write_files(tmp_path / "set", files))
    cache.read("set/0")
    store = daemon.node.services.store
    blob = store.catalog.get_blob(daemon.node.services.resolver.get_local(TaskQuery("set")).blob_id)
    assert len(blob.segments) > 2
    checked = []
    stat_number = store.files.stat_number
    monkeypatch.setattr(store.files, "stat_number", lambda n: checked.append(n) or stat_number(n))

    assert cache.read_many(["set/200"]) == (files["200"],)
    assert checked == []

    for segment in blob.segments:
        Path(store.files.get_path(segment.file_number)).unlink()
    with pytest.raises(PartialFailure):
        cache.read_many(["set/300"], timeout_s=2)
    assert store.catalog.get_blob(blob.blob_id).state != "complete"


def test_fsspec_does_not_wait_for_dead_holder(tmp_path: Path) -> None:
    with cluster(3, ENDLESS_WAIT) as (holder, reader, _):
        holder.import_file(write_files(tmp_path / "set", FILES))
        holder.import_bytes(FILES["large"], "large")
        holder.kill()
        files = CacheFileSystem(str(reader.home), start=False)

        for path in ("large", "set/small"):
            with pytest.raises(NodeUnreachable):
                files.cat_file(path)
        errors = files.cat(["large", "set/small"], on_error="return")

        assert list(map(type, errors.values())) == [NodeUnreachable] * 2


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


def test_fsspec_opens_and_gets_without_waiting_for_dead_holder(tmp_path: Path) -> None:
    with cluster(3, ENDLESS_WAIT) as (holder, reader, _):
        holder.import_file(write_files(tmp_path / "set", FILES))
        holder.import_bytes(FILES["large"], "large")
        holder.kill()
        files = CacheFileSystem(str(reader.home), start=False)

        assert reader.exists("large")
        with pytest.raises(NodeUnreachable):
            reader.exists("set/small")
        for path in ("large", "set/small"):
            with pytest.raises(NodeUnreachable):
                files.open(path).read()
            with pytest.raises(NodeUnreachable):
                files.get_file(path, str(tmp_path / "output"))


@pytest.mark.both_kinds
def test_path_that_directory_lacks_is_not_called_absent_without_quorum(tmp_path: Path) -> None:
    with cluster(3) as (survivor, *others):
        survivor.import_file(write_files(tmp_path / "set", FILES))
        wait_until(lambda: len(survivor.stat("set").replicas) == 2, "all keep records")
        for node in others:
            node.kill()
        wait_until(lambda: bool(survivor.client.send(OverviewRequest()).degraded), "a loss is seen")

        assert survivor.exists("set/small")
        with pytest.raises(QuorumLost):
            survivor.exists("set/missing")
        with pytest.raises(PartialFailure) as caught:
            survivor.read_many(["set/missing"])
        assert isinstance(caught.value.outcomes[0], QuorumLost)


def log_requests(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that gets the last part of the path of each request to the control API."""
    paths, find_route = list[str](), api._find_route

    def record(request: Any) -> Any:
        paths.append(request.path[-1])
        return find_route(request)

    monkeypatch.setattr(api, "_find_route", record)
    return paths


@pytest.mark.parametrize("name", ["single", "set/small"])
@pytest.mark.both_kinds
def test_lookups_read_records_once_and_ask_for_no_holders(
    daemon: EmbeddedDaemon, cache: Cache, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    cache.import_file(write_files(tmp_path / "set", FILES))
    cache.import_bytes(FILES["small"], "single")
    files, services = CacheFileSystem(str(daemon.home.path)), daemon.node.services
    reads = AsyncMock(wraps=services.resolver.reconciler.apply_and_replay)
    holders = AsyncMock(wraps=services.scheduler_client.find_holders)
    monkeypatch.setattr(services.resolver.reconciler, "apply_and_replay", reads)
    monkeypatch.setattr(services.scheduler_client, "find_holders", holders)

    for look_up in (cache.exists, files.exists, files.isfile, files.info, files.open):
        reads.reset_mock()
        assert look_up(name)
        assert reads.call_count <= 1

    assert not holders.called
    assert files.info(name)["size"] == SIZES["small"]


@pytest.mark.both_kinds
def test_fsspec_takes_one_request_to_open_a_file_or_get_a_directory(
    daemon: EmbeddedDaemon,
    cache: Cache,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    directory_kind: str,
) -> None:
    cache.import_file(write_files(tmp_path / "set", FILES))
    files, paths = CacheFileSystem(str(daemon.home.path)), log_requests(monkeypatch)

    files.open("set/small").close()
    files.get_file("set/sub", str(tmp_path / "output"))

    # The listing of a spread directory does not say whether the machines with its files are on.
    holder_checks = ["set/sub"] if directory_kind == "spread" else []
    assert paths == ["content", "resolve", *holder_checks]
    assert (tmp_path / "output").is_dir()


BOUNDS = [(None, None), (5, 9_000), (-7, None), (0, -1), (9, 3), (2**40, None), (4, 4)]


def check_ranges(files: CacheFileSystem) -> None:
    names = [f"{top}/{path}" for path in FILES for top in ("set", "folder")]
    rows = [(name, *bounds) for bounds in BOUNDS for name in (*names, "missing", "set/sub")]
    paths, starts, ends = (list[Any](column) for column in zip(*rows, strict=True))
    for (name, start, end), result in zip(rows, files.cat_ranges(paths, starts, ends), strict=True):
        if name in names:
            assert result == FILES[name.partition("/")[2]][start:end], (name, start, end)
        else:
            assert type(result) is (FileNotFoundError if name == "missing" else IsADirectoryError)


@pytest.fixture
def published(cache: Cache, tmp_path: Path) -> None:
    cache.import_file(write_files(tmp_path / "set", FILES))
    cache.import_files((tmp_path / "set" / path, f"folder/{path}") for path in FILES)


@pytest.mark.usefixtures("published")
@pytest.mark.both_kinds
def test_cat_ranges_takes_one_request_when_cold_and_warm(
    daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer = daemon.add_peer()
    paths = log_requests(monkeypatch)
    for node in (peer, peer, daemon):
        check_ranges(CacheFileSystem(str(node.home.path)))
    assert paths == ["reads"] * 3
    with pytest.raises(FileNotFoundError):
        CacheFileSystem(str(peer.home.path)).cat_ranges(["missing"], 0, 1, on_error="raise")


def test_cat_ranges_returns_one_version_when_file_is_replaced(
    daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon.put("x", b"old" + FILES["large"] + b"one")
    files, iter_chunks = CacheFileSystem(str(daemon.home.path)), TaskReader.iter_chunks

    async def read_and_replace(*arguments: Any) -> Any:
        monkeypatch.undo()
        async for chunk in iter_chunks(*arguments):
            yield chunk
        await trio.to_thread.run_sync(daemon.put, "x", b"NEW-VERSION")

    monkeypatch.setattr(TaskReader, "iter_chunks", read_and_replace)
    *ranges, missing = files.cat_ranges(["x", "/x", "y"], [0, -3, 0], [3, None, 1])
    assert ranges == [b"old", b"one"]
    assert isinstance(missing, FileNotFoundError)
    assert files.cat_ranges(["x", "x"], [0, 4], 5) == [b"NEW-V", b"V"]
