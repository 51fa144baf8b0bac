"""Accept HTTP/1.1 connections (RFC 9112) and run a handler for each request.

Once a request's body has been read, the server watches the connection and cancels the handler if
the client disconnects.
"""

import logging
import os
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

import h11
import trio

from gossipcache.errors import Busy, GossipcacheError, Interrupted, from_os_error, is_thread_limit
from gossipcache.httpd.connection import (
    DISCONNECT_ERRORS,
    EVICTION_INTERVAL_S,
    FINAL_RESPONSE_TIMEOUT_S,
    IDLE_TIMEOUT_S,
    ConnectionLimiter,
    ServerConnection,
    UnauthenticatedPool,
    WaitingRoomFull,
    close_fds,
)
from gossipcache.httpd.exchange import Exchange, parse_request
from gossipcache.httpd.ndjson import encode_error_line
from gossipcache.system.accelerators import advise_socket
from gossipcache.system.bug_report import convert_exception
from gossipcache.system.concurrency import leaf_exceptions
from gossipcache.system.fd_passing import MAX_FDS, get_peer_uid
from gossipcache.system.filesystem import ROOT_UID
from gossipcache.system.fork_safety import close_in_forked_children

MAX_CONNECTIONS = 256
ACCEPT_BATCH_SIZE = 64
UNIX_SEND_BUFFER_BYTES = 2**20
"""SO_SNDBUF for Unix sockets: large enough for the server and the client to work in parallel."""
FIRST_REQUEST_TIMEOUT_S = 10.0
"""Shorter than the idle timeout, because a new TCP connection is not yet authenticated."""

_log = logging.getLogger("gossipcache.daemon")


Handler = Callable[[Exchange], Awaitable[None]]
ErrorHandler = Callable[[Exchange, GossipcacheError], Awaitable[None]]


class _BatchListener(trio.abc.Listener[trio.SocketStream]):
    """A listener that accepts many waiting connections in one pass of the event loop.

    Trio accepts one. On a busy node, a burst would then wait in the kernel's backlog, where clients
    do not take turns, and where we cannot tell them that we are alive.
    """

    def __init__(self, listener: trio.SocketListener) -> None:
        self._listener = listener
        self._socket = socket.socket(fileno=os.dup(listener.socket.fileno()))
        self._socket.setblocking(False)
        self._count = 0
        # An embedding application may fork workers.
        close_in_forked_children(listener.socket)
        close_in_forked_children(self._socket)

    async def accept(self) -> trio.SocketStream:
        self._count += 1
        if self._count % ACCEPT_BATCH_SIZE:
            with suppress(OSError):  # Nobody is waiting, or Trio's listener meets the same error.
                accepted, _ = self._socket.accept()
                return trio.SocketStream(trio.socket.from_stdlib_socket(accepted))
        return await self._listener.accept()

    async def aclose(self) -> None:
        self._socket.close()
        await self._listener.aclose()


@dataclass
class HttpServer:
    """An HTTP/1.1 server that calls `handler` for each request and `on_error` if it raises.

    On a Unix socket, `max_connections` applies per user, so that one user cannot starve the others.
    At the limit, a new connection replaces the one that has been idle longest.

    A TCP connection counts against the limit only once `handler` has called `Exchange.authenticate`
    for its current request. Pass `tls` to serve HTTPS.
    """

    handler: Handler
    on_error: ErrorHandler
    max_connections: int = MAX_CONNECTIONS
    tls: ssl.SSLContext | None = None

    def __post_init__(self) -> None:
        self._limiters: dict[int | None, ConnectionLimiter] = {}
        """Keyed by uid. All TCP clients share the key None."""
        self._unauthenticated = UnauthenticatedPool()

    async def serve(
        self,
        listener: trio.SocketListener,
        *,
        is_unix_socket: bool,
        task_status: trio.TaskStatus[None],
    ) -> None:
        """Accept connections on `listener` until cancelled."""

        async def handle_stream(stream: trio.SocketStream) -> None:
            close_in_forked_children(stream.socket)
            user = None
            if is_unix_socket:
                advise_socket(stream, socket.SOL_SOCKET, socket.SO_SNDBUF, UNIX_SEND_BUFFER_BYTES)
                user = get_peer_uid(stream.getsockopt)
            else:  # A client may pause for any time, so only probes show that its machine is gone.
                advise_socket(stream, socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                advise_socket(stream, socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, int(IDLE_TIMEOUT_S))
            slots = self._limiters.setdefault(user, ConnectionLimiter(self.max_connections))
            connection = ServerConnection(
                stream, is_unix_socket, slots, self._unauthenticated, self.tls
            )
            try:
                with connection.cancel_scope:
                    await self._serve_connection(connection, user)
            finally:
                connection.release_slot()
                await trio.aclose_forcefully(stream)
                await close_fds(connection.fds)

        async with trio.open_nursery() as nursery:
            await nursery.start(trio.serve_listeners, handle_stream, [_BatchListener(listener)])
            task_status.started()

    async def _serve_connection(self, connection: ServerConnection, user: int | None) -> None:
        is_unix_socket = user is not None
        if user in (os.geteuid(), ROOT_UID):  # Other users could exhaust our descriptors.
            connection.max_fds = MAX_FDS
        try:
            if is_unix_socket:
                await connection.acquire_slot()
            else:
                self._unauthenticated.add(connection)
            timeout_s = IDLE_TIMEOUT_S if is_unix_socket else FIRST_REQUEST_TIMEOUT_S
            while await self._serve_request(connection, user, timeout_s):
                timeout_s = IDLE_TIMEOUT_S
        except Busy as error:
            may_retry = isinstance(error, WaitingRoomFull)
            await connection.reject(503, encode_error_line(error), may_retry=may_retry)
        except h11.RemoteProtocolError as error:
            await connection.reject(error.error_status_hint)
        except DISCONNECT_ERRORS:
            pass
        except Exception:
            _log.exception("connection handler failed")  # Keep serving the other connections.

    async def _receive_head(
        self, connection: ServerConnection, timeout_s: float
    ) -> h11.Request | None:
        """Return the next request head, or None on disconnect, timeout or eviction.

        The client may be sending a request just as we close the connection. A 408 response tells it
        that the request was not processed and can be retried.
        """
        event: object = None
        try:
            # A connection that has waited for its slot must not lose it before its first request.
            grace_s = 0.0 if connection.is_reused else EVICTION_INTERVAL_S
            with connection.idle_scope(timeout_s, grace_s) as waiting:
                event = await connection.next_event()
        except trio.Cancelled:  # The server is shutting down.
            await connection.reject(408)
            raise
        if waiting.cancelled_caught:
            await connection.reject(408)
        return event if isinstance(event, h11.Request) else None

    async def _serve_request(
        self, connection: ServerConnection, user: int | None, timeout_s: float
    ) -> bool:
        """Serve one request, and return whether the connection can be reused.

        `timeout_s` limits only the wait for the request head.
        """
        head = await self._receive_head(connection, timeout_s)
        if head is None:
            return False
        if user is None:
            # Authenticate every request, because a proxy shares a connection between clients.
            connection.release_slot()
            self._unauthenticated.add(connection)
        exchange = Exchange(connection, parse_request(head, user, connection.scheme))
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(exchange.watch_disconnect, nursery.cancel_scope.cancel)
                if not exchange.request.has_body:
                    await exchange.discard_body()
                await self._run_handler(exchange)
                nursery.cancel_scope.cancel()
        finally:
            await exchange.close_fds()
        if nursery.cancel_scope.cancelled_caught and not connection.is_response_complete:
            return False
        await exchange.discard_body()
        return connection.start_next_cycle()

    async def _run_handler(self, exchange: Exchange) -> None:
        try:
            await self._run_handler_reporting_errors(exchange)
        except DISCONNECT_ERRORS:
            _log.debug("client disconnected")

    async def _run_handler_reporting_errors(self, exchange: Exchange) -> None:
        try:
            try:
                await self.handler(exchange)
            except ExceptionGroup as group:
                raise leaf_exceptions(group)[0] from group
        except GossipcacheError as error:
            await self.on_error(exchange, error)
        except DISCONNECT_ERRORS:
            raise
        except OSError as error:
            _log.warning("request failed with an OS error", exc_info=error)
            await self.on_error(exchange, from_os_error(error))
        except Exception as error:
            if not is_thread_limit(error):
                _log.exception("request handler failed")
            is_local_user = exchange.request.user is not None
            await self.on_error(exchange, convert_exception(error, is_for_owner=is_local_user))
        except BaseException:  # Cancelled, possibly wrapped in a group by a nursery.
            if exchange.is_disconnected:
                raise
            stopping = Interrupted(
                "the node is shutting down", "run 'gossipcache node start', then try again"
            )
            with (
                trio.move_on_after(FINAL_RESPONSE_TIMEOUT_S, shield=True),
                suppress(*DISCONNECT_ERRORS),
            ):
                await self.on_error(exchange, stopping)
            raise
