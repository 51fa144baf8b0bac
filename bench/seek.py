"""Measure seek latency in a file that is still downloading."""

from __future__ import annotations

import time
from contextlib import ExitStack

from bench.measure import MIB, write_random_file
from bench.netns import create_network
from bench.nodes import run_cluster
from bench.report import BenchmarkParams, Figure, Report
from gossipcache import Cache

SEEKS_PER_RUN = 5
READ_BYTES = 64 * 1024
SLOW_LINK_BYTES_PER_S = 40 * MIB
DOWNLOAD_HEAD_START_S = 1.2


def measure_seek(job: BenchmarkParams) -> Report:
    """Measure the time to read the last 64 KiB of a file that is still downloading."""
    file = job.directory / "file"
    write_random_file(file, job.size_bytes)
    figures = []
    with ExitStack() as stack:
        network = stack.enter_context(create_network(job.directory, 2))
        nodes = run_cluster(network.machines, job.directory / "nodes", 7101)
        sender, receiver = stack.enter_context(nodes)
        sender.run_command("import", "-i", "bench", str(file))
        reader = Cache(receiver.home, start=False)
        for name, rate, goal_ms in (
            ("full speed", None, 100.0),
            ("40 MiB/s", SLOW_LINK_BYTES_PER_S, 300.0),
        ):
            if rate is not None:
                network.limit_bandwidth(network.machines[0], rate)
            ranked_ms = sorted(
                _time_tail_read_ms(reader, rate) for _ in range(SEEKS_PER_RUN * job.runs)
            )
            job.log(f"{name:<12} {' '.join(f'{each:.0f}' for each in ranked_ms)} ms")
            figures.append(Figure(f"{name}: median", ranked_ms[len(ranked_ms) // 2], "ms"))
            figures.append(Figure(f"{name}: max", ranked_ms[-1], "ms", at_most=goal_ms))
    return Report(figures)


def _time_tail_read_ms(reader: Cache, rate: int | None) -> float:
    """Time a read at the end of the file. On a rate-limited link, start the download first."""
    with reader.open("bench") as file:
        if rate is not None:
            file.read(1)
            time.sleep(DOWNLOAD_HEAD_START_S)
        started = time.perf_counter()
        file.seek(-READ_BYTES, 2)
        assert len(file.read(READ_BYTES)) == READ_BYTES
        waited_ms = 1000 * (time.perf_counter() - started)
    reader.delete("bench", local=True)
    return waited_ms
