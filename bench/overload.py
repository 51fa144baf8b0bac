"""Measure what a bulk import costs when the nodes get little CPU time."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from bench.nodes import NodeProcess, run_node, wait_for_members
from bench.report import BenchmarkParams, Figure, Report
from gossipcache import Cache

FILE_COUNT = 5000
QUOTA_PERIOD_S = 0.1
CPU_SHARE = 0.05
GOAL_CPU_RATIO = 2.0


def measure_overload(job: BenchmarkParams) -> Report:
    """Import 5,000 tiny files on three nodes that have a twentieth of a core each.

    The nodes are stopped and continued as a cgroup CPU quota would do it. Their CPU time is
    compared with that of the same import without a quota.
    """
    source = job.directory / "source"
    source.write_text("content")
    usual_s, throttled_s, failed_count = list[float](), list[float](), 0
    for run in range(job.runs):
        for name, samples in (("usual", usual_s), ("throttled", throttled_s)):
            started = time.perf_counter()
            cpu_s, errors = _measure_import(
                job.directory / f"{name}-{run}", source, is_throttled=samples is throttled_s
            )
            samples.append(cpu_s)
            failed_count += len(errors)
            elapsed_s = time.perf_counter() - started
            job.log(f"{name:<10} {cpu_s:6.2f} CPU s {elapsed_s:6.1f} s  {set(errors) or ''}")
    ratio = median(throttled_s) / median(usual_s)
    return Report(
        [
            Figure("CPU time without a quota", median(usual_s), "s"),
            Figure("CPU time with a quota", median(throttled_s), "s"),
            Figure("ratio", ratio, "x", at_most=GOAL_CPU_RATIO),
            Figure("failed imports", failed_count, "files", at_most=0),
        ]
    )


def _measure_import(
    directory: Path, source: Path, *, is_throttled: bool
) -> tuple[float, list[str]]:
    """Import the files into a new cluster, and return the nodes' CPU time and the errors."""
    directory.mkdir()
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        nodes = [stack.enter_context(run_node(directory / "0", "127.0.0.1:0"))]
        for name in "12":
            join = ["--join", nodes[0].address]
            nodes.append(stack.enter_context(run_node(directory / name, "127.0.0.1:0", join)))
        wait_for_members(nodes)
        time.sleep(2)  # Let the schedulers agree on the ring.
        before_s = sum(node.process.cpu_time_s() for node in nodes)
        results = Cache(nodes[0].home, start=False).import_files(
            (source, f"part-{number}") for number in range(FILE_COUNT)
        )
        errors = pool.submit(lambda: [item.error.message for item in results if item.error])
        if is_throttled:
            _throttle_until_done(nodes, errors)
        errors.result()
        return sum(node.process.cpu_time_s() for node in nodes) - before_s, errors.result()


def _throttle_until_done(nodes: Sequence[NodeProcess], work: Future[list[str]]) -> None:
    while not work.done():
        for number, share in ((signal.SIGSTOP, 1 - CPU_SHARE), (signal.SIGCONT, CPU_SHARE)):
            for node in nodes:
                os.kill(node.process.pid, number)
            time.sleep(QUOTA_PERIOD_S * share)
