"""Tests for the size of reads, and for when they hash content, against a real file system."""

import mmap
import os
from collections.abc import Iterator
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from gossipcache import open_node
from gossipcache.errors import IntegrityError
from gossipcache.node.fetch import blob_sources, read_cache
from gossipcache.transfer.store.integrity import read_leaves
from tests.node.harness import PIECE_BYTES, SimCluster, query, run_in_cluster

LEAF_BYTES, LEAF_COUNT = 64 * 1024, 32
CONTENT = os.urandom(LEAF_COUNT * LEAF_BYTES)


@pytest.fixture
def hashed() -> Iterator[Mock]:
    """Record the calls that read and hash leaves."""
    with patch.object(blob_sources, "read_leaves", side_effect=read_leaves) as mock:
        yield mock


def find_stored_file(home: Path) -> Path:
    (path,) = (path for path in (home / "store/content").iterdir() if path.name.isdecimal())
    return path


def count_hashed_leaves(hashed: Mock) -> int:
    return sum(len(call.args[-1]) for call in hashed.call_args_list)


@pytest.mark.slow
@pytest.mark.parametrize("count", [10_000, LEAF_BYTES - 1])
async def test_small_sequential_reads_hash_each_leaf_once(
    tmp_path: Path, hashed: Mock, count: int
) -> None:
    async with open_node(tmp_path) as cache:
        await cache.import_bytes(CONTENT, "x")
        for offset in range(0, len(CONTENT), count):
            assert await cache.read("x", offset=offset, count=count) == CONTENT[offset:][:count]
    assert count_hashed_leaves(hashed) == LEAF_COUNT


async def test_small_read_hashes_again_only_when_leaf_was_least_recently_used(
    tmp_path: Path, hashed: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_cache, "MAX_CACHED_LEAF_BYTES", 2 * LEAF_BYTES)
    async with open_node(tmp_path) as cache:
        await cache.import_bytes(CONTENT, "x")
        for leaf in (0, 1, 0, 2, 0, 1):
            await cache.read("x", offset=leaf * LEAF_BYTES, count=100)
    assert [call.args[-1].start for call in hashed.call_args_list] == [0, 1, 2, 1]


@pytest.mark.parametrize("link", [False, True])
async def test_small_read_returns_no_wrong_byte_when_file_is_corrupted_between_reads(
    tmp_path: Path, link: bool
) -> None:
    source, home = tmp_path / "source", tmp_path / "home"
    source.write_bytes(CONTENT)
    async with open_node(home) as cache:
        await cache.import_file(source, "x", link=link)
        with find_stored_file(home).open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
            # Only the first write to a page updates the file's times, so the later ones are as
            # silent as the decay of a disk.
            before = os.fstat(file.fileno())
            for offset in (0, LEAF_BYTES):
                mapped[offset] = CONTENT[offset]
            os.utime(file.fileno(), ns=(before.st_atime_ns, before.st_mtime_ns))
            assert await cache.read("x", count=100) == CONTENT[:100]
            for offset in (0, LEAF_BYTES):
                mapped[offset] ^= 1
            assert await cache.read("x", count=100) == CONTENT[:100]
            with pytest.raises(IntegrityError):
                await cache.read("x", offset=LEAF_BYTES, count=100)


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
