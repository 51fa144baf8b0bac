"""Tests for the open files of the fsspec file system: their interface, copies and appends."""

import errno
import gzip
import io
import pickle
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from random import Random

import fsspec
import pytest

from gossipcache.client.fsspec import CacheFileSystem, appends
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import Conflict
from gossipcache.testing import cluster
from tests.client.test_fsspec import count_streaming_reads, files, node, tree  # noqa: F401

# ruff: noqa: F811
pytestmark = pytest.mark.slow

LARGE_BYTES = 3 * 2**20
"""More than a reader gets when it opens a file, and than a writer keeps in memory."""

# fsspec's block cache leaves it to the garbage collector to close its local file.
ignores_unclosed_file = pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning")


def append(files, path, data):
    with files.open(path, "ab") as file:
        file.write(data)


def test_modified_is_time_of_publication(tree, node):
    for path, name in (("d/a", "d/a"), ("d/set/c", "d/set")):
        expected = datetime.fromtimestamp(node.stat(name).created_at, UTC)
        assert tree.modified(path) == tree.created(path) == expected
    with pytest.raises(IsADirectoryError):
        tree.modified("d/sub")
    with pytest.raises(FileNotFoundError):
        tree.modified("missing")


def test_checksum_depends_only_on_content(files):
    files.pipe({"a": b"1", "same": b"1", "other": b"2"})
    assert files.checksum("a") == files.checksum("same") != files.checksum("other")


def test_files_have_attributes_of_buffered_files(files):
    with files.open("gossipcache://x?tag=v1", "wb") as file:
        file.write(b"one, two, three")
        assert (file.fs, file.path, file.mode, file.loc) == (files, "x?tag=v1", "wb", 15)
        file.flush(force=True)
        assert files.exists("x?tag=v1")
    with files.open("x?tag=v1") as file:
        assert (file.fs, file.full_name, file.mode) == (files, "gossipcache://x?tag=v1", "rb")
        assert file.info().items() <= files.info(file.path).items()
        assert (file.readuntil(b", ", blocks=4), file.loc) == (b"one, ", 5)
        assert [file.readuntil(b",") for _ in range(3)] == [b"two,", b" three", b""]


@pytest.mark.parametrize("name", ["set", "set/a"])
def test_pickled_file_keeps_version_and_position_on_other_node(tmp_path, monkeypatch, name):
    old, source = Random(0).randbytes(LARGE_BYTES), tmp_path / "set"
    source.mkdir()
    with cluster(nodes=2) as (one, two):
        (source / "a").write_bytes(old)
        one.import_file(tmp_path / name, name, "v1")
        monkeypatch.setenv("GOSSIPCACHE_HOME", str(one.home))
        with CacheFileSystem(start=False, skip_instance_cache=True).open("set/a?tag=v1") as file:
            file.read(5)
            while_open = pickle.dumps(file)
        (source / "a").write_bytes(b"new")
        one.import_file(tmp_path / name, name, "v1", replace=True)

        monkeypatch.setenv("GOSSIPCACHE_HOME", str(two.home))
        for pickled in (while_open, pickle.dumps(file)):
            CacheFileSystem.clear_instance_cache()
            with pickle.loads(pickled) as copy:
                assert (copy.tell(), copy.read()) == (5, old[5:])
        CacheFileSystem.clear_instance_cache()
        assert count_streaming_reads(two) > 0


def test_pickled_file_is_missing_when_entry_is_deleted(files):
    files.pipe("x", b"old")
    with files.open("x") as file:
        pickled = pickle.dumps(file)
    files.rm("x")
    with pytest.raises(FileNotFoundError):
        pickle.loads(pickled)


def test_pickled_table_is_read_when_footer_of_newer_version_was(files):
    files.pipe("table", b"PAR1" + b"1" * 100 + b"PAR1")
    with files.open("table") as file:
        file.seek(4)
        pickled = pickle.dumps(file)
    files.pipe("table", b"PAR1" + b"2" * 100 + b"PAR1")
    with files.open("table") as file:
        file.seek(-20, io.SEEK_END)
        file.read(20)
    with pickle.loads(pickled) as file:
        assert file.read(1) == b"1"


@ignores_unclosed_file
@pytest.mark.parametrize("cache", ["blockcache", "filecache", "simplecache"])
@pytest.mark.parametrize("size", [0, LARGE_BYTES + 1])
def test_cached_url_is_written_and_then_read_from_local_copy(files, node, tmp_path, cache, size):
    content = Random(0).randbytes(size)
    options = {cache: {"cache_storage": str(tmp_path)}, "gossipcache": {"home": str(node.home)}}
    url = f"{cache}::gossipcache://d/x?tag=v1"
    with fsspec.open(url, "wb", **options) as file:
        file.write(content)
    assert [(entry.name, entry.size) for entry in node.list()] == [("d/x", size)]
    with fsspec.open(url, **options) as file:
        assert file.read(3) + file.read() == content
    assert file.closed
    if size:  # The block cache stores nothing for an empty file.
        files.rm("d/x?tag=v1")
    with fsspec.open(url, **options) as file:
        assert file.read() == content


@ignores_unclosed_file
def test_block_cache_reads_one_version_when_file_is_replaced(files, tmp_path):
    files.pipe("x", b"1" * LARGE_BYTES)
    cached = fsspec.filesystem("blockcache", fs=files, cache_storage=str(tmp_path))
    with cached.open("x", block_size=2**20) as file:
        assert (file.read(1), file.cache.blocks) == (b"1", {0})
        files.pipe("x", b"2" * LARGE_BYTES)
        assert set(file.read()) == set(b"1")


def test_append_creates_and_extends_file(files):
    for row in ("one\n", "", "two\n"):
        with files.open("log?tag=v1", "a") as file:
            file.write(row)
    with files.open("log?tag=v1", "ab") as file:
        assert file.tell() == 8
        file.write(bytes(LARGE_BYTES))
    append(files, "log?tag=v1", b"end")
    assert files.cat("log?tag=v1") == b"one\ntwo\n" + bytes(LARGE_BYTES) + b"end"


def test_append_adds_member_to_compressed_file(files):
    for row in ("one\n", "two\n"):
        with files.open("log.gz", "a", compression="infer") as file:
            file.write(row)
    assert gzip.decompress(files.cat("log.gz")) == b"one\ntwo\n"


@pytest.mark.parametrize("old", [None, b"old"])
@pytest.mark.parametrize("rival", [b"ours", b"longer", bytes(LARGE_BYTES)], ids=len)
def test_append_follows_writer_that_comes_first(files, node, monkeypatch, old, rival):
    start_upload = ControlClient.start_upload

    def lose_race(*arguments, **options):
        monkeypatch.undo()
        append(files, "log", rival)
        return start_upload(*arguments, **options)

    if old:
        files.pipe("log", old)
    monkeypatch.setattr(ControlClient, "start_upload", lose_race)
    append(files, "log", b"ours")
    assert node.read("log") == (old or b"") + rival + b"ours"


def test_append_raises_when_other_writers_always_come_first(files, node, monkeypatch):
    start_upload = ControlClient.start_upload

    def lose_race(*arguments, **options):
        node.import_bytes(node.read("log") + b"+", "log", replace=True)
        return start_upload(*arguments, **options)

    files.pipe("log", b"old")
    monkeypatch.setattr(appends, "MAX_ATTEMPTS", 2)
    monkeypatch.setattr(ControlClient, "start_upload", lose_race)
    with pytest.raises(Conflict):
        append(files, "log", b"ours")
    assert node.read("log") == b"old++"


def test_append_keeps_each_row_once_when_several_nodes_write():
    def write_rows(writer):
        files = CacheFileSystem(str(nodes[writer % 2].home), start=False)
        for step in range(5):
            append(files, "log", b"%d,%d\n" % (writer, step))

    with cluster(nodes=2) as nodes, ThreadPoolExecutor(4) as pool:
        list(pool.map(write_rows, range(4)))
        rows = nodes[0].read("log").split()
    assert sorted(rows) == [b"%d,%d" % (writer, step) for writer in range(4) for step in range(5)]


def test_append_keeps_permissions_and_expiry(files, node, tmp_path):
    (tmp_path / "script").touch(0o700)
    node.import_file(tmp_path / "script", ttl_s=3600)
    expires_at = node.stat("script").expires_at
    append(files, "script", b"more")
    node.export("script", tmp_path / "copy")
    assert (tmp_path / "copy").stat().st_mode & 0o777 == 0o700
    assert node.stat("script").expires_at == pytest.approx(expires_at, abs=60)


def test_append_is_published_only_by_normal_end_of_block_or_transaction(files):
    def append_and_fail():
        with files.open("log", "a") as file:
            file.write("lost")
            raise ZeroDivisionError

    files.pipe("log", b"0")
    with pytest.raises(ZeroDivisionError):
        append_and_fail()
    with files.transaction:
        append(files, "log", b"1")
        append(files, "log", b"2")
        assert files.cat("log") == b"0"
    assert files.cat("log") == b"012"


def test_append_is_refused_in_imported_directory(tree):
    for path, code in (("d/set", errno.EISDIR), ("d/set/c", errno.EPERM)):
        with pytest.raises(OSError) as caught:
            tree.open(path, "ab")
        assert caught.value.errno == code
    with pytest.raises(Conflict):
        append(tree, "d/set/new", b"row")
