"""Run node processes and drive them through the CLI."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.measure import Process, Sample, run_together
from bench.netns import Machine


@dataclass(frozen=True)
class Node:
    """A running node process."""

    home: Path
    process: Process
    address: str
    enter: Sequence[str] = ()
    """Command prefix that enters the namespaces of the node's machine."""

    def command(self, *arguments: str) -> list[str]:
        """Build a `gossipcache` command line that targets this node."""
        return [*self.enter, *_gossipcache(self.home, *arguments)]

    def call(self, *arguments: str) -> dict[str, object]:
        """Run a command and return its JSON output; raise `RuntimeError` if it fails."""
        return _call(self.command("--format", "json", *arguments))


@contextmanager
def lone_node(home: Path) -> Iterator[Node]:
    """Run a standalone node on loopback."""
    with _running(home, "127.0.0.1:0") as node:
        yield node


@contextmanager
def two_nodes(directory: Path) -> Iterator[tuple[Node, Node]]:
    """Run a two-node cluster on loopback, creating `directory` for the homes."""
    directory.mkdir()
    with _running(directory / "a", "127.0.0.1:0") as one:
        join = ["--join", one.address]
        with _running(directory / "b", "127.0.0.1:0", join) as other:
            _await_members([one, other])
            yield one, other


@contextmanager
def nodes_on(
    machines: Sequence[Machine], directory: Path, port: int, *, encrypted: bool = True
) -> Iterator[list[Node]]:
    """Run a cluster with one node per machine, creating `directory` for the homes."""
    directory.mkdir()
    places = [(directory / each.name, f"{each.address}:{port}", each.enter) for each in machines]

    def call(place: int, *arguments: str) -> dict[str, object]:
        home, _, enter = places[place]
        return _call([*enter, *_gossipcache(home, "--format", "json", *arguments)])

    code = str(call(0, "cluster", "init", "--listen", places[0][1])["code"])
    with ExitStack() as stack, ThreadPoolExecutor() as pool:

        def join(place: int) -> None:
            call(place, "join", code, "--listen", places[place][1])

        def start(place: int) -> Node:
            # Restart the node as our child, so that we can read its CPU and memory usage.
            call(place, "node", "stop")
            home, listen, enter = places[place]
            return stack.enter_context(_running(home, listen, enter=enter))

        list(pool.map(join, range(1, len(places))))
        call(0, "cluster", "settings", "set", f"encryption={'on' if encrypted else 'off'}")
        nodes = list(pool.map(start, range(len(places))))
        _await_members(nodes)
        yield nodes
        for node in nodes:
            node.process.end()


def run_beside(nodes: Sequence[Node], commands: Sequence[list[str]]) -> Sample:
    """Run commands concurrently and include the nodes' CPU time and peak memory in the sample.

    The first node counts as the sender and the others as receivers.
    """
    for node in nodes:
        node.process.reset_peak()
    cpu_before_s = sum(node.process.cpu_s() for node in nodes)
    result = run_together(commands)
    cpu_s = result.cpu_s + sum(node.process.cpu_s() for node in nodes) - cpu_before_s
    sender_mib, *receiver_mib = (node.process.peak_mib() for node in nodes)
    return Sample(result.seconds, cpu_s, sender_mib, max(receiver_mib, default=0.0))


@contextmanager
def _running(
    home: Path, listen: str, options: Sequence[str] = (), enter: Sequence[str] = ()
) -> Iterator[Node]:
    """Run a node in the foreground, logging to `<home>.log`."""
    command = _gossipcache(home, "node", "run", "--listen", listen, *options)
    process = Process([*enter, *command], log=home.with_name(f"{home.name}.log"))
    try:
        ready = process.read_line().split()
        address = next(word for word in ready if word.startswith("listen=")).partition("=")[2]
        yield Node(home, process, address, enter)
    finally:
        process.stop()


def _await_members(nodes: Sequence[Node]) -> None:
    for node in nodes:
        node.call("members", "--expect", str(len(nodes)), "--timeout", "60s")


def _gossipcache(home: Path, *arguments: str) -> list[str]:
    return [sys.executable, "-m", "gossipcache", "--home", str(home), *arguments]


def _call(command: Sequence[str]) -> dict[str, object]:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise RuntimeError(f"{' '.join(command)}: exit {result.returncode}: {result.stderr}")
    parsed: dict[str, object] = json.loads(result.stdout.splitlines()[-1])
    return parsed
