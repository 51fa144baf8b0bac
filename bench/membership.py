"""How fast real nodes on real sockets find each other, and notice who is gone.

The nodes live in a few processes, since two processors cannot run a hundred interpreters.
`python -m bench.membership FOLDER IP FIRST COUNT [SEED_ADDRESS]` is such a process: it runs the
nodes numbered FIRST to FIRST + COUNT - 1 on free ports of IP. On stdout it writes a JSON line when
a node serves (`{"node": "n7", "address": "…"}`), and one for each change of a view: `{"at_s": …,
"viewer": "n7", "member": "n3", "state": "dead"}`. `at_s` is the monotonic clock of the machine,
which its processes share.
"""

from __future__ import annotations

import json
import os
import random
import resource
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from typing import Any

import trio

from bench.measure import Process
from bench.netns import network_of
from bench.report import Figure, Job, Report
from gossipcache.model.config import NodeConfig
from gossipcache.model.ids import Address, parse_address
from gossipcache.node.node import Node
from gossipcache.protocol.signing import SEED_BYTES, Identity
from gossipcache.system.real_env import real_env
from sim.whole.security import Authority, PlainSecurity

AUTHORITY = Authority(random.Random(1))
"""Admits the nodes of the benchmark."""
POLL_S = 0.1
LIMIT_S = 120.0
"""How long anything may take before the benchmark gives up with a `RuntimeError`."""
CROWD = 100
CROWD_HOSTS = 4
"""Processes over which the nodes that stay are spread: two cores bear no hundred interpreters."""
REST_S = 5.0
"""Before each kill, so that it meets a cluster at rest: after a death the replicas compare."""
SETTLE_S = 20.0
"""After all see each other: the replicas of a new ring compare what they have."""
STORM = 30
ISLANDERS = 6
PARTITION_S = 600.0


def crash_noticed(job: Job) -> Report:
    """One of 100 nodes is killed: when do all others know?"""
    views, took = Views(), []
    with ExitStack() as stack:
        victims = job.runs
        hosts = _crowd(job.folder, views, CROWD - victims, stack)
        seed = views.addresses["n0"]
        alone = [
            _host(stack, views, job.folder, range(number, number + 1), [seed])
            for number in range(CROWD - victims, CROWD)
        ]
        names = [name for host in (*hosts, *alone) for name in host.names]
        views.await_agreement(names)
        job.say(f"{len(names)} nodes see each other")
        time.sleep(SETTLE_S)
        for victim in alone:
            time.sleep(REST_S)
            names = [name for name in names if name not in victim.names]
            killed_s = victim.kill()
            views.await_agreement(names)
            took.append(views.last_change_s(names, victim.names) - killed_s)
            job.say(f"{victim.names[0]} killed: known by all after {took[-1]:.2f} s")
    return Report(
        [
            Figure("known by all, p50", statistics.median(took), "s", at_most=2.5),
            Figure("known by all, max", max(took), "s", at_most=4.0),
        ],
    )


def join_storm(job: Job) -> Report:
    """30 processes start at once and join through one seed."""
    took, since_start = [], []
    for run in range(job.runs):
        folder = job.folder / f"run-{run}"
        views = Views()
        with ExitStack() as stack:
            folder.mkdir()
            _host(stack, views, folder, range(1))
            views.await_serving(["n0"])
            seed = views.addresses["n0"]
            for number in range(1, STORM):
                _host(stack, views, folder, range(number, number + 1), [seed])
            names = [f"n{number}" for number in range(STORM)]
            views.await_serving(names)
            views.await_agreement(names)
            last_s = views.last_change_s(names, names)
            took.append(max(0.0, last_s - max(views.up_s.values())))
            since_start.append(last_s - min(views.up_s.values()))
            job.say(f"all see all {took[-1]:.2f} s after the last of them was up")
    return Report(
        [
            Figure("after the last was up, p50", statistics.median(took), "s"),
            Figure("after the last was up, max", max(took), "s", at_most=3.0),
            Figure("after the first was up, p50", statistics.median(since_start), "s"),
        ],
    )


def long_partition(job: Job) -> Report:
    """Half of six machines are cut off for ten minutes."""
    views = Views()
    with ExitStack() as stack:
        network = stack.enter_context(network_of(job.folder, ISLANDERS))
        names = [f"n{number}" for number in range(ISLANDERS)]
        for number, machine in enumerate(network.machines):
            seed = [views.addresses["n0"]] if number else []
            numbers = range(number, number + 1)
            ip, enter = machine.address, machine.enter
            _host(stack, views, job.folder, numbers, seed, ip=ip, enter=enter)
            views.await_serving([names[number]])
        views.await_agreement(names)
        half = ISLANDERS // 2
        cut_s = time.monotonic()
        for one, other in product(network.machines[:half], network.machines[half:]):
            network.drop(one, other)
        views.await_agreement(names[:half], names[half:])
        split_s = views.last_change_s(names, names) - cut_s
        job.say(f"the split is seen after {split_s:.1f} s")
        time.sleep(cut_s + PARTITION_S - time.monotonic())
        network.heal()
        healed_s = time.monotonic()
        views.await_agreement(names)
        one_view_s = views.last_change_s(names, names) - healed_s
    return Report(
        [
            Figure("split seen by all", split_s, "s"),
            Figure("one view after healing", one_view_s, "s", at_most=15.0),
        ],
    )


def _crowd(folder: Path, views: Views, count: int, stack: ExitStack) -> list[Host]:
    share = -(-count // CROWD_HOSTS)
    hosts: list[Host] = []
    for start in range(0, count, share):
        join = [views.addresses["n0"]] if hosts else []
        numbers = range(start, min(start + share, count))
        # The first node is the seed of the others in its own process too, once it serves.
        if not hosts:
            hosts.append(_host(stack, views, folder, range(1)))
            views.await_serving(["n0"])
            join, numbers = [views.addresses["n0"]], range(1, numbers.stop)
        hosts.append(_host(stack, views, folder, numbers, join))
    return hosts


def _host(
    stack: ExitStack,
    views: Views,
    folder: Path,
    numbers: range,
    join: Sequence[str] = (),
    *,
    ip: str = "127.0.0.1",
    enter: Sequence[str] = (),
) -> Host:
    host = Host(views, folder, numbers, ip=ip, join=join, enter=enter)
    stack.callback(host.stop)
    return host


class Views:
    """The present views of all nodes, fed by threads that read the hosts' output."""

    def __init__(self) -> None:
        self._news = threading.Condition()
        self._alive: dict[str, set[str]] = {}
        self._changed_s: dict[tuple[str, str], float] = {}
        self.up_s: dict[str, float] = {}
        """When each node first saw itself."""
        self.addresses: dict[str, str] = {}
        """Of the nodes that serve."""

    def feed(self, line: dict[str, Any]) -> None:
        """Takes one line of a host."""
        with self._news:
            if "viewer" in line:
                self._see(line["viewer"], line["member"], line["state"], line["at_s"])
            else:
                self.addresses[line["node"]] = line["address"]
            self._news.notify_all()

    def _see(self, viewer: str, member: str, state: str, at_s: float) -> None:
        alive = self._alive.setdefault(viewer, set())
        if state == "alive":
            alive.add(member)
        else:
            alive.discard(member)
        self._changed_s[viewer, member] = at_s
        self.up_s.setdefault(viewer, at_s)

    def await_serving(self, names: Iterable[str]) -> None:
        """Waits until all of `names` serve. Raises `RuntimeError` if they do not in time."""
        wanted = set(names)
        self._wait(f"{sorted(wanted)} serve", lambda: wanted <= set(self.addresses))

    def await_agreement(self, *groups: Sequence[str]) -> None:
        """Waits until the nodes of each group see exactly each other alive. Raises
        `RuntimeError` if they do not in time."""
        self._wait("the views agree", lambda: all(self._agree(set(group)) for group in groups))

    def last_change_s(self, viewers: Iterable[str], members: Sequence[str]) -> float:
        """When one of `viewers` last changed its mind of one of `members`."""
        return max(self._changed_s[viewer, member] for viewer in viewers for member in members)

    def _agree(self, names: set[str]) -> bool:
        return all(self._alive.get(name) == names for name in names)

    def _wait(self, what: str, holds: Callable[[], bool]) -> None:
        until = time.monotonic() + LIMIT_S
        with self._news:
            while not holds():
                if time.monotonic() > until:
                    raise RuntimeError(f"not within {LIMIT_S} s: {what}")
                self._news.wait(POLL_S)


class Host:
    """A process of nodes, as the module's docstring describes."""

    def __init__(
        self,
        views: Views,
        folder: Path,
        numbers: range,
        *,
        ip: str,
        join: Sequence[str],
        enter: Sequence[str],
    ) -> None:
        """`enter`: what runs a command on another machine, before that command."""
        self.names = [f"n{number}" for number in numbers]
        root = Path(__file__).resolve().parent.parent
        command = ["env", f"PYTHONPATH={root}", sys.executable, "-m", "bench.membership"]
        command += [str(folder), ip]
        command += [str(numbers.start), str(len(numbers)), *join]
        log = folder / f"{self.names[0]}.log"
        self._process = Process([*enter, *command], log=log)
        self._views = views
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def kill(self) -> float:
        """SIGKILL; returns the instant."""
        at_s = time.monotonic()
        self._process.kill()
        return at_s

    def stop(self) -> None:
        """Ends and reaps the process."""
        self._process.stop()
        self._reader.join()

    def _read(self) -> None:
        while True:
            try:
                line = self._process.read_line()
            except (RuntimeError, ValueError):
                return
            self._views.feed(json.loads(line))


async def _serve(folder: Path, ip: str, numbers: range, join: tuple[Address, ...]) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_end_with_parent, nursery.cancel_scope)
        for number in numbers:
            nursery.start_soon(_live, folder, ip, f"n{number}", join)


async def _live(folder: Path, ip: str, name: str, join: tuple[Address, ...]) -> None:
    home = folder / name
    home.mkdir(parents=True, exist_ok=True)
    # Connections are not encrypted, since a hundred nodes share this machine.
    config = NodeConfig(home=home, name=name, listen=Address(ip, 0), join=join)
    identity = Identity(os.urandom(SEED_BYTES))
    credentials = AUTHORITY.credentials(identity)
    node = Node(real_env(), config, identity, credentials, PlainSecurity)
    async with trio.open_nursery() as nursery:
        await nursery.start(node.run)
        _say(node=name, address=str(node.address))
        await _tell_views(node, name)


async def _tell_views(node: Node, name: str) -> None:
    membership = node.services.membership
    told: dict[str, str] = {}
    seen = -1
    while True:
        seen = await membership.wait_change(seen)
        now = time.monotonic()
        for member in membership.members():
            state = "alive" if member.is_live else member.state
            if told.get(member.name) != state:
                told[member.name] = state
                _say(at_s=now, viewer=name, member=member.name, state=state)


async def _end_with_parent(scope: trio.CancelScope) -> None:
    """Ends the process when its standard input does."""
    await trio.lowlevel.wait_readable(sys.stdin.fileno())
    scope.cancel()


def _say(**fields: object) -> None:
    print(json.dumps(fields), flush=True)


def main() -> None:
    """Runs the nodes that the command line asks for."""
    folder, ip, first, count = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
    join = tuple(parse_address(text) for text in sys.argv[5:])
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))  # each node has a link to each other
    trio.run(_serve, folder, ip, range(first, first + count), join)


if __name__ == "__main__":
    main()
