"""Tests that a read in parts leaves a frozen holder, on real processes."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from gossipcache.home.directory import Home
from gossipcache.node.fetch.inline_parts import PART_TIMEOUT_S
from gossipcache.testing import cluster
from tests.e2e.cluster import wait_until
from tests.embedded import read_metrics


@pytest.mark.slow
def test_read_in_parts_moves_to_another_holder_when_the_first_freezes() -> None:
    content = os.urandom(260_000)
    with (
        cluster(3, {"transfer.upload_rate": "64KiB/s"}) as (reader, frozen, healthy),
        ThreadPoolExecutor(1) as pool,
    ):
        frozen.import_bytes(content, "file")
        read = pool.submit(reader.read, "file", timeout_s=60)
        idle = "gossipcache_inline_sent_bytes_total 0.0"
        wait_until(lambda: idle not in read_metrics(Home(frozen.home)), "a part")
        assert frozen._process is not None
        os.kill(frozen._process.pid, signal.SIGSTOP)
        frozen_at = time.monotonic()
        assert not read.done()
        healthy.import_bytes(content, "file")
        assert read.result() == content
        assert idle not in read_metrics(Home(healthy.home))
        assert time.monotonic() - frozen_at < PART_TIMEOUT_S - 1
