"""Measure how soon a crash is detected, on real sockets.

A small machine cannot run a hundred interpreters, so each process hosts several nodes. `python -m
bench.membership DIRECTORY FIRST COUNT [SEED_ADDRESS]` runs nodes FIRST to FIRST + COUNT - 1 on
ephemeral ports and prints JSON lines:

    {"node": "n7", "address": "..."}                                   a node is listening
    {"at_s": 1.5, "viewer": "n7", "member": "n3", "state": "dead"}     a node's view changed

`at_s` is read from the system-wide monotonic clock, so it is comparable across processes.
"""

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
from pathlib import Path
from typing import Any

import trio

from bench.measure import Process
from bench.report import BenchmarkParams, Figure, Report
from gossipcache.model.config import NodeConfig
from gossipcache.model.ids import Address, parse_address
from gossipcache.node.node import Node
from gossipcache.protocol.signing import SEED_BYTES, Identity
from gossipcache.system.real_env import create_real_env
from sim.cluster.security import PlainSecurity, SimAuthority

CERTIFICATE_AUTHORITY = SimAuthority(random.Random(1))
POLL_INTERVAL_S = 0.1
CONVERGENCE_TIMEOUT_S = 120.0
CRASH_CLUSTER_SIZE = 100
HOST_PROCESS_COUNT = 4
"""Number of processes that host the surviving nodes."""
KILL_DELAY_S = 5.0
"""Delay before each kill, so that the cluster has recovered from the previous one."""
RECONCILE_DELAY_S = 20.0
"""Delay after convergence, so that the schedulers have finished reconciling their records."""


def measure_crash_detection(job: BenchmarkParams) -> Report:
    """Kill one of 100 nodes and measure the time until all others have detected it."""
    views, durations_s = MembershipViewTracker(), []
    with ExitStack() as stack:
        victims = job.runs
        hosts = _start_cluster(job.directory, views, CRASH_CLUSTER_SIZE - victims, stack)
        seed = views.addresses["n0"]
        victim_hosts = [
            _start_host_process(stack, views, job.directory, range(number, number + 1), [seed])
            for number in range(CRASH_CLUSTER_SIZE - victims, CRASH_CLUSTER_SIZE)
        ]
        names = [name for host in (*hosts, *victim_hosts) for name in host.names]
        views.wait_until_converged(names)
        job.log(f"{len(names)} nodes converged")
        time.sleep(RECONCILE_DELAY_S)
        for victim in victim_hosts:
            time.sleep(KILL_DELAY_S)
            names = [name for name in names if name not in victim.names]
            killed_s = victim.kill()
            views.wait_until_converged(names)
            durations_s.append(views.get_last_change_time(names, victim.names) - killed_s)
            job.log(f"{victim.names[0]} killed: detected by all after {durations_s[-1]:.2f} s")
    return Report(
        [
            Figure("detected by all, p50", statistics.median(durations_s), "s", at_most=2.5),
            Figure("detected by all, max", max(durations_s), "s", at_most=4.0),
        ],
    )


def _start_cluster(
    directory: Path, views: MembershipViewTracker, count: int, stack: ExitStack
) -> list[HostProcess]:
    nodes_per_host = -(-count // HOST_PROCESS_COUNT)
    hosts: list[HostProcess] = []
    for start in range(0, count, nodes_per_host):
        join = [views.addresses["n0"]] if hosts else []
        numbers = range(start, min(start + nodes_per_host, count))
        # The seed gets its own process, because its address must be known before others join.
        if not hosts:
            hosts.append(_start_host_process(stack, views, directory, range(1)))
            views.wait_until_listening(["n0"])
            join, numbers = [views.addresses["n0"]], range(1, numbers.stop)
        hosts.append(_start_host_process(stack, views, directory, numbers, join))
    return hosts


def _start_host_process(
    stack: ExitStack,
    views: MembershipViewTracker,
    directory: Path,
    numbers: range,
    join: Sequence[str] = (),
) -> HostProcess:
    host = HostProcess(views, directory, numbers, join)
    stack.callback(host.stop)
    return host


class MembershipViewTracker:
    """The membership view of every node, updated by threads that read the hosts' output."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._alive: dict[str, set[str]] = {}
        self._changed_s: dict[tuple[str, str], float] = {}
        self.addresses: dict[str, str] = {}

    def apply_event(self, line: dict[str, Any]) -> None:
        """Apply one JSON line printed by a host process."""
        with self._changed:
            if "viewer" in line:
                self._record_state(line["viewer"], line["member"], line["state"], line["at_s"])
            else:
                self.addresses[line["node"]] = line["address"]
            self._changed.notify_all()

    def _record_state(self, viewer: str, member: str, state: str, at_s: float) -> None:
        alive = self._alive.setdefault(viewer, set())
        if state == "alive":
            alive.add(member)
        else:
            alive.discard(member)
        self._changed_s[viewer, member] = at_s

    def wait_until_listening(self, names: Iterable[str]) -> None:
        """Block until all of `names` are listening; raise `RuntimeError` on timeout."""
        wanted = set(names)
        self._wait_until(f"{sorted(wanted)} to listen", lambda: wanted <= set(self.addresses))

    def wait_until_converged(self, names: Sequence[str]) -> None:
        """Block until each of `names` sees exactly `names` as alive, or raise on timeout."""
        self._wait_until("convergence", lambda: self._is_converged(set(names)))

    def get_last_change_time(self, viewers: Iterable[str], members: Sequence[str]) -> float:
        """Return the last time that any of `viewers` saw any of `members` change state."""
        return max(self._changed_s[viewer, member] for viewer in viewers for member in members)

    def _is_converged(self, names: set[str]) -> bool:
        return all(self._alive.get(name) == names for name in names)

    def _wait_until(self, what: str, predicate: Callable[[], bool]) -> None:
        until = time.monotonic() + CONVERGENCE_TIMEOUT_S
        with self._changed:
            while not predicate():
                if time.monotonic() > until:
                    raise RuntimeError(
                        f"timed out after {CONVERGENCE_TIMEOUT_S} s waiting for {what}"
                    )
                self._changed.wait(POLL_INTERVAL_S)


class HostProcess:
    """A child process that runs several nodes."""

    def __init__(
        self, views: MembershipViewTracker, directory: Path, numbers: range, join: Sequence[str]
    ) -> None:
        self.names = [f"n{number}" for number in numbers]
        root = Path(__file__).resolve().parent.parent
        command = ["env", f"PYTHONPATH={root}", sys.executable, "-m", "bench.membership"]
        command += [str(directory), str(numbers.start), str(len(numbers)), *join]
        log = directory / f"{self.names[0]}.log"
        self._process = Process(command, log=log)
        self._views = views
        self._reader = threading.Thread(target=self._read_events, daemon=True)
        self._reader.start()

    def kill(self) -> float:
        """Send SIGKILL and return the monotonic time at which it was sent."""
        at_s = time.monotonic()
        self._process.kill()
        return at_s

    def stop(self) -> None:
        """Terminate and reap the process."""
        self._process.stop()
        self._reader.join()

    def _read_events(self) -> None:
        while True:
            try:
                line = self._process.read_line()
            except RuntimeError, ValueError:
                return
            self._views.apply_event(json.loads(line))


async def _run_nodes(directory: Path, numbers: range, join: tuple[Address, ...]) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_exit_with_parent, nursery.cancel_scope)
        for number in numbers:
            nursery.start_soon(_run_node, directory, f"n{number}", join)


async def _run_node(directory: Path, name: str, join: tuple[Address, ...]) -> None:
    home = directory / name
    home.mkdir(parents=True, exist_ok=True)
    # Skip encryption, because a hundred nodes share this machine's CPUs.
    config = NodeConfig(home=home, name=name, listen=Address("127.0.0.1", 0), join=join)
    identity = Identity(os.urandom(SEED_BYTES))
    credentials = CERTIFICATE_AUTHORITY.issue_credentials(identity)
    node = Node(create_real_env(), config, identity, credentials, PlainSecurity)
    async with trio.open_nursery() as nursery:
        await nursery.start(node.run)
        _print_event(node=name, address=str(node.address))
        await _report_view_changes(node, name)


async def _report_view_changes(node: Node, name: str) -> None:
    membership = node.services.membership
    reported: dict[str, str] = {}
    seen = -1
    while True:
        seen = await membership.wait_for_change(seen)
        now = time.monotonic()
        for member in membership.members():
            state = "alive" if member.is_live else member.state
            if reported.get(member.name) != state:
                reported[member.name] = state
                _print_event(at_s=now, viewer=name, member=member.name, state=state)


async def _exit_with_parent(scope: trio.CancelScope) -> None:
    """Cancel `scope` when the parent closes our stdin."""
    await trio.lowlevel.wait_readable(sys.stdin.fileno())
    scope.cancel()


def _print_event(**fields: object) -> None:
    print(json.dumps(fields), flush=True)


def main() -> None:
    """Run the nodes given on the command line."""
    directory, first, count = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
    join = tuple(parse_address(text) for text in sys.argv[4:])
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # The nodes form a full mesh of connections.
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    trio.run(_run_nodes, directory, range(first, first + count), join)


if __name__ == "__main__":
    main()
