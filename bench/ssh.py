"""Compare `send --hosts` with a parallel rsync loop and a chain of `tar | ssh`.

An ordinary user runs each tool with its default flags and OpenSSH's default cipher. A run lasts
from the start of the command to its exit, and every output is then compared with the source.
The sizes below are those of the default `--size-mib`, and scale with it. `bench/chart.py` draws
the results of a broadcast.
"""

import os
import shlex
import shutil
import signal
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from statistics import median

from bench import directory_data as data
from bench.contenders import build_ssh_chain
from bench.measure import (
    MIB,
    Sample,
    compute_speedup,
    run_interleaved,
    time_concurrent_commands,
    write_random_file,
)
from bench.netns import GOSSIPCACHE_COMMAND, TrafficCounters
from bench.report import BenchmarkParams, Figure, Report
from bench.ssh_hosts import (
    HOME,
    USER_ID,
    SshNetwork,
    create_ssh_network,
    hide_installation,
    install_checkout,
)
from gossipcache.model.units import format_size
from gossipcache.system.build import BUILDS_DIRECTORY

SEND, RSYNC, TAR = "gossipcache send", "parallel rsync loop", "chained tar over SSH"
BASELINE = "baseline's send"
LINK_MBIT_PER_S = 100
MAX_BASELINE_RATIO = 1.15
SMALL_FILE_COUNT, SMALL_FILE_BYTES = 5000, 4000
CHANGED_FILE_COUNT = 100
_NAME = "model"
_OUTPUT_DIRECTORIES = {SEND: "send", RSYNC: "rsync", TAR: "tar", BASELINE: "baseline"}
_BASELINE_SCRIPT = "baseline-gossipcache"

_Samples = Mapping[str, Sequence[Sample]]


class _Testbed:
    """A sender and its hosts, on which each tool has an output directory of its own."""

    def __init__(self, machines: SshNetwork) -> None:
        self._network, self._sender, self._hosts = machines
        self.source = self._sender.directory / _NAME
        self.traffic: dict[str, list[list[TrafficCounters]]] = defaultdict(list)
        """For each tool and run, the traffic of the sender and then that of each host."""
        for host in self._hosts:
            host.run("mkdir", *_OUTPUT_DIRECTORIES.values())

    def install_baseline(self, checkout: Path) -> None:
        """Give each machine a script that runs another commit. The user must be able to read it."""
        install_checkout(self._network, _BASELINE_SCRIPT, checkout)

    def uninstall(self) -> None:
        """Remove gossipcache from the hosts, so that the next `send` has to copy it there."""
        for host in self._hosts:
            host.run("rm", "-rf", BUILDS_DIRECTORY)

    def hide_installation(self) -> None:
        for host in self._hosts:
            hide_installation(self._network, host)

    def limit_links(self, mbit_per_s: int = LINK_MBIT_PER_S, *, only_sender: bool = False) -> None:
        for machine in self._network.machines[: 1 if only_sender else None]:
            self._network.limit_bandwidth(machine, mbit_per_s * 1_000_000 // 8)

    def place_files(self, tool: str, names_by_host: Sequence[Sequence[str]]) -> None:
        """Give the first hosts some of the source's files, as an interrupted copy would have."""
        for output, names in zip(self._list_outputs(tool), names_by_host, strict=False):
            output.mkdir()
            for name in names:
                shutil.copy2(self.source / name, output)
            for path in (output, *output.iterdir()):
                os.chown(path, USER_ID, USER_ID)

    def interrupt_copy(self, tool: str, sent_bytes: float) -> None:
        """Start a run of `tool`, and press Ctrl-C once the sender has sent `sent_bytes`."""
        limit = self._sender.read_traffic().sent_bytes + sent_bytes
        processes = [self._sender.start_process(*words) for words in self._build_commands(tool)]
        while self._sender.read_traffic().sent_bytes < limit:
            if any(process.poll() is not None for process in processes):
                raise RuntimeError(f"{tool} ended before it could be interrupted")
            time.sleep(0.02)
        for process in processes:
            process.send_signal(signal.SIGINT)
            process.wait()

    def time_update(self, tool: str) -> Sample:
        """Time one run of `tool` over its earlier outputs, and verify them."""
        machines = self._network.machines
        commands = [[*self._sender.enter, *command] for command in self._build_commands(tool)]
        counters = [machine.read_traffic() for machine in machines]
        sample = time_concurrent_commands(commands)
        traffic = []
        for machine, before in zip(machines, counters, strict=True):
            after = machine.read_traffic()
            received_bytes = after.received_bytes - before.received_bytes
            traffic.append(TrafficCounters(received_bytes, after.sent_bytes - before.sent_bytes))
        self.traffic[tool].append(traffic)
        for output in self._list_outputs(tool):
            data.verify_copy(self.source, output)
        return sample

    def time_copy(self, tool: str) -> Sample:
        """Time one run of `tool`, and remove its outputs so that the next one starts afresh."""
        sample = self.time_update(tool)
        for output in self._list_outputs(tool):
            data.remove(output)
        return sample

    def _list_outputs(self, tool: str) -> list[Path]:
        return [host.directory / _OUTPUT_DIRECTORIES[tool] / _NAME for host in self._hosts]

    def _build_commands(self, tool: str) -> list[list[str]]:
        names = [host.name for host in self._hosts]
        directory = f"{HOME}/{_OUTPUT_DIRECTORIES[tool]}"
        arguments = ["send", "-q", _NAME, "--hosts", ",".join(names), "--to", directory]
        if tool == SEND:
            return [[*GOSSIPCACHE_COMMAND, *arguments]]
        if tool == BASELINE:
            script = f"{HOME}/{_BASELINE_SCRIPT}"
            return [[script, *arguments, "--remote-command", script]]
        if tool == RSYNC:
            return [["rsync", "-a", _NAME, f"{name}:{directory}"] for name in names]
        unpack = shlex.join(["tar", "-xC", directory])
        chain = build_ssh_chain([(["ssh", name], unpack) for name in names])
        return [["sh", "-c", f"tar -c {_NAME} | {chain}"]]


@contextmanager
def _create_testbed(job: BenchmarkParams, host_count: int) -> Iterator[_Testbed]:
    directory = job.directory / "machines"
    with create_ssh_network(directory, host_count) as machines:
        testbed = _Testbed(machines)
        if job.baseline is not None:
            testbed.install_baseline(job.baseline)
        yield testbed
    data.remove(directory)


def measure_ssh(job: BenchmarkParams) -> Report:
    """Compare `send --hosts` with a parallel rsync loop and a chain of `tar | ssh`."""
    figures = []
    for part in job.parts or PARTS:
        job.log(part)
        figures += _MEASURE_PART[part](job)
    return Report(figures)


def _measure_broadcast(
    job: BenchmarkParams,
    *,
    host_count: int,
    nominal_mib: int,
    max_tar_ratio: float,
    min_rsync_speedup: float | None = None,
    max_copies: float | None = None,
) -> list[Figure]:
    size_bytes = _scale(job, nominal_mib * MIB)
    with _create_testbed(job, host_count) as testbed:
        # The links set the pace, so a tiny file warms up as well as a round of several minutes.
        testbed.source.write_text("hello\n")
        testbed.time_copy(SEND)
        testbed.traffic.clear()
        write_random_file(testbed.source, size_bytes)
        testbed.limit_links()
        contenders = {tool: partial(testbed.time_copy, tool) for tool in (SEND, RSYNC, TAR)}
        warm_bytes = 2 * host_count * size_bytes
        samples = run_interleaved(
            contenders, job.runs, job.log, warm_bytes=warm_bytes, warm_up=False
        )
    case = f"{size_bytes / MIB:g} MiB to {host_count} hosts at {LINK_MBIT_PER_S} Mbit/s"
    figures = _summarize_times(case, samples, min_rsync_speedup=min_rsync_speedup)
    tar_ratio = 1 / compute_speedup(samples, SEND, TAR)
    figures.append(Figure(f"{case}: duration against tar", tar_ratio, "times", None, max_tar_ratio))
    return figures + _summarize_copies(case, testbed, size_bytes, max_copies)


def _measure_used_hosts(
    job: BenchmarkParams,
    *,
    case: str,
    host_count: int,
    prepare: Callable[[_Testbed, str], None],
    max_copies: float,
    sender_mbit_per_s: int = LINK_MBIT_PER_S,
) -> list[Figure]:
    """Count what the source sends of a model, after `prepare` has given the hosts some of it."""
    size_bytes = _scale(job, 192 * MIB)
    with _create_testbed(job, host_count) as testbed:
        data.create_model(testbed.source, size_bytes)
        (testbed.source / "README.md").write_text("hello\n")
        testbed.limit_links(sender_mbit_per_s, only_sender=True)

        def prepare_and_copy(tool: str) -> Sample:
            prepare(testbed, tool)
            return testbed.time_copy(tool)

        contenders = {tool: partial(prepare_and_copy, tool) for tool in (SEND, RSYNC)}
        warm_bytes = 2 * host_count * size_bytes
        samples = run_interleaved(
            contenders, job.runs, job.log, warm_bytes=warm_bytes, warm_up=False
        )
    figures = _summarize_times(case, samples)
    return figures + _summarize_copies(case, testbed, size_bytes, max_copies)


def _place_leftovers(testbed: _Testbed, tool: str) -> None:
    testbed.place_files(tool, [["config.json"], ["README.md"]])


def _complete_two_hosts(testbed: _Testbed, tool: str) -> None:
    testbed.place_files(tool, [os.listdir(testbed.source)] * 2)


def _interrupt_and_edit(testbed: _Testbed, tool: str) -> None:
    size_bytes = sum(path.stat().st_size for path in data.walk_files(testbed.source))
    testbed.interrupt_copy(tool, 0.7 * size_bytes)
    data.edit_config(testbed.source)


def _measure_against_rsync(
    job: BenchmarkParams,
    *,
    case: str,
    create: Callable[[BenchmarkParams, Path], None],
    edit: Callable[[Path], None] | None = None,
    host_count: int = 1,
    max_ratio: float | None = None,
) -> list[Figure]:
    """Time first copies of what `create` makes, or with `edit` its updates."""
    with _create_testbed(job, host_count) as testbed:
        create(job, testbed.source)

        def run(tool: str) -> Sample:
            if edit is None:
                return testbed.time_copy(tool)
            edit(testbed.source)
            return testbed.time_update(tool)  # The warm-up round makes the first copies.

        samples = _time_tools(job, run, _add_baseline(job, SEND, RSYNC))
    ratio = 1 / compute_speedup(samples, SEND, RSYNC)
    figure = Figure(f"{case}: duration against rsync", ratio, "times", at_most=max_ratio)
    return [*_summarize_times(case, samples), figure]


def _measure_pull(job: BenchmarkParams) -> list[Figure]:
    """Time a pull beside rsync's, and beside the same `send` in the other direction."""
    size_bytes, push = _scale(job, 128 * MIB), "the other direction"
    with create_ssh_network(job.directory / "machines", 1) as (_, laptop, (host,)):
        for machine in (laptop, host):
            write_random_file(machine.directory / _NAME, size_bytes)
        send = [*GOSSIPCACHE_COMMAND, "send", "-q"]
        commands = {
            SEND: [*send, f"{host.name}:{_NAME}", "--to", "output"],
            push: [*send, _NAME, "--to", f"{host.name}:output"],
            RSYNC: ["rsync", "-a", f"{host.name}:{_NAME}", "output/"],
        }

        def run(tool: str) -> Sample:
            source, target = (laptop, host) if tool == push else (host, laptop)
            sample = time_concurrent_commands([[*laptop.enter, *commands[tool]]])
            data.verify_copy(source.directory / _NAME, target.directory / "output" / _NAME)
            data.remove(target.directory / "output")
            return sample

        samples = _time_tools(job, run, list(commands))
    data.remove(job.directory / "machines")
    case, ratio = f"a pull of {size_bytes / MIB:g} MiB", 1 / compute_speedup(samples, SEND, push)
    figure = Figure(f"{case}: duration against {push}", ratio, "times", at_most=1.1)
    return [*_summarize_times(case, samples), figure]


def _create_tiny_files(job: BenchmarkParams, source: Path) -> None:
    data.create_dataset(source, max(1, _scale(job, 50_000)), 2000)


def _create_virtualenv(job: BenchmarkParams, source: Path) -> None:
    data.create_virtualenv(source, job.size_bytes / data.FULL_SIZE_BYTES)


def _edit_module(source: Path) -> None:
    modules = data.list_modules(source)
    data.add_line(modules[len(modules) // 2])


def _create_two_files(job: BenchmarkParams, source: Path) -> None:
    source.mkdir()
    write_random_file(source / "weights.bin", _scale(job, 128 * MIB))
    (source / "train.py").write_text("steps = 1\n")


def _measure_many_files(
    job: BenchmarkParams, *, nominal_count: int, file_bytes: int, mbit_per_s: int
) -> list[Figure]:
    file_count = max(1, _scale(job, nominal_count))
    size_bytes = file_count * file_bytes
    with _create_testbed(job, 3) as testbed:
        for number in range(file_count):
            path = testbed.source / str(number // data.FILES_PER_DIRECTORY) / str(number)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(os.urandom(file_bytes))
        testbed.limit_links(mbit_per_s)
        samples = _time_tools(job, testbed.time_copy, _add_baseline(job, SEND, RSYNC), size_bytes)
    case = f"{file_count} files of {format_size(file_bytes)} to 3 hosts at {mbit_per_s} Mbit/s"
    return _summarize_times(case, samples) + _summarize_copies(case, testbed, size_bytes, None)


def _add_baseline(job: BenchmarkParams, *tools: str) -> Sequence[str]:
    return tools if job.baseline is None else (*tools, BASELINE)


def _summarize_copies(
    case: str, testbed: _Testbed, size_bytes: int, max_copies: float | None
) -> list[Figure]:
    figures = []
    for tool, runs in testbed.traffic.items():
        copies = median(sender.sent_bytes for sender, *_ in runs) / size_bytes
        goal = max_copies if tool == SEND else None
        figures.append(Figure(f"{case}: source's upload, {tool}", copies, "copies", at_most=goal))
    return figures


def _measure_large_file(job: BenchmarkParams) -> list[Figure]:
    size_bytes = _scale(job, 4096 * MIB)
    with _create_testbed(job, 1) as testbed:
        write_random_file(testbed.source, size_bytes)
        tools = _add_baseline(job, SEND, RSYNC, TAR)
        samples = _time_tools(job, testbed.time_copy, tools, size_bytes)
    case = f"{size_bytes / MIB:g} MiB to 1 host, unlimited"
    return _summarize_times(case, samples, min_rsync_speedup=1.0)


def _measure_tiny_file(job: BenchmarkParams) -> list[Figure]:
    with _create_testbed(job, 1) as testbed:
        testbed.source.write_text("hello\n")
        samples = _time_tools(job, testbed.time_copy, (SEND, RSYNC, TAR))
    return _summarize_times("6 bytes to 1 host", samples, max_s=2.5)


def _measure_bare_host(job: BenchmarkParams) -> list[Figure]:
    with _create_testbed(job, 1) as testbed:
        testbed.source.write_text("hello\n")
        testbed.hide_installation()

        def install_and_copy(tool: str) -> Sample:
            testbed.uninstall()
            return testbed.time_copy(tool)

        samples = _time_tools(job, install_and_copy, (SEND, RSYNC))
    case = "6 bytes to 1 host without gossipcache"
    upload_mb = median(sender.sent_bytes for sender, _ in testbed.traffic[SEND]) / 1e6
    upload = Figure(f"{case}: upload", upload_mb, "MB", at_most=30)
    return [*_summarize_times(case, samples, max_s=10), upload]


def _measure_unchanged_model(job: BenchmarkParams) -> list[Figure]:
    with _create_testbed(job, 4) as testbed:
        data.create_model(testbed.source, job.size_bytes)
        # The warm-up round makes the first copies.
        samples = _time_tools(job, testbed.time_update, (SEND, RSYNC))
    case = f"unchanged model of {job.size_bytes / MIB:g} MiB on 4 hosts"
    return _summarize_times(case, samples, max_s=2.0)


def _measure_changed_files(job: BenchmarkParams) -> list[Figure]:
    file_count = max(CHANGED_FILE_COUNT, _scale(job, SMALL_FILE_COUNT))
    with _create_testbed(job, 2) as testbed:
        data.create_dataset(testbed.source, file_count, SMALL_FILE_BYTES)
        changed = Random(0).sample(sorted(data.walk_files(testbed.source)), CHANGED_FILE_COUNT)
        random = Random(1)

        def change_and_update(tool: str) -> Sample:
            # rsync would overlook a file that has the same size and changed in the same second.
            size_bytes = SMALL_FILE_BYTES + len(testbed.traffic[tool])
            for path in changed:
                path.write_bytes(random.randbytes(size_bytes))
            return testbed.time_update(tool)

        # The warm-up round makes the first copies.
        samples = _time_tools(job, change_and_update, (SEND, RSYNC))
    case = f"{CHANGED_FILE_COUNT} of {file_count} small files changed on 2 hosts"
    figures = _summarize_times(case, samples)
    max_mib = round(1 + CHANGED_FILE_COUNT * SMALL_FILE_BYTES / MIB, 2)
    for tool in samples:
        downloads_mib = []
        for _, *hosts in testbed.traffic[tool][1:]:
            downloads_mib.append(max(host.received_bytes for host in hosts) / MIB)
        figure = Figure(f"{case}: a host's download, {tool}", median(downloads_mib), "MiB")
        figures.append(replace(figure, at_most=max_mib) if tool == SEND else figure)
    return figures


def _scale(job: BenchmarkParams, nominal: int) -> int:
    return nominal * job.size_bytes // data.FULL_SIZE_BYTES


def _time_tools(
    job: BenchmarkParams, run: Callable[[str], Sample], tools: Sequence[str], size_bytes: int = 0
) -> _Samples:
    contenders = {tool: partial(run, tool) for tool in tools}
    return run_interleaved(contenders, job.runs, job.log, warm_bytes=size_bytes + 512 * MIB)


def _summarize_times(
    case: str,
    samples: _Samples,
    *,
    max_s: float | None = None,
    min_rsync_speedup: float | None = None,
) -> list[Figure]:
    """Report each tool's median time and range, and our speedup over rsync."""
    figures = []
    for tool, runs in samples.items():
        times_s = [run.seconds for run in runs]
        unit = f"s ({min(times_s):.3g} to {max(times_s):.3g})"
        goal = max_s if tool == SEND else None
        figures.append(Figure(f"{case}: {tool}", median(times_s), unit, at_most=goal))
    speedup = compute_speedup(samples, SEND, RSYNC)
    figures.append(Figure(f"{case}: speedup over rsync", speedup, "times", min_rsync_speedup))
    if BASELINE in samples:
        ratio = 1 / compute_speedup(samples, SEND, BASELINE)
        name = f"{case}: duration against the baseline"
        figures.append(Figure(name, ratio, "times", at_most=MAX_BASELINE_RATIO))
    return figures


_MEASURE_PART: Mapping[str, Callable[[BenchmarkParams], list[Figure]]] = {
    "eight-hosts": partial(
        _measure_broadcast, host_count=8, nominal_mib=256, max_tar_ratio=1.25, min_rsync_speedup=5
    ),
    "four-hosts": partial(
        _measure_broadcast, host_count=4, nominal_mib=128, max_tar_ratio=1.3, max_copies=1.15
    ),
    "leftovers": partial(
        _measure_used_hosts,
        case="3 hosts with different leftovers",
        host_count=3,
        prepare=_place_leftovers,
        max_copies=1.15,
    ),
    "new-host": partial(
        _measure_used_hosts,
        case="a new host beside 2 complete ones, source at 20 Mbit/s",
        host_count=3,
        prepare=_complete_two_hosts,
        max_copies=0.15,
        sender_mbit_per_s=20,
    ),
    "rerun": partial(
        _measure_used_hosts,
        case="a rerun after Ctrl-C at 70 % and an edit",
        host_count=1,
        prepare=_interrupt_and_edit,
        max_copies=0.4,
    ),
    "tiny-files": partial(
        _measure_against_rsync,
        case="50,000 files of 2 kB to 1 host",
        create=_create_tiny_files,
        max_ratio=1.25,
    ),
    "tiny-files-three-hosts": partial(
        _measure_against_rsync,
        case="50,000 files of 2 kB to 3 hosts",
        create=_create_tiny_files,
        host_count=3,
    ),
    "virtualenv": partial(
        _measure_against_rsync,
        case="a virtualenv to 1 host",
        create=_create_virtualenv,
        max_ratio=1.5,
    ),
    "virtualenv-line": partial(
        _measure_against_rsync,
        case="one line of a virtualenv changed on 1 host",
        create=_create_virtualenv,
        edit=_edit_module,
        max_ratio=2.0,
    ),
    "one-line": partial(
        _measure_against_rsync,
        case="one line of two files changed on 1 host",
        create=_create_two_files,
        edit=lambda source: data.add_line(source / "train.py"),
        max_ratio=1.6,
    ),
    "medium-file": partial(
        _measure_against_rsync,
        case="128 MiB to 1 host",
        create=lambda job, source: write_random_file(source, _scale(job, 128 * MIB)),
        max_ratio=1.4,
    ),
    "pull": _measure_pull,
    "many-shards": partial(
        _measure_many_files, nominal_count=60, file_bytes=16 * MIB, mbit_per_s=500
    ),
    "small-files": partial(
        _measure_many_files, nominal_count=20_000, file_bytes=10_000, mbit_per_s=500
    ),
    "large-file": _measure_large_file,
    "unchanged": _measure_unchanged_model,
    "tiny-file": _measure_tiny_file,
    "bare-host": _measure_bare_host,
    "changed-files": _measure_changed_files,
}
PARTS = tuple(_MEASURE_PART)
