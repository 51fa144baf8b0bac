"""One simulated machine: a node, and a disk that keeps its content when the node dies."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import Any, TypeVar

import outcome
import trio

from gossipcache.auth.credentials import CREDENTIALS_FILE_NAME, Credentials, decode_credentials
from gossipcache.auth.trust import ClusterIdentity, TrustStore
from gossipcache.model.config import NodeConfig
from gossipcache.net.interface import ChannelHandler
from gossipcache.node.wiring import NodeServices, SecurityFactory
from gossipcache.protocol.signing import Identity
from gossipcache.system.env import Env, SerialWorker
from gossipcache.transfer.files.chunks import inline_worker
from sim.cluster.client import CalledNode
from sim.cluster.light_transport import LightSecurity
from sim.cluster.membership_node import MembersOnly
from sim.cluster.security import PlainSecurity
from sim.kernel.clock import SimClock
from sim.kernel.entropy import CURRENT_STREAM, WALL_EPOCH_S
from sim.kernel.process import PROCESS, Process
from sim.network.fabric import SimHost
from sim.storage.disk import SimDisk

R = TypeVar("R")

DATA = PurePath("/data")
"""Where users keep their files on every machine."""


class NodeKilled(Exception):
    """The node died while it worked on this call."""


class SimWorkers:
    """`gossipcache.system.env.WorkerPool`: runs work inline, then lets its virtual cost pass."""

    def __init__(self, disk: SimDisk) -> None:
        self._disk = disk

    async def run(self, work: Callable[[], R]) -> R:
        """Runs `work`; it has taken effect even if the process dies before it returns."""
        await trio.lowlevel.checkpoint()
        try:
            return work()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(self._disk.take_cost_s())

    async def drain_queue(
        self, queue: deque[Callable[[], R]], on_result: Callable[[R], None]
    ) -> None:
        """Runs all that stands in `queue`, each as `run` does."""
        while queue:
            on_result(await self.run(queue.popleft()))

    def serial_worker(self) -> AbstractContextManager[SerialWorker]:
        """Nothing runs beside anything."""
        return inline_worker()


class Incarnation:
    """One process of a node, from its start to its death."""

    def __init__(self, name: str, host: SimHost, disk: SimDisk, node: CalledNode) -> None:
        self.host = host
        self.disk = disk
        self.node = node
        self.process = Process(name)
        self.started = trio.Event()
        """Set when its start came to an end, also by its death."""
        self.ended = trio.Event()
        self.is_ending = False
        """Whether the scenario ends the node. An error of the node is then no finding."""
        self.has_served = False
        """Whether its start succeeded: from then on no fault of a disk may end it."""
        self.liars: list[ChannelHandler] = []
        """A lying node gives false pieces by these handlers."""
        self._nursery: trio.Nursery | None = None
        self._calls: dict[_Call, None] = {}

    async def live(self, on_failure: Callable[[BaseException], None]) -> None:
        """Runs the node until it ends; `on_failure` is told if it does so by itself."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                await nursery.start(self.node.run)
                self.has_served = True
                self.started.set()
        except BaseException as error:
            # Swallowed whatever it is: this is where a process ends.
            if not self.is_ending:
                on_failure(error)
        finally:
            self.is_ending = True
            self.fail_calls()
            self.started.set()
            self.ended.set()

    async def call(self, work: Callable[[CalledNode], Awaitable[R]]) -> R:
        """Runs `work` as a task of this process. Raises `NodeKilled` if it dies meanwhile."""
        if self._nursery is None or self.is_ending:
            raise NodeKilled(f"{self.process.name} is not running")
        call = _Call()
        self._calls[call] = None
        with self.context():
            self._nursery.start_soon(call.perform, work, self.node)
        try:
            await call.done.wait()
        except trio.Cancelled:
            call.scope.cancel()
            raise
        finally:
            self._calls.pop(call, None)
        if isinstance(call.result, outcome.Error) and self._has_broken_off:
            raise NodeKilled(f"{self.process.name} ended") from call.result.error
        result: R = call.result.unwrap()
        return result

    @property
    def _has_broken_off(self) -> bool:
        """Whether the node ended, so that what its verbs raise says no more than that."""
        return self._nursery is None or self._nursery.cancel_scope.cancel_called

    def context(self) -> _InProcess:
        """A context in which tasks that are started belong to this process."""
        return _InProcess(self.process)

    def freeze(self, *, silent: bool) -> None:
        """The process is dead from this instant: nothing it does reaches anything."""
        self.is_ending = True
        self.process.hold()
        self.host.kill(silent=silent)
        self.fail_calls()
        self.started.set()  # Somebody may still wait for it.

    def fail_calls(self) -> None:
        """Tells the waiting callers that no answer comes."""
        for call in list(self._calls):
            call.fail(NodeKilled(f"{self.process.name} died"))

    def cancel(self) -> None:
        """Ends the node's tasks: SIGTERM, or the burial of what a kill left."""
        self.is_ending = True
        if self._nursery is not None:
            self._nursery.cancel_scope.cancel()


class _InProcess:
    def __init__(self, process: Process) -> None:
        self._process = process

    def __enter__(self) -> None:
        self._token = PROCESS.set(self._process)
        self._stream_token = CURRENT_STREAM.set(self._process.entropy)

    def __exit__(self, *_: object) -> None:
        PROCESS.reset(self._token)
        CURRENT_STREAM.reset(self._stream_token)


class _Call:
    def __init__(self) -> None:
        self.done = trio.Event()
        self.scope = trio.CancelScope()
        self.result: outcome.Outcome[Any] = outcome.Error(NodeKilled("unanswered"))

    async def perform(self, work: Callable[[CalledNode], Awaitable[Any]], node: CalledNode) -> None:
        with self.scope:
            try:
                self.result = outcome.Value(await work(node))
            except Exception as error:
                self.result = outcome.Error(error)
        self.done.set()

    def fail(self, error: Exception) -> None:
        if not self.done.is_set():
            self.result = outcome.Error(error)
            self.done.set()


@dataclass(eq=False)
class Deviation:
    """Why a wall clock is wrong: it was put `ahead_s` ahead at `since_s`, and has gained `rate`
    seconds a second since then."""

    since_s: float
    ahead_s: float = 0.0
    rate: float = 0.0
    bit: int = 0
    """How often somebody read the clock meanwhile."""


@dataclass(eq=False)
class WallClock:
    """A machine's wall clock. Its deviations add up."""

    clock: SimClock
    ahead_s: float = 0.0
    """As its user has set it."""
    deviations: list[Deviation] = field(default_factory=list)

    def read(self) -> float:
        """Seconds since 1970, by this clock."""
        now = self.clock.now
        read = WALL_EPOCH_S + now + self.ahead_s
        for each in self.deviations:
            each.bit += 1
            read += each.ahead_s + each.rate * (now - each.since_s)
        return read


@dataclass(eq=False)
class Machine:
    """What a node needs to run again: its key, its address, its disk."""

    name: str
    ip: str
    config: NodeConfig
    identity: Identity
    credentials: Credentials
    rng: random.Random
    wall: WallClock
    disk: SimDisk = field(default_factory=SimDisk)
    life: Incarnation | None = None
    make_security: SecurityFactory | None = None
    """Makes what encrypts its node's messages. None: the same as for all."""
    is_light: bool = False
    """Whether its connections hand messages over, without encryption and frames."""
    members_only: bool = False
    """Whether its node runs nothing but membership."""
    steps_s: list[float] = field(default_factory=list)
    """Why its processor is slow: so much longer does each step of a task take."""
    outages: int = 0
    """So many faults keep its node from running for now."""
    is_visitor: bool = False
    """Whether it is here for a while only, by a fault, and need not be up at the end."""

    @property
    def is_up(self) -> bool:
        """Whether its node runs (paused ones do)."""
        return self.life is not None and not self.life.is_ending

    @property
    def has_started(self) -> bool:
        """Whether its node runs and serves."""
        return self.is_up and self.life is not None and self.life.has_served

    def boot(self, host: SimHost) -> Incarnation:
        """A new process of the node, not yet running."""
        stream = random.Random(self.rng.getrandbits(128))
        env = Env(
            network=host,
            disk=self.disk,
            workers=SimWorkers(self.disk),
            wall_time=self.wall.read,
            entropy=stream.randbytes,
            rng=random.Random(stream.getrandbits(128)),
        )
        security = self.make_security or (LightSecurity if self.is_light else PlainSecurity)
        credentials = self._present_credentials()
        services = MembersOnly if self.members_only else NodeServices
        node = CalledNode(env, self.config, self.identity, credentials, security, services)
        self.life = Incarnation(self.name, host, self.disk, node)
        self.life.process.entropy = stream
        self.set_pace()
        return self.life

    def set_pace(self) -> None:
        """Lets the node's process run as fast as the processor is now."""
        if self.life is not None:
            self.life.process.slow_down(self.wall.clock, sum(self.steps_s))

    @property
    def security(self) -> PlainSecurity:
        """Seals datagrams in its name."""
        return PlainSecurity(None, self.identity, self.credentials, TrustStore(self.cluster))

    @property
    def cluster(self) -> ClusterIdentity:
        """The cluster that it belongs to."""
        return ClusterIdentity(self.credentials.cluster_id, self.credentials.root_key)

    def _present_credentials(self) -> Credentials:
        """As its node left them on the disk."""
        path = self.config.home / CREDENTIALS_FILE_NAME
        content = self.get_file(path)
        return decode_credentials(content, str(path)) if content else self.credentials

    def put_file(self, name: str, content: bytes) -> PurePath:
        """A user's file on this machine, durable."""
        self.disk.put(DATA / name, content)
        return DATA / name

    def get_file(self, path: PurePath) -> bytes | None:
        """The content of a user's file, or None if it is not there."""
        return self.disk.get(path)
