"""Measure what a small file costs a data loader, one by one and in batches."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from random import Random
from statistics import median

from bench.nodes import run_node_pair
from bench.report import BenchmarkParams, Figure, Report
from gossipcache import Cache
from gossipcache.client.fsspec import CacheFileSystem

FILE_BYTES = 10_000
FILE_COUNTS = {"directory": 20_000, "entries": 1_024}
SAMPLE_COUNT = 1_024
BATCH_FILES = 256


def measure_hits(job: BenchmarkParams) -> Report:
    """Measure the time per cached file of a shuffled epoch, one by one and in batches."""
    source = job.directory / "source"
    source.mkdir()
    for number in range(max(FILE_COUNTS.values())):
        (source / str(number)).write_bytes(os.urandom(FILE_BYTES))
    with run_node_pair(job.directory / "nodes") as (one, other):
        holder, reader = Cache(one.home, start=False), Cache(other.home, start=False)
        files = CacheFileSystem(str(other.home), start=False)
        holder.import_file(source, "directory")
        numbers = range(FILE_COUNTS["entries"])
        holder.import_files((source / str(number), f"entries/{number}") for number in numbers)
        reader.pin("directory")
        reader.read_many(f"entries/{number}" for number in numbers)
        calls: dict[str, Callable[[list[str]], object]] = {
            "read": lambda batch: list(map(reader.read, batch)),
            "cat_file": lambda batch: list(map(files.cat_file, batch)),
            "read_many": reader.read_many,
            "cat": files.cat,
        }
        times_ms: dict[str, list[float]] = {}
        for run in range(job.runs):
            for top, count in FILE_COUNTS.items():
                names = [f"{top}/{n}" for n in Random(run).sample(range(count), SAMPLE_COUNT)]
                for label, call in calls.items():
                    elapsed_ms = _time_per_file_ms(call, names)
                    times_ms.setdefault(f"{top}, {label}", []).append(elapsed_ms)
                    job.log(f"{top:<10} {label:<10} {elapsed_ms:6.2f} ms")
    return Report([Figure(label, median(times), "ms") for label, times in times_ms.items()])


def _time_per_file_ms(call: Callable[[list[str]], object], names: Sequence[str]) -> float:
    started_at = time.perf_counter()
    for start in range(0, len(names), BATCH_FILES):
        call(list(names[start : start + BATCH_FILES]))
    return 1000 * (time.perf_counter() - started_at) / len(names)
