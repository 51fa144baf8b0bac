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
from gossipcache.model.results import Outcome, Progress, ReportProgress
from gossipcache.system.fd_passing import ROOM_BYTES, files_in, user_of, with_file
from gossipcache.system.filesystem import Buffer
from gossipcache.system.fork_safety import close_in_children

MAX_HEAD_BYTES = 32 * 1024
MAX_TARGET_BYTES = 16 * 1024
MAX_PAIRS = 64
"""Most names in a query."""
MAX_JSON_BYTES = 64 * 1024
MAX_DIGITS = 20
"""Of a number in a request."""
MAX_CONNECTIONS = 256
MAX_UNAUTHENTICATED = 256
"""TCP connections without valid credentials. They do not count against `MAX_CONNECTIONS`."""
AUTH_FAILURE_DELAY_S = 0.5
RECEIVE_BYTES = 256 * 1024
UPLOAD_BYTES = 4 * 2**20
"""What an upload hands over at once, unless this takes longer than `UPLOAD_PART_S`."""
UPLOAD_PART_S = 0.05
GATHERED_BYTES = 2**20
"""What an upload over TLS hands over at once. TLS gives 16 KiB at a time, and each part costs a
thread."""
MAX_CHUNK_HEAD_BYTES = 64
SEND_BYTES = 256 * 1024
"""What a client over TCP must take within `IDLE_TIMEOUT_S`."""
SEND_BUFFER_BYTES = 2**20
"""For a Unix socket, so that both sides can work at the same time."""
IDLE_TIMEOUT_S = 60.0
SLOT_TIMEOUT_S = 10.0
"""How long a new connection waits while all others are busy."""
STALL_S = 5.0
"""A client over TCP that neither sends nor takes anything for this long gives its place to a new
one, if there is none left."""
HEAD_TIMEOUT_S = 10.0
"""How long a TCP connection may take for its first request, since its token is not known yet."""
GOODBYE_S = 0.5
"""How long a stopping server tries to tell its clients."""
DRAIN_S = 1.0
"""After an early answer, the rest of the body is read for this long, so that the answer arrives."""

_STATUS = {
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

NDJSON = ("content-type", "application/x-ndjson")
INTERVAL_S = 0.1

_log = logging.getLogger("gossipcache.daemon")

_CONTROLS = re.compile(rb"[\x00-\x1f\x7f]")
_CHUNK_HEAD = re.compile(rb"\r\n([0-9A-Fa-f]{1,16})[ \t]*(;[^\r\n]*)?\r\n")
"""The end of a chunk, and the length of the next one. No proxy must read another length."""

_CLIENT_GONE = (trio.BrokenResourceError, trio.ClosedResourceError, h11.ProtocolError)

R = TypeVar("R")
T = TypeVar("T")
Headers = Sequence[tuple[str, str]]


@dataclass(frozen=True, slots=True)
class Request:
    """The head of a request."""

    method: str
    path: tuple[str, ...]
    """The decoded segments, so that a `/` in a cid is data. Without a slash at the end."""
    pairs: tuple[tuple[str, str], ...]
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
        return dict(self.pairs)

    @property
    def names_folder(self) -> bool:
        """Whether the path ends with a slash."""
        return self.target.partition("?")[0].endswith("/")

    @property
    def is_local(self) -> bool:
        """Whether it came over a Unix socket, so that open files can travel with it."""
        return self.user is not None


class Exchange:
    """One request and its answer."""

    def __init__(self, wire: _Wire, request: Request) -> None:
        self._wire = wire
        self.request = request
        # What comes from now on belongs to the next request, which may be read ahead.
        self._files, wire.files = wire.files, []
        self.body_done = trio.Event()
        self.started = False
        self.ends_in_line = False
        """Whether the last line of the answer can still report an error."""

    def take_file(self) -> int | None:
        """The descriptor that came with the request, for the caller to close; None if none came."""
        return self._files.pop(0) if self._files else None

    async def close_files(self) -> None:
        """Closes the files that nobody took."""
        await _close(self._files)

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
                _log.warning("authentication failed", extra={"fields": {"client": self._wire.host}})
                # Delay only this response: blocking the address would lock out its other clients.
                await trio.sleep(AUTH_FAILURE_DELAY_S)
            raise
        await self._wire.acquire_slot()
        return result

    async def read_some(self) -> bytes:
        """The next part of the request's body; b"" at its end."""
        while not self.body_done.is_set():
            with self._wire.patience():
                event = await self._wire.next_event()
            if isinstance(event, h11.EndOfMessage):
                self.body_done.set()
            elif not isinstance(event, h11.Data):
                raise trio.BrokenResourceError("the client went away")
            elif event.data:
                return bytes(event.data)
        return b""

    async def invite_body(self) -> None:
        """Asks for the body if the client waits for this. Not possible after the answer has
        begun."""
        await self._wire.invite_body()

    async def ask_for_patience(self) -> None:
        """Tells the client that the answer comes later. Clients give up when nothing comes for some
        seconds, and each takes this status, which says nothing (RFC 9110, 15.2). HTTP/1.0, as nginx
        speaks it to other servers, does not have it."""
        if not self._wire.is_old:
            await self._wire.send(h11.InformationalResponse(status_code=100, headers=[]))

    async def body(self) -> AsyncGenerator[Buffer, None]:
        """The request's body as it arrives. Each part is valid until the next one."""
        await self.invite_body()
        headers = self.request.headers
        size = int(headers["content-length"]) if "content-length" in headers else None
        is_plain = self._wire.scheme == "http"
        if is_plain and (size is not None or headers.get("transfer-encoding") == "chunked"):
            async with aclosing(self._wire.content(size)) as contents:
                async for content in contents:
                    yield content  # noqa: ASYNC119 (no cancel scope)
            if size is not None:
                self.body_done.set()
        gathered, least_bytes = bytearray(), 1 if is_plain else GATHERED_BYTES
        while part := await self.read_some():
            gathered += part
            if len(gathered) >= least_bytes:
                yield gathered
                gathered = bytearray()
        if gathered:
            yield gathered

    async def read_body(self, limit_bytes: int = MAX_JSON_BYTES) -> bytes:
        """The whole body. Raises `UsageError` beyond the limit."""
        await self.invite_body()
        whole = bytearray()
        while part := await self.read_some():
            whole += part
            if len(whole) > limit_bytes:
                raise UsageError(
                    "the request's body is too large", f"send at most {limit_bytes // 1024} KiB"
                )
        return bytes(whole)

    async def respond(self, status: int, data: bytes, headers: Headers) -> None:
        """Sends a whole answer. If `body` was not read to its end, no other request can follow."""
        self.started = True
        length = ("content-length", str(len(data)))
        ends = [("connection", "close")] if self._wire.is_in_body else []
        events: list[h11.Event] = [self._head(status, [*headers, length, *ends])]
        if self.request.method != "HEAD":
            events.append(h11.Data(data=data))
        await self._wire.send(*events, h11.EndOfMessage())

    async def start(self, status: int, headers: Headers, *, in_lines: bool = False) -> None:
        """Sends the head of an answer. Without a content-length the body is sent in chunks."""
        self.started, self.ends_in_line = True, in_lines
        await self._wire.send(self._head(status, headers))

    def _head(self, status: int, headers: Headers) -> h11.Response:
        """A client that waits to send its body may leave it out now, or not (RFC 9110, 10.1.1). So
        it is not known where its next request would begin."""
        ends = [("connection", "close")] if self._wire.is_waited_for else []
        return _head(status, [*headers, *ends])

    async def write(self, data: bytes, file: int | None = None) -> None:
        """A part of the answer's body. An open `file` goes along with it."""
        if data:
            await self._wire.send(h11.Data(data=data), file=file)

    async def finish(self) -> None:
        """The end of the answer."""
        await self._wire.send(h11.EndOfMessage())

    async def watch(self, cancel: Callable[[], None]) -> None:
        """Calls `cancel` when the client goes away after it has sent its request."""
        await self.body_done.wait()
        if await self._wire.read_ahead() == b"":
            cancel()

    async def drain(self) -> None:
        """Reads the rest of the body for a moment."""
        with trio.move_on_after(DRAIN_S):
            while await (self._wire.skip() if self._wire.is_in_body else self.read_some()):
                pass


Handler = Callable[[Exchange], Awaitable[None]]
ErrorHandler = Callable[[Exchange, GossipcacheError], Awaitable[None]]


class _Slots:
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
        if self.close_longest_idle() or self.waiting < limiter.total_tokens:
            with trio.move_on_after(SLOT_TIMEOUT_S):
                await limiter.acquire_on_behalf_of(borrower)
                return
        raise Busy(f"cannot accept the request: {limiter.borrowed_tokens} are already running")

    def release(self, borrower: object) -> None:
        self._limiter.release_on_behalf_of(borrower)

    def close_longest_idle(self) -> bool:
        """False if all connections are busy."""
        now = trio.current_time()
        for waiting, kept_until in self._idle.items():
            if kept_until <= now:
                del self._idle[waiting]
                waiting.cancel()
                return True
        return False

    @property
    def waiting(self) -> int:
        """How many connections wait for a place."""
        return self._limiter.statistics().tasks_waiting

    @contextmanager
    def idle(self, limit_s: float, kept_s: float = 0.0) -> Iterator[trio.CancelScope]:
        """Waits for a client, at most `limit_s`. Makes room if another connection waits, but not
        before `kept_s`."""
        now = trio.current_time()
        waiting = trio.CancelScope(deadline=now + limit_s)
        self._idle[waiting] = now + kept_s
        if self.waiting:
            self.close_longest_idle()
        try:
            with waiting:
                yield waiting
        finally:
            self._idle.pop(waiting, None)


class _UnauthenticatedPool:
    """Connections without a slot. A new one always gets in, so stalled ones keep nobody out."""

    def __init__(self) -> None:
        self._hosts: dict[_Wire, str] = {}
        """The client address of each connection, oldest first."""

    def add(self, wire: _Wire) -> None:
        """Add `wire`. If the pool is full, abort the oldest connection of the busiest address."""
        self.discard(wire)
        if len(self._hosts) >= MAX_UNAUTHENTICATED:
            counts = Counter(self._hosts.values())
            victim = max(self._hosts, key=lambda one: counts[one.host])
            self.discard(victim)
            victim.abort()
        self._hosts[wire] = wire.host

    def discard(self, wire: _Wire) -> None:
        self._hosts.pop(wire, None)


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
        self._slots: dict[int | None, _Slots] = {}
        """By user; None for all who call over TCP."""
        self._unauthenticated = _UnauthenticatedPool()

    async def serve(
        self, listener: trio.SocketListener, *, is_local: bool, task_status: trio.TaskStatus[None]
    ) -> None:
        """Accepts connections on `listener`. Started when it listens."""

        async def connection(stream: trio.SocketStream) -> None:
            close_in_children(stream.socket)
            user = None
            if is_local:
                stream.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
                user = user_of(stream.getsockopt)
            slots = self._slots.setdefault(user, _Slots(self._max_connections))
            wire = _Wire(stream, is_local, slots, self._unauthenticated, self._tls)
            try:
                with wire.cancel_scope:
                    await self._serve_connection(wire, user)
            finally:
                wire.release_slot()
                await trio.aclose_forcefully(stream)
                await _close(wire.files)

        close_in_children(listener.socket)  # a program that runs a node can have workers
        async with trio.open_nursery() as nursery:
            await nursery.start(trio.serve_listeners, connection, [listener])
            task_status.started()

    async def _serve_connection(self, wire: _Wire, user: int | None) -> None:
        is_local = user is not None
        try:
            if is_local:
                await wire.acquire_slot()
            else:
                self._unauthenticated.add(wire)
            limit_s = IDLE_TIMEOUT_S if is_local else HEAD_TIMEOUT_S
            while await self._serve_request(wire, user, limit_s):
                limit_s = IDLE_TIMEOUT_S
        except Busy as error:
            await wire.refuse(503, error_line(error))
        except h11.RemoteProtocolError as error:
            await wire.refuse(error.error_status_hint)
        except _CLIENT_GONE:
            pass
        except Exception:
            _log.exception("a connection failed")  # and nobody else's

    async def _next_request(self, wire: _Wire, limit_s: float) -> h11.Request | None:
        """The next head; None if the client goes, takes longer than `limit_s`, or has to make room.

        The client may be sending a request at this moment. The status 408 says that nobody read it.
        """
        event: object = None
        try:
            with wire.idle(limit_s) as waiting:
                event = await wire.next_event()
        except trio.Cancelled:  # the server stops
            await wire.refuse(408)
            raise
        if waiting.cancelled_caught:
            await wire.refuse(408)
        return event if isinstance(event, h11.Request) else None

    async def _serve_request(self, wire: _Wire, user: int | None, limit_s: float) -> bool:
        """Serves the next request. Its head must arrive within `limit_s`. Returns whether another
        request can follow."""
        head = await self._next_request(wire, limit_s)
        if head is None:
            return False
        if user is None:
            # A proxy sends the requests of different clients over one connection.
            wire.release_slot()
            self._unauthenticated.add(wire)
        exchange = Exchange(wire, _request(head, user, wire.scheme))
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(exchange.watch, nursery.cancel_scope.cancel)
                if not wire.has_body(head):
                    await exchange.drain()
                await self._answer(exchange)
                nursery.cancel_scope.cancel()
        finally:
            await exchange.close_files()
        if nursery.cancel_scope.cancelled_caught and not wire.answered:
            return False
        await exchange.drain()
        return wire.start_next_cycle()

    async def _answer(self, exchange: Exchange) -> None:
        try:
            await self._answer_or_fail(exchange)
        except _CLIENT_GONE:
            _log.debug("a client went away")

    async def _answer_or_fail(self, exchange: Exchange) -> None:
        try:
            try:
                await self._handler(exchange)
            except ExceptionGroup as group:
                raise _first_of(group) from group
        except GossipcacheError as error:
            await self._on_error(exchange, error)
        except _CLIENT_GONE:
            raise
        except OSError as error:
            _log.warning("the system refused", exc_info=error)
            await self._on_error(exchange, from_os_error(error))
        except Exception as error:
            _log.exception("a request failed")
            bug = GossipcacheError(f"the node met an unexpected {type(error).__name__}")
            await self._on_error(exchange, bug)
        except BaseException:  # cancelled, alone or as a group out of a nursery
            stopping = Interrupted("the node is stopping", "start it again and repeat the command")
            with trio.move_on_after(GOODBYE_S, shield=True), suppress(*_CLIENT_GONE):
                await self._on_error(exchange, stopping)
            raise


class _Wire:
    """An h11 connection over a stream."""

    def __init__(
        self,
        stream: trio.SocketStream,
        is_local: bool,
        slots: _Slots,
        unauthenticated: _UnauthenticatedPool,
        tls: ssl.SSLContext | None,
    ) -> None:
        self._socket = stream.socket
        self.cancel_scope = trio.CancelScope()
        self.host = ""
        """The address of a TCP client."""
        if not is_local:
            with suppress(OSError):  # The client has already reset the connection.
                self.host = self._socket.getpeername()[0]
        self._stream: trio.abc.Stream = stream
        self.scheme = "http"
        if tls is not None:
            # The handshake is a part of the first `_receive`, and of its time limit.
            self._stream = trio.SSLStream(stream, tls, server_side=True, https_compatible=True)
            self.scheme = "https"
        self._is_local = is_local
        self._slots = slots
        self._has_slot = False
        self._unauthenticated = unauthenticated
        self.files: list[int] = []
        """The descriptor that came with the next request. Further ones are closed, so that a user
        cannot take all descriptors of the node."""
        self._http = _connection()
        self.is_in_body = False
        """Whether `content` has read a part of a body, and not all of it."""
        self._behind: bytes | None = None
        """What followed a body that `content` has read to its end."""
        self._begun_bytes = 0
        """So much of this body had come before, and is still in the buffer of h11."""
        self._unsent = b""
        """The bytes that a cancelled `send` has not sent. The next `send` begins with them, or the
        client would get half a message."""

    async def acquire_slot(self) -> None:
        """Count the connection as authenticated. Raises `Busy`."""
        self._unauthenticated.discard(self)
        try:
            await self._slots.acquire(self)
        except Busy:
            if not self._is_local:
                self._unauthenticated.add(self)
            raise
        self._has_slot = True

    def release_slot(self) -> None:
        """Stop counting the connection against any limit."""
        self._unauthenticated.discard(self)
        if self._has_slot:
            self._has_slot = False
            self._slots.release(self)

    def abort(self) -> None:
        """Close the connection without waiting for the client."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)  # so that even a shielded send fails
        self.cancel_scope.cancel()

    def idle(self, limit_s: float, kept_s: float = 0.0) -> AbstractContextManager[trio.CancelScope]:
        """Limit a wait for the client; see `_Slots.idle`."""
        return self._slots.idle(limit_s, kept_s) if self._has_slot else trio.move_on_after(limit_s)

    @contextmanager
    def patience(self) -> Iterator[None]:
        """Waits for the client in the middle of a request. Over TCP this has an end, or such
        clients could take all places. Raises `BrokenResourceError`."""
        if self._is_local:
            yield
            return
        with self.idle(IDLE_TIMEOUT_S, STALL_S) as waiting:
            yield
        if waiting.cancelled_caught:
            raise trio.BrokenResourceError("the client took too long")

    async def content(self, size: int | None) -> AsyncGenerator[memoryview, None]:
        """The content of a body of this size, or in chunks if that is None. It reads past h11,
        which copies each byte several times. Of a chunked body that has begun to come it gives
        nothing."""
        begun = self._http.trailing_data[0]
        if size is None and begun:
            return
        self.is_in_body = True
        body = _Body(self._socket.fileno(), size, begun)
        room = UPLOAD_BYTES if size is None else min(max(size, 1), UPLOAD_BYTES)
        buffer = memoryview(bytearray(room))
        while not body.has_ended:
            if count := await trio.to_thread.run_sync(body.read_into, buffer):
                yield buffer[:count]
            elif not body.has_ended:
                with self.patience():
                    await trio.lowlevel.wait_readable(self._socket)
        self.is_in_body = False
        if size is None:
            self._http.receive_data(b"0\r\n" + body.rest)  # h11 reads what follows.
        else:
            self._behind, self._begun_bytes = bytes(body.rest), len(begun)

    async def skip(self) -> bytes:
        """Reads and forgets what comes next."""
        return await self._receive()

    async def _receive(self) -> bytes:
        """Some bytes; b"" at the end. Keeps open files that come with them."""
        if not self._is_local:
            return bytes(await self._stream.receive_some(RECEIVE_BYTES))
        flags = socket.MSG_CMSG_CLOEXEC
        try:
            data, others, _, _ = await self._socket.recvmsg(RECEIVE_BYTES, ROOM_BYTES, flags)
        except OSError as error:
            raise trio.BrokenResourceError("the connection broke") from error
        self.files += files_in(others)
        if len(self.files) > 1:
            excess, self.files = self.files[1:], self.files[:1]
            await _close(excess)
        return data

    async def next_event(self) -> object:
        while (event := self._http.next_event()) is h11.NEED_DATA:
            self._http.receive_data(await self._receive())
        return event

    async def read_ahead(self) -> bytes:
        """Reads what follows the request: b"" if the client has gone."""
        if self._behind or len(self._http.trailing_data[0]) > self._begun_bytes:
            # The next request is here. Who sends ever more of them at once must not fill memory.
            await trio.sleep_forever()
        try:
            data = await self._receive()
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return b""
        self._http.receive_data(data)
        return data

    async def send(self, *events: h11.Event, file: int | None = None) -> None:
        """Sends all in one write, so that the other side wakes up once. An open `file` goes along
        with the first byte."""
        parts = [
            part for event in events for part in self._http.send_with_data_passthrough(event) or ()
        ]
        if self._unsent:
            parts.insert(0, self._unsent)
        data, sent = memoryview(parts[0] if len(parts) == 1 else b"".join(parts)), 0
        step = len(data) if self._is_local else SEND_BYTES
        try:
            while sent < len(data):
                stop = min(sent + step, len(data))
                with self.patience():
                    while sent < stop:
                        sent += await self._send_some(data[sent:stop], file)
                        file = None
        finally:
            self._unsent = bytes(data[sent:])

    async def _send_some(self, data: memoryview, file: int | None) -> int:
        """Returns how many bytes were sent."""
        if self.scheme == "https":
            await self._stream.send_all(data)  # If this is cancelled, the stream is broken.
            return len(data)
        try:
            return await self._socket.sendmsg([data], [] if file is None else with_file(file))
        except OSError as error:
            raise trio.BrokenResourceError("the connection broke") from error

    @property
    def is_old(self) -> bool:
        """Whether the client speaks HTTP/1.0."""
        return self._http.their_http_version == b"1.0"

    @property
    def is_waited_for(self) -> bool:
        """Whether the client waits to be asked for the body of its request."""
        return self._http.they_are_waiting_for_100_continue

    async def invite_body(self) -> None:
        if self.is_waited_for:
            await self.send(h11.InformationalResponse(status_code=100, headers=[]))

    async def refuse(self, status: int, body: bytes = b"") -> None:
        """Answers a broken or unread request, if that is still possible."""
        if self._http.our_state not in (h11.IDLE, h11.SEND_RESPONSE):
            return
        headers = [("content-length", str(len(body))), ("connection", "close")]
        head = _head(status, headers)
        with trio.move_on_after(GOODBYE_S, shield=True), suppress(*_CLIENT_GONE):
            await self.send(head, h11.Data(data=body), h11.EndOfMessage())

    def has_body(self, head: h11.Request) -> bool:
        names = {bytes(name) for name, _ in head.headers}
        return bool(names & {b"content-length", b"transfer-encoding"})

    @property
    def answered(self) -> bool:
        return self._http.our_state in (h11.DONE, h11.MUST_CLOSE)

    def start_next_cycle(self) -> bool:
        if self._unsent:  # The client did not take the whole answer in time.
            return False
        if self._behind is not None and self._http.our_state is h11.DONE:
            follows = self._behind + self._http.trailing_data[0][self._begun_bytes :]
            self._http, self._behind, self._begun_bytes = _connection(), None, 0
            if follows:  # No bytes would mean that the client has gone.
                self._http.receive_data(follows)
            return True
        if self._http.our_state is not h11.DONE or self._http.their_state is not h11.DONE:
            return False
        self._http.start_next_cycle()
        return True


def _connection() -> h11.Connection:
    return h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_HEAD_BYTES)


class _Body:
    """Reads the content of a body from a socket. To be called in threads: a socket gives little at
    a time, and the event loop would wake up for each part. `size`: None for a body in chunks (RFC
    9112, 7.1). `begun`: what was read of a body with a size."""

    def __init__(self, descriptor: int, size: int | None, begun: bytes) -> None:
        self._descriptor = descriptor
        self._waiting = select.poll()
        self._waiting.register(descriptor, select.POLLIN)
        self._is_chunked = size is None
        self.rest = bytearray(b"\r\n" if size is None else begun)
        """What was read and not used yet. A line break ends each chunk, and the next one begins
        behind it."""
        self._left = size or 0
        """Missing bytes of the body, or of the current chunk."""
        self._until = 0.0
        self.has_ended = False

    def read_into(self, buffer: memoryview) -> int:
        """Fills `buffer`. Returns the number of bytes, which is smaller at the end of the body, or
        if the content comes slowly. Raises `BrokenResourceError`, `RemoteProtocolError`."""
        filled, self._until = 0, time.monotonic() + UPLOAD_PART_S
        with suppress(BlockingIOError):
            while filled < len(buffer) and self._has_more():
                free = buffer[filled : filled + self._left]
                if count := min(len(free), len(self.rest)):
                    free[:count] = self.rest[:count]
                    del self.rest[:count]
                else:
                    count = self._receive_into(free)
                self._left -= count
                filled += count
        return filled

    def _has_more(self) -> bool:
        """Whether more content follows. Reads the length of the next chunk if needed."""
        while not self._left and not self.has_ended:
            if not self._is_chunked:
                self.has_ended = True
            elif end := self.rest.find(b"\n", 2) + 1:
                self._left = _chunk_length(bytes(self.rest[:end]))
                self.has_ended = not self._left
                del self.rest[:end]
            elif len(self.rest) > MAX_CHUNK_HEAD_BYTES:
                raise h11.RemoteProtocolError("a chunk without a length")
            else:
                head = memoryview(bytearray(MAX_CHUNK_HEAD_BYTES))
                self.rest += head[: self._receive_into(head)]
        return not self.has_ended

    def _receive_into(self, buffer: memoryview) -> int:
        """Raises `BlockingIOError` if the time is over and nothing has come."""
        while True:
            try:
                count = os.readv(self._descriptor, [buffer])
            except BlockingIOError:
                left_s = self._until - time.monotonic()
                if left_s <= 0 or not self._waiting.poll(1000 * left_s):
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


async def close_aside(close: Callable[[], object]) -> None:
    """Closes a file that came from a user. Its file system can keep close(2) waiting for ever, as
    with FUSE. So this happens in a thread, and a cancelled caller does not wait for it."""
    closed, token = trio.Event(), trio.lowlevel.current_trio_token()

    def tell(_result: object) -> None:
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(closed.set)

    trio.lowlevel.start_thread_soon(close, tell)
    await closed.wait()


async def _close(files: list[int]) -> None:
    while files:
        await close_aside(partial(os.close, files.pop()))


def with_port(host: str, scheme: str) -> str:
    """A host as it stands in a request or an origin, with its port. Clients leave out the usual one
    (RFC 9110, 7.2)."""
    usual = "443" if scheme == "https" else "80"
    return host if re.search(r":\d+$", host) else f"{host}:{usual}"


def _chunk_length(head: bytes) -> int:
    """The length in the line before a chunk, which follows the end of the chunk before."""
    found = _CHUNK_HEAD.fullmatch(head)
    if found is None:
        raise h11.RemoteProtocolError("a chunk without a length")
    return int(found[1], 16)


def _request(head: h11.Request, user: int | None, scheme: str) -> Request:
    if len(head.target) > MAX_TARGET_BYTES:
        raise h11.RemoteProtocolError("a target that is too long", error_status_hint=414)
    target = bytes(head.target).decode("ascii", "replace")
    way, _, query = target.partition("?")
    try:
        pairs = parse_qsl(query, keep_blank_values=True, errors="strict", max_num_fields=MAX_PAIRS)
        path = tuple(unquote(part, errors="strict") for part in way.strip("/").split("/"))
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
    return Request(method, path, tuple(pairs), headers, user, target, scheme)


def _head(status: int, headers: Headers) -> h11.Response:
    """The head of an answer. Some clients ignore an error without a reason phrase."""
    sendable = [(name.encode(), _sendable(text)) for name, text in headers]
    return h11.Response(
        status_code=status, headers=sendable, reason=HTTPStatus(status).phrase.encode()
    )


def _sendable(text: str) -> bytes:
    """The value of a header. Users choose some of them, such as the type of a file, and not all
    that they can choose has a place in a header."""
    return _CONTROLS.sub(b" ", text.encode("latin-1", "replace")).strip()


def read_number(text: str | None) -> int | None:
    """The number that a client gave. None: it is no number, or longer than any that has a use."""
    return int(text) if text and text.isdecimal() and len(text) <= MAX_DIGITS else None


def read_json(data: Buffer, kind: type[T]) -> T:
    """The value in JSON that others have written. Raises `msgspec.DecodeError`."""
    try:
        return msgspec.json.decode(data, type=kind)
    except RecursionError as error:
        raise msgspec.DecodeError("it is nested too deeply") from error


def status_of(error: GossipcacheError) -> int:
    """The status of an answer that reports `error`."""
    return _STATUS.get(error.code, 500)


async def send_ranged(
    exchange: Exchange,
    size: int,
    etag: str,
    headers: Headers,
    chunks: Callable[[int, int], AbstractAsyncContextManager[AsyncIterator[bytes]]],
) -> None:
    """Answers GET or HEAD with content of `size` bytes, or with the range that the client wants.
    `chunks` gives the bytes from one offset to before another.

    An error before the first bytes is the answer. An error after them breaks the answer off.
    """
    headers = [("etag", etag), ("accept-ranges", "bytes"), *headers]
    wanted = wanted_range(exchange.request, size, etag)
    start, stop = wanted or (0, size)
    if wanted is not None and start == stop:
        await exchange.respond(416, b"", [("content-range", f"bytes */{size}")])
        return
    if wanted is not None:
        headers.append(("content-range", f"bytes {start}-{stop - 1}/{size}"))
    headers.append(("content-length", str(stop - start)))
    status = 200 if wanted is None else 206
    if exchange.request.method != "HEAD":
        async with chunks(start, stop) as parts:
            async for part in parts:
                if not exchange.started:
                    await exchange.start(status, headers)
                await exchange.write(part)
    if not exchange.started:
        await exchange.start(status, headers)
    await exchange.finish()


def wanted_range(request: Request, size: int, etag: str) -> tuple[int, int] | None:
    """The range that the client wants of `size` bytes; see `byte_range`. None: all of it, also if
    the client has begun to read other content (RFC 9110, 13.1.5)."""
    is_same = request.headers.get("if-range") in (None, etag)
    return byte_range(request.headers.get("range"), size) if is_same else None


def byte_range(header: str | None, size: int) -> tuple[int, int] | None:
    """The single range (start, stop) that `header` asks of `size` bytes (RFC 9110, 14.1.2).

    None: no range, or one of a form that may be ignored. An empty range (start == stop) means
    that nothing of it can be had.
    """
    unit, _, spec = (header or "").partition("=")
    first, dash, last = spec.strip().partition("-")
    if unit.strip().lower() != "bytes" or not dash:
        return None
    start, end = read_number(first), read_number(last)
    if (first and start is None) or (last and end is None):
        return None
    if start is None:
        return None if end is None else (max(0, size - end), size)
    if end is not None and end < start:
        return None
    stop = size if end is None else min(size, end + 1)
    return (start, stop) if start < stop else (size, size)


class ProgressLines:
    """Writes the latest progress from time to time."""

    def __init__(self, write: Callable[[bytes], Awaitable[None]]) -> None:
        self._write = write
        self._latest: Progress | None = None
        self._news = trio.Event()
        self._finished = trio.Event()

    def note(self, progress: Progress) -> None:
        """Notes the latest progress."""
        self._latest = progress
        self._news.set()

    async def around(self, verb: Callable[[ReportProgress], Awaitable[R]]) -> R:
        """Runs `verb`, writes its progress, and returns its result. Raises its errors."""
        failed: Exception | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write_lines)
            try:
                result = await verb(self.note)
            except Exception as error:
                failed = error
            self._finished.set()
            self._news.set()
        if failed is not None:
            raise failed
        return result

    async def _write_lines(self) -> None:
        while True:
            await self._news.wait()
            self._news = trio.Event()
            progress, self._latest = self._latest, None
            if progress is not None:
                try:
                    await self._write(json_line({"progress": progress}))
                except (trio.BrokenResourceError, trio.ClosedResourceError):
                    return
            if self._finished.is_set():
                return
            with trio.move_on_after(INTERVAL_S):
                await self._finished.wait()


class OutcomeLines:
    """Writes the results of a batch, several lines at once if possible."""

    def __init__(self, write: Callable[[bytes], Awaitable[None]]) -> None:
        self._write = write
        self._ready: list[bytes] = []
        self._news = trio.Event()
        self.count = 0
        self.failed = 0

    def note(self, number: int, outcome: Outcome) -> None:
        """The entry with this number has ended."""
        self.count += 1
        if isinstance(outcome, GossipcacheError):
            self.failed += 1
            self._ready.append(json_line({"entry": number, "error": _error_fields(outcome)}))
        else:
            self._ready.append(json_line({"entry": number, "result": outcome}))
        self._news.set()

    async def around(
        self, verb: Callable[[Callable[[int, Outcome], None]], Awaitable[None]]
    ) -> None:
        """Runs `verb`, and writes what it notes."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write_lines)
            await verb(self.note)
            nursery.cancel_scope.cancel()
        await self._write_ready()

    async def _write_lines(self) -> None:
        while True:
            await self._news.wait()
            self._news = trio.Event()
            with trio.CancelScope(shield=True):
                await self._write_ready()

    async def _write_ready(self) -> None:
        ready, self._ready = self._ready, []
        await self._write(b"".join(ready))


def json_line(value: object) -> bytes:
    """`value` as one line of JSON. It may contain structs and dataclasses."""
    try:
        return msgspec.json.encode(value) + b"\n"
    except UnicodeEncodeError:  # a path that is no text
        return json.dumps(msgspec.to_builtins(value)).encode() + b"\n"


def error_line(error: GossipcacheError) -> bytes:
    """An error as one line of JSON, as clients expect it."""
    return json_line({"error": _error_fields(error)})


def _error_fields(error: GossipcacheError) -> dict[str, str]:
    return {"code": error.code, "message": error.message, "hint": error.hint}
