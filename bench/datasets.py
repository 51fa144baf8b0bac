"""Time the commands on a folder of many files, and a loader on a dataset that no machine can hold.

Four nodes run on loopback. `dataset_life` has the parts that compare with SeaweedFS.
The part `epochs` needs PyTorch, which `make weights` installs.
The part `fsspec` compares its CPU time with the library's, on one node so that no peer dilutes it.
"""

import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import mean, median

lazy import fsspec

from bench.dataset_life import DATASETS, measure_lives
from bench.measure import MIB
from bench.nodes import NodeProcess, run_node
from bench.report import BenchmarkParams, Figure, Report
from gossipcache import Cache
from gossipcache.testing import LocalNode, cluster

PARTS = (*DATASETS, "commands", "fsspec", "epochs")
NODE_COUNT = 4
FILE_COUNTS = (10, 10_000)
SMALL_FILE_BYTES = 4000
QUOTA_BYTES = 64 * MIB
QUOTAS_PER_DATASET = 3
SAMPLE_BYTES = 100_000
MAX_IMBALANCE = 1.25
MAX_FSSPEC_CPU_RATIO = 1.5
MIN_FILES_PER_RUN = 100
"""A smaller folder is repeated, because one call on it takes only milliseconds."""
LOADER = Path(__file__).parents[1] / "docs/examples/loader.py"


def measure_datasets(job: BenchmarkParams) -> Report:
    """Time the commands on folders, and the epochs of a loader on a spread dataset."""
    parts = job.parts or PARTS
    figures: list[Figure] = []
    if lives := [part for part in parts if part in DATASETS]:
        figures += measure_lives(job, lives)
    if "commands" in parts:
        for count in FILE_COUNTS:
            figures += _measure_commands(job, count)
    if "fsspec" in parts:
        for count in FILE_COUNTS:
            figures += _compare_fsspec(job, count)
    if "epochs" in parts:
        count = QUOTAS_PER_DATASET * QUOTA_BYTES // SAMPLE_BYTES
        source = _write_files(job.directory / "samples", count, SAMPLE_BYTES)
        for interface in ("snapshot", "fsspec"):
            figures += _measure_epochs(source, count, interface)
    return Report(figures)


def _write_files(directory: Path, count: int, size: int) -> Path:
    directory.mkdir()
    for number in range(count):
        (directory / f"{number:05}").write_bytes(os.urandom(size))
    return directory


def _measure_commands(job: BenchmarkParams, count: int) -> list[Figure]:
    source = _write_files(job.directory / f"files-{count}", count, SMALL_FILE_BYTES)
    times: dict[str, list[float]] = {}
    for run in range(job.runs):
        for label, seconds in _time_commands(source, job.directory / f"output-{count}-{run}"):
            job.log(f"{count:6} files  {label:<24} {seconds:.2f} s")
            times.setdefault(label, []).append(seconds)
    return [Figure(f"{count:,} files: {label}", median(runs), "s") for label, runs in times.items()]


def _time_commands(source: Path, output: Path) -> Iterator[tuple[str, float]]:
    """Run each form once, on a new cluster. Each that downloads has a node of its own."""
    with cluster(NODE_COUNT) as (importer, exporter, getter, target):
        spread = ("import", "--spread", "-i", "data/", *sorted(map(str, source.iterdir())))
        yield "import --spread", _time_command(importer, *spread)
        yield "the same, up to date", _time_command(importer, *spread)
        yield "stat", _time_command(exporter, "stat", "data/")
        yield "export", _time_command(exporter, "export", "data/", output)
        yield "export, up to date", _time_command(exporter, "export", "data/", output)
        for label in ("Cache.get", "Cache.get, up to date"):
            started_at = time.monotonic()
            getter.get("data/")
            yield label, time.monotonic() - started_at
        yield "push", _time_command(importer, "push", "data/", "--to", target.status().node.name)
        yield "cp", _time_command(importer, "cp", "data/", "copy/")
        yield "mv", _time_command(importer, "mv", "copy/", "moved/")


def _time_command(node: LocalNode, *arguments: str | Path) -> float:
    command = [sys.executable, "-m", "gossipcache", "--home", node.home, "--quiet", *arguments]
    started_at = time.monotonic()
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - started_at


def _compare_fsspec(job: BenchmarkParams, count: int) -> Iterator[Figure]:
    """Compare the median CPU times. Each run has new content, and the first only warms up."""
    times: dict[str, dict[str, list[float]]] = {}
    with run_node(job.directory / f"node-{count}", "127.0.0.1:0") as node:
        for run in range(1 + job.runs * max(1, MIN_FILES_PER_RUN // count)):
            for interface in ("library", "fsspec"):
                name = f"{interface}-{count}-{run}"
                source = _write_files(job.directory / name, count, SMALL_FILE_BYTES)
                for verb, call in _bind_operations(node.home, source)[interface].items():
                    seconds = _measure_cpu_s(node, call)
                    job.log(f"{count:6} files  {verb:<4} {interface:<7} {seconds:.3f} s of CPU")
                    times.setdefault(verb, {}).setdefault(interface, []).append(seconds)
    for verb, runs in times.items():
        ratio = median(runs["fsspec"][1:]) / median(runs["library"][1:])
        name = f"{count:,} files: CPU of fsspec's {verb}"
        yield Figure(name, ratio, "times the library's", at_most=MAX_FSSPEC_CPU_RATIO)


def _bind_operations(home: Path, source: Path) -> dict[str, dict[str, Callable[[], object]]]:
    """Return the calls of each interface, in an order in which they can run."""
    cache = Cache(home, start=False)
    files = fsspec.filesystem("gossipcache", home=str(home), start=False)
    first, copied, moved = (f"{source.name}/{step}" for step in ("first", "copied", "moved"))
    output = f"{source}-output"

    def import_files() -> object:
        return cache.import_files((path, f"{first}/{path.name}") for path in source.iterdir())

    return {
        "library": {
            "put": import_files,
            "get": partial(cache.export, f"{first}/", output),
            "copy": partial(cache.copy, f"{first}/", f"{copied}/"),
            "mv": partial(cache.move, f"{copied}/", f"{moved}/"),
            "rm": partial(cache.delete, f"{moved}/"),
        },
        "fsspec": {
            "put": partial(files.put, str(source), first, recursive=True),
            "get": partial(files.get, first, output, recursive=True),
            "copy": partial(files.copy, first, copied, recursive=True),
            "mv": partial(files.mv, copied, moved, recursive=True),
            "rm": partial(files.rm, moved, recursive=True),
        },
    }


def _measure_cpu_s(node: NodeProcess, call: Callable[[], object]) -> float:
    """Return the CPU time that this process and the node spend during `call`."""
    before_s = time.process_time() + node.process.exact_cpu_time_s()
    call()
    return time.process_time() + node.process.exact_cpu_time_s() - before_s


def _measure_epochs(source: Path, count: int, interface: str) -> Iterator[Figure]:
    """Spread a dataset, and have every node read all of it twice, at the same time."""
    with cluster(NODE_COUNT, {"store.quota_bytes": QUOTA_BYTES}) as nodes:
        nodes[0].import_file(source, "data", spread=True)
        kept = [node.status().node.store_bytes for node in nodes]
        name = f"{interface}: fullest machine"
        yield Figure(name, max(kept) / mean(kept), "times the mean", at_most=MAX_IMBALANCE)
        for epoch in (1, 2):
            received_before = _count_received_bytes(nodes)
            with ThreadPoolExecutor(NODE_COUNT) as pool:
                seconds = max(pool.map(lambda node: _run_loader(node, interface, count), nodes))
            moved_bytes = _count_received_bytes(nodes) - received_before
            read_count = NODE_COUNT * count
            name = f"{interface}, epoch {epoch}"
            yield Figure(name, read_count / seconds, "files/s")
            yield Figure(f"{name}: hits", 100 - 100 * moved_bytes / read_count / SAMPLE_BYTES, "%")
            yield Figure(f"{name}: moved", moved_bytes / MIB, "MiB")


def _run_loader(node: LocalNode, interface: str, count: int) -> float:
    """Return the time of one epoch, without the import of PyTorch."""
    environment = os.environ | {"GOSSIPCACHE_HOME": str(node.home)}
    command = [sys.executable, str(LOADER), "data", interface]
    output = subprocess.check_output(command, env=environment, text=True)
    match = re.fullmatch(rf"read {count} files of {count * SAMPLE_BYTES} bytes in (.+) s\n", output)
    assert match is not None, output
    return float(match[1])


def _count_received_bytes(nodes: Sequence[LocalNode]) -> int:
    counters = [node.status().node.metrics for node in nodes]
    return sum(item["received_bytes_piece"] + item["received_bytes_inline"] for item in counters)
