"""Compare the S3 gateway with the CLI and the library."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from statistics import median
from threading import local

from bench.measure import time_concurrent_commands, write_random_file
from bench.report import BenchmarkParams, Figure, Report
from gossipcache.home.directory import Home, parse_ready_line
from gossipcache.testing import LocalNode, cluster

FILE_BYTES = 100 * 10**6
OBJECTS_PER_RUN = 1000
OBJECT_BYTES = 4096
CONCURRENT_CLIENTS = 64
HTTP_TIMEOUT_S = 60.0
MAX_LARGE_FILE_SLOWDOWN, MAX_SMALL_OBJECT_SLOWDOWN = 1.3, 3.0
"""Goals for the duration of an S3 operation relative to its native equivalent."""


def measure_s3(job: BenchmarkParams) -> Report:
    """Put and get a 100 MB file and many small objects, through S3 and natively.

    Objects are written on one node with two copies, then read for the first time on the other.
    """
    durations_s: dict[str, list[float]] = {}
    with cluster(2, {"gateway.listen": "127.0.0.1:0"}) as (writer, reader):
        for run in range(job.runs):
            for name, work in _iter_timed_steps(job.directory, writer, reader, run):
                started = time.monotonic()
                work()
                durations_s.setdefault(name, []).append(time.monotonic() - started)
                job.log(f"{name}: {durations_s[name][-1]:.2f} s")
    medians = {name: median(seconds) for name, seconds in durations_s.items()}

    def ratio(name: str) -> float:
        return medians[f"{name} via S3"] / medians[f"{name} natively"]

    goals = {"a file": MAX_LARGE_FILE_SLOWDOWN, "objects": MAX_SMALL_OBJECT_SLOWDOWN}
    return Report([
        *(Figure(name, seconds, "s") for name, seconds in medians.items()),
        *(
            Figure(f"{verb} {what}: S3 to native", ratio(f"{verb} {what}"), at_most=goal)
            for what, goal in goals.items()
            for verb in ("put", "get")
        ),
    ])  # fmt: skip


def _iter_timed_steps(
    directory: Path, writer: LocalNode, reader: LocalNode, run: int
) -> Iterable[tuple[str, Callable[[], object]]]:
    """Yield the name and function of each timed step, in order."""
    files = [directory / f"{way}-{run}" for way in ("s3", "native")]
    for file in files:
        write_random_file(file, FILE_BYTES)
    by_s3, natively = files
    url = f"s3/bench/{by_s3.name}"
    names = [f"{run}-{number}" for number in range(OBJECTS_PER_RUN)]
    objects = [(_write_small_file(directory / name), name) for name in names]
    contents = {name: os.urandom(OBJECT_BYTES) for name in names}
    yield "put a file via S3", partial(_run_curl, writer, url, "-T", by_s3)
    yield (
        "put a file natively",
        partial(_run_cli, writer, "import", "-i", natively.name, "--copies", "2", natively),
    )
    yield "get a file via S3", partial(_run_curl, reader, url, "-o", directory / "got")
    yield (
        "get a file natively",
        partial(_run_cli, reader, "export", natively.name, directory / f"out-{run}"),
    )
    yield "put objects via S3", partial(_send_s3_requests, writer, "PUT", contents)
    imports = writer.import_files(objects, copies=2)
    yield "put objects natively", lambda: [result.get() for result in imports]
    yield "get objects via S3", partial(_send_s3_requests, reader, "GET", dict.fromkeys(names, b""))
    outputs = [(name, directory / f"{name}.out") for name in names]
    yield "get objects natively", lambda: [result.get() for result in reader.export_files(outputs)]


def _write_small_file(path: Path) -> Path:
    path.write_bytes(os.urandom(OBJECT_BYTES))
    return path


def get_gateway_address(node: LocalNode) -> str:
    while (running := Home(node.home).read_running_node()) is None:
        time.sleep(0.05)  # The node records its addresses shortly after it becomes reachable.
    return parse_ready_line(running.ready)["gateway"]


def _run_curl(node: LocalNode, path: str, *options: str | Path) -> None:
    time_concurrent_commands(
        [["curl", "-sSf", *map(str, options), f"http://{get_gateway_address(node)}/{path}"]]
    )


def _run_cli(node: LocalNode, *args: str | Path) -> None:
    command = [sys.executable, "-P", "-m", "gossipcache", "--home", str(node.home)]
    time_concurrent_commands([[*command, *map(str, args)]])


def _send_s3_requests(node: LocalNode, method: str, bodies: dict[str, bytes]) -> None:
    """Send one request per object from `CONCURRENT_CLIENTS` concurrent connections."""
    address, thread_state = get_gateway_address(node), local()

    def send(name: str) -> None:
        if not hasattr(thread_state, "connection"):
            thread_state.connection = HTTPConnection(address, timeout=HTTP_TIMEOUT_S)
        thread_state.connection.request(method, f"/s3/bench/{name}", bodies[name] or None)
        response = thread_state.connection.getresponse()
        response.read()
        if response.status != 200:
            raise RuntimeError(f"{method} {name}: {response.status} {response.reason}")

    with ThreadPoolExecutor(CONCURRENT_CLIENTS) as pool:
        list(pool.map(send, bodies))
