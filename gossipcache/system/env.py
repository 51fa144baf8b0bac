"""Interfaces through which a node uses the network, disk, threads, clock and randomness.

Each node receives one `Env`. `gossipcache.system.real_env` builds the real one and the simulator
provides its own; the same contract tests run against both. Monotonic time comes from
`trio.current_time()`, which the simulator controls.

Pass whole functions to `Env.workers.run`, not individual `Disk` calls, so that one thread switch
covers many system calls.
"""

import errno
import random
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Protocol

import trio

from gossipcache.model.ids import Address
from gossipcache.system.filesystem import Disk, DiskFile

MAX_CONNECTIONS = 2**15

ChunkConsumer = Callable[[memoryview], None]
"""A blocking function that processes received data. The view is valid only during the call."""


@dataclass(slots=True)
class ReceiveProgress:
    """The activity of `ByteStream.receive_chunks`, which tells a slow peer from a stalled one."""

    size_bytes: int = 0
    """The total number of bytes read, including those of a partial chunk."""
    is_consuming: bool = False
    """Whether the stream is waiting for its consumer rather than for the peer."""


class ByteStream(trio.abc.HalfCloseableStream):
    """A connected byte stream with extra methods for low-copy bulk transfers."""

    local: Address
    remote: Address
    progress: ReceiveProgress
    may_compress = False
    """Whether `send_file` may compress. Only a stream with a record layer can."""
    rate_limit: int | None = None
    """The bytes per second to which the caller holds `send_file`, as a hint for compression."""
    saved_bytes = 0
    """By how much compression has shortened all that was sent or received so far."""

    def is_latency_bound(self) -> bool:
        """Return whether the path is long and not full, so that more connections would help."""
        return False

    async def receive_chunks(
        self, count: int, chunk_size: int, consume: ChunkConsumer, head: bytes = b""
    ) -> None:
        """Receive `count` bytes off the event loop, and pass each `chunk_size` to `consume`.

        `head` is the start of those bytes, if the caller has already read it. Cancelling this call
        leaves the stream unusable.

        Raises:
            trio.BrokenResourceError: The connection failed or was closed early.
        """
        raise NotImplementedError

    def send_nowait(self, data: bytes | bytearray) -> int:
        """Send as much of `data` as possible without blocking, and return the byte count.

        No other task may be sending, and the next send must begin with the rest of `data`. Raises
        the same exceptions as `send_all`.
        """
        return 0

    async def send_file(self, file: DiskFile, offset: int, count: int, head: bytes = b"") -> None:
        """Send `head`, then `count` bytes of `file` from `offset`, off the event loop.

        Raises `OSError` if the file is too short. Like cancellation, that leaves the stream
        unusable.
        """
        raise NotImplementedError


class DatagramRefused(ConnectionRefusedError):
    """The remote host reported that nothing is listening on `address`."""

    def __init__(self, address: Address) -> None:
        super().__init__(errno.ECONNREFUSED, "port unreachable", str(address))
        self.address = address


class DatagramSocket(Protocol):
    """An unreliable datagram socket."""

    def send_to(self, data: bytes, address: Address) -> None:
        """Send a datagram without blocking, dropping it if the send buffer is full.

        May raise `OSError`, but never because of an earlier datagram to a different address.
        """

    async def receive(self) -> tuple[bytes, Address]:
        """Return the next datagram and its source address.

        Raises `DatagramRefused` when a host rejects an earlier datagram. The socket remains usable.
        """


class BoundPort(Protocol):
    """A stream listener and a datagram socket that share a port number."""

    datagrams: DatagramSocket

    address: Address
    """The bound address, with a wildcard replaced by one of this machine's addresses."""

    def list_hosts(self, remote_hosts: Iterable[str], current: str) -> list[str]:
        """Return the IP addresses at which other machines may reach this port, best first.

        The best are those that have a route to `remote_hosts`. `current` wins a tie.
        """

    async def accept(self) -> ByteStream:
        """Wait for an inbound connection."""

    async def aclose(self) -> None:
        """Stop listening. Connections that were already accepted stay open."""


@dataclass(frozen=True, slots=True)
class Interface:
    """A local network interface. The defaults describe an unknown one."""

    name: str = ""
    speed_mbit: int = 0
    """The nominal speed in Mbit/s: 0 for a tunnel or container bridge, and 1 if not reported."""
    has_default_route: bool = False


class Network(Protocol):
    """A factory for stream and datagram sockets."""

    async def bind(self, address: Address) -> BoundPort:
        """Listen on `address`. Port 0 selects a port that is free for both TCP and UDP."""

    async def dial(self, address: Address) -> ByteStream:
        """Connect to `address`.

        Raises `OSError` on failure. `ConnectionRefusedError` indicates that the node is down.
        """

    async def resolve(self, address: Address) -> list[Address]:
        """Resolve `address` to all of its IP addresses, raising `OSError` on failure."""

    def find_interface(self, host: str) -> Interface:
        """Return the interface that routes to `host`, which is unknown for a host name."""


class SerialWorker(Protocol):
    """A background thread that runs jobs one at a time, in submission order."""

    def submit(self, work: Callable[[], object]) -> None:
        """Wait for the previous job, re-raising its exception, then start `work`."""

    def wait(self) -> None:
        """Wait for the last job and re-raise its exception, if any."""


SerialWorkerFactory = Callable[[], AbstractContextManager[SerialWorker]]


class WorkerPool(Protocol):
    """An executor for blocking I/O and hashing: threads in production, inline in the simulator."""

    async def run[R](self, work: Callable[[], R]) -> R:
        """Run `work` off the event loop, deferring cancellation until it finishes."""

    def serial_worker(self) -> AbstractContextManager[SerialWorker]:
        """Create a `SerialWorker`. Exiting the context waits for its last job."""


@dataclass(frozen=True, slots=True)
class Env:
    """A node's external dependencies."""

    network: Network
    disk: Disk
    workers: WorkerPool
    wall_time: Callable[[], float]
    """Return Unix time. Use it for expiry and display, never to measure durations."""
    entropy: Callable[[int], bytes]
    """Return cryptographically secure random bytes, for nonces, keys and tokens."""
    rng: random.Random
    """Randomness for jitter and sampling. Not suitable for secrets."""
    max_connections: int = MAX_CONNECTIONS
    """The maximum number of connections to other nodes."""
    cpu_count: int = 2
    """The number of usable CPUs, with which the concurrency of transfers scales."""
    boot_time: Callable[[], float] = trio.current_time
    """Return monotonic time that also runs while the machine is suspended."""

    async def run_cleanup(self, work: Callable[[], object]) -> None:
        """Run `work` in a worker, even if the calling task has been cancelled."""
        with trio.CancelScope(shield=True):
            await self.workers.run(work)
