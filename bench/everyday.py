"""Compare what a user runs, from the first command to the last, with `rsync -a` over SSH.

A first transfer of a directory, or to several machines, also has `tar | ssh` as a rival. Its
receivers form a chain, in which each passes the stream on while it unpacks.

Machines are network namespaces, traffic is encrypted, and all flags are the defaults. Each case is
also timed until the nodes are idle and sync(2) has returned, because both tools exit before all of
their writes have reached the disk.
"""

from __future__ import annotations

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
from bench.nodes import NodeProcess, forget_entry, run_cluster, time_commands, wait_until_idle
from bench.report import BenchmarkParams, Figure, Report, build_memory_figure

PARTS = ("file", "virtualenv", "shards", "four-machines")
SHARDS_PER_FILE_SIZE = 8
"""The shards together are this many times as large as the single file."""
SOURCE_LINK_BYTES_PER_S = 125_000_000
_NAME = "bench"
_RSYNC = "rsync"
_TAR = "tar over SSH"


@dataclass(frozen=True)
class Testbed:
    """A sender and its receivers, each with a node and sshd."""

    network: Network
    nodes: Sequence[NodeProcess]
    ssh_servers: Sequence[SshServer]

    @property
    def outputs(self) -> list[Path]:
        return [machine.directory / "output" for machine in self.network.machines[1:]]

    def time_import_and_export(self, source: Path, *flags: str, is_update: bool = False) -> Sample:
        return self._finish(self.run_import_and_export(source, *flags, is_update=is_update), source)

    def run_import_and_export(self, source: Path, *flags: str, is_update: bool = False) -> Sample:
        """Time `import` with `flags` and then `export`, without verifying the outputs."""
        sender, *receivers = self.nodes
        import_flags, export_flags = (["--replace"], ["--overwrite"]) if is_update else ([], [])
        import_flags += flags
        command = sender.build_command("import", "-i", _NAME, str(source), "-q", *import_flags)
        imported = time_commands(self.nodes, [command])
        exports = [
            node.build_command("export", "-i", _NAME, "-O", str(output), "-q", *export_flags)
            for node, output in zip(receivers, self.outputs, strict=True)
        ]
        exported = time_commands(self.nodes, exports)
        return replace(
            exported,
            seconds=imported.seconds + exported.seconds,
            cpu_s=imported.cpu_s + exported.cpu_s,
            sender_peak_mib=max(imported.sender_peak_mib, exported.sender_peak_mib),
        )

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
def create_testbed(directory: Path, receivers: int) -> Iterator[Testbed]:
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
        yield Testbed(network, nodes, ssh_servers)


def measure_everyday(job: BenchmarkParams) -> Report:
    """Compare `import` + `export` with rsync, for files and directories."""
    parts, file = job.parts or PARTS, job.directory / "file"
    if "file" in parts or "four-machines" in parts:
        write_random_file(file, job.size_bytes)
    figures = []
    with create_testbed(job.directory / "pair", 1) as testbed:
        if "file" in parts:
            figures += _measure_file(job, testbed, file)
        if "virtualenv" in parts:
            figures += _measure_virtualenv(job, testbed)
        if "shards" in parts:
            figures += _measure_shards(job, testbed)
    if "four-machines" in parts:
        data.remove(job.directory / "pair")
        with create_testbed(job.directory / "five", 4) as testbed:
            figures += _measure_four_receivers(job, testbed, file)
    return Report(figures)


def _measure_file(job: BenchmarkParams, testbed: Testbed, file: Path) -> list[Figure]:
    cached, disk = "file, import + export", "disk write and sync"
    contenders: dict[str, Contender] = {
        cached: testbed.reset_after(testbed.time_import_and_export, file),
        _RSYNC: testbed.reset_after(testbed.time_rsync, file),
        disk: partial(time_disk_write, job.directory / "written", job.size_bytes),
    }
    samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=5 * job.size_bytes)
    return [
        *_compare_with_rsync(samples, cached, 1.2),
        build_memory_figure(samples, [cached]),
        Figure(disk, job.size_bytes / MIB / median(run.seconds for run in samples[disk]), "MiB/s"),
    ]


def _measure_virtualenv(job: BenchmarkParams, testbed: Testbed) -> list[Figure]:
    source = job.directory / "virtualenv"
    data.create_virtualenv(source, job.size_bytes / data.FULL_SIZE_BYTES)
    modules = data.list_modules(source)
    updates: dict[str, list[Sample]] = {}
    first, second = "virtualenv, import + export", "virtualenv, after editing one line"

    def copy_and_update(name: str, copy: Contender, update: Contender) -> Sample:
        sample = copy()
        data.add_line(modules[len(modules) // 2])
        updates.setdefault(name, []).append(update())
        testbed.reset()
        return sample

    ours, rsync = (
        partial(testbed.time_import_and_export, source, "--times"),  # rsync -a keeps times too.
        partial(testbed.time_rsync, source),
    )
    contenders: dict[str, Contender] = {
        first: partial(copy_and_update, second, ours, partial(ours, is_update=True)),
        _RSYNC: partial(copy_and_update, _RSYNC, rsync, rsync),
        _TAR: testbed.reset_after(testbed.time_tar_chain, source),
    }
    file_count, size_bytes = data.measure_files(source)
    samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=8 * size_bytes)
    return [
        Figure(f"virtualenv of {file_count} files", size_bytes / MIB, "MiB"),
        *_compare_with_rsync(samples, first, 0.8),
        _compare(samples, first, _TAR, f"{first}, against {_TAR}"),
        *_compare_with_rsync({name: runs[1:] for name, runs in updates.items()}, second, 0.35),
    ]


def _measure_shards(job: BenchmarkParams, testbed: Testbed) -> list[Figure]:
    """Time updates of `config.json`. The shards are transferred and verified only once."""
    source, rsync_output = job.directory / "model", job.directory / "rsync-model"
    size_bytes = SHARDS_PER_FILE_SIZE * job.size_bytes
    data.create_model(source, size_bytes)
    # rsync needs only matching sizes and times, so links can stand in for its first transfer.
    subprocess.run(["cp", "--archive", "--link", source, rsync_output], check=True)
    testbed.run_import_and_export(source)
    wait_until_idle(testbed.nodes)

    def update(run: Contender, output: Path) -> Sample:
        data.edit_config(source)
        sample = run()
        data.verify_copy(source / "config.json", output / "config.json")
        wait_until_idle(testbed.nodes)
        return sample

    name = f"config.json beside {size_bytes / 2**30:g} GiB of shards"
    ours = partial(testbed.run_import_and_export, source, is_update=True)
    contenders: dict[str, Contender] = {
        name: partial(update, ours, testbed.outputs[0]),
        _RSYNC: partial(update, partial(testbed.run_rsync, source, [rsync_output]), rsync_output),
    }
    samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=64 * MIB)
    for shard in source.glob("*.safetensors"):
        data.verify_copy(shard, testbed.outputs[0] / shard.name)
    data.remove(source)
    data.remove(rsync_output)
    ours_s, rsync_s = (median(run.seconds for run in samples[key]) for key in (name, _RSYNC))
    return [Figure(name, ours_s, f"s (rsync {rsync_s:.2f} s)", at_most=2.0)]


def _measure_four_receivers(job: BenchmarkParams, testbed: Testbed, file: Path) -> list[Figure]:
    testbed.network.limit_bandwidth(testbed.network.machines[0], SOURCE_LINK_BYTES_PER_S)
    name = "file to four machines"
    contenders = {
        name: testbed.reset_after(testbed.time_import_and_export, file),
        _RSYNC: testbed.reset_after(testbed.time_rsync, file),
        _TAR: testbed.reset_after(testbed.time_tar_chain, file),
    }
    samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=5 * job.size_bytes)
    return [
        *_compare_with_rsync(samples, name, 2.5),
        _compare(samples, name, _TAR, f"{name}, against a chain of {_TAR}"),
    ]


def _compare_with_rsync(
    samples: Mapping[str, Sequence[Sample]], name: str, goal: float
) -> list[Figure]:
    settled = {
        key: [replace(run, seconds=run.seconds + run.background_s) for run in runs]
        for key, runs in samples.items()
    }
    return [
        replace(_compare(samples, name, _RSYNC, name), at_least=goal),
        _compare(settled, name, _RSYNC, f"{name}, until on disk"),
    ]


def _compare(samples: Mapping[str, Sequence[Sample]], ours: str, rival: str, title: str) -> Figure:
    ours_s, rival_s = (median(run.seconds for run in samples[key]) for key in (ours, rival))
    unit = f"times ({ours_s:.2f} s; {rival} {rival_s:.2f} s)"
    return Figure(title, compute_speedup(samples, ours, rival), unit)
