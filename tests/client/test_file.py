"""Tests for the files of `Cache.open`, against an embedded node."""

import gc
import hashlib
import io
import json
import os
import subprocess
import sys
import time
import zipfile
from array import array
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from itertools import repeat
from pathlib import Path
from typing import Any

import fsspec
import pytest
import trio

from gossipcache import AsyncCache, Cache
from gossipcache.client.library.file import MAX_READAHEAD_BYTES, WRITE_BUFFER_BYTES
from gossipcache.errors import IntegrityError, Interrupted, NoSpace, UsageError
from gossipcache.home.directory import Home
from gossipcache.node.commands.read import TaskReader
from gossipcache.protocol.messages.transfer import MAX_INLINE_BLOB_BYTES
from gossipcache.requests import ImportRequest
from tests.embedded import EmbeddedDaemon
from tests.node.harness import claim_digest

LARGE = bytes(WRITE_BUFFER_BYTES)
STREAM_START = 2 * MAX_READAHEAD_BYTES
"""A sequential reader has switched to a stream once it passes this offset."""


def test_writer_streams_content_and_publishes_on_close(
    daemon: EmbeddedDaemon, cache: Cache
) -> None:
    imports = daemon.log_calls("import_file")
    numbers = array("H", [1, 2])
    with cache.open("x", "wb", tag="v1", pin=True) as file:
        assert [file.write(part) for part in (b"a", LARGE, numbers)] == [1, len(LARGE), 4]
        imports.wait_started()
        assert (file.tell(), daemon.read_all()) == (len(LARGE) + 5, {})
    file.close()
    assert daemon.read_all() == {("x", "v1"): b"a" + LARGE + numbers.tobytes()}
    expected = ImportRequest(
        None, "x", "v1", pin=True, replace=True, strict=True, spares_directory=True
    )
    assert imports.requests == [expected]
    assert file.result is not None
    assert file.result.size == len(LARGE) + 5
    with pytest.raises(ValueError, match="closed"):
        file.write(b"late")


@pytest.mark.slow
def test_writer_supports_zipfile(cache: Cache) -> None:
    with cache.open("x", "wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("member", LARGE)
    with cache.open("x") as reader, zipfile.ZipFile(reader) as archive:
        assert archive.read("member") == LARGE


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_writer_publishes_nothing_when_block_raises(
    daemon: EmbeddedDaemon, cache: Cache, is_wrapped: bool
) -> None:
    imports = daemon.log_calls("import_file")
    file = cache.open("x", "wb")
    file.write(LARGE)
    imports.wait_started()
    with pytest.raises(KeyboardInterrupt), closing(file) if is_wrapped else file:
        raise KeyboardInterrupt
    file.close()
    imports.wait_failed()
    assert (daemon.read_all(), file.result) == ({}, None)


def test_writer_publishes_when_opened_in_exception_handler(
    daemon: EmbeddedDaemon, cache: Cache
) -> None:
    try:
        raise KeyboardInterrupt
    except KeyboardInterrupt:
        with io.TextIOWrapper(cache.open("x", "wb"), "ascii") as file:
            file.write("saved")
    assert daemon.read_all() == {("x", ""): b"saved"}


@pytest.mark.parametrize("mode", ["wb", "w"])
@pytest.mark.parametrize(
    ("handled", "raised"),
    [
        (KeyboardInterrupt(), KeyboardInterrupt),
        (SystemExit(1), SystemExit),
        (SystemExit(0), Interrupted),
        (StopIteration(), Interrupted),
        (GeneratorExit(), Interrupted),
    ],
    ids=repr,
)
def test_close_raises_when_it_discards_content_in_exception_handler(
    daemon: EmbeddedDaemon, mode: Any, handled: BaseException, raised: type[BaseException]
) -> None:
    files = fsspec.filesystem("gossipcache", home=str(daemon.home.path))
    for file in (daemon.cache.open("x", mode), files.open("x", mode, compression="gzip")):
        try:
            raise handled
        except BaseException:
            with pytest.raises(raised):
                file.close()
    assert daemon.read_all() == {}


@pytest.mark.slow
def test_writer_says_so_on_stderr_when_never_closed(daemon: EmbeddedDaemon) -> None:
    program = """if True:
        import fsspec, gossipcache, logging, sys
        cache = gossipcache.Cache(sys.argv[1])
        files = fsspec.filesystem("gossipcache", home=sys.argv[1])
        cache.open("dropped", "wb").write(b"data")
        cache.open("text", "w").write("data")
        files.open("unwritten", "w")
        files.open("uncommitted", "wb", autocommit=False).close()
        files.transaction.files.clear()
        cache.open("closed", "w").close()
        held = cache.open("held", "w")
        logging.basicConfig(stream=cache.open("log", "w"))
        with cache.open("exited", "w"), files.open("exited too", "wb"):
            sys.exit(0)
    """
    command = [sys.executable, "-c", program, str(daemon.home.path)]
    stderr = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    named = sorted(line.split("'")[1] for line in stderr.splitlines())
    assert named == [
        "dropped",
        "exited",
        "exited too",
        "held",
        "log",
        "text",
        "uncommitted",
        "unwritten",
    ]
    assert daemon.read_all() == {("closed", ""): b""}


@pytest.mark.usefixtures("forbid_heap_search")
@pytest.mark.parametrize(
    "options",
    [
        {"encoding": "utf-8"},
        {"encoding": "utf-16"},
        {"encoding": "utf-8-sig", "newline": "\r\n"},
        {"encoding": "ascii", "errors": "replace", "newline": ""},
    ],
    ids=repr,
)
def test_text_modes_match_built_in_open(
    cache: Cache, tmp_path: Path, options: dict[str, Any]
) -> None:
    path = tmp_path / "text"
    with cache.open("x", "w", **options) as file, path.open("w", **options) as built_in:
        assert file.write("é\nb\r\n") == built_in.write("é\nb\r\n")
    assert file.result is not None
    assert cache.read("x") == path.read_bytes()
    with cache.open("x", "r", **options) as reader, path.open(**options) as built_in:
        assert list(reader) == list(built_in)


def test_text_writer_publishes_nothing_when_block_raises(daemon: EmbeddedDaemon) -> None:
    with pytest.raises(UnicodeError), daemon.cache.open("x", "w", encoding="ascii") as file:
        file.writelines(["a", "é"])
    assert daemon.read_all() == {}


async def test_async_open_writes_and_reads_text(daemon: EmbeddedDaemon) -> None:
    cache, text = AsyncCache(daemon.home.path), "é" * WRITE_BUFFER_BYTES
    async with cache.open("x", "x", encoding="utf-8") as file:
        await file.write(text)
        await file.write("end")
    assert file.result is not None
    async with cache.open("x", "r", encoding="utf-8") as file:
        assert await file.read() == f"{text}end"


def open_with_fsspec(daemon: EmbeddedDaemon, name: str) -> Any:
    return fsspec.open(f"gossipcache://{name}", "wb", home=str(daemon.home.path))


each_opener = pytest.mark.parametrize(
    "open_writer",
    [lambda daemon, name: daemon.cache.open(name, "wb"), open_with_fsspec],
    ids=["Cache", "fsspec"],
)


@each_opener
def test_block_publishes_text_when_wrapper_is_collected(
    daemon: EmbeddedDaemon, open_writer: Callable[[EmbeddedDaemon, str], Any]
) -> None:
    with open_writer(daemon, "x") as file:
        json.dump([1], io.TextIOWrapper(file, "ascii"))
        assert daemon.read_all() == {}
        json.dump([2], io.TextIOWrapper(file, "ascii"))
    assert daemon.read_all() == {("x", ""): b"[1][2]"}


# The file stays open, so Python closes the `BufferedWriter` twice, and reports that.
@pytest.mark.filterwarnings("ignore:Exception ignored .*BufferedWriter")
@each_opener
def test_block_publishes_text_when_nested_wrappers_are_collected(
    daemon: EmbeddedDaemon, open_writer: Callable[[EmbeddedDaemon, str], Any]
) -> None:
    with open_writer(daemon, "x") as file:
        json.dump([1], io.TextIOWrapper(io.BufferedWriter(file), "ascii"))
        assert daemon.read_all() == {}
        file.write(b"[2]")
    assert daemon.read_all() == {("x", ""): b"[1][2]"}


@each_opener
def test_block_publishes_text_when_wrapper_is_still_held(
    daemon: EmbeddedDaemon, open_writer: Callable[[EmbeddedDaemon, str], Any]
) -> None:
    with open_writer(daemon, "x") as file:
        text = io.TextIOWrapper(file, "ascii")
        json.dump([1], text)
    assert daemon.read_all() == {("x", ""): b"[1]"}


@each_opener
@pytest.mark.parametrize("flushed", ["wrapper too early", "other wrapper"])
def test_block_publishes_held_text_when_a_flush_has_missed_it(
    daemon: EmbeddedDaemon, open_writer: Callable[[EmbeddedDaemon, str], Any], flushed: str
) -> None:
    with open_writer(daemon, "x") as file:
        text = io.TextIOWrapper(file, "ascii")
        text.flush()
        text.write("held")
        if flushed == "other wrapper":
            io.TextIOWrapper(file, "ascii").detach()
    assert daemon.read_all() == {("x", ""): b"held"}


@pytest.fixture
def forbid_heap_search(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gc, "get_referrers", lambda *_: pytest.fail("the heap was searched"))
    gc.collect(1)  # The objects of the test then stay young.


@pytest.mark.usefixtures("forbid_heap_search")
@pytest.mark.parametrize("compression", [None, "gzip"])
def test_fsspec_writes_text_without_searching_heap(
    daemon: EmbeddedDaemon, compression: str | None
) -> None:
    home = str(daemon.home.path)
    files = fsspec.filesystem("gossipcache", home=home)
    with fsspec.open("gossipcache://url", "wt", compression=compression, home=home) as file:
        file.write("text")
    with files.transaction, files.open("transaction", "w", compression=compression) as file:
        file.write("text")
    files.write_text("whole", "text")
    assert files.read_text("whole") == "text"
    for name in ("url", "transaction"):
        assert files.read_text(name, compression=compression) == "text"


@each_opener
@pytest.mark.usefixtures("forbid_heap_search")
@pytest.mark.parametrize("method", ["flush", "detach", "close"])  # pandas detaches.
@pytest.mark.parametrize("size", [1, 100_000])
def test_block_does_not_search_heap_when_wrapper_holds_no_text(
    daemon: EmbeddedDaemon,
    open_writer: Callable[[EmbeddedDaemon, str], Any],
    method: str,
    size: int,
) -> None:
    with open_writer(daemon, "x") as file:
        text = io.TextIOWrapper(file, "ascii")
        text.write("a" * size)
        getattr(text, method)()
    assert daemon.read_all() == {("x", ""): b"a" * size}


async def test_async_block_raises_when_write_is_not_awaited(daemon: EmbeddedDaemon) -> None:
    cache = AsyncCache(daemon.home.path)
    await cache.import_bytes(b"old", "x")
    with pytest.raises(UsageError):
        async with cache.open("x", "wb") as file:
            file.write(b"new").close()
    assert await cache.read("x") == b"old"


@each_opener
def test_block_publishes_nothing_when_it_raises_after_wrapper_is_collected(
    daemon: EmbeddedDaemon, open_writer: Callable[[EmbeddedDaemon, str], Any]
) -> None:
    with suppress(KeyboardInterrupt), open_writer(daemon, "x") as file:
        json.dump([1], io.TextIOWrapper(file, "ascii"))
        raise KeyboardInterrupt
    assert daemon.read_all() == {}


@each_opener
def test_block_raises_when_handled_exception_has_discarded_content(
    daemon: EmbeddedDaemon, open_writer: Callable[[EmbeddedDaemon, str], Any]
) -> None:
    with (
        pytest.raises(Interrupted),
        open_writer(daemon, "x") as file,
        suppress(TypeError),
        io.TextIOWrapper(file, "ascii") as text,
    ):
        json.dump([1, object()], text)
    assert daemon.read_all() == {}


@pytest.mark.parametrize("in_cycle", [False, True])
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_writer_publishes_nothing_when_collected_unclosed(
    daemon: EmbeddedDaemon, cache: Cache, is_wrapped: bool, in_cycle: bool
) -> None:
    imports = daemon.log_calls("import_file")
    file = cache.open("x", "wb")
    file.write(LARGE)
    imports.wait_started()
    owner: list[object] = [io.TextIOWrapper(file, "ascii") if is_wrapped else file]
    if in_cycle:
        owner.append(owner)
    del file, owner
    gc.collect()
    imports.wait_failed()
    assert not daemon.read_all()


@pytest.mark.slow
def test_writer_raises_node_error_and_stays_failed(tmp_path: Path) -> None:
    with EmbeddedDaemon(Home(tmp_path / "home"), {"store.quota_bytes": "1MiB"}) as daemon:
        file = daemon.cache.open("x", "wb")
        with pytest.raises(NoSpace):
            file.writelines(repeat(LARGE))
        with pytest.raises(Interrupted):
            file.close()


@pytest.mark.parametrize("mode", ["a", "r+", "rbt", "ab", "r+b", "rb+", "bw", "v1"])
def test_open_rejects_unsupported_mode_even_when_it_is_a_tag(
    daemon: EmbeddedDaemon, cache: Cache, mode: str
) -> None:
    daemon.put("x", b"data", mode)
    with pytest.raises(UsageError):
        cache.open("x", mode)  # type: ignore[call-overload]
    assert cache.open("x", tag=mode).read() == b"data"


async def test_async_open_publishes_unless_cancelled(daemon: EmbeddedDaemon) -> None:
    imports = daemon.log_calls("import_file")
    cache = AsyncCache(daemon.home.path)
    with trio.CancelScope() as scope:
        async with cache.open("y", "wb") as file:
            await file.write(LARGE)
            await trio.to_thread.run_sync(imports.wait_started)
            scope.cancel()
    await trio.to_thread.run_sync(imports.wait_failed)
    async with cache.open("x", "wb") as file:
        await file.write(b"data")
    assert file.result is not None
    async with cache.open("x") as file:
        assert (await file.seek(1), await file.read(2), await file.tell()) == (1, b"at", 3)
    assert await trio.to_thread.run_sync(daemon.read_all) == {("x", ""): b"data"}


@pytest.fixture
def content(daemon: EmbeddedDaemon) -> bytes:
    data = os.urandom(2 * STREAM_START + 1)
    daemon.put("x", data)
    return data


@pytest.fixture
def shared(daemon: EmbeddedDaemon) -> Cache:
    """Return a client of the shared socket, which cannot read the store by itself."""
    return Cache(daemon.shared_home.path, start=False)


@pytest.fixture
def streaming(shared: Cache, content: bytes) -> Iterator[io.BufferedReader]:
    """Yield a file that is in the middle of a stream, at `STREAM_START` + 1 MiB."""
    with shared.open("x") as file:
        for offset in range(0, STREAM_START + 2**20, 2**16):
            assert file.read(2**16) == content[offset : offset + 2**16]
        yield file


def read_rest(file: io.BufferedReader) -> bytes:
    return b"".join(iter(lambda: file.read(100_000), b""))


@pytest.mark.slow
def test_reader_sends_no_more_requests_when_access_is_sequential(
    daemon: EmbeddedDaemon, streaming: io.BufferedReader, content: bytes
) -> None:
    reads = daemon.log_reads()
    assert content[streaming.tell() :] == read_rest(streaming)
    assert not reads


@pytest.mark.slow
@pytest.mark.parametrize("offset", [5, STREAM_START + 5 * 2**20])
def test_reader_drops_stream_when_seeking(
    streaming: io.BufferedReader, content: bytes, offset: int
) -> None:
    streaming.seek(offset)
    assert read_rest(streaming) == content[offset:]


@pytest.mark.slow
def test_reader_resumes_when_node_closes_paused_stream(
    daemon: EmbeddedDaemon, shared: Cache, content: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    with shared.open("x") as file:
        with monkeypatch.context() as patch:
            patch.setattr("gossipcache.httpd.connection.RESUMABLE_TIMEOUT_S", 0.2)
            parts = [file.read(2**16) for _ in range(0, STREAM_START + 2**20, 2**16)]
            time.sleep(0.6)
        reads = daemon.log_reads()
        assert b"".join(parts) + read_rest(file) == content
    assert reads


@pytest.mark.slow
def test_reader_raises_node_error_when_stream_fails(
    daemon: EmbeddedDaemon, shared: Cache, content: bytes
) -> None:
    daemon.corrupt(content[-32:])
    with shared.open("x") as file, pytest.raises(IntegrityError):
        read_rest(file)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_reader_continues_in_parent_and_child_after_fork(
    streaming: io.BufferedReader, content: bytes
) -> None:
    expected = content[streaming.tell() :]
    if (child := os.fork()) == 0:
        is_intact = False
        try:
            is_intact = read_rest(streaming) == expected
        finally:
            os._exit(0 if is_intact else 1)
    assert os.waitpid(child, 0)[1] == 0
    assert read_rest(streaming) == expected


@pytest.mark.slow
@pytest.mark.parametrize("is_genuine", [True, False])
def test_reader_checks_digest_name_when_every_byte_is_read_in_order(
    daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch, is_genuine: bool
) -> None:
    data = os.urandom(4 * 2**20)
    cid = f"sha256:{hashlib.sha256(data if is_genuine else b'').hexdigest()}"
    claim_digest(monkeypatch, cid)
    peer, path = daemon.add_peer(), daemon.home.path / "source"
    path.write_bytes(data)
    daemon.cache.import_file(path, cid)
    # The node itself would check a file that is complete by the time of a request.
    monkeypatch.setattr(TaskReader, "is_cached", False)
    with peer.cache.open(cid) as file:
        assert file.read(2**20) == data[: 2**20]
        if is_genuine:
            assert file.read() == data[2**20 :]
        else:
            with pytest.raises(IntegrityError):
                file.read()


@pytest.mark.slow
def test_sparse_reader_reads_everything_when_file_exceeds_quota(daemon: EmbeddedDaemon) -> None:
    data, quota_bytes = os.urandom(8 * 2**20), 3 * 2**20
    peer = daemon.add_peer()
    peer.node.services.store.quota.limit_bytes = quota_bytes
    daemon.put("x", data)
    with peer.cache.open("x", whole=False) as file:
        assert b"".join(iter(lambda: file.read(2**20), b"")) == data
    assert 0 < peer.node.services.catalog.used_bytes <= quota_bytes


@pytest.mark.slow
@pytest.mark.parametrize("is_full", [False, True])
def test_sparse_reader_fetches_small_file_once_without_download(
    daemon: EmbeddedDaemon, is_full: bool
) -> None:
    data = os.urandom(MAX_INLINE_BLOB_BYTES)
    peer = daemon.add_peer()
    if is_full:
        peer.node.services.store.quota.limit_bytes = len(data) // 2
    daemon.put("x", data)
    with peer.cache.open("x", whole=False) as file:
        assert peer.node.metrics.value("inline_received_bytes") == len(data)
        assert file.read() == data
    assert peer.node.metrics.value("inline_received_bytes") == len(data)
    assert daemon.node.metrics.value("piece_sent_bytes") == 0
