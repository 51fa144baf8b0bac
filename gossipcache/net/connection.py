"""Establish and run a single authenticated WebSocket connection between two nodes.

`run_connection` performs the handshake and produces a `NodeConnection`. On top of that,
`gossipcache.net.rpc` runs RPCs and `WebSocketPieceChannel` transfers pieces.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, cast

import trio
from trio_websocket import ConnectionClosed, HandshakeError, WebSocketConnection

from gossipcache.auth.trust import REJOIN_HINT, NodeClaims, TrustStore
from gossipcache.errors import (
    DuplicateNodeKey,
    GossipcacheError,
    NodeUnreachable,
    NotPermitted,
    ProtocolError,
    SelfConnection,
    from_code,
)
from gossipcache.model.ids import NodeId
from gossipcache.net.frames import MASK_BYTES
from gossipcache.net.interface import (
    Peer,
    PieceSink,
    SecureSession,
    Side,
    Throttle,
    TransportSecurity,
)
from gossipcache.net.websocket import WebSocketStream
from gossipcache.protocol.codec import (
    Message,
    check_message_size,
    decode,
    encode,
    encode_unchecked,
)
from gossipcache.protocol.messages.rpc import (
    MAX_HELLO_BYTES,
    ConnectionPurpose,
    HandshakeRefusal,
    Hello,
    RefusalCode,
)
from gossipcache.protocol.messages.transfer import PieceMessage
from gossipcache.protocol.signing import PublicKey
from gossipcache.system.concurrency import cancel_when_set
from gossipcache.system.env import ByteStream
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.metrics import Metrics

HANDSHAKE_TIMEOUT_S = 5.0
"""For a stranger's whole handshake. A member gets it for each step, which takes a round trip."""
CLOSE_TIMEOUT_S = 0.5
_MASK_BATCH_SIZE = 64
"""Masking keys to generate at a time, to avoid a system call and a GIL release per message."""
_GREETING_LENGTH_PREFIX_BYTES = 2
_GREETING_TYPES: Any = Hello | HandshakeRefusal
_CHANNEL_MESSAGE_TYPES: Any = PieceMessage
_CLOSE_NORMAL, _CLOSE_GOING_AWAY = 1000, 1001
_CONNECTION_ERRORS = (
    ConnectionClosed,
    HandshakeError,
    trio.BrokenResourceError,
    trio.ClosedResourceError,
)


EnrollmentHandler = Callable[[ByteStream], Awaitable[None]]
"""Serves a joining node, which has no certificate yet."""


class ConnectionLayers(TransportSecurity, Protocol):
    """The security and framing layers of a connection, which the simulator can replace."""

    @property
    def stream_class(self) -> type[WebSocketStream]: ...

    """The class that frames messages and pieces on a secured stream."""


@dataclass(frozen=True, slots=True)
class HandshakeParams:
    """The local node's identity and dependencies, shared by all of its handshakes."""

    own_key: PublicKey
    run_id: bytes
    """A random value that identifies this process; see `Hello`."""
    security: ConnectionLayers
    trust: TrustStore
    entropy: Callable[[int], bytes]
    metrics: Metrics
    enrollment_handler: EnrollmentHandler | None = None
    may_compress: bool = True


@dataclass(eq=False)
class NodeConnection:
    """A message-oriented connection to an authenticated node."""

    websocket: WebSocketConnection
    stream: WebSocketStream
    peer: Peer
    purpose: ConnectionPurpose
    admitted: NodeClaims
    """The claims in the peer's certificate, which a later cluster policy may revoke."""
    entropy: Callable[[int], bytes]
    raw: ByteStream

    def __post_init__(self) -> None:
        self.local = self.raw.local
        """The local address of the socket."""
        self.closed_gracefully = False
        """Whether the peer sent a close frame. If so, pending requests are safe to retry."""
        self._unused_masks = b""
        self._closed = False
        self._ping_count = 0

    @property
    def is_client(self) -> bool:
        """Whether this side is the WebSocket client.

        That is the side that dialled, except on `upload` connections, where the roles are swapped.
        """
        return bool(self.websocket.is_client)

    async def send(self, *messages: bytes) -> None:
        """Send messages, raising `NodeUnreachable` on failure.

        Cancelling this call may abort the connection.
        """
        try:
            await self.stream.send_messages(messages, self._generate_masks(len(messages)))
        except _CONNECTION_ERRORS as error:
            raise self._make_unreachable_error() from error

    def send_nowait(self, message: bytes) -> bool:
        """Send a message without blocking. Return False if it was buffered and needs a `flush`."""
        return self.stream.send_nowait((message,), self._generate_masks(1))

    async def flush(self) -> None:
        """Send all buffered messages, raising `NodeUnreachable` on failure."""
        await self.send()

    def _generate_masks(self, count: int) -> Sequence[bytes]:
        if not self.is_client:
            return ()
        if len(self._unused_masks) < count * MASK_BYTES:
            self._unused_masks = self.entropy(max(count, _MASK_BATCH_SIZE) * MASK_BYTES)
        used, self._unused_masks = (
            self._unused_masks[: count * MASK_BYTES],
            self._unused_masks[count * MASK_BYTES :],
        )
        return [used[start : start + MASK_BYTES] for start in range(0, len(used), MASK_BYTES)]

    async def receive(self) -> bytes:
        """Return the next message. Raises the same errors as `PieceChannel.receive`."""
        try:
            message = await self.stream.receive_message()
        except trio.EndOfChannel as error:
            raise self._make_close_error() from error
        if not message:
            raise ProtocolError("received an empty message")
        return message

    async def deliver_messages(self, handle: Callable[[bytes], None]) -> None:
        """Pass each message to `handle`, and finally raise the error of that or of `receive`."""
        await self.stream.deliver_messages(handle)
        raise self._make_close_error()

    async def ping(self) -> None:
        """Send a ping and wait for the pong, raising `NodeUnreachable` on failure."""
        self._ping_count += 1
        try:
            await self.websocket.ping(self._ping_count.to_bytes(4, "big"))
        except _CONNECTION_ERRORS as error:
            raise self._make_unreachable_error() from error

    async def aclose(self) -> None:
        """Cancel all expected pieces and send a close frame."""
        self._closed = True
        self.stream.cancel_all_pieces()
        with trio.move_on_after(CLOSE_TIMEOUT_S):
            try:
                await self.stream.send_close(_CLOSE_NORMAL)
            except _CONNECTION_ERRORS:
                pass

    def _make_close_error(self) -> Exception:
        """Return the exception that explains why the message stream ended."""
        if self._closed:
            return trio.ClosedResourceError("connection is closed")
        if self.stream.failure is not None:
            return self.stream.failure
        code = None if self.websocket.closed is None else self.websocket.closed.code
        if code in (_CLOSE_NORMAL, _CLOSE_GOING_AWAY):
            self.closed_gracefully = True
            return trio.EndOfChannel()
        return self._make_unreachable_error()

    def _make_unreachable_error(self) -> NodeUnreachable:
        return NodeUnreachable(
            f"lost connection to {self.peer.node_id.hex()} at {self.peer.remote}",
            "try again; the node reconnects automatically",
        )


class WebSocketPieceChannel:
    """A `PieceChannel` backed by a `NodeConnection`."""

    def __init__(self, connection: NodeConnection) -> None:
        self.peer = connection.peer
        self._connection = connection
        self._stream = connection.stream
        self._closed = trio.Event()

    @property
    def received_bytes(self) -> int:
        return self._stream.received_bytes

    @property
    def is_writing(self) -> bool:
        return self._stream.is_writing

    def is_latency_bound(self) -> bool:
        return self._connection.raw.is_latency_bound()

    async def send(self, message: Message) -> None:
        await self._connection.send(_encode_channel_message(message))

    def send_nowait(self, message: Message) -> bool:
        return self._connection.send_nowait(_encode_channel_message(message))

    async def flush(self) -> None:
        await self._connection.flush()

    async def receive(self) -> Message:
        message: Message = decode(await self._connection.receive(), _CHANNEL_MESSAGE_TYPES)
        return message

    def expect_piece(self, request_id: int, sink: PieceSink) -> None:
        self._stream.expect_piece(request_id, sink)

    def cancel_piece(self, request_id: int) -> None:
        self._stream.cancel_piece(request_id)

    async def send_piece(
        self,
        request_id: int,
        file: DiskFile,
        offset: int,
        count: int,
        throttle: Throttle | None = None,
    ) -> None:
        if self._connection.is_client:
            raise ProtocolError("only the parent's side of a channel can send pieces")
        try:
            await self._stream.send_piece(request_id, file, offset, count, throttle)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise NodeUnreachable(f"cannot send piece to {self.peer.remote}: {error}") from error

    async def aclose(self) -> None:
        try:
            await self._connection.aclose()
        finally:
            self._closed.set()

    async def wait_closed(self) -> None:
        """Wait until either side closes the channel."""
        async with trio.open_nursery() as nursery:
            for event in (self._closed, self._stream.ended):
                nursery.start_soon(cancel_when_set, event, nursery.cancel_scope)


def _encode_channel_message(message: Message) -> bytes:
    data = encode_unchecked(message)
    check_message_size(data)
    return data


ConnectionHandler = Callable[[NodeConnection], Awaitable[None]]


async def run_connection(
    raw: ByteStream,
    side: Side,
    params: HandshakeParams,
    handler: ConnectionHandler,
    *,
    purpose: ConnectionPurpose = "control",
    expected_node: NodeId | None = None,
) -> None:
    """Perform the handshake on `raw`, run `handler` on the connection, and then close it.

    Raises:
        GossipcacheError: The handshake failed or timed out, or `handler` failed. Errors that the
            peer can provoke are always translated to this type.
    """
    handshake = _Handshake(raw, side, params, purpose, expected_node)
    failure: GossipcacheError | None = None
    try:
        async with trio.open_nursery() as nursery:
            try:
                connection = await handshake.run(nursery)
                if connection is not None:
                    await handler(connection)
            except GossipcacheError as error:
                failure = error
            except (*_CONNECTION_ERRORS, trio.EndOfChannel, OSError) as error:
                failure = handshake.translate_error(error)
            nursery.cancel_scope.cancel()
    except* Exception as group:
        # trio-websocket's reader task lets some protocol violations escape as exceptions.
        failure = failure or ProtocolError(f"WebSocket error: {group.exceptions[0]!r}")
    finally:
        await handshake.close()
    if failure is not None:
        raise failure


@dataclass
class _Handshake:
    """The setup and teardown of one connection: TLS, the greeting and the WebSocket upgrade."""

    raw: ByteStream
    side: Side
    params: HandshakeParams
    purpose: ConnectionPurpose
    expected_node: NodeId | None

    def __post_init__(self) -> None:
        self._stream: WebSocketStream | None = None
        self._is_websocket = False
        self._is_client = self.side == "dialler"
        """Whether we are the WebSocket client. Only the server side can send pieces."""

    async def run(self, nursery: trio.Nursery) -> NodeConnection | None:
        """Run the handshake and return the connection, or None for an enrollment connection."""
        with trio.move_on_after(HANDSHAKE_TIMEOUT_S) as scope:
            return await self._establish_connection(nursery, scope)
        stream = self._stream
        if stream is not None and stream.ended.is_set():
            raise self.translate_error(None)
        self.params.metrics.connections_rejected.labels("timeout").inc()
        raise NodeUnreachable(f"cannot connect to {self.raw.remote}: handshake timed out")

    def translate_error(self, error: BaseException | None) -> GossipcacheError:
        """Return the error to report for a connection that closed unexpectedly."""
        if self._stream is not None and self._stream.failure is not None:
            return self._stream.failure
        cause = f" ({error})" if error is not None and str(error) else ""
        return NodeUnreachable(f"{self.raw.remote} closed the connection{cause}")

    async def close(self) -> None:
        deadline = trio.current_time() + CLOSE_TIMEOUT_S
        try:
            if self._stream is not None and self._is_websocket:
                with trio.CancelScope(shield=True, deadline=deadline):
                    await self._stream.send_close(_CLOSE_GOING_AWAY)
        except (*_CONNECTION_ERRORS, OSError):
            pass
        finally:
            await trio.aclose_forcefully(self.raw)

    async def _establish_connection(
        self, nursery: trio.Nursery, scope: trio.CancelScope
    ) -> NodeConnection | None:
        params, is_dialler = self.params, self.side == "dialler"
        try:
            if is_dialler:
                secured = await params.security.connect(self.raw, self.purpose)
                scope.relative_deadline = HANDSHAKE_TIMEOUT_S
                roles = await self._receive_and_verify_hello(secured)
            else:
                secured = await params.security.accept(self.raw)
                roles = await self._authorize_and_send_hello(secured)
        except GossipcacheError as error:
            params.metrics.handshake_failures.labels(error.code).inc()
            raise
        if secured.admitted is None:
            if params.enrollment_handler is not None:
                await params.enrollment_handler(secured.stream)
            return None
        scope.relative_deadline = HANDSHAKE_TIMEOUT_S
        if secured.purpose == "upload":
            self._is_client = not is_dialler
        secured.stream.may_compress = params.may_compress and secured.allows_compression
        stream = self._stream = params.security.stream_class(
            secured.stream,
            params.metrics,
            is_client=self._is_client,
            allow_pieces=self._is_client and secured.purpose in ("pieces", "upload"),
        )
        websocket = await stream.open(nursery, scope)
        self._is_websocket = True
        peer = Peer(
            node_id=secured.admitted.node_id,
            roles=roles,
            remote=self.raw.remote,
        )
        return NodeConnection(
            websocket,
            stream,
            peer,
            secured.purpose,
            secured.admitted,
            params.entropy,
            self.raw,
        )

    async def _authorize_and_send_hello(self, secured: SecureSession) -> frozenset[str]:
        """Authorize the dialler, send it a `Hello` or a refusal, and return its roles.

        The greeting is needed because TLS does not tell a client whether it was accepted. A joining
        node gets no greeting and has no roles.
        """
        if secured.admitted is None:
            return frozenset()
        try:
            roles = self.params.trust.authorize(secured.admitted)
        except GossipcacheError as error:
            code = cast(RefusalCode, error.code)
            await _send_greeting(
                secured.stream, HandshakeRefusal(code=code, message=error.message[:256])
            )
            raise
        await _send_greeting(secured.stream, Hello(run=self.params.run_id))
        if secured.public_key == self.params.own_key:
            raise ProtocolError("peer is using this node's key")
        return roles

    async def _receive_and_verify_hello(self, secured: SecureSession) -> frozenset[str]:
        """Receive the acceptor's greeting, verify its identity, and return its roles."""
        assert secured.admitted is not None
        greeting = await _receive_greeting(secured.stream)
        if isinstance(greeting, HandshakeRefusal):
            raise _make_refusal_error(greeting.code, greeting.message)
        if secured.public_key == self.params.own_key:
            if greeting.run == self.params.run_id:
                raise SelfConnection("address belongs to this node")
            raise _make_refusal_error(
                DuplicateNodeKey.code, "another node is running with the same key"
            )
        if self.expected_node not in (None, secured.admitted.node_id):
            raise NodeUnreachable(f"a different node is listening at {self.raw.remote}")
        return self.params.trust.authorize(secured.admitted)


def _make_refusal_error(code: str, reason: str) -> GossipcacheError:
    hint = REJOIN_HINT if code == NotPermitted.code else None
    error = from_code(code, f"the node refused: {reason}", hint)
    error.refusal = reason
    return error


async def _send_greeting(stream: ByteStream, greeting: Hello | HandshakeRefusal) -> None:
    data = encode(greeting)
    await stream.send_all(len(data).to_bytes(_GREETING_LENGTH_PREFIX_BYTES) + data)


async def _receive_greeting(stream: ByteStream) -> Hello | HandshakeRefusal:
    size = int.from_bytes(await _receive_exactly(stream, _GREETING_LENGTH_PREFIX_BYTES))
    if size > MAX_HELLO_BYTES:
        raise ProtocolError(f"greeting too long: {size} bytes")
    greeting: Hello | HandshakeRefusal = decode(
        await _receive_exactly(stream, size), _GREETING_TYPES
    )
    return greeting


async def _receive_exactly(stream: ByteStream, size: int) -> bytes:
    data = b""
    while len(data) < size:
        chunk = await stream.receive_some(size - len(data))
        if not chunk:
            raise trio.BrokenResourceError("unexpected EOF during handshake")
        data += chunk
    return data
