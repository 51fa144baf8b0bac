"""Broadcast to fleets of real nodes, whose clocks and links are slowed down by one factor.

The cores then keep up with a hundred nodes. All times and rates are those that the nodes see.
A result says something about the protocol only if the machine was well under 100 % busy.

The method hides two things. Each node gets a faster CPU and disk than a real one. The kernel's
timers, such as those of TCP, are not slowed down.
"""

import filecmp
import itertools
import os
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Literal, NamedTuple

from bench.contenders import NODE_PORT, start_libtorrent
from bench.dilation import DilatedClock, create_dilated_clock
from bench.measure import write_random_file
from bench.netns import QUEUE_S, Machine, Network, create_network
from bench.nodes import NodeProcess, run_node
from bench.report import BenchmarkParams, Figure, Report
from bench.transfers import TCP_PAYLOAD_FRACTION, compute_min_broadcast_s
from gossipcache import Cache
from gossipcache.errors import GossipcacheError

LINK_BYTES_PER_S = 25_000_000
"""200 Mbit/s each way."""
LINK_BURST_BYTES = 72 * 1024
"""Little more than one of the kernel's segments, because a real link has no bursts."""
DIRECTORY_FILE_COUNT = 64
MAX_BUSY_PERCENT = 70.0
EXPORT_TIMEOUT_S = 60.0
SETTLING_S = 5.0
"""How long a new cluster gets to choose its schedulers, and to finish its gossip."""
IDLE_NODES_PER_FACTOR = 10
"""While a fleet starts, its factor is its size divided by this."""
STARTS_AT_ONCE = 3


@dataclass(frozen=True)
class Broadcast:
    """One source and its readers, which all start together."""

    node_count: int
    factor: int
    kind: Literal["file", "directory", "kill"] = "file"
    """With "kill", one reader has the file already, and the source and the owner die midway."""


PARTS = {
    "7-real-time": Broadcast(node_count=7, factor=1),
    "7-slowed": Broadcast(node_count=7, factor=20),
    "50": Broadcast(node_count=50, factor=20),
    "100": Broadcast(node_count=100, factor=35),
    "directory": Broadcast(node_count=50, factor=25, kind="directory"),
    "kill": Broadcast(node_count=50, factor=20, kind="kill"),
}


class _CpuTicks(NamedTuple):
    """The time that all CPUs have spent since the machine started."""

    busy: int
    total: int


@dataclass
class _Usage:
    """What a broadcast has cost its source and the machine."""

    sent_bytes: int = 0
    busy_percent: float = 0.0


@dataclass(frozen=True)
class _Testbed:
    """The machines of one broadcast, of which the first is the source."""

    job: BenchmarkParams
    broadcast: Broadcast
    directory: Path
    network: Network
    clock: DilatedClock

    @property
    def machines(self) -> list[Machine]:
        """The machines, with commands that run on the dilated clock."""
        return [
            replace(machine, enter=[*machine.enter, *self.clock.variables])
            for machine in self.network.machines
        ]

    @property
    def bound_s(self) -> float:
        rate = LINK_BYTES_PER_S * TCP_PAYLOAD_FRACTION
        return compute_min_broadcast_s(self.broadcast.node_count, self.job.size_bytes, rate)

    @contextmanager
    def measure_usage(self) -> Iterator[_Usage]:
        """Slow the links and the clock down for the block. The result is set when that ends."""
        factor = self.broadcast.factor
        os.sync()
        for machine in self.network.machines:
            self.network.limit_bandwidth(
                machine,
                LINK_BYTES_PER_S // factor,
                burst_bytes=LINK_BURST_BYTES,
                queue_s=QUEUE_S * factor,
            )
        idle_factor = self.clock.factor
        self.clock.set_factor(factor)
        time.sleep(idle_factor)  # Waits of up to a second that began at the old pace must end.
        source = self.network.machines[0]
        sent_before_bytes = source.read_traffic().sent_bytes
        ticks_before = _read_cpu_ticks()
        usage = _Usage()
        yield usage
        ticks = _read_cpu_ticks()
        usage.sent_bytes = source.read_traffic().sent_bytes - sent_before_bytes
        busy_share = (ticks.busy - ticks_before.busy) / (ticks.total - ticks_before.total)
        usage.busy_percent = 100 * busy_share
        self.clock.set_factor(idle_factor)
        for machine in self.network.machines:
            self.network.remove_bandwidth_limit(machine)

    def build_figures(self, contender: str, last_s: float, usage: _Usage) -> list[Figure]:
        copies = usage.sent_bytes / self.job.size_bytes
        return [
            Figure(f"{contender}, last reader", last_s, "s"),
            Figure(f"{contender}, relative to the bound", last_s / self.bound_s, "times"),
            Figure(f"{contender}, sent by the source", copies, "copies"),
            Figure(f"{contender}, machine busy", usage.busy_percent, "%", at_most=MAX_BUSY_PERCENT),
        ]


def measure_fleet(job: BenchmarkParams) -> Report:
    """Broadcast to as many as 100 real nodes in slowed time, beside libtorrent.

    Every run starts a new fleet, and is reported by itself.
    """
    figures = []
    for part in job.parts or PARTS:
        for run in range(1, job.runs + 1):
            for figure in _measure_broadcast(job, PARTS[part]):
                name = f"{part}, run {run}: {figure.name}"
                job.log(f"{name:<64} {figure.value:7.3f} {figure.unit}")
                figures.append(replace(figure, name=name))
    return Report(figures)


def _measure_broadcast(job: BenchmarkParams, broadcast: Broadcast) -> Iterator[Figure]:
    directory = job.directory / "fleet"
    original = directory / "original"
    with (
        create_network(directory, broadcast.node_count) as network,
        create_dilated_clock(directory) as clock,
    ):
        testbed = _Testbed(job, broadcast, directory, network, clock)
        if broadcast.kind == "directory":
            _write_random_directory(original, job.size_bytes)
        else:
            write_random_file(original, job.size_bytes)
        yield Figure("lower bound", testbed.bound_s, "s")
        with _run_fleet(testbed) as nodes:
            if broadcast.kind == "kill":
                yield from _measure_kill(testbed, nodes, original)
            else:
                source, *readers = nodes
                source.run_command("import", str(original), "-i", "bench")
                yield from _measure_exports(testbed, readers, "bench", original)
        if broadcast.kind == "file":
            yield from _measure_libtorrent(testbed, original)
    shutil.rmtree(directory)


@contextmanager
def _run_fleet(testbed: _Testbed) -> Iterator[list[NodeProcess]]:
    """Run a cluster with the default settings, and with one node on each machine.

    The nodes join in the foreground, because a background node does not inherit `LD_PRELOAD`.
    """
    founder, *others = testbed.machines
    home_option = ("--home", founder.directory / "home")
    founder.gossipcache(*home_option, "cluster", "init")
    founder.gossipcache(*home_option, "node", "stop")
    testbed.clock.set_factor(max(1, testbed.broadcast.node_count // IDLE_NODES_PER_FACTOR))
    with ExitStack() as stack:

        def start_node(machine: Machine, options: Sequence[str] = ()) -> NodeProcess:
            listen = f"{machine.address}:{NODE_PORT}"
            node = run_node(machine.directory / "home", listen, options, machine.enter)
            return stack.enter_context(node)

        source = start_node(founder)
        invite = str(source.run_command("cluster", "invite")["code"])
        with ThreadPoolExecutor(STARTS_AT_ONCE) as pool:
            readers = pool.map(partial(start_node, options=["--invite", invite]), others)
            nodes = [source, *readers]
        source.run_command("members", "--expect", str(len(nodes)), "--timeout", "60s")
        testbed.clock.sleep(SETTLING_S)
        yield nodes
        for node in nodes:
            node.process.kill()  # In slowed time, a graceful stop takes long.


def _measure_kill(testbed: _Testbed, nodes: Sequence[NodeProcess], original: Path) -> list[Figure]:
    """Make a second copy, start the other exports, and kill the source and the owner midway."""
    source = nodes[0]
    nodes_by_id = {_fetch_node_id(node): node for node in nodes}
    name, owner_id = _find_name_with_second_replica(source)
    owner = nodes_by_id[owner_id]
    *readers, holder = (node for node in nodes if node not in (source, owner))
    source.run_command("import", str(original), "-i", name)
    holder.run_command("export", "-i", name, "-O", str(holder.home.with_name("output")))
    holder.wait_for_downloads()

    def kill_midway() -> None:
        testbed.clock.sleep(testbed.bound_s / 2)
        source.process.kill()
        owner.process.kill()

    return _measure_exports(testbed, readers, name, original, during=kill_midway)


def _fetch_node_id(node: NodeProcess) -> str:
    with Cache(node.home, start=False) as cache:
        return cache.status().node.id


def _find_name_with_second_replica(node: NodeProcess) -> tuple[str, str]:
    """Return a name whose record `node` stores but does not own, and the ID of its owner.

    This is the worst case, because the record loses its quorum with these two nodes.
    """
    node_id = _fetch_node_id(node)
    for number in itertools.count():
        name = f"bench-{number}"
        ring = node.run_command("ring", name)
        replicas = ring["replicas"]
        assert isinstance(replicas, list)
        if node_id in replicas and node_id != ring["owner"]:
            return name, str(ring["owner"])
    raise AssertionError("unreachable")


def _measure_exports(
    testbed: _Testbed,
    readers: Sequence[NodeProcess],
    name: str,
    original: Path,
    during: Callable[[], None] = lambda: None,
) -> list[Figure]:
    """Export `name` on all readers while `during` runs, and compare the outputs with `original`.

    The exports use the library, so that no interpreter has to start.
    """
    factor = testbed.broadcast.factor

    def time_export(reader: NodeProcess, output: Path, started: float) -> float:
        with Cache(reader.home, start=False) as cache:
            cache.export(name, output, link=True, timeout_s=EXPORT_TIMEOUT_S * factor)
        return (time.perf_counter() - started) / factor

    outputs = [reader.home.with_name("output") for reader in readers]
    with testbed.measure_usage() as usage, ThreadPoolExecutor(len(readers)) as pool:
        started = time.perf_counter()
        exports = {
            output: pool.submit(time_export, reader, output, started)
            for reader, output in zip(readers, outputs, strict=True)
        }
        during()
    times_s = []
    for output, export in exports.items():
        try:
            time_s = export.result()
        except GossipcacheError as error:
            testbed.job.log(f"cannot export on {output.parent.name}: {error}")
            continue
        if not _has_same_content(output, original):
            raise RuntimeError(f"{output} differs from its source")
        times_s.append(time_s)
    if not times_s:
        raise RuntimeError("cannot measure: every export has failed")
    return [
        Figure("gossipcache, right exports", len(times_s), at_least=len(readers)),
        Figure("gossipcache, first reader", min(times_s), "s"),
        Figure("gossipcache, median reader", median(times_s), "s"),
        *testbed.build_figures("gossipcache", max(times_s), usage),
    ]


def _measure_libtorrent(testbed: _Testbed, original: Path) -> list[Figure]:
    with (
        start_libtorrent(original, testbed.directory / "torrent", testbed.machines) as download,
        testbed.measure_usage() as usage,
    ):
        sample = download()
    return testbed.build_figures("libtorrent", sample.seconds / testbed.broadcast.factor, usage)


def _write_random_directory(path: Path, size_bytes: int) -> None:
    path.mkdir()
    for number in range(DIRECTORY_FILE_COUNT):
        write_random_file(path / f"{number:02}", size_bytes // DIRECTORY_FILE_COUNT)


def _has_same_content(output: Path, original: Path) -> bool:
    """Compare two files, or two directories that contain only files."""
    if original.is_file():
        return filecmp.cmp(output, original, shallow=False)
    names = os.listdir(original)
    if set(os.listdir(output)) != set(names):
        return False
    return all(_has_same_content(output / name, original / name) for name in names)


def _read_cpu_ticks() -> _CpuTicks:
    """Read the first line of /proc/stat. Time that the hypervisor took counts as busy."""
    fields = Path("/proc/stat").read_text().split()[1:9]
    user, nice, system, idle, iowait, irq, softirq, steal = map(int, fields)
    busy = user + nice + system + irq + softirq + steal
    return _CpuTicks(busy=busy, total=busy + idle + iowait)
