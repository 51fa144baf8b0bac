"""Tests for the outcomes and the costs of a batch, in `read_many` and in `export_files`."""

import os
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio

from gossipcache import Cache
from gossipcache.client.transport import api
from gossipcache.errors import (
    EntryNotFound,
    IntegrityError,
    PartialFailure,
    TimedOut,
    UsageError,
)
from gossipcache.node.commands.read_batch import MAX_GROUP_BYTES, BatchReader, Chunk
from gossipcache.requests import MAX_BATCHED_FILE_BYTES
from tests.client.test_read_many import FILES, log_requests, write_files
from tests.embedded import EmbeddedDaemon

pytestmark = pytest.mark.slow


def make_files(count: int, size_bytes: int) -> dict[str, bytes]:
    return {f"{number:03}": Random(number).randbytes(size_bytes) for number in range(count)}


def test_export_files_takes_one_request_for_files_of_a_directory_when_cold_and_warm(
    daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files, reader = make_files(100, 1000), daemon.add_peer().cache
    source = write_files(tmp_path / "set", files)
    (source / "000").chmod(0o700)
    os.utime(source / "001", ns=(10**18, 10**18))
    daemon.cache.import_file(source, times=True)
    paths = log_requests(monkeypatch)

    for output, network_bytes in [(tmp_path / "cold", 1000), (tmp_path / "warm", 0)]:
        output.mkdir()
        results = reader.export_files((f"set/{path}", output / path) for path in files)

        assert {path.name: path.read_bytes() for path in output.iterdir()} == files
        assert {(item.size, item.network_bytes) for item in results} == {(1000, network_bytes)}
        assert (output / "000").stat().st_mode & 0o777 == 0o700
        assert (output / "001").stat().st_mtime_ns == 10**18
    assert paths == ["reads"] * 2


@pytest.mark.parametrize("size_bytes", [300_000, MAX_BATCHED_FILE_BYTES])
def test_export_files_takes_one_request_when_entries_need_a_download(
    daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size_bytes: int
) -> None:
    files, reader = make_files(20, size_bytes), daemon.add_peer().cache
    for name, data in files.items():
        daemon.cache.import_bytes(data, name)
    paths = log_requests(monkeypatch)

    results = reader.export_files((name, tmp_path / name) for name in files)

    assert paths == ["reads"]
    assert {name: (tmp_path / name).read_bytes() for name in files} == files
    assert {item.network_bytes for item in results} == {size_bytes}
    assert len(reader.list(local=True)) == len(files)


@pytest.mark.parametrize("is_directory", [True, False])
def test_export_files_downloads_only_the_files_whose_outputs_differ(
    daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_directory: bool
) -> None:
    files, peer = make_files(20, MAX_BATCHED_FILE_BYTES), daemon.add_peer()
    source = write_files(tmp_path / "set", files)
    if is_directory:
        daemon.cache.import_file(source)
    else:
        daemon.cache.import_files((source / path, f"set/{path}") for path in files)
    output = write_files(tmp_path / "output", files | {"010": files["010"] + b"!"})
    paths = log_requests(monkeypatch)

    results = peer.cache.export_files(((f"set/{n}", output / n) for n in files), overwrite=True)

    assert paths == ["reads"] * 2
    assert {path.name: path.read_bytes() for path in output.iterdir()} == files
    changed = [Path(item.path).name for item in results if item.updated or item.network_bytes]
    assert changed == ["010"]
    received_bytes = peer.node.metrics.value("piece_received_bytes")
    assert MAX_BATCHED_FILE_BYTES <= received_bytes <= 4 * MAX_BATCHED_FILE_BYTES


def test_export_files_gives_each_name_its_outcome_when_batch_cannot_have_it(
    cache: Cache, tmp_path: Path
) -> None:
    cache.import_file(write_files(tmp_path / "set", FILES))
    names = ["set/small", "set/large", "set/sub", "set/missing", "missing"]

    with pytest.raises(PartialFailure) as caught:
        cache.export_files((name, tmp_path / f"out-{index}") for index, name in enumerate(names))

    assert list(map(type, caught.value.outcomes[3:])) == [EntryNotFound] * 2
    assert (tmp_path / "out-0").read_bytes() == FILES["small"]
    assert (tmp_path / "out-1").read_bytes() == FILES["large"]
    assert (tmp_path / "out-2/medium").read_bytes() == FILES["sub/medium"]


@pytest.mark.parametrize("is_cached", [True, False])
def test_read_many_fails_only_the_corrupt_file(
    daemon: EmbeddedDaemon, cache: Cache, tmp_path: Path, is_cached: bool
) -> None:
    files = make_files(8, 2 * MAX_BATCHED_FILE_BYTES)
    reader = cache if is_cached else daemon.add_peer().cache
    cache.import_file(write_files(tmp_path / "set", files))
    daemon.corrupt(files["002"][MAX_BATCHED_FILE_BYTES:][:32])

    with pytest.raises(PartialFailure) as caught:
        reader.read_many(f"set/{path}" for path in files)

    neighbours = set() if is_cached else {"set/001", "set/003"}  # A download takes whole pieces.
    assert set(caught.value.failures) - neighbours == {"set/002"}
    assert isinstance(caught.value.failures["set/002"], IntegrityError)


@pytest.mark.parametrize("has_arrived", [False, True])
def test_read_many_gives_each_name_an_outcome_when_timeout_interrupts_a_write(
    cache: Cache, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_arrived: bool
) -> None:
    cache.import_file(write_files(tmp_path / "set", FILES))
    read_many = BatchReader.read_many

    async def read_slowly(self: Any, queries: Any, ranges: Any, deliver: Any, **options: Any):
        async def stall(chunks: Sequence[Chunk]) -> None:
            is_content = isinstance(chunks[0].content, bytes)
            if has_arrived or not is_content:
                await deliver(chunks)
            if is_content:
                await trio.sleep_forever()

        await read_many(self, queries, ranges, stall, **options)

    monkeypatch.setattr(BatchReader, "read_many", read_slowly)
    with pytest.raises(PartialFailure) as caught:
        cache.read_many(["set/small", "set/large"], timeout_s=1)

    kinds = [bytes if has_arrived else TimedOut, TimedOut]
    assert list(map(type, caught.value.outcomes)) == kinds


def test_node_holds_one_group_of_a_batch_at_a_time(
    daemon: EmbeddedDaemon, cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = make_files(20, MAX_BATCHED_FILE_BYTES)
    for name, data in files.items():
        cache.import_bytes(data, name)
    inline, sizes = daemon.node.services.exporter.inline, list[int]()
    read_small_blobs = inline.read_small_blobs

    def record(references: Any) -> Any:
        contents = read_small_blobs(references)
        sizes.append(sum(map(len, contents.values())))
        return contents

    monkeypatch.setattr(inline, "read_small_blobs", record)

    assert cache.read_many(files) == tuple(files.values())
    assert max(sizes) == MAX_GROUP_BYTES


def test_read_many_refuses_names_beyond_its_limit(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(api, "MAX_BATCH_BODY_BYTES", 100)
    with pytest.raises(UsageError):
        cache.read_many(["name"] * 100)
