"""One websocket connection between two nodes that have proved who they are.

Control messages travel over a `Connection` (`net.control`), pieces over a `WebSocketPieceChannel`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Literal, Protocol, cast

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
from gossipcache.model.ids import Address, NodeId
from gossipcache.net.frames import MASK_BYTES, is_piece_message
from gossipcache.net.interface import (
    Peer,
    PieceCallback,
    SecureSession,
    Throttle,
    TransportSecurity,
)
from gossipcache.net.websocket import WebSocketStream
from gossipcache.protocol.codec import MAX_MESSAGE_BYTES, PROTOCOL_MAX, Message, decode, encode
from gossipcache.protocol.messages.rpc import (
    MAX_GREETING_BYTES,
    REFUSAL_PREFIX,
    ConnectionPurpose,
    HandshakeRefusal,
    Hello,
    RefusalCode,
)
from gossipcache.protocol.messages.transfer import PieceMessage
from gossipcache.protocol.signing import PublicKey
from gossipcache.system.env import ByteStream
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.metrics import Metrics

HANDSHAKE_TIMEOUT_S = 5.0
CLOSE_TIMEOUT_S = 0.5
_MASK_BATCH_SIZE = 64
"""To draw them one by one costs a system call for each message, in which another thread may take
the interpreter."""
_LENGTH_BYTES = 2
_GREETING_TYPES: Any = Hello | HandshakeRefusal
_CHANNEL_MESSAGE_TYPES: Any = PieceMessage
_CLOSE_NORMAL, _CLOSE_GOING_AWAY = 1000, 1001
_CONNECTION_ERRORS = (
    ConnectionClosed,
    HandshakeError,
    trio.BrokenResourceError,
    trio.ClosedResourceError,
)


Side = Literal["dialler", "acceptor"]
EnrollmentHandler = Callable[[ByteStream], Awaitable[None]]
"""Answers a newcomer that has no certificate yet."""


class ConnectionLayers(TransportSecurity, Protocol):
    """The connections between nodes below their messages."""

    stream_class: type[WebSocketStream]
    """Carries messages and pieces over a secured stream."""


@dataclass(frozen=True, slots=True)
class HandshakeParams:
    """What one node brings to every connection."""

    own_key: PublicKey
    run_id: bytes
    """See `Hello`."""
    security: ConnectionLayers
    trust: TrustStore
    entropy: Callable[[int], bytes]
    metrics: Metrics
    enrollment_handler: EnrollmentHandler | None = None


class NodeConnection:
    """An open connection to `peer`; what is sent and received are whole messages."""

    def __init__(
        self,
        websocket: WebSocketConnection,
        stream: WebSocketStream,
        peer: Peer,
        purpose: ConnectionPurpose,
        admitted: NodeClaims,
        entropy: Callable[[int], bytes],
        local: Address,
    ) -> None:
        self.peer, self.purpose, self.stream = peer, purpose, stream
        self.local = local
        """The address of this machine that the connection uses."""
        self.admitted = admitted
        """What the node's certificate says. A later decision of the schedulers can revoke it."""
        self.closed_gracefully = False
        """Whether the remote node said goodbye. Requests without an answer then had no effect."""
        self._websocket = websocket
        self._entropy = entropy
        self._unused_masks = b""
        """What was drawn for masks, and not used yet."""
        self._closed = False
        self._ping_count = 0

    @property
    def is_client(self) -> bool:
        """Whether this side dialled. On an `upload` connection: whether it was dialled, since the
        websocket's sides are exchanged there."""
        return bool(self._websocket.is_client)

    async def send(self, *messages: bytes) -> None:
        """Sends messages. A cancellation may break the connection. Raises `NodeUnreachable`."""
        try:
            await self.stream.send_messages(messages, self._generate_masks(len(messages)))
        except _CONNECTION_ERRORS as error:
            raise self._make_unreachable_error() from error

    def send_nowait(self, message: bytes) -> bool:
        """Sends a message without waiting; False if it goes by the next `flush` only."""
        return self.stream.send_nowait((message,), self._generate_masks(1))

    async def flush(self) -> None:
        """Returns when all that was posted has been sent. Raises `NodeUnreachable`."""
        await self.send()

    def _generate_masks(self, count: int) -> Sequence[bytes]:
        if not self.is_client:
            return ()
        if len(self._unused_masks) < count * MASK_BYTES:
            self._unused_masks = self._entropy(max(count, _MASK_BATCH_SIZE) * MASK_BYTES)
        used, self._unused_masks = (
            self._unused_masks[: count * MASK_BYTES],
            self._unused_masks[count * MASK_BYTES :],
        )
        return [used[at : at + MASK_BYTES] for at in range(0, len(used), MASK_BYTES)]

    async def receive(self) -> bytes:
        """The next message; raises as `PieceChannel.receive` does."""
        try:
            message = await self.stream.receive_message()
        except trio.EndOfChannel as error:
            raise self._make_close_error() from error
        if not message:
            raise ProtocolError("an empty message")
        return message

    async def ping(self) -> None:
        """Returns when the remote has answered. Raises `NodeUnreachable`."""
        self._ping_count += 1
        try:
            await self._websocket.ping(self._ping_count.to_bytes(4, "big"))
        except _CONNECTION_ERRORS as error:
            raise self._make_unreachable_error() from error

    async def aclose(self) -> None:
        """Says goodbye, and takes and gives nothing after it."""
        self._closed = True
        self.stream.cancel_all_pieces()
        with trio.move_on_after(CLOSE_TIMEOUT_S):
            try:
                await self.stream.send_close(_CLOSE_NORMAL)
            except _CONNECTION_ERRORS:
                pass

    def _make_close_error(self) -> Exception:
        """Why no further message comes."""
        if self._closed:
            return trio.ClosedResourceError("the connection was closed here")
        if self.stream.failure is not None:
            return self.stream.failure
        code = None if self._websocket.closed is None else self._websocket.closed.code
        if code in (_CLOSE_NORMAL, _CLOSE_GOING_AWAY):
            self.closed_gracefully = True
            return trio.EndOfChannel()
        return self._make_unreachable_error()

    def _make_unreachable_error(self) -> NodeUnreachable:
        return NodeUnreachable(
            f"the connection to {self.peer.node_id.hex()} at {self.peer.remote} broke",
            "it is made anew when it is needed",
        )


class WebSocketPieceChannel:
    """Carries pieces, and the messages about them, over one connection. Implements
    `gossipcache.net.interface.PieceChannel`."""

    def __init__(self, connection: NodeConnection) -> None:
        self.peer = connection.peer
        self._connection = connection
        self._stream = connection.stream
        self._closed = trio.Event()

    @property
    def received_bytes(self) -> int:
        """Bytes that have come in so far."""
        return self._stream.received_bytes

    async def send(self, message: Message) -> None:
        """Sends one message. Raises `NodeUnreachable`, or `ProtocolError` if it is too large."""
        await self._connection.send(_encode_channel_message(message))

    def send_nowait(self, message: Message) -> bool:
        """Sends one message without waiting; see `PieceChannel.send_nowait`."""
        return self._connection.send_nowait(_encode_channel_message(message))

    async def flush(self) -> None:
        """Returns when all that was posted has been sent. Raises `NodeUnreachable`."""
        await self._connection.flush()

    async def receive(self) -> Message:
        """The next message; see `PieceChannel.receive`."""
        while True:
            data = await self._connection.receive()
            if not is_piece_message(data):
                message: Message = decode(data, _CHANNEL_MESSAGE_TYPES)
                return message
            self._stream.accept_small_piece(data)

    def expect_piece(self, request_id: int, buffer: memoryview, on_received: PieceCallback) -> None:
        """Registers where the bytes of the piece `request_id` are to be received."""
        self._stream.expect_piece(request_id, buffer, on_received)

    def cancel_piece(self, request_id: int) -> None:
        """Withdraws `expect`. Of a piece that is under way some bytes may be written to the buffer
        for a moment yet."""
        self._stream.cancel_piece(request_id)

    async def send_piece(
        self,
        request_id: int,
        file: DiskFile,
        offset: int,
        count: int,
        throttle: Throttle | None = None,
    ) -> None:
        """Sends a piece; only the parent, who was dialled, may. Raises `NodeUnreachable`, and
        `OSError` if the file cannot be read."""
        if self._connection.is_client:
            raise ProtocolError("only the side that was dialled sends pieces")
        try:
            await self._stream.send_piece(request_id, file, offset, count, throttle)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise NodeUnreachable(
                f"a piece was not sent to {self.peer.remote} ({error})"
            ) from error

    async def aclose(self) -> None:
        """Closes the channel. Nobody is told of a piece after this."""
        try:
            await self._connection.aclose()
        finally:
            self._closed.set()

    async def wait_closed(self) -> None:
        """Returns when either side has closed the channel."""
        async with trio.open_nursery() as nursery:
            for event in (self._closed, self._stream.ended):
                nursery.start_soon(_cancel_when_set, event, nursery.cancel_scope)


def _encode_channel_message(message: Message) -> bytes:
    data = encode(message)
    if len(data) > MAX_MESSAGE_BYTES:
        raise ProtocolError(f"a message of {len(data)} bytes for a piece channel")
    return data


async def _cancel_when_set(event: trio.Event, scope: trio.CancelScope) -> None:
    await event.wait()
    scope.cancel()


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
    """Opens the connection on `raw` within 5 s, runs `body` over it, closes it in order.

    Raises the `GossipcacheError` that ended the opening or the body. Whatever the remote does,
    nothing else comes out.
    """
    handshake = _Handshake(raw, side, params, purpose, expected_node)
    failure: GossipcacheError | None = None
    try:
        async with trio.open_nursery() as nursery:
            try:
                if (connection := await handshake.run(nursery)) is not None:
                    await handler(connection)
            except GossipcacheError as error:
                failure = error
            except (*_CONNECTION_ERRORS, trio.EndOfChannel, OSError) as error:
                failure = handshake.translate_error(error)
            nursery.cancel_scope.cancel()
    except* Exception as group:
        # The websocket library lets some violations out of its reader.
        params.metrics.count("link_websocket_errors")
        failure = failure or ProtocolError(f"a websocket error: {group.exceptions[0]!r}")
    finally:
        await handshake.close()
    if failure is not None:
        raise failure


class _Handshake:
    """The way from a raw stream to a `Connection`, and back."""

    def __init__(
        self,
        raw: ByteStream,
        side: Side,
        params: HandshakeParams,
        purpose: ConnectionPurpose,
        expected_node: NodeId | None,
    ) -> None:
        self._raw, self._side, self._params = raw, side, params
        self._purpose, self._expected_node = purpose, expected_node
        self._stream: WebSocketStream | None = None
        self._is_websocket = False
        self._is_client = side == "dialler"
        """Which side of the websocket this is. Only a server sends pieces."""

    async def run(self, nursery: trio.Nursery) -> NodeConnection | None:
        """The connection. None if a newcomer was answered, which has no other rights."""
        with trio.move_on_after(HANDSHAKE_TIMEOUT_S) as scope:
            return await self._open(nursery, scope)
        stream = self._stream
        if stream is not None and stream.ended.is_set():
            raise self.translate_error(None)
        self._params.metrics.count("link_rejected", reason="timeout")
        raise NodeUnreachable(f"no handshake with {self._raw.remote} within 5 s")

    def translate_error(self, error: BaseException | None) -> GossipcacheError:
        """The error of a connection that ended before its work did."""
        if self._stream is not None and self._stream.failure is not None:
            return self._stream.failure
        cause = f" ({error})" if error is not None and str(error) else ""
        return NodeUnreachable(f"{self._raw.remote} closed the connection{cause}")

    async def close(self) -> None:
        deadline = trio.current_time() + CLOSE_TIMEOUT_S
        try:
            if self._stream is not None and self._is_websocket:
                with trio.CancelScope(shield=True, deadline=deadline):
                    await self._stream.send_close(_CLOSE_GOING_AWAY)
        except (*_CONNECTION_ERRORS, OSError):
            pass
        finally:
            await trio.aclose_forcefully(self._raw)

    async def _open(self, nursery: trio.Nursery, scope: trio.CancelScope) -> NodeConnection | None:
        params, is_dialler = self._params, self._side == "dialler"
        try:
            if is_dialler:
                secured = await params.security.connect(self._raw, self._purpose)
                roles = await self._receive_hello(secured)
            else:
                secured = await params.security.accept(self._raw)
                roles = await self._send_hello(secured)
        except GossipcacheError as error:
            params.metrics.count("link_handshake_failed", error=error.code)
            raise
        if secured.admitted is None:
            if params.enrollment_handler is not None:
                await params.enrollment_handler(secured.stream)
            return None
        if secured.purpose == "upload":
            self._is_client = not is_dialler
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
            public_key=secured.public_key,
            roles=roles,
            protocol_version=PROTOCOL_MAX,
            remote=self._raw.remote,
        )
        return NodeConnection(
            websocket,
            stream,
            peer,
            secured.purpose,
            secured.admitted,
            params.entropy,
            self._raw.local,
        )

    async def _send_hello(self, secured: SecureSession) -> frozenset[str]:
        """Tells the dialler whether it is welcome, since TLS does not. Returns its roles: none for
        a newcomer, which is not greeted."""
        if secured.admitted is None:
            return frozenset()
        try:
            roles = self._params.trust.authorize(secured.admitted)
        except GossipcacheError as error:
            code = cast(RefusalCode, error.code)
            await _send_greeting(
                secured.stream, HandshakeRefusal(code=code, message=error.message[:256])
            )
            raise
        await _send_greeting(secured.stream, Hello(run=self._params.run_id))
        if secured.public_key == self._params.own_key:
            raise ProtocolError("a node with this node's own key connected")
        return roles

    async def _receive_hello(self, secured: SecureSession) -> frozenset[str]:
        """Waits for the acceptor's greeting, and checks who it is. Returns its roles."""
        assert secured.admitted is not None
        greeting = await _receive_greeting(secured.stream)
        if isinstance(greeting, HandshakeRefusal):
            hint = REJOIN_HINT if greeting.code == NotPermitted.code else None
            raise from_code(greeting.code, REFUSAL_PREFIX + greeting.message, hint)
        if secured.public_key == self._params.own_key:
            if greeting.run == self._params.run_id:
                raise SelfConnection("this is the node's own address")
            raise DuplicateNodeKey(REFUSAL_PREFIX + "another node runs with the same key")
        if self._expected_node not in (None, secured.admitted.node_id):
            raise NodeUnreachable("another node answers at this address")
        return self._params.trust.authorize(secured.admitted)


async def _send_greeting(stream: ByteStream, greeting: Hello | HandshakeRefusal) -> None:
    data = encode(greeting)
    await stream.send_all(len(data).to_bytes(_LENGTH_BYTES) + data)


async def _receive_greeting(stream: ByteStream) -> Hello | HandshakeRefusal:
    size = int.from_bytes(await _receive_exactly(stream, _LENGTH_BYTES))
    if size > MAX_GREETING_BYTES:
        raise ProtocolError("a greeting that is too long")
    greeting: Hello | HandshakeRefusal = decode(
        await _receive_exactly(stream, size), _GREETING_TYPES
    )
    return greeting


async def _receive_exactly(stream: ByteStream, size: int) -> bytes:
    data = b""
    while len(data) < size:
        chunk = await stream.receive_some(size - len(data))
        if not chunk:
            raise trio.BrokenResourceError("it gave no reason")
        data += chunk
    return data
