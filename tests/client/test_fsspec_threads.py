"""One open file of fsspec, used by several threads."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from gossipcache.client.fsspec import CacheFileSystem

BLOCK_BYTES = 200_000
DATA = random.Random(0).randbytes(16 * BLOCK_BYTES)


@pytest.fixture
def file(daemon):
    daemon.put("table", DATA)
    with CacheFileSystem(home=daemon.home.path, start=False).open("table") as opened:
        yield opened


def test_each_thread_reads_where_it_has_sought_when_calls_overlap(file):
    def read_block(start):
        file.seek(start)
        return file.read(BLOCK_BYTES)

    starts = list(range(0, len(DATA), BLOCK_BYTES)) * 4
    with ThreadPoolExecutor(4) as pool:
        blocks = list(pool.map(read_block, starts))
    assert blocks == [DATA[start : start + BLOCK_BYTES] for start in starts]


def test_threads_share_one_position_when_they_take_turns(file):
    with ThreadPoolExecutor(1) as other:
        file.seek(5)
        other.submit(file.seek, 9).result()
        assert file.read(3) == DATA[9:12]
        assert other.submit(file.read, 3).result() == DATA[12:15]
