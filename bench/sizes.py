"""Transfer files of everyday sizes: to many machines beside libtorrent, and to one machine."""

import os
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench.contenders import NODE_PORT, start_libtorrent
from bench.measure import MIB, Contender, Process, Sample, run_interleaved
from bench.netns import Machine, create_network
from bench.nodes import BASELINE_PREFIX, label_checkouts, run_cluster, use_checkout
from bench.report import BenchmarkParams, Figure, Report
from bench.wan import Link, shape_link


class Broadcast(NamedTuple):
    """One source and its readers, each with a link of the same rate."""

    node_count: int
    size_mib: int
    mbit_per_s: int


BROADCASTS = (
    Broadcast(17, 1, 10),
    Broadcast(17, 4, 10),
    Broadcast(17, 8, 10),
    Broadcast(5, 16, 50),
    Broadcast(9, 16, 20),
    Broadcast(9, 64, 100),
    Broadcast(17, 64, 20),
)
ONE_MACHINE_LINKS = {"near": None, "distant": Link(0.08, 200, 0)}
ONE_MACHINE_SIZES_MIB = (2, 16, 31)
PARTS = ("broadcast", *ONE_MACHINE_LINKS)
MAX_COPIES = 1.3
MAX_BASELINE_RATIO = 1.1
_OURS = "gossipcache"
_CLIENT_SCRIPT = Path(__file__).with_name("sizes_client.py")


def measure_sizes(job: BenchmarkParams) -> Report:
    """Broadcast 1 to 64 MiB beside libtorrent, and export 2 to 31 MiB to one machine."""
    figures = []
    for part in job.parts or PARTS:
        if part == "broadcast":
            for broadcast in BROADCASTS:
                figures += _measure_broadcast(job, broadcast)
        else:
            figures += _measure_one_machine(job, part)
    return Report(figures)


def _measure_broadcast(job: BenchmarkParams, broadcast: Broadcast) -> list[Figure]:
    directory = job.directory / "-".join(map(str, broadcast))
    size_bytes = broadcast.size_mib * MIB
    copies: dict[str, list[float]] = defaultdict(list)
    with ExitStack() as stack:
        network = stack.enter_context(create_network(directory, broadcast.node_count))
        source = network.machines[0]
        file = directory / "file"
        file.write_bytes(os.urandom(size_bytes))
        torrent = start_libtorrent(file, directory / "torrent", network.machines)
        contenders = {"libtorrent": stack.enter_context(torrent)}
        clients = stack.enter_context(_start_clusters(job, network.machines, directory))
        for name, client in clients.items():
            contenders[name] = partial(_time_exports, client, directory, size_bytes)
        for machine in network.machines:
            network.limit_bandwidth(machine, broadcast.mbit_per_s * 1_000_000 // 8)

        def count_copies(name: str) -> Sample:
            sent_before_bytes = source.read_traffic().sent_bytes
            sample = contenders[name]()
            copies[name].append((source.read_traffic().sent_bytes - sent_before_bytes) / size_bytes)
            return sample

        times_s = _take_medians(job, {name: partial(count_copies, name) for name in contenders})
    figures = []
    for name, seconds in times_s.items():
        title = "{} nodes, {} MiB, {} Mbit/s: {}".format(*broadcast, name)
        max_s, max_copies = (times_s["libtorrent"], MAX_COPIES) if name == _OURS else (None, None)
        figures.append(Figure(title, seconds, "s", at_most=max_s))
        figures.append(
            Figure(f"{title}'s source", median(copies[name]), "copies", None, max_copies)
        )
    return figures


def _measure_one_machine(job: BenchmarkParams, part: str) -> list[Figure]:
    directory, link = job.directory / part, ONE_MACHINE_LINKS[part]
    figures = []
    with ExitStack() as stack:
        network = stack.enter_context(create_network(directory, 2))
        clients = stack.enter_context(_start_clusters(job, network.machines, directory))
        if link is not None:
            shape_link(network, link, stack)
        for size_mib in ONE_MACHINE_SIZES_MIB:
            contenders: dict[str, Contender] = {}
            for name, client in clients.items():
                contenders[name] = partial(_time_exports, client, directory, size_mib * MIB)
            times_s = _take_medians(job, contenders)
            title = f"{part}: {size_mib} MiB"
            figures.append(Figure(title, times_s[_OURS], "s"))
            if job.baseline is not None:
                ratio = times_s[_OURS] / times_s[BASELINE_PREFIX + _OURS]
                title += " against the baseline"
                figures.append(Figure(title, ratio, "x", at_most=MAX_BASELINE_RATIO))
    return figures


@contextmanager
def _start_clusters(
    job: BenchmarkParams, machines: Sequence[Machine], directory: Path
) -> Iterator[dict[str, Process]]:
    """Run a cluster of each checkout, and yield a client of each by the name of its contender."""
    clients = {}
    with ExitStack() as stack:
        for index, (prefix, checkout) in enumerate(label_checkouts(job.baseline).items()):
            members = [use_checkout(machine, checkout) for machine in machines]
            cluster = run_cluster(members, directory / f"homes-{index}", NODE_PORT + index)
            homes = [str(node.home) for node in stack.enter_context(cluster)]
            python = ["env", f"PYTHONPATH={checkout}", sys.executable, "-P"]
            client = Process([*python, str(_CLIENT_SCRIPT), *homes])
            stack.callback(client.stop)
            clients[prefix + _OURS] = client
        yield clients


def _time_exports(client: Process, directory: Path, size_bytes: int) -> Sample:
    file = directory / "new"
    file.write_bytes(os.urandom(size_bytes))  # No node may have any of it.
    client.write_line(str(file))
    return Sample(float(client.read_line()), cpu_s=0.0)


def _take_medians(job: BenchmarkParams, contenders: dict[str, Contender]) -> dict[str, float]:
    samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=128 * MIB, warm_up=False)
    return {name: median(run.seconds for run in runs) for name, runs in samples.items()}
