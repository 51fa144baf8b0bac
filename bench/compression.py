"""Measure what compression between nodes gains on a slow link, and what it costs elsewhere.

`--data` names the directory of a model. The goals are those for SmolLM2-135M in bf16. Without it,
the model is `--size-mib` of normally distributed bf16 numbers, which compress about as well.
"""

import os
import shlex
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median

from bench import directory_data as data
from bench.contenders import NODE_PORT, build_ssh_chain, warm_page_cache
from bench.delta_data import generate_steps, write_safetensors
from bench.measure import (
    MIB,
    Contender,
    Sample,
    compute_speedup,
    run_interleaved,
    time_concurrent_commands,
    write_random_file,
)
from bench.netns import GOSSIPCACHE_COMMAND, Machine, Network, create_network
from bench.nodes import (
    BASELINE_PREFIX,
    NodeProcess,
    run_cluster,
    time_commands,
    use_checkout,
    wait_until_idle,
)
from bench.report import BenchmarkParams, Figure, Report
from bench.ssh_hosts import HOME, SshNetwork, create_ssh_network, install_checkout

SEND, CLUSTER = "gossipcache send", "gossipcache import + export"
TAR, TAR_ZSTD = "chained tar over SSH", "chained tar + zstd over SSH"
RSYNC = "parallel rsync loop"
LINK_MBIT_PER_S = 100
MAX_UPLOAD_SHARE, MAX_TAR_RATIO, MAX_CPU_RATIO = 0.75, 0.95, 1.03
MAX_BASELINE_RATIO = 1.05
_BASELINE_SCRIPT = "baseline-gossipcache"
_NAME = "model"
_OUTPUT = f"{HOME}/output"


def measure_compression(job: BenchmarkParams) -> Report:
    """Measure what compression gains on a slow link, and what it costs elsewhere."""
    figures = []
    for part in job.parts or PARTS:
        job.log(part)
        directory = job.directory / part
        figures += _MEASURE_PART[part](job, directory)
        data.remove(directory)
    return Report(figures)


def _measure_broadcast(job: BenchmarkParams, directory: Path) -> list[Figure]:
    uploads: dict[str, list[int]] = defaultdict(list)
    cpu_loads: dict[str, list[float]] = defaultdict(list)
    with create_ssh_network(directory, job.host_count) as machines, ExitStack() as stack:
        network, sender, _ = machines
        source = sender.directory / _NAME
        _create_model(job, source)
        _, size_bytes = data.measure_files(source)
        nodes = stack.enter_context(run_cluster(network.machines, directory / "nodes", NODE_PORT))
        clusters, senders = {CLUSTER: nodes}, [SEND]
        if job.baseline is not None:
            install_checkout(network, _BASELINE_SCRIPT, job.baseline)
            senders.append(BASELINE_PREFIX + SEND)
            old_machines = [use_checkout(machine, job.baseline) for machine in network.machines]
            cluster = run_cluster(old_machines, directory / "baseline", NODE_PORT + 1)
            clusters[BASELINE_PREFIX + CLUSTER] = stack.enter_context(cluster)

        def run(tool: str) -> Sample:
            sent_before = sender.read_traffic().sent_bytes
            if tool in clusters:
                sample, cpu_load = _time_import_and_export(clusters[tool], source)
            else:
                sample, cpu_load = _time_copy(machines, tool)
            uploads[tool].append(sender.read_traffic().sent_bytes - sent_before)
            cpu_loads[tool].append(cpu_load)
            return sample

        for tool in senders:
            _time_copy(machines, tool)  # A run without limits warms up as well as a slow round.
        _limit_links(network, LINK_MBIT_PER_S)
        tools = (*senders, *clusters, TAR, TAR_ZSTD, RSYNC)
        contenders = {tool: partial(run, tool) for tool in tools}
        warm_bytes = 2 * job.host_count * size_bytes
        samples = run_interleaved(
            contenders, job.runs, job.log, warm_bytes=warm_bytes, warm_up=False
        )
    case = f"{size_bytes / MIB:.0f} MiB to {job.host_count} hosts at {LINK_MBIT_PER_S} Mbit/s"
    figures = []
    for tool, runs in samples.items():
        is_ours = tool in (SEND, CLUSTER)
        max_ratio, max_share = (MAX_TAR_RATIO, MAX_UPLOAD_SHARE) if is_ours else (None, None)
        ratio, share = 1 / compute_speedup(samples, tool, TAR), median(uploads[tool]) / size_bytes
        figures += [
            Figure(f"{case}: {tool}", median(run.seconds for run in runs), "s"),
            Figure(f"{tool}: duration against tar", ratio, "times", at_most=max_ratio),
            Figure(f"{tool}: source's upload", share, "of the size", at_most=max_share),
            Figure(f"{tool}: load of the CPUs", 100 * median(cpu_loads[tool]), "%"),
        ]
        if BASELINE_PREFIX + tool in samples:
            ratio = 1 / compute_speedup(samples, tool, BASELINE_PREFIX + tool)
            title = f"{tool}: duration against the baseline"
            figures.append(Figure(title, ratio, "times", at_most=MAX_BASELINE_RATIO))
    return figures


def _time_with_cpu_load(*steps: Sequence[list[str]]) -> tuple[Sample, float]:
    """Time steps of concurrent commands, and measure the share of the CPUs that was busy."""
    idle_before_s = _read_idle_time_s()
    seconds = sum(time_concurrent_commands(commands).seconds for commands in steps)
    idle_s = _read_idle_time_s() - idle_before_s
    return Sample(seconds, 0.0), 1 - idle_s / seconds


def _read_idle_time_s() -> float:
    """Return how long the average CPU has been idle or waiting for the disk; see proc_stat(5)."""
    _, _user, _nice, _system, idle, iowait, *_ = Path("/proc/stat").read_text().split()
    return (int(idle) + int(iowait)) / os.sysconf("SC_CLK_TCK") / (os.cpu_count() or 1)


def _time_import_and_export(nodes: Sequence[NodeProcess], source: Path) -> tuple[Sample, float]:
    """Time an import on the first node and exports on the others, and verify and remove those."""
    sender, *receivers = nodes
    outputs = [node.home.with_suffix(".output") for node in receivers]
    imports = [sender.build_command("import", "-i", _NAME, str(source), "-q")]
    exports = []
    for node, output in zip(receivers, outputs, strict=True):
        exports.append(node.build_command("export", _NAME, str(output), "-q"))
    timing = _time_with_cpu_load(imports, exports)
    for output in outputs:
        data.verify_copy(source, output)
        data.remove(output)
    sender.run_command("delete", _NAME)
    wait_until_idle(nodes)
    return timing


def _time_copy(machines: SshNetwork, tool: str) -> tuple[Sample, float]:
    """Time one run of a tool that works over SSH, and verify and remove its outputs."""
    _, sender, hosts = machines
    for host in hosts:
        host.run("mkdir", "-p", _OUTPUT)
    commands = _build_commands(tool, [host.name for host in hosts])
    timing = _time_with_cpu_load([[*sender.enter, *command] for command in commands])
    for host in hosts:
        output = host.directory / Path(_OUTPUT).name
        data.verify_copy(sender.directory / _NAME, output / _NAME)
        data.remove(output)
    return timing


def _build_commands(tool: str, hosts: Sequence[str]) -> list[list[str]]:
    arguments = ["send", "-q", _NAME, "--hosts", ",".join(hosts), "--to", _OUTPUT]
    if tool == SEND:
        return [[*GOSSIPCACHE_COMMAND, *arguments]]
    if tool == BASELINE_PREFIX + SEND:
        script = f"{HOME}/{_BASELINE_SCRIPT}"
        return [[script, *arguments, "--remote-command", script]]
    if tool == RSYNC:
        return [["rsync", "-a", _NAME, f"{host}:{_OUTPUT}"] for host in hosts]
    pack, unpack = f"tar -c {_NAME}", shlex.join(["tar", "-xC", _OUTPUT])
    if tool == TAR_ZSTD:
        pack, unpack = f"{pack} | zstd -1", f"zstd -d | {unpack}"
    chain = build_ssh_chain([(["ssh", host], unpack) for host in hosts])
    return [["sh", "-c", f"{pack} | {chain}"]]


@contextmanager
def _start_exports(
    machines: Sequence[Machine], directory: Path, source: Path, *, compression: bool
) -> Iterator[Contender]:
    """Import `source` on the first machine, and yield a contender that exports it on the others."""
    settings = {"transfer.compression": str(compression).lower()}
    with run_cluster(machines, directory, NODE_PORT + compression, settings=settings) as nodes:
        sender, *receivers = nodes
        sender.run_command("import", "-i", _NAME, str(source))
        outputs = [(node, directory / f"{node.home.name}-output") for node in receivers]

        def run() -> Sample:
            exports = [
                node.build_command("export", "-i", _NAME, "-O", str(output), "-q")
                for node, output in outputs
            ]
            warm_page_cache(sender.home)
            wait_until_idle(nodes)
            sample = time_commands(nodes, exports)
            for node, output in outputs:
                node.wait_for_downloads()
                data.verify_copy(source, output)
                data.remove(output)
                node.run_command("delete", "-i", _NAME, "--local", "--force")
            return sample

        yield run


def _measure_cpu(
    job: BenchmarkParams,
    directory: Path,
    *,
    case: str,
    create: Callable[[BenchmarkParams, Path], None],
    mbit_per_s: int | None,
) -> list[Figure]:
    """Compare the CPU time of an export, including both nodes, with and without compression."""
    with create_network(directory, 2) as network, ExitStack() as stack:
        source = directory / _NAME
        create(job, source)
        contenders = {}
        for name, compression in (("on", True), ("off", False)):
            contenders[name] = stack.enter_context(
                _start_exports(network.machines, directory / name, source, compression=compression)
            )
        for warm_up in contenders.values():
            warm_up()
        if mbit_per_s is not None:
            _limit_links(network, mbit_per_s)
        warm_bytes = 2 * data.measure_files(source)[1]
        samples = run_interleaved(
            contenders, job.runs, job.log, warm_bytes=warm_bytes, warm_up=False
        )
    cpu_s = {name: median(run.cpu_s for run in runs) for name, runs in samples.items()}
    figures = [Figure(f"{case}: compression {name}", cpu_s[name], "CPU s") for name in cpu_s]
    ratio = cpu_s["on"] / cpu_s["off"]
    return [*figures, Figure(f"{case}: CPU time", ratio, "times", at_most=MAX_CPU_RATIO)]


def _create_model(job: BenchmarkParams, directory: Path) -> None:
    if job.data is None:
        weights = next(generate_steps(job.size_bytes, seed=0))
        write_safetensors(directory / "model.safetensors", weights)
    else:
        shutil.copytree(job.data, directory)


def _create_random_data(job: BenchmarkParams, directory: Path) -> None:
    directory.mkdir()
    write_random_file(directory / "random", job.size_bytes)


def _limit_links(network: Network, mbit_per_s: int) -> None:
    for machine in network.machines:
        network.limit_bandwidth(machine, mbit_per_s * 1_000_000 // 8)


_MEASURE_PART: Mapping[str, Callable[[BenchmarkParams, Path], list[Figure]]] = {
    "broadcast": _measure_broadcast,
    "random": partial(
        _measure_cpu, case="random data at 500 Mbit/s", create=_create_random_data, mbit_per_s=500
    ),
    "unshaped": partial(
        _measure_cpu, case="the model on an unshaped link", create=_create_model, mbit_per_s=None
    ),
}
PARTS = tuple(_MEASURE_PART)
