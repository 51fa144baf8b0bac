"""Compare batch import and export of small files with `cp -r` and `tar`."""

from __future__ import annotations

import os
import shlex
import subprocess
import time
from collections.abc import Callable, Iterable
from itertools import count
from pathlib import Path
from statistics import median

from bench.nodes import Node, lone_node, two_nodes
from bench.report import Figure, Job, Report
from gossipcache import Cache
from gossipcache.client.arguments import BatchResult
from gossipcache.model.results import ExportResult, ImportResult

FILES = 10_000
FILE_BYTES = 4096
GOAL_PER_S = 2000
_numbers = count()


def small_files(job: Job) -> Report:
    """Import and export 10,000 files of 4 KiB, and compare with `cp -r` and `tar`.

    Each file is a separate task. The benchmark runs on one node and then on two; `cp` and `tar` are
    followed by a sync.

    Nothing is deleted until the end, because ext4 avoids reusing recently freed inodes and scans
    past each of them on every file creation.
    """
    source = job.directory / "source"
    _make(source)
    found: dict[str, list[float]] = {}
    for run in range(job.runs):
        found.setdefault("cp -r and sync", []).append(_command(job, "cp", "-r"))
        found.setdefault("tar and sync", []).append(_command(job, "tar"))
        with lone_node(job.directory / f"lone-{run}") as node:
            _pass(found, "one node", node, node, source, job)
        with two_nodes(job.directory / f"pair-{run}") as (one, other):
            _pass(found, "two nodes", one, other, source, job)
    return Report(
        [
            Figure(name, median(rates), "files/s", at_least=None if "sync" in name else GOAL_PER_S)
            for name, rates in found.items()
        ]
    )


def _pass(
    found: dict[str, list[float]], name: str, one: Node, other: Node, source: Path, job: Job
) -> None:
    paths = sorted(source.iterdir())
    nodes = [one] if other is one else [one, other]
    with_names = [(path, path.name) for path in paths]
    work: dict[str, Callable[[], object]] = {
        "import": lambda: _all(Cache(one.home, start=False).import_files(with_names), FILES),
        "local export": lambda: _exported(one, paths, one.home.with_name(f"{one.home.name}-here")),
    }
    if other is not one:
        work["remote export"] = lambda: _exported(
            other, paths, other.home.with_name(f"{other.home.name}-got")
        )
    for verb, once in work.items():
        before_s = sum(node.process.cpu_s() for node in nodes)
        elapsed_s = _timed(once)
        cpu_s = sum(node.process.cpu_s() for node in nodes) - before_s
        found.setdefault(f"{name}: {verb}", []).append(FILES / elapsed_s)
        output = f"{FILES / elapsed_s:8.0f} files/s  {1e3 * cpu_s / FILES:6.2f} CPU ms/file"
        job.log(f"{name + ': ' + verb:<36} {output}")
    job.log(f"peak {one.process.peak_mib():.0f} MiB")


def _exported(node: Node, paths: list[Path], target: Path) -> None:
    target.mkdir()
    tasks = [(path.name, target / path.name) for path in paths]
    _all(Cache(node.home, start=False).export_files(tasks), len(tasks))
    for path in paths[:: max(1, len(paths) // 100)]:
        assert (target / path.name).read_bytes() == path.read_bytes()


def _all(
    outcomes: Iterable[BatchResult[ImportResult]] | Iterable[BatchResult[ExportResult]],
    expected: int,
) -> None:
    seen = 0
    for ended in outcomes:
        ended.get()
        seen += 1
    assert seen == expected, seen


def _make(directory: Path) -> None:
    directory.mkdir()
    for number in range(FILES):
        (directory / f"file-{number:05}").write_bytes(os.urandom(FILE_BYTES))
    os.sync()


def _command(job: Job, *command: str) -> float:
    target = job.directory / f"copied-{next(_numbers)}"
    if command[0] == "tar":
        command = ("tar", "-cf", str(target), "-C", str(job.directory), "source")
    else:
        command = (*command, str(job.directory / "source"), str(target))
    line = f"{shlex.join(command)} && sync -f {shlex.quote(str(target))}"
    elapsed_s = _timed(lambda: subprocess.run(["sh", "-c", line], check=True))
    job.log(f"{command[0]:<36} {FILES / elapsed_s:8.0f} files/s")
    return FILES / elapsed_s


def _timed(once: Callable[[], object]) -> float:
    started = time.perf_counter()
    once()
    return time.perf_counter() - started
