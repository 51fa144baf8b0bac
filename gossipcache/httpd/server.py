"""HTTP/1.1 (RFC 9112) on Trio streams, with h11.

Over the Unix socket, open files can come with a request and go with an answer (unix(7),
SCM_RIGHTS). So the node needs no rights to the files of its users, and sees the same files.

Progress and the results of batches are answers in lines (NDJSON).

If a client goes away, its request is cancelled: after the body was read, the connection is watched.
No web framework is used, since all of them need asyncio.
"""

from __future__ import annotations

import json
import logging
import os
import re
import select
import socket
import ssl
import time
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    aclosing,
    contextmanager,
    suppress,
)
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from typing import TypeVar
from urllib.parse import parse_qsl, unquote

import h11
import msgspec
import trio

from gossipcache.errors import Busy, GossipcacheError, Interrupted, UsageError, from_os_error
from gossipcache.model.results import BatchItemResult, Progress, ProgressCallback
from gossipcache.system.fd_passing import FD_ANCILLARY_BYTES, get_peer_uid, pack_fd, unpack_fds
from gossipcache.system.filesystem import Buffer
from gossipcache.system.fork_safety import close_in_children

MAX_HEAD_BYTES = 32 * 1024
MAX_TARGET_BYTES = 16 * 1024
MAX_QUERY_PARAMS = 64
MAX_JSON_BYTES = 64 * 1024
MAX_INT_DIGITS = 20
MAX_CONNECTIONS = 256
MAX_UNAUTHENTICATED = 256
"""Limit on TCP connections without valid credentials, separate from `MAX_CONNECTIONS`."""
AUTH_FAILURE_DELAY_S = 0.5
RECEIVE_SIZE_BYTES = 256 * 1024
BODY_BUFFER_BYTES = 4 * 2**20
"""A request body is yielded in buffers of this size, unless `BODY_FILL_TIMEOUT_S` expires first."""
BODY_FILL_TIMEOUT_S = 0.05
TLS_BODY_BATCH_BYTES = 2**20
"""TLS yields 16 KiB at a time. We batch the records because each part costs a thread hop."""
MAX_CHUNK_HEADER_BYTES = 64
MIN_SEND_PROGRESS_BYTES = 256 * 1024
"""A TCP client must accept at least this much per `IDLE_TIMEOUT_S`."""
UNIX_SEND_BUFFER_BYTES = 2**20
"""SO_SNDBUF for Unix sockets: large enough for the server and the client to work in parallel."""
IDLE_TIMEOUT_S = 60.0
SLOT_TIMEOUT_S = 10.0
"""How long a new connection waits for a slot when all of them are busy."""
STALL_GRACE_S = 5.0
"""A TCP client that stalls mid-request for this long can lose its slot to a new connection."""
FIRST_REQUEST_TIMEOUT_S = 10.0
"""Shorter than the idle timeout, because a new TCP connection is not yet authenticated."""
SHUTDOWN_TIMEOUT_S = 0.5
"""Time allowed for sending a final error response before the connection is closed."""
DRAIN_TIMEOUT_S = 1.0
"""How long to discard an unread request body, so that a TCP reset does not destroy the response."""

_STATUS_BY_ERROR_CODE = {
    "usage": 400,
    "token": 401,
    "not_permitted": 403,
    "not_found": 404,
    "conflict": 409,
    "condition": 412,
    "integrity": 422,
    "timeout": 504,
    "no_space": 507,
    "interrupted": 503,
    "unreachable": 503,
    "busy": 503,
    "not_ready": 503,
}

NDJSON_HEADER = ("content-type", "application/x-ndjson")
PROGRESS_INTERVAL_S = 0.1

_log = logging.getLogger("gossipcache.daemon")

_CONTROL_CHARS = re.compile(rb"[\x00-\x1f\x7f]")
_CHUNK_HEADER = re.compile(rb"\r\n([0-9A-Fa-f]{1,16})[ \t]*(;[^\r\n]*)?\r\n")
"""The previous chunk's CRLF and a chunk size line. Strict, to prevent request smuggling."""

DISCONNECT_ERRORS = (trio.BrokenResourceError, trio.ClosedResourceError, h11.ProtocolError)

R = TypeVar("R")
T = TypeVar("T")
Headers = Sequence[tuple[str, str]]


@dataclass(frozen=True, slots=True)
class HttpRequest:
    """A parsed request line and its headers."""

    method: str
    path: tuple[str, ...]
    """The percent-decoded segments, so a segment may contain `/`. A trailing slash is dropped."""
    query_items: tuple[tuple[str, str], ...]
    """The decoded query parameters, in order. Names may repeat."""
    headers: dict[str, str]
    """Keyed by lowercase name."""
    user: int | None
    """The client's uid on a Unix socket, or None on TCP."""
    target: str = "/"
    """The raw request target, which request signatures cover."""
    scheme: str = "http"

    @property
    def query(self) -> dict[str, str]:
        """The query parameters. The last value of a repeated name wins."""
        return dict(self.query_items)

    @property
    def has_trailing_slash(self) -> bool:
        return self.target.partition("?")[0].endswith("/")

    @property
    def is_unix_socket(self) -> bool:
        """Whether the request arrived on a Unix socket, which can carry file descriptors."""
        return self.user is not None


class Exchange:
    """A request and the means to read its body and send its response."""

    def __init__(self, connection: ServerConnection, request: HttpRequest) -> None:
        self._connection = connection
        self.request = request
        # Descriptors that arrive later belong to the next, pipelined request.
        self._fds, connection.files = connection.files, []
        self.body_done = trio.Event()
        self.response_started = False
        self.is_ndjson = False
        """Whether the response is line-based, so that its last line can still report an error."""

    def take_fd(self) -> int | None:
        """Return the file descriptor sent with the request, if any. The caller must close it."""
        return self._fds.pop(0) if self._fds else None

    async def close_fds(self) -> None:
        """Close any received file descriptors that the handler did not take."""
        await close_fds(self._fds)

    async def authenticate(self, verify: Callable[[], R], *, has_credentials: bool = True) -> R:
        """Return the result of `verify`, which raises unless the request's credentials are valid.

        Until this succeeds, a TCP connection can be dropped in favour of newer ones. A failure is
        logged and delayed if the request `has_credentials`; many clients first try without any.
        Raises `Busy` if too many authenticated requests are running.
        """
        try:
            result = verify()
        except GossipcacheError:
            if has_credentials:
                _log.warning(
                    "authentication failed", extra={"fields": {"client": self._connection.host}}
                )
                # Delay only this response: blocking the address would lock out its other clients.
                await trio.sleep(AUTH_FAILURE_DELAY_S)
            raise
        await self._connection.acquire_slot()
        return result

    async def read_some(self) -> bytes:
        """Return the next part of the request body, or b"" at its end."""
        while not self.body_done.is_set():
            with self._connection.client_timeout():
                event = await self._connection.next_event()
            if isinstance(event, h11.EndOfMessage):
                self.body_done.set()
            elif not isinstance(event, h11.Data):
                raise trio.BrokenResourceError("client disconnected")
            elif event.data:
                return bytes(event.data)
        return b""

    async def send_continue(self) -> None:
        """Send 100 Continue if the client expects it. Call this before starting the response."""
        await self._connection.send_continue()

    async def send_interim_response(self) -> None:
        """Send 100 Continue to keep the client from timing out while it waits for the response.

        Every HTTP/1.1 client must accept unexpected 1xx responses (RFC 9110, 15.2). HTTP/1.0
        clients, such as nginx acting as a proxy, do not, so they get none.
        """
        if not self._connection.is_http10:
            await self._connection.send(h11.InformationalResponse(status_code=100, headers=[]))

    async def iter_body(self) -> AsyncGenerator[Buffer, None]:
        """Yield the request body as it arrives. Each buffer is valid only until the next one."""
        await self.send_continue()
        headers = self.request.headers
        size = int(headers["content-length"]) if "content-length" in headers else None
        is_plain = self._connection.scheme == "http"
        if is_plain and (size is not None or headers.get("transfer-encoding") == "chunked"):
            async with aclosing(self._connection.iter_raw_body(size)) as contents:
                async for content in contents:
                    yield content  # noqa: ASYNC119 (no cancel scope)
            if size is not None:
                self.body_done.set()
        batch, min_bytes = bytearray(), 1 if is_plain else TLS_BODY_BATCH_BYTES
        while part := await self.read_some():
            batch += part
            if len(batch) >= min_bytes:
                yield batch
                batch = bytearray()
        if batch:
            yield batch

    async def read_body(self, limit_bytes: int = MAX_JSON_BYTES) -> bytes:
        """Read the entire request body. Raises `UsageError` if it exceeds `limit_bytes`."""
        await self.send_continue()
        body = bytearray()
        while part := await self.read_some():
            body += part
            if len(body) > limit_bytes:
                raise UsageError(
                    "request body too large", f"send at most {limit_bytes // 1024} KiB"
                )
        return bytes(body)

    async def respond(self, status: int, data: bytes, headers: Headers) -> None:
        """Send a complete response.

        If `iter_body` stopped part of the way through the body, the connection is then closed.
        """
        self.response_started = True
        length = ("content-length", str(len(data)))
        close_header = [("connection", "close")] if self._connection.is_in_body else []
        events: list[h11.Event] = [self._build_head(status, [*headers, length, *close_header])]
        if self.request.method != "HEAD":
            events.append(h11.Data(data=data))
        await self._connection.send(*events, h11.EndOfMessage())

    async def start_response(
        self, status: int, headers: Headers, *, is_ndjson: bool = False
    ) -> None:
        """Send the status and headers. Without Content-Length, the body uses chunked encoding."""
        self.response_started, self.is_ndjson = True, is_ndjson
        await self._connection.send(self._build_head(status, headers))

    def _build_head(self, status: int, headers: Headers) -> h11.Response:
        # A client that is still waiting for 100 Continue may or may not send its body now (RFC
        # 9110, 10.1.1), so we cannot tell where its next request starts.
        close_header = [("connection", "close")] if self._connection.expects_continue else []
        return build_response_head(status, [*headers, *close_header])

    async def write(self, data: bytes, fd: int | None = None) -> None:
        """Send part of the response body, passing `fd` along with it if given."""
        if data:
            await self._connection.send(h11.Data(data=data), fd=fd)

    async def finish(self) -> None:
        """Complete the response."""
        await self._connection.send(h11.EndOfMessage())

    async def watch_disconnect(self, cancel: Callable[[], None]) -> None:
        """Call `cancel` if the client disconnects after sending its request."""
        await self.body_done.wait()
        if await self._connection.read_ahead() == b"":
            cancel()

    async def drain(self) -> None:
        """Discard the rest of the request body, for at most `DRAIN_TIMEOUT_S`."""
        with trio.move_on_after(DRAIN_TIMEOUT_S):
            while await (
                self._connection.discard_some() if self._connection.is_in_body else self.read_some()
            ):
                pass


Handler = Callable[[Exchange], Awaitable[None]]
ErrorHandler = Callable[[Exchange, GossipcacheError], Awaitable[None]]


class _ConnectionLimiter:
    """The connection slots of one user. Idle connections are evicted when the slots run out."""

    def __init__(self, limit: int) -> None:
        self._limiter = trio.CapacityLimiter(limit)
        self._idle: dict[trio.CancelScope, float] = {}
        """Idle connections, oldest first, with the Trio time at which each becomes evictable."""

    async def acquire(self, borrower: object) -> None:
        """Take a slot, from an idle connection if necessary. Raises `Busy`."""
        limiter = self._limiter
        with suppress(trio.WouldBlock):
            limiter.acquire_on_behalf_of_nowait(borrower)
            return
        # Bound the queue, because each waiting connection holds a file descriptor.
        if self.close_longest_idle() or self.waiter_count < limiter.total_tokens:
            with trio.move_on_after(SLOT_TIMEOUT_S):
                await limiter.acquire_on_behalf_of(borrower)
                return
        raise Busy(f"cannot accept the request: {limiter.borrowed_tokens} are already running")

    def release(self, borrower: object) -> None:
        self._limiter.release_on_behalf_of(borrower)

    def close_longest_idle(self) -> bool:
        """Evict the connection that has been idle longest. Return False if none is evictable."""
        now = trio.current_time()
        for scope, grace_deadline in self._idle.items():
            if grace_deadline <= now:
                del self._idle[scope]
                scope.cancel()
                return True
        return False

    @property
    def waiter_count(self) -> int:
        """The number of connections waiting for a slot."""
        return self._limiter.statistics().tasks_waiting

    @contextmanager
    def idle_scope(self, timeout_s: float, grace_s: float = 0.0) -> Iterator[trio.CancelScope]:
        """Mark the connection as idle within the block, and cancel the block after `timeout_s`.

        Once `grace_s` has passed, the block is also cancelled if another connection needs the slot.
        """
        now = trio.current_time()
        scope = trio.CancelScope(deadline=now + timeout_s)
        self._idle[scope] = now + grace_s
        if self.waiter_count:
            self.close_longest_idle()
        try:
            with scope:
                yield scope
        finally:
            self._idle.pop(scope, None)


class _UnauthenticatedPool:
    """Connections without a slot. New ones are always admitted, so slow clients block nobody."""

    def __init__(self) -> None:
        self._hosts: dict[ServerConnection, str] = {}
        """The client address of each connection, oldest first."""

    def add(self, connection: ServerConnection) -> None:
        """Add a connection. If the pool is full, abort the oldest one of the busiest address."""
        self.discard(connection)
        if len(self._hosts) >= MAX_UNAUTHENTICATED:
            counts = Counter(self._hosts.values())
            victim = max(self._hosts, key=lambda other: counts[other.host])
            self.discard(victim)
            victim.abort()
        self._hosts[connection] = connection.host

    def discard(self, connection: ServerConnection) -> None:
        self._hosts.pop(connection, None)


class HttpServer:
    """An HTTP/1.1 server that calls `handler` for each request and `on_error` if it raises.

    On a Unix socket, `max_connections` applies per user, so that one user cannot starve the others.
    At the limit, a new connection replaces the one that has been idle longest.

    A TCP connection counts against the limit only once `handler` has called `Exchange.authenticate`
    for its current request. Pass `tls` to serve HTTPS.
    """

    def __init__(
        self,
        handler: Handler,
        on_error: ErrorHandler,
        max_connections: int = MAX_CONNECTIONS,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._handler = handler
        self._on_error = on_error
        self._max_connections = max_connections
        self._tls = tls
        self._limiters: dict[int | None, _ConnectionLimiter] = {}
        """Keyed by uid. All TCP clients share the key None."""
        self._unauthenticated = _UnauthenticatedPool()

    async def serve(
        self,
        listener: trio.SocketListener,
        *,
        is_unix_socket: bool,
        task_status: trio.TaskStatus[None],
    ) -> None:
        """Accept connections on `listener` until cancelled."""

        async def handle_stream(stream: trio.SocketStream) -> None:
            close_in_children(stream.socket)
            user = None
            if is_unix_socket:
                stream.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, UNIX_SEND_BUFFER_BYTES)
                user = get_peer_uid(stream.getsockopt)
            slots = self._limiters.setdefault(user, _ConnectionLimiter(self._max_connections))
            wire = ServerConnection(stream, is_unix_socket, slots, self._unauthenticated, self._tls)
            try:
                with wire.cancel_scope:
                    await self._serve_connection(wire, user)
            finally:
                wire.release_slot()
                await trio.aclose_forcefully(stream)
                await close_fds(wire.files)

        close_in_children(listener.socket)  # An embedding application may fork workers.
        async with trio.open_nursery() as nursery:
            await nursery.start(trio.serve_listeners, handle_stream, [listener])
            task_status.started()

    async def _serve_connection(self, wire: ServerConnection, user: int | None) -> None:
        is_unix_socket = user is not None
        try:
            if is_unix_socket:
                await wire.acquire_slot()
            else:
                self._unauthenticated.add(wire)
            timeout_s = IDLE_TIMEOUT_S if is_unix_socket else FIRST_REQUEST_TIMEOUT_S
            while await self._serve_request(wire, user, timeout_s):
                timeout_s = IDLE_TIMEOUT_S
        except Busy as error:
            await wire.reject(503, encode_error_line(error))
        except h11.RemoteProtocolError as error:
            await wire.reject(error.error_status_hint)
        except DISCONNECT_ERRORS:
            pass
        except Exception:
            _log.exception("connection handler failed")  # Keep serving the other connections.

    async def _receive_head(self, wire: ServerConnection, timeout_s: float) -> h11.Request | None:
        """Return the next request head, or None on disconnect, timeout or eviction.

        The client may be sending a request just as we close the connection. A 408 response tells it
        that the request was not processed and can be retried.
        """
        event: object = None
        try:
            with wire.idle_scope(timeout_s) as waiting:
                event = await wire.next_event()
        except trio.Cancelled:  # The server is shutting down.
            await wire.reject(408)
            raise
        if waiting.cancelled_caught:
            await wire.reject(408)
        return event if isinstance(event, h11.Request) else None

    async def _serve_request(
        self, wire: ServerConnection, user: int | None, timeout_s: float
    ) -> bool:
        """Serve one request, and return whether the connection can be reused.

        `timeout_s` limits only the wait for the request head.
        """
        head = await self._receive_head(wire, timeout_s)
        if head is None:
            return False
        if user is None:
            # Authenticate every request, because a proxy shares a connection between clients.
            wire.release_slot()
            self._unauthenticated.add(wire)
        exchange = Exchange(wire, parse_request(head, user, wire.scheme))
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(exchange.watch_disconnect, nursery.cancel_scope.cancel)
                if not wire.has_body(head):
                    await exchange.drain()
                await self._run_handler(exchange)
                nursery.cancel_scope.cancel()
        finally:
            await exchange.close_fds()
        if nursery.cancel_scope.cancelled_caught and not wire.is_response_complete:
            return False
        await exchange.drain()
        return wire.start_next_cycle()

    async def _run_handler(self, exchange: Exchange) -> None:
        try:
            await self._run_handler_reporting_errors(exchange)
        except DISCONNECT_ERRORS:
            _log.debug("client disconnected")

    async def _run_handler_reporting_errors(self, exchange: Exchange) -> None:
        try:
            try:
                await self._handler(exchange)
            except ExceptionGroup as group:
                raise _first_of(group) from group
        except GossipcacheError as error:
            await self._on_error(exchange, error)
        except DISCONNECT_ERRORS:
            raise
        except OSError as error:
            _log.warning("request failed with an OS error", exc_info=error)
            await self._on_error(exchange, from_os_error(error))
        except Exception as error:
            _log.exception("request handler failed")
            internal_error = GossipcacheError(f"internal error in the node: {type(error).__name__}")
            await self._on_error(exchange, internal_error)
        except BaseException:  # Cancelled, possibly wrapped in a group by a nursery.
            stopping = Interrupted(
                "the node is shutting down", "run 'gossipcache node start', then try again"
            )
            with trio.move_on_after(SHUTDOWN_TIMEOUT_S, shield=True), suppress(*DISCONNECT_ERRORS):
                await self._on_error(exchange, stopping)
            raise


class ServerConnection:
    """The server side of a connection: an h11 state machine bound to a socket."""

    def __init__(
        self,
        stream: trio.SocketStream,
        is_unix_socket: bool,
        limiter: _ConnectionLimiter,
        unauthenticated: _UnauthenticatedPool,
        tls: ssl.SSLContext | None,
    ) -> None:
        self._socket = stream.socket
        self.cancel_scope = trio.CancelScope()
        self.host = ""
        """The client's IP address, or "" on a Unix socket."""
        if not is_unix_socket:
            with suppress(OSError):  # The client has already reset the connection.
                self.host = self._socket.getpeername()[0]
        self._stream: trio.abc.Stream = stream
        self.scheme = "http"
        if tls is not None:
            # The handshake happens in the first `_receive`, so that call's timeout covers it.
            self._stream = trio.SSLStream(stream, tls, server_side=True, https_compatible=True)
            self.scheme = "https"
        self._is_unix_socket = is_unix_socket
        self._limiter = limiter
        self._has_slot = False
        self._unauthenticated = unauthenticated
        self.fds: list[int] = []
        """The descriptor received for the next request. Any extra ones are closed, so that a client
        cannot exhaust our descriptors."""
        self._h11 = _new_h11_connection()
        self.is_reading_raw_body = False
        """Whether `iter_raw_body` has started but not finished reading a body."""
        self._after_body: bytes | None = None
        """Bytes that `iter_raw_body` read beyond the end of the body."""
        self._buffered_body_bytes = 0
        """How much of the body is still in h11's buffer, because it arrived with the head."""
        self._unsent = b""
        """Left over from a cancelled `send`. The next one sends it first, to keep the framing."""

    async def acquire_slot(self) -> None:
        """Count the connection as authenticated. Raises `Busy`."""
        self._unauthenticated.discard(self)
        try:
            await self._limiter.acquire(self)
        except Busy:
            if not self._is_unix_socket:
                self._unauthenticated.add(self)
            raise
        self._has_slot = True

    def release_slot(self) -> None:
        """Stop counting the connection against any limit."""
        self._unauthenticated.discard(self)
        if self._has_slot:
            self._has_slot = False
            self._limiter.release(self)

    def abort(self) -> None:
        """Close the connection without waiting for the client."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)  # so that even a shielded send fails
        self.cancel_scope.cancel()

    def idle_scope(
        self, timeout_s: float, grace_s: float = 0.0
    ) -> AbstractContextManager[trio.CancelScope]:
        """Limit a wait for the client; see `_ConnectionLimiter.idle_scope`."""
        return (
            self._limiter.idle_scope(timeout_s, grace_s)
            if self._has_slot
            else trio.move_on_after(timeout_s)
        )

    @contextmanager
    def client_timeout(self) -> Iterator[None]:
        """Raise `BrokenResourceError` if a TCP client stalls within the block.

        Without this, slow clients could hold every slot (a Slowloris attack).
        """
        if self._is_unix_socket:
            yield
            return
        with self.idle_scope(IDLE_TIMEOUT_S, STALL_GRACE_S) as scope:
            yield
        if scope.cancelled_caught:
            raise trio.BrokenResourceError("client timed out")

    async def iter_raw_body(self, size: int | None) -> AsyncGenerator[memoryview, None]:
        """Yield the request body straight from the socket, because h11 copies it several times.

        `size` is None for a chunked body. If h11 has already buffered part of a chunked body, yield
        nothing; the caller must then read it through h11.
        """
        buffered = self._h11.trailing_data[0]
        if size is None and buffered:
            return
        self.is_reading_raw_body = True
        body = RawBodyReader(self._socket.fileno(), size, buffered)
        buffer_bytes = BODY_BUFFER_BYTES if size is None else min(max(size, 1), BODY_BUFFER_BYTES)
        buffer = memoryview(bytearray(buffer_bytes))
        while not body.has_ended:
            if count := await trio.to_thread.run_sync(body.read_into, buffer):
                yield buffer[:count]
            elif not body.has_ended:
                with self.client_timeout():
                    await trio.lowlevel.wait_readable(self._socket)
        self.is_reading_raw_body = False
        if size is None:
            self._h11.receive_data(b"0\r\n" + body.unparsed)  # Let h11 parse the trailers.
        else:
            self._after_body, self._buffered_body_bytes = bytes(body.rest), len(buffered)

    async def discard_some(self) -> bytes:
        """Read from the socket without passing the data to h11."""
        return await self._receive()

    async def _receive(self) -> bytes:
        """Return some bytes, or b"" at EOF. Received descriptors are added to `fds`."""
        if not self._is_unix_socket:
            return bytes(await self._stream.receive_some(RECEIVE_SIZE_BYTES))
        flags = socket.MSG_CMSG_CLOEXEC
        try:
            data, ancillary, _, _ = await self._socket.recvmsg(
                RECEIVE_SIZE_BYTES, FD_ANCILLARY_BYTES, flags
            )
        except OSError as error:
            raise trio.BrokenResourceError("connection lost") from error
        self.fds += unpack_fds(ancillary)
        if len(self.fds) > 1:
            excess, self.fds = self.fds[1:], self.fds[:1]
            await close_fds(excess)
        return data

    async def next_event(self) -> object:
        while (event := self._h11.next_event()) is h11.NEED_DATA:
            self._h11.receive_data(await self._receive())
        return event

    async def read_ahead(self) -> bytes:
        """Read past the end of the current request. Return b"" if the client has disconnected."""
        if self._after_body or len(self._h11.trailing_data[0]) > self._buffered_body_bytes:
            # Stop reading, so that a client that pipelines requests cannot exhaust our memory.
            await trio.sleep_forever()
        try:
            data = await self._receive()
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return b""
        self._h11.receive_data(data)
        return data

    async def send(self, *events: h11.Event, fd: int | None = None) -> None:
        """Send `events` in one write, so that the client wakes up only once.

        If given, `fd` is passed along with the first byte.
        """
        parts = [
            part for event in events for part in self._h11.send_with_data_passthrough(event) or ()
        ]
        if self._unsent:
            parts.insert(0, self._unsent)
        data, sent = memoryview(parts[0] if len(parts) == 1 else b"".join(parts)), 0
        step = len(data) if self._is_unix_socket else MIN_SEND_PROGRESS_BYTES
        try:
            while sent < len(data):
                stop = min(sent + step, len(data))
                with self.client_timeout():
                    while sent < stop:
                        sent += await self._send_some(data[sent:stop], fd)
                        fd = None
        finally:
            self._unsent = bytes(data[sent:])

    async def _send_some(self, data: memoryview, fd: int | None) -> int:
        """Send a prefix of `data` and return its length."""
        if self.scheme == "https":
            await self._stream.send_all(data)  # Cancelling this breaks the TLS stream.
            return len(data)
        try:
            return await self._socket.sendmsg([data], [] if fd is None else pack_fd(fd))
        except OSError as error:
            raise trio.BrokenResourceError("connection lost") from error

    @property
    def is_http10(self) -> bool:
        return self._h11.their_http_version == b"1.0"

    @property
    def expects_continue(self) -> bool:
        """Whether the client is waiting for 100 Continue before it sends the body."""
        return self._h11.they_are_waiting_for_100_continue

    async def send_continue(self) -> None:
        if self.expects_continue:
            await self.send(h11.InformationalResponse(status_code=100, headers=[]))

    async def reject(self, status: int, body: bytes = b"") -> None:
        """Send an error response to a malformed or unread request, unless a response has begun."""
        if self._h11.our_state not in (h11.IDLE, h11.SEND_RESPONSE):
            return
        headers = [("content-length", str(len(body))), ("connection", "close")]
        head = build_response_head(status, headers)
        with trio.move_on_after(SHUTDOWN_TIMEOUT_S, shield=True), suppress(*DISCONNECT_ERRORS):
            await self.send(head, h11.Data(data=body), h11.EndOfMessage())

    def has_body(self, head: h11.Request) -> bool:
        names = {bytes(name) for name, _ in head.headers}
        return bool(names & {b"content-length", b"transfer-encoding"})

    @property
    def is_response_complete(self) -> bool:
        return self._h11.our_state in (h11.DONE, h11.MUST_CLOSE)

    def start_next_cycle(self) -> bool:
        """Prepare for the next request, and return whether the connection can be reused."""
        if self._unsent:  # The client did not read the whole response in time.
            return False
        if self._after_body is not None and self._h11.our_state is h11.DONE:
            pipelined = self._after_body + self._h11.trailing_data[0][self._buffered_body_bytes :]
            self._h11, self._after_body, self._buffered_body_bytes = _new_h11_connection(), None, 0
            if pipelined:  # h11 would treat b"" as EOF.
                self._h11.receive_data(pipelined)
            return True
        if self._h11.our_state is not h11.DONE or self._h11.their_state is not h11.DONE:
            return False
        self._h11.start_next_cycle()
        return True


def _new_h11_connection() -> h11.Connection:
    return h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_HEAD_BYTES)


class RawBodyReader:
    """A blocking reader for a request body, to be run in a worker thread.

    A socket yields little data at a time, and the event loop would have to wake up for every read.

    Args:
        fd: A non-blocking socket.
        size: The Content-Length, or None for chunked encoding (RFC 9112, 7.1).
        buffered: Bytes of a fixed-length body that have already been read from the socket.
    """

    def __init__(self, fd: int, size: int | None, buffered: bytes) -> None:
        self._fd = fd
        self._poller = select.poll()
        self._poller.register(fd, select.POLLIN)
        self._is_chunked = size is None
        self.unparsed = bytearray(b"\r\n" if size is None else buffered)
        """Bytes read but not yet consumed. For a chunked body this starts as CRLF, so that the
        first chunk header looks like the others."""
        self._remaining_bytes = size or 0
        """Bytes left in the body, or in the current chunk."""
        self._deadline = 0.0
        self.at_eof = False

    def read_into(self, buffer: memoryview) -> int:
        """Fill `buffer` and return the number of bytes read.

        The count is short at the end of the body, or after `BODY_FILL_TIMEOUT_S`. Raises
        `trio.BrokenResourceError` or `h11.RemoteProtocolError`.
        """
        filled, self._deadline = 0, time.monotonic() + BODY_FILL_TIMEOUT_S
        with suppress(BlockingIOError):
            while filled < len(buffer) and self._has_more():
                free = buffer[filled : filled + self._remaining_bytes]
                if count := min(len(free), len(self.unparsed)):
                    free[:count] = self.unparsed[:count]
                    del self.unparsed[:count]
                else:
                    count = self._receive_into(free)
                self._remaining_bytes -= count
                filled += count
        return filled

    def _has_more(self) -> bool:
        """Return whether the body has more data, reading the next chunk header if necessary."""
        while not self._remaining_bytes and not self.at_eof:
            if not self._is_chunked:
                self.at_eof = True
            elif end := self.unparsed.find(b"\n", 2) + 1:
                self._remaining_bytes = _parse_chunk_size(bytes(self.unparsed[:end]))
                self.at_eof = not self._remaining_bytes
                del self.unparsed[:end]
            elif len(self.unparsed) > MAX_CHUNK_HEADER_BYTES:
                raise h11.RemoteProtocolError("chunk header too long")
            else:
                head = memoryview(bytearray(MAX_CHUNK_HEADER_BYTES))
                self.unparsed += head[: self._receive_into(head)]
        return not self.at_eof

    def _receive_into(self, buffer: memoryview) -> int:
        """Read into `buffer`. Raises `BlockingIOError` if nothing arrives before the deadline."""
        while True:
            try:
                count = os.readv(self._fd, [buffer])
            except BlockingIOError:
                left_s = self._deadline - time.monotonic()
                if left_s <= 0 or not self._poller.poll(1000 * left_s):
                    raise
            except OSError as error:
                raise trio.BrokenResourceError("connection lost") from error
            else:
                if not count:
                    raise trio.BrokenResourceError("client disconnected")
                return count


def _first_of(error: Exception) -> Exception:
    """The first error of several tasks that worked on one request."""
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return error


async def close_in_thread(close: Callable[[], object]) -> None:
    """Call `close` in a thread, and abandon the thread if cancelled.

    Use this for files received from a client: on a file system such as FUSE, close(2) can block
    forever.
    """
    closed, token = trio.Event(), trio.lowlevel.current_trio_token()

    def notify(_result: object) -> None:
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(closed.set)

    trio.lowlevel.start_thread_soon(close, notify)
    await closed.wait()


async def close_fds(fds: list[int]) -> None:
    while fds:
        await close_in_thread(partial(os.close, fds.pop()))


def add_default_port(host: str, scheme: str) -> str:
    """Append the scheme's default port to `host` unless it has a port (RFC 9110, 7.2)."""
    default_port = "443" if scheme == "https" else "80"
    return host if re.search(r":\d+$", host) else f"{host}:{default_port}"


def _parse_chunk_size(header: bytes) -> int:
    match = _CHUNK_HEADER.fullmatch(header)
    if match is None:
        raise h11.RemoteProtocolError("invalid chunk header")
    return int(match[1], 16)


def parse_request(head: h11.Request, user: int | None, scheme: str) -> HttpRequest:
    """Convert an h11 event to an `HttpRequest`. Raises `h11.RemoteProtocolError`."""
    if len(head.target) > MAX_TARGET_BYTES:
        raise h11.RemoteProtocolError("request target too long", error_status_hint=414)
    target = bytes(head.target).decode("ascii", "replace")
    raw_path, _, query = target.partition("?")
    try:
        pairs = parse_qsl(
            query, keep_blank_values=True, errors="strict", max_num_fields=MAX_QUERY_PARAMS
        )
        path = tuple(unquote(part, errors="strict") for part in raw_path.strip("/").split("/"))
    except ValueError as error:
        raise h11.RemoteProtocolError("malformed request target") from error
    # Repeated lines form one list (RFC 9110, 5.3). Keeping only the last would drop a condition.
    lines: dict[bytes, list[bytes]] = {}
    for name, value in head.headers:
        lines.setdefault(bytes(name), []).append(value)
    headers = {
        name.decode("ascii"): b",".join(values).decode("latin-1") for name, values in lines.items()
    }
    if {"content-length", "transfer-encoding"} <= headers.keys():
        # A proxy might honor the other header, which would allow request smuggling.
        raise h11.RemoteProtocolError("both Content-Length and Transfer-Encoding are present")
    method = bytes(head.method).decode("ascii")
    return HttpRequest(method, path, tuple(pairs), headers, user, target, scheme)


def build_response_head(status: int, headers: Headers) -> h11.Response:
    """Build a response head with a reason phrase, without which some clients ignore errors."""
    encoded = [(name.encode(), _encode_header_value(text)) for name, text in headers]
    return h11.Response(
        status_code=status, headers=encoded, reason=HTTPStatus(status).phrase.encode()
    )


def _encode_header_value(text: str) -> bytes:
    """Encode a header value, replacing illegal characters because users control some values."""
    return _CONTROL_CHARS.sub(b" ", text.encode("latin-1", "replace")).strip()


def parse_uint(text: str | None) -> int | None:
    """Parse an untrusted non-negative integer. Return None if it is malformed or too long."""
    return int(text) if text and text.isdecimal() and len(text) <= MAX_INT_DIGITS else None


def decode_json(data: Buffer, kind: type[T]) -> T:
    """Decode untrusted JSON as `kind`. Raises `msgspec.DecodeError`."""
    try:
        return msgspec.json.decode(data, type=kind)
    except RecursionError as error:
        raise msgspec.DecodeError("JSON is nested too deeply") from error


def status_for_error(error: GossipcacheError) -> int:
    """Return the HTTP status code for `error`."""
    return _STATUS_BY_ERROR_CODE.get(error.code, 500)


async def send_content(
    exchange: Exchange,
    size: int,
    etag: str,
    headers: Headers,
    open_range: Callable[[int, int], AbstractAsyncContextManager[AsyncIterator[bytes]]],
) -> None:
    """Respond to GET or HEAD with `size` bytes of content, honoring the Range header.

    `open_range(start, stop)` provides the bytes of a half-open range. The headers are held back
    until the first chunk is available, so an early failure still gets a proper error response. A
    later failure aborts the response.
    """
    headers = [("etag", etag), ("accept-ranges", "bytes"), *headers]
    requested = requested_range(exchange.request, size, etag)
    start, stop = requested or (0, size)
    if requested is not None and start == stop:
        await exchange.respond(416, b"", [("content-range", f"bytes */{size}")])
        return
    if requested is not None:
        headers.append(("content-range", f"bytes {start}-{stop - 1}/{size}"))
    headers.append(("content-length", str(stop - start)))
    status = 200 if requested is None else 206
    if exchange.request.method != "HEAD":
        async with open_range(start, stop) as parts:
            async for part in parts:
                if not exchange.started:
                    await exchange.start_response(status, headers)
                await exchange.write(part)
    if not exchange.started:
        await exchange.start_response(status, headers)
    await exchange.finish()


def requested_range(request: HttpRequest, size: int, etag: str) -> tuple[int, int] | None:
    """Return the range to serve (see `parse_range`), or None to serve everything.

    The Range header is ignored if If-Range does not match `etag` (RFC 9110, 13.1.5).
    """
    is_same = request.headers.get("if-range") in (None, etag)
    return parse_range(request.headers.get("range"), size) if is_same else None


def parse_range(header: str | None, size: int) -> tuple[int, int] | None:
    """Parse a Range header into a half-open range within `size` bytes (RFC 9110, 14.1.2).

    Return None if the header is absent, malformed or lists several ranges; a server may ignore
    those. Return an empty range if it is unsatisfiable.
    """
    unit, _, spec = (header or "").partition("=")
    first, dash, last = spec.strip().partition("-")
    if unit.strip().lower() != "bytes" or not dash:
        return None
    start, end = parse_uint(first), parse_uint(last)
    if (first and start is None) or (last and end is None):
        return None
    if start is None:
        return None if end is None else (max(0, size - end), size)
    if end is not None and end < start:
        return None
    stop = size if end is None else min(size, end + 1)
    return (start, stop) if start < stop else (size, size)


class ProgressWriter:
    """A writer of progress lines, throttled to one per `PROGRESS_INTERVAL_S`."""

    def __init__(self, write: Callable[[bytes], Awaitable[None]]) -> None:
        self._write = write
        self._latest: Progress | None = None
        self._wakeup = trio.Event()
        self._finished = trio.Event()

    def report(self, progress: Progress) -> None:
        """Queue `progress`, replacing any update that has not been written yet."""
        self._latest = progress
        self._wakeup.set()

    async def run(self, operation: Callable[[ProgressCallback], Awaitable[R]]) -> R:
        """Run `operation` and return its result, writing its progress meanwhile."""
        failed: Exception | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write_lines)
            try:
                result = await operation(self.report)
            except Exception as error:
                failed = error
            self._finished.set()
            self._wakeup.set()
        if failed is not None:
            raise failed
        return result

    async def _write_lines(self) -> None:
        while True:
            await self._wakeup.wait()
            self._wakeup = trio.Event()
            progress, self._latest = self._latest, None
            if progress is not None:
                try:
                    await self._write(encode_line({"progress": progress}))
                except (trio.BrokenResourceError, trio.ClosedResourceError):
                    return
            if self._finished.is_set():
                return
            with trio.move_on_after(PROGRESS_INTERVAL_S):
                await self._finished.wait()


class OutcomeWriter:
    """A writer of one line per batch entry. Lines that are ready together share one write."""

    def __init__(self, write: Callable[[bytes], Awaitable[None]]) -> None:
        self._write = write
        self._pending: list[bytes] = []
        self._wakeup = trio.Event()
        self.count = 0
        self.failed = 0

    def report(self, index: int, outcome: BatchItemResult) -> None:
        """Queue the result or error of the entry at `index`."""
        self.count += 1
        if isinstance(outcome, GossipcacheError):
            self.failed += 1
            self._pending.append(encode_line({"entry": index, "error": _error_fields(outcome)}))
        else:
            self._pending.append(encode_line({"entry": index, "result": outcome}))
        self._wakeup.set()

    async def run(
        self, operation: Callable[[Callable[[int, BatchItemResult], None]], Awaitable[None]]
    ) -> None:
        """Run `operation`, writing each outcome that it reports."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write_lines)
            await operation(self.report)
            nursery.cancel_scope.cancel()
        await self._flush()

    async def _write_lines(self) -> None:
        while True:
            await self._wakeup.wait()
            self._wakeup = trio.Event()
            with trio.CancelScope(shield=True):
                await self._flush()

    async def _flush(self) -> None:
        ready, self._pending = self._pending, []
        await self._write(b"".join(ready))


def encode_line(value: object) -> bytes:
    """Encode `value`, which may contain structs and dataclasses, as one line of JSON."""
    try:
        return msgspec.json.encode(value) + b"\n"
    except UnicodeEncodeError:  # A path that is not valid UTF-8.
        return json.dumps(msgspec.to_builtins(value)).encode() + b"\n"


def encode_error_line(error: GossipcacheError) -> bytes:
    """Encode `error` as a line of the form `{"error": {"code", "message", "hint"}}`."""
    return encode_line({"error": _error_fields(error)})


def _error_fields(error: GossipcacheError) -> dict[str, str]:
    return {"code": error.code, "message": error.message, "hint": error.hint}
