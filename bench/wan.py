"""Compare `send` and `export` with rsync over long links, and time a reader's seeks."""

import filecmp
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench.contenders import NODE_PORT
from bench.measure import (
    Contender,
    Sample,
    run_interleaved,
    time_concurrent_commands,
    write_random_file,
)
from bench.netns import Machine, Network, create_network
from bench.nodes import (
    BASELINE_PREFIX,
    NodeProcess,
    label_checkouts,
    list_checkouts,
    run_cluster,
    time_commands,
    use_checkout,
)
from bench.report import BenchmarkParams, Figure, Report
from bench.ssh_hosts import create_ssh_network, install_checkout


class Link(NamedTuple):
    """A path between two machines. The delay line forwards up to 400 Mbit/s on one CPU."""

    round_trip_s: float
    mbit_per_s: int
    loss_fraction: float
    congestion_control: str = "cubic"


LINKS = {
    "lossy": Link(0.08, 200, 0.0005),
    "lossless": Link(0.16, 400, 0),
    "bbr": Link(0.08, 200, 0.0005, "bbr"),
    "filled": Link(0.04, 100, 0),
}
PARTS = (*LINKS, "seek")
SEEK_LINK = Link(0.05, 400, 0.001)
MAX_LOSSY_RATIOS = {"import + export": 0.2, "push": 0.3, "pull": 0.3}
MAX_BASELINE_RATIO = 1.05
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
    """Compare `send` and `import` + `export` with rsync, over links with delay and loss."""
    figures = []
    for part in job.parts or PARTS:
        figures += _measure_seeks(job) if part == "seek" else _measure_link(job, part)
    return Report(figures)


def shape_link(network: Network, link: Link, stack: ExitStack) -> None:
    """Apply `link`, and give TCP the buffers that most distributions do."""
    for machine in network.machines:
        route = machine.run("ip", "route", "show", "default").stdout.split()
        machine.run("ip", "route", "change", *route, "congctl", link.congestion_control)
        buffers = "net.ipv4.tcp_rmem=4096 131072 6291456", "net.ipv4.tcp_wmem=4096 16384 4194304"
        machine.run("sysctl", *buffers, "net.ipv4.tcp_no_metrics_save=1")
    network.limit_bandwidth(network.machines[0], link.mbit_per_s * 1_000_000 // 8)
    stack.enter_context(network.add_delay(link.round_trip_s / 2, link.loss_fraction))


def _measure_link(job: BenchmarkParams, part: str) -> list[Figure]:
    with ExitStack() as stack:
        network, sender, (host,) = stack.enter_context(create_ssh_network(job.directory / part, 1))
        file = sender.directory / "file"
        write_random_file(file, job.size_bytes)
        (host.directory / "file").hardlink_to(file)
        rsync = ["rsync", "-a", "file", f"{host.name}:out/"]
        contenders: dict[str, Contender] = {"rsync": partial(_time_copy, sender, host, rsync)}
        for index, (prefix, checkout) in enumerate(label_checkouts(job.baseline).items()):
            program = install_checkout(network, f"gossipcache-{index}", checkout)
            send = [program, "send", "-q", "--remote-command", program]
            push = [*send, "file", "--to", f"{host.name}:out"]
            pull = [*send, f"{host.name}:file", "--to", "out"]
            machines = [use_checkout(machine, checkout) for machine in network.machines]
            cluster = run_cluster(machines, job.directory / part / str(index), NODE_PORT + index)
            nodes = stack.enter_context(cluster)
            contenders[f"{prefix}import + export"] = partial(_time_export, nodes, file)
            contenders[f"{prefix}push"] = partial(_time_copy, sender, host, push)
            contenders[f"{prefix}pull"] = partial(_time_copy, sender, sender, pull)
        shape_link(network, LINKS[part], stack)
        samples = run_interleaved(
            contenders, job.runs, job.log, warm_bytes=2 * job.size_bytes, warm_up=False
        )
    return _compare_times(
        part, {name: median(run.seconds for run in runs) for name, runs in samples.items()}
    )


def _compare_times(part: str, times_s: dict[str, float]) -> list[Figure]:
    figures = [Figure(f"{part}: rsync", times_s["rsync"], "s")]
    for name, limit in MAX_LOSSY_RATIOS.items():
        ratio, goal = times_s[name] / times_s["rsync"], limit if part == "lossy" else None
        figures.append(Figure(f"{part}: {name}", ratio, "x rsync's time", at_most=goal))
        if BASELINE_PREFIX + name in times_s:
            ratio = times_s[name] / times_s[BASELINE_PREFIX + name]
            title = f"{part}: {name} against the baseline"
            figures.append(Figure(title, ratio, "x", at_most=MAX_BASELINE_RATIO))
    return figures


def _time_copy(sender: Machine, receiver: Machine, command: Sequence[str]) -> Sample:
    sample = time_concurrent_commands([[*sender.enter, *command]])
    _check_and_remove(receiver.directory / "out/file", sender.directory / "file")
    return sample


def _check_and_remove(output: Path, original: Path) -> None:
    if not filecmp.cmp(output, original, shallow=False):
        raise RuntimeError(f"{output} differs from its source")
    output.unlink()


def _measure_seeks(job: BenchmarkParams) -> list[Figure]:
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
            shape_link(network, SEEK_LINK, stack)
            contenders[f"seek, {name}"] = partial(_time_seeks, nodes[1])
        samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=2 * job.size_bytes)
    times_s = {name: median(run.seconds for run in samples[name]) for name in sorted(samples)}
    return [Figure(name, seconds, "s") for name, seconds in times_s.items()]


def _time_export(nodes: Sequence[NodeProcess], file: Path) -> Sample:
    (source, receiver), output = nodes, nodes[1].home.with_name("output")
    commands = (
        source.build_command("import", "-i", "bench", str(file), "-q"),
        receiver.build_command("export", "bench", str(output), "-q"),
    )
    seconds = sum(time_commands(nodes, [command]).seconds for command in commands)
    receiver.wait_for_downloads()
    _check_and_remove(output, file)
    source.run_command("delete", "bench", "--yes")
    return Sample(seconds, 0.0)


def _time_seeks(receiver: NodeProcess) -> Sample:
    command = [*receiver.enter, sys.executable, "-c", _SEEK_SCRIPT, str(receiver.home)]
    mean_s = float(subprocess.check_output(command))
    receiver.run_command("delete", "bench", "--local")
    return Sample(mean_s, 0.0)
