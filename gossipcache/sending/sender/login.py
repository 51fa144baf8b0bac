"""Follow the messages of one login, and derive the host's status from them."""

import os
from collections.abc import Iterable, Iterator
from dataclasses import KW_ONLY, dataclass

import trio
from msgspec.structs import replace

from gossipcache.errors import IntegrityError, ProtocolError
from gossipcache.model.ids import derive_node_id
from gossipcache.protocol.listing import FileEntry, Listing, TreeEntry
from gossipcache.sending.sender.sharing import HostTraffic
from gossipcache.ssh.connection import HostConnection
from gossipcache.ssh.destinations import Destination
from gossipcache.ssh.host_row import HostRow, StatusCallback
from gossipcache.ssh.messages.common import Done, make_unexpected_error
from gossipcache.ssh.messages.send import (
    BLOCK_BYTES,
    Batch,
    Block,
    Discarded,
    EndOfStream,
    FeedMessage,
    Found,
    Offer,
    Ping,
    Prepare,
    Probe,
    Ready,
    Receiving,
    Removed,
    Reusable,
    Start,
)
from gossipcache.ssh.reconnector import Reconnector


class DamagedLeftovers(IntegrityError):
    """A host has discarded its partial download, so that another login may succeed."""


class Host(HostRow):
    """The part of a broadcast that concerns one destination, over all of its logins.

    Attributes:
        login: The latest one.
        has_discarded: Whether it has started over without its partial download.
        has_reached_swarm: Whether the swarm has ever carried data to it.
        stream_bytes: The content that has been streamed.
        wire_bytes: The same after compression.
    """

    def __init__(
        self,
        index: int,
        destination: Destination,
        on_change: StatusCallback,
        reconnector: Reconnector,
    ) -> None:
        super().__init__(index, destination, on_change)
        self.reconnector = reconnector
        self.login: Login | None = None
        self.has_discarded = False
        self.has_reached_swarm = False
        self.stream_bytes = 0
        self.wire_bytes = 0
        self.cancel_scope = trio.CancelScope()

    @property
    def is_firewalled(self) -> bool:
        """Whether it has given up on a swarm that never reached it. Only its SSH has worked."""
        has_given_up = self.login is not None and self.login.has_failed_in_swarm
        return has_given_up and not self.has_reached_swarm


@dataclass(eq=False)
class Login:
    """The `HostLink` of a host that has taken its inventory.

    Attributes:
        delivered: The positions of the files that have been streamed or offered.
        traffic: Set once the host has started its node.
        found_distant: Set if the plan says that the round trip is long.
        done: Set once its output is complete.
    """

    host: Host
    connection: HostConnection
    listing: Listing
    upload_rate: int | None
    _: KW_ONLY
    is_preview: bool

    def __post_init__(self) -> None:
        self._has_plan = False
        self._needed_bytes = 0
        self._is_streaming = False
        self._pending_count = 0
        """The messages that the host has yet to read or to answer."""
        self._unoffered: set[int] = set()
        self._add_answer, self._answers = trio.open_memory_channel[FeedMessage](0)
        self.delivered: set[int] = set()
        self.traffic: HostTraffic | None = None
        self.found_distant = trio.Event()
        self.done: Done | None = None

    @property
    def waits_for_source(self) -> bool:
        """Whether the source has yet to read something before the host can go on."""
        if self._is_streaming:
            return not self._pending_count
        return not self._has_plan or self.host.status.state == "hashing"

    @property
    def has_failed_in_swarm(self) -> bool:
        """Whether the host has started its node, and has then reported an error."""
        return self.traffic is not None and self.connection.has_reported_failure

    async def send(self, message: FeedMessage) -> None:
        self._record_sent(message)
        is_content = isinstance(message, Block | Batch)
        self._pending_count += 1
        await self.connection.send_without_timeout(
            message, self.upload_rate if is_content else None
        )
        if not _needs_answer(message):
            self._pending_count -= 1
        if isinstance(message, Offer) and self.host.status.state == "hashing":
            self.host.update(state="receiving")

    async def receive(self) -> FeedMessage:
        return await self._answers.receive()

    def _record_sent(self, message: FeedMessage) -> None:
        match message:
            case Prepare() as plan:
                self._has_plan, self._is_streaming = True, bool(plan.streamed)
                self._needed_bytes = self._measure(plan.needed)
                if not self.is_preview:
                    self._unoffered = set(plan.needed).difference(plan.streamed)
                self.host.progressed_at = trio.current_time()
                if plan.streamed:
                    self.host.update(total_bytes=self._needed_bytes)
                if plan.is_distant:
                    self.found_distant.set()
                if plan.is_resumable:
                    self.connection.widen_pipes()
            case Block(position, offset, digest, _, data):
                size = min(BLOCK_BYTES, self._measure([position]) - offset)
                self._record_chunk([position] if digest else (), size, data)
            case Batch(positions, copies, _, _, data):
                self._record_chunk((*positions, *copies), self._measure(positions), data)
            case EndOfStream():
                self._is_streaming = False
            case Start() if self._unoffered:
                self.host.update(state="hashing", done_bytes=0, total_bytes=self._needed_bytes)
            case Offer(_, files, copies):
                offered = {*copies, *(file.position for file in files)}
                self._unoffered -= offered
                self.delivered |= offered

    def _record_chunk(self, completed: Iterable[int], size_bytes: int, data: memoryview) -> None:
        self.delivered.update(completed)
        if data:
            self.host.stream_bytes += size_bytes
            self.host.wire_bytes += len(data)

    async def read_answers(self) -> None:
        """Follow the host until cancelled. The feeder gets only the answers that it needs."""
        host = self.host
        while True:
            match await self.connection.receive_any():
                case Ready(public_key, partial_path):
                    host.update(partial_path=os.fsdecode(partial_path))
                    node_id = derive_node_id(public_key).hex()
                    self.traffic = HostTraffic(host.destination.host, node_id)
                    await self._add_answer.send(Ready(public_key, b""))
                case Reusable() as reusable:
                    self._pending_count -= 1
                    host.update(state="receiving", partial_path=os.fsdecode(reusable.partial_path))
                    await self._add_answer.send(replace(reusable, partial_path=b""))
                case Found() | Ping() as answer:
                    self._pending_count -= 1
                    await self._add_answer.send(answer)
                case Receiving() as report:
                    # It may need only some files of a pack.
                    host.update(done_bytes=min(report.done_bytes, host.status.total_bytes))
                    host.reconnector.record_progress(host.status.done_bytes)
                    if self.traffic is not None and report.done_bytes:
                        host.has_reached_swarm = True
                    if self._is_streaming:
                        await self._add_answer.send(report)
                case Discarded() if not host.has_discarded:
                    host.has_discarded = True
                    raise DamagedLeftovers("cannot resume: the partial download is damaged")
                case Discarded():
                    pass  # Starting over has not helped. The host's own error follows.
                case Removed(removed_count):
                    host.update(removed_first=host.status.removed_first + removed_count)
                case Done() as done if self._has_sent_everything():
                    self._complete(done)
                    await self._add_answer.send(Done())  # Without the names of files.
                case other:
                    raise make_unexpected_error(other)

    def _has_sent_everything(self) -> bool:
        return self._has_plan and not self._is_streaming and not self._unoffered

    def _complete(self, done: Done) -> None:
        if max(done.refused | done.growing | done.spared, default=0) >= len(self.listing.entries):
            raise ProtocolError("invalid message: it names a file that is not listed")
        self.done = done
        if self.traffic is not None:
            self.traffic.done = done
        self.host.complete(
            done,
            network_bytes=self.host.stream_bytes + sum(done.part_bytes.values()),
            wire_bytes=self.host.wire_bytes + done.wire_bytes,
        )

    def list_entries(self, positions: Iterable[int]) -> Iterator[TreeEntry]:
        """Look up this login's listing. A source that has reconnected has another."""
        return map(self.listing.entries.__getitem__, positions)

    def _measure(self, positions: Iterable[int]) -> int:
        return measure_files(self.list_entries(positions))


def _needs_answer(message: FeedMessage) -> bool:
    if isinstance(message, Prepare):
        return message.is_resumable
    return isinstance(message, Probe | Ping)


def measure_files(entries: Iterable[TreeEntry]) -> int:
    """Return the total size of the files among `entries`, in bytes."""
    return sum(entry.size for entry in entries if isinstance(entry, FileEntry))
