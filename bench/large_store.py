"""Measure how a cluster scales with the number of stored tasks."""

import os
import re
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from bench.measure import MIB
from bench.nodes import NodeProcess, run_node, wait_for_members
from bench.report import BenchmarkParams, Figure, Report
from gossipcache import Cache
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import NoSpace
from gossipcache.home.directory import Home
from gossipcache.requests import StatusRequest

TASK_BYTES = 64
BLOCK_BYTES = 4096
IMPORT_BATCH_SIZE = 1000
DOWNLOAD_COUNT = 40
DOWNLOAD_ROUNDS = 5
DOWNLOAD_BYTES = 256 * 1024
SPARE_QUOTA_BYTES = 128 * MIB
IDLE_S = 60.0
"""Long enough to include a run of each periodic loop."""
TRAFFIC_WINDOW_S = 12.0
"""Long enough for a heartbeat to deliver a change notice, and for the announcement that follows."""
SETTLE_S = 15.0
STALL_TIMEOUT_S = 120.0
POLL_INTERVAL_S = 0.5


def measure_large_store(job: BenchmarkParams) -> Report:
    """Measure three nodes that hold 100,000 small tasks with two copies each.

    The first node imports the tasks, so it holds all of them and the other two hold half each. A
    fourth node, which stores no records, then takes over the copies of those two: one is killed and
    the other is drained. CPU times are summed over the nodes, and exclude the client.
    """
    figures: list[Figure] = []

    def add(*new: Figure) -> None:
        figures.extend(new)
        for figure in new:
            job.log(f"{figure.name}: {figure.value:.3g} {figure.unit}")

    quota_bytes = job.task_count * BLOCK_BYTES + SPARE_QUOTA_BYTES
    with ExitStack() as stack:

        def start(name: str, *options: str, listen: str = "127.0.0.1:0") -> NodeProcess:
            options = ("--name", name, "--quota", str(quota_bytes), *options)
            return stack.enter_context(run_node(job.directory / name, listen, options))

        def start_cluster(*names: str) -> list[NodeProcess]:
            seed = start(names[0])
            members = [seed, *(start(name, "--join", seed.address) for name in names[1:])]
            wait_for_members(members)
            _measure_download_cpu_s(members)  # Load the code that is imported on first use.
            return members

        first, second, third = nodes = start_cluster("first", "second", "third")
        add(Figure("empty: CPU of an idle node", _measure_idle_percent(nodes), "%"))
        empty_mib = third.process.memory_mib()

        with closing(_Stopwatch(nodes)) as fill:
            _import_tasks(first, job.directory / "source", job.task_count)
        add(*fill.describe_rate("import", job.task_count))
        add(Figure("first page of ls", _time_first_page(second), "s", at_most=1))
        add(Figure("CPU of an idle node", _measure_idle_percent(nodes), "%", at_most=1))
        empty_nodes = start_cluster("empty-1", "empty-2", "empty-3")
        add(*_compare_downloads(nodes, empty_nodes))
        for node in empty_nodes:
            node.process.stop()
        traffic_kb = _measure_replace_traffic(publisher=second, holder=third) / 1000
        add(Figure("traffic of a holder for one replace", traffic_kb, "KB", at_most=10))
        refusal_s = _measure_refusal_cpu_s(nodes, quota_bytes)
        add(Figure("CPU for one refused import", refusal_s, "s", at_most=0.2))
        add(Figure("memory of the first node", first.process.memory_mib(), "MiB"))
        third_growth_mib, third_count = third.process.memory_mib() - empty_mib, _count_tasks(third)

        (job.directory / "peer").mkdir(mode=0o700)
        (job.directory / "peer" / "config.toml").write_text('roles = ["peer"]\n')
        peer = start("peer", "--join", first.address)
        wait_for_members([*nodes, peer])
        empty_mib = peer.process.memory_mib()
        add(*_measure_repair(third, [first, second, peer]))
        add(*_measure_drain(second, [first, peer]))
        task_mib = (peer.process.memory_mib() - empty_mib) / _count_tasks(peer)
        record_mib = (third_growth_mib - third_count * task_mib) / job.task_count
        add(Figure("memory per record", 1024 * record_mib, "KiB", at_most=1))
        add(Figure("memory per held task", 1024 * task_mib, "KiB", at_most=1))

        time.sleep(SETTLE_S)  # The last scheduler takes over the ring.
        first.process.stop()
        started = time.perf_counter()
        first = start("first", listen=first.address)
        add(Figure("restart", time.perf_counter() - started, "s"))
        add(Figure("restart: CPU", first.process.cpu_time_s(), "s"))
        add(Figure("restart: first page of ls", _time_first_page(first), "s", at_most=1))
        add(Figure("restart: peak memory", first.process.peak_memory_mib(), "MiB"))
    return Report(figures)


class _Stopwatch:
    """The elapsed time, and the CPU time of some nodes, from its creation until `close`."""

    def __init__(self, nodes: Sequence[NodeProcess]) -> None:
        self._nodes = nodes
        self.elapsed_s = -time.perf_counter()
        self.cpu_s = -self._read_cpu_s()

    def close(self) -> None:
        self.elapsed_s += time.perf_counter()
        self.cpu_s += self._read_cpu_s()

    def describe_rate(self, name: str, count: int, goal: float | None = None) -> list[Figure]:
        return [
            Figure(name, count / self.elapsed_s, "tasks/s", at_least=goal),
            Figure(f"{name}: CPU per task", 1e3 * self.cpu_s / count, "ms"),
        ]

    def _read_cpu_s(self) -> float:
        return sum(node.process.cpu_time_s() for node in self._nodes)


def _connect(node: NodeProcess) -> Cache:
    return Cache(node.home, start=False)


def _get_status(node: NodeProcess, key: str) -> int:
    with closing(ControlClient(Home(node.home))) as client:
        return int(getattr(client.send(StatusRequest()), key))


def _count_tasks(*nodes: NodeProcess) -> int:
    return sum(_get_status(node, "entries") for node in nodes)


def _import_tasks(node: NodeProcess, source: Path, count: int) -> None:
    source.mkdir()
    with _connect(node) as cache:
        for start in range(0, count, IMPORT_BATCH_SIZE):
            files = []
            for number in range(start, min(count, start + IMPORT_BATCH_SIZE)):
                path = source / str(number - start)
                path.touch()
                with path.open("r+b") as file:  # Truncating would make ext4 flush the file.
                    file.write(os.urandom(TASK_BYTES))
                files.append((path, f"dataset/part-{number:07}"))
            for result in cache.import_files(files, copies=2):
                if warnings := result.warnings:
                    raise RuntimeError(f"cannot fill the cluster: {warnings[0]}")


def _compare_downloads(full: Sequence[NodeProcess], empty: Sequence[NodeProcess]) -> list[Figure]:
    """Alternate between two clusters, because the speed of a machine drifts within minutes."""
    full_s = empty_s = 0.0
    for _ in range(DOWNLOAD_ROUNDS):
        empty_s += _measure_download_cpu_s(empty)
        full_s += _measure_download_cpu_s(full)
    return [
        Figure("empty: CPU for one download", 1e3 * empty_s / DOWNLOAD_ROUNDS, "ms"),
        Figure("CPU for one download", full_s / empty_s, "times", at_most=1.2),
    ]


def _measure_download_cpu_s(nodes: Sequence[NodeProcess]) -> float:
    """Return the CPU time for the first node to download a small file from the second."""
    names = [f"download-{os.urandom(8).hex()}" for _ in range(DOWNLOAD_COUNT)]
    output = nodes[0].home.with_name("output")
    with _connect(nodes[0]) as receiver, _connect(nodes[1]) as sender:
        for name in names:
            sender.import_bytes(os.urandom(DOWNLOAD_BYTES), name)
        with closing(_Stopwatch(nodes)) as downloads:
            for name in names:
                receiver.export(name, output, overwrite=True)
        for name in names:
            sender.delete(name)
    return downloads.cpu_s / DOWNLOAD_COUNT


def _measure_idle_percent(nodes: Sequence[NodeProcess]) -> float:
    """Return the share of a core that the busiest idle node uses."""
    time.sleep(SETTLE_S)
    with ExitStack() as stack:
        watches = [stack.enter_context(closing(_Stopwatch([node]))) for node in nodes]
        time.sleep(IDLE_S)
    return max(100 * watch.cpu_s / watch.elapsed_s for watch in watches)


def _time_first_page(node: NodeProcess) -> float:
    started = time.perf_counter()
    with closing(ControlClient(Home(node.home))) as client:
        if not next(client.iter_cluster_task_pages()).entries:
            raise RuntimeError("the first page of the listing is empty")
    return time.perf_counter() - started


def _measure_replace_traffic(*, publisher: NodeProcess, holder: NodeProcess) -> int:
    """Return the bytes that a holder sends because a name was replaced, including Paxos."""

    def count_bytes_after(action: Callable[[], object]) -> int:
        before = _read_sent_bytes(holder)
        action()
        time.sleep(TRAFFIC_WINDOW_S)
        return sum(sent - before.get(key, 0) for key, sent in _read_sent_bytes(holder).items())

    with _connect(publisher) as writer, _connect(holder) as reader:
        writer.import_bytes(b"old", "replaced")
        reader.export("replaced", holder.home.with_name("output"), overwrite=True)
        time.sleep(1)
        idle_bytes = count_bytes_after(lambda: None)
        sent_bytes = count_bytes_after(
            lambda: writer.import_bytes(b"new", "replaced", replace=True)
        )
        writer.delete("replaced")
    return sent_bytes - idle_bytes


def _read_sent_bytes(node: NodeProcess) -> dict[tuple[str, ...], int]:
    """Return the bytes sent on each of a node's TCP connections, according to ss(8)."""
    output = subprocess.run(["ss", "-tinpOH"], capture_output=True, text=True, check=True).stdout
    return {
        tuple(line.split()[3:5]): int(match[1])
        for line in output.splitlines()
        if f"pid={node.process.pid}," in line and (match := re.search(r"bytes_sent:(\d+)", line))
    }


def _measure_refusal_cpu_s(nodes: Sequence[NodeProcess], quota_bytes: int) -> float:
    """Fill the first node's store, and return the CPU time of an import that it refuses."""
    free_bytes = quota_bytes - _get_status(nodes[0], "store_bytes")
    with _connect(nodes[0]) as cache:
        cache.import_bytes(os.urandom(free_bytes - DOWNLOAD_BYTES // 2), "filler")
        with closing(_Stopwatch(nodes)) as refusal, suppress(NoSpace):
            cache.import_bytes(os.urandom(DOWNLOAD_BYTES), "refused")
            raise RuntimeError("a full store accepted an import")
        cache.delete("filler")
    return refusal.cpu_s


def _measure_repair(victim: NodeProcess, survivors: Sequence[NodeProcess]) -> list[Figure]:
    """Kill a node, and time the restoring of its copies from the moment that the first appears."""
    before, lost_count = _count_tasks(*survivors), _count_tasks(victim)
    victim.process.kill()
    killed_at = time.perf_counter()
    _wait_for_tasks(survivors, before + 1)
    delay = Figure("restoring lost copies: delay", time.perf_counter() - killed_at, "s")
    with closing(_Stopwatch(survivors)) as repair:
        _wait_for_tasks(survivors, before + lost_count)
    return [delay, *repair.describe_rate("restoring lost copies", lost_count, 500)]


def _wait_for_tasks(nodes: Sequence[NodeProcess], wanted: int) -> None:
    seen, progressed_at = 0, time.monotonic()
    while (count := _count_tasks(*nodes)) < wanted:
        if count > seen:
            seen, progressed_at = count, time.monotonic()
        elif time.monotonic() > progressed_at + STALL_TIMEOUT_S:
            raise RuntimeError(f"the nodes hold only {count} of {wanted} copies")
        time.sleep(POLL_INTERVAL_S)


def _measure_drain(node: NodeProcess, others: Sequence[NodeProcess]) -> list[Figure]:
    count = _count_tasks(node)
    with closing(_Stopwatch([node, *others])) as drain:
        node.run_command("node", "drain")
    return drain.describe_rate("drain", count, 500)
