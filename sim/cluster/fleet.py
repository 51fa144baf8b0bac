"""Manage simulated machines and the lifecycle of their nodes."""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import PurePath

import trio

from gossipcache.auth.trust import FOUNDER_INVITE_ID
from gossipcache.dht.membership.member import Member
from gossipcache.model.config import ALL_ROLES, NodeConfig, Role, TransferConfig
from gossipcache.model.ids import INVITE_ID_BYTES, Address
from gossipcache.protocol.signing import SEED_BYTES, Identity
from gossipcache.system.filesystem import DiskFile
from sim.cluster.client import SimNode
from sim.cluster.error_log import format_error, is_disk_failure
from sim.cluster.event_log import EventLog
from sim.cluster.machine import NodeInstance, SimMachine, WallClock
from sim.cluster.oracle import Oracle
from sim.cluster.security import SimAuthority
from sim.cluster.wiretap import Wiretap
from sim.kernel.clock import SimClock
from sim.kernel.entropy import RandomStreams
from sim.kernel.trace import Trace
from sim.network.fabric import Fabric, LinkProfile
from sim.network.host import SimHost
from sim.storage.disk import SimDisk
from sim.storage.inodes import DiskTiming

PORT = 7100
HOME = PurePath("/home/node")
PIECE_BYTES = 64 * 1024
"""Pieces are small so that little data is needed to exercise the transfer protocol."""


@dataclass(frozen=True, slots=True)
class Violation:
    """An invariant violation and the virtual time at which it was detected."""

    at_s: float
    message: str

    def __str__(self) -> str:
        return f"{self.at_s:.3f} s: {self.message}"


class Fleet:
    """A set of simulated machines that share a network, a clock and a seed."""

    def __init__(
        self,
        clock: SimClock,
        streams: RandomStreams,
        trace: Trace,
        nursery: trio.Nursery,
        profile: LinkProfile | None = None,
        event_log: EventLog | None = None,
        *,
        light: bool = False,
        members_only: bool = False,
    ) -> None:
        """Create an empty fleet.

        If `light` is set, connections pass messages directly, without encryption or framing. If
        `members_only` is set, nodes run only the membership protocol; this implies `light`.
        """
        self.is_light = light = light or members_only
        self.members_only = members_only
        self.clock = clock
        self.streams = streams
        self.trace = trace
        self.fabric = Fabric(clock, streams, trace, profile, rng_per_host=light)
        self.machines: dict[str, SimMachine] = {}
        self._names: dict[str, str] = {}
        """Machine names by hex node ID."""
        self._background_scopes: list[trio.CancelScope] = []
        self.violations: list[Violation] = []
        self.on_violation: Callable[[str], None] = lambda message: None
        """Called for each violation as it is reported."""
        self.on_start: Callable[[NodeInstance], None] = lambda instance: None
        """Called when a node process has finished starting."""
        self.view_listeners: list[Callable[[str, str, Member], None]] = []
        """Called with (viewer name, member name, member) on every membership change."""
        self.metrics: dict[str, float] = {}
        self.oracle = Oracle(self.report_violation, lambda: clock.now)
        self._nursery = nursery
        self.authority = SimAuthority(streams.get("cluster"))
        self.event_log = event_log
        if event_log is not None:
            trace.tap = Wiretap(event_log, self.name_of, is_light=light)
        self._address_change_count = 0
        self.killed_machines: list[SimMachine] = []

    def add_machine(
        self,
        *,
        roles: frozenset[Role] = ALL_ROLES,
        admitted: Iterable[Role] | None = ALL_ROLES,
        prefixes: Sequence[str] = (),
        authority: SimAuthority | None = None,
        **overrides: object,
    ) -> SimMachine:
        """Add a machine without starting its node.

        Args:
            roles: The roles that the node is configured with.
            admitted: The roles that its admission grants, or None for no admission.
            prefixes: What it may write if it is not admitted as a scheduler.
            authority: The issuer of its credentials. Defaults to this cluster's authority.
            **overrides: Fields to set in its `NodeConfig`.
        """
        number = len(self.machines)
        name, ip = f"n{number}", f"10.0.{number // 250}.{number % 250 + 1}"
        config = NodeConfig(
            home=HOME,
            name=name,
            listen=Address(ip, PORT),
            join=tuple(Address(other.ip, PORT) for other in list(self.machines.values())[:3]),
            roles=roles,
            transfer=TransferConfig(leaf_size_bytes=PIECE_BYTES),
        )
        rng = self.streams.get(f"node/{name}")
        identity = Identity(rng.randbytes(SEED_BYTES))
        authority = authority or self.authority
        invite = FOUNDER_INVITE_ID
        if prefixes:
            invite = identity.node_id[:INVITE_ID_BYTES]
            authority.grant(invite, *prefixes)
        machine = SimMachine(
            name=name,
            ip=ip,
            config=replace(config, **overrides),  # type: ignore[arg-type]
            identity=identity,
            credentials=authority.issue_credentials(identity, admitted, invite),
            rng=rng,
            wall_clock=WallClock(self.clock),
            disk=self._create_disk(name),
            is_light=self.is_light,
            members_only=self.members_only,
        )
        self.machines[name] = machine
        self._names[identity.node_id.hex()] = name
        return machine

    def add_colocated(self, host_name: str, count: int) -> list[SimMachine]:
        """Add `count` nodes that the cluster takes to be on one machine, without starting them.

        They have the same name, and announce each other's addresses. Faults still hit each of them
        separately.
        """
        machines = [self.add_machine(name=host_name) for _ in range(count)]
        for machine in machines:
            machine.alternate_ips = tuple(other.ip for other in machines if other is not machine)
        return machines

    async def start(self, name: str) -> None:
        """Start the machine's node if necessary, and wait until the node is serving."""
        machine = self.machines[name]
        if machine.is_up:
            return
        host = SimHost(self.fabric, machine.ip)
        host.on_serve = partial(self._check_served_bytes, name)
        instance = machine.create_instance(host)
        self._log_process_event(name, is_up=True)
        with instance.process_context():
            self._nursery.start_soon(instance.run, partial(self._on_node_failure, name))
        await instance.started.wait()
        if not instance.is_stopping:
            self.on_start(instance)

    def _check_served_bytes(self, name: str, file: DiskFile, offset: int, data: bytes) -> None:
        self.oracle.check_served_bytes(name, self.node(name).services.store, file, offset, data)

    async def kill(self, name: str, *, power_loss: bool = False, lose_all: bool = False) -> None:
        """Kill the node with SIGKILL or by cutting power, between two task steps.

        A power loss discards a random subset of the unsynced writes, or all of them if `lose_all`
        is set.
        """
        killed = trio.Event()

        def kill_now() -> None:
            if power_loss:
                self.cut_power(name, lose_all=lose_all)
            else:
                self._terminate_process(name, silent=False)
            killed.set()

        self.clock.call_at(self.clock.now, kill_now)
        await killed.wait()

    def cut_power(self, name: str, *, lose_all: bool = False) -> None:
        """Cut the machine's power immediately, even in the middle of a task step."""
        rng = None if lose_all else self.streams.get(f"disk/{name}")
        if self._terminate_process(name, silent=True):
            self.machines[name].disk.discard_unsynced(rng)

    def _terminate_process(self, name: str, *, silent: bool) -> bool:
        machine = self.machines[name]
        instance = machine.instance
        if instance is None or instance.is_stopping:
            return False
        instance.kill(silent=silent)
        self.killed_machines.append(replace(machine))
        machine.disk = machine.disk.crash(power_loss=False)
        self.trace.record("kill", name)
        self._log_process_event(name, is_up=False)
        return True

    def spawn(self, work: Callable[..., Awaitable[object]], *args: object) -> None:
        """Run `work` in the background until it returns or the fleet shuts down."""
        self._nursery.start_soon(self._run_background, work, *args)

    async def _run_background(self, work: Callable[..., Awaitable[object]], *args: object) -> None:
        with trio.CancelScope() as scope:
            self._background_scopes.append(scope)
            await work(*args)

    def change_address(self, name: str) -> None:
        """Move a stopped node's machine to a previously unused IP address."""
        machine = self.machines[name]
        self._address_change_count += 1
        old, machine.ip = machine.ip, f"10.9.0.{self._address_change_count}"
        self.fabric.extend_impairments_to_address(old, machine.ip)
        machine.config = replace(machine.config, listen=Address(machine.ip, PORT))

    async def stop(self, name: str) -> None:
        """Make the node leave the cluster gracefully and wait for it to exit."""
        instance = self.machines[name].instance
        assert instance is not None
        await instance.call(lambda node: node.leave())
        instance.cancel()
        await instance.exited.wait()
        instance.host.kill(silent=False)
        self._log_process_event(name, is_up=False)

    def _on_node_failure(self, name: str, error: BaseException) -> None:
        self._log_process_event(name, is_up=False)
        instance = self.machines[name].instance
        served = instance is not None and instance.has_served
        if not served and self.machines[name].disk.has_failed and is_disk_failure(error):
            self.metrics["fail-stops"] = self.metrics.get("fail-stops", 0) + 1
        else:
            self.report_violation(f"{name} failed: {format_error(error)}")

    def _log_process_event(self, name: str, *, is_up: bool) -> None:
        if self.event_log is not None:
            self.event_log.record_process(self.clock.now, name, is_up=is_up)

    def wipe_disk(self, name: str) -> None:
        """Replace a stopped node's disk with an empty one. The node keeps its key."""
        self.oracle.model.replaced_disks.add(name)
        defects = self.machines[name].disk.medium.defects
        self.machines[name].disk = self._create_disk(name)
        self.machines[name].disk.medium.defects = defects

    def _create_disk(self, name: str) -> SimDisk:
        disk = SimDisk(timing=DiskTiming())
        disk.medium.supports_reflinks = name[-1] not in "13579"  # A mix of XFS and ext4.
        disk.make_dirs(HOME)
        for directory in (HOME.parent.parent, HOME.parent):
            disk.sync_dir(directory)
        disk.medium.observer = self._make_disk_observer(name)
        return disk

    def running_names(self) -> list[str]:
        """Return the names of the machines whose nodes are running."""
        return [name for name, machine in self.machines.items() if machine.is_up]

    def node(self, name: str) -> SimNode:
        """Return the node on the named machine."""
        instance = self.machines[name].instance
        assert instance is not None
        return instance.node

    def name_of(self, node: str | None) -> str:
        """Return the machine name for a hex node ID, an IP address or a name."""
        if node in self._names:
            return self._names[node]
        for name, machine in self.machines.items():
            if node in (name, machine.ip):
                return name
        raise KeyError(f"unknown node: {node}")

    async def run_on_node[R](self, name: str, work: Callable[[SimNode], Awaitable[R]]) -> R:
        """Run `work` as a task inside the named node's process."""
        instance = self.machines[name].instance
        assert instance is not None, f"{name} was never started"
        return await instance.call(work)

    # Violations and shutdown

    def report_violation(self, message: str) -> None:
        """Record an invariant violation at the current virtual time."""
        self.violations.append(Violation(self.clock.now, message))
        self.on_violation(message)

    def shutdown(self) -> str:
        """Close the trace, tear down all nodes and return the run's digest."""
        digest = self.trace.close()
        for scope in self._background_scopes:
            scope.cancel()
        for machine in [*self.machines.values(), *self.killed_machines]:
            instance = machine.instance
            if instance is not None and not instance.exited.is_set():
                if not instance.host.is_dead:
                    instance.host.kill(silent=True)
                instance.is_stopping = True
                instance.process.force_resume()
                instance.cancel()
        return digest

    def _make_disk_observer(self, name: str) -> Callable[[str, int, int, bytes], None]:
        def observe(kind: str, inode: int, offset: int, data: bytes) -> None:
            self.trace.record(f"disk {kind}", f"{name}/{inode}@{offset}", data)
            self.oracle.check_outputs(name, self.machines[name].disk)

        return observe
