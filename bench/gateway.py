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

from bench.measure import make_file, run_together
from bench.report import Figure, Job, Report
from gossipcache.home.directory import Home, parse_ready_line
from gossipcache.requests import ImportRequest
from gossipcache.testing import LocalNode, cluster

FILE_BYTES = 100 * 10**6
OBJECTS = 1000
OBJECT_BYTES = 4096
CLIENTS = 64
LIMIT_S = 60.0
MAX_FILE_RATIO, MAX_OBJECTS_RATIO = 1.3, 3.0
"""Goals for the duration of an S3 operation relative to its native equivalent."""


def s3(job: Job) -> Report:
    """Put and get a 100 MB file and many small objects, through S3 and natively.

    Objects are written on one node with two copies, then read for the first time on the other.
    """
    found: dict[str, list[float]] = {}
    with cluster(2, {"gateway.listen": "127.0.0.1:0"}) as (one, two):
        for run in range(job.runs):
            for name, work in _work(job.directory, one, two, run):
                started = time.monotonic()
                work()
                found.setdefault(name, []).append(time.monotonic() - started)
                job.log(f"{name}: {found[name][-1]:.2f} s")
    medians = {name: median(seconds) for name, seconds in found.items()}

    def ratio(name: str) -> float:
        return medians[f"{name} via S3"] / medians[f"{name} natively"]

    goals = {"a file": MAX_FILE_RATIO, "objects": MAX_OBJECTS_RATIO}
    return Report([
        *(Figure(name, seconds, "s") for name, seconds in medians.items()),
        *(
            Figure(f"{verb} {what}: S3 to native", ratio(f"{verb} {what}"), at_most=goal)
            for what, goal in goals.items()
            for verb in ("put", "get")
        ),
    ])  # fmt: skip


def _work(
    directory: Path, one: LocalNode, two: LocalNode, run: int
) -> Iterable[tuple[str, Callable[[], object]]]:
    """Yield the name and function of each timed step, in order."""
    files = [directory / f"{way}-{run}" for way in ("s3", "native")]
    for file in files:
        make_file(file, FILE_BYTES)
    by_s3, natively = files
    url = f"s3/bench/{by_s3.name}"
    names = [f"{run}-{number}" for number in range(OBJECTS)]
    requests = [ImportRequest(_small(directory / name), name, copies=2) for name in names]
    contents = {name: os.urandom(OBJECT_BYTES) for name in names}
    yield "put a file via S3", partial(_curl, one, url, "-T", by_s3)
    yield (
        "put a file natively",
        partial(_command, one, "import", "-i", natively.name, "--copies", "2", natively),
    )
    yield "get a file via S3", partial(_curl, two, url, "-o", directory / "got")
    yield (
        "get a file natively",
        partial(_command, two, "export", natively.name, directory / f"out-{run}"),
    )
    yield "put objects via S3", partial(_each, one, "PUT", contents)
    yield "put objects natively", lambda: [each.get() for each in one.import_files(requests)]
    yield "get objects via S3", partial(_each, two, "GET", dict.fromkeys(names, b""))
    outputs = [(name, directory / f"{name}.out") for name in names]
    yield "get objects natively", lambda: [each.get() for each in two.export_files(outputs)]


def _small(path: Path) -> Path:
    path.write_bytes(os.urandom(OBJECT_BYTES))
    return path


def _address(node: LocalNode) -> str:
    while (running := Home(node.home).read_running_node()) is None:
        time.sleep(0.05)  # The node records its addresses shortly after it becomes reachable.
    return parse_ready_line(running.ready)["gateway"]


def _curl(node: LocalNode, path: str, *options: str | Path) -> None:
    run_together([["curl", "-sSf", *map(str, options), f"http://{_address(node)}/{path}"]])


def _command(node: LocalNode, *words: str | Path) -> None:
    command = [sys.executable, "-P", "-m", "gossipcache", "--home", str(node.home)]
    run_together([[*command, *map(str, words)]])


def _each(node: LocalNode, method: str, bodies: dict[str, bytes]) -> None:
    """Send one request per object from `CLIENTS` concurrent connections."""
    address, mine = _address(node), local()

    def send(name: str) -> None:
        if not hasattr(mine, "connection"):
            mine.connection = HTTPConnection(address, timeout=LIMIT_S)
        mine.connection.request(method, f"/s3/bench/{name}", bodies[name] or None)
        answer = mine.connection.getresponse()
        answer.read()
        if answer.status != 200:
            raise RuntimeError(f"{method} {name}: {answer.status} {answer.reason}")

    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(send, bodies))
