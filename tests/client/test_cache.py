"""Tests for `Cache` and `AsyncCache`, against an embedded node."""

import asyncio
import copy
import gc
import io
import os
import re
import shutil
import subprocess
import sys
import warnings
from array import array
from collections.abc import Callable, Iterator
from contextlib import closing
from ctypes import c_uint16
from functools import partial
from pathlib import Path
from pickle import dumps, loads
from tempfile import SpooledTemporaryFile, TemporaryFile
from typing import Any

import anyio
import anyio.to_thread
import pytest
import trio
from msgspec.structs import replace

from gossipcache import AsyncCache, Cache, ImportResult
from gossipcache.client.commands.batches import import_files
from gossipcache.client.library.arguments import AnyContent
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import (
    Conflict,
    EntryNotFound,
    IntegrityError,
    NodeUnreachable,
    PartialFailure,
    TimedOut,
    UsageError,
    WrongType,
)
from gossipcache.home.directory import Home
from gossipcache.model.ids import INTERNAL_PREFIX
from gossipcache.model.results import (
    ClusterTasks,
    ExportResult,
    HolderStatus,
    NamedNode,
    Progress,
    StatResult,
)
from gossipcache.requests import MAX_BATCH_ENTRIES, ImportRequest
from tests.batches import list_error_types
from tests.embedded import DOWNLOADED_BYTES, EmbeddedDaemon


def test_methods_return_typed_results(daemon: EmbeddedDaemon, cache: Cache, tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(b"content")
    imported = cache.import_file(tmp_path / "f", "x", "t")
    assert isinstance(imported, ImportResult)

    found = cache.stat("x", "t")
    assert isinstance(found, StatResult)
    assert found.holders == (
        HolderStatus(daemon.node_id, "main", str(daemon.node.address), 1, True, True),
    )

    exported = cache.export("x", tmp_path / "out", "t")
    assert isinstance(exported, ExportResult)
    assert (tmp_path / "out").read_bytes() == b"content"

    assert [task.name for task in cache.list(local=True)] == ["x"]
    assert [(copy.node, copy.dropped) for copy in cache.delete("x", "t").copies] == [
        (daemon.node_id, True)
    ]
    assert cache.list(local=True) == ()


def test_list_returns_cluster_entries(daemon: EmbeddedDaemon, cache: Cache) -> None:
    for cid in ("b/2", "a", "b/1"):
        cache.import_bytes(b"content", cid)
    assert [task.name for task in cache.list()] == ["a", "b/1", "b/2"]
    found = cache.list(prefix="b/")
    assert [(task.name, task.size, task.copies) for task in found] == [
        ("b/1", 7, 1),
        ("b/2", 7, 1),
    ]
    daemon.report_silent_schedulers("c", "d")
    with pytest.raises(TimedOut):
        cache.list()


def test_errors_are_typed(cache: Cache, tmp_path: Path) -> None:
    cache.import_bytes(b"one", "x")
    with pytest.raises(Conflict):
        cache.import_bytes([b"t", b"wo"], "x")
    with pytest.raises(EntryNotFound):
        cache.open("y")


GRID = memoryview(bytes(range(24))).cast("B", (4, 6))
CONTENTS: dict[str, tuple[Callable[[], AnyContent], bytes]] = {
    "bytes": (lambda: b"abc", b"abc"),
    "bytearray": (lambda: bytearray(b"abc"), b"abc"),
    "numbers": (lambda: array("H", [1, 2]), array("H", [1, 2]).tobytes()),
    "ctypes array": (lambda: (c_uint16 * 2)(1, 2), array("H", [1, 2]).tobytes()),
    "2d buffer": (lambda: GRID, bytes(range(24))),
    "strided buffer": (lambda: memoryview(b"a-b-c-")[::2], b"abc"),
    "empty": (lambda: b"", b""),
    "file object": (lambda: io.BytesIO(b"x\ny\n" * 700_000), b"x\ny\n" * 700_000),
    "lines": (lambda: (b"%d\n" % n for n in range(3)), b"0\n1\n2\n"),
    "parts": (lambda: [b"a", bytes(100_000), b"", memoryview(b"z")], b"a" + bytes(100_000) + b"z"),
    "no parts": (lambda: [], b""),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CONTENTS)
def test_import_bytes_accepts_buffers_files_and_iterables(
    daemon: EmbeddedDaemon, cache: Cache, name: str
) -> None:
    make, expected = CONTENTS[name]
    cache.import_bytes(make(), "x")
    trio.run(AsyncCache(daemon.home.path).import_bytes, make(), "y")
    assert cache.read("x") == cache.read("y") == expected


@pytest.mark.parametrize(
    ("content", "fragment"),
    [
        ("text", "str"),
        (io.StringIO("text"), "rb"),
        (Path("file"), "PosixPath"),
        (["text"], "str"),
        ([1, 2], "int"),
        (5, "int"),
        ({b"a": 1}, "dict"),
        (None, "NoneType"),
    ],
)
def test_import_bytes_rejects_unsupported_types(
    daemon: EmbeddedDaemon, cache: Cache, content: object, fragment: str
) -> None:
    with pytest.raises(TypeError) as caught:
        cache.import_bytes(content, "x")  # type: ignore[arg-type]
    assert isinstance(caught.value, UsageError)
    assert fragment in re.findall(r"\w+", str(caught.value))
    assert not daemon.read_all()


def test_import_file_rejects_buffer_as_path(cache: Cache) -> None:
    for content in (b"data", GRID):
        with pytest.raises(WrongType):
            cache.import_file(content)  # type: ignore[arg-type]


def test_get_rejects_non_string_cid(cache: Cache) -> None:
    result = cache.import_bytes(b"data", "x")
    with pytest.raises(WrongType, match="ImportResult"):
        cache.get(result)  # type: ignore[arg-type]


def test_hints_use_keyword_arguments_instead_of_flags(cache: Cache, tmp_path: Path) -> None:
    cache.import_bytes(b"data", name="x")
    (tmp_path / "out").write_bytes(b"mine")
    with pytest.raises(Conflict, match="`overwrite=True`"):
        cache.export("x", tmp_path / "out")
    with pytest.raises(Conflict, match=f"{tmp_path}/NAME"):
        cache.export("x", tmp_path)


def test_invalid_argument_is_named_without_json_path(cache: Cache) -> None:
    with pytest.raises(UsageError, match=r"^invalid copies: [^$]*$"):
        cache.import_bytes(b"data", "x", copies=0)


def test_import_bytes_stores_nothing_when_source_raises(
    daemon: EmbeddedDaemon, cache: Cache
) -> None:
    imports = daemon.log_calls("import_file")
    failure = ConnectionResetError("source disconnected")

    def parts() -> Iterator[bytes]:
        yield bytes(2_000_000)
        imports.wait_started()
        raise failure

    with pytest.raises(ConnectionResetError) as caught:
        cache.import_bytes(parts(), "x")
    assert caught.value is failure
    imports.wait_failed()
    assert not daemon.read_all()


@pytest.mark.parametrize("clone", [copy.copy, copy.deepcopy, lambda it: loads(dumps(it))])
async def test_cache_can_be_copied_before_and_after_connecting(
    daemon: EmbeddedDaemon, clone: Callable[[Cache | AsyncCache], Any]
) -> None:
    await trio.to_thread.run_sync(daemon.put, "x", b"data")

    def use() -> None:
        with Cache(daemon.home.path, start=False) as cache:
            for instance in (clone(cache), cache, clone(cache)):
                assert instance.stat("x").size == 4

    await trio.to_thread.run_sync(use)
    connected = AsyncCache(daemon.home.path)
    for instance in (clone(connected), connected, clone(connected)):
        assert (await instance.stat("x")).size == 4


def test_cache_reconnects_after_close(cache: Cache) -> None:
    with cache:
        cache.import_bytes(b"data", "x")
    assert cache.stat("x").size == 4
    cache.close()


def test_error_includes_hint_and_survives_pickling(cache: Cache) -> None:
    with pytest.raises(EntryNotFound) as caught:
        cache.stat("x")
    assert str(caught.value) == f"{caught.value.message}\nhint: {caught.value.hint}"
    for clone in (copy.copy(caught.value), loads(dumps(caught.value))):
        assert isinstance(clone, EntryNotFound)
        assert (str(clone), clone.hint) == (str(caught.value), caught.value.hint)


def test_exists_pin_and_ranged_read(cache: Cache) -> None:
    cache.import_bytes(b"data", "x")
    assert (cache.exists("x"), cache.exists("y")) == (True, False)
    cache.pin("x")
    assert [task.pinned for task in cache.list("x", local=True)] == [True]
    cache.unpin("x")
    assert [task.pinned for task in cache.list(local=True)] == [False]
    assert cache.list("y", local=True) == ()
    assert cache.read("x") == b"data"
    assert (cache.read("x", offset=2), cache.read("x", offset=9)) == (b"ta", b"")
    assert (cache.read("x", count=2), cache.read("x", count=0)) == (b"da", b"")
    with pytest.raises(UsageError, match="offset: -1"):
        cache.read("x", offset=-1)


def test_delete_prefix_deletes_nothing_in_a_dry_run(cache: Cache) -> None:
    cache.import_bytes(b"a", "run/1")
    assert [entry.name for entry in cache.delete_prefix("run/", dry_run=True).deleted] == ["run/1"]
    assert cache.read("run/1") == b"a"


def test_watch_yields_current_version(cache: Cache) -> None:
    imported = cache.import_bytes(b"a", "x")
    assert next(cache.watch("x")).digest == imported.digest


@pytest.mark.slow
def test_export_files_counts_changes(cache: Cache, tmp_path: Path) -> None:
    for name in ("new", "same", "differs"):
        cache.import_bytes(b"data", name)
    (tmp_path / "same").write_bytes(b"data")
    (tmp_path / "differs").write_bytes(b"DATA")
    pairs = [(name, f"{tmp_path}/") for name in ("new", "same", "differs")]
    with pytest.raises(PartialFailure) as caught:
        cache.export_files(pairs, sync=True)
    new, same, differs = caught.value.outcomes
    assert isinstance(new, ExportResult)
    assert isinstance(same, ExportResult)
    assert (new.added, same.added, same.updated) == (1, 0, 0)
    assert isinstance(differs, Conflict)
    assert [item.updated for item in cache.export_files(pairs, overwrite=True)] == [0, 0, 1]


def test_export_creates_missing_directory_when_path_ends_with_slash(
    cache: Cache, tmp_path: Path
) -> None:
    cache.import_bytes(b"data", "x")
    (item,) = cache.export_files([("x", f"{tmp_path}/many/")])
    assert Path(item.path).read_bytes() == b"data"
    cache.export("x", f"{tmp_path}/one/")
    assert (tmp_path / "one/x").read_bytes() == b"data"


def test_unclosed_cache_emits_no_warnings(daemon: EmbeddedDaemon) -> None:
    def use() -> None:
        cache = Cache(daemon.home.path)
        cache.import_bytes(b"data", "x")
        cycle = [cache, cache.open("x")]
        cycle.append(cycle)

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        use()
        gc.collect()
    assert not caught


def test_call_raises_node_unreachable_when_no_node_runs(tmp_path: Path) -> None:
    with pytest.raises(NodeUnreachable):
        Cache(tmp_path / "nowhere", start=False).list(local=True)


def test_open_returns_seekable_file(cache: Cache) -> None:
    data = os.urandom(3_000_000)
    cache.import_bytes(data, "x")
    with cache.open("x") as file:
        assert file.read(10) == data[:10]
        assert file.seek(-5, io.SEEK_END) == len(data) - 5
        assert file.read() == data[-5:]
        assert file.read() == b""
        file.seek(1_500_000)
        assert file.read(1_000_000) == data[1_500_000:2_500_000]
        file.seek(0)
        assert file.read() == data


def read_lines(file: io.BufferedReader) -> bytes:
    return b"".join(file)


def read_text(file: io.BufferedReader) -> bytes:
    return io.TextIOWrapper(file, "latin-1", newline="").read().encode("latin-1")


def read_copy(file: io.BufferedReader) -> bytes:
    copy = io.BytesIO()
    shutil.copyfileobj(file, copy)
    return copy.getvalue()


def read_by(size: int) -> Callable[[io.BufferedReader], bytes]:
    return lambda file: b"".join(iter(lambda: file.read(size), b""))


@pytest.mark.slow
@pytest.mark.parametrize(
    "read",
    [
        io.BufferedReader.read,
        read_lines,
        read_text,
        read_copy,
        read_by(1000),
        read_by(256 * 1024),
        read_by(2**20),
    ],
)
def test_sequential_reads_make_few_requests(
    daemon: EmbeddedDaemon, cache: Cache, read: Callable[[io.BufferedReader], bytes]
) -> None:
    data = os.urandom(3_000_000)
    cache.import_bytes(data, "x")
    reads = daemon.log_reads()
    with cache.open("x") as file:
        assert read(file) == data
    assert len(reads) <= 4


@pytest.mark.slow
def test_large_read_is_not_split_into_requests(daemon: EmbeddedDaemon, cache: Cache) -> None:
    data = os.urandom(3_000_000)
    cache.import_bytes(data, "x")
    with cache.open("x") as file:
        reads = daemon.log_reads()
        file.seek(1_000_000)
        into = bytearray(1_900_000)
        assert file.readinto(into) == len(into)
        assert into == data[1_000_000:2_900_000]
        assert len(reads) <= 2, "refilling the buffer may take one more request"


@pytest.mark.slow
def test_open_returns_before_content_is_downloaded(daemon: EmbeddedDaemon, cache: Cache) -> None:
    daemon.put_stalled("x")
    with cache.open("x") as file:
        assert file.seek(0, os.SEEK_END) == DOWNLOADED_BYTES


@pytest.mark.slow
def test_export_reports_progress(daemon: EmbeddedDaemon, tmp_path: Path) -> None:
    daemon.add_peer().put("x", bytes(DOWNLOADED_BYTES))
    seen: list[Progress] = []
    trio.run(
        partial(AsyncCache(daemon.home.path).export, "x", tmp_path / "out", progress=seen.append)
    )
    assert seen[-1].total_bytes == DOWNLOADED_BYTES


def test_open_file_survives_node_restart(tmp_path: Path) -> None:
    home, data = Home(tmp_path / "home"), os.urandom(600_000)
    with EmbeddedDaemon(home) as daemon:
        daemon.put("x", data)
        file = Cache(home.path, start=False).open("x")
        read = file.read(10)
    with EmbeddedDaemon(home) as daemon:
        assert read + file.read() == data


def test_corrupt_piece_raises_instead_of_short_read(daemon: EmbeddedDaemon, cache: Cache) -> None:
    data = os.urandom(3_000_000)
    cache.import_bytes(data, "x")
    daemon.corrupt(data[-32:])
    with cache.open("x") as file, pytest.raises(IntegrityError):
        file.read()


@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
def test_async_cache_works_on_each_backend(
    daemon: EmbeddedDaemon, tmp_path: Path, runtime: str
) -> None:
    async def use() -> None:
        cache = AsyncCache(daemon.home.path)
        digest = (await cache.import_bytes(b"0123456789", "x")).digest
        await cache.export("x", tmp_path / "out")
        assert await cache.read("x", offset=2, count=3) == b"234"
        assert [task.name for task in await cache.list(local=True)] == ["x"]
        with pytest.raises(EntryNotFound):
            await cache.stat("y")
        async for version in cache.watch("x"):
            assert version.digest == digest
            break

        files = [(tmp_path / "out", "a"), (tmp_path / "none", "b")]
        with pytest.raises(PartialFailure) as caught:
            await cache.import_files(files)
        assert list(caught.value.failures) == [str(tmp_path / "none")]
        exported = await cache.export_files([("a", tmp_path / "a")])
        assert [result.size for result in exported] == [10]

    anyio.run(use, backend=runtime)


@pytest.mark.slow
@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
@pytest.mark.parametrize("verb", ["export", "export_files", "get"])
def test_cancelling_call_cancels_work_in_node(
    daemon: EmbeddedDaemon, tmp_path: Path, runtime: str, verb: str
) -> None:
    exports = daemon.put_stalled("x")

    async def export_files(cache: AsyncCache) -> None:
        await cache.export_files([("x", tmp_path / "out")])

    async def use() -> None:
        cache = AsyncCache(daemon.home.path)
        await cache.import_bytes(b"data", "other")
        async with anyio.create_task_group() as group:
            if verb == "get":
                group.start_soon(cache.get, "x")
            elif verb == "export_files":
                group.start_soon(export_files, cache)
            else:
                group.start_soon(cache.export, "x", tmp_path / "out")
            await anyio.to_thread.run_sync(exports.wait_started)
            group.cancel_scope.cancel()
        await anyio.to_thread.run_sync(exports.wait_cancelled)
        assert await cache.read("other") == b"data", "other calls are unaffected"

    anyio.run(use, backend=runtime)


def test_batch_import_fails_when_client_is_aborted(daemon: EmbeddedDaemon, tmp_path: Path) -> None:
    (tmp_path / "f").write_text("content")
    client = ControlClient(daemon.home)
    client.abort()
    with pytest.raises(NodeUnreachable, match="cancelled"):
        import_files(client, [ImportRequest(tmp_path / "f")])


@pytest.mark.slow
def test_asyncio_timeout_cancels_work_in_node(daemon: EmbeddedDaemon) -> None:
    exports = daemon.put_stalled("x")

    async def use() -> None:
        call = asyncio.create_task(AsyncCache(daemon.home.path).get("x"))
        await asyncio.to_thread(exports.wait_started)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(call, 0.01)
        await asyncio.to_thread(exports.wait_cancelled)

    asyncio.run(use())


@pytest.mark.slow
def test_package_imports_lazily() -> None:
    for name, unneeded in (("Cache", {"trio", "anyio", "asyncio"}), ("AsyncCache", {"trio"})):
        code = f"import sys, gossipcache; gossipcache.{name}; print(*sys.modules)"
        done = subprocess.run(
            [sys.executable, "-c", code], capture_output=True, text=True, check=True
        )
        assert not unneeded & set(done.stdout.split())


def test_import_takes_name_from_path_unless_by_digest(cache: Cache, tmp_path: Path) -> None:
    path = tmp_path / "weights.bin"
    path.write_bytes(b"weights")
    assert cache.import_file(path).name == "weights.bin"
    assert [result.name for result in cache.import_files([path])] == ["weights.bin"]
    digest = cache.import_file(path, by_digest=True).name
    assert digest.startswith("sha256:")
    assert [result.name for result in cache.import_files([path], by_digest=True)] == [digest]
    assert cache.import_bytes(b"weights", by_digest=True).name == digest
    with pytest.raises(UsageError, match="`name` or `by_digest=True`"):
        cache.import_bytes(b"weights")


@pytest.mark.slow
def test_batch_import_and_export_report_each_file(cache: Cache, tmp_path: Path) -> None:
    paths = [tmp_path / f"f{number}" for number in range(MAX_BATCH_ENTRIES + 1)]
    for path in paths:
        path.write_text(path.name)
    named = [(path, path.name) for path in paths]
    with pytest.raises(PartialFailure) as caught:
        cache.import_files([tmp_path / "none", *named])
    missing, *results = caught.value.outcomes
    assert isinstance(missing, UsageError)
    assert caught.value.failures == {str(tmp_path / "none"): missing}
    assert [getattr(result, "name", None) for result in results] == [path.name for path in paths]

    (tmp_path / "out").mkdir()
    outputs = [(path.name, tmp_path / "out" / path.name) for path in paths]
    errors = list_error_types(cache.export_files, [*outputs, ("none", tmp_path / "out" / "none")])
    assert errors == [None] * len(paths) + [EntryNotFound]
    assert (tmp_path / "out" / paths[-1].name).read_text() == paths[-1].name


def test_invalid_name_does_not_fail_rest_of_batch(cache: Cache, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("content")
    files = [(tmp_path / "file", "a"), (tmp_path / "file", "b" * 5000)]
    assert list_error_types(cache.import_files, files) == [None, UsageError]
    outputs = [("a", tmp_path / "1"), ("b" * 5000, tmp_path / "2")]
    assert list_error_types(cache.export_files, outputs) == [None, UsageError]


@pytest.mark.parametrize(
    "files", ["none", {__file__: "name"}, ["a/file", "b/file"], [("a", "name"), ("b", "name")]]
)
def test_import_files_refuses_batch_that_it_would_misread(cache: Cache, files: Any) -> None:
    with pytest.raises(UsageError):
        cache.import_files(files, replace=True)
    assert cache.list() == ()


def test_import_files_accepts_file_that_is_listed_twice(cache: Cache, tmp_path: Path) -> None:
    (tmp_path / "a").write_text("content")
    results = cache.import_files([tmp_path / "a", tmp_path / "a"], replace=True)
    assert [result.name for result in results] == ["a", "a"]


def test_batches_apply_their_options_to_every_file(cache: Cache, tmp_path: Path) -> None:
    (tmp_path / "a").write_text("new")
    cache.import_bytes(b"untagged", "a")
    cache.import_bytes(b"old", "a", "v1")
    [imported] = cache.import_files([tmp_path / "a"], tag="v1", replace=True)
    [exported] = cache.export_files([("a", tmp_path / "out")], tag="v1")
    assert (imported.tag, exported.path) == ("v1", str(tmp_path / "out"))
    assert (tmp_path / "out").read_text() == "new"
    assert cache.read("a") == b"untagged"


@pytest.mark.parametrize("create", [io.BytesIO, TemporaryFile, SpooledTemporaryFile])
def test_import_bytes_refuses_stream_when_positioned_at_end(
    daemon: EmbeddedDaemon, cache: Cache, create: Callable[[], Any]
) -> None:
    cache.import_bytes(b"step 1", "checkpoint")
    with create() as stream:
        assert cache.import_bytes(stream, "empty").size == 0
        stream.write(b"step 2")
        with pytest.raises(UsageError) as caught:
            cache.import_bytes(stream, "checkpoint", replace=True)
        assert "seek(0)" in caught.value.hint
        with pytest.raises(UsageError):
            trio.run(AsyncCache(daemon.home.path).import_bytes, stream, "other")
        assert cache.read("checkpoint") == b"step 1"
        stream.seek(5)
        assert cache.import_bytes(stream, "tail").size == 1


@pytest.mark.slow
def test_content_parts_do_not_crash_interpreter_when_collected_in_cycle() -> None:
    code = (
        "import gc, pickle; from gossipcache.client.library.arguments import iter_content_chunks;"
        "part = next(iter_content_chunks(b'x')); cycle = [part]; cycle.append(cycle);"
        "del cycle, part; gc.collect()"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (0, b"")


def test_batch_import_checks_if_digest(cache: Cache, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("content")
    cache.import_bytes(b"taken", "a")
    requests = [
        ImportRequest(tmp_path / "file", cid, replace=True, if_digest="none") for cid in "ab"
    ]
    results = import_files(cache._start_call(None), requests)
    assert [type(result) for result in results] == [Conflict, ImportResult]


def test_list_names_schedulers_when_silent_for_one_page_only(
    daemon: EmbeddedDaemon, cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    silent = tuple(NamedNode(name, name) for name in "cd")
    pages = {
        None: ClusterTasks((), (), next=("a", "")),
        ("a", ""): ClusterTasks((), silent, next=("b", "")),
        ("b", ""): ClusterTasks((), ()),
    }

    async def list_page(_prefix: str, after: tuple[str, str] | None) -> ClusterTasks:
        return pages[after]

    monkeypatch.setattr(daemon.node.services.cluster_lister, "list_cluster_tasks", list_page)
    with pytest.raises(TimedOut, match="c, d"):
        cache.list()
    with closing(ControlClient(daemon.home)) as client:
        assert client.list_cluster_tasks("").silent == silent


def test_delete_prefix_deletes_nothing_when_listing_is_incomplete(
    daemon: EmbeddedDaemon, cache: Cache
) -> None:
    cache.import_bytes(b"data", "incomplete/a")
    daemon.report_silent_schedulers("c")
    with pytest.raises(TimedOut):
        cache.delete_prefix("incomplete/")
    assert cache.exists("incomplete/a")


def test_import_forwards_no_wait(daemon: EmbeddedDaemon, cache: Cache, tmp_path: Path) -> None:
    imports = daemon.log_calls("import_file")
    (tmp_path / "file").write_text("content")
    cache.import_file(tmp_path / "file", "a", copies=2, no_wait=True)
    cache.import_bytes(b"content", "b", copies=2, no_wait=True)
    cache.import_bytes(b"content", "c", copies=2)
    assert [request.no_wait for request in imports.requests] == [True, True, False]


def test_export_restores_mtime_only_when_imported_with_times(cache: Cache, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("content")
    os.utime(tmp_path / "file", (1000, 1000))
    cache.import_file(tmp_path / "file", "plain")
    cache.import_file(tmp_path / "file", "x", times=True)
    cache.export("plain", tmp_path / "plain")
    cache.export("x", tmp_path / "single")
    cache.export_files([("x", tmp_path / "batch")])
    assert (tmp_path / "plain").stat().st_mtime != 1000
    assert [(tmp_path / name).stat().st_mtime for name in ("single", "batch")] == [1000, 1000]


def test_history_returns_versions(cache: Cache) -> None:
    imported = cache.import_bytes(b"data", "x", "v1")
    history = cache.history("x", "v1")
    assert (history.name, history.tag) == ("x", "v1")
    assert [version.digest for version in history.versions] == [imported.digest]
    with pytest.raises(EntryNotFound):
        cache.history("x")


def test_pin_is_listed_when_entry_does_not_exist_yet(cache: Cache) -> None:
    pinned = cache.pin("x")
    assert (pinned.state, cache.pins()) == ("waiting", (pinned,))
    cache.unpin("x")
    with pytest.raises(EntryNotFound):
        cache.unpin("x")


def test_listings_hide_internal_tasks_and_index_members(
    daemon: EmbeddedDaemon, cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon.put("visible", b"data")
    (visible,) = cache.list(local=True)
    internal = replace(visible, name=f"{INTERNAL_PREFIX}upload")
    member = replace(visible, name="member", retention="indexed")
    store_lister = daemon.node.services.store_lister
    monkeypatch.setattr(store_lister, "list_tasks", lambda _prefix: (internal, member, visible))
    assert cache.list(local=True) == (visible,)


def test_push_forwards_no_wait(daemon: EmbeddedDaemon, cache: Cache) -> None:
    pushes = daemon.log_calls("push")
    daemon.put("x", b"data")
    cache.push("x", no_wait=True)
    cache.push("x")
    assert [request.no_wait for request in pushes.requests] == [True, False]


@pytest.mark.slow
def test_read_times_out_when_holder_is_frozen(daemon: EmbeddedDaemon, cache: Cache) -> None:
    daemon.put_stalled("x")
    with pytest.raises(TimedOut):
        cache.read("x", timeout_s=0.2)
