"""Compare what a user runs, from the first command to the last, with `rsync -a` over SSH.

A first transfer of a directory, or to several machines, also has `tar | ssh` as a rival. Its
receivers form a chain, in which each passes the stream on while it unpacks.

Machines are network namespaces, traffic is encrypted, and all flags are the defaults. Each case is
also timed until the nodes are idle and sync(2) has returned, because both tools exit before all of
their writes have reached the disk.

The nodes of a `--baseline` run on the same machines, and take turns with the other contenders.
"""

import os
import shlex
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median

from bench import directory_data as data
from bench.contenders import NODE_PORT, SshServer, build_ssh_chain, run_sshd, time_disk_write
from bench.measure import (
    MIB,
    Contender,
    Sample,
    compute_speedup,
    run_interleaved,
    time_concurrent_commands,
    write_random_file,
)
from bench.netns import Network, create_network
from bench.nodes import (
    BASELINE_PREFIX,
    NodeProcess,
    forget_entry,
    run_cluster,
    time_commands,
    use_checkout,
    wait_until_idle,
)
from bench.report import BenchmarkParams, Figure, Report, build_memory_figure

PARTS = ("file", "gigabit", "model", "virtualenv", "shards", "four-machines")
SHARDS_PER_FILE_SIZE = 8
"""The shards together are this many times as large as the single file."""
SOURCE_LINK_BYTES_PER_S = 125_000_000
MAX_FILE_EXPORT_RATIO, MAX_GIGABIT_EXPORT_RATIO = 0.7, 1.0
"""Relative to rsync."""
MAX_MODEL_IMPORT_RATIO = 1.15
"""Relative to the import of one file of the same size."""
MAX_VIRTUALENV_EXPORT_RATIO, MAX_LINE_EXPORT_RATIO = 0.9, 0.55
"""Relative to `--baseline` 657e7455, which compared an output several times."""
_NAME = "bench"
_RSYNC = "rsync"
_TAR = "tar over SSH"

_Samples = Mapping[str, Sequence[Sample]]


@dataclass(frozen=True)
class Testbed:
    """A sender and its receivers, each with a node and sshd."""

    network: Network
    nodes: Sequence[NodeProcess]
    ssh_servers: Sequence[SshServer]
    baseline: Testbed | None = None
    """The same machines, with the nodes of another commit."""
    output_name: str = "output"

    def label_builds(self, name: str) -> dict[str, Testbed]:
        """Return this testbed and its baseline, by the names of their contenders."""
        if self.baseline is None:
            return {name: self}
        return {name: self, BASELINE_PREFIX + name: self.baseline}

    def build_contenders(self, name: str, source: Path) -> dict[str, Contender]:
        """Return a first import and export of `source` for each build, and rsync's copy."""
        contenders = {
            label: build.reset_after(build.time_import_and_export, source)
            for label, build in self.label_builds(name).items()
        }
        return contenders | {_RSYNC: self.reset_after(self.time_rsync, source)}

    @property
    def outputs(self) -> list[Path]:
        return [machine.directory / self.output_name for machine in self.network.machines[1:]]

    def time_import_and_export(self, source: Path, *flags: str, is_update: bool = False) -> Sample:
        return self._finish(self.run_import_and_export(source, *flags, is_update=is_update), source)

    def run_import_and_export(self, source: Path, *flags: str, is_update: bool = False) -> Sample:
        """Time `import` with `flags` and then `export`, without verifying the outputs."""
        import_flags, export_flags = (["--replace"], ["--overwrite"]) if is_update else ([], [])
        imported = self.time_import(source, *import_flags, *flags)
        exports = [
            node.build_command("export", "-i", _NAME, "-O", str(output), "-q", *export_flags)
            for node, output in zip(self.nodes[1:], self.outputs, strict=True)
        ]
        exported = time_commands(self.nodes, exports)
        return replace(
            exported,
            seconds=imported.seconds + exported.seconds,
            cpu_s=imported.cpu_s + exported.cpu_s,
            sender_peak_mib=max(imported.sender_peak_mib, exported.sender_peak_mib),
            import_s=imported.seconds,
        )

    def time_import(self, source: Path, *flags: str) -> Sample:
        command = self.nodes[0].build_command("import", "-i", _NAME, str(source), "-q", *flags)
        return time_commands(self.nodes, [command])

    def time_rsync(self, source: Path) -> Sample:
        return self._finish(self.run_rsync(source, self.outputs), source)

    def run_rsync(self, source: Path, outputs: Sequence[Path]) -> Sample:
        ssh = self.ssh_servers[0]
        remote = f"{ssh.destination}:{source}{'/' if source.is_dir() else ''}"
        commands = [
            [*machine.enter, "rsync", "-a", "-e", ssh.remote_shell, remote, str(output)]
            for machine, output in zip(self.network.machines[1:], outputs, strict=True)
        ]
        return time_concurrent_commands(commands)

    def time_tar_chain(self, source: Path) -> Sample:
        """Time `tar | ssh`, where each receiver also forwards the stream to the next one."""
        hops = []
        for ssh, output in zip(self.ssh_servers[1:], self.outputs, strict=True):
            path = shlex.quote(str(output))
            script = f"mkdir {path} && tar -xC {path}" if source.is_dir() else f"tar -xO > {path}"
            hops.append((["ssh", *ssh.options, ssh.destination], script))
        forward = build_ssh_chain(hops)
        directory, member = (source, ".") if source.is_dir() else (source.parent, source.name)
        pack = shlex.join(["tar", "-cC", str(directory), member])
        command = [*self.network.machines[0].enter, "sh", "-c", f"{pack} | {forward}"]
        return self._finish(time_concurrent_commands([command]), source)

    def _finish(self, sample: Sample, source: Path) -> Sample:
        """Add the time of the background writes to `sample`, and verify the outputs."""
        started = time.perf_counter()
        for node in self.nodes:
            node.wait_for_downloads()
        os.sync()
        sample = replace(sample, background_s=time.perf_counter() - started)
        for output in self.outputs:
            data.verify_copy(source, output)
        return sample

    def reset(self) -> None:
        """Remove the outputs and the cached copies, so that the next run transfers everything."""
        for output in self.outputs:
            subprocess.run(["rm", "-rf", output], check=True)
        if self.nodes[0].run_command("ls", "--local")["entries"]:
            forget_entry(self.nodes, _NAME)

    def reset_after(self, run: Callable[[Path], Sample], source: Path) -> Contender:
        def contender() -> Sample:
            sample = run(source)
            self.reset()
            return sample

        return contender


@contextmanager
def create_testbed(
    directory: Path, receivers: int, baseline: Path | None = None
) -> Iterator[Testbed]:
    """Start a sender and `receivers` other machines, with their files below `directory`."""
    with (
        create_network(directory, 1 + receivers) as network,
        run_cluster(network.machines, directory / "nodes", NODE_PORT) as nodes,
        ExitStack() as stack,
    ):
        ssh_servers = [
            stack.enter_context(run_sshd(directory / f"ssh-{machine.name}", machine))
            for machine in network.machines
        ]
        testbed = Testbed(network, nodes, ssh_servers)
        if baseline is not None:
            machines = [use_checkout(machine, baseline) for machine in network.machines]
            cluster = run_cluster(machines, directory / "baseline", NODE_PORT + 1)
            other = replace(testbed, nodes=stack.enter_context(cluster), output_name="baseline")
            testbed = replace(testbed, baseline=other)
        yield testbed


def measure_everyday(job: BenchmarkParams) -> Report:
    """Compare `import` + `export` with rsync, for files and directories."""
    parts, file = job.parts or PARTS, job.directory / "file"
    if {"file", "gigabit", "model", "four-machines"}.intersection(parts):
        write_random_file(file, job.size_bytes)
    figures = []
    with create_testbed(job.directory / "pair", 1, job.baseline) as testbed:
        if "file" in parts:
            figures += _measure_file(job, testbed, file)
        if "gigabit" in parts:
            figures += _measure_gigabit(job, testbed, file)
        if "model" in parts:
            figures += _measure_model(job, testbed, file)
        if "virtualenv" in parts:
            figures += _measure_virtualenv(job, testbed)
        if "shards" in parts:
            figures += _measure_shards(job, testbed)
    if "four-machines" in parts:
        data.remove(job.directory / "pair")
        with create_testbed(job.directory / "five", 4, job.baseline) as testbed:
            figures += _measure_four_receivers(job, testbed, file)
    return Report(figures)


def _measure_file(job: BenchmarkParams, testbed: Testbed, file: Path) -> list[Figure]:
    name, disk = "file", "disk write and sync"
    contenders = testbed.build_contenders(name, file)
    contenders[disk] = partial(time_disk_write, job.directory / "written", job.size_bytes)
    samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=5 * job.size_bytes)
    return [
        *_compare_with_rsync(samples, name, 1.2),
        *_compare_steps(samples, name, max_rsync_ratio=MAX_FILE_EXPORT_RATIO),
        build_memory_figure(samples, [name]),
        Figure(disk, job.size_bytes / MIB / median(run.seconds for run in samples[disk]), "MiB/s"),
    ]


def _measure_gigabit(job: BenchmarkParams, testbed: Testbed, file: Path) -> list[Figure]:
    name, sender = "file at 1 Gbit/s", testbed.network.machines[0]
    testbed.network.limit_bandwidth(sender, SOURCE_LINK_BYTES_PER_S)
    contenders = testbed.build_contenders(name, file)
    samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=5 * job.size_bytes)
    testbed.network.remove_bandwidth_limit(sender)
    return [
        *_compare_with_rsync(samples, name),
        *_compare_steps(samples, name, max_rsync_ratio=MAX_GIGABIT_EXPORT_RATIO),
    ]


def _measure_model(job: BenchmarkParams, testbed: Testbed, file: Path) -> list[Figure]:
    """Time a first transfer of shards that are together as large as `file`."""
    name, single, source = "directory of shards", "one file", job.directory / "model"
    data.create_model(source, job.size_bytes)

    def import_file() -> Sample:
        sample = testbed.time_import(file)
        forget_entry(testbed.nodes[:1], _NAME)
        return sample

    contenders = testbed.build_contenders(name, source)
    contenders[single] = import_file
    samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=5 * job.size_bytes)
    data.remove(source)
    imports = {name: _select_imports(samples[name]), single: samples[single]}
    return [
        *_compare_with_rsync(samples, name),
        *_compare_steps(samples, name),
        _compare_durations(imports, name, single, "import", MAX_MODEL_IMPORT_RATIO),
    ]


def _measure_virtualenv(job: BenchmarkParams, testbed: Testbed) -> list[Figure]:
    source = job.directory / "virtualenv"
    data.create_virtualenv(source, job.size_bytes / data.FULL_SIZE_BYTES)
    modules = data.list_modules(source)
    updates: dict[str, list[Sample]] = {}
    first, second = "virtualenv", "one line of the virtualenv"

    def copy_and_update(name: str, build: Testbed, copy: Contender, update: Contender) -> Sample:
        sample = copy()
        data.add_line(modules[len(modules) // 2])
        updates.setdefault(name, []).append(update())
        build.reset()
        return sample

    contenders: dict[str, Contender] = {}
    for prefix, build in testbed.label_builds("").items():
        copy = partial(build.time_import_and_export, source, "--times")  # As rsync -a does.
        update = partial(copy, is_update=True)
        contenders[prefix + first] = partial(copy_and_update, prefix + second, build, copy, update)
    rsync = partial(testbed.time_rsync, source)
    contenders[_RSYNC] = partial(copy_and_update, _RSYNC, testbed, rsync, rsync)
    contenders[_TAR] = testbed.reset_after(testbed.time_tar_chain, source)
    file_count, size_bytes = data.measure_files(source)
    samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=8 * size_bytes)
    updates = {name: runs[1:] for name, runs in updates.items()}  # Without the warm-up round.
    return [
        Figure(f"virtualenv of {file_count} files", size_bytes / MIB, "MiB"),
        *_compare_with_rsync(samples, first, 0.8),
        _compare(samples, first, _TAR, f"{first}, against {_TAR}"),
        *_compare_steps(samples, first, max_baseline_ratio=MAX_VIRTUALENV_EXPORT_RATIO),
        *_compare_with_rsync(updates, second, 0.35),
        *_compare_steps(updates, second, max_baseline_ratio=MAX_LINE_EXPORT_RATIO),
    ]


def _measure_shards(job: BenchmarkParams, testbed: Testbed) -> list[Figure]:
    """Time updates of `config.json`. The shards are transferred and verified only once."""
    source, rsync_output = job.directory / "model", job.directory / "rsync-model"
    size_bytes = SHARDS_PER_FILE_SIZE * job.size_bytes
    data.create_model(source, size_bytes)
    # rsync needs only matching sizes and times, so links can stand in for its first transfer.
    subprocess.run(["cp", "--archive", "--link", source, rsync_output], check=True)

    def update(build: Testbed, run: Contender, output: Path) -> Sample:
        data.edit_config(source)
        sample = run()
        data.verify_copy(source / "config.json", output / "config.json")
        wait_until_idle(build.nodes)
        return sample

    name = f"config.json beside {size_bytes / 2**30:g} GiB of shards"
    contenders: dict[str, Contender] = {}
    for label, build in testbed.label_builds(name).items():
        build.run_import_and_export(source)
        wait_until_idle(build.nodes)
        ours = partial(build.run_import_and_export, source, is_update=True)
        contenders[label] = partial(update, build, ours, build.outputs[0])
    rsync = partial(testbed.run_rsync, source, [rsync_output])
    contenders[_RSYNC] = partial(update, testbed, rsync, rsync_output)
    samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=64 * MIB)
    for shard in source.glob("*.safetensors"):
        data.verify_copy(shard, testbed.outputs[0] / shard.name)
    data.remove(source)
    data.remove(rsync_output)
    ours_s, rsync_s = (median(run.seconds for run in samples[key]) for key in (name, _RSYNC))
    total = Figure(name, ours_s, f"s (rsync {rsync_s:.2f} s)", at_most=2.0)
    return [total, *_compare_steps(samples, name)]


def _measure_four_receivers(job: BenchmarkParams, testbed: Testbed, file: Path) -> list[Figure]:
    testbed.network.limit_bandwidth(testbed.network.machines[0], SOURCE_LINK_BYTES_PER_S)
    name = "file to four machines"
    contenders = testbed.build_contenders(name, file)
    contenders[_TAR] = testbed.reset_after(testbed.time_tar_chain, file)
    samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=5 * job.size_bytes)
    return [
        *_compare_with_rsync(samples, name, 2.5),
        _compare(samples, name, _TAR, f"{name}, against a chain of {_TAR}"),
        *_compare_steps(samples, name),
    ]


def _compare_steps(
    samples: _Samples,
    name: str,
    *,
    max_rsync_ratio: float | None = None,
    max_baseline_ratio: float | None = None,
) -> list[Figure]:
    """Report the import and the export apart. The goals are those of the export."""
    imports = {key: _select_imports(runs) for key, runs in samples.items()}
    exports = {key: _select_exports(runs) for key, runs in samples.items()}
    figures = [
        Figure(f"{name}: import", median(run.seconds for run in imports[name]), "s"),
        _compare_durations(exports, name, _RSYNC, "export", max_rsync_ratio),
    ]
    if (baseline := BASELINE_PREFIX + name) in samples:
        figures += [
            _compare_durations(imports, name, baseline, "import", None),
            _compare_durations(exports, name, baseline, "export", max_baseline_ratio),
        ]
    return figures


def _select_imports(runs: Sequence[Sample]) -> list[Sample]:
    return [replace(run, seconds=run.import_s) for run in runs]


def _select_exports(runs: Sequence[Sample]) -> list[Sample]:
    """Return `runs` without their imports. A rival has none, and keeps its whole time."""
    return [replace(run, seconds=run.seconds - run.import_s) for run in runs]


def _compare_durations(
    samples: _Samples, ours: str, rival: str, step: str, goal: float | None
) -> Figure:
    label = "the baseline" if rival.startswith(BASELINE_PREFIX) else rival
    ours_s, rival_s = (median(run.seconds for run in samples[key]) for key in (ours, rival))
    unit = f"times as long ({ours_s:.2f} s; {label} {rival_s:.2f} s)"
    ratio = 1 / compute_speedup(samples, ours, rival)
    return Figure(f"{ours}: {step} against {label}", ratio, unit, at_most=goal)


def _compare_with_rsync(samples: _Samples, name: str, goal: float | None = None) -> list[Figure]:
    settled = {
        key: [replace(run, seconds=run.seconds + run.background_s) for run in runs]
        for key, runs in samples.items()
    }
    return [
        replace(_compare(samples, name, _RSYNC, f"{name}, import + export"), at_least=goal),
        _compare(settled, name, _RSYNC, f"{name}, until on disk"),
    ]


def _compare(samples: _Samples, ours: str, rival: str, title: str) -> Figure:
    ours_s, rival_s = (median(run.seconds for run in samples[key]) for key in (ours, rival))
    unit = f"times as fast ({ours_s:.2f} s; {rival} {rival_s:.2f} s)"
    return Figure(title, compute_speedup(samples, ours, rival), unit)
