"""A control connection: many requests, replies and notices at once, both ways.

Each side numbers its own requests. `RpcProtocol` judges what comes in: which handler it is for, how
many requests may run at once, and whether somebody still waits for a reply. `RpcConnection` moves the
bytes and runs the handlers.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeVar, cast

import msgspec
import trio
from msgspec import Struct

from gossipcache.errors import (
    Busy,
    DuplicateNodeKey,
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    ProtocolError,
    from_code,
)
from gossipcache.net.connection import NodeConnection
from gossipcache.net.interface import MessageHandler
from gossipcache.protocol.codec import (
    MAX_MESSAGE_BYTES,
    Message,
    convert,
    decode_unsigned,
    encode_unsigned,
)
from gossipcache.protocol.messages.rpc import (
    RpcBody,
    RpcCancel,
    RpcEnvelope,
    RpcFailure,
    RpcNotification,
    RpcRequest,
    RpcResponse,
)
from gossipcache.system.metrics import Metrics
from gossipcache.system.rate_limit import PerSourceRateLimiter

R = TypeVar("R", bound=Message)

IDLE_TIMEOUT_S = 60.0
"""A connection that carries nothing for this long is closed by the side that dialled."""
KEEPALIVE_INTERVAL_S = 10.0
"""How often a connection is looked at: whether it is idle, or half-open while somebody waits."""
PONG_TIMEOUT_S = 5.0
RESPONSIVE_WINDOW_S = 1.0
"""For this long after an answer, a node counts as one that answers."""
OUTBOX_SIZE = 32
WRITE_BATCH_BYTES = 16 * 1024
"""So many bytes of messages go out by one write, and the message that passes it."""

MAX_INBOUND_CALLS = 256
"""Requests of the remote that run at once on one connection; further ones are `Busy`."""
MAX_OUTBOUND_CALLS = 4096
"""Own requests that wait for an answer on one connection."""

_ENVELOPE_TYPES: Any = RpcEnvelope
MessageTypes = dict[str, type[Message]]

_log = logging.getLogger(__name__)


class RequestReceived(Struct, frozen=True):
    """The remote asks `message`; answer by `reply` or `fail`."""

    call_id: int
    message: Message


class NotificationReceived(Struct, frozen=True):
    """The remote told `message`."""

    message: Message


class RequestCancelled(Struct, frozen=True):
    """The remote no longer waits for the answer to `call_id`."""

    call_id: int


class ResponseReceived(Struct, frozen=True):
    """The own request `call_id` was answered."""

    call_id: int
    message: Message


class RequestFailed(Struct, frozen=True):
    """The own request `call_id` failed."""

    call_id: int
    error: GossipcacheError


class SendData(Struct, frozen=True):
    """Bytes of one message for the remote."""

    data: bytes


class MessageDropped(Struct, frozen=True):
    """Something was ignored; `reason` is for counting."""

    reason: str


RpcEvent = (
    RequestReceived
    | NotificationReceived
    | RequestCancelled
    | ResponseReceived
    | RequestFailed
    | SendData
    | MessageDropped
)


def get_wire_tag(message_type: type[Message]) -> str:
    """The tag that stands for `kind` on the wire."""
    return str(message_type.__struct_config__.tag)


class RpcProtocol:
    """The state of one connection's requests."""

    def __init__(self, message_types: MessageTypes) -> None:
        """`kinds`: the messages that have a handler, by tag; may grow until it is first used."""
        self._message_types = message_types
        self._last_id = 0
        self._outbound_calls: dict[int, type[Message]] = {}
        self._inbound_calls: dict[int, bool] = {}
        """The remote's requests whose work here is not done, and whether an answer is wanted."""

    @property
    def has_active_calls(self) -> bool:
        """Whether a request runs in either direction."""
        return bool(self._outbound_calls or self._inbound_calls)

    def start_request(self, message: Message, response_type: type[Message]) -> tuple[int, bytes]:
        """A new request: its id, and its bytes. Raises `Busy` or `ProtocolError` (too large)."""
        if len(self._outbound_calls) >= MAX_OUTBOUND_CALLS:
            raise Busy("too many requests to one node are waiting")
        call_id = self._last_id + 1
        data = _encode_envelope(RpcRequest(id=call_id, body=_to_body(message)))
        self._last_id = call_id
        self._outbound_calls[call_id] = response_type
        return call_id, data

    def encode_notification(self, message: Message) -> bytes:
        """The bytes of a notice. Raises `ProtocolError` if it is too large."""
        return _encode_envelope(RpcNotification(body=_to_body(message)))

    def cancel_request(self, call_id: int) -> list[RpcEvent]:
        """Nobody waits for `call_id` any more."""
        if self._outbound_calls.pop(call_id, None) is None:
            return []
        return [SendData(encode_unsigned(RpcCancel(id=call_id)))]

    def send_response(self, call_id: int, message: Message | None) -> list[RpcEvent]:
        """The handler's answer to the remote's request `call_id`; it counts until `done`."""
        if message is None:
            return self.send_error(call_id, GossipcacheError("the node gave no answer"))
        try:
            data = _encode_envelope(RpcResponse(id=call_id, body=_to_body(message)))
        except ProtocolError as error:
            return self.send_error(call_id, error)
        return self._send_unless_cancelled(call_id, data)

    def send_error(self, call_id: int, error: GossipcacheError) -> list[RpcEvent]:
        """The handler's error for the remote's request `call_id`."""
        return self._send_unless_cancelled(call_id, _encode_error(call_id, error))

    def finish_call(self, call_id: int) -> None:
        """The answer to `call_id` is on its way, or its work has ended without one. Until then
        it counts against the limit, abandoned or not: a remote that reads no answers, or takes
        its requests back, cannot heap up work."""
        self._inbound_calls.pop(call_id, None)

    def receive(self, data: bytes) -> list[RpcEvent]:
        """One message. Raises `ProtocolError`, after which the connection must end."""
        envelope: RpcEnvelope = decode_unsigned(data, _ENVELOPE_TYPES)
        match envelope:
            case RpcRequest():
                return self._on_request(envelope)
            case RpcNotification():
                return self._on_notification(envelope)
            case RpcCancel(id=call_id):
                if not self._inbound_calls.get(call_id):
                    return []
                self._inbound_calls[call_id] = False
                return [RequestCancelled(call_id)]
            case RpcResponse() | RpcFailure():
                return self._on_response(envelope)

    def _on_request(self, request: RpcRequest) -> list[RpcEvent]:
        if request.id in self._inbound_calls:
            raise ProtocolError("a request id that is in use")
        if len(self._inbound_calls) >= MAX_INBOUND_CALLS:
            error = Busy("the node runs too many requests of this connection")
            return [MessageDropped("busy"), SendData(_encode_error(request.id, error))]
        try:
            message = self._parse_body(request.body)
        except ProtocolError as error:
            return [MessageDropped("message"), SendData(_encode_error(request.id, error))]
        self._inbound_calls[request.id] = True
        return [RequestReceived(request.id, message)]

    def _on_notification(self, notification: RpcNotification) -> list[RpcEvent]:
        try:
            return [NotificationReceived(self._parse_body(notification.body))]
        except ProtocolError:
            return [MessageDropped("message")]

    def _on_response(self, response: RpcResponse | RpcFailure) -> list[RpcEvent]:
        if response.id > self._last_id:
            raise ProtocolError("an answer to a request that was never made")
        message_type = self._outbound_calls.pop(response.id, None)
        if message_type is None:
            return [MessageDropped("late_answer")]
        if isinstance(response, RpcFailure):
            error = from_code(response.code, response.message)
            return [RequestFailed(response.id, error)]
        try:
            return [ResponseReceived(response.id, convert(response.body, message_type))]
        except ProtocolError as error:
            return [RequestFailed(response.id, error)]

    def _parse_body(self, body: RpcBody) -> Message:
        tag = body.get("t")
        message_type = self._message_types.get(tag) if isinstance(tag, str) else None
        if message_type is None:
            raise ProtocolError(f"this node does not answer {str(tag)[:32]!r}")
        return convert(body, message_type)

    def _send_unless_cancelled(self, call_id: int, data: bytes) -> list[RpcEvent]:
        return [SendData(data)] if self._inbound_calls.get(call_id) else []


def _to_body(message: Message) -> RpcBody:
    body: RpcBody = msgspec.to_builtins(message, builtin_types=(bytes,))
    return body


def _encode_envelope(envelope: Message) -> bytes:
    data = encode_unsigned(envelope)
    if len(data) > MAX_MESSAGE_BYTES:
        raise ProtocolError(f"a message of {len(data)} bytes, the limit is {MAX_MESSAGE_BYTES}")
    return data


def _encode_error(call_id: int, error: GossipcacheError) -> bytes:
    return encode_unsigned(
        RpcFailure(
            id=call_id,
            code=error.code,
            message=error.message[:1024],
        )
    )


class HandlerRegistry:
    """Who answers which message; filled before the node serves."""

    def __init__(self) -> None:
        self.message_types: dict[str, type[Message]] = {}
        self._handlers: dict[type[Message], MessageHandler[Message]] = {}

    def add(self, message_type: type[R], handler: MessageHandler[R]) -> None:
        """Names the one `handler` of `kind`."""
        if get_wire_tag(message_type) in self.message_types:
            raise ValueError(f"{message_type.__name__} already has a handler")
        self.message_types[get_wire_tag(message_type)] = message_type
        self._handlers[message_type] = cast("MessageHandler[Message]", handler)

    def get_handler(self, message: Message) -> MessageHandler[Message]:
        """The handler of `message`."""
        return self._handlers[type(message)]


class _ResponseFuture:
    """One own request that waits for its answer."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.outcome: Message | GossipcacheError | None = None

    def set(self, outcome: Message | GossipcacheError) -> None:
        self.outcome = outcome
        self.done.set()


class RpcConnection:
    """Requests, replies and notices with one node, both ways."""

    def __init__(
        self,
        connection: NodeConnection,
        handlers: HandlerRegistry,
        metrics: Metrics,
        signature_limiter: PerSourceRateLimiter,
    ) -> None:
        """`budget` says whether signatures of the peer are still checked."""
        self.peer = connection.peer
        self._signature_limiter = signature_limiter
        self._connection, self._handlers, self._metrics = connection, handlers, metrics
        self._protocol = RpcProtocol(handlers.kinds)
        self._waiters: dict[int, _ResponseFuture] = {}
        self._handler_scopes: dict[int, trio.CancelScope] = {}
        self._active_notifications = 0
        self._last_used_at = trio.current_time()
        self._last_received_at = self._last_used_at
        self._awaiting_traffic = False
        """Whether nothing came since something was last asked or told."""
        self._keepalive_timer = trio.CancelScope()
        """In which its replica sleeps until there may be something to do."""
        self._closing = False
        self._failure: GossipcacheError | None = None
        self._peer_label = f"{self.peer.node_id.hex()} at {self.peer.remote}"
        self._outbox, self._outgoing = trio.open_memory_channel[bytes](OUTBOX_SIZE)

    @property
    def is_open(self) -> bool:
        """Whether requests can be made."""
        return not self._closing and not self._connection.stream.ended.is_set()

    @property
    def is_outbound(self) -> bool:
        """Whether this side dialled."""
        return self._connection.is_client

    @property
    def is_responsive(self) -> bool:
        """Whether the remote was heard within the last second, and after the last request."""
        return (
            not self._awaiting_traffic
            and trio.current_time() - self._last_received_at <= RESPONSIVE_WINDOW_S
        )

    @property
    def closed_gracefully(self) -> bool:
        """See `NodeConnection.closed_gracefully`."""
        return self._connection.ended_in_order

    async def run(self) -> None:
        """Serves until the connection ends. Raises `NodeUnreachable`, `ProtocolError`."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                for loop in (self._write_loop, self._keepalive_loop, self._read_loop):
                    nursery.start_soon(self._run_then_close, loop)
        finally:
            self._closing = True
            lost = NodeUnreachable(
                f"the connection to {self._peer_label} ended", "try again in a moment"
            )
            for waiter in self._waiters.values():
                waiter.set(lost)
        if self._failure is not None:
            raise self._failure

    async def _run_then_close(self, loop: Callable[[], Awaitable[None]]) -> None:
        """Runs one of the three tasks whose end, by return or by error, is the link's end."""
        try:
            await loop()
        except GossipcacheError as error:
            self._failure = self._failure or error
        self._nursery.cancel_scope.cancel()

    async def request(self, message: Message, response_type: type[R]) -> R:
        """The remote's answer. Raises its error, `NodeUnreachable`, `Busy` or `ProtocolError`."""
        self._prepare_send()
        call_id, data = self._protocol.start_request(message, response_type)
        waiter = self._waiters[call_id] = _ResponseFuture()
        try:
            await self._enqueue(data)
            await waiter.done.wait()
        finally:
            del self._waiters[call_id]
            self._dispatch(self._protocol.cancel_request(call_id))
        if isinstance(waiter.outcome, GossipcacheError):
            raise waiter.outcome
        return cast(R, waiter.outcome)

    async def notify(self, message: Message) -> None:
        """Tells the remote `message`. Raises `NodeUnreachable`."""
        self._prepare_send()
        await self._enqueue(self._protocol.encode_notification(message))

    def _prepare_send(self) -> None:
        if not self.is_open:
            raise NodeUnreachable(f"the connection to {self._peer_label} has ended")
        self._awaiting_traffic = True
        self._keepalive_timer.deadline = min(
            self._keepalive_timer.deadline, trio.current_time() + KEEPALIVE_INTERVAL_S
        )

    async def _enqueue(self, data: bytes) -> None:
        self._last_used_at = trio.current_time()
        try:
            try:
                self._outbox.send_nowait(data)
            except trio.WouldBlock:
                await self._outbox.send(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise NodeUnreachable(f"the connection to {self._peer_label} has ended") from error

    async def _write_loop(self) -> None:
        # A task of its own, so that no caller's cancellation can cut a frame in two.
        with self._outgoing:
            async for data in self._outgoing:
                await trio.lowlevel.checkpoint()  # what others say just now goes with it
                try:
                    await self._connection.send(data, *self._dequeue_batch(len(data)))
                except NodeUnreachable:
                    break  # the reader learns why
                if self._closing and not self._outgoing.statistics().current_buffer_used:
                    return
        await trio.sleep_forever()

    def _dequeue_batch(self, size: int) -> list[bytes]:
        """What else waits to be written, as far as it is short; `size` bytes are taken already."""
        batch: list[bytes] = []
        while size < WRITE_BATCH_BYTES:
            try:
                batch.append(self._outgoing.receive_nowait())
            except (trio.WouldBlock, trio.EndOfChannel):
                break
            size += len(batch[-1])
        return batch

    async def _read_loop(self) -> None:
        while True:
            try:
                message = await self._connection.receive()
            except trio.EndOfChannel:
                return
            self._last_used_at = self._last_received_at = trio.current_time()
            self._awaiting_traffic = False
            self._dispatch(self._protocol.receive(message))

    def _dispatch(self, events: list[RpcEvent]) -> None:
        for event in events:
            match event:
                case RequestReceived(call_id, message):
                    scope = self._handler_scopes[call_id] = trio.CancelScope()
                    self._nursery.start_soon(self._serve_request, call_id, message, scope)
                case NotificationReceived(message):
                    self._start_notification_handler(message)
                case RequestCancelled(call_id):
                    self._handler_scopes[call_id].cancel()
                case ResponseReceived(call_id, message):
                    self._resolve_call(call_id, message)
                case RequestFailed(call_id, error):
                    self._resolve_call(call_id, error)
                case SendData(data):
                    self._send_or_drop(data)
                case MessageDropped(reason):
                    self._metrics.count("link_dropped", reason=reason)

    def _resolve_call(self, call_id: int, outcome: Message | GossipcacheError) -> None:
        waiter = self._waiters.get(call_id)
        if waiter is not None:
            waiter.set(outcome)

    def _send_or_drop(self, data: bytes) -> None:
        """For what the reader must say: it may not wait for a remote that does not read."""
        try:
            self._outbox.send_nowait(data)
        except (trio.WouldBlock, trio.BrokenResourceError, trio.ClosedResourceError):
            self._metrics.count("link_dropped", reason="outbox")

    async def _serve_request(self, call_id: int, message: Message, scope: trio.CancelScope) -> None:
        try:
            with scope:
                for event in await self._run_request_handler(call_id, message):
                    if isinstance(event, SendData):
                        with suppress(NodeUnreachable):
                            await self._enqueue(event.data)
        finally:
            del self._handler_scopes[call_id]
            self._protocol.finish_call(call_id)

    async def _run_request_handler(self, call_id: int, message: Message) -> list[RpcEvent]:
        try:
            self._check_signature_limit()
            response = await self._handlers.get_handler(message)(self.peer, message)
        except GossipcacheError as error:
            self._penalize_bad_signature(error)
            # The peer is a copy of a node. What others send to that node must not come to the copy.
            self._closing = self._closing or isinstance(error, DuplicateNodeKey)
            return self._protocol.send_error(call_id, error)
        except Exception:
            _log.exception("a handler of %s failed", type(message).__name__)
            self._metrics.count("link_handler_errors")
            return self._protocol.send_error(call_id, GossipcacheError("the node failed inside"))
        return self._protocol.send_response(call_id, response)

    def _check_signature_limit(self) -> None:
        if self._signature_limiter.is_exhausted(self.peer.node_id, trio.current_time()):
            self._metrics.count("link_dropped", reason="unpaid")
            raise Busy("too many signatures of this node did not hold")

    def _penalize_bad_signature(self, error: GossipcacheError) -> None:
        """What the peer sent was no statement of whom it named."""
        if isinstance(error, IntegrityError):
            self._signature_limiter.penalize(self.peer.node_id, 1, trio.current_time())

    def _start_notification_handler(self, message: Message) -> None:
        if self._active_notifications >= MAX_INBOUND_CALLS:
            self._metrics.count("link_dropped", reason="notices")
            return
        self._active_notifications += 1
        self._nursery.start_soon(self._run_notification_handler, message)

    async def _run_notification_handler(self, message: Message) -> None:
        try:
            self._check_signature_limit()
            await self._handlers.get_handler(message)(self.peer, message)
        except GossipcacheError as error:
            self._penalize_bad_signature(error)
            _log.debug("a notice of %s was refused: %s", self.peer.node_id.hex(), error)
        except Exception:
            _log.exception("a handler of %s failed", type(message).__name__)
            self._metrics.count("link_handler_errors")
        finally:
            self._active_notifications -= 1

    async def _keepalive_loop(self) -> None:
        """Closes a connection that nobody uses, and finds out whether one is half-open on which
        nothing came since it was used. One that rests carries nothing: membership watches the
        nodes."""
        # Both sides close idle ones, the acceptor later: the dialler's part may be lost.
        idle_timeout_s = IDLE_TIMEOUT_S * (1 if self._connection.is_client else 2)
        last_received_bytes = -1
        while True:
            is_active = self._protocol.has_active_calls or self._awaiting_traffic
            self._keepalive_timer.deadline = (
                trio.current_time() + KEEPALIVE_INTERVAL_S
                if is_active
                else self._last_used_at + idle_timeout_s
            )
            with self._keepalive_timer:
                await trio.sleep_forever()
            self._keepalive_timer = trio.CancelScope()
            if self._protocol.has_active_calls or self._awaiting_traffic:
                if last_received_bytes == self._connection.stream.received_bytes:
                    await self._check_alive()
            elif trio.current_time() >= self._last_used_at + idle_timeout_s:
                self._closing = True
                return
            last_received_bytes = self._connection.stream.received_bytes

    async def _check_alive(self) -> None:
        with trio.move_on_after(PONG_TIMEOUT_S) as scope:
            await self._connection.ping()
        if scope.cancelled_caught:
            self._metrics.count("link_half_open")
            raise NodeUnreachable(f"{self.peer.remote} does not answer any more")
        self._awaiting_traffic = False
