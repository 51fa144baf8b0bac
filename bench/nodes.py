"""Run node processes and drive them through the CLI."""

import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from bench.measure import Process, Sample, time_concurrent_commands
from bench.netns import Machine
from gossipcache.home.default_home import find_checkout_root
from gossipcache.home.directory import CONTROL_SOCKET, Home

BASELINE_PREFIX = "baseline's "
POLL_INTERVAL_S = 0.02
IDLE_TIMEOUT_S = 600.0
_IDLE_INTERVAL_S, _IDLE_CPU_S = 0.2, 0.03
"""Nodes are idle once they use less than this much CPU time within the interval."""


@dataclass(frozen=True)
class NodeProcess:
    """A running node process."""

    home: Path
    process: Process
    address: str
    enter: Sequence[str] = ()
    """Command prefix that enters the namespaces of the node's machine."""

    def build_command(self, *arguments: str) -> list[str]:
        """Build a `gossipcache` command line that targets this node."""
        return [*self.enter, *_build_command(self.home, *arguments)]

    def run_command(self, *arguments: str) -> dict[str, object]:
        """Run a command and return its JSON output; raise `RuntimeError` if it fails."""
        return _run_json_command(self.build_command("--json", *arguments))

    def wait_for_downloads(self) -> None:
        """Wait until the node has finished its downloads, including their background writes."""
        while read_metric(self.home, "downloads"):
            time.sleep(POLL_INTERVAL_S)


def read_metric(home: Path, name: str) -> float:
    """Return a metric of a running node, summed over its labels."""
    command = ["curl", "--silent", "--unix-socket", CONTROL_SOCKET, "http://localhost/metrics"]
    metrics = subprocess.check_output(command, cwd=home, text=True)
    values = re.findall(rf"^gossipcache_{name}(?:{{.*}})? (\S+)$", metrics, re.M)
    return sum(map(float, values))


def list_checkouts(baseline: Path | None) -> dict[str, Path]:
    """Return the checkouts to compare, by name."""
    current = {"current": Path(__file__).resolve().parent.parent}
    return current if baseline is None else current | {"baseline": baseline}


def label_checkouts(baseline: Path | None) -> dict[str, Path]:
    """Return the checkouts to compare, by the prefix for the names of their contenders."""
    prefixes = {"current": "", "baseline": BASELINE_PREFIX}
    return {prefixes[name]: checkout for name, checkout in list_checkouts(baseline).items()}


def use_checkout(machine: Machine, checkout: Path, *variables: str) -> Machine:
    """Return `machine` with commands that import `checkout` and get `NAME=VALUE` variables."""
    return replace(machine, enter=[*machine.enter, f"PYTHONPATH={checkout}", *variables])


@contextmanager
def run_node_pair(directory: Path) -> Iterator[tuple[NodeProcess, NodeProcess]]:
    """Run a two-node cluster on loopback, creating `directory` for the homes."""
    directory.mkdir()
    with run_node(directory / "a", "127.0.0.1:0") as one:
        join = ["--join", one.address]
        with run_node(directory / "b", "127.0.0.1:0", join) as other:
            wait_for_members([one, other])
            yield one, other


@contextmanager
def run_cluster(
    machines: Sequence[Machine],
    directory: Path,
    port: int,
    *,
    encrypted: bool = True,
    settings: Mapping[str, str] | None = None,
) -> Iterator[list[NodeProcess]]:
    """Run a cluster with one node per machine, creating `directory` for the homes.

    Every node starts with `settings` in its configuration file.
    """
    directory.mkdir()
    endpoints = [
        (directory / machine.name, f"{machine.address}:{port}", machine.enter)
        for machine in machines
    ]

    def call(index: int, *arguments: str) -> dict[str, object]:
        home, _, enter = endpoints[index]
        return _run_json_command([*enter, *_build_command(home, "--json", *arguments)])

    code = str(call(0, "cluster", "init", "--listen", endpoints[0][1])["code"])
    with ExitStack() as stack, ThreadPoolExecutor() as pool:

        def join(index: int) -> None:
            call(index, "join", code, "--listen", endpoints[index][1])

        def start(index: int) -> NodeProcess:
            # Restart the node as our child, so that we can read its CPU and memory usage.
            call(index, "node", "stop")
            for key, value in (settings or {}).items():
                call(index, "config", "set", key, value)
            home, listen, enter = endpoints[index]
            return stack.enter_context(run_node(home, listen, enter=enter))

        list(pool.map(join, range(1, len(endpoints))))
        call(0, "cluster", "settings", "set", f"encryption={'on' if encrypted else 'off'}")
        nodes = list(pool.map(start, range(len(endpoints))))
        wait_for_members(nodes)
        yield nodes
        for node in nodes:
            node.process.terminate()


def time_commands(nodes: Sequence[NodeProcess], commands: Sequence[list[str]]) -> Sample:
    """Run commands concurrently and include the nodes' CPU time and peak memory in the sample.

    The first node counts as the sender and the others as receivers.
    """
    for node in nodes:
        node.process.reset_peak_memory()
    cpu_before_s = sum(node.process.cpu_time_s() for node in nodes)
    result = time_concurrent_commands(commands)
    cpu_s = result.cpu_s + sum(node.process.cpu_time_s() for node in nodes) - cpu_before_s
    sender_mib, *receiver_mib = (node.process.peak_memory_mib() for node in nodes)
    return replace(
        result,
        cpu_s=cpu_s,
        sender_peak_mib=sender_mib,
        receiver_peak_mib=max(receiver_mib, default=0.0),
    )


@contextmanager
def run_node(
    home: Path, listen: str, options: Sequence[str] = (), enter: Sequence[str] = ()
) -> Iterator[NodeProcess]:
    """Run a node in the foreground, logging to `<home>.log`."""
    command = _build_command(home, "node", "run", "--listen", listen, *options)
    process = Process([*enter, *command], log=home.with_name(f"{home.name}.log"))
    try:
        ready = process.read_line().split()
        address = next(word for word in ready if word.startswith("listen=")).partition("=")[2]
        yield NodeProcess(home, process, address, enter)
    finally:
        process.stop()


def wait_for_members(nodes: Sequence[NodeProcess]) -> None:
    for node in nodes:
        node.run_command("members", "--expect", str(len(nodes)), "--timeout", "60s")


def wait_until_idle(nodes: Sequence[NodeProcess]) -> None:
    for node in nodes:
        node.wait_for_downloads()
    deadline = time.perf_counter() + IDLE_TIMEOUT_S
    while time.perf_counter() < deadline:
        before_s = sum(node.process.cpu_time_s() for node in nodes)
        time.sleep(_IDLE_INTERVAL_S)
        if sum(node.process.cpu_time_s() for node in nodes) - before_s < _IDLE_CPU_S:
            return
    raise RuntimeError(f"cannot measure: the nodes are still busy after {IDLE_TIMEOUT_S:g} s")


def forget_entry(nodes: Sequence[NodeProcess], name: str) -> None:
    """Delete an entry of the first node, and all stat caches, so that nothing can be reused."""
    for node in nodes[1:]:
        node.run_command("delete", "-i", name, "--local", "--force")
    nodes[0].run_command("delete", "-i", name)
    for node in nodes:
        shutil.rmtree(find_checkout_root(Home(node.home)) / "stat-cache", ignore_errors=True)


def _build_command(home: Path, *arguments: str) -> list[str]:
    return [sys.executable, "-m", "gossipcache", "--home", str(home), *arguments]


def _run_json_command(command: Sequence[str]) -> dict[str, object]:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise RuntimeError(f"{' '.join(command)}: exit {result.returncode}: {result.stderr}")
    parsed: dict[str, object] = json.loads(result.stdout.splitlines()[-1])
    return parsed
