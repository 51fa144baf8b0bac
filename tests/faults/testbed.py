"""The cluster under test, on loopback or with each node in its own network namespace."""

import json
import os
import shutil
import signal
import statistics
import string
import struct
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from bench.netns import GOSSIPCACHE_COMMAND, Machine, Network, create_network
from gossipcache import Cache
from gossipcache.errors import GossipcacheError
from gossipcache.model.config import StoreConfig
from gossipcache.model.ids import CONFLICT_TAG_PREFIX
from tests.control import call_api
from tests.e2e.cluster import Node, list_open_files
from tests.faults.disk import Disk, mount_disk
from tests.faults.history import ResourceSample
from tests.forkserver import run_forked

MAX_SCHEDULERS = 5
PORT = 7101
TIMEOUT_S = 180.0
"""The time after which any wait is reported as a hang."""
POLL_INTERVAL_S = 0.25
DEFAULT_SETTINGS = {
    "GOSSIPCACHE_STORE_MIN_FREE": StoreConfig().min_free,
    "GOSSIPCACHE_TRANSFER_OUTAGE_TIMEOUT_S": "60",
}
"""Restores the one default that `Node` overrides, and ends an export's wait within `TIMEOUT_S`."""
CLOCK_HOOK_PATH = Path(__file__).with_name("clock_hook")
UNRELATED_DOCTOR_CHECKS = ("disk", "limits")
"""These describe the machine that runs the checker."""


def poll(condition: Callable[[], object], timeout_s: float) -> bool:
    """Return whether `condition` becomes true in time. A `GossipcacheError` counts as false."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        with suppress(GossipcacheError):
            if condition():
                return True
        time.sleep(POLL_INTERVAL_S)
    return False


def wait_for(condition: Callable[[], object], description: str) -> None:
    """Poll until `condition` is true, or raise `TimeoutError`."""
    if not poll(condition, TIMEOUT_S):
        raise TimeoutError(f"timed out after {TIMEOUT_S:g} s waiting for {description}")


class Host:
    """A node process, and the library and command line that talk to it."""

    def __init__(self, node: Node, role: str, machine: Machine | None, disk: Disk | None) -> None:
        self.node = node
        self.disk = disk
        self._clock_path: Path | None = None
        self.name = node.name
        self.role = role
        self.machine = machine
        self.home = node.home.path
        self.cache = Cache(self.home, start=False)
        # setsid(1) shields the nodes from Ctrl-C; their namespace kills them if we die. They share
        # our host name, because the library runs in this process and rejects another host's home.
        enter = [word for word in machine.enter if word != "--uts"] if machine else []
        self.prefix = ["setsid", *enter] if machine else []
        # On loopback we never reuse a port, because another test may have taken it meanwhile.
        self.listen = f"0.0.0.0:{PORT}" if machine else "127.0.0.1:0"

    @property
    def address(self) -> str:
        return f"{self.machine.address}:{PORT}" if self.machine else self.node.address

    def run_command(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        """Run `gossipcache --json`. Raise `subprocess.TimeoutExpired` if it hangs."""
        inherited = {key: text for key, text in os.environ.items() if "GOSSIPCACHE" not in key}
        command = (*GOSSIPCACHE_COMMAND, "--home", self.home, "--json", *arguments)
        if not self.prefix:
            return run_forked(command, env=inherited, timeout_s=TIMEOUT_S)
        return subprocess.run(
            [*self.prefix, *command],
            env=inherited,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )

    def run_checked(self, *arguments: str) -> Any:
        """Run a command that must succeed, and return its result."""
        process = self.run_command(*arguments)
        if process.returncode != 0:
            raise RuntimeError(f"cannot run {arguments} on {self.name}: {process.stderr}")
        return json.loads(process.stdout)

    def install_clock_hook(self, path: Path) -> None:
        """Make the node add the offset in the file `path` to its clock, from its next start."""
        self._clock_path = path
        path.touch()
        self.set_clock_offset(0)
        hook = {"PYTHONPATH": str(CLOCK_HOOK_PATH), "CLOCK_OFFSET_PATH": str(path)}
        self.node.environment = {**self.node.environment, **hook}
        self.node.use_fork_server = False

    def set_clock_offset(self, offset_s: float) -> None:
        assert self._clock_path is not None, "clock faults require the clock hook"
        with self._clock_path.open("r+b") as file:  # The node has mapped it, so never truncate it.
            file.write(struct.pack("d", offset_s))

    def list_doctor_failures(self) -> list[str]:
        """Return the failed checks of `doctor`, except its notices of conflicts and lost files.

        A fault may destroy the only copy of a new file. `wait_for_repair` judges each such loss.
        """
        checks = json.loads(self.run_command("doctor").stdout)["checks"]
        return [
            f"doctor fails on {self.name}: {check['check']}: {check['detail']}"
            for check in checks
            if not check["ok"]
            and check["check"] not in UNRELATED_DOCTOR_CHECKS
            and CONFLICT_TAG_PREFIX not in check["detail"]
            and "no machine has a copy" not in check["detail"]
        ]

    def terminate(self) -> None:
        os.kill(self.node.pid, signal.SIGTERM)
        wait_for(lambda: not self.node.is_running, f"{self.name} to exit after SIGTERM")

    def erase(self, *patterns: str) -> None:
        """Remove the entries of the home that match, except for the logs."""
        matches = {path for pattern in patterns for path in self.home.glob(pattern)}
        for path in matches - set(self.list_logs()):
            if path.is_dir():
                # Rename first, so that no client reads a half-removed output of `Cache.get`.
                shutil.rmtree(path.rename(self.home / "erased"), ignore_errors=True)
            else:
                path.unlink()

    def list_logs(self) -> list[Path]:
        path = self.node.home.log_path
        return sorted(path.parent.glob(f"{path.name}*"))


class Testbed:
    """The hosts of one cluster, and their network unless they run on loopback."""

    __test__ = False

    def __init__(self, hosts: list[Host], network: Network | None) -> None:
        self.hosts = hosts
        self.schedulers = [host for host in hosts if host.role == "scheduler"]
        self._network = network
        self._peer_invite: str | None = None
        self._patch_metrics: dict[tuple[str, int], dict[str, int]] = {}
        """The latest counters of each process, by host name and process ID."""

    @property
    def network(self) -> Network:
        assert self._network is not None, "network faults require namespaces"
        return self._network

    def create_cluster(self) -> None:
        first, *others = self.hosts
        try:
            first.run_checked("cluster", "init", "--listen", first.listen)
        finally:
            # `cluster init` starts a daemon, but we need a child process to observe its exit.
            first.run_command("node", "stop")
        self.start([first])
        self.start(others, invite=True)

    def start(self, hosts: Sequence[Host], *, invite: bool = False) -> None:
        """Start stopped nodes, and wait until they accept requests."""
        seed = next((host for host in self.schedulers if host.node.is_running), None)
        if seed is None and len(hosts) > 1:
            self.start(hosts[:1])
            self.start(hosts[1:])
            return
        for host in hosts:
            options = ["--listen", host.listen]
            if invite:
                assert seed is not None
                options += ["--invite", self._obtain_invite(seed, host.role)]
            host.node.spawn(seed.address if seed else None, *options, prefix=host.prefix)
        for host in hosts:
            host.node.await_ready()

    def _obtain_invite(self, seed: Host, role: str) -> str:
        if role != "peer":
            return str(seed.run_checked("cluster", "invite", "--role", role)["code"])
        # Peers replace each other's names too. They share an invite, because grants are limited.
        if self._peer_invite is None:
            grants = [f"--write={letter}" for letter in string.ascii_lowercase]
            self._peer_invite = str(seed.run_checked("cluster", "invite", *grants)["code"])
        return self._peer_invite

    def forget(self, victim: Host) -> None:
        """Run `cluster forget` on another scheduler, as soon as that has noticed the outage."""
        other = next(host for host in self.schedulers if host is not victim)

        def is_offline() -> bool:
            states = {member.id: member.state for member in other.cache.members()}
            return states[victim.node.id] not in ("alive", "suspect")

        wait_for(is_offline, f"{victim.name} to be declared dead")
        other.run_checked("cluster", "forget", victim.node.id, "--yes")

    def wait_for_recovery(self) -> None:
        """Wait until all nodes see each other, and all schedulers store records again."""

        def is_recovered(host: Host) -> bool:
            if not host.node.is_running:
                raise RuntimeError(f"{host.name} exited unexpectedly")
            alive = [member for member in host.cache.members() if member.state == "alive"]
            ring = {scheduler["id"] for scheduler in host.node.ring("any")["schedulers"]}
            return len(alive) == len(self.hosts) and ring == {s.node.id for s in self.schedulers}

        wait_for(lambda: all(map(is_recovered, self.hosts)), "membership to converge")

        def has_quorum(host: Host) -> bool:
            result = host.cache.import_bytes(os.urandom(8), f"probe-{host.name}", replace=True)
            return result.record_copies >= 2

        wait_for(lambda: all(map(has_quorum, self.hosts)), "writes to be confirmed")

    def collect_patch_metrics(self) -> dict[str, int]:
        """Poll the nodes, and return the totals of all processes that have ever been polled."""
        for host in self.hosts:
            with suppress(GossipcacheError):
                metrics = call_api(host.node.client, "GET", "/v1/status", timeout_s=TIMEOUT_S)[
                    "metrics"
                ]
                self._patch_metrics[host.name, host.node.pid] = {
                    name: value for name, value in metrics.items() if name.startswith("patch")
                }
        return dict(sum(map(Counter, self._patch_metrics.values()), Counter[str]()))

    def find_tracebacks(self) -> Iterator[str]:
        """Yield the first traceback in each log."""
        for host in self.hosts:
            for path in host.list_logs():
                text = path.read_text(errors="replace")
                if (start := text.find("Traceback (most recent call last)")) >= 0:
                    yield f"{host.name} logged a traceback:\n{text[start : start + 3000]}"


def sample_resources(hosts: Sequence[Host]) -> ResourceSample:
    pids = [host.node.pid for host in hosts]
    pages = [int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids]
    return ResourceSample(
        memory_bytes=statistics.median(pages) * os.sysconf("SC_PAGE_SIZE"),
        open_files=statistics.median(len(list_open_files(pid)) for pid in pids),
        log_bytes=max(sum(path.stat().st_size for path in host.list_logs()) for host in hosts),
    )


@contextmanager
def open_testbed(
    directory: Path,
    size: int,
    environment: Mapping[str, str],
    *,
    use_namespaces: bool,
    use_disks: bool = False,
    scheduler_count: int = MAX_SCHEDULERS,
) -> Iterator[Testbed]:
    """Prepare `size` stopped nodes. On exit, kill them and remove everything but their logs."""
    with ExitStack() as stack:
        # Mount the disks first, because each machine copies our mount table when it is created.
        disks = [
            stack.enter_context(mount_disk(directory / f"disk-{index}")) if use_disks else None
            for index in range(size)
        ]
        network = None
        if use_namespaces:
            network = stack.enter_context(create_network(directory / "machines", size))
        hosts = []
        for index, disk in enumerate(disks):
            name = f"n{index}"
            node = Node(disk.path if disk else directory, name, {**DEFAULT_SETTINGS, **environment})
            if disk:
                # The log must outlive the disk, and must not be cut short when that is full.
                node.home.log_path = directory / f"{name}.log"
            role = "scheduler" if index < scheduler_count else "peer"
            host = Host(node, role, network.machines[index] if network else None, disk)
            stack.callback(host.erase, "*")
            stack.callback(host.cache.close)
            stack.callback(node.client.close)
            stack.callback(node.kill)
            hosts.append(host)
        yield Testbed(hosts, network)
