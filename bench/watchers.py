"""Measure how quickly watchers learn of a new version."""

from __future__ import annotations

import json
import os
import selectors
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from threading import Thread

from bench.report import BenchmarkParams, Figure, Report
from gossipcache.testing import LocalNode, cluster

NODE_COUNT = 5
WATCHER_COUNT = 50
VERSIONS_PER_RUN = 10
PUBLISH_INTERVAL_S = 0.3
WATCH_TIMEOUT_S = 60.0


def measure_watchers(job: BenchmarkParams) -> Report:
    """Measure the notification latency of 50 `gossipcache follow` processes on five nodes.

    Latency is measured from when the new version is signed, so it includes writing the record.
    """
    delays_ms: list[float] = []
    with cluster(NODE_COUNT) as nodes:
        nodes[0].import_bytes(b"first", "policy")
        with _start_watchers(nodes) as outputs:
            # Wait for every watcher to print the first version, so we know that all are running.
            _collect_latencies_ms(outputs)
            for number in range(VERSIONS_PER_RUN * job.runs):
                time.sleep(PUBLISH_INTERVAL_S)
                publish = partial(nodes[number % NODE_COUNT].import_bytes, b"%d" % number, "policy")
                publishing = Thread(target=publish, kwargs={"replace": True})
                publishing.start()
                delays_ms += _collect_latencies_ms(outputs)
                publishing.join()
                job.log(f"version {number + 1}: last watcher notified after {delays_ms[-1]:.0f} ms")
    ranked_ms = sorted(delays_ms)
    return Report([
        Figure("latency, p50", ranked_ms[len(ranked_ms) // 2], "ms", at_most=100.0),
        Figure("latency, p99", ranked_ms[int(0.99 * len(ranked_ms))], "ms", at_most=500.0),
        Figure("latency, max", ranked_ms[-1], "ms"),
    ])  # fmt: skip


@contextmanager
def _start_watchers(nodes: Sequence[LocalNode]) -> Iterator[list[int]]:
    """Start the watchers and yield the file descriptors of their stdout."""
    started: list[subprocess.Popen[bytes]] = []
    try:
        for number in range(WATCHER_COUNT):
            home = str(nodes[number % len(nodes)].home)
            command = [sys.executable, "-P", "-m", "gossipcache", "--home", home]
            command += ["--json", "follow", "policy"]
            started.append(subprocess.Popen(command, stdout=subprocess.PIPE))
        yield [process.stdout.fileno() for process in started if process.stdout is not None]
    finally:
        for process in started:
            process.kill()
            process.communicate()


def _collect_latencies_ms(outputs: Sequence[int]) -> list[float]:
    """Read the next version from each watcher and return the latencies in order of arrival."""
    delays_ms: list[float] = []
    with selectors.DefaultSelector() as selector:
        for output in outputs:
            selector.register(output, selectors.EVENT_READ)
        while selector.get_map():
            ready = selector.select(WATCH_TIMEOUT_S)
            now_ms = 1000 * time.time()
            if not ready:
                raise RuntimeError(f"timed out waiting for {len(selector.get_map())} watchers")
            for key, _ in ready:
                # A version number is its signing time in milliseconds.
                delays_ms.append(now_ms - json.loads(os.read(key.fd, 4096))["version"])
                selector.unregister(key.fd)
    return delays_ms
