"""Bidirectional, multiplexed RPC over a single connection.

Each side assigns its own call IDs. `RpcProtocol` is the sans-I/O state machine, which matches
responses to requests and limits concurrency. `RpcConnection` performs the I/O and runs handlers.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeVar, cast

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
    decode_noncanonical,
    encode_unsorted,
    to_validated_builtins,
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
"""The dialling side closes a connection after this long without traffic."""
KEEPALIVE_INTERVAL_S = 10.0
"""How often to check for a half-open connection while calls are outstanding."""
PONG_TIMEOUT_S = 5.0
RECENT_TRAFFIC_WINDOW_S = 1.0
"""How long after its last message a peer is still considered responsive."""
OUTBOX_SIZE = 32
WRITE_BATCH_BYTES = 16 * 1024
"""Queued messages are coalesced into one write until it reaches this size."""

MAX_INBOUND_CALLS = 256
"""Concurrent requests that we serve per connection. Additional ones fail with `Busy`."""
MAX_OUTBOUND_CALLS = 4096
"""Requests that may be awaiting a response on one connection."""

_ENVELOPE_TYPES: Any = RpcEnvelope
MessageTypes = dict[str, type[Message]]

_log = logging.getLogger(__name__)


class RequestReceived(Struct, frozen=True):
    """The peer sent a request. Respond with `RpcProtocol.send_response` or `send_error`."""

    call_id: int
    message: Message


class NotificationReceived(Struct, frozen=True):
    """The peer sent a one-way message."""

    message: Message


class RequestCancelled(Struct, frozen=True):
    """The peer cancelled one of its requests."""

    call_id: int


class ResponseReceived(Struct, frozen=True):
    """One of our requests succeeded."""

    call_id: int
    message: Message


class RequestFailed(Struct, frozen=True):
    """One of our requests failed."""

    call_id: int
    error: GossipcacheError


class SendData(Struct, frozen=True):
    """An encoded message that should be sent to the peer."""

    data: bytes


class MessageDropped(Struct, frozen=True):
    """An incoming message was discarded. `reason` is a metric label."""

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
    return str(message_type.__struct_config__.tag)


class RpcProtocol:
    """The sans-I/O state machine for the calls on one connection.

    `message_types` maps wire tags to the message types that have a handler. It is not copied, so
    handlers can still be added until the first message arrives.
    """

    def __init__(self, message_types: MessageTypes) -> None:
        self._message_types = message_types
        self._last_id = 0
        self._outbound_calls: dict[int, type[Message]] = {}
        self._inbound_calls: dict[int, bool] = {}
        """Maps each unfinished inbound call to whether the peer still wants its response."""

    @property
    def has_active_calls(self) -> bool:
        """Whether a call is in progress in either direction."""
        return bool(self._outbound_calls or self._inbound_calls)

    def start_request(self, message: Message, response_type: type[Message]) -> tuple[int, bytes]:
        """Register an outbound request and return its call ID and encoded bytes.

        Raises `Busy` if too many are outstanding, or `ProtocolError` if the message is invalid.
        """
        if len(self._outbound_calls) >= MAX_OUTBOUND_CALLS:
            raise Busy("too many outstanding requests to one node")
        call_id = self._last_id + 1
        data = _encode_envelope(RpcRequest(id=call_id, body=to_validated_builtins(message)))
        self._last_id = call_id
        self._outbound_calls[call_id] = response_type
        return call_id, data

    def encode_notification(self, message: Message) -> bytes:
        """Encode a notification, raising `ProtocolError` if it is invalid or too large."""
        return _encode_envelope(RpcNotification(body=to_validated_builtins(message)))

    def cancel_request(self, call_id: int) -> list[RpcEvent]:
        """Cancel an outbound request, unless it has already completed."""
        if self._outbound_calls.pop(call_id, None) is None:
            return []
        return [SendData(encode_unsorted(RpcCancel(id=call_id)))]

    def send_response(self, call_id: int, message: Message | None) -> list[RpcEvent]:
        """Respond to an inbound request. The call keeps its slot until `finish_inbound_call`."""
        if message is None:
            return self.send_error(
                call_id, GossipcacheError("request handler returned no response")
            )
        try:
            data = _encode_envelope(RpcResponse(id=call_id, body=to_validated_builtins(message)))
        except ProtocolError as error:
            return self.send_error(call_id, error)
        return self._send_unless_cancelled(call_id, data)

    def send_error(self, call_id: int, error: GossipcacheError) -> list[RpcEvent]:
        """Respond to an inbound request with an error."""
        return self._send_unless_cancelled(call_id, _encode_error(call_id, error))

    def finish_inbound_call(self, call_id: int) -> None:
        """Release an inbound call's slot once its response is queued or its handler has exited.

        Cancelled calls hold their slot until then too, so a peer cannot pile up work by cancelling
        requests or by not reading responses.
        """
        self._inbound_calls.pop(call_id, None)

    def receive(self, data: bytes) -> list[RpcEvent]:
        """Process an incoming message. After a `ProtocolError`, the connection must be closed."""
        envelope: RpcEnvelope = decode_noncanonical(data, _ENVELOPE_TYPES)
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
            raise ProtocolError(f"duplicate request ID: {request.id}")
        if len(self._inbound_calls) >= MAX_INBOUND_CALLS:
            error = Busy("too many concurrent requests on this connection")
            return [MessageDropped("busy"), SendData(_encode_error(request.id, error))]
        try:
            message = self._parse_body(request.body)
        except ProtocolError as error:
            return [MessageDropped("malformed"), SendData(_encode_error(request.id, error))]
        self._inbound_calls[request.id] = True
        return [RequestReceived(request.id, message)]

    def _on_notification(self, notification: RpcNotification) -> list[RpcEvent]:
        try:
            return [NotificationReceived(self._parse_body(notification.body))]
        except ProtocolError:
            return [MessageDropped("malformed")]

    def _on_response(self, response: RpcResponse | RpcFailure) -> list[RpcEvent]:
        if response.id > self._last_id:
            raise ProtocolError(f"response to unknown request ID: {response.id}")
        message_type = self._outbound_calls.pop(response.id, None)
        if message_type is None:
            return [MessageDropped("late_response")]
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
            raise ProtocolError(f"unsupported message type: {str(tag)[:32]!r}")
        return convert(body, message_type)

    def _send_unless_cancelled(self, call_id: int, data: bytes) -> list[RpcEvent]:
        return [SendData(data)] if self._inbound_calls.get(call_id) else []


def _encode_envelope(envelope: Message) -> bytes:
    data = encode_unsorted(envelope)
    if len(data) > MAX_MESSAGE_BYTES:
        raise ProtocolError(f"message too large: {len(data)} bytes (limit {MAX_MESSAGE_BYTES})")
    return data


def _encode_error(call_id: int, error: GossipcacheError) -> bytes:
    return encode_unsorted(
        RpcFailure(
            id=call_id,
            code=error.code,
            message=error.message[:1024],
        )
    )


class HandlerRegistry:
    """The handler for each message type, populated before the node starts serving."""

    def __init__(self) -> None:
        self.message_types: dict[str, type[Message]] = {}
        self._handlers: dict[type[Message], MessageHandler[Message]] = {}

    def add(self, message_type: type[R], handler: MessageHandler[R]) -> None:
        """Register `handler`, raising `ValueError` if the message type already has one."""
        if get_wire_tag(message_type) in self.message_types:
            raise ValueError(f"{message_type.__name__} already has a handler")
        self.message_types[get_wire_tag(message_type)] = message_type
        self._handlers[message_type] = cast("MessageHandler[Message]", handler)

    def get_handler(self, message: Message) -> MessageHandler[Message]:
        return self._handlers[type(message)]


class _ResponseFuture:
    """The eventual response to an outbound request, or its error."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.outcome: Message | GossipcacheError | None = None

    def set(self, outcome: Message | GossipcacheError) -> None:
        self.outcome = outcome
        self.done.set()


class RpcConnection:
    """A connection that carries requests and notifications to and from one node.

    While the peer is over its limit in `signature_limiter`, its messages are rejected without
    running a handler.
    """

    def __init__(
        self,
        connection: NodeConnection,
        handlers: HandlerRegistry,
        metrics: Metrics,
        signature_limiter: PerSourceRateLimiter,
    ) -> None:
        self.peer = connection.peer
        self._signature_limiter = signature_limiter
        self._connection, self._handlers, self._metrics = connection, handlers, metrics
        self._protocol = RpcProtocol(handlers.message_types)
        self._waiters: dict[int, _ResponseFuture] = {}
        self._handler_scopes: dict[int, trio.CancelScope] = {}
        self._active_notifications = 0
        self._last_used_at = trio.current_time()
        self._last_received_at = self._last_used_at
        self._awaiting_traffic = False
        """Whether nothing has been received since our last request or notification."""
        self._keepalive_timer = trio.CancelScope()
        """The scope that the keepalive loop sleeps in. Moving its deadline wakes the loop."""
        self._closing = False
        self._failure: GossipcacheError | None = None
        self._peer_label = f"{self.peer.node_id.hex()} at {self.peer.remote}"
        self._outbox, self._outgoing = trio.open_memory_channel[bytes](OUTBOX_SIZE)

    @property
    def is_open(self) -> bool:
        """Whether the connection accepts new requests."""
        return not self._closing and not self._connection.stream.ended.is_set()

    @property
    def is_outbound(self) -> bool:
        """Whether this node dialled the connection."""
        return self._connection.is_client

    @property
    def is_responsive(self) -> bool:
        """Whether we have received data from the peer both recently and since our last request."""
        return (
            not self._awaiting_traffic
            and trio.current_time() - self._last_received_at <= RECENT_TRAFFIC_WINDOW_S
        )

    @property
    def closed_gracefully(self) -> bool:
        """Whether the peer sent a close frame."""
        return self._connection.closed_gracefully

    async def run(self) -> None:
        """Serve the connection until it closes. Raises `NodeUnreachable` or `ProtocolError`."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                for loop in (self._write_loop, self._keepalive_loop, self._read_loop):
                    nursery.start_soon(self._run_loop_then_close, loop)
        finally:
            self._closing = True
            lost = NodeUnreachable(
                f"lost connection to {self._peer_label}", "try again in a moment"
            )
            for waiter in self._waiters.values():
                waiter.set(lost)
        if self._failure is not None:
            raise self._failure

    async def _run_loop_then_close(self, loop: Callable[[], Awaitable[None]]) -> None:
        """Run `loop` and shut down the connection when it returns or fails."""
        try:
            await loop()
        except GossipcacheError as error:
            self._failure = self._failure or error
        self._nursery.cancel_scope.cancel()

    async def request(self, message: Message, response_type: type[R]) -> R:
        """Send a request and return the response.

        Raises `NodeUnreachable`, `Busy`, `ProtocolError`, or the remote handler's error.
        """
        self._prepare_send()
        call_id, data = self._protocol.start_request(message, response_type)
        waiter = self._waiters[call_id] = _ResponseFuture()
        try:
            await self._enqueue_outgoing(data)
            await waiter.done.wait()
        finally:
            del self._waiters[call_id]
            self._dispatch_events(self._protocol.cancel_request(call_id))
        if isinstance(waiter.outcome, GossipcacheError):
            raise waiter.outcome
        return cast(R, waiter.outcome)

    async def notify(self, message: Message) -> None:
        """Send a one-way message. Raises `NodeUnreachable`."""
        self._prepare_send()
        await self._enqueue_outgoing(self._protocol.encode_notification(message))

    def _prepare_send(self) -> None:
        if not self.is_open:
            raise NodeUnreachable(f"connection to {self._peer_label} is closed")
        self._awaiting_traffic = True
        self._keepalive_timer.deadline = min(
            self._keepalive_timer.deadline, trio.current_time() + KEEPALIVE_INTERVAL_S
        )

    async def _enqueue_outgoing(self, data: bytes) -> None:
        self._last_used_at = trio.current_time()
        try:
            try:
                self._outbox.send_nowait(data)
            except trio.WouldBlock:
                await self._outbox.send(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise NodeUnreachable(f"connection to {self._peer_label} is closed") from error

    async def _write_loop(self) -> None:
        # All writes happen in this task, so that cancelling a caller cannot truncate a frame.
        with self._outgoing:
            async for data in self._outgoing:
                await trio.lowlevel.checkpoint()  # let other tasks add to this batch
                try:
                    await self._connection.send(data, *self._dequeue_batch(len(data)))
                except NodeUnreachable:
                    break  # the read loop reports the cause
                if self._closing and not self._outgoing.statistics().current_buffer_used:
                    return
        await trio.sleep_forever()

    def _dequeue_batch(self, size: int) -> list[bytes]:
        """Dequeue more messages to fill a write that already holds `size` bytes."""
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
            self._dispatch_events(self._protocol.receive(message))

    def _dispatch_events(self, events: list[RpcEvent]) -> None:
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
                    self._metrics.rpc_messages_dropped.labels(reason).inc()

    def _resolve_call(self, call_id: int, outcome: Message | GossipcacheError) -> None:
        waiter = self._waiters.get(call_id)
        if waiter is not None:
            waiter.set(outcome)

    def _send_or_drop(self, data: bytes) -> None:
        """Queue `data` for sending, or drop it if the queue is full.

        The read loop must never block on a slow peer.
        """
        try:
            self._outbox.send_nowait(data)
        except (trio.WouldBlock, trio.BrokenResourceError, trio.ClosedResourceError):
            self._metrics.rpc_messages_dropped.labels("send_queue_full").inc()

    async def _serve_request(self, call_id: int, message: Message, scope: trio.CancelScope) -> None:
        try:
            with scope:
                for event in await self._run_request_handler(call_id, message):
                    if isinstance(event, SendData):
                        with suppress(NodeUnreachable):
                            await self._enqueue_outgoing(event.data)
        finally:
            del self._handler_scopes[call_id]
            self._protocol.finish_inbound_call(call_id)

    async def _run_request_handler(self, call_id: int, message: Message) -> list[RpcEvent]:
        try:
            self._check_signature_limit()
            response = await self._handlers.get_handler(message)(self.peer, message)
        except GossipcacheError as error:
            self._penalize_if_bad_signature(error)
            # Disconnect a peer that uses another node's key, so it cannot get that node's traffic.
            self._closing = self._closing or isinstance(error, DuplicateNodeKey)
            return self._protocol.send_error(call_id, error)
        except Exception:
            _log.exception("handler for %s failed", type(message).__name__)
            self._metrics.background_internal_errors.inc()
            return self._protocol.send_error(
                call_id, GossipcacheError("internal error on the remote node")
            )
        return self._protocol.send_response(call_id, response)

    def _check_signature_limit(self) -> None:
        if self._signature_limiter.is_exhausted(self.peer.node_id, trio.current_time()):
            self._metrics.rpc_messages_dropped.labels("rate_limited").inc()
            raise Busy("too many invalid signatures from this node")

    def _penalize_if_bad_signature(self, error: GossipcacheError) -> None:
        """Count an invalid signature against the peer's rate limit."""
        if isinstance(error, IntegrityError):
            self._signature_limiter.penalize(self.peer.node_id, 1, trio.current_time())

    def _start_notification_handler(self, message: Message) -> None:
        if self._active_notifications >= MAX_INBOUND_CALLS:
            self._metrics.rpc_messages_dropped.labels("notification_queue_full").inc()
            return
        self._active_notifications += 1
        self._nursery.start_soon(self._run_notification_handler, message)

    async def _run_notification_handler(self, message: Message) -> None:
        try:
            self._check_signature_limit()
            await self._handlers.get_handler(message)(self.peer, message)
        except GossipcacheError as error:
            self._penalize_if_bad_signature(error)
            _log.debug("rejected notification from %s: %s", self.peer.node_id.hex(), error)
        except Exception:
            _log.exception("handler for %s failed", type(message).__name__)
            self._metrics.background_internal_errors.inc()
        finally:
            self._active_notifications -= 1

    async def _keepalive_loop(self) -> None:
        """Close the connection when it is idle, and ping the peer when it may be half-open.

        We only ping while waiting for the peer. Idle connections carry no traffic, because
        detecting dead nodes is the job of the membership protocol.
        """
        # The acceptor also times out, but later, in case the dialler's close frame is lost.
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
                    await self._ping_with_timeout()
            elif trio.current_time() >= self._last_used_at + idle_timeout_s:
                self._closing = True
                return
            last_received_bytes = self._connection.stream.received_bytes

    async def _ping_with_timeout(self) -> None:
        with trio.move_on_after(PONG_TIMEOUT_S) as scope:
            await self._connection.ping()
        if scope.cancelled_caught:
            raise NodeUnreachable(f"lost connection to {self.peer.remote}: ping timed out")
        self._awaiting_traffic = False
