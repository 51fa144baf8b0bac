"""Measure the CPU time of everyday calls, as a multiple of what SeaweedFS needs for them.

Three nodes run on loopback. One holds the files, and the clients use another. A call's cost is the
CPU time of the client and of all servers, until they are quiet again. fsspec is compared with s3fs,
and a batch with single reads. This needs `weed` on the PATH, and s3fs for the fsspec rows.
"""

import json
import shutil
import sys
import uuid
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from statistics import median
from typing import Literal

from bench.hits_client import BUCKET, Turn
from bench.measure import Process, ServerMeter
from bench.nodes import label_checkouts, run_node, wait_for_members
from bench.report import BenchmarkParams, Figure, Report
from bench.seaweedfs import find_free_ports, run_seaweedfs

FILE_COUNTS = {"4kB": 256, "8MiB": 8, "64MiB": 1, "names": 1000, "tree": 20_000}
PEER_TREE_FILES = 500
"""SeaweedFS looks up each key by itself, so the files that nobody reads do not matter."""
_CLIENT = Path(__file__).with_name("hits_client.py")


@dataclass(frozen=True)
class Row:
    """One kind of call. `goals` has the highest ratio for each interface that is measured."""

    method: str
    group: str
    state: Literal["warm", "cold", ""]
    count: int
    goals: Mapping[str, float]
    is_repeated: bool = False
    callers: int = 1
    """The number of threads that make the calls."""


ROWS = {
    "loader-warm-shuffled": Row(
        "read", "tree", "warm", 500, {"Cache": 1, "S3": 1.5, "fsspec": 0.4}
    ),
    "repeat-4kB": Row("read", "4kB", "warm", 500, {"Cache": 0.5, "S3": 1, "fsspec": 0.2}, True),
    "warm-4kB": Row("read", "4kB", "warm", 256, {"Cache": 1.5, "S3": 1.5, "fsspec": 0.3}),
    "range-warm": Row("range", "64MiB", "warm", 500, {"Cache": 0.3}, True),
    "batch-warm-directory": Row("batch", "tree", "warm", 2048, {"Cache": 0.2}),
    "batch-warm-entries": Row("batch", "4kB", "warm", 256, {"Cache": 0.5}),
    "loader-cold-shuffled": Row("read", "tree", "cold", 500, {"Cache": 4}),
    "batch-cold-epoch": Row("batch", "tree", "cold", 20_000, {"Cache": 1}),
    "stat": Row("stat", "4kB", "warm", 256, {"Cache": 1.5, "S3": 1.5}),
    "cold-4kB": Row("read", "4kB", "cold", 128, {"Cache": 5}),
    "cold-8MiB": Row("read", "8MiB", "cold", 8, {"Cache": 2}),
    "write-4kB": Row("write", "4kB", "", 64, {"Cache": 5, "S3": 8}),
    "delete": Row("delete", "4kB", "", 64, {"Cache": 5}),
    "list-1000": Row("list", "names", "", 10, {"Cache": 2}),
    "write-4kB-x16": Row("write", "4kB", "", 256, {"Cache": 3, "S3": 3}, callers=16),
    "delete-x16": Row("delete", "4kB", "", 256, {"Cache": 3, "S3": 3}, callers=16),
    "cold-4kB-x16": Row("read", "4kB", "cold", 256, {"Cache": 2, "S3": 2}, callers=16),
    "stat-missing-x1": Row("miss", "4kB", "", 256, {"Cache": 4, "S3": 4}),
}
PARTS = tuple(ROWS)


@dataclass
class Contender:
    """A client process and its servers."""

    client: Process
    servers: ServerMeter
    is_peer: bool = False
    _published: set[str] = field(default_factory=set)

    def run_turn(self, turn: Turn) -> float | None:
        self.client.write_line(json.dumps(turn))
        client_s: float | None = json.loads(self.client.read_line())
        return client_s

    def measure_call_s(self, row: Row, interface: str, rng: Random) -> float | None:
        """Return the CPU time for each name, or None if the client lacks the method."""
        names = self._prepare_names(row, rng)
        method = "read" if self.is_peer and row.method == "batch" else row.method
        server_s = self.servers.wait_until_quiet()
        client_s = self.run_turn(Turn(interface, method, names, row.callers))
        if client_s is None:
            return None
        return (client_s + self.servers.wait_until_quiet() - server_s) / len(names)

    def _prepare_names(self, row: Row, rng: Random) -> list[str]:
        folder = f"{BUCKET}/{row.group}/"
        if row.method in ("write", "delete", "miss"):
            names = [folder + uuid.uuid4().hex for _ in range(row.count)]
            if row.method == "delete":
                self.run_turn(Turn("S3" if self.is_peer else "Cache", "write", names, row.callers))
            return names
        is_sampled = self.is_peer and row.group == "tree"
        count = PEER_TREE_FILES if is_sampled else FILE_COUNTS[row.group]
        stored = [f"{folder}{number:05}" for number in range(count)]
        if row.group not in self._published:
            self._published.add(row.group)
            self.run_turn(Turn("S3", "write" if self.is_peer else "publish", stored))
        if row.method == "list":
            return [folder] * row.count
        if row.state and not self.is_peer:
            self.run_turn(Turn("Cache", row.state, stored))
        if row.is_repeated:
            return stored[:1] * row.count
        return rng.sample(stored, min(row.count, count))


@contextmanager
def _run_client(command: Sequence[str]) -> Iterator[Process]:
    client = Process(command)
    try:
        yield client
    finally:
        client.stop()


def _start_cluster(directory: Path, checkout: Path, stack: ExitStack) -> Contender:
    directory.mkdir()
    enter = ["env", f"PYTHONPATH={checkout}", "PYTHONSAFEPATH=1"]
    gateway = f"127.0.0.1:{find_free_ports(1)[0]}"
    holder = stack.enter_context(run_node(directory / "holder", "127.0.0.1:0", enter=enter))
    nodes = [holder]
    for name, options in (("reader", ["--gateway", gateway]), ("third", [])):
        options += ["--join", holder.address]
        nodes.append(stack.enter_context(run_node(directory / name, "127.0.0.1:0", options, enter)))
    wait_for_members(nodes)
    arguments = [f"http://{gateway}/s3", str(nodes[1].home), str(holder.home)]
    client = stack.enter_context(
        _run_client([*enter, sys.executable, "-P", str(_CLIENT), *arguments])
    )
    return Contender(client, ServerMeter([node.process for node in nodes]))


def _start_peer(directory: Path, stack: ExitStack) -> Contender:
    if shutil.which("weed") is None:
        raise RuntimeError("cannot compare with SeaweedFS: `weed` is not on the PATH")
    server, port = stack.enter_context(run_seaweedfs(directory, BUCKET))
    command = [sys.executable, "-P", str(_CLIENT), f"http://127.0.0.1:{port}"]
    return Contender(stack.enter_context(_run_client(command)), ServerMeter([server]), is_peer=True)


def measure_hits(job: BenchmarkParams) -> Report:
    """Measure the CPU time of small reads, writes and listings, relative to SeaweedFS."""
    figures: list[Figure] = []
    with ExitStack() as stack:
        peer = _start_peer(job.directory / "seaweedfs", stack)
        ours = {
            label: _start_cluster(job.directory / f"cluster-{number}", checkout, stack)
            for number, (label, checkout) in enumerate(label_checkouts(job.baseline).items())
        }
        for contender in (peer, *ours.values()):
            contender.servers.measure_idle_rate()
        for name in job.parts or PARTS:
            for interface in ROWS[name].goals:
                figures += _measure_row(job, name, interface, peer, ours)
    return Report(figures)


def _measure_row(
    job: BenchmarkParams, name: str, interface: str, peer: Contender, ours: Mapping[str, Contender]
) -> list[Figure]:
    row, title = ROWS[name], f"{name}, {interface}"
    peer_costs_s: list[float] = []
    costs_s: defaultdict[str, list[float]] = defaultdict(list)
    for run in range(job.runs):
        peer_s = peer.measure_call_s(row, "fsspec" if interface == "fsspec" else "S3", Random(run))
        assert peer_s is not None
        peer_costs_s.append(peer_s)
        for label, contender in ours.items():
            cost_s = contender.measure_call_s(row, interface, Random(run))
            if cost_s is not None:
                costs_s[label].append(cost_s)
                job.log(f"{label}{title}: {cost_s * 1000:.3f} ms, against {peer_s * 1000:.3f} ms")
    peer_s = median(peer_costs_s)
    figures = [Figure(f"the peer's {title}", peer_s * 1000, "ms")]
    for label, costs in costs_s.items():
        goal = None if label else row.goals[interface]
        figures.append(Figure(label + title, median(costs) / peer_s, "times", at_most=goal))
    return figures
