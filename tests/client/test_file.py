"""Tests for writing through `Cache.open`, against a fake node behind the real control API."""

from __future__ import annotations

import gc
import io
import zipfile
from array import array
from contextlib import closing
from itertools import repeat

import pytest
import trio

from gossipcache import AsyncCache, Cache
from gossipcache.client.file import WRITE_BUFFER_BYTES
from gossipcache.errors import Interrupted, NoSpace, UsageError
from gossipcache.requests import ImportRequest
from tests.fakes.served import FakeDaemon

LARGE = bytes(WRITE_BUFFER_BYTES)


def test_writer_streams_content_and_publishes_on_close(fake: FakeDaemon, cache: Cache) -> None:
    numbers = array("H", [1, 2])
    with cache.open("x", "wb", tag="v1", copies=2) as file:
        assert [file.write(part) for part in (b"a", LARGE, numbers)] == [1, len(LARGE), 4]
        fake.wait_for(fake.node.importing)
        assert (file.tell(), fake.node.tasks) == (len(LARGE) + 5, {})
    file.close()
    assert fake.node.tasks == {("x", "v1"): b"a" + LARGE + numbers.tobytes()}
    assert fake.node.requests == [ImportRequest(None, "x", "v1", copies=2, replace=True)]
    assert file.result is not None
    assert file.result.size == len(LARGE) + 5
    with pytest.raises(ValueError, match="closed"):
        file.write(b"late")


def test_writer_supports_zipfile(cache: Cache) -> None:
    with cache.open("x", "wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("member", LARGE)
    with cache.open("x") as reader, zipfile.ZipFile(reader) as archive:
        assert archive.read("member") == LARGE


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_writer_publishes_nothing_when_block_raises(
    fake: FakeDaemon, cache: Cache, is_wrapped: bool
) -> None:
    file = cache.open("x", "wb")
    file.write(LARGE)
    fake.wait_for(fake.node.importing)
    with pytest.raises(KeyboardInterrupt), closing(file) if is_wrapped else file:
        raise KeyboardInterrupt
    file.close()
    fake.wait_for(fake.node.cancelled)
    assert (fake.node.tasks, file.result) == ({}, None)


def test_writer_publishes_when_opened_in_exception_handler(fake: FakeDaemon, cache: Cache) -> None:
    try:
        raise KeyboardInterrupt
    except KeyboardInterrupt:
        with io.TextIOWrapper(cache.open("x", "wb"), "ascii") as file:
            file.write("saved")
    assert fake.node.tasks == {("x", ""): b"saved"}


@pytest.mark.parametrize("in_cycle", [False, True])
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_writer_publishes_nothing_when_collected_unclosed(
    fake: FakeDaemon, cache: Cache, is_wrapped: bool, in_cycle: bool
) -> None:
    file = cache.open("x", "wb")
    file.write(LARGE)
    fake.wait_for(fake.node.importing)
    owner: list[object] = [io.TextIOWrapper(file, "ascii") if is_wrapped else file]
    if in_cycle:
        owner.append(owner)
    del file, owner
    gc.collect()
    fake.wait_for(fake.node.cancelled)
    assert not fake.node.tasks


def test_writer_raises_node_error_and_stays_failed(
    fake: FakeDaemon, cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_args: object, **_options: object) -> None:
        raise NoSpace("the cache is full")

    monkeypatch.setattr(fake.node, "import_file", refuse)
    file = cache.open("x", "wb")
    with pytest.raises(NoSpace):
        file.writelines(repeat(LARGE))
    with pytest.raises(Interrupted):
        file.close()


def test_open_reads_tag_when_second_argument_is_not_mode(fake: FakeDaemon, cache: Cache) -> None:
    fake.node.tasks["x", "v1"] = b"data"
    assert cache.open("x", "v1").read() == cache.open("x", "rb", tag="v1").read() == b"data"
    with pytest.raises(UsageError):
        cache.open("x", "ab", tag="v1")


async def test_async_open_publishes_unless_cancelled(fake: FakeDaemon) -> None:
    cache = AsyncCache(fake.home.path)
    with trio.CancelScope() as scope:
        async with cache.open("y", "wb") as file:
            await file.write(LARGE)
            await trio.to_thread.run_sync(fake.wait_for, fake.node.importing)
            scope.cancel()
    await trio.to_thread.run_sync(fake.wait_for, fake.node.cancelled)
    async with cache.open("x", "wb") as file:
        await file.write(b"data")
    assert file.result is not None
    async with cache.open("x") as file:
        assert (await file.seek(1), await file.read(2), await file.tell()) == (1, b"at", 3)
    assert fake.node.tasks == {("x", ""): b"data"}
