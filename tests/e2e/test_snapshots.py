"""End-to-end tests for `Cache.snapshot`, on plain and on spread directories."""

import multiprocessing
import os
import random
import signal
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from operator import getitem
from pathlib import Path
from unittest import mock

import pytest
import trio

from gossipcache import AsyncCache
from gossipcache.client.commands.export.restarts import RESTART_TIMEOUT_S
from gossipcache.client.library.snapshot import RESTART_POLL_INTERVAL_S
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import (
    EntryNotFound,
    IntegrityError,
    NodeUnreachable,
    PartialFailure,
    UsageError,
)
from gossipcache.requests import StatusRequest
from gossipcache.testing import cluster
from tests.control import call_api
from tests.e2e.cluster import THROTTLED_RATE, wait_until
from tests.e2e.test_spread import MIB, make_dataset, run, wait_until_empty

pytestmark = pytest.mark.slow


@pytest.fixture(params=[False, True], ids=["plain", "spread"])
def spread(request):
    return request.param


@pytest.fixture
def pause():
    """Yield a mock that counts how often snapshots pause because their node is away."""
    with mock.patch("gossipcache.client.library.snapshot.time", wraps=time) as module:
        yield module.sleep


@pytest.fixture(scope="module")
def shared_pair():
    with cluster(2) as nodes:
        yield nodes


@pytest.fixture
def pair(shared_pair):
    yield shared_pair
    for entry in shared_pair[0].list():
        shared_pair[0].delete(entry.name, entry.tag)
    wait_until_empty(shared_pair)


@pytest.fixture
def files(pair, spread, tmp_path):
    files = make_dataset(tmp_path / "data", 200, 10_000)
    pair[0].import_file(tmp_path / "data", spread=spread)
    return files


@pytest.fixture
def routes(monkeypatch):
    """Collect the routes of the requests that this process sends."""
    sent, start = [], ControlClient._start

    def record(client, request, *arguments, **options):
        sent.append(request.route)
        return start(client, request, *arguments, **options)

    monkeypatch.setattr(ControlClient, "_start", record)
    return sent


def replace_often(node, source, spread, count):
    for seed in range(1, count + 1):
        make_dataset(source, 40, 10_000, seed)
        node.import_file(source, spread=spread, replace=True)


def test_misses_share_one_request_and_hits_need_none(pair, files, routes):
    with pair[1].snapshot("data") as snapshot:
        assert snapshot.read_many(files) == tuple(files.values())
        assert len(routes) == 2
        routes.clear()
        assert dict(snapshot) == files
        assert snapshot.open("part-0/0000").read() == files["part-0/0000"]
        assert routes == []
    with pair[1].snapshot("data") as again:
        assert dict(again) == files
    assert len(routes) == 1


def test_snapshot_is_a_mapping_of_every_readable_file(pair, spread, tmp_path):
    source = tmp_path / "data"
    make_dataset(source, 3, 100)
    (source / "empty").touch()
    (source / "hollow").mkdir()
    (source / "large").write_bytes(large := random.Random(0).randbytes(20 * MIB))
    (source / "café\n").write_text("text")
    (source / "link").symlink_to("part-0/0000")
    (source / "linked").symlink_to("part-1")
    (source / "outside").symlink_to("/etc/hostname")
    (source / os.fsdecode(b"\xff")).write_text("not UTF-8")
    imported = pair[0].import_file(source, spread=spread)
    paths = {"empty", "large", "café\n", "link", "linked/0001", os.fsdecode(b"\xff")}
    paths |= {f"part-{number}/000{number}" for number in range(3)}
    for _ in ("misses", "hits"):
        with pair[1].snapshot("data") as snapshot:
            assert (snapshot.digest, len(snapshot)) == (imported.digest, len(paths))
            assert dict(snapshot) == {path: (source / path).read_bytes() for path in paths}
            for absent in ("hollow", "outside", "part-0", "", "missing", 7, "\ud800"):
                assert absent not in snapshot
                assert snapshot.get(absent) is None
            with snapshot.open("large") as file:
                file.seek(17 * MIB)
                assert file.read(100) == large[17 * MIB :][:100]
    with pair[1].snapshot("data/linked/") as subdirectory:
        assert dict(subdirectory) == {"0001": (source / "part-1/0001").read_bytes()}


def test_bad_input_is_refused(pair, files):
    pair[0].import_bytes(b"text", "file")
    for name in ("file", "data/part-0/0000"):
        with pytest.raises(UsageError, match="it is a file"):
            pair[1].snapshot(name)
    with pytest.raises(EntryNotFound):
        pair[1].snapshot("missing")
    with pytest.raises(EntryNotFound):
        pair[1].snapshot("data", digest="tree:" + "0" * 64)
    with pair[1].snapshot("data") as snapshot, pytest.raises(TypeError):
        snapshot.read_many("part-0/0000")
    with pytest.raises(UsageError, match="it is closed"):
        snapshot["part-0/0000"]


@pytest.mark.parametrize("name", ["run", "run/"])
def test_folder_is_refused_as_a_folder(pair, tmp_path, name):
    (tmp_path / "file").write_text("text")
    pair[0].import_file(tmp_path / "file", "run/file")
    with pytest.raises(UsageError):
        pair[1].snapshot(name)
    with pytest.raises(EntryNotFound):
        pair[1].snapshot(name, "other-tag")


def test_tag_and_version_select_the_content(pair, files, spread, tmp_path):
    pair[0].copy("data", "data", to_tag="v1")
    replace_often(pair[0], tmp_path / "data", spread, 1)
    assert dict(pair[1].snapshot("data")) != files
    assert dict(pair[1].snapshot("data", "v1")) == files
    assert dict(pair[1].snapshot("data", version="previous")) == files


@pytest.mark.parametrize("method", ["fork", "spawn"])
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_workers_read_the_same_version_from_one_table(pair, files, spread, tmp_path, method):
    with pair[1].snapshot("data") as snapshot:
        replace_often(pair[0], tmp_path / "data", spread, 2)
        with ProcessPoolExecutor(2, multiprocessing.get_context(method)) as pool:
            contents = pool.map(getitem, [snapshot] * len(files), files, chunksize=50)
            assert list(contents) == list(files.values())
            mapped = {
                line.split()[-1]
                for line in pool.submit(read_mappings, snapshot).result()
                if "/snapshots/" in line
            }
        assert mapped <= {line.split()[-1] for line in read_mappings(snapshot)}
        assert mapped


def read_mappings(_snapshot):
    return Path("/proc/self/maps").read_text().splitlines()


def test_corrupt_store_gives_no_wrong_byte(pair, files):
    pair[0].pin("data")
    with pair[1].snapshot("data") as snapshot:
        assert dict(snapshot) == files
        path, content = "part-1/0100", files["part-1/0100"]
        stored = [file for file in pair[1].home.rglob("*") if file.name.isdecimal()]
        (file,) = [file for file in stored if file.is_file() and content in file.read_bytes()]
        with file.open("r+b") as opened:
            opened.seek(file.read_bytes().index(content))
            opened.write(b"rotten")

        def is_repaired():
            try:
                assert snapshot[path] == content
            except IntegrityError:
                return False
            return True

        wait_until(is_repaired, "the node has repaired the file")


def test_version_outlasts_replaces_collections_and_a_restart(spread, tmp_path):
    files = make_dataset(tmp_path / "data", 40, 100_000)
    with cluster(2) as (writer, reader):
        writer.import_file(tmp_path / "data", spread=spread)
        with reader.snapshot("data") as snapshot:
            replace_often(writer, tmp_path / "data", spread, 20)
            reader.kill()
            reader.start()
            for node in (writer, reader):
                node.gc(all=True)
            assert dict(snapshot) == files


@pytest.mark.parametrize("size", [100_000, 6 * MIB], ids=["mapping", "open file"])
def test_reads_wait_for_their_node_to_restart(tmp_path, size, pause):
    files = make_dataset(tmp_path / "data", 12 * MIB // size, size)

    def read(path):
        with snapshot.open(path) as file:
            return file.read(MIB) + file.read()

    def count_sent_bytes():
        metrics = writer.client.send(StatusRequest()).metrics
        return metrics["sent_bytes_piece"] + metrics["sent_bytes_inline"]

    with cluster(2) as (writer, reader):
        writer.import_file(tmp_path / "data")
        with reader.snapshot("data") as snapshot, ThreadPoolExecutor(2) as pool:
            # At this rate the reads would take six minutes, so the stop interrupts them.
            call_api(writer.client, "PUT", "/v1/limits", body={"upload_rate": THROTTLED_RATE})
            contents = pool.map(read, files)
            wait_until(lambda: count_sent_bytes() > 0, "the writer sends content")
            run(reader, "node", "stop")
            reader.kill()
            wait_until(lambda: pause.called, "a read waits for its node")
            call_api(writer.client, "PUT", "/v1/limits", body={"upload_rate": "none"})
            reader.start()
            assert list(contents) == list(files.values())


def test_wait_for_a_stopped_node_ends_with_a_cancellation_or_the_timeout(tmp_path, pause):
    make_dataset(tmp_path / "data", 400, 10_000)

    async def cancel_read():
        async with AsyncCache(reader.home, start=False).snapshot("data") as snapshot:
            reader.kill()
            with trio.move_on_after(0.5):
                await snapshot.read("part-0/0399")

    with cluster(2) as (writer, reader):
        writer.import_file(tmp_path / "data")
        with reader.snapshot("data", timeout_s=3) as snapshot:
            trio.run(cancel_read)
            with pytest.raises(NodeUnreachable):
                snapshot["part-0/0399"]
            assert 0 < pause.call_count * RESTART_POLL_INTERVAL_S < RESTART_TIMEOUT_S / 2


def test_deletion_frees_the_space_and_ends_the_reads(pair, files):
    with pair[1].snapshot("data") as snapshot:
        assert dict(snapshot) == files
        pair[0].delete("data")
        wait_until_empty(pair)

        def is_gone():
            try:
                assert snapshot["part-0/0000"] == files["part-0/0000"]
            except EntryNotFound:
                return True
            return False

        # A store counts the space as free just before it removes the files.
        wait_until(is_gone, "the read fails", timeout_s=10)


def test_table_goes_when_its_process_is_killed(pair, files):
    code = "import os, sys, gossipcache; s = gossipcache.Cache(sys.argv[1]).snapshot('data')\n"
    killed = subprocess.run(
        [sys.executable, "-c", code + "os.kill(os.getpid(), 9)", pair[1].home], check=False
    )
    assert killed.returncode == -signal.SIGKILL
    wait_until(lambda: not any((pair[1].home / "snapshots").iterdir()), "the table is gone")


def test_lost_holder_is_named_and_cached_files_stay_readable(spread, tmp_path):
    files = make_dataset(tmp_path / "data", 40, 500_000)
    with cluster(3) as (writer, reader, _):
        writer.import_file(tmp_path / "data", spread=spread)
        with reader.snapshot("data") as snapshot:
            assert snapshot["part-0/0000"] == files["part-0/0000"]
            writer.kill()
            with pytest.raises(PartialFailure) as failure:
                snapshot.read_many(files)
            path, error = next(iter(failure.value.failures.items()))
            assert isinstance(error, NodeUnreachable)
            assert "node-1" in str(error)
            with pytest.raises(NodeUnreachable):
                snapshot[path]
            assert snapshot["part-0/0000"] == files["part-0/0000"]


async def test_async_snapshot_reads_the_same(pair, files):
    async with AsyncCache(pair[1].home) as cache, cache.snapshot("data") as snapshot:
        assert set(snapshot) == set(files)
        assert await snapshot.read("part-0/0000") == files["part-0/0000"]
        assert await snapshot.read_many(files) == tuple(files.values())
        async with snapshot.open("part-1/0001") as file:
            assert await file.read() == files["part-1/0001"]
        with pytest.raises(KeyError):
            await snapshot.read("missing")
