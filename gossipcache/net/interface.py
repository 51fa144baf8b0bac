"""What the services see of the connections between nodes.

`gossipcache.net.pool.ConnectionManager` is the implementation; services are written, and tested with
fakes, against these protocols.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol, TypeVar

from gossipcache.auth.credentials import Credentials
from gossipcache.auth.trust import NodeClaims
from gossipcache.model.ids import Address, NodeId
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.rpc import ConnectionPurpose
from gossipcache.protocol.signing import PublicKey
from gossipcache.system.env import ByteStream
from gossipcache.system.filesystem import DiskFile

M = TypeVar("M", bound=Message)
R = TypeVar("R", bound=Message)


@dataclass(frozen=True, slots=True)
class Peer:
    """The authenticated node at the other end of a connection."""

    node_id: NodeId
    public_key: bytes
    roles: frozenset[str]
    protocol_version: int
    remote: Address


@dataclass(frozen=True, slots=True)
class SecureSession:
    """A connection whose other side has proved its key. What travels on `stream` is encrypted."""

    stream: ByteStream
    purpose: ConnectionPurpose
    public_key: PublicKey
    """Empty for a newcomer, which has no certificate yet."""
    admitted: NodeClaims | None


class TransportSecurity(Protocol):
    """Encrypts between nodes, and proves who they are. `gossipcache.net.tls.TlsSecurity` is the
    implementation; the simulator has cheap ones, whose runs can be repeated."""

    async def connect(self, raw: ByteStream, purpose: ConnectionPurpose) -> SecureSession:
        """Secures a connection that this node has dialled. Raises `trio.BrokenResourceError`, or a
        `GossipcacheError` that says why not."""

    async def accept(self, raw: ByteStream) -> SecureSession:
        """The same for an accepted connection."""

    def update_credentials(self, credentials: Credentials) -> None:
        """Uses another certificate for new connections."""

    def encrypt_datagram(self, data: bytes, receiver: PublicKey) -> bytes:
        """A datagram that only the node with the key `receiver` can open."""

    def decrypt_datagram(self, datagram: bytes) -> tuple[PublicKey, bytes]:
        """The sender's key and the data. Raises `IntegrityError` for a datagram that was changed,
        repeated, or is not for this node."""


MessageHandler = Callable[[Peer, M], Awaitable[Message | None]]
"""Answers one request. A `GossipcacheError` it raises is sent to the caller by its code and
raised there again; None answers a notification."""


Throttle = Callable[[int], Awaitable[None]]
"""Returns when so many bytes may be sent."""


PieceCallback = Callable[[], None]
"""Told, on the event loop, that a piece stands whole in its buffer."""


class PieceChannel(Protocol):
    """A connection of its own for pieces, so that bulk data never delays a control message."""

    peer: Peer

    @property
    def received_bytes(self) -> int:
        """Bytes that have come in so far, those of an unfinished piece too: tells slow from
        stalled."""

    async def send(self, message: Message) -> None:
        """Sends one message (at most 66 KiB encoded)."""

    def send_nowait(self, message: Message) -> bool:
        """Sends one message without waiting; False if it goes by the next `flush` only."""

    async def flush(self) -> None:
        """Returns when all that was posted has been sent."""

    async def receive(self) -> Message:
        """The next message, in the order sent.

        Raises `trio.EndOfChannel` when the other side closed in order, `NodeUnreachable` when
        the connection broke, `ProtocolError` when it sent garbage.
        """

    def expect_piece(self, request_id: int, buffer: memoryview, on_received: PieceCallback) -> None:
        """Registers where the bytes of the piece `request_id` are to be received, and who is told
        when they have; before `receive` returns a message that was sent after the piece.

        A piece whose id is not registered, or whose length is not the buffer's, is a
        `ProtocolError` of the sender.
        """

    def cancel_piece(self, request_id: int) -> None:
        """Withdraws `expect`; the piece, should it still come, is discarded."""

    async def send_piece(
        self,
        request_id: int,
        file: DiskFile,
        offset: int,
        count: int,
        throttle: Throttle | None = None,
    ) -> None:
        """Sends `count` bytes of `file` as the piece `request_id`, by sendfile where it can.

        With `pay` in slices, each of which goes when `pay(size_bytes)` has returned. Raises
        `NodeUnreachable`, and `OSError` if the file cannot be read; the channel is then closed.
        """

    async def aclose(self) -> None:
        """Closes the channel, in order if it can. A cancelled call closes it too."""


ChannelHandler = Callable[[PieceChannel], Awaitable[None]]


class RpcTransport(Protocol):
    """Request, reply and notification between this node and any other.

    Connections are dialled on demand, kept, and used in both directions: a message to a node
    that has dialled us goes over its connection.
    """

    def register_handler(self, message_type: type[M], handler: MessageHandler[M]) -> None:
        """Names who answers messages of `kind`; once each, before the node serves."""

    def register_channel_handler(self, handler: ChannelHandler) -> None:
        """Names who serves inbound piece channels; it runs until the channel ends."""

    async def request(
        self, node: NodeId, message: Message, response_type: type[R], timeout_s: float
    ) -> R:
        """Sends `message` to `node` and returns its answer.

        Raises the error the remote answered with, `TimedOut`, or `NodeUnreachable`.
        """

    async def request_address(
        self, address: Address, message: Message, response_type: type[R], timeout_s: float
    ) -> tuple[Peer, R]:
        """The same to whoever listens at `address`: for seeds, whose id is not known yet."""

    def is_reachable(self, node: NodeId) -> bool:
        """Whether `node` can certainly be reached: this node dialled an open connection to it, and
        `node` has just answered over one. False if a question is needed to know."""

    async def notify(self, node: NodeId, message: Message) -> None:
        """Sends `message` without waiting for an answer. Raises `NodeUnreachable`."""

    async def open_channel(self, node: NodeId) -> PieceChannel:
        """Dials a new piece channel to `node`. Raises `NodeUnreachable`."""
