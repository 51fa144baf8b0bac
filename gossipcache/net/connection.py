"""One websocket connection between two nodes that have proved who they are.

Control messages travel over a `Connection` (`net.control`), pieces over a `Channel`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Literal, Protocol, cast

import trio
from trio_websocket import (
    ConnectionClosed,
    HandshakeError,
    WebSocketConnection,
)

from gossipcache.auth.trust import ASK_FOR_CODE, Admitted, Trust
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
from gossipcache.net.frames import MASK_BYTES, is_piece
from gossipcache.net.interface import Arrived, Pay, Peer, Secured, Security
from gossipcache.net.websocket import BulkStream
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
GOODBYE_TIMEOUT_S = 0.5
_MASKS_AT_ONCE = 64
"""To draw them one by one costs a system call for each message, in which another thread may take
the interpreter."""
_LENGTH_BYTES = 2
_GREETINGS: Any = Hello | HandshakeRefusal
_ON_CHANNELS: Any = PieceMessage
_NORMAL, _GOING_AWAY = 1000, 1001
_BROKEN = (ConnectionClosed, HandshakeError, trio.BrokenResourceError, trio.ClosedResourceError)


Side = Literal["dialler", "acceptor"]
Admit = Callable[[ByteStream], Awaitable[None]]
"""Answers a newcomer that has no certificate yet."""


class Wire(Security, Protocol):
    """The connections between nodes below their messages."""

    frames: type[BulkStream]
    """Carries messages and pieces over a secured stream."""


@dataclass(frozen=True, slots=True)
class Terms:
    """What one node brings to every connection."""

    own_key: PublicKey
    run: bytes
    """See `Hello`."""
    security: Wire
    trust: Trust
    entropy: Callable[[int], bytes]
    metrics: Metrics
    admit: Admit | None = None


class Connection:
    """An open connection to `peer`; what is sent and received are whole messages."""

    def __init__(
        self,
        socket: WebSocketConnection,
        stream: BulkStream,
        peer: Peer,
        purpose: ConnectionPurpose,
        admitted: Admitted,
        entropy: Callable[[int], bytes],
        local: Address,
    ) -> None:
        self.peer, self.purpose, self.stream = peer, purpose, stream
        self.local = local
        """The address of this machine that the connection uses."""
        self.admitted = admitted
        """What the node's certificate says. A later decision of the schedulers can revoke it."""
        self.ended_in_order = False
        """Whether the remote node said goodbye. Requests without an answer then had no effect."""
        self._socket = socket
        self._entropy = entropy
        self._random = b""
        """What was drawn for masks, and not used yet."""
        self._closed = False
        self._pings = 0

    @property
    def dialled(self) -> bool:
        """Whether this side dialled. On an `upload` connection: whether it was dialled, since the
        websocket's sides are exchanged there."""
        return bool(self._socket.is_client)

    async def send(self, *messages: bytes) -> None:
        """Sends messages. A cancellation may break the connection. Raises `NodeUnreachable`."""
        try:
            await self.stream.send_messages(messages, self._masks(len(messages)))
        except _BROKEN as error:
            raise self._unreachable() from error

    def post(self, message: bytes) -> bool:
        """Sends a message without waiting; False if it goes by the next `flush` only."""
        return self.stream.post((message,), self._masks(1))

    async def flush(self) -> None:
        """Returns when all that was posted has been sent. Raises `NodeUnreachable`."""
        await self.send()

    def _masks(self, count: int) -> Sequence[bytes]:
        if not self.dialled:
            return ()
        if len(self._random) < count * MASK_BYTES:
            self._random = self._entropy(max(count, _MASKS_AT_ONCE) * MASK_BYTES)
        used, self._random = self._random[: count * MASK_BYTES], self._random[count * MASK_BYTES :]
        return [used[at : at + MASK_BYTES] for at in range(0, len(used), MASK_BYTES)]

    async def receive(self) -> bytes:
        """The next message; raises as `PieceChannel.receive` does."""
        try:
            message = await self.stream.receive_message()
        except trio.EndOfChannel as error:
            raise self._end() from error
        if not message:
            raise ProtocolError("an empty message")
        return message

    async def ping(self) -> None:
        """Returns when the remote has answered. Raises `NodeUnreachable`."""
        self._pings += 1
        try:
            await self._socket.ping(self._pings.to_bytes(4, "big"))
        except _BROKEN as error:
            raise self._unreachable() from error

    async def aclose(self) -> None:
        """Says goodbye, and takes and gives nothing after it."""
        self._closed = True
        self.stream.forget_all()
        with trio.move_on_after(GOODBYE_TIMEOUT_S):
            try:
                await self.stream.say_goodbye(_NORMAL)
            except _BROKEN:
                pass

    def _end(self) -> Exception:
        """Why no further message comes."""
        if self._closed:
            return trio.ClosedResourceError("the connection was closed here")
        if self.stream.failure is not None:
            return self.stream.failure
        code = None if self._socket.closed is None else self._socket.closed.code
        if code in (_NORMAL, _GOING_AWAY):
            self.ended_in_order = True
            return trio.EndOfChannel()
        return self._unreachable()

    def _unreachable(self) -> NodeUnreachable:
        return NodeUnreachable(
            f"the connection to {self.peer.node_id.hex()} at {self.peer.remote} broke",
            "it is made anew when it is needed",
        )


class Channel:
    """Carries pieces, and the messages about them, over one connection. Implements
    `gossipcache.net.interface.PieceChannel`."""

    def __init__(self, connection: Connection) -> None:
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
        await self._connection.send(_encoded(message))

    def post(self, message: Message) -> bool:
        """Sends one message without waiting; see `PieceChannel.post`."""
        return self._connection.post(_encoded(message))

    async def flush(self) -> None:
        """Returns when all that was posted has been sent. Raises `NodeUnreachable`."""
        await self._connection.flush()

    async def receive(self) -> Message:
        """The next message; see `PieceChannel.receive`."""
        while True:
            data = await self._connection.receive()
            if not is_piece(data):
                message: Message = decode(data, _ON_CHANNELS)
                return message
            self._stream.accept_small(data)

    def expect(self, request_id: int, buffer: memoryview, arrived: Arrived) -> None:
        """Registers where the bytes of the piece `request_id` are to be received."""
        self._stream.expect(request_id, buffer, arrived)

    def forget(self, request_id: int) -> None:
        """Withdraws `expect`. Of a piece that is under way some bytes may be written to the buffer
        for a moment yet."""
        self._stream.forget(request_id)

    async def send_piece(
        self,
        request_id: int,
        file: DiskFile,
        offset: int,
        count: int,
        pay: Pay | None = None,
    ) -> None:
        """Sends a piece; only the parent, who was dialled, may. Raises `NodeUnreachable`, and
        `OSError` if the file cannot be read."""
        if self._connection.dialled:
            raise ProtocolError("only the side that was dialled sends pieces")
        try:
            await self._stream.send_piece(request_id, file, offset, count, pay)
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

    async def wait_ended(self) -> None:
        """Returns when either side has closed the channel."""
        async with trio.open_nursery() as nursery:
            for event in (self._closed, self._stream.ended):
                nursery.start_soon(_cancel_after, event, nursery.cancel_scope)


def _encoded(message: Message) -> bytes:
    data = encode(message)
    if len(data) > MAX_MESSAGE_BYTES:
        raise ProtocolError(f"a message of {len(data)} bytes for a piece channel")
    return data


async def _cancel_after(event: trio.Event, scope: trio.CancelScope) -> None:
    await event.wait()
    scope.cancel()


Body = Callable[[Connection], Awaitable[None]]


async def run_connection(
    raw: ByteStream,
    side: Side,
    terms: Terms,
    body: Body,
    *,
    purpose: ConnectionPurpose = "control",
    expected: NodeId | None = None,
) -> None:
    """Opens the connection on `raw` within 5 s, runs `body` over it, closes it in order.

    Raises the `GossipcacheError` that ended the opening or the body. Whatever the remote does,
    nothing else comes out.
    """
    opening = _Opening(raw, side, terms, purpose, expected)
    failure: GossipcacheError | None = None
    try:
        async with trio.open_nursery() as nursery:
            try:
                if (connection := await opening.run(nursery)) is not None:
                    await body(connection)
            except GossipcacheError as error:
                failure = error
            except (*_BROKEN, trio.EndOfChannel, OSError) as error:
                failure = opening.broken(error)
            nursery.cancel_scope.cancel()
    except* Exception as group:
        # The websocket library lets some violations out of its reader.
        terms.metrics.count("link_websocket_errors")
        failure = failure or ProtocolError(f"a websocket error: {group.exceptions[0]!r}")
    finally:
        await opening.close()
    if failure is not None:
        raise failure


class _Opening:
    """The way from a raw stream to a `Connection`, and back."""

    def __init__(
        self,
        raw: ByteStream,
        side: Side,
        terms: Terms,
        purpose: ConnectionPurpose,
        expected: NodeId | None,
    ) -> None:
        self._raw, self._side, self._terms = raw, side, terms
        self._purpose, self._expected = purpose, expected
        self._stream: BulkStream | None = None
        self._is_websocket = False
        self._is_client = side == "dialler"
        """Which side of the websocket this is. Only a server sends pieces."""

    async def run(self, nursery: trio.Nursery) -> Connection | None:
        """The connection. None if a newcomer was answered, which has no other rights."""
        with trio.move_on_after(HANDSHAKE_TIMEOUT_S) as scope:
            return await self._open(nursery, scope)
        stream = self._stream
        if stream is not None and stream.ended.is_set():
            raise self.broken(None)
        self._terms.metrics.count("link_rejected", reason="timeout")
        raise NodeUnreachable(f"no handshake with {self._raw.remote} within 5 s")

    def broken(self, error: BaseException | None) -> GossipcacheError:
        """The error of a connection that ended before its work did."""
        if self._stream is not None and self._stream.failure is not None:
            return self._stream.failure
        cause = f" ({error})" if error is not None and str(error) else ""
        return NodeUnreachable(f"{self._raw.remote} closed the connection{cause}")

    async def close(self) -> None:
        deadline = trio.current_time() + GOODBYE_TIMEOUT_S
        try:
            if self._stream is not None and self._is_websocket:
                with trio.CancelScope(shield=True, deadline=deadline):
                    await self._stream.say_goodbye(_GOING_AWAY)
        except (*_BROKEN, OSError):
            pass
        finally:
            await trio.aclose_forcefully(self._raw)

    async def _open(self, nursery: trio.Nursery, scope: trio.CancelScope) -> Connection | None:
        terms, is_dialler = self._terms, self._side == "dialler"
        try:
            if is_dialler:
                secured = await terms.security.connect(self._raw, self._purpose)
                roles = await self._hear(secured)
            else:
                secured = await terms.security.accept(self._raw)
                roles = await self._greet(secured)
        except GossipcacheError as error:
            terms.metrics.count("link_handshake_failed", error=error.code)
            raise
        if secured.admitted is None:
            if terms.admit is not None:
                await terms.admit(secured.stream)
            return None
        if secured.purpose == "upload":
            self._is_client = not is_dialler
        stream = self._stream = terms.security.frames(
            secured.stream,
            terms.metrics,
            dialled=self._is_client,
            pieces=self._is_client and secured.purpose in ("pieces", "upload"),
        )
        socket = await stream.open(nursery, scope)
        self._is_websocket = True
        peer = Peer(
            node_id=secured.admitted.node_id,
            public_key=secured.public_key,
            roles=roles,
            protocol_version=PROTOCOL_MAX,
            remote=self._raw.remote,
        )
        return Connection(
            socket, stream, peer, secured.purpose, secured.admitted, terms.entropy, self._raw.local
        )

    async def _greet(self, secured: Secured) -> frozenset[str]:
        """Tells the dialler whether it is welcome, since TLS does not. Returns its roles: none for
        a newcomer, which is not greeted."""
        if secured.admitted is None:
            return frozenset()
        try:
            roles = self._terms.trust.judge(secured.admitted)
        except GossipcacheError as error:
            code = cast(RefusalCode, error.code)
            await _send(secured.stream, HandshakeRefusal(code=code, message=error.message[:256]))
            raise
        await _send(secured.stream, Hello(run=self._terms.run))
        if secured.public_key == self._terms.own_key:
            raise ProtocolError("a node with this node's own key connected")
        return roles

    async def _hear(self, secured: Secured) -> frozenset[str]:
        """Waits for the acceptor's greeting, and checks who it is. Returns its roles."""
        assert secured.admitted is not None
        greeting = await _receive(secured.stream)
        if isinstance(greeting, HandshakeRefusal):
            hint = ASK_FOR_CODE if greeting.code == NotPermitted.code else None
            raise from_code(greeting.code, REFUSAL_PREFIX + greeting.message, hint)
        if secured.public_key == self._terms.own_key:
            if greeting.run == self._terms.run:
                raise SelfConnection("this is the node's own address")
            raise DuplicateNodeKey(REFUSAL_PREFIX + "another node runs with the same key")
        if self._expected not in (None, secured.admitted.node_id):
            raise NodeUnreachable("another node answers at this address")
        return self._terms.trust.judge(secured.admitted)


async def _send(stream: ByteStream, greeting: Hello | HandshakeRefusal) -> None:
    data = encode(greeting)
    await stream.send_all(len(data).to_bytes(_LENGTH_BYTES) + data)


async def _receive(stream: ByteStream) -> Hello | HandshakeRefusal:
    size = int.from_bytes(await _receive_exactly(stream, _LENGTH_BYTES))
    if size > MAX_GREETING_BYTES:
        raise ProtocolError("a greeting that is too long")
    greeting: Hello | HandshakeRefusal = decode(await _receive_exactly(stream, size), _GREETINGS)
    return greeting


async def _receive_exactly(stream: ByteStream, size: int) -> bytes:
    data = b""
    while len(data) < size:
        more = await stream.receive_some(size - len(data))
        if not more:
            raise trio.BrokenResourceError("it gave no reason")
        data += more
    return data
