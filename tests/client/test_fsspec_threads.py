"""One open file of fsspec, used by several threads."""

import random
import threading
import time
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

    overlap_two_calls(file)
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


def overlap_two_calls(file):
    """Seek from this thread while another is inside a seek, and then read at both positions."""
    is_inside = threading.Event()

    class SlowOffset:
        def __index__(self):
            is_inside.set()
            while not file._position._has_overlapped:
                time.sleep(0.001)
            return 0

    with ThreadPoolExecutor(1) as other:
        other.submit(file.seek, SlowOffset())
        is_inside.wait()
        file.seek(7)
        assert other.submit(file.read, 3).result() == DATA[:3]
        assert file.read(3) == DATA[7:10]


@pytest.mark.parametrize("reader", ["this thread", "another thread"])
def test_read_does_not_rewind_to_a_seek_that_has_been_read_from(file, reader):
    overlap_two_calls(file)
    with ThreadPoolExecutor(1) as other:
        file.seek(5)
        if reader == "this thread":
            file.readinto(bytearray(3))
        else:
            other.submit(file.read, 3).result()
        other.submit(file.seek, 20).result()
        assert other.submit(file.read, 3).result() == DATA[20:23]
        assert file.read(3) == DATA[23:26]
