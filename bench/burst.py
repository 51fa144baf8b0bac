"""Measure how the rate of library calls holds up when hundreds of threads make them at once."""

import os
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from statistics import median

from bench.nodes import run_node_pair
from bench.report import BenchmarkParams, Figure, Report
from gossipcache import Cache
from gossipcache.system.resource_limits import raise_open_file_limit

CALL_COUNT = 1000
FEW_CALLERS, MANY_CALLERS = 16, 900
ENTRY_BYTES = 100_000
MIN_RATE_RATIO = 0.8


def measure_burst(job: BenchmarkParams) -> Report:
    """Measure the calls per second of 900 threads, against those of 16."""
    raise_open_file_limit()
    rates: dict[str, dict[int, list[float]]] = {}
    with run_node_pair(job.directory / "nodes") as (one, other):
        writer, reader = Cache(one.home, start=False), Cache(other.home, start=False)
        calls: dict[str, Callable[[str], object]] = {
            "import": lambda name: writer.import_bytes(os.urandom(ENTRY_BYTES), name),
            "stat": reader.stat,
            "read": reader.read,
            "delete": reader.delete,
        }
        for run in range(job.runs):
            for callers in (FEW_CALLERS, MANY_CALLERS):
                names = [f"{run}-{callers}-{number}" for number in range(CALL_COUNT)]
                for label, call in calls.items():
                    rate = _measure_rate(call, names, callers)
                    rates.setdefault(label, {}).setdefault(callers, []).append(rate)
                    job.log(f"{label:<8} {callers:4} callers {rate:6.0f} calls/s")
    figures = []
    for label, by_callers in rates.items():
        few, many = median(by_callers[FEW_CALLERS]), median(by_callers[MANY_CALLERS])
        figures.append(Figure(f"{label}: {FEW_CALLERS} callers", few, "calls/s"))
        figures.append(
            Figure(f"{label}: {MANY_CALLERS} callers", many / few, "times", at_least=MIN_RATE_RATIO)
        )
    return Report(figures)


def _measure_rate(call: Callable[[str], object], names: Sequence[str], callers: int) -> float:
    """Return the calls per second, or raise the error of a call that has failed."""
    started_at = time.monotonic()
    with ThreadPoolExecutor(callers) as pool:
        for future in [pool.submit(call, name) for name in names]:
            future.result()
    return len(names) / (time.monotonic() - started_at)
