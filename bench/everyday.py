"""Compare what a user runs, from the first command to the last, with `rsync -a` over SSH.

Machines are network namespaces, traffic is encrypted, and all flags are the defaults. Each case is
also timed until the nodes are idle and sync(2) has returned, because both tools exit before all of
their writes have reached the disk.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sysconfig
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from pathlib import Path
from statistics import median

from bench.contenders import NODE_PORT, SshServer, run_sshd, time_disk_write
from bench.measure import (
    MIB,
    Contender,
    Process,
    Sample,
    compute_speedup,
    run_interleaved,
    time_concurrent_commands,
    write_random_file,
)
from bench.netns import GOSSIPCACHE_COMMAND, Network, create_network
from bench.nodes import NodeProcess, run_cluster, time_commands
from bench.report import BenchmarkParams, Figure, Report, build_memory_figure

VIRTUALENV_FILES = 9000
SOURCE_LINK_BYTES_PER_S = 125_000_000
_NAME = "bench"
_RSYNC = "rsync"


@dataclass(frozen=True)
class _Testbed:
    """A sender and its receivers, each with a node. The sender also runs sshd."""

    network: Network
    nodes: Sequence[NodeProcess]
    ssh: SshServer

    @property
    def outputs(self) -> list[Path]:
        return [machine.directory / "output" for machine in self.network.machines[1:]]

    def time_import_and_export(self, source: Path, *, is_update: bool = False) -> Sample:
        sender, *receivers = self.nodes
        import_flags, export_flags = (["--replace"], ["--overwrite"]) if is_update else ([], [])
        command = sender.build_command("import", "-i", _NAME, str(source), "-q", *import_flags)
        imported = time_commands(self.nodes, [command])
        exports = [
            node.build_command("export", "-i", _NAME, "-O", str(output), "-q", *export_flags)
            for node, output in zip(receivers, self.outputs, strict=True)
        ]
        exported = time_commands(self.nodes, exports)
        total = replace(
            exported,
            seconds=imported.seconds + exported.seconds,
            cpu_s=imported.cpu_s + exported.cpu_s,
            sender_peak_mib=max(imported.sender_peak_mib, exported.sender_peak_mib),
        )
        return self._finish(total, source)

    def time_rsync(self, source: Path) -> Sample:
        remote = f"{self.ssh.destination}:{source}{'/' if source.is_dir() else ''}"
        commands = [
            [*machine.enter, "rsync", "-a", "-e", self.ssh.remote_shell, remote, str(output)]
            for machine, output in zip(self.network.machines[1:], self.outputs, strict=True)
        ]
        return self._finish(time_concurrent_commands(commands), source)

    def time_send_and_get(self, source: Path) -> Sample:
        (sender, receiver), (output,) = self.network.machines, self.outputs
        started = time.perf_counter()
        send = Process([*sender.enter, *GOSSIPCACHE_COMMAND, "send", "-q", str(source)])
        try:
            while not (code := re.search(r"gs1-\S+", send.read_line())):
                pass
            get = [*receiver.enter, *GOSSIPCACHE_COMMAND, "get", code[0], "-q", "-O", str(output)]
            sample = time_concurrent_commands([get])
            return self._finish(replace(sample, seconds=time.perf_counter() - started), source)
        finally:
            send.stop()

    def _finish(self, sample: Sample, source: Path) -> Sample:
        """Add the time of the background writes to `sample`, and verify the outputs."""
        started = time.perf_counter()
        for node in self.nodes:
            node.wait_for_downloads()
        os.sync()
        sample = replace(sample, background_s=time.perf_counter() - started)
        for output in self.outputs:
            subprocess.run(["diff", "--recursive", "--brief", source, output], check=True)
        return sample

    def reset(self) -> None:
        """Remove the outputs and the cached copies, so that the next run transfers everything."""
        for output in self.outputs:
            subprocess.run(["rm", "-rf", output], check=True)
        if self.nodes[0].run_command("ls")["tasks"]:
            for node in self.nodes[1:]:
                node.run_command("delete", "-i", _NAME, "--local", "--force")
            self.nodes[0].run_command("delete", "-i", _NAME)

    def reset_after(self, run: Callable[[Path], Sample], source: Path) -> Contender:
        def contender() -> Sample:
            sample = run(source)
            self.reset()
            return sample

        return contender


@contextmanager
def _create_testbed(directory: Path, receivers: int) -> Iterator[_Testbed]:
    with (
        create_network(directory, 1 + receivers) as network,
        run_cluster(network.machines, directory / "nodes", NODE_PORT) as nodes,
        run_sshd(directory / "ssh", network.machines[0]) as ssh,
    ):
        yield _Testbed(network, nodes, ssh)


def measure_everyday(job: BenchmarkParams) -> Report:
    """Compare `import` + `export` and `send` + `get` with rsync, for a file and a virtualenv."""
    file = job.directory / "file"
    write_random_file(file, job.size_bytes)
    with _create_testbed(job.directory / "pair", 1) as testbed:
        figures = _measure_file(job, testbed, file) + _measure_virtualenv(job, testbed)
    with _create_testbed(job.directory / "five", 4) as testbed:
        figures += _measure_four_receivers(job, testbed, file)
    return Report(figures)


def _measure_file(job: BenchmarkParams, testbed: _Testbed, file: Path) -> list[Figure]:
    cached, direct, disk = "file, import + export", "file, send + get", "disk write and sync"
    contenders: dict[str, Contender] = {
        cached: testbed.reset_after(testbed.time_import_and_export, file),
        direct: testbed.reset_after(testbed.time_send_and_get, file),
        _RSYNC: testbed.reset_after(testbed.time_rsync, file),
        disk: partial(time_disk_write, job.directory / "written", job.size_bytes),
    }
    samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=5 * job.size_bytes)
    return [
        *_compare_with_rsync(samples, cached, 1.2),
        *_compare_with_rsync(samples, direct, 2.0),
        build_memory_figure(samples, [cached]),
        Figure(disk, job.size_bytes / MIB / median(run.seconds for run in samples[disk]), "MiB/s"),
    ]


def _measure_virtualenv(job: BenchmarkParams, testbed: _Testbed) -> list[Figure]:
    source = job.directory / "virtualenv"
    paths = _create_virtualenv(source)
    edited = next(path for path in paths[len(paths) // 2 :] if path.suffix == ".py")
    updates: dict[str, list[Sample]] = {}
    first, second = "virtualenv, import + export", "virtualenv, after editing one line"

    def copy_and_update(name: str, copy: Contender, update: Contender) -> Sample:
        sample = copy()
        edited.write_bytes(b"# edited\n" + edited.read_bytes())
        updates.setdefault(name, []).append(update())
        testbed.reset()
        return sample

    ours, rsync = (
        partial(testbed.time_import_and_export, source),
        partial(testbed.time_rsync, source),
    )
    contenders = {
        first: partial(copy_and_update, second, ours, partial(ours, is_update=True)),
        _RSYNC: partial(copy_and_update, _RSYNC, rsync, rsync),
    }
    size_bytes = sum(path.stat().st_size for path in paths)
    samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=8 * size_bytes)
    return [
        Figure(f"virtualenv of {len(paths)} files", size_bytes / MIB, "MiB"),
        *_compare_with_rsync(samples, first, 1.0),
        *_compare_with_rsync({name: runs[1:] for name, runs in updates.items()}, second, 0.25),
    ]


def _measure_four_receivers(job: BenchmarkParams, testbed: _Testbed, file: Path) -> list[Figure]:
    testbed.network.limit_bandwidth(testbed.network.machines[0], SOURCE_LINK_BYTES_PER_S)
    name = "file to four machines"
    contenders = {
        name: testbed.reset_after(testbed.time_import_and_export, file),
        _RSYNC: testbed.reset_after(testbed.time_rsync, file),
    }
    samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=5 * job.size_bytes)
    return _compare_with_rsync(samples, name, 2.5)


def _create_virtualenv(directory: Path) -> list[Path]:
    """Copy files from our own packages, and from the standard library if those are too few."""
    found = (
        (path, directory / scheme / path.relative_to(root))
        for scheme in ("purelib", "stdlib")
        for root in [Path(sysconfig.get_path(scheme))]
        for path in sorted(root.rglob("*"))
        if path.is_file()
    )
    copies = []
    for path, copy in islice(found, VIRTUALENV_FILES):
        copy.parent.mkdir(parents=True, exist_ok=True)
        copies.append(Path(shutil.copy(path, copy)))
    return copies


def _compare_with_rsync(
    samples: Mapping[str, Sequence[Sample]], name: str, goal: float
) -> list[Figure]:
    settled = {
        key: [replace(run, seconds=run.seconds + run.background_s) for run in runs]
        for key, runs in samples.items()
    }

    def format_times(times: Mapping[str, Sequence[Sample]]) -> str:
        ours_s, rsync_s = (median(run.seconds for run in times[key]) for key in (name, _RSYNC))
        return f"times ({ours_s:.2f} s; rsync {rsync_s:.2f} s)"

    return [
        Figure(name, compute_speedup(samples, name, _RSYNC), format_times(samples), at_least=goal),
        Figure(
            f"{name}, until on disk", compute_speedup(settled, name, _RSYNC), format_times(settled)
        ),
    ]
