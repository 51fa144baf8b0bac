"""Run contenders in interleaved order and measure their time, CPU and memory."""

import mmap
import os
import random
import signal
import statistics
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

MIB = 2**20
_MADV_POPULATE_WRITE = 23
"""Added in Linux 5.14; the `mmap` module does not define it."""
QUIET_INTERVAL_S, QUIET_CPU_S = 0.05, 0.002


def read_exact_cpu_time_s(pid: int) -> float:
    return time.clock_gettime(~pid << 3 | 2)  # See clock_getcpuclockid(3).


class Process:
    """A child process that we talk to line by line, and whose CPU and memory use we measure."""

    def __init__(self, command: Sequence[str], log: Path | None = None) -> None:
        """Start `command`, redirecting its stderr to `log` if given."""
        with ExitStack() as stack:
            self._popen = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stack.enter_context(log.open("w")) if log else None,
                text=True,
                start_new_session=True,
            )
        self.pid = self._popen.pid

    def read_line(self) -> str:
        """Return the next line of stdout, or raise `RuntimeError` if the process has exited."""
        assert self._popen.stdout is not None
        line = self._popen.stdout.readline()
        if not line:
            raise RuntimeError(f"{self._popen.args!r} exited early")
        return line.rstrip("\n")

    def write_line(self, line: str) -> None:
        assert self._popen.stdin is not None
        self._popen.stdin.write(line + "\n")
        self._popen.stdin.flush()

    def cpu_time_s(self) -> float:
        """Return the CPU time used by the process and its reaped children."""
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")

    def exact_cpu_time_s(self) -> float:
        """Return the CPU time of the process alone, which is not rounded to clock ticks."""
        return read_exact_cpu_time_s(self.pid)

    def peak_memory_mib(self) -> float:
        """Return the peak resident set size since the last `reset_peak_memory`."""
        return self._read_status_mib("VmHWM")

    def memory_mib(self) -> float:
        """Return the current resident set size."""
        return self._read_status_mib("VmRSS")

    def _read_status_mib(self, key: str) -> float:
        for line in Path(f"/proc/{self.pid}/status").read_text().splitlines():
            if line.startswith(f"{key}:"):
                return int(line.split()[1]) / 1024
        raise RuntimeError(f"no {key} in /proc")

    def reset_peak_memory(self) -> None:
        """Reset the peak resident set size to the current one; see proc(5)."""
        Path(f"/proc/{self.pid}/clear_refs").write_text("5")

    def kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)

    def terminate(self) -> None:
        """Send SIGTERM without waiting for the process to exit."""
        self._popen.terminate()

    def stop(self) -> None:
        """Terminate and reap the process, escalating to SIGKILL after 10 seconds."""
        if self._popen.poll() is None:
            self.terminate()
            try:
                self._popen.wait(10)
            except subprocess.TimeoutExpired:
                os.killpg(self.pid, signal.SIGKILL)
        self._popen.wait()
        for pipe in (self._popen.stdin, self._popen.stdout):
            if pipe is not None:
                pipe.close()


@dataclass(frozen=True)
class Sample:
    """One timed run of one contender; memory figures are 0 if unknown."""

    seconds: float
    cpu_s: float
    sender_peak_mib: float = 0.0
    receiver_peak_mib: float = 0.0
    """With several receivers, the highest peak among them."""
    background_s: float = 0.0
    """The time after `seconds` until all writes had reached the disk, if that was measured."""
    command_peak_mib: float = 0.0
    """The highest peak among the commands, as opposed to the nodes. It is at least our own."""
    import_s: float = 0.0
    """The part of `seconds` that an import took, if an export followed it."""


Contender = Callable[[], Sample]
"""A function that performs and times one run."""


@dataclass(frozen=True)
class Summary:
    """Aggregated runs of one contender: median rate and range, median CPU, peak memory."""

    name: str
    mib_per_s: float
    min_mib_per_s: float
    max_mib_per_s: float
    cpu_s: float
    sender_peak_mib: float
    receiver_peak_mib: float


def summarize_samples(samples: Mapping[str, Sequence[Sample]], size_bytes: int) -> list[Summary]:
    """Aggregate the samples of each contender, given that each run transferred `size_bytes`."""
    summaries = []
    for name, runs in samples.items():
        rates = [size_bytes / MIB / run.seconds for run in runs]
        summaries.append(
            Summary(
                name=name,
                mib_per_s=statistics.median(rates),
                min_mib_per_s=min(rates),
                max_mib_per_s=max(rates),
                cpu_s=statistics.median(run.cpu_s for run in runs),
                sender_peak_mib=max(run.sender_peak_mib for run in runs),
                receiver_peak_mib=max(run.receiver_peak_mib for run in runs),
            )
        )
    return summaries


def run_interleaved(
    contenders: Mapping[str, Contender],
    runs: int,
    log: Callable[[str], None],
    *,
    warm_bytes: int | None = None,
    warm_up: bool = True,
) -> dict[str, list[Sample]]:
    """Run every contender `runs` times, interleaved so that machine drift affects all equally.

    The order is shuffled in each round. With `warm_up`, an extra first round is discarded. Before
    each run, dirty pages are flushed and `warm_bytes` of free memory (default: half) are touched.
    Some hypervisors reclaim free guest memory, which makes the first access to a page several
    times slower than a copy.
    """
    samples: dict[str, list[Sample]] = {name: [] for name in contenders}
    order = random.Random(0)
    for run in range(0 if warm_up else 1, 1 + runs):
        for name in order.sample(list(contenders), len(contenders)):
            os.sync()
            _prefault_memory(_get_free_memory_bytes() // 2 if warm_bytes is None else warm_bytes)
            sample = contenders[name]()
            if run:
                samples[name].append(sample)
            log(f"run {run}/{runs}  {name:<40} {sample.seconds:7.3f} s")
    return samples


def _get_free_memory_bytes() -> int:
    return os.sysconf("SC_AVPHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def _prefault_memory(size_bytes: int) -> None:
    """Fault in and release anonymous memory, using huge pages because they take half the time."""
    with mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS) as memory:
        memory.madvise(mmap.MADV_HUGEPAGE)
        memory.madvise(_MADV_POPULATE_WRITE)


def compute_speedup(samples: Mapping[str, Sequence[Sample]], ours: str, theirs: str) -> float:
    """Return the median speedup of `ours` over `theirs` across paired runs."""
    pairs = zip(samples[ours], samples[theirs], strict=True)
    return statistics.median(other.seconds / own.seconds for own, other in pairs)


def count_bytes_read(pid: int) -> int:
    """Return what a process and its reaped children have read, even from the page cache.

    This is `rchar` in proc(5), which does not cover recv(2) or memory-mapped files.
    """
    return int(Path(f"/proc/{pid}/io").read_text().partition("rchar:")[2].split()[0])


def write_random_file(path: Path, size_bytes: int) -> None:
    """Write a file of random bytes and fsync it."""
    with path.open("wb") as file:
        remaining = size_bytes
        while remaining:
            file.write(os.urandom(min(remaining, 4 * MIB)))
            remaining -= min(remaining, 4 * MIB)
        file.flush()
        os.fsync(file.fileno())


def time_concurrent_commands(commands: Sequence[list[str]]) -> Sample:
    """Run commands concurrently, discarding stdout, and time them until the last one exits.

    Raises:
        RuntimeError: A command failed.
    """
    discard_stdout = [(os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0)]
    started, cpu_s, failed = time.perf_counter(), 0.0, []
    peak_mib = 0.0
    running = {
        os.posix_spawnp(argv[0], argv, os.environ, file_actions=discard_stdout): argv
        for argv in commands
    }
    for pid, command in running.items():
        _, status, usage = os.wait4(pid, 0)
        cpu_s += usage.ru_utime + usage.ru_stime
        peak_mib = max(peak_mib, usage.ru_maxrss / 1024)
        if status:
            failed.append(f"{' '.join(command)}: exit {os.waitstatus_to_exitcode(status)}")
    if failed:
        raise RuntimeError("; ".join(failed))
    return Sample(time.perf_counter() - started, cpu_s, command_peak_mib=peak_mib)


@dataclass
class ServerMeter:
    """The CPU time that servers spend on requests."""

    servers: Sequence[Process]
    idle_rate: float = 0.0
    """The CPU seconds that the servers use in each second without work."""

    def measure_idle_rate(self) -> None:
        before_s = self.wait_until_quiet()
        time.sleep(2.0)
        self.idle_rate = (self._get_server_cpu_s() - before_s) / 2.0

    def _get_server_cpu_s(self) -> float:
        used_s = sum(server.exact_cpu_time_s() for server in self.servers)
        return used_s - self.idle_rate * time.monotonic()

    def wait_until_quiet(self) -> float:
        """Let the servers finish what they have put off, and return their CPU time."""
        used_s = self._get_server_cpu_s()
        while True:
            time.sleep(QUIET_INTERVAL_S)
            before_s, used_s = used_s, self._get_server_cpu_s()
            if used_s - before_s < QUIET_CPU_S:
                return used_s
