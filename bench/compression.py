"""Measure what compression between nodes gains on a slow link, and what it costs elsewhere.

`--data` names the directory of a model. The goals are those for SmolLM2-135M in bf16. Without it,
the model is `--size-mib` of normally distributed bf16 numbers, which compress about as well.
"""

from __future__ import annotations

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
from bench.nodes import run_cluster, time_commands, wait_until_idle
from bench.report import BenchmarkParams, Figure, Report
from bench.ssh_hosts import HOME, SshNetwork, create_ssh_network

SEND, EXPORT = "gossipcache send", "gossipcache export"
TAR, TAR_ZSTD = "chained tar over SSH", "chained tar and zstd over SSH"
HOST_COUNT, LINK_MBIT_PER_S = 3, 100
MAX_UPLOAD_SHARE, MAX_TAR_RATIO, MAX_CPU_RATIO = 0.75, 0.95, 1.03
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
    with create_ssh_network(directory, HOST_COUNT) as machines, ExitStack() as stack:
        network, sender, _ = machines
        source = sender.directory / _NAME
        _create_model(job, source)
        _, size_bytes = data.measure_files(source)
        tools: dict[str, Contender] = {
            tool: partial(_time_copy, machines, tool) for tool in (SEND, TAR, TAR_ZSTD)
        }
        tools[EXPORT] = stack.enter_context(
            _start_exports(network.machines, directory / "nodes", source, compression=True)
        )
        tools[SEND]()  # A first run without limits warms up as well as a slow round.
        _limit_links(network, LINK_MBIT_PER_S)

        def count_upload(tool: str) -> Sample:
            before = sender.read_traffic().sent_bytes
            sample = tools[tool]()
            uploads[tool].append(sender.read_traffic().sent_bytes - before)
            return sample

        contenders = {tool: partial(count_upload, tool) for tool in tools}
        warm_bytes = 2 * HOST_COUNT * size_bytes
        samples = run_interleaved(
            contenders, job.runs, job.log, warm_bytes=warm_bytes, warm_up=False
        )
    figures = []
    for tool, runs in samples.items():
        case = f"{size_bytes / MIB:.0f} MiB to {HOST_COUNT} hosts at {LINK_MBIT_PER_S} Mbit/s"
        case += f", {tool}"
        is_ours = tool in (SEND, EXPORT)
        max_ratio, max_share = (MAX_TAR_RATIO, MAX_UPLOAD_SHARE) if is_ours else (None, None)
        ratio, share = 1 / compute_speedup(samples, tool, TAR), median(uploads[tool]) / size_bytes
        figures += [
            Figure(f"{case}: duration", median(run.seconds for run in runs), "s"),
            Figure(f"{case}: duration against tar", ratio, "times", at_most=max_ratio),
            Figure(f"{case}: source's upload", share, "of the size", at_most=max_share),
        ]
    return figures


def _time_copy(machines: SshNetwork, tool: str) -> Sample:
    """Time one run of a tool that works over SSH, and verify and remove its outputs."""
    _, sender, hosts = machines
    for host in hosts:
        host.run("mkdir", "-p", _OUTPUT)
    command = _build_command(tool, [host.name for host in hosts])
    sample = time_concurrent_commands([[*sender.enter, *command]])
    for host in hosts:
        output = host.directory / Path(_OUTPUT).name
        data.verify_copy(sender.directory / _NAME, output / _NAME)
        data.remove(output)
    return sample


def _build_command(tool: str, hosts: Sequence[str]) -> list[str]:
    if tool == SEND:
        arguments = ["send", "-q", _NAME, "--hosts", ",".join(hosts), "--to", _OUTPUT]
        return [*GOSSIPCACHE_COMMAND, *arguments]
    pack, unpack = f"tar -c {_NAME}", shlex.join(["tar", "-xC", _OUTPUT])
    if tool == TAR_ZSTD:
        pack, unpack = f"{pack} | zstd -1", f"zstd -d | {unpack}"
    chain = build_ssh_chain([(["ssh", host], unpack) for host in hosts])
    return ["sh", "-c", f"{pack} | {chain}"]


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
