"""Bidirectional, multiplexed RPC over a single connection.

Each side assigns its own call IDs, by which responses and cancellations refer to requests.
"""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import trio
from cachetools import FIFOCache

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
from gossipcache.net.round_trips import RoundTripTable
from gossipcache.protocol.codec import (
    Message,
    check_message_size,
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
from gossipcache.system.bug_report import convert_exception
from gossipcache.system.concurrency import Future
from gossipcache.system.metrics import Metrics
from gossipcache.system.rate_limit import PerSourceRateLimiter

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
_FLUSH = b""
"""In the outbox, this stands for the rest of a message that the connection has buffered."""

_log = logging.getLogger(__name__)


def _encode_envelope(envelope: Message) -> bytes:
    data = encode_unsorted(envelope)
    check_message_size(data)
    return data


def _encode_error(call_id: int, error: GossipcacheError) -> bytes:
    return encode_unsorted(RpcFailure(id=call_id, code=error.code, message=error.message[:1024]))


class HandlerRegistry:
    """The handler for each message type, populated before the node starts serving."""

    def __init__(self) -> None:
        self._types_by_tag: dict[object, type[Message]] = {}
        self.handlers: dict[type[Message], MessageHandler[Any]] = {}

    def add[R: Message](self, message_type: type[R], handler: MessageHandler[R]) -> None:
        """Register `handler`, raising `ValueError` if the message type already has one."""
        tag = message_type.__struct_config__.tag
        if tag in self._types_by_tag:
            raise ValueError(f"{message_type.__name__} already has a handler")
        self._types_by_tag[tag] = message_type
        self.handlers[message_type] = handler

    def parse(self, body: RpcBody) -> Message:
        """Return the message in `body`. Raises `ProtocolError` if it is invalid or unsupported."""
        tag = body.get("t")
        message_type = self._types_by_tag.get(tag) if isinstance(tag, str) else None
        if message_type is None:
            raise ProtocolError(f"unsupported message type: {str(tag)[:32]!r}")
        return convert(body, message_type)


@dataclass(eq=False)
class RpcConnection:
    """A connection that carries requests and notifications to and from one node.

    While the peer is over its limit in `signature_limiter`, its messages are rejected without
    running a handler.
    """

    connection: NodeConnection
    registry: HandlerRegistry
    metrics: Metrics
    signature_limiter: PerSourceRateLimiter
    round_trips: RoundTripTable

    def __post_init__(self) -> None:
        self.peer = self.connection.peer
        self._sent_at = FIFOCache[int, float](MAX_INBOUND_CALLS)
        """Outlives a call, because only late responses reveal that our timeouts are too short."""
        self._last_id = 0
        self._outbound_calls: dict[int, Future[RpcBody]] = {}
        self._inbound_calls: dict[int, trio.CancelScope] = {}
        """A call keeps its slot until its response is queued, or its cancelled handler has exited.

        A peer therefore cannot pile up work by cancelling requests, or by not reading responses.
        """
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
        self._is_writer_idle = True
        """Whether all that was queued has been written, so that a direct send overtakes nothing."""

    @property
    def is_open(self) -> bool:
        """Whether the connection accepts new requests."""
        return not self._closing and not self.connection.stream.ended.is_set()

    @property
    def is_outbound(self) -> bool:
        """Whether this node dialled the connection."""
        return self.connection.is_client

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
        return self.connection.closed_gracefully

    async def run(self) -> None:
        """Serve the connection until it closes. Raises `NodeUnreachable` or `ProtocolError`."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                for loop in (self._write_loop, self._keepalive_loop, self._read_loop):
                    nursery.start_soon(self._run_loop_then_close, loop)
        finally:
            self._closing = True
            for response in self._outbound_calls.values():
                response.done.set()
        if self._failure is not None:
            raise self._failure

    async def _run_loop_then_close(self, loop: Callable[[], Awaitable[None]]) -> None:
        """Run `loop` and shut down the connection when it returns or fails."""
        try:
            await loop()
        except GossipcacheError as error:
            self._failure = self._failure or error
        self._nursery.cancel_scope.cancel()

    async def request[R: Message](
        self, message: Message, response_type: type[R], *, is_timed: bool = False
    ) -> R:
        """Send a request and return the response. With `is_timed`, measure the round trip.

        Raises `NodeUnreachable`, `Busy`, `ProtocolError`, or the remote handler's error.
        """
        self._prepare_send()
        if len(self._outbound_calls) >= MAX_OUTBOUND_CALLS:
            raise Busy("too many outstanding requests to one node")
        self._last_id = call_id = self._last_id + 1
        data = _encode_envelope(RpcRequest(id=call_id, body=to_validated_builtins(message)))
        response = self._outbound_calls[call_id] = Future(
            NodeUnreachable(f"lost connection to {self._peer_label}", "try again in a moment")
        )
        if is_timed:
            self._sent_at[call_id] = trio.current_time()
        try:
            await self._send(data, is_only_call=len(self._outbound_calls) == 1)
            return convert(await response.wait(), response_type)
        finally:
            if self._outbound_calls.pop(call_id, None):
                self._send_or_drop(encode_unsorted(RpcCancel(id=call_id)))

    async def notify(self, message: Message) -> None:
        """Send a one-way message. Raises `NodeUnreachable`."""
        self._prepare_send()
        notification = RpcNotification(body=to_validated_builtins(message))
        await self._send(_encode_envelope(notification), is_only_call=False)

    def _prepare_send(self) -> None:
        if not self.is_open:
            raise NodeUnreachable(f"connection to {self._peer_label} is closed")
        self._awaiting_traffic = True
        self._keepalive_timer.deadline = min(
            self._keepalive_timer.deadline, trio.current_time() + KEEPALIVE_INTERVAL_S
        )

    async def _send(self, data: bytes, *, is_only_call: bool) -> None:
        """Write the message of a lone call at once. Queue others, so that they share a write."""
        self._last_used_at = trio.current_time()
        if not (is_only_call and self._is_writer_idle and self.is_open):
            await self._enqueue_outgoing(data)
        elif not self.connection.send_nowait(data):
            await self._enqueue_outgoing(_FLUSH)

    async def _enqueue_outgoing(self, data: bytes) -> None:
        self._is_writer_idle = False
        try:
            try:
                self._outbox.send_nowait(data)
            except trio.WouldBlock:
                await self._outbox.send(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise NodeUnreachable(f"connection to {self._peer_label} is closed") from error

    async def _write_loop(self) -> None:
        # Only this task waits in a write, so that cancelling a caller cannot truncate a frame.
        with self._outgoing:
            async for data in self._outgoing:
                await trio.lowlevel.checkpoint()  # let other tasks add to this batch
                batch = data, *self._dequeue_batch(len(data))
                try:
                    await self.connection.send(*(item for item in batch if item != _FLUSH))
                except NodeUnreachable:
                    break  # the read loop reports the cause
                self._is_writer_idle = not self._outgoing.statistics().current_buffer_used
                if self._closing and self._is_writer_idle:
                    return
        await trio.sleep_forever()

    def _dequeue_batch(self, size: int) -> list[bytes]:
        """Dequeue more messages to fill a write that already holds `size` bytes."""
        batch: list[bytes] = []
        while size < WRITE_BATCH_BYTES:
            try:
                batch.append(self._outgoing.receive_nowait())
            except trio.WouldBlock, trio.EndOfChannel:
                break
            size += len(batch[-1])
        return batch

    async def _read_loop(self) -> None:
        with suppress(trio.EndOfChannel):
            await self.connection.deliver_messages(self._on_message)

    def _on_message(self, message: bytes) -> None:
        self._last_used_at = self._last_received_at = trio.current_time()
        self._awaiting_traffic = False
        self._dispatch(decode_noncanonical(message, _ENVELOPE_TYPES))

    def _dispatch(self, envelope: RpcEnvelope) -> None:
        """Process an incoming message. A `ProtocolError` closes the connection."""
        match envelope:
            case RpcRequest():
                self._on_request(envelope)
            case RpcNotification():
                self._on_notification(envelope)
            case RpcResponse() | RpcFailure():
                self._on_response(envelope)
            case RpcCancel() if envelope.id in self._inbound_calls:
                self._inbound_calls[envelope.id].cancel()

    def _on_request(self, request: RpcRequest) -> None:
        if request.id in self._inbound_calls:
            raise ProtocolError(f"duplicate request ID: {request.id}")
        try:
            if len(self._inbound_calls) >= MAX_INBOUND_CALLS:
                raise Busy("too many concurrent requests on this connection")
            message = self.registry.parse(request.body)
        except (Busy, ProtocolError) as error:
            self._count_dropped("busy" if isinstance(error, Busy) else "malformed")
            self._send_or_drop(_encode_error(request.id, error))
            return
        self._inbound_calls[request.id] = trio.CancelScope()
        self._nursery.start_soon(self._serve_request, request.id, message)

    def _on_notification(self, notification: RpcNotification) -> None:
        if self._active_notifications >= MAX_INBOUND_CALLS:
            self._count_dropped("notification_queue_full")
            return
        try:
            message = self.registry.parse(notification.body)
        except ProtocolError:
            self._count_dropped("malformed")
            return
        self._active_notifications += 1
        self._nursery.start_soon(self._serve_notification, message)

    def _on_response(self, envelope: RpcResponse | RpcFailure) -> None:
        if envelope.id > self._last_id:
            raise ProtocolError(f"response to unknown request ID: {envelope.id}")
        if envelope.id in self._sent_at:
            self.round_trips.record(self.peer.node_id, self._sent_at.pop(envelope.id))
        response = self._outbound_calls.pop(envelope.id, None)
        if response is None:
            self._count_dropped("late_response")
        elif isinstance(envelope, RpcFailure):
            response.set(from_code(envelope.code, envelope.message))
        else:
            response.set(envelope.body)

    def _count_dropped(self, reason: str) -> None:
        self.metrics.rpc_messages_dropped.labels(reason).inc()

    def _send_or_drop(self, data: bytes) -> None:
        """Queue `data` for sending, or drop it if the queue is full.

        The read loop must never block on a slow peer.
        """
        self._is_writer_idle = False
        try:
            self._outbox.send_nowait(data)
        except trio.WouldBlock, trio.BrokenResourceError, trio.ClosedResourceError:
            self._count_dropped("send_queue_full")

    async def _serve_request(self, call_id: int, message: Message) -> None:
        try:
            # The socket is still read for a moment after a cancellation, such as for a revocation.
            await trio.lowlevel.checkpoint_if_cancelled()
            with self._inbound_calls[call_id] as scope, suppress(NodeUnreachable):
                data = await self._build_response(call_id, message)
                if not scope.cancel_called:
                    await self._send(data, is_only_call=len(self._inbound_calls) == 1)
        finally:
            del self._inbound_calls[call_id]

    async def _build_response(self, call_id: int, message: Message) -> bytes:
        try:
            response = await self._run_handler(message)
            if response is None:
                raise GossipcacheError("request handler returned no response")
            return _encode_envelope(RpcResponse(id=call_id, body=to_validated_builtins(response)))
        except GossipcacheError as error:
            # Disconnect a peer that uses another node's key, so it cannot get that node's traffic.
            self._closing = self._closing or isinstance(error, DuplicateNodeKey)
            return _encode_error(call_id, error)

    async def _serve_notification(self, message: Message) -> None:
        try:
            await trio.lowlevel.checkpoint_if_cancelled()  # As in `_serve_request`.
            await self._run_handler(message)
        except GossipcacheError as error:
            _log.debug("rejected notification from %s: %s", self.peer.node_id.hex(), error)
        finally:
            self._active_notifications -= 1

    async def _run_handler(self, message: Message) -> Message | None:
        """Handle a message, and count an invalid signature against the peer's rate limit."""
        if self.signature_limiter.is_exhausted(self.peer.node_id, trio.current_time()):
            self._count_dropped("rate_limited")
            raise Busy("too many invalid signatures from this node")
        try:
            return await self.registry.handlers[type(message)](self.peer, message)
        except IntegrityError:
            self.signature_limiter.penalize(self.peer.node_id, 1, trio.current_time())
            raise
        except GossipcacheError:
            raise
        except Exception as error:
            _log.exception("handler for %s failed", type(message).__name__)
            self.metrics.background_internal_errors.inc()
            raise convert_exception(error, is_for_owner=False) from error

    @property
    def _is_active(self) -> bool:
        """Whether a call is in progress in either direction, or we are waiting for the peer."""
        return bool(self._outbound_calls or self._inbound_calls or self._awaiting_traffic)

    async def _keepalive_loop(self) -> None:
        """Close the connection when it is idle, and ping the peer when it may be half-open.

        We only ping while waiting for the peer. Idle connections carry no traffic, because
        detecting dead nodes is the job of the membership protocol.
        """
        # The acceptor also times out, but later, in case the dialler's close frame is lost.
        idle_timeout_s = IDLE_TIMEOUT_S * (1 if self.connection.is_client else 2)
        last_received_bytes = -1
        while True:
            self._keepalive_timer.deadline = (
                trio.current_time() + KEEPALIVE_INTERVAL_S
                if self._is_active
                else self._last_used_at + idle_timeout_s
            )
            with self._keepalive_timer:
                await trio.sleep_forever()
            self._keepalive_timer = trio.CancelScope()
            if self._is_active:
                if last_received_bytes == self.connection.stream.received_bytes:
                    await self._ping_with_timeout()
            elif trio.current_time() >= self._last_used_at + idle_timeout_s:
                self._closing = True
                return
            last_received_bytes = self.connection.stream.received_bytes

    async def _ping_with_timeout(self) -> None:
        timeout_s = self.round_trips.extend(PONG_TIMEOUT_S, self.peer.node_id)
        with trio.move_on_after(timeout_s) as scope:
            await self.connection.ping()
        if scope.cancelled_caught:
            raise NodeUnreachable(f"lost connection to {self.peer.remote}: ping timed out")
        self._awaiting_traffic = False
