"""Several machines in one, for tests and benchmarks of what only a real network shows.

Each machine is a network namespace with its own address, host name, mounts and folder. A router in
a namespace of its own connects the machines, and also plays the firewall. No interface, address
or rule exists outside these namespaces, so that tests can run side by side.

    with network_of(tmp_path, 2) as network:
        one, two = network.machines
        one.gossipcache("node", "start", "--listen", f"{one.address}:7101")
        network.drop(one, two)
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import pytest

GOSSIPCACHE = (sys.executable, "-P", "-m", "gossipcache")
LIMIT_S = 60.0
"""How long a command may take before a test gives up."""
_ROUTER = "10.77.0.254"
_ROUTER_V6 = "fd77::fe"
_BURST_BYTES = 256 * 1024
"""What a limited link lets through at once; one packet of the kernel has up to 64 KiB."""

# Keeps a namespace, and ends every process in it as soon as the test is over or dead.
_REPLICA = """
import os, signal, socket, sys
socket.sethostname(sys.argv[1])
print("ready", flush=True)
sys.stdin.read()
def namespace(pid):
    try:
        return os.readlink(f"/proc/{pid}/ns/net")
    except OSError:
        return None
own = namespace("self")
found = True
while found:
    pids = [int(name) for name in os.listdir("/proc") if name.isdigit()]
    found = [pid for pid in pids if pid != os.getpid() and namespace(pid) == own]
    for pid in found:
        try:
            os.kill(pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
"""


@dataclass
class Machine:
    """One machine: a name, an address, and a folder that is its home."""

    name: str
    address: str
    folder: Path
    enter: list[str]
    """What runs a command on this machine, before that command."""
    _started: list[subprocess.Popen[str]] = field(default_factory=list)

    def run(
        self, *command: str | Path, exit_code: int | None = 0, timeout_s: float = LIMIT_S
    ) -> subprocess.CompletedProcess[str]:
        """Runs a command to its end. Fails the test if it ends with another code than
        `exit_code`; None allows all."""
        done = subprocess.run(
            [*self.enter, *command], env=self._environment(), timeout=timeout_s,
            stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False,
        )  # fmt: skip
        said = f"{self.name}: {command} ended with {done.returncode}\n{done.stdout}{done.stderr}"
        assert exit_code in (None, done.returncode), said
        return done

    def gossipcache(
        self, *arguments: str | Path, exit_code: int | None = 0, timeout_s: float = LIMIT_S
    ) -> subprocess.CompletedProcess[str]:
        """Runs the `gossipcache` command, as `run` does."""
        return self.run(*GOSSIPCACHE, *arguments, exit_code=exit_code, timeout_s=timeout_s)

    def start(self, *command: str | Path) -> subprocess.Popen[str]:
        """Starts a command and returns at once; the command is ended with the network."""
        process = subprocess.Popen(
            [*self.enter, *command], env=self._environment(),
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )  # fmt: skip
        self._started.append(process)
        return process

    def _environment(self) -> dict[str, str]:
        """The environment of the test, without what belongs to the user who runs the test."""
        own = ("GOSSIPCACHE_", "XDG_", "HOME")
        kept = {key: text for key, text in os.environ.items() if not key.startswith(own)}
        return kept | {"HOME": str(self.folder), "GOSSIPCACHE_STORE_MIN_FREE": "0"}

    def _end(self) -> None:
        for process in self._started:
            process.kill()
            process.wait()
            assert process.stdout is not None
            process.stdout.close()


class Network:
    """Machines and the router between them."""

    def __init__(self, router: list[str]) -> None:
        self.machines: list[Machine] = []
        self._router = router
        self._rules: list[str] = []

    def drop(self, one: Machine, other: Machine) -> None:
        """Loses all packets between two machines, as a firewall that drops: no error comes back."""
        self.block(one, other)
        self.block(other, one)

    def block(
        self,
        source: Machine | None,
        target: Machine,
        port: int | None = None,
        answer: Literal["nothing", "error"] = "nothing",
    ) -> None:
        """Lets no packets through from `source` (None: from anywhere) to `target`, or only none to
        one TCP and UDP `port` there. The sender hears nothing, or gets the error "no route to
        host" at once."""
        action = "blackhole" if answer == "nothing" else "prohibit"
        where = f"from {source.address if source else 'all'} to {target.address}"
        protocols = [f"ipproto {each} dport {port}" for each in ("tcp", "udp")] if port else [""]
        for protocol in protocols:
            rule = f"{where} {protocol} {action}"
            if rule not in self._rules:
                self._at_router("ip", "rule", "add", *rule.split())
                self._rules.append(rule)

    def heal(self) -> None:
        """Ends every `drop` and `block`."""
        while self._rules:
            self._at_router("ip", "rule", "del", *self._rules.pop().split())

    def unplug(self, machine: Machine) -> None:
        """Takes the network cable out: the machine reaches no other one."""
        self._at_router("ip", "link", "set", machine.name, "down")

    def plug(self, machine: Machine) -> None:
        """Puts the cable in again."""
        self._at_router("ip", "link", "set", machine.name, "up")
        self._at_router("ip", "route", "replace", machine.address, "dev", machine.name)

    def readdress(self, machine: Machine, address: str) -> None:
        """Gives a machine another address; its old one is gone, and so are rules about it."""
        self.heal()
        self._at_router("ip", "route", "replace", address, "dev", machine.name)
        self._at_router("ip", "route", "del", machine.address)
        machine.run("ip", "address", "add", f"{address}/32", "dev", "eth0")
        machine.run("ip", "route", "replace", "default", "via", _ROUTER, "src", address)
        machine.run("ip", "address", "del", f"{machine.address}/32", "dev", "eth0")
        machine.address = address

    def use_ipv6(self) -> None:
        """Gives each machine an IPv6 address in place of its IPv4 address."""
        forward = "echo 1 > /proc/sys/net/ipv6/conf/all/forwarding"
        self._at_router("sh", "-c", forward)
        for number, machine in enumerate(self.machines, 1):
            address = f"fd77::{number}"
            self._at_router("ip", "address", "add", _ROUTER_V6, "dev", machine.name, "nodad")
            self._at_router("ip", "route", "add", address, "dev", machine.name)
            machine.run("ip", "-4", "address", "flush", "dev", "eth0")
            machine.run("ip", "address", "add", address, "dev", "eth0", "nodad")
            machine.run("ip", "route", "add", _ROUTER_V6, "dev", "eth0")
            machine.run("ip", "route", "add", "default", "via", _ROUTER_V6, "src", address)
            machine.address = address

    def limit(self, machine: Machine, bytes_per_s: int) -> None:
        """Bounds what a machine sends and what it receives, each to `bytes_per_s`."""
        bucket = f"root tbf rate {8 * bytes_per_s}bit burst {_BURST_BYTES}b latency 100ms".split()
        machine.run("tc", "qdisc", "replace", "dev", "eth0", *bucket)
        self._at_router("tc", "qdisc", "replace", "dev", machine.name, *bucket)

    def add(self, name: str, folder: Path, replica: subprocess.Popen[str]) -> Machine:
        """Connects the namespaces of `replica` as one more machine."""
        address = f"10.77.0.{len(self.machines) + 1}"
        machine = Machine(name, address, folder, [*_entering(replica), "env", f"--chdir={folder}"])
        peer = ("peer", "name", "eth0", "netns", str(replica.pid))
        self._at_router("ip", "link", "add", "name", name, "type", "veth", *peer)
        machine.run("ip", "link", "set", "lo", "up")
        machine.run("ip", "address", "add", f"{address}/32", "dev", "eth0")
        machine.run("ip", "link", "set", "eth0", "up")
        machine.run("ip", "route", "add", _ROUTER, "dev", "eth0")
        machine.run("ip", "route", "add", "default", "via", _ROUTER, "src", address)
        self.plug(machine)
        self.machines.append(machine)
        return machine

    def _at_router(self, *command: str) -> None:
        subprocess.run([*self._router, *command], check=True, capture_output=True, text=True)


@contextmanager
def network_of(folder: Path, count: int) -> Iterator[Network]:
    """Machines `machine-1`, `machine-2`, …, each with a folder of this name in `folder`. All their
    processes are ended afterwards. Skips the test where network namespaces cannot be made."""
    if reason := reason_against():
        pytest.skip(f"not run: {reason}")
    with ExitStack() as stack:
        router = _entering(stack.enter_context(_kept("router")))
        network = Network(router)
        forward = "echo 1 > /proc/sys/net/ipv4/ip_forward"
        subprocess.run([*router, "sh", "-c", forward], check=True)
        subprocess.run([*router, "ip", "address", "add", _ROUTER, "dev", "lo"], check=True)
        subprocess.run([*router, "ip", "link", "set", "lo", "up"], check=True)
        for number in range(1, count + 1):
            name = f"machine-{number}"
            (folder / name).mkdir(parents=True)
            machine = network.add(name, folder / name, stack.enter_context(_kept(name)))
            stack.callback(machine._end)
        yield network


@contextmanager
def _kept(name: str) -> Iterator[subprocess.Popen[str]]:
    """New namespaces and the process that keeps them; Ctrl-C at the terminal does not reach it."""
    command = ["unshare", "--net", "--uts", "--mount", sys.executable, "-ISc", _REPLICA, name]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as replica:
        assert replica.stdout is not None
        assert replica.stdout.readline() == "ready\n"
        yield replica


def _entering(replica: subprocess.Popen[str]) -> list[str]:
    return ["nsenter", f"--target={replica.pid}", "--net", "--uts", "--mount"]


def reason_against() -> str | None:
    """Why this machine cannot play several; None if it can."""
    if os.geteuid() != 0:
        return "it plays several machines by network namespaces, which needs root"
    missing = [name for name in ("ip", "tc", "nsenter", "unshare") if shutil.which(name) is None]
    if missing:
        return f"it plays several machines, which needs the command {missing[0]!r}"
    tried = subprocess.run(
        ["unshare", "--net", "true"], capture_output=True, text=True, check=False
    )
    if tried.returncode != 0:
        return f"this machine makes no network namespaces ({tried.stderr.strip()})"
    return None
