"""The seams: all that a node needs from the machine it runs on.

A node gets one `Env`. `gossipcache.system.sockets` and `gossipcache.system.disk` give the real one,
the
simulator gives its own; one contract suite runs on both. Monotonic time is
`trio.current_time()`, which the simulator's clock drives.

Functions that use the `Disk` run in a worker (`Env.workers.run`), so that one thread hop covers a
whole step of work, not one system call.
"""

from __future__ import annotations

import errno
import random
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Protocol, TypeVar

import trio

from gossipcache.model.ids import Address
from gossipcache.system.filesystem import Disk, DiskFile

R = TypeVar("R")


EMPTY_BUFFER = memoryview(bytearray())
MAX_CONNECTIONS = 2**15


class ByteStream(trio.abc.HalfCloseableStream):
    """A connected byte stream with the two bulk calls of the fast path."""

    local: Address
    remote: Address
    undecrypted_bytes = 0
    """What has come of an encrypted record that is not whole yet."""

    async def receive_into(self, buffer: memoryview, spare: memoryview = EMPTY_BUFFER) -> int:
        """Receives at least one byte straight into `buffer`; 0 at the end of the stream.

        It may wait a moment for more, so as not to wake up for each packet of a large buffer. What
        is there already of what follows may go to `spare`, and counts too."""
        raise NotImplementedError

    def send_nowait(self, data: bytes | bytearray) -> int:
        """How many bytes of `data` could be sent without waiting, while nobody else sends.

        Raises what `send_all` raises."""
        return 0

    async def send_file(self, file: DiskFile, offset: int, count: int, head: bytes = b"") -> None:
        """Sends `head`, and `count` bytes of `file` from `offset`; sendfile(2) where it can.

        Raises `OSError` if the file ends early; the stream is then unusable.
        """
        raise NotImplementedError


class DatagramRefused(ConnectionRefusedError):
    """The host of `address` reported that nobody listens there."""

    def __init__(self, address: Address) -> None:
        super().__init__(errno.ECONNREFUSED, "nobody listens", str(address))
        self.address = address


class DatagramSocket(Protocol):
    """An unreliable datagram socket."""

    def send_to(self, data: bytes, address: Address) -> None:
        """Sends one datagram, or drops it where there is no room for it: it never waits.

        May raise `OSError`, never for a datagram to another address.
        """

    async def receive(self) -> tuple[bytes, Address]:
        """The next datagram and its source.

        Raises `DatagramRefused` as soon as a host reports that a datagram sent before found
        nobody; the socket works on.
        """


class BoundPort(Protocol):
    """One port number for both streams and datagrams."""

    datagrams: DatagramSocket

    @property
    def address(self) -> Address:
        """As others can dial it. Changes when the machine gets another address."""

    async def accept(self) -> ByteStream:
        """The next inbound stream."""

    async def aclose(self) -> None:
        """Stops listening; accepted streams live on."""


class Network(Protocol):
    """Streams and datagrams."""

    async def bind(self, address: Address) -> BoundPort:
        """Listens on `address`; port 0 picks one number that is free for TCP and UDP."""

    async def dial(self, address: Address) -> ByteStream:
        """Connects a stream. Raises `OSError`; `ConnectionRefusedError` is evidence of death."""

    async def resolve(self, address: Address) -> list[Address]:
        """All addresses that the host of `address` has now. Raises `OSError`."""


class SerialWorker(Protocol):
    """Takes work off a worker, one step at a time and in order, on another processor."""

    def submit(self, work: Callable[[], object]) -> None:
        """Begins `work` when the step before has ended. Raises what that one raised."""

    def wait(self) -> None:
        """Waits for the last step. Raises what it raised."""


SerialWorkerFactory = Callable[[], AbstractContextManager[SerialWorker]]


class WorkerPool(Protocol):
    """Where blocking and hashing work runs: threads in production, inline in the simulator."""

    async def run(self, work: Callable[[], R]) -> R:
        """Runs `work` off the event loop. A cancellation is delivered after it has ended."""

    async def drain_queue(
        self, queue: deque[Callable[[], R]], on_result: Callable[[R], None]
    ) -> None:
        """Runs what stands in `queue` and is added meanwhile, one after the other, off the event
        loop and without waiting for it in between, until nothing is left or other work waits for
        a worker. `done`, which may not raise, is called on the event loop with each result, before
        this returns.

        Raises what a step raises; those behind it stay in the queue."""

    def serial_worker(self) -> AbstractContextManager[SerialWorker]:
        """For a worker that has enough to do for two; at the end its last step has ended."""


@dataclass(frozen=True, slots=True)
class Env:
    """All the seams of one node."""

    network: Network
    disk: Disk
    workers: WorkerPool
    wall_time: Callable[[], float]
    """Seconds since 1970, for expiry and display; never for measuring durations."""
    entropy: Callable[[int], bytes]
    """Secret random bytes: nonces, keys, tokens."""
    rng: random.Random
    """Jitter and sampling; nothing secret."""
    max_connections: int = MAX_CONNECTIONS
    """Most connections with other nodes."""
