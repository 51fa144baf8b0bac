"""Measure an export and a reader's seeks over a link with delay and packet loss."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from statistics import median

from bench.contenders import NODE_PORT
from bench.measure import Contender, Sample, run_interleaved, write_random_file
from bench.netns import create_network
from bench.nodes import NodeProcess, list_checkouts, run_cluster, time_commands, use_checkout
from bench.report import BenchmarkParams, Figure, Report

ROUND_TRIP_S = 0.05
LOSS_FRACTION = 0.001
LINK_BYTES_PER_S = 50_000_000
"""400 Mbit/s, which the delay line can forward on one CPU."""
_SEEK_SCRIPT = """
import statistics, sys, time
from gossipcache import Cache
waits_s = []
with Cache(sys.argv[1], start=False) as cache, cache.open("bench") as file:
    size = file.seek(0, 2)
    for tenth in range(9, 4, -1):
        time.sleep(0.7)
        started = time.perf_counter()
        file.seek(size * tenth // 10)
        file.read(65536)
        waits_s.append(time.perf_counter() - started)
print(statistics.mean(waits_s))
"""


def measure_wan(job: BenchmarkParams) -> Report:
    """Time an export and seeks over a link with a 50 ms round trip and 0.1% loss each way."""
    file = job.directory / "file"
    write_random_file(file, job.size_bytes)
    contenders: dict[str, Contender] = {}
    with ExitStack() as stack:
        for name, checkout in list_checkouts(job.baseline).items():
            network = stack.enter_context(create_network(job.directory / name, 2))
            machines = [use_checkout(machine, checkout) for machine in network.machines]
            directory = job.directory / name / "nodes"
            nodes = stack.enter_context(run_cluster(machines, directory, NODE_PORT))
            nodes[0].run_command("import", "-i", "bench", str(file))
            network.limit_bandwidth(network.machines[0], LINK_BYTES_PER_S)
            stack.enter_context(network.add_delay(ROUND_TRIP_S / 2, LOSS_FRACTION))
            contenders[f"export, {name}"] = partial(_time_export, nodes)
            contenders[f"seek, {name}"] = partial(_time_seeks, nodes[1])
        samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=2 * job.size_bytes)
    times_s = {name: median(run.seconds for run in samples[name]) for name in sorted(samples)}
    return Report([Figure(name, seconds, "s") for name, seconds in times_s.items()])


def _time_export(nodes: Sequence[NodeProcess]) -> Sample:
    receiver, output = nodes[1], nodes[1].home.with_name("output")
    sample = time_commands(nodes, [receiver.build_command("export", "bench", str(output), "-q")])
    receiver.wait_for_downloads()
    output.unlink()
    receiver.run_command("delete", "bench", "--local")
    return sample


def _time_seeks(receiver: NodeProcess) -> Sample:
    command = [*receiver.enter, sys.executable, "-c", _SEEK_SCRIPT, str(receiver.home)]
    mean_s = float(subprocess.check_output(command))
    receiver.run_command("delete", "bench", "--local")
    return Sample(mean_s, 0.0)
