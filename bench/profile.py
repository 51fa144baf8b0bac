"""Attribute the CPU time of an encrypted export to components, using `perf`."""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

from bench.measure import write_random_file
from bench.netns import create_network
from bench.nodes import NodeProcess, run_cluster
from bench.report import BenchmarkParams, Figure, Report

SAMPLES_PER_S = 997

Frame = tuple[str, str]
"""A symbol and the shared object that contains it."""

_KERNEL = "[kernel.kallsyms]"
_KERNEL_COPY_SYMBOLS = re.compile(r"copy_(to|from|folio|mc|page|user)|_copy|rep_movs")
_KERNEL_CATEGORIES = {
    "kernel: memory": re.compile(r"page_fault|clear_page|munmap|madvise"),
    "kernel: disk": re.compile(
        r"ext4|xfs|btrfs|iomap|blk_|bio|virtblk|fdatasync|fsync|ksys_pwrite"
    ),
    "kernel: network": re.compile(
        r"tcp_|inet_|sock|skb|sendfile|splice|net_rx|__sys_recv|__sys_send"
    ),
    "kernel: threads and waits": re.compile(r"futex|schedule|epoll|wake_up|eventfd"),
}
_LIBRARY_CATEGORIES = {
    "hash": re.compile(r"blake3"),
    "encryption": re.compile(r"libcrypto|libssl|_ssl|cryptography"),
}


def classify_stack(stack: Sequence[Frame]) -> str:
    """Classify a sample by its innermost frame or, in the kernel, by its callers."""
    symbol, dso = stack[0]
    if dso == _KERNEL:
        if _KERNEL_COPY_SYMBOLS.search(symbol):
            return "kernel: copies"
        kernel_symbols = [function for function, where in stack if where == _KERNEL]
        for name, pattern in _KERNEL_CATEGORIES.items():
            if any(pattern.search(function) for function in kernel_symbols):
                return name
        return "kernel: other"
    found = (name for name, pattern in _LIBRARY_CATEGORIES.items() if pattern.search(dso))
    return next(found, "Python and libraries")


def parse_stacks(lines: Iterable[str]) -> Iterator[tuple[int, list[Frame]]]:
    """Parse the output of `perf script -F pid,ip,sym,dso` into (pid, frames) pairs."""
    pid, frames = 0, list[Frame]()
    for line in lines:
        if not line.strip():
            if frames:
                yield pid, frames
            frames = []
        elif line[0].isspace() and line.rstrip().endswith(")"):
            symbol, _, dso = line.strip().rpartition(" (")
            frames.append((symbol.partition(" ")[2], dso[:-1]))
        else:
            pid = int(line.split("/")[0])
    if frames:
        yield pid, frames


def profile_export(job: BenchmarkParams) -> Report:
    """Break down the CPU time of an encrypted `export --link`."""
    if not shutil.which("perf"):
        raise RuntimeError("perf is not installed (Debian: linux-perf)")
    file, data = job.directory / "file", job.directory / "perf.data"
    write_random_file(file, job.size_bytes)
    with ExitStack() as stack:
        machines = stack.enter_context(create_network(job.directory, 2)).machines
        sender, receiver = stack.enter_context(run_cluster(machines, job.directory / "nodes", 7101))
        sender.run_command("import", "-i", "bench", str(file))
        _time_export(receiver, job.directory / "output")
        sides = {"sender": sender.process, "receiver": receiver.process}
        before_s = {side: process.cpu_time_s() for side, process in sides.items()}
        pids = ",".join(str(process.pid) for process in sides.values())
        command = ["perf", "record", "-q", "-F", str(SAMPLES_PER_S), "-e", "cpu-clock", "-g"]
        recording = subprocess.Popen([*command, "-o", str(data), "-p", pids])
        time.sleep(0.5)  # perf does not signal that it has started recording.
        for run in range(job.runs):
            elapsed_s = _time_export(receiver, job.directory / "output")
            job.log(f"run {run + 1}/{job.runs}  {elapsed_s:.3f} s")
        recording.send_signal(signal.SIGINT)
        recording.wait()
        moved_gib = job.runs * job.size_bytes / 2**30
        used_s = {
            side: (process.cpu_time_s() - before_s[side]) / moved_gib
            for side, process in sides.items()
        }
        counted = _count_samples(data)
        figures = []
        for side, process in sides.items():
            counts = counted[process.pid]
            figures.append(Figure(f"{side}: total", used_s[side], "CPU s/GiB"))
            for part, count in counts.most_common():
                value_s = used_s[side] * count / counts.total()
                figures.append(Figure(f"{side}: {part}", value_s, "CPU s/GiB"))
        return Report(figures)


def _time_export(node: NodeProcess, output: Path) -> float:
    started = time.perf_counter()
    node.run_command("export", "-i", "bench", "-O", str(output), "--link")
    elapsed_s = time.perf_counter() - started
    output.unlink()
    node.run_command("delete", "-i", "bench", "--local")
    return elapsed_s


def _count_samples(data: Path) -> dict[int, Counter[str]]:
    script = ["perf", "script", "-i", str(data), "-F", "pid,ip,sym,dso"]
    output = subprocess.run(script, capture_output=True, text=True, check=True).stdout
    counted: dict[int, Counter[str]] = {}
    for pid, frames in parse_stacks(output.splitlines()):
        counted.setdefault(pid, Counter())[classify_stack(frames)] += 1
    return counted
