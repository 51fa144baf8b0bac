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
from sim.cluster.client import SimNode
from sim.cluster.light_transport import LightSecurity
from sim.cluster.membership_node import MembershipOnlyServices
from sim.cluster.security import PlainSecurity
from sim.kernel.clock import SimClock
from sim.kernel.entropy import CURRENT_STREAM, WALL_EPOCH_S
from sim.kernel.process import CURRENT_PROCESS, SimProcess
from sim.network.fabric import SimHost
from sim.storage.disk import SimDisk

R = TypeVar("R")

DATA_DIR = PurePath("/data")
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


class NodeInstance:
    """One process of a node, from its start to its death."""

    def __init__(self, name: str, host: SimHost, disk: SimDisk, node: SimNode) -> None:
        self.host = host
        self.disk = disk
        self.node = node
        self.process = SimProcess(name)
        self.started = trio.Event()
        """Set when its start came to an end, also by its death."""
        self.exited = trio.Event()
        self.is_stopping = False
        """Whether the scenario ends the node. An error of the node is then no finding."""
        self.has_served = False
        """Whether its start succeeded: from then on no fault of a disk may end it."""
        self.byzantine_handlers: list[ChannelHandler] = []
        """A lying node gives false pieces by these handlers."""
        self._nursery: trio.Nursery | None = None
        self._calls: dict[_PendingCall, None] = {}

    async def run(self, on_failure: Callable[[BaseException], None]) -> None:
        """Runs the node until it ends; `on_failure` is told if it does so by itself."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                await nursery.start(self.node.run)
                self.has_served = True
                self.started.set()
        except BaseException as error:
            # Swallowed whatever it is: this is where a process ends.
            if not self.is_stopping:
                on_failure(error)
        finally:
            self.is_stopping = True
            self.fail_calls()
            self.started.set()
            self.exited.set()

    async def call(self, work: Callable[[SimNode], Awaitable[R]]) -> R:
        """Runs `work` as a task of this process. Raises `NodeKilled` if it dies meanwhile."""
        if self._nursery is None or self.is_stopping:
            raise NodeKilled(f"{self.process.name} is not running")
        call = _PendingCall()
        self._calls[call] = None
        with self.process_context():
            self._nursery.start_soon(call.perform, work, self.node)
        try:
            await call.done.wait()
        except trio.Cancelled:
            call.scope.cancel()
            raise
        finally:
            self._calls.pop(call, None)
        if isinstance(call.result, outcome.Error) and self._is_cancelled:
            raise NodeKilled(f"{self.process.name} ended") from call.result.error
        result: R = call.result.unwrap()
        return result

    @property
    def _is_cancelled(self) -> bool:
        """Whether the node ended, so that what its verbs raise says no more than that."""
        return self._nursery is None or self._nursery.cancel_scope.cancel_called

    def process_context(self) -> _ProcessContext:
        """A context in which tasks that are started belong to this process."""
        return _ProcessContext(self.process)

    def kill(self, *, silent: bool) -> None:
        """The process is dead from this instant: nothing it does reaches anything."""
        self.is_stopping = True
        self.process.suspend()
        self.host.kill(silent=silent)
        self.fail_calls()
        self.started.set()  # Somebody may still wait for it.

    def fail_calls(self) -> None:
        """Tells the waiting callers that no answer comes."""
        for call in list(self._calls):
            call.fail(NodeKilled(f"{self.process.name} died"))

    def cancel(self) -> None:
        """Ends the node's tasks: SIGTERM, or the burial of what a kill left."""
        self.is_stopping = True
        if self._nursery is not None:
            self._nursery.cancel_scope.cancel()


class _ProcessContext:
    def __init__(self, process: SimProcess) -> None:
        self._process = process

    def __enter__(self) -> None:
        self._token = CURRENT_PROCESS.set(self._process)
        self._stream_token = CURRENT_STREAM.set(self._process.entropy)

    def __exit__(self, *_: object) -> None:
        CURRENT_PROCESS.reset(self._token)
        CURRENT_STREAM.reset(self._stream_token)


class _PendingCall:
    def __init__(self) -> None:
        self.done = trio.Event()
        self.scope = trio.CancelScope()
        self.result: outcome.Outcome[Any] = outcome.Error(NodeKilled("unanswered"))

    async def perform(self, work: Callable[[SimNode], Awaitable[Any]], node: SimNode) -> None:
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
class ClockError:
    """Why a wall clock is wrong: it was put `ahead_s` ahead at `since_s`, and has gained `rate`
    seconds a second since then."""

    since_s: float
    ahead_s: float = 0.0
    rate: float = 0.0
    hits: int = 0
    """How often somebody read the clock meanwhile."""


@dataclass(eq=False)
class WallClock:
    """A machine's wall clock. Its deviations add up."""

    clock: SimClock
    ahead_s: float = 0.0
    """As its user has set it."""
    errors: list[ClockError] = field(default_factory=list)

    def read(self) -> float:
        """Seconds since 1970, by this clock."""
        now = self.clock.now
        reading = WALL_EPOCH_S + now + self.ahead_s
        for error in self.errors:
            error.hits += 1
            reading += error.ahead_s + error.rate * (now - error.since_s)
        return reading


@dataclass(eq=False)
class SimMachine:
    """What a node needs to run again: its key, its address, its disk."""

    name: str
    ip: str
    config: NodeConfig
    identity: Identity
    credentials: Credentials
    rng: random.Random
    wall_clock: WallClock
    disk: SimDisk = field(default_factory=SimDisk)
    instance: NodeInstance | None = None
    security_factory: SecurityFactory | None = None
    """Makes what encrypts its node's messages. None: the same as for all."""
    is_light: bool = False
    """Whether its connections hand messages over, without encryption and frames."""
    members_only: bool = False
    """Whether its node runs nothing but membership."""
    step_delays_s: list[float] = field(default_factory=list)
    """Why its processor is slow: so much longer does each step of a task take."""
    outages: int = 0
    """So many faults keep its node from running for now."""
    is_temporary: bool = False
    """Whether it is here for a while only, by a fault, and need not be up at the end."""

    @property
    def is_up(self) -> bool:
        """Whether its node runs (paused ones do)."""
        return self.instance is not None and not self.instance.is_stopping

    @property
    def has_started(self) -> bool:
        """Whether its node runs and serves."""
        return self.is_up and self.instance is not None and self.instance.has_served

    def boot(self, host: SimHost) -> NodeInstance:
        """A new process of the node, not yet running."""
        stream = random.Random(self.rng.getrandbits(128))
        env = Env(
            network=host,
            disk=self.disk,
            workers=SimWorkers(self.disk),
            wall_time=self.wall_clock.read,
            entropy=stream.randbytes,
            rng=random.Random(stream.getrandbits(128)),
        )
        security = self.security_factory or (LightSecurity if self.is_light else PlainSecurity)
        credentials = self._load_credentials()
        services = MembershipOnlyServices if self.members_only else NodeServices
        node = SimNode(env, self.config, self.identity, credentials, security, services)
        self.instance = NodeInstance(self.name, host, self.disk, node)
        self.instance.process.entropy = stream
        self.apply_cpu_slowdown()
        return self.instance

    def apply_cpu_slowdown(self) -> None:
        """Lets the node's process run as fast as the processor is now."""
        if self.instance is not None:
            self.instance.process.slow_down(self.wall_clock.clock, sum(self.step_delays_s))

    @property
    def security(self) -> PlainSecurity:
        """Seals datagrams in its name."""
        return PlainSecurity(None, self.identity, self.credentials, TrustStore(self.cluster))

    @property
    def cluster(self) -> ClusterIdentity:
        """The cluster that it belongs to."""
        return ClusterIdentity(self.credentials.cluster_id, self.credentials.root_key)

    def _load_credentials(self) -> Credentials:
        """As its node left them on the disk."""
        path = self.config.home / CREDENTIALS_FILE_NAME
        content = self.get_file(path)
        return decode_credentials(content, str(path)) if content else self.credentials

    def put_file(self, name: str, content: bytes) -> PurePath:
        """A user's file on this machine, durable."""
        self.disk.put(DATA_DIR / name, content)
        return DATA_DIR / name

    def get_file(self, path: PurePath) -> bytes | None:
        """The content of a user's file, or None if it is not there."""
        return self.disk.get(path)
