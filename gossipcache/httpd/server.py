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
"""Most names in a query."""
MAX_JSON_BYTES = 64 * 1024
MAX_INT_DIGITS = 20
"""Of a number in a request."""
MAX_CONNECTIONS = 256
MAX_UNAUTHENTICATED = 256
"""TCP connections without valid credentials. They do not count against `MAX_CONNECTIONS`."""
AUTH_FAILURE_DELAY_S = 0.5
RECEIVE_SIZE_BYTES = 256 * 1024
BODY_BUFFER_BYTES = 4 * 2**20
"""What an upload hands over at once, unless this takes longer than `BODY_FILL_TIMEOUT_S`."""
BODY_FILL_TIMEOUT_S = 0.05
TLS_BODY_BATCH_BYTES = 2**20
"""What an upload over TLS hands over at once. TLS gives 16 KiB at a time, and each part costs a
thread."""
MAX_CHUNK_HEADER_BYTES = 64
MIN_SEND_PROGRESS_BYTES = 256 * 1024
"""What a client over TCP must take within `IDLE_TIMEOUT_S`."""
UNIX_SEND_BUFFER_BYTES = 2**20
"""For a Unix socket, so that both sides can work at the same time."""
IDLE_TIMEOUT_S = 60.0
SLOT_TIMEOUT_S = 10.0
"""How long a new connection waits while all others are busy."""
STALL_GRACE_S = 5.0
"""A client over TCP that neither sends nor takes anything for this long gives its place to a new
one, if there is none left."""
FIRST_REQUEST_TIMEOUT_S = 10.0
"""How long a TCP connection may take for its first request, since its token is not known yet."""
SHUTDOWN_TIMEOUT_S = 0.5
"""How long a stopping server tries to tell its clients."""
DRAIN_TIMEOUT_S = 1.0
"""After an early answer, the rest of the body is read for this long, so that the answer arrives."""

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
"""The end of a chunk, and the length of the next one. No proxy must read another length."""

DISCONNECT_ERRORS = (trio.BrokenResourceError, trio.ClosedResourceError, h11.ProtocolError)

R = TypeVar("R")
T = TypeVar("T")
Headers = Sequence[tuple[str, str]]


@dataclass(frozen=True, slots=True)
class HttpRequest:
    """The head of a request."""

    method: str
    path: tuple[str, ...]
    """The decoded segments, so that a `/` in a cid is data. Without a slash at the end."""
    query_items: tuple[tuple[str, str], ...]
    """The query, decoded. A name can stand there several times."""
    headers: dict[str, str]
    """By their names in small letters."""
    user: int | None
    """The id of the user who sent it over a Unix socket. None: it came over TCP."""
    target: str = "/"
    """The path and the query as they were sent, for signatures over them."""
    scheme: str = "http"
    """`https` if it came over TLS."""

    @property
    def query(self) -> dict[str, str]:
        """The last value of each name in the query."""
        return dict(self.query_items)

    @property
    def has_trailing_slash(self) -> bool:
        """Whether the path ends with a slash."""
        return self.target.partition("?")[0].endswith("/")

    @property
    def is_unix_socket(self) -> bool:
        """Whether it came over a Unix socket, so that open files can travel with it."""
        return self.user is not None


class Exchange:
    """One request and its answer."""

    def __init__(self, connection: ServerConnection, request: HttpRequest) -> None:
        self._connection = connection
        self.request = request
        # What comes from now on belongs to the next request, which may be read ahead.
        self._fds, connection.files = connection.files, []
        self.body_done = trio.Event()
        self.response_started = False
        self.is_ndjson = False
        """Whether the last line of the answer can still report an error."""

    def take_fd(self) -> int | None:
        """The descriptor that came with the request, for the caller to close; None if none came."""
        return self._fds.pop(0) if self._fds else None

    async def close_fds(self) -> None:
        """Closes the files that nobody took."""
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
        """The next part of the request's body; b"" at its end."""
        while not self.body_done.is_set():
            with self._connection.client_timeout():
                event = await self._connection.next_event()
            if isinstance(event, h11.EndOfMessage):
                self.body_done.set()
            elif not isinstance(event, h11.Data):
                raise trio.BrokenResourceError("the client went away")
            elif event.data:
                return bytes(event.data)
        return b""

    async def send_continue(self) -> None:
        """Asks for the body if the client waits for this. Not possible after the answer has
        begun."""
        await self._connection.send_continue()

    async def send_interim_response(self) -> None:
        """Tells the client that the answer comes later. Clients give up when nothing comes for some
        seconds, and each takes this status, which says nothing (RFC 9110, 15.2). HTTP/1.0, as nginx
        speaks it to other servers, does not have it."""
        if not self._connection.is_http10:
            await self._connection.send(h11.InformationalResponse(status_code=100, headers=[]))

    async def iter_body(self) -> AsyncGenerator[Buffer, None]:
        """The request's body as it arrives. Each part is valid until the next one."""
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
        """The whole body. Raises `UsageError` beyond the limit."""
        await self.send_continue()
        body = bytearray()
        while part := await self.read_some():
            body += part
            if len(body) > limit_bytes:
                raise UsageError(
                    "the request's body is too large", f"send at most {limit_bytes // 1024} KiB"
                )
        return bytes(body)

    async def respond(self, status: int, data: bytes, headers: Headers) -> None:
        """Sends a whole answer. If `body` was not read to its end, no other request can follow."""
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
        """Sends the head of an answer. Without a content-length the body is sent in chunks."""
        self.response_started, self.is_ndjson = True, is_ndjson
        await self._connection.send(self._build_head(status, headers))

    def _build_head(self, status: int, headers: Headers) -> h11.Response:
        """A client that waits to send its body may leave it out now, or not (RFC 9110, 10.1.1). So
        it is not known where its next request would begin."""
        close_header = [("connection", "close")] if self._connection.expects_continue else []
        return build_response_head(status, [*headers, *close_header])

    async def write(self, data: bytes, fd: int | None = None) -> None:
        """A part of the answer's body. An open `file` goes along with it."""
        if data:
            await self._connection.send(h11.Data(data=data), fd=fd)

    async def finish(self) -> None:
        """The end of the answer."""
        await self._connection.send(h11.EndOfMessage())

    async def watch_disconnect(self, cancel: Callable[[], None]) -> None:
        """Calls `cancel` when the client goes away after it has sent its request."""
        await self.body_done.wait()
        if await self._connection.read_ahead() == b"":
            cancel()

    async def drain(self) -> None:
        """Reads the rest of the body for a moment."""
        with trio.move_on_after(DRAIN_TIMEOUT_S):
            while await (
                self._connection.discard_some() if self._connection.is_in_body else self.read_some()
            ):
                pass


Handler = Callable[[Exchange], Awaitable[None]]
ErrorHandler = Callable[[Exchange, GossipcacheError], Awaitable[None]]


class _ConnectionLimiter:
    """The places for connections of one user."""

    def __init__(self, limit: int) -> None:
        self._limiter = trio.CapacityLimiter(limit)
        self._idle: dict[trio.CancelScope, float] = {}
        """Connections that wait for their clients, the longest idle first. Each keeps its place
        until this time (monotonic s)."""

    async def acquire(self, borrower: object) -> None:
        """Take a slot, from an idle connection if necessary. Raises `Busy`."""
        limiter = self._limiter
        with suppress(trio.WouldBlock):
            limiter.acquire_on_behalf_of_nowait(borrower)
            return
        # Each waiting connection takes a descriptor.
        if self.close_longest_idle() or self.waiter_count < limiter.total_tokens:
            with trio.move_on_after(SLOT_TIMEOUT_S):
                await limiter.acquire_on_behalf_of(borrower)
                return
        raise Busy(f"cannot accept the request: {limiter.borrowed_tokens} are already running")

    def release(self, borrower: object) -> None:
        self._limiter.release_on_behalf_of(borrower)

    def close_longest_idle(self) -> bool:
        """False if all connections are busy."""
        now = trio.current_time()
        for scope, grace_deadline in self._idle.items():
            if grace_deadline <= now:
                del self._idle[scope]
                scope.cancel()
                return True
        return False

    @property
    def waiter_count(self) -> int:
        """How many connections wait for a place."""
        return self._limiter.statistics().tasks_waiting

    @contextmanager
    def idle_scope(self, timeout_s: float, grace_s: float = 0.0) -> Iterator[trio.CancelScope]:
        """Waits for a client, at most `limit_s`. Makes room if another connection waits, but not
        before `kept_s`."""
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
    """Connections without a slot. A new one always gets in, so stalled ones keep nobody out."""

    def __init__(self) -> None:
        self._hosts: dict[ServerConnection, str] = {}
        """The client address of each connection, oldest first."""

    def add(self, connection: ServerConnection) -> None:
        """Add `wire`. If the pool is full, abort the oldest connection of the busiest address."""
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
    """Runs `handler` for each request until cancelled. `on_error` answers its errors.

    Each user of a Unix socket may have `max_connections`, so that nobody keeps others out. If there
    are as many, a new connection replaces the one that has been idle longest.

    Over TCP, a connection counts against this limit only once `handler` has called
    `Exchange.authenticate` for its current request.

    `tls`: the certificate, if clients speak HTTPS.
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
        """By user; None for all who call over TCP."""
        self._unauthenticated = _UnauthenticatedPool()

    async def serve(
        self,
        listener: trio.SocketListener,
        *,
        is_unix_socket: bool,
        task_status: trio.TaskStatus[None],
    ) -> None:
        """Accepts connections on `listener`. Started when it listens."""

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

        close_in_children(listener.socket)  # a program that runs a node can have workers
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
            _log.exception("a connection failed")  # and nobody else's

    async def _receive_head(self, wire: ServerConnection, timeout_s: float) -> h11.Request | None:
        """The next head; None if the client goes, takes longer than `limit_s`, or has to make room.

        The client may be sending a request at this moment. The status 408 says that nobody read it.
        """
        event: object = None
        try:
            with wire.idle_scope(timeout_s) as waiting:
                event = await wire.next_event()
        except trio.Cancelled:  # the server stops
            await wire.reject(408)
            raise
        if waiting.cancelled_caught:
            await wire.reject(408)
        return event if isinstance(event, h11.Request) else None

    async def _serve_request(
        self, wire: ServerConnection, user: int | None, timeout_s: float
    ) -> bool:
        """Serves the next request. Its head must arrive within `limit_s`. Returns whether another
        request can follow."""
        head = await self._receive_head(wire, timeout_s)
        if head is None:
            return False
        if user is None:
            # A proxy sends the requests of different clients over one connection.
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
            _log.debug("a client went away")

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
            _log.warning("the system refused", exc_info=error)
            await self._on_error(exchange, from_os_error(error))
        except Exception as error:
            _log.exception("a request failed")
            internal_error = GossipcacheError(f"the node met an unexpected {type(error).__name__}")
            await self._on_error(exchange, internal_error)
        except BaseException:  # cancelled, alone or as a group out of a nursery
            stopping = Interrupted("the node is stopping", "start it again and repeat the command")
            with trio.move_on_after(SHUTDOWN_TIMEOUT_S, shield=True), suppress(*DISCONNECT_ERRORS):
                await self._on_error(exchange, stopping)
            raise


class ServerConnection:
    """An h11 connection over a stream."""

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
        """The address of a TCP client."""
        if not is_unix_socket:
            with suppress(OSError):  # The client has already reset the connection.
                self.host = self._socket.getpeername()[0]
        self._stream: trio.abc.Stream = stream
        self.scheme = "http"
        if tls is not None:
            # The handshake is a part of the first `_receive`, and of its time limit.
            self._stream = trio.SSLStream(stream, tls, server_side=True, https_compatible=True)
            self.scheme = "https"
        self._is_unix_socket = is_unix_socket
        self._limiter = limiter
        self._has_slot = False
        self._unauthenticated = unauthenticated
        self.fds: list[int] = []
        """The descriptor that came with the next request. Further ones are closed, so that a user
        cannot take all descriptors of the node."""
        self._h11 = _new_h11_connection()
        self.is_reading_raw_body = False
        """Whether `content` has read a part of a body, and not all of it."""
        self._after_body: bytes | None = None
        """What followed a body that `content` has read to its end."""
        self._buffered_body_bytes = 0
        """So much of this body had come before, and is still in the buffer of h11."""
        self._unsent = b""
        """The bytes that a cancelled `send` has not sent. The next `send` begins with them, or the
        client would get half a message."""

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
        """Waits for the client in the middle of a request. Over TCP this has an end, or such
        clients could take all places. Raises `BrokenResourceError`."""
        if self._is_unix_socket:
            yield
            return
        with self.idle_scope(IDLE_TIMEOUT_S, STALL_GRACE_S) as scope:
            yield
        if scope.cancelled_caught:
            raise trio.BrokenResourceError("the client took too long")

    async def iter_raw_body(self, size: int | None) -> AsyncGenerator[memoryview, None]:
        """The content of a body of this size, or in chunks if that is None. It reads past h11,
        which copies each byte several times. Of a chunked body that has begun to come it gives
        nothing."""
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
            self._h11.receive_data(b"0\r\n" + body.rest)  # h11 reads what follows.
        else:
            self._after_body, self._buffered_body_bytes = bytes(body.rest), len(buffered)

    async def discard_some(self) -> bytes:
        """Reads and forgets what comes next."""
        return await self._receive()

    async def _receive(self) -> bytes:
        """Some bytes; b"" at the end. Keeps open files that come with them."""
        if not self._is_unix_socket:
            return bytes(await self._stream.receive_some(RECEIVE_SIZE_BYTES))
        flags = socket.MSG_CMSG_CLOEXEC
        try:
            data, ancillary, _, _ = await self._socket.recvmsg(
                RECEIVE_SIZE_BYTES, FD_ANCILLARY_BYTES, flags
            )
        except OSError as error:
            raise trio.BrokenResourceError("the connection broke") from error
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
        """Reads what follows the request: b"" if the client has gone."""
        if self._after_body or len(self._h11.trailing_data[0]) > self._buffered_body_bytes:
            # The next request is here. Who sends ever more of them at once must not fill memory.
            await trio.sleep_forever()
        try:
            data = await self._receive()
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return b""
        self._h11.receive_data(data)
        return data

    async def send(self, *events: h11.Event, fd: int | None = None) -> None:
        """Sends all in one write, so that the other side wakes up once. An open `file` goes along
        with the first byte."""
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
        """Returns how many bytes were sent."""
        if self.scheme == "https":
            await self._stream.send_all(data)  # If this is cancelled, the stream is broken.
            return len(data)
        try:
            return await self._socket.sendmsg([data], [] if fd is None else pack_fd(fd))
        except OSError as error:
            raise trio.BrokenResourceError("the connection broke") from error

    @property
    def is_http10(self) -> bool:
        """Whether the client speaks HTTP/1.0."""
        return self._h11.their_http_version == b"1.0"

    @property
    def expects_continue(self) -> bool:
        """Whether the client waits to be asked for the body of its request."""
        return self._h11.they_are_waiting_for_100_continue

    async def send_continue(self) -> None:
        if self.expects_continue:
            await self.send(h11.InformationalResponse(status_code=100, headers=[]))

    async def reject(self, status: int, body: bytes = b"") -> None:
        """Answers a broken or unread request, if that is still possible."""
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
        if self._unsent:  # The client did not take the whole answer in time.
            return False
        if self._after_body is not None and self._h11.our_state is h11.DONE:
            pipelined = self._after_body + self._h11.trailing_data[0][self._buffered_body_bytes :]
            self._h11, self._after_body, self._buffered_body_bytes = _new_h11_connection(), None, 0
            if pipelined:  # No bytes would mean that the client has gone.
                self._h11.receive_data(pipelined)
            return True
        if self._h11.our_state is not h11.DONE or self._h11.their_state is not h11.DONE:
            return False
        self._h11.start_next_cycle()
        return True


def _new_h11_connection() -> h11.Connection:
    return h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_HEAD_BYTES)


class RawBodyReader:
    """Reads the content of a body from a socket. To be called in threads: a socket gives little at
    a time, and the event loop would wake up for each part. `size`: None for a body in chunks (RFC
    9112, 7.1). `begun`: what was read of a body with a size."""

    def __init__(self, fd: int, size: int | None, buffered: bytes) -> None:
        self._fd = fd
        self._poller = select.poll()
        self._poller.register(fd, select.POLLIN)
        self._is_chunked = size is None
        self.unparsed = bytearray(b"\r\n" if size is None else buffered)
        """What was read and not used yet. A line break ends each chunk, and the next one begins
        behind it."""
        self._remaining_bytes = size or 0
        """Missing bytes of the body, or of the current chunk."""
        self._deadline = 0.0
        self.at_eof = False

    def read_into(self, buffer: memoryview) -> int:
        """Fills `buffer`. Returns the number of bytes, which is smaller at the end of the body, or
        if the content comes slowly. Raises `BrokenResourceError`, `RemoteProtocolError`."""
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
        """Whether more content follows. Reads the length of the next chunk if needed."""
        while not self._remaining_bytes and not self.at_eof:
            if not self._is_chunked:
                self.at_eof = True
            elif end := self.unparsed.find(b"\n", 2) + 1:
                self._remaining_bytes = _parse_chunk_size(bytes(self.unparsed[:end]))
                self.at_eof = not self._remaining_bytes
                del self.unparsed[:end]
            elif len(self.unparsed) > MAX_CHUNK_HEADER_BYTES:
                raise h11.RemoteProtocolError("a chunk without a length")
            else:
                head = memoryview(bytearray(MAX_CHUNK_HEADER_BYTES))
                self.unparsed += head[: self._receive_into(head)]
        return not self.at_eof

    def _receive_into(self, buffer: memoryview) -> int:
        """Raises `BlockingIOError` if the time is over and nothing has come."""
        while True:
            try:
                count = os.readv(self._fd, [buffer])
            except BlockingIOError:
                left_s = self._deadline - time.monotonic()
                if left_s <= 0 or not self._poller.poll(1000 * left_s):
                    raise
            except OSError as error:
                raise trio.BrokenResourceError("the connection broke") from error
            else:
                if not count:
                    raise trio.BrokenResourceError("the client went away")
                return count


def _first_of(error: Exception) -> Exception:
    """The first error of several tasks that worked on one request."""
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return error


async def close_in_thread(close: Callable[[], object]) -> None:
    """Closes a file that came from a user. Its file system can keep close(2) waiting for ever, as
    with FUSE. So this happens in a thread, and a cancelled caller does not wait for it."""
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
    """A host as it stands in a request or an origin, with its port. Clients leave out the usual one
    (RFC 9110, 7.2)."""
    default_port = "443" if scheme == "https" else "80"
    return host if re.search(r":\d+$", host) else f"{host}:{default_port}"


def _parse_chunk_size(header: bytes) -> int:
    """The length in the line before a chunk, which follows the end of the chunk before."""
    match = _CHUNK_HEADER.fullmatch(header)
    if match is None:
        raise h11.RemoteProtocolError("a chunk without a length")
    return int(match[1], 16)


def parse_request(head: h11.Request, user: int | None, scheme: str) -> HttpRequest:
    if len(head.target) > MAX_TARGET_BYTES:
        raise h11.RemoteProtocolError("a target that is too long", error_status_hint=414)
    target = bytes(head.target).decode("ascii", "replace")
    raw_path, _, query = target.partition("?")
    try:
        pairs = parse_qsl(
            query, keep_blank_values=True, errors="strict", max_num_fields=MAX_QUERY_PARAMS
        )
        path = tuple(unquote(part, errors="strict") for part in raw_path.strip("/").split("/"))
    except ValueError as error:
        raise h11.RemoteProtocolError("a malformed target") from error
    # Repeated lines form one list (RFC 9110, 5.3). Keeping only the last would drop a condition.
    lines: dict[bytes, list[bytes]] = {}
    for name, value in head.headers:
        lines.setdefault(bytes(name), []).append(value)
    headers = {
        name.decode("ascii"): b",".join(values).decode("latin-1") for name, values in lines.items()
    }
    if {"content-length", "transfer-encoding"} <= headers.keys():
        # A proxy that goes by the other one would take a part of the body for the next request.
        raise h11.RemoteProtocolError("a body with two lengths")
    method = bytes(head.method).decode("ascii")
    return HttpRequest(method, path, tuple(pairs), headers, user, target, scheme)


def build_response_head(status: int, headers: Headers) -> h11.Response:
    """The head of an answer. Some clients ignore an error without a reason phrase."""
    encoded = [(name.encode(), _encode_header_value(text)) for name, text in headers]
    return h11.Response(
        status_code=status, headers=encoded, reason=HTTPStatus(status).phrase.encode()
    )


def _encode_header_value(text: str) -> bytes:
    """The value of a header. Users choose some of them, such as the type of a file, and not all
    that they can choose has a place in a header."""
    return _CONTROL_CHARS.sub(b" ", text.encode("latin-1", "replace")).strip()


def parse_uint(text: str | None) -> int | None:
    """The number that a client gave. None: it is no number, or longer than any that has a use."""
    return int(text) if text and text.isdecimal() and len(text) <= MAX_INT_DIGITS else None


def decode_json(data: Buffer, kind: type[T]) -> T:
    """The value in JSON that others have written. Raises `msgspec.DecodeError`."""
    try:
        return msgspec.json.decode(data, type=kind)
    except RecursionError as error:
        raise msgspec.DecodeError("it is nested too deeply") from error


def status_for_error(error: GossipcacheError) -> int:
    """The status of an answer that reports `error`."""
    return _STATUS_BY_ERROR_CODE.get(error.code, 500)


async def send_content(
    exchange: Exchange,
    size: int,
    etag: str,
    headers: Headers,
    open_range: Callable[[int, int], AbstractAsyncContextManager[AsyncIterator[bytes]]],
) -> None:
    """Answers GET or HEAD with content of `size` bytes, or with the range that the client wants.
    `chunks` gives the bytes from one offset to before another.

    An error before the first bytes is the answer. An error after them breaks the answer off.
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
    """The range that the client wants of `size` bytes; see `parse_range`. None: all of it, also if
    the client has begun to read other content (RFC 9110, 13.1.5)."""
    is_same = request.headers.get("if-range") in (None, etag)
    return parse_range(request.headers.get("range"), size) if is_same else None


def parse_range(header: str | None, size: int) -> tuple[int, int] | None:
    """The single range (start, stop) that `header` asks of `size` bytes (RFC 9110, 14.1.2).

    None: no range, or one of a form that may be ignored. An empty range (start == stop) means
    that nothing of it can be had.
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
    """Writes the latest progress from time to time."""

    def __init__(self, write: Callable[[bytes], Awaitable[None]]) -> None:
        self._write = write
        self._latest: Progress | None = None
        self._wakeup = trio.Event()
        self._finished = trio.Event()

    def report(self, progress: Progress) -> None:
        """Notes the latest progress."""
        self._latest = progress
        self._wakeup.set()

    async def run(self, operation: Callable[[ProgressCallback], Awaitable[R]]) -> R:
        """Runs `verb`, writes its progress, and returns its result. Raises its errors."""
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
    """Writes the results of a batch, several lines at once if possible."""

    def __init__(self, write: Callable[[bytes], Awaitable[None]]) -> None:
        self._write = write
        self._pending: list[bytes] = []
        self._wakeup = trio.Event()
        self.count = 0
        self.failed = 0

    def report(self, index: int, outcome: BatchItemResult) -> None:
        """The entry with this number has ended."""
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
        """Runs `verb`, and writes what it notes."""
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
    """`value` as one line of JSON. It may contain structs and dataclasses."""
    try:
        return msgspec.json.encode(value) + b"\n"
    except UnicodeEncodeError:  # a path that is no text
        return json.dumps(msgspec.to_builtins(value)).encode() + b"\n"


def encode_error_line(error: GossipcacheError) -> bytes:
    """An error as one line of JSON, as clients expect it."""
    return encode_line({"error": _error_fields(error)})


def _error_fields(error: GossipcacheError) -> dict[str, str]:
    return {"code": error.code, "message": error.message, "hint": error.hint}
