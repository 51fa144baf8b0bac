"""Tests that a write that fails leaves nothing in the node's memory."""

import re
import time
from contextlib import suppress
from pathlib import Path

import pytest

from gossipcache.httpd.body import BODY_FILL_TIMEOUT_S
from gossipcache.testing import cluster

WRITE_BYTES, WRITE_COUNT = 3 * 2**20, 40


@pytest.mark.slow
def test_node_frees_the_buffers_of_abandoned_writes() -> None:
    with cluster(1) as (node,):
        status = Path(f"/proc/{node.status().node.pid}/status")

        def measure_bytes() -> int:
            return 1024 * int(re.findall(r"VmRSS:\s*(\d+)", status.read_text())[0])

        before = measure_bytes()
        for number in range(WRITE_COUNT):
            with suppress(InterruptedError), node.open(str(number), "wb") as file:
                file.write(bytes(WRITE_BYTES))
                time.sleep(2 * BODY_FILL_TIMEOUT_S)  # The node now waits for more.
                raise InterruptedError

        assert measure_bytes() - before < WRITE_COUNT * WRITE_BYTES / 3
