"""The machines of a simulated world, the nodes that run on them, and what goes wrong with them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import PurePath
from typing import TypeVar

import trio

from gossipcache.dht.membership.member import Member
from gossipcache.model.config import ALL_ROLES, NodeConfig, Role, TransferConfig
from gossipcache.model.ids import Address
from gossipcache.protocol.signing import SEED_BYTES, Identity
from gossipcache.system.filesystem import DiskFile
from sim.cluster.client import SimNode
from sim.cluster.error_log import format_error, is_disk_failure
from sim.cluster.event_log import EventLog
from sim.cluster.invariants.oracle import Oracle
from sim.cluster.machine import NodeInstance, SimMachine, WallClock
from sim.cluster.security import SimAuthority
from sim.cluster.wiretap import Wiretap
from sim.kernel.clock import SimClock
from sim.kernel.entropy import RandomStreams
from sim.kernel.trace import Trace
from sim.network.fabric import Fabric, LinkProfile
from sim.storage.disk import SimDisk
from sim.storage.inodes import DiskTiming

R = TypeVar("R")

PORT = 7100
HOME = PurePath("/home/node")
PIECE_BYTES = 64 * 1024
"""Small pieces: as many steps of the protocol for less work."""


@dataclass(frozen=True, slots=True)
class Violation:
    """A finding: what was violated, and when."""

    at_s: float
    message: str

    def __str__(self) -> str:
        return f"{self.at_s:.3f} s: {self.message}"


class Fleet:
    """Machines on one network, on one clock, from one seed."""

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
        """`light`: connections hand messages over, without encryption and frames. `members_only`:
        the same, and nodes run nothing but membership."""
        self.is_light = light = light or members_only
        self.members_only = members_only
        self.clock = clock
        self.streams = streams
        self.trace = trace
        self.fabric = Fabric(clock, streams, trace, profile, rng_per_host=light)
        self.machines: dict[str, SimMachine] = {}
        self._names: dict[str, str] = {}
        """The machine of each node by its id in hex."""
        self._background_scopes: list[trio.CancelScope] = []
        self.violations: list[Violation] = []
        self.on_violation: Callable[[str], None] = lambda what: None
        """Told each violation as it is noted."""
        self.on_start: Callable[[NodeInstance], None] = lambda life: None
        """Told each process that serves from now on."""
        self.view_listeners: list[Callable[[str, str, Member], None]] = []
        """Told each change of a view: the machines of viewer and member, and the member."""
        self.metrics: dict[str, float] = {}
        self.oracle = Oracle(self.report_violation)
        self._nursery = nursery
        self.authority = SimAuthority(streams.get("cluster"))
        self.event_log = event_log
        if event_log is not None:
            trace.tap = Wiretap(event_log, self.name_of, is_light=light)
        self._moves = 0
        self.killed_machines: list[SimMachine] = []

    def add_machine(
        self,
        *,
        roles: frozenset[Role] = ALL_ROLES,
        admitted: Iterable[Role] | None = ALL_ROLES,
        authority: SimAuthority | None = None,
        **overrides: object,
    ) -> SimMachine:
        """One more machine, its node not yet started. It wants `roles` and is admitted with
        `admitted` (None: not at all) by this cluster, or by another `authority`. `changes` go to
        its `NodeConfig`."""
        number = len(self.machines)
        name, ip = f"n{number}", f"10.0.{number // 250}.{number % 250 + 1}"
        config = NodeConfig(
            home=HOME,
            name=name,
            listen=Address(ip, PORT),
            join=tuple(Address(other.ip, PORT) for other in list(self.machines.values())[:3]),
            roles=roles,
            transfer=TransferConfig(piece_size_bytes=PIECE_BYTES),
        )
        rng = self.streams.get(f"node/{name}")
        identity = Identity(rng.randbytes(SEED_BYTES))
        machine = SimMachine(
            name=name,
            ip=ip,
            config=replace(config, **overrides),  # type: ignore[arg-type]
            identity=identity,
            credentials=(authority or self.authority).issue_credentials(identity, admitted),
            rng=rng,
            wall_clock=WallClock(self.clock),
            disk=self._create_disk(name),
            is_light=self.is_light,
            members_only=self.members_only,
        )
        self.machines[name] = machine
        self._names[identity.node_id.hex()] = name
        return machine

    async def start(self, name: str) -> None:
        """Boots the machine's node, unless it runs; returns when it serves."""
        machine = self.machines[name]
        if machine.is_up:
            return
        host = self.fabric.add_host(machine.ip)
        host.on_serve = partial(self._check_served_bytes, name)
        instance = machine.boot(host)
        self._log_process_event(name, is_up=True)
        with instance.process_context():
            self._nursery.start_soon(instance.run, partial(self._on_node_failure, name))
        await instance.started.wait()
        if not instance.is_stopping:
            self.on_start(instance)

    def _check_served_bytes(self, name: str, file: DiskFile, offset: int, data: bytes) -> None:
        self.oracle.check_served_bytes(name, self.node(name).services.store, file, offset, data)

    async def kill(self, name: str, *, power_loss: bool = False, lose_all: bool = False) -> None:
        """SIGKILL, or the machine's power (with some of what is unsynced lost, or all); at an
        instant at which no task runs."""
        killed = trio.Event()

        def kill_now() -> None:
            if power_loss:
                self.lose_power(name, lose_all=lose_all)
            else:
                self._end_process(name, silent=False)
            killed.set()

        self.clock.call_at(self.clock.now, kill_now)
        await killed.wait()

    def lose_power(self, name: str, *, lose_all: bool = False) -> None:
        """The machine goes off at this instant, in the midst of whatever its process does."""
        rng = None if lose_all else self.streams.get(f"disk/{name}")
        if self._end_process(name, silent=True):
            self.machines[name].disk.lose_unsynced(rng)

    def _end_process(self, name: str, *, silent: bool) -> bool:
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
        """Runs `work` beside all else, until it ends or the world does."""
        self._nursery.start_soon(self._run_background, work, *args)

    async def _run_background(self, work: Callable[..., Awaitable[object]], *args: object) -> None:
        with trio.CancelScope() as scope:
            self._background_scopes.append(scope)
            await work(*args)

    def change_address(self, name: str) -> None:
        """A dead node's machine gets an address that nobody knows."""
        machine = self.machines[name]
        self._moves += 1
        old, machine.ip = machine.ip, f"10.9.0.{self._moves}"
        self.fabric.readdress(old, machine.ip)
        machine.config = replace(machine.config, listen=Address(machine.ip, PORT))

    async def stop(self, name: str) -> None:
        """The node leaves in order and ends."""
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
        """Empties the disk of a dead node, which keeps its key."""
        defects = self.machines[name].disk.medium.defects
        self.machines[name].disk = self._create_disk(name)
        self.machines[name].disk.medium.defects = defects

    def _create_disk(self, name: str) -> SimDisk:
        disk = SimDisk(timing=DiskTiming())
        disk.make_dirs(HOME)
        for directory in (HOME.parent.parent, HOME.parent):
            disk.sync_dir(directory)
        disk.medium.observer = self._make_disk_observer(name)
        return disk

    def running_names(self) -> list[str]:
        """The names of the machines whose node runs."""
        return [name for name, machine in self.machines.items() if machine.is_up]

    def node(self, name: str) -> SimNode:
        """The running node of a machine."""
        instance = self.machines[name].instance
        assert instance is not None
        return instance.node

    def name_of(self, node: str | None) -> str:
        """The machine of a node, by its name, its id in hex or its host."""
        if node in self._names:
            return self._names[node]
        for name, machine in self.machines.items():
            if node in (name, machine.ip):
                return name
        raise KeyError(f"no machine has the node {node}")

    async def run_on(self, name: str, work: Callable[[SimNode], Awaitable[R]]) -> R:
        """Runs `work` on a machine's node, as a task of its process."""
        instance = self.machines[name].instance
        assert instance is not None, f"{name} was never started"
        return await instance.call(work)

    # Findings and the end.

    def report_violation(self, message: str) -> None:
        """Notes a violation."""
        self.violations.append(Violation(self.clock.now, message))
        self.on_violation(message)

    def shutdown(self) -> str:
        """Closes the trace, then lets the world fall apart; the run's digest."""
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
