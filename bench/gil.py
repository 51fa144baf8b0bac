"""Measure how long a node holds the GIL for each GiB that it moves.

Only one thread at a time can hold the GIL, so this bounds a node's throughput however many CPUs it
has. The ceilings are computed from the measurements; they are not observed rates.
"""

import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

from bench.contenders import NODE_PORT
from bench.measure import MIB, Sample, run_interleaved, time_concurrent_commands, write_random_file
from bench.netns import create_network
from bench.nodes import NodeProcess, list_checkouts, run_cluster, use_checkout
from bench.report import MEMORY_GOAL_MIB, BenchmarkParams, Figure, Report

GIB = 2**30
GATEWAY_ADDRESS = "127.0.0.1:7180"
GIL_GOALS_S = {"receiver": 0.08, "sender": 0.05, "Cache.open": 0.1, "gateway": 0.1}
RECEIVER_CPU_GOAL = 0.65
"""Relative to `--baseline` 156b7053, which handled pieces on the event loop."""
_READ_SCRIPT = """
import sys
from gossipcache import Cache
buffer = bytearray(2**20)
with Cache(sys.argv[1], start=False) as cache, cache.open("bench") as file:
    while file.readinto(buffer):
        pass
"""


class _MeteredPair:
    """A sender and a receiver that run under the GIL meter, and what they have used per GiB."""

    def __init__(self, nodes: Sequence[NodeProcess], meter_dir: Path, size_bytes: int) -> None:
        self.gil_s: defaultdict[str, list[float]] = defaultdict(list)
        self.cpu_s: defaultdict[str, list[float]] = defaultdict(list)
        self.nodes = nodes
        self._meter_dir = meter_dir
        self._size_gib = size_bytes / GIB

    def run(self) -> Sample:
        """Download the file, and then read it from the receiver's cache in two ways."""
        sender, receiver = self.nodes
        output = receiver.home.with_name("output")
        with self._meter("sender", sender), self._meter("receiver", receiver):
            export = receiver.build_command(
                "export", "bench", str(output), "--link", "--sync", "-q"
            )
            sample = time_concurrent_commands([export])
        readers = {
            "Cache.open": [sys.executable, "-c", _READ_SCRIPT, str(receiver.home)],
            "gateway": ["curl", "--silent", "--fail", f"http://{GATEWAY_ADDRESS}/cache/bench"],
        }
        for name, command in readers.items():
            with self._meter(name, receiver):
                time_concurrent_commands([[*receiver.enter, *command]])
        output.unlink()
        receiver.run_command("delete", "bench", "--local")
        return sample

    @contextmanager
    def _meter(self, name: str, node: NodeProcess) -> Iterator[None]:
        counter = self._meter_dir / str(node.process.pid)
        clocks: list[tuple[Callable[[], float], list[float]]] = [
            (lambda: int.from_bytes(counter.read_bytes(), sys.byteorder) / 1e9, self.gil_s[name]),
            (node.process.cpu_time_s, self.cpu_s[name]),
        ]
        before_s = [read_clock() for read_clock, _ in clocks]
        yield
        for (read_clock, results), start_s in zip(clocks, before_s, strict=True):
            results.append((read_clock() - start_s) / self._size_gib)


def measure_gil(job: BenchmarkParams) -> Report:
    """Measure GIL and CPU seconds per GiB, and compute the throughput ceiling that they imply."""
    file, meter = job.directory / "file", job.directory / "gil_meter.so"
    write_random_file(file, job.size_bytes)
    source = Path(__file__).with_name("gil_meter.c")
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", meter, source, "-ldl"], check=True)
    variables = [f"LD_PRELOAD={meter}", f"GIL_METER_DIR={job.directory}"]
    variables.append(f"GOSSIPCACHE_GATEWAY_LISTEN={GATEWAY_ADDRESS}")
    with ExitStack() as stack:
        pairs = {}
        for name, checkout in list_checkouts(job.baseline).items():
            directory = job.directory / name
            network = stack.enter_context(create_network(directory, 2))
            machines = [use_checkout(each, checkout, *variables) for each in network.machines]
            nodes = stack.enter_context(run_cluster(machines, directory / "nodes", NODE_PORT))
            nodes[0].run_command("import", "-i", "bench", str(file))
            pairs[name] = _MeteredPair(nodes, job.directory, job.size_bytes)
        run_interleaved({name: pair.run for name, pair in pairs.items()}, job.runs, job.log)
        peak_mib = max(node.process.peak_memory_mib() for node in pairs["current"].nodes)
    figures = _build_figures(pairs["current"], pairs.get("baseline"))
    memory = f"peak memory of a node, {job.size_bytes // MIB} MiB file"
    return Report([*figures, Figure(memory, peak_mib, "MiB", at_most=MEMORY_GOAL_MIB)])


def _build_figures(current: _MeteredPair, baseline: _MeteredPair | None) -> list[Figure]:
    def summarize(runs: Sequence[float]) -> float:
        return median(runs[1:])  # The first run is the warm-up.

    figures = []
    for name, goal_s in GIL_GOALS_S.items():
        for kind, goal in (("GIL", goal_s), ("CPU", None)):
            ours, *theirs = (
                summarize((pair.gil_s if kind == "GIL" else pair.cpu_s)[name])
                for pair in filter(None, (current, baseline))
            )
            unit = "s/GiB" + "".join(f" (baseline {value:.3g})" for value in theirs)
            figures.append(Figure(f"{name}: {kind}", ours, unit, at_most=goal))
    if baseline is not None:
        ratio = summarize(current.cpu_s["receiver"]) / summarize(baseline.cpu_s["receiver"])
        figures.append(
            Figure("receiver: CPU vs baseline", ratio, "times", at_most=RECEIVER_CPU_GOAL)
        )
    receiving_s, sending_s = (summarize(current.gil_s[name]) for name in ("receiver", "sender"))
    for name, gil_s in (("receiving", receiving_s), ("also sending", receiving_s + sending_s)):
        figures.append(Figure(f"computed ceiling when {name}", 8 * GIB / gil_s / 1e9, "Gbit/s"))
    return figures
