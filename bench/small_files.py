"""Compare batch import and export of small files with `cp -r` and `tar`."""

from __future__ import annotations

import os
import shlex
import subprocess
import time
from collections.abc import Callable, Iterable
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median
from unittest.mock import patch

import trio

from bench.nodes import NodeProcess, run_node_pair, run_standalone_node
from bench.report import BenchmarkParams, Figure, Report
from gossipcache import Cache, open_node
from gossipcache.client.arguments import BatchResult
from gossipcache.model.results import ExportResult, ImportResult

FILE_COUNT = 10_000
FILE_BYTES = 4096
GOAL_FILES_PER_S = 2000
SINGLE_IMPORT_COUNT = 200
MAX_SYNCS_PER_IMPORT = 4
_copy_numbers = count()


def measure_small_files(job: BenchmarkParams) -> Report:
    """Import and export 10,000 files of 4 KiB, and compare with `cp -r` and `tar`.

    Each file is a separate task. The benchmark runs on one node and then on two; `cp` and `tar` are
    followed by a sync. It also imports some of the files one at a time.

    Nothing is deleted until the end, because ext4 avoids reusing recently freed inodes and scans
    past each of them on every file creation.
    """
    source = job.directory / "source"
    _create_source_files(source)
    rates_by_name: dict[str, list[float]] = {}
    for run in range(job.runs):
        rates_by_name.setdefault("cp -r and sync", []).append(
            _measure_baseline_rate(job, "cp", "-r")
        )
        rates_by_name.setdefault("tar and sync", []).append(_measure_baseline_rate(job, "tar"))
        with run_standalone_node(job.directory / f"lone-{run}") as node:
            _measure_round_trip(rates_by_name, "one node", node, node, source, job)
        with run_node_pair(job.directory / f"pair-{run}") as (one, other):
            _measure_round_trip(rates_by_name, "two nodes", one, other, source, job)
    figures = [
        Figure(
            name, median(rates), "files/s", at_least=None if "sync" in name else GOAL_FILES_PER_S
        )
        for name, rates in rates_by_name.items()
    ]
    paths = sorted(source.iterdir())[:SINGLE_IMPORT_COUNT]
    duration_s = _time_single_import(job.directory / "timed", paths)
    syncs = trio.run(_count_syncs_per_import, job.directory / "counted", paths)
    figures.append(Figure("single import", 1e3 * duration_s, "ms"))
    figures.append(Figure("single import: syncs", syncs, at_most=MAX_SYNCS_PER_IMPORT))
    return Report(figures)


def _time_single_import(home: Path, paths: list[Path]) -> float:
    with run_standalone_node(home), Cache(home, start=False) as cache:
        return median(_time_call(partial(cache.import_file, path, path.name)) for path in paths)


async def _count_syncs_per_import(home: Path, paths: list[Path]) -> float:
    """Return the median number of syncs of a node that runs in this process."""
    counts = []
    async with open_node(home) as cache:
        for path in paths:
            with (
                patch("os.fsync", wraps=os.fsync) as fsync,
                patch("os.fdatasync", wraps=os.fdatasync) as fdatasync,
            ):
                await cache.import_file(path, path.name)
            counts.append(len(fsync.mock_calls) + len(fdatasync.mock_calls))
    return median(counts)


def _measure_round_trip(
    rates_by_name: dict[str, list[float]],
    name: str,
    one: NodeProcess,
    other: NodeProcess,
    source: Path,
    job: BenchmarkParams,
) -> None:
    paths = sorted(source.iterdir())
    nodes = [one] if other is one else [one, other]
    with_names = [(path, path.name) for path in paths]
    work: dict[str, Callable[[], object]] = {
        "import": lambda: _assert_all_succeeded(
            Cache(one.home, start=False).import_files(with_names), FILE_COUNT
        ),
        "local export": lambda: _export_and_verify(
            one, paths, one.home.with_name(f"{one.home.name}-here")
        ),
    }
    if other is not one:
        work["remote export"] = lambda: _export_and_verify(
            other, paths, other.home.with_name(f"{other.home.name}-got")
        )
    for verb, operation in work.items():
        before_s = sum(node.process.cpu_time_s() for node in nodes)
        elapsed_s = _time_call(operation)
        cpu_s = sum(node.process.cpu_time_s() for node in nodes) - before_s
        rates_by_name.setdefault(f"{name}: {verb}", []).append(FILE_COUNT / elapsed_s)
        output = (
            f"{FILE_COUNT / elapsed_s:8.0f} files/s  {1e3 * cpu_s / FILE_COUNT:6.2f} CPU ms/file"
        )
        job.log(f"{name + ': ' + verb:<36} {output}")
    job.log(f"peak {one.process.peak_memory_mib():.0f} MiB")


def _export_and_verify(node: NodeProcess, paths: list[Path], target: Path) -> None:
    target.mkdir()
    tasks = [(path.name, target / path.name) for path in paths]
    _assert_all_succeeded(Cache(node.home, start=False).export_files(tasks), len(tasks))
    for path in paths[:: max(1, len(paths) // 100)]:
        assert (target / path.name).read_bytes() == path.read_bytes()


def _assert_all_succeeded(
    outcomes: Iterable[BatchResult[ImportResult]] | Iterable[BatchResult[ExportResult]],
    expected: int,
) -> None:
    seen = 0
    for outcome in outcomes:
        outcome.get()
        seen += 1
    assert seen == expected, seen


def _create_source_files(directory: Path) -> None:
    directory.mkdir()
    for number in range(FILE_COUNT):
        (directory / f"file-{number:05}").write_bytes(os.urandom(FILE_BYTES))
    os.sync()


def _measure_baseline_rate(job: BenchmarkParams, *command: str) -> float:
    target = job.directory / f"copied-{next(_copy_numbers)}"
    if command[0] == "tar":
        command = ("tar", "-cf", str(target), "-C", str(job.directory), "source")
    else:
        command = (*command, str(job.directory / "source"), str(target))
    line = f"{shlex.join(command)} && sync -f {shlex.quote(str(target))}"
    elapsed_s = _time_call(lambda: subprocess.run(["sh", "-c", line], check=True))
    job.log(f"{command[0]:<36} {FILE_COUNT / elapsed_s:8.0f} files/s")
    return FILE_COUNT / elapsed_s


def _time_call(operation: Callable[[], object]) -> float:
    started = time.perf_counter()
    operation()
    return time.perf_counter() - started
