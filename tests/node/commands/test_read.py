"""Tests for the size of reads, and for when they hash content, against a real file system."""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterator
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from gossipcache import open_node
from gossipcache.errors import IntegrityError
from gossipcache.node.commands import read
from gossipcache.node.content import read_cache
from gossipcache.transfer.store.integrity import read_leaves
from gossipcache.transfer.store.store import Store
from tests.node.harness import PIECE_BYTES, SimCluster, query, run_in_cluster

LEAF_BYTES = 2**20
CONTENT = os.urandom(4 * LEAF_BYTES)


@pytest.fixture
def hashed() -> Iterator[Mock]:
    """Record the calls that read and hash leaves."""
    with patch.object(read, "read_leaves", side_effect=read_leaves) as mock:
        yield mock


def find_stored_file(home: Path) -> Path:
    (path,) = (path for path in (home / "store/content").iterdir() if path.name.isdecimal())
    return path


@pytest.mark.parametrize("offset", [0, LEAF_BYTES - 50, len(CONTENT) - 100])
async def test_small_read_skips_hashing_when_leaf_was_verified(
    tmp_path: Path, hashed: Mock, offset: int
) -> None:
    async with open_node(tmp_path) as cache:
        await cache.import_bytes(CONTENT, "x")
        for _ in range(3):
            assert await cache.read("x", offset=offset, count=100) == CONTENT[offset:][:100]
    assert hashed.call_count == 1


@pytest.mark.parametrize("limit", ["VERIFIED_LEAF_TTL_S", "MAX_VERIFIED_LEAVES"])
async def test_small_read_hashes_again_when_leaf_was_forgotten(
    tmp_path: Path, hashed: Mock, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(read_cache, limit, 0)
    async with open_node(tmp_path) as cache:
        await cache.import_bytes(CONTENT, "x")
        for _ in range(2):
            await cache.read("x", count=100)
    assert hashed.call_count == 2


async def test_small_read_hashes_again_when_file_is_detached(tmp_path: Path, hashed: Mock) -> None:
    async with open_node(tmp_path) as cache:
        await cache.import_bytes(CONTENT, "x")
        await cache.read("x", count=100)
        with patch.object(Store, "is_detached", return_value=True):
            await cache.read("x", count=100)
    assert hashed.call_count == 2


async def test_small_read_fails_when_file_is_modified_with_same_mtime(tmp_path: Path) -> None:
    async with open_node(tmp_path) as cache:
        await cache.import_bytes(CONTENT, "x")
        await cache.read("x")
        path = find_stored_file(tmp_path)
        before = path.stat()
        with path.open("r+b") as file:
            file.write(b"edited")
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        while path.stat().st_ctime_ns == before.st_ctime_ns:  # The kernel's clock may be coarse.
            os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        with pytest.raises(IntegrityError):
            await cache.read("x", count=100)


@pytest.mark.parametrize("is_unlinked", [False, True])
async def test_small_read_fails_when_linked_file_is_modified_through_mmap(
    tmp_path: Path, is_unlinked: bool
) -> None:
    source = tmp_path / "source"
    source.write_bytes(CONTENT)
    with source.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[0] = CONTENT[0]  # Only the first write to a page updates the file's times.
        async with open_node(tmp_path / "home") as cache:
            await cache.import_file(source, "x", link=True)
            if is_unlinked:
                source.unlink()
            assert await cache.read("x", count=100) == CONTENT[:100]
            mapped[0] ^= 1
            with pytest.raises(IntegrityError):
                await cache.read("x", count=100)


def test_reader_gets_single_leaves_while_others_use_all_buffers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(read_cache, "MAX_BUFFER_BYTES", 4 * PIECE_BYTES)

    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "x", 8 * PIECE_BYTES)
        for _ in range(2):  # Closing a reader releases its buffer.
            sizes = []
            async with AsyncExitStack() as stack:
                for _ in range(3):
                    opening = world.node("n0").open_reader(query("x"))
                    reader = await stack.enter_async_context(opening)
                    async with aclosing(reader.iter_chunks()) as chunks:
                        sizes.append(len(await anext(chunks)) // PIECE_BYTES)
            assert sizes == [4, 4, 1]

    run_in_cluster(test, nodes=1)
