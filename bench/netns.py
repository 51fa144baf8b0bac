"""Emulate a multi-machine network with Linux namespaces, for benchmarks and end-to-end tests.

Each machine has its own network, UTS and mount namespaces and its own home directory. A router in a
separate namespace connects the machines and acts as their firewall. Nothing changes outside these
namespaces, so several networks can exist in parallel.

    with create_network(tmp_path, 2) as network:
        first, second = network.machines
        first.gossipcache("node", "start", "--listen", f"{first.address}:7101")
        network.partition(first, second)
"""

import os
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, NamedTuple

GOSSIPCACHE_COMMAND = (sys.executable, "-P", "-m", "gossipcache")
COMMAND_TIMEOUT_S = 60.0
QUEUE_S = 0.1
"""How long a packet may wait for a shaped link before it is dropped."""
_ROUTER_V4 = "10.77.0.254"
_ROUTER_V6 = "fd77::fe"
_BURST_BYTES = 256 * 1024
"""Token bucket size of a shaped link; it must exceed the kernel's 64 KiB segments."""

# Holds the namespaces open, and kills every process in them when the parent closes stdin or dies.
_HOLDER_SCRIPT = """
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
# Replaces the directory $1 with one that everyone may enter, and that contains only $2.
_EXPOSE_SCRIPT = """
set -e
mkdir -p /run/kept
mount --bind "$2" /run/kept
mount -t tmpfs -o mode=755 none "$1"
mkdir -p "$2"
mount --move /run/kept "$2"
"""


class NamespacesUnavailable(Exception):
    """This machine lacks the privileges or the tools to create network namespaces."""


class TrafficCounters(NamedTuple):
    """The bytes that have passed through a network interface, including packet headers."""

    received_bytes: int
    sent_bytes: int


@dataclass
class Machine:
    """An emulated machine with its own host name, IP address and home directory."""

    name: str
    address: str
    directory: Path
    holder_pid: int
    """The process that keeps the machine's namespaces alive."""
    enter: list[str]
    """Command prefix that enters the machine's namespaces."""
    _processes: list[subprocess.Popen[str]] = field(default_factory=list)

    def run(
        self, *command: str | Path, exit_code: int | None = 0, timeout_s: float = COMMAND_TIMEOUT_S
    ) -> subprocess.CompletedProcess[str]:
        """Run a command to completion and assert its exit code, unless `exit_code` is None."""
        result = subprocess.run(
            [*self.enter, *command], env=self.build_environment(), timeout=timeout_s,
            stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False,
        )  # fmt: skip
        output = result.stdout + result.stderr
        message = f"{self.name}: {command} exited with {result.returncode}\n{output}"
        assert exit_code in (None, result.returncode), message
        return result

    def gossipcache(
        self,
        *arguments: str | Path,
        exit_code: int | None = 0,
        timeout_s: float = COMMAND_TIMEOUT_S,
    ) -> subprocess.CompletedProcess[str]:
        """Run the `gossipcache` command; see `run`."""
        return self.run(*GOSSIPCACHE_COMMAND, *arguments, exit_code=exit_code, timeout_s=timeout_s)

    def start_process(self, *command: str | Path) -> subprocess.Popen[str]:
        """Start a command in the background; it is killed when the network is torn down."""
        process = subprocess.Popen(
            [*self.enter, *command], env=self.build_environment(),
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )  # fmt: skip
        self._processes.append(process)
        return process

    def build_environment(self) -> dict[str, str]:
        """Return our environment with the user's home and gossipcache settings replaced."""
        own = ("GOSSIPCACHE_", "XDG_", "HOME")
        kept = {key: text for key, text in os.environ.items() if not key.startswith(own)}
        return kept | {"HOME": str(self.directory), "GOSSIPCACHE_STORE_MIN_FREE": "0"}

    def read_traffic(self) -> TrafficCounters:
        """Return the counters of the machine's link to the router."""
        table = Path(f"/proc/{self.holder_pid}/net/dev").read_text()
        fields = table.partition(" eth0:")[2].split()
        return TrafficCounters(int(fields[0]), int(fields[8]))

    def list_processes(self) -> dict[int, str]:
        """Return the command line of each process on the machine, by its ID."""
        namespace = os.readlink(f"/proc/{self.holder_pid}/ns/net")
        processes = {}
        for directory in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # The process has exited.
                if os.readlink(directory / "ns/net") == namespace:
                    command = (directory / "cmdline").read_text(errors="replace")
                    processes[int(directory.name)] = command.replace("\0", " ")
        del processes[self.holder_pid]
        return processes

    def expose_installation(self) -> None:
        """Let other users run gossipcache, even if it is inside a directory that is private."""
        checkout = Path(__file__).resolve().parents[1]
        # The checkout comes first: exposing a virtual environment inside it would hide it.
        for needed in (Path(sys.base_prefix), checkout, Path(sys.prefix)):
            for parent in reversed(needed.parents):
                mode = int(self.run("stat", "-c", "%a", parent).stdout, 8)
                if not mode & stat.S_IXOTH:
                    self.run("sh", "-c", _EXPOSE_SCRIPT, "sh", parent, needed)

    def _kill_processes(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()
            assert process.stdout is not None
            process.stdout.close()


class Network:
    """A set of machines and the router that connects them."""

    def __init__(self, router: list[str]) -> None:
        self.machines: list[Machine] = []
        self._router = router
        self._rules: list[str] = []

    def partition(self, first: Machine, second: Machine) -> None:
        """Silently drop all packets between two machines, in both directions."""
        self.block_traffic(first, second)
        self.block_traffic(second, first)

    def block_traffic(
        self,
        source: Machine | None,
        target: Machine,
        port: int | None = None,
        response: Literal["nothing", "error"] = "nothing",
    ) -> None:
        """Block packets from `source` (None for any) to `target`, optionally only to one port.

        Packets are dropped silently, or rejected with "no route to host" if `response` is "error".
        """
        action = "blackhole" if response == "nothing" else "prohibit"
        where = f"from {source.address if source else 'all'} to {target.address}"
        protocols = (
            [f"ipproto {transport} dport {port}" for transport in ("tcp", "udp")] if port else [""]
        )
        for protocol in protocols:
            rule = f"{where} {protocol} {action}"
            if rule not in self._rules:
                self._run_on_router("ip", "rule", "add", *rule.split())
                self._rules.append(rule)

    def allow_replies(self, target: Machine, port: int) -> None:
        """Exempt the connections that `target` makes to a TCP port from the rules added so far."""
        rule = f"to {target.address} ipproto tcp sport {port} table main"
        self._run_on_router("ip", "rule", "add", *rule.split())
        self._rules.append(rule)

    def heal(self) -> None:
        """Remove all rules added by `drop` and `block`."""
        while self._rules:
            self._run_on_router("ip", "rule", "del", *self._rules.pop().split())

    def unplug(self, machine: Machine) -> None:
        """Take the machine's link down."""
        self._run_on_router("ip", "link", "set", machine.name, "down")

    def plug(self, machine: Machine) -> None:
        """Bring the machine's link back up."""
        self._run_on_router("ip", "link", "set", machine.name, "up")
        self._run_on_router("ip", "route", "replace", machine.address, "dev", machine.name)

    def change_address(self, machine: Machine, address: str) -> None:
        """Change a machine's IP address, removing all firewall rules."""
        self.heal()
        self._run_on_router("ip", "route", "replace", address, "dev", machine.name)
        self._run_on_router("ip", "route", "del", machine.address)
        machine.run("ip", "address", "add", f"{address}/32", "dev", "eth0")
        machine.run("ip", "route", "replace", "default", "via", _ROUTER_V4, "src", address)
        machine.run("ip", "address", "del", f"{machine.address}/32", "dev", "eth0")
        machine.address = address

    def use_ipv6(self) -> None:
        """Replace every machine's IPv4 address with an IPv6 address."""
        forward = "echo 1 > /proc/sys/net/ipv6/conf/all/forwarding"
        self._run_on_router("sh", "-c", forward)
        for number, machine in enumerate(self.machines, 1):
            address = f"fd77::{number}"
            self._run_on_router("ip", "address", "add", _ROUTER_V6, "dev", machine.name, "nodad")
            self._run_on_router("ip", "route", "add", address, "dev", machine.name)
            machine.run("ip", "-4", "address", "flush", "dev", "eth0")
            machine.run("ip", "address", "add", address, "dev", "eth0", "nodad")
            machine.run("ip", "route", "add", _ROUTER_V6, "dev", "eth0")
            machine.run("ip", "route", "add", "default", "via", _ROUTER_V6, "src", address)
            machine.address = address

    def link(self, first: Machine, second: Machine, device: str, prefix: str) -> None:
        """Join two machines by a private network, at the addresses `PREFIX.1` and `PREFIX.2`."""
        peer = ("peer", "name", device, "netns", str(second.holder_pid))
        first.run("ip", "link", "add", "name", device, "type", "veth", *peer)
        for number, machine in enumerate((first, second), 1):
            machine.run("ip", "address", "add", f"{prefix}.{number}/24", "dev", device)
            machine.run("ip", "link", "set", device, "up")

    def publish_port(self, host: Machine, container: Machine, port: int, target_port: int) -> None:
        """Move `container` behind NAT on `host`, and forward `port` to it as `docker -p` does."""
        if shutil.which("nft") is None:
            raise NamespacesUnavailable("NAT requires the 'nft' command")
        container.run("ip", "link", "del", "eth0")
        self.link(host, container, "docker0", "172.17.0")
        container.address = "172.17.0.2"
        container.run("ip", "route", "add", "default", "via", "172.17.0.1")
        host.run("sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
        forward = f"th dport {port} dnat to {container.address}:{target_port}"
        for command in (
            "add table nat",
            "add chain nat inbound { type nat hook prerouting priority -100; }",
            "add chain nat outbound { type nat hook postrouting priority 100; }",
            f"add rule nat inbound iif eth0 meta l4proto {{ tcp, udp }} {forward}",
            "add rule nat outbound oif eth0 masquerade",
        ):
            host.run("nft", command)

    def drop_large_packets(self, machine: Machine, mtu_bytes: int) -> None:
        """Drop packets to `machine` that exceed `mtu_bytes`, without sending an ICMP error."""
        route = (machine.address, "dev", machine.name, "mtu", "lock", str(mtu_bytes))
        self._run_on_router("ip", "route", "replace", *route)
        self._run_on_router("ip", "rule", "add", "iif", "lo", "ipproto", "icmp", "blackhole")

    def limit_bandwidth(
        self,
        machine: Machine,
        bytes_per_s: int,
        *,
        burst_bytes: int = _BURST_BYTES,
        queue_s: float = QUEUE_S,
    ) -> None:
        """Limit a machine's bandwidth to `bytes_per_s` in each direction."""
        limits = f"rate {8 * bytes_per_s}bit burst {burst_bytes}b latency {1000 * queue_s:.0f}ms"
        bucket = ["root", "tbf", *limits.split()]
        machine.run("tc", "qdisc", "replace", "dev", "eth0", *bucket)
        self._run_on_router("tc", "qdisc", "replace", "dev", machine.name, *bucket)

    def remove_bandwidth_limit(self, machine: Machine) -> None:
        """Remove the limit set by `limit_bandwidth`."""
        machine.run("tc", "qdisc", "del", "dev", "eth0", "root")
        self._run_on_router("tc", "qdisc", "del", "dev", machine.name, "root")

    @contextmanager
    def add_delay(self, one_way_s: float, loss_fraction: float) -> Iterator[None]:
        """Delay and randomly drop all packets between the machines during the block."""
        script = str(Path(__file__).with_name("delay_line.py"))
        command = [
            *self._router,
            sys.executable,
            script,
            "delay",
            f"{one_way_s}",
            f"{loss_fraction}",
        ]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            try:
                assert process.stdout is not None
                process.stdout.readline()
                self._run_on_router("ip", "link", "set", "delay", "txqueuelen", "10000", "up")
                self._run_on_router("ip", "route", "add", "default", "dev", "delay", "table", "7")
                for machine in self.machines:
                    self._run_on_router("ip", "rule", "add", "iif", machine.name, "table", "7")
                yield
            finally:
                process.kill()

    def add_machine(self, name: str, directory: Path, holder: subprocess.Popen[str]) -> Machine:
        """Attach the namespaces of the `holder` process to the router as a new machine."""
        address = f"10.77.0.{len(self.machines) + 1}"
        machine = Machine(
            name,
            address,
            directory,
            holder.pid,
            [*_build_nsenter_prefix(holder), "env", f"--chdir={directory}"],
        )
        peer = ("peer", "name", "eth0", "netns", str(holder.pid))
        self._run_on_router("ip", "link", "add", "name", name, "type", "veth", *peer)
        machine.run("ip", "link", "set", "lo", "up")
        machine.run("ip", "address", "add", f"{address}/32", "dev", "eth0")
        machine.run("ip", "link", "set", "eth0", "up")
        machine.run("ip", "route", "add", _ROUTER_V4, "dev", "eth0")
        machine.run("ip", "route", "add", "default", "via", _ROUTER_V4, "src", address)
        self.plug(machine)
        self.machines.append(machine)
        return machine

    def _run_on_router(self, *command: str) -> None:
        subprocess.run([*self._router, *command], check=True, capture_output=True, text=True)


@contextmanager
def create_network(directory: Path, count: int) -> Iterator[Network]:
    """Create `machine-1` to `machine-<count>`, with their home directories below `directory`.

    All processes on the machines are killed on exit.

    Raises:
        NamespacesUnavailable: Network namespaces cannot be created here.
    """
    if reason := get_namespaces_unavailable_reason():
        raise NamespacesUnavailable(reason)
    with ExitStack() as stack:
        router = _build_nsenter_prefix(stack.enter_context(_hold_namespaces("router")))
        network = Network(router)
        forward = "echo 1 > /proc/sys/net/ipv4/ip_forward"
        subprocess.run([*router, "sh", "-c", forward], check=True)
        subprocess.run([*router, "ip", "address", "add", _ROUTER_V4, "dev", "lo"], check=True)
        subprocess.run([*router, "ip", "link", "set", "lo", "up"], check=True)
        for number in range(1, count + 1):
            name = f"machine-{number}"
            (directory / name).mkdir(parents=True)
            machine = network.add_machine(
                name, directory / name, stack.enter_context(_hold_namespaces(name))
            )
            stack.callback(machine._kill_processes)
        yield network


@contextmanager
def _hold_namespaces(name: str) -> Iterator[subprocess.Popen[str]]:
    """Start a process that keeps a new set of namespaces alive.

    It runs in its own session, so that Ctrl-C does not kill it before it has cleaned up.
    """
    command = ["unshare", "--net", "--uts", "--mount", sys.executable, "-ISc", _HOLDER_SCRIPT, name]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "ready\n"
        yield holder


def _build_nsenter_prefix(holder: subprocess.Popen[str]) -> list[str]:
    return ["nsenter", f"--target={holder.pid}", "--net", "--uts", "--mount"]


def get_namespaces_unavailable_reason() -> str | None:
    """Return the reason why network namespaces cannot be used here, or None if they can."""
    if os.geteuid() != 0:
        return "network namespaces require root"
    missing = [name for name in ("ip", "tc", "nsenter", "unshare") if shutil.which(name) is None]
    if missing:
        return f"network namespaces require the {missing[0]!r} command"
    probe = subprocess.run(
        ["unshare", "--net", "true"], capture_output=True, text=True, check=False
    )
    if probe.returncode != 0:
        return f"cannot create a network namespace: {probe.stderr.strip()}"
    return None
