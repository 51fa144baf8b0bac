"""Real nodes as processes, and the command line towards them."""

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
    """A running node, its home, and the machine that it runs on."""

    home: Path
    process: Process
    address: str
    enter: Sequence[str] = ()
    """What runs a command on the machine of the node, before that command."""

    def command(self, *arguments: str) -> list[str]:
        """The `gossipcache` command towards this node."""
        return [*self.enter, *_gossipcache(self.home, *arguments)]

    def call(self, *arguments: str) -> dict[str, object]:
        """Runs one command and returns its JSON. Raises `RuntimeError` if the command fails."""
        return _call(self.command("--format", "json", *arguments))


@contextmanager
def lone_node(home: Path) -> Iterator[Node]:
    """A node on loopback that knows nobody."""
    with _running(home, "127.0.0.1:0") as node:
        yield node


@contextmanager
def two_nodes(folder: Path) -> Iterator[tuple[Node, Node]]:
    """A cluster of two on loopback; `folder` is made."""
    folder.mkdir()
    with _running(folder / "a", "127.0.0.1:0") as one:
        join = ["--join", one.address]
        with _running(folder / "b", "127.0.0.1:0", join) as other:
            _await_members([one, other])
            yield one, other


@contextmanager
def nodes_on(
    machines: Sequence[Machine], folder: Path, port: int, *, encrypted: bool = True
) -> Iterator[list[Node]]:
    """A cluster with one node on each machine; `folder` is made."""
    folder.mkdir()
    places = [(folder / each.name, f"{each.address}:{port}", each.enter) for each in machines]

    def call(place: int, *arguments: str) -> dict[str, object]:
        home, _, enter = places[place]
        return _call([*enter, *_gossipcache(home, "--format", "json", *arguments)])

    code = str(call(0, "cluster", "init", "--listen", places[0][1])["code"])
    with ExitStack() as stack, ThreadPoolExecutor() as pool:

        def join(place: int) -> None:
            call(place, "join", code, "--listen", places[place][1])

        def start(place: int) -> Node:
            # To be measured, the nodes run as processes of the benchmark.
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
    """Runs commands at the same time. The CPU of the nodes counts too, and their memory: that of
    the first as the giver, and the highest of the others. Raises `RuntimeError` if one fails."""
    for node in nodes:
        node.process.reset_peak()
    cpu_before_s = sum(node.process.cpu_s() for node in nodes)
    done = run_together(commands)
    cpu_s = done.cpu_s + sum(node.process.cpu_s() for node in nodes) - cpu_before_s
    giver_mib, *taker_mib = (node.process.peak_mib() for node in nodes)
    return Sample(done.seconds, cpu_s, giver_mib, max(taker_mib, default=0.0))


@contextmanager
def _running(
    home: Path, listen: str, options: Sequence[str] = (), enter: Sequence[str] = ()
) -> Iterator[Node]:
    """A node until the block ends. Its log stands beside its home."""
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
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)}: exit {done.returncode}: {done.stderr}")
    parsed: dict[str, object] = json.loads(done.stdout.splitlines()[-1])
    return parsed
