"""The networking interfaces that the rest of the node depends on.

`gossipcache.net.pool.ConnectionManager` is the real implementation. Tests substitute fakes.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Literal, Protocol

from gossipcache.auth.credentials import Credentials
from gossipcache.auth.trust import NodeClaims
from gossipcache.model.ids import Address, NodeId
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.rpc import ConnectionPurpose
from gossipcache.protocol.signing import PublicKey
from gossipcache.system.env import ByteStream
from gossipcache.system.filesystem import DiskFile

Side = Literal["dialler", "acceptor"]


@dataclass(frozen=True, slots=True)
class Peer:
    """The authenticated node at the other end of a connection."""

    node_id: NodeId
    roles: frozenset[str]
    remote: Address


@dataclass(frozen=True, slots=True)
class SecureSession:
    """An encrypted stream and the peer identity that its handshake established."""

    stream: ByteStream
    purpose: ConnectionPurpose
    public_key: PublicKey
    """Empty for a joining node, which has no certificate yet."""
    admitted: NodeClaims | None
    allows_compression: bool = True
    """False if the side that receives the pieces could not expand them."""


class TransportSecurity(Protocol):
    """Encryption and mutual authentication between nodes.

    `gossipcache.net.tls.TlsSecurity` is the real implementation. The simulator uses cheaper,
    deterministic ones.
    """

    async def connect(self, raw: ByteStream, purpose: ConnectionPurpose) -> SecureSession:
        """Perform the client side of the handshake.

        Raises `trio.BrokenResourceError`, or a `GossipcacheError` if the cause is known.
        """

    async def accept(self, raw: ByteStream) -> SecureSession:
        """Perform the server side of the handshake. Raises the same errors as `connect`."""

    def is_incompatible(self, node: NodeId, /) -> bool:
        """Return whether a recent handshake with `node` found no common protocol version."""

    def update_credentials(self, credentials: Credentials) -> None:
        """Use `credentials` for new connections. Existing connections are not affected."""

    def encrypt_datagram(self, data: bytes, receiver: PublicKey) -> bytes:
        """Encrypt `data` so that only the node with the public key `receiver` can read it."""

    def decrypt_datagram(self, datagram: bytes) -> tuple[PublicKey, bytes]:
        """Return the sender's public key and the plaintext.

        Raises `IntegrityError` if the datagram was modified, replayed or meant for another node.
        """


type MessageHandler[M: Message] = Callable[[Peer, M], Awaitable[Message | None]]
"""A handler that returns the response to a request, or None for a notification.

A `GossipcacheError` raised by a request handler is re-raised on the calling node.
"""


Throttle = Callable[[int], Awaitable[int | None]]
"""A function that waits until the rate limit allows sending the given number of bytes.

It returns this upload's share of the limit in bytes per second, or None if there no longer is one.
"""


class PieceSink(Protocol):
    """The destination of one incoming piece."""

    size: int
    chunk_size: int
    saved_bytes: int
    """By how much compression has shortened the piece. The channel sets it before `finish`."""
    error: Exception | None
    """Why this node could not take the piece. The channel sets it if no thread can start."""

    def write(self, chunk: memoryview) -> None:
        """Consume the next `chunk_size` bytes in the receiving thread. Must not raise."""

    def finish(self) -> None:
        """Handle the end of the piece on the event loop. Must not raise."""


class PieceChannel(Protocol):
    """A dedicated connection for piece transfers, so that bulk data never delays an RPC."""

    peer: Peer

    @property
    def received_bytes(self) -> int:
        """The total number of bytes received.

        This includes partial pieces, so that a slow peer can be distinguished from a stalled one.
        """

    @property
    def is_writing(self) -> bool:
        """Whether a `PieceSink` is busy, so that the channel is not reading from the peer."""

    def is_latency_bound(self) -> bool:
        """See `ByteStream.is_latency_bound`."""

    async def send(self, message: Message) -> None:
        """Send a message, which must encode to at most 66 KiB."""

    def send_nowait(self, message: Message) -> bool:
        """Send a message without blocking. Return False if it was buffered and needs a `flush`."""

    async def flush(self) -> None:
        """Send all messages that `send_nowait` has buffered."""

    async def receive(self) -> Message:
        """Return the next message.

        Raises:
            trio.EndOfChannel: The peer closed the channel gracefully.
            NodeUnreachable: The connection was lost.
            ProtocolError: The peer sent invalid data.
        """

    def expect_piece(self, request_id: int, sink: PieceSink) -> None:
        """Register the sink that will receive the piece for `request_id`.

        The sink is finished before `receive` returns any message that was sent after the piece. A
        piece with an unregistered ID, or whose size differs from the sink's, is a `ProtocolError`.
        """

    def cancel_piece(self, request_id: int) -> None:
        """Stop waiting for a piece, and discard it if it arrives later.

        Its sink is never finished, but a `PieceSink.write` that is in progress runs to completion.
        """

    async def send_piece(
        self,
        request_id: int,
        file: DiskFile,
        offset: int,
        count: int,
        throttle: Throttle | None = None,
    ) -> None:
        """Send `count` bytes of `file` as the piece for `request_id`.

        Only the parent's side of a channel can send pieces. If `throttle` is given, the piece is
        sent in slices and `throttle` is awaited before each one.

        Raises:
            NodeUnreachable: The connection was lost.
            OSError: The file could not be read. The channel is closed as a result.
        """

    async def aclose(self) -> None:
        """Close the channel gracefully, or forcefully if this call is cancelled."""


ChannelHandler = Callable[[PieceChannel], Awaitable[None]]


class RoundTrips(Protocol):
    """Knows which nodes are slow. `net.round_trips.RoundTripTable` documents the methods."""

    def is_slow(self, node: NodeId) -> bool: ...

    def extend(self, timeout_s: float, *nodes: NodeId) -> float: ...


class RpcTransport(Protocol):
    """Requests and notifications between this node and other nodes.

    Connections are opened on demand, pooled, and used in both directions regardless of which side
    dialled.
    """

    @property
    def round_trips(self) -> RoundTrips: ...

    def register_handler[M: Message](
        self, message_type: type[M], handler: MessageHandler[M]
    ) -> None:
        """Set the handler for `message_type`. Call once per type, before the node starts."""

    def register_channel_handler(self, handler: ChannelHandler) -> None:
        """Set the handler for inbound piece channels. It runs for the lifetime of a channel."""

    async def request[R: Message](
        self, node: NodeId, message: Message, response_type: type[R], timeout_s: float
    ) -> R:
        """Send a request to `node` and return the response.

        `timeout_s` is extended if the node is slow; see `RoundTripTable`.
        Raises `TimedOut`, `NodeUnreachable`, or the error that the remote handler raised.
        """

    async def request_address[R: Message](
        self, address: Address, message: Message, response_type: type[R], timeout_s: float
    ) -> tuple[Peer, R]:
        """Send a request to `address`, such as a seed whose node ID is not known yet."""

    def is_reachable(self, node: NodeId) -> bool:
        """Return True if recent traffic shows that `node` is reachable.

        This requires an open outbound connection. No probe is sent, so False does not mean that the
        node is down.
        """

    def get_remote_host(self, node: NodeId) -> str | None:
        """Return the IP address at the other end of our connection with `node`, if there is one."""

    def find_interface_name(self, node: NodeId) -> str:
        """Return the local interface of our latest piece channel to `node`, or "" if unknown.

        If there has been none, returns that of the RPC connection, which carries small files.
        """

    async def notify(self, node: NodeId, message: Message) -> None:
        """Send a one-way message to `node`. Raises `NodeUnreachable`."""

    async def open_channel(self, node: NodeId) -> PieceChannel:
        """Open a new piece channel to `node`. Raises `NodeUnreachable`."""
