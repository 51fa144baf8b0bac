"""A minimal HTTP/1.1 client (RFC 9112) for a node's Unix socket, with descriptor passing.

We use neither h11 nor `http.client`, because importing them would slow down every command. See
docs/explanation/decisions.md.
"""

import errno
import io
import math
import os
import select
import socket
import stat
import time
from collections.abc import Buffer, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple
from weakref import finalize

from gossipcache.client.transport.deadline import Deadline, ResponseDeadline
from gossipcache.client.transport.warnings import warning_handler
from gossipcache.errors import (
    Busy,
    GossipcacheError,
    NotPermitted,
    SourceChanged,
    TimedOut,
    make_queue_timeout_error,
)
from gossipcache.home.directory import SYSTEM_SOCKET, Home, short_socket_path
from gossipcache.home.node_lock import is_locked
from gossipcache.model.warnings import QUEUE_HEADER, WARNING_HEADER
from gossipcache.requests import HealthRequest
from gossipcache.system.accelerators import advise_socket, is_refusal
from gossipcache.system.fd_passing import (
    MAX_FDS,
    get_peer_uid,
    measure_ancillary_bytes,
    pack_fds,
    unpack_fds,
)
from gossipcache.system.fork_safety import close_in_forked_children, fork_lock
from gossipcache.system.os_errors import failed_call, suppress_failed_call

type Part = Buffer | PipeChunk

MAX_LINE_BYTES = 16 * 2**20
MAX_HEAD_LINE_BYTES = 64 * 1024
MAX_HEADERS = 100
MAX_IDLE_CONNECTIONS = 8
KEEPALIVE_TIMEOUT_S = 30.0
"""How long we reuse an idle connection. The node closes it after 60 s."""
STATUS_CONTINUE = 100
STATUS_REQUEST_TIMEOUT = 408
"""The node closed an idle connection without reading a request (RFC 9110, section 15.5.9)."""
SEND_BUFFER_BYTES = 2**20
"""A large socket buffer lets the client keep sending while the node is busy."""
RECEIVE_BUFFER_BYTES = 64 * 1024
"""Several small files of a batch then arrive with one system call."""
MAX_COALESCED_CHUNK_BYTES = 64 * 1024
"""A chunk up to this size is joined with its framing, to send it in one system call."""
HEALTH_CHECK_INTERVAL_S = 5.0
"""After so much silence we ask whether the node is alive, and give it as long to answer."""
MIN_CHECKED_WAIT_S = 60.0
"""A wait that ends sooner than this needs no warning that the node hangs."""
HUNG_NODE_HINT = (
    "if it stays that way, run 'gossipcache node restart', or restart a system-wide node's service"
)

_hung_homes: set[Path] = set()
"""The homes of the nodes that we have warned about, and that have answered no request since."""
_checked_at: dict[Path, float] = {}
"""When a thread last asked each node whether it is alive."""


class MalformedResponse(Exception):
    """The response is truncated or is not valid HTTP/1.1."""


class StaleConnection(Exception):
    """The node closed the connection without reading the request, so a retry is safe."""


class PipeChunk(NamedTuple):
    """A chunk of a request body that is waiting in a pipe, to be sent with splice(2)."""

    pipe: int
    size_bytes: int


def _is_reserved_for(path: Path, user: int) -> bool:
    """Return whether `path` leads into a directory that root or this user has given to `user`.

    That holds for /var/lib/gossipcache, but not for a directory that anyone could have created in
    /tmp. Only entries that no other user can replace lead to True, so a race cannot fake it.
    """
    directory = Path(path.anchor)
    for name in path.parts[1:]:
        entry = directory / name
        directory_mode, status = directory.stat().st_mode, entry.lstat()
        is_shared = directory_mode & (stat.S_IWGRP | stat.S_IWOTH)
        if status.st_uid not in (0, os.geteuid()):
            return status.st_uid == user and stat.S_ISDIR(status.st_mode) and not is_shared
        if is_shared and not directory_mode & stat.S_ISVTX:
            return False
        if stat.S_ISLNK(status.st_mode):
            return _is_reserved_for(directory / entry.readlink() / path.relative_to(entry), user)
        directory = entry
    return False


class HttpConnection:
    """A connection that carries one request at a time and is closed in forked children."""

    def __init__(self, home: Home, timeout_s: float) -> None:
        """Connect to the node's control socket, waiting `timeout_s` if its backlog is full.

        If the default home directory is not in use, this connects to the system-wide node instead.
        Raises `NotPermitted` if the node belongs to another user, `NodeUnreachable` if the home is
        unavailable, and `OSError` if the connection fails.
        """
        self._home = home
        self.received_fds: list[int] = []
        """Descriptors received with a response. The caller must close those that it removes."""
        self.reusable = True
        """Whether another request may follow the current response."""
        self.uses_system_node = False
        """Whether the peer is the system-wide node rather than the home's node."""
        self.has_our_revision = False
        """Whether the node has accepted a request that named our `API_REVISION`."""
        self._uid = os.geteuid()
        self.idle_since: float | None = None
        """When the connection was returned to the pool, or None if it is new."""

        self._socket = _create_socket()
        self._stream = _SocketStream(self._socket, self.received_fds, home)
        self._reader: io.BufferedReader = io.BufferedReader(self._stream, RECEIVE_BUFFER_BYTES)
        try:
            self._connect_to_node(timeout_s)
        except BaseException:
            self.close()
            raise

    def _connect_to_node(self, timeout_s: float) -> None:
        advise_socket(self._socket, socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
        self._socket.setblocking(False)
        try:
            self._connect(self._home.control_path, timeout_s)
            self._check_peer_uid()
        except FileNotFoundError, ConnectionRefusedError, NotADirectoryError:
            self._home.check_available()  # The system-wide node is no substitute for it.
            if not self._home.is_default or is_locked(self._home):
                raise
            with suppress_failed_call():  # It is not running, or this user may not use it.
                self._connect(SYSTEM_SOCKET, timeout_s)
                self.uses_system_node = True
                return
            raise

    def _connect(self, path: Path, timeout_s: float) -> None:
        # Linux lets a Unix socket try again after a failed connect(2).
        deadline = time.monotonic() + timeout_s
        with short_socket_path(path) as name:
            while True:
                try:
                    self._socket.connect(name)
                    break
                except BlockingIOError:  # The listen backlog is full; see EAGAIN in unix(7).
                    if time.monotonic() >= deadline:
                        raise
                    time.sleep(0.01)

    def _check_peer_uid(self) -> None:
        """Raise `NotPermitted` unless the connected node may be given this user's files.

        Another user's node must be named explicitly, because `sudo -E` and `su -p` preserve the
        variables that locate the default home.
        """
        home, user = self._home, get_peer_uid(self._socket.getsockopt)
        if user in (0, self._uid):
            return
        if home.is_default:
            hint = "set HOME to your own home directory, as 'sudo -H' does, or pass `home`"
        elif _is_reserved_for(home.control_path, user):
            return
        else:
            hint = "use `home` to choose a directory that you own, or run the command as that user"
        raise NotPermitted(
            f"cannot use the node in {home.path}: it runs as user {user},"
            f" but you are user {self._uid}",
            hint,
        )

    def is_usable(self) -> bool:
        """Return whether this idle connection is still open and our uid has not changed."""
        if self.idle_since is None or self._uid != os.geteuid():
            return False
        if time.monotonic() - self.idle_since > KEEPALIVE_TIMEOUT_S:
            return False
        try:
            self._socket.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except BlockingIOError:
            return True
        except failed_call():
            pass
        return False

    def send_request(
        self,
        method: str,
        target: str,
        body: bytes | None,
        headers: Mapping[str, str],
        deadline: ResponseDeadline,
        *,
        fds: Sequence[int] = (),
        expect_continue: bool = False,
    ) -> HttpResponse:
        """Send a request, attaching the descriptors `fds`, and read the response head.

        `deadline` ends every wait, until the end of the response.

        With `expect_continue`, status 100 means that the caller should call `send_chunk`, and any
        other status is final (RFC 9110, section 10.1.1). A body that can be read only once is
        therefore never lost to a stale connection.

        Raises `OSError`, `MalformedResponse`, `StaleConnection` or `TimedOut`.
        """
        self._stream.limit_waits(deadline)
        self.reusable = False
        lines = [f"{method} {target} HTTP/1.1", "Host: localhost"]
        lines += [f"{name}: {value}" for name, value in headers.items()]
        if body is not None:
            lines.append(f"Content-Length: {len(body)}")
        elif expect_continue:
            lines += ["Transfer-Encoding: chunked", "Expect: 100-continue"]
        head = "\r\n".join((*lines, "", "")).encode("ascii")
        is_sent = self._send(head + (body or b""), fds=fds)
        if self._is_at_eof():
            # If it was sent completely, the node may have acted on it, so only a GET is retried.
            if self.idle_since is not None and (method == "GET" or not is_sent):
                raise StaleConnection
            raise MalformedResponse("connection closed without a response")
        response = self.read_response(expect_continue=expect_continue)
        if response.status == STATUS_REQUEST_TIMEOUT or response.asks_to_retry:
            raise StaleConnection
        self.reusable = self.reusable and is_sent
        return response

    def send_chunk(self, part: Part) -> bool:
        """Send part of a chunked body, and return whether the node is still reading.

        A slow source can send empty parts, which let it notice that the node has disconnected.
        """
        size = part.size_bytes if isinstance(part, PipeChunk) else memoryview(part).nbytes
        if not size:
            return self._may_keep_sending()
        head, end = b"%x\r\n" % size, b"\r\n"
        if isinstance(part, PipeChunk) or size > MAX_COALESCED_CHUNK_BYTES:
            return self._send(head, part, end)
        return self._send(b"".join((head, part, end)))

    def send_last_chunk(self) -> None:
        """Complete a chunked body. Call `read_response` afterwards."""
        self._send(b"0\r\n\r\n")

    def _send(self, *parts: Part, fds: Sequence[int] = ()) -> bool:
        """Send `parts`, attaching the descriptors `fds` to the first one, which must be bytes.

        Returns False if the peer has stopped reading; its response may give the reason.
        """
        try:
            for part in parts:
                if isinstance(part, PipeChunk):
                    self._stream.splice_all(part)
                else:
                    self._stream.send_all(part, fds)
                fds = ()
        except failed_call():
            return False
        return True

    def _may_keep_sending(self) -> bool:
        """Return whether the connection is open and time is left. This consumes no response."""
        poller = select.poll()
        poller.register(self._socket, 0)  # poll(2) always reports POLLHUP.
        return not poller.poll(0) and self._stream.deadline.remaining_s > 0

    def _is_at_eof(self) -> bool:
        try:
            return not self._reader.peek(1)
        except ConnectionResetError:
            return True

    def read_response(self, *, expect_continue: bool = False) -> HttpResponse:
        """Read the head of the next response, skipping interim ones.

        With `expect_continue`, status 100 is returned instead of skipped.
        """
        while True:
            response = HttpResponse(self._reader)
            _hung_homes.discard(self._home.path)
            if response.status >= 200:
                self.reusable = not response.will_close and not expect_continue
                return response
            if response.queue_state:
                is_waiting = response.queue_state == b"waiting"
                self._stream.deadline.record_queue_notice(is_waiting=is_waiting)
            elif expect_continue and response.status == STATUS_CONTINUE:
                return response

    def shut_down(self) -> None:
        """Shut down the socket, which wakes up the threads that are blocked on it."""
        with suppress_failed_call():  # It is already closed, for example in a forked child.
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the connection, even if a child process has a copy of the socket. Idempotent."""
        self.shut_down()
        while self.received_fds:
            os.close(self.received_fds.pop())
        self._reader.close()
        self._socket.close()


def _create_socket() -> socket.socket:
    try:
        with fork_lock:
            sock = socket.socket(socket.AF_UNIX)
            close_in_forked_children(sock)
            return sock
    except failed_call() as error:  # Unlike a failure to connect, this says nothing about the node.
        raise Busy(
            f"cannot connect to the node: {error.strerror}",
            "make fewer calls at once, or raise the limit with 'ulimit -n'",
        ) from error


class _SocketStream(io.RawIOBase):
    """The socket to the node of `home`, which appends the descriptors that it receives to `fds`.

    A wait for the node raises `TimedOut`. We do not use the timeout of the socket, which starts
    afresh with each operation, and whose `TimeoutError` looks like that of a signal handler.
    """

    def __init__(self, source: socket.socket, fds: list[int], home: Home) -> None:
        self._socket = source
        self._fds = fds
        self._home = home
        self.deadline = ResponseDeadline(Deadline())

    def limit_waits(self, deadline: ResponseDeadline) -> None:
        self.deadline = deadline
        # A blocking socket sends a large buffer in one system call, without the interpreter's lock.
        is_blocking = min(deadline.remaining_s, deadline.max_hang_s) == math.inf
        if is_blocking != self._socket.getblocking():
            self._socket.setblocking(is_blocking)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer) -> int:
        self._wait_for(select.POLLIN)
        flags = socket.MSG_CMSG_CLOEXEC
        ancillary_bytes = measure_ancillary_bytes(MAX_FDS)
        count, ancillary, _, _ = self._socket.recvmsg_into([buffer], ancillary_bytes, flags)
        self._fds += unpack_fds(ancillary)
        return count

    def send_all(self, data: Buffer, fds: Sequence[int] = ()) -> None:
        """Send the bytes in `data`, with the descriptors `fds` attached to the first."""
        ancillary = pack_fds(*fds) if fds else []
        sent = 0
        with memoryview(data) as view:
            while sent < len(view):
                try:
                    sent += self._socket.sendmsg([view[sent:]], ancillary)
                    ancillary = []
                except BlockingIOError:
                    self._wait_for(select.POLLOUT)

    def splice_all(self, part: PipeChunk) -> None:
        """Move `part` from its pipe to the socket. Raises `SourceChanged` if the data is gone."""
        remaining = part.size_bytes
        while remaining:
            try:
                moved = os.splice(part.pipe, self._socket.fileno(), remaining)
            except BlockingIOError:
                self._wait_for(select.POLLOUT)
                continue
            except failed_call() as error:
                if not is_refusal(error):
                    raise
                data = os.read(part.pipe, remaining)
                self.send_all(data)
                moved = len(data)
            if not moved:
                raise SourceChanged("another process is reading from the same pipe")
            remaining -= moved

    def _wait_for(self, event: int) -> None:
        """Wait for a poll(2) event, and warn if the node hangs. Silence may be a slow operation."""
        if self._socket.fileno() < 0:
            raise OSError(errno.EBADF, "the connection belongs to the parent process")
        poller = select.poll()
        poller.register(self._socket, event)
        deadline, has_warned, started_at = self.deadline, False, time.monotonic()
        while not poller.poll(1000 * max(0, min(deadline.remaining_s, HEALTH_CHECK_INTERVAL_S))):
            remaining_s = deadline.remaining_s
            if remaining_s <= 0 and (deadline.was_queued or self._has_unread_notice()):
                raise make_queue_timeout_error()
            has_hung_too_long = has_warned and time.monotonic() - started_at > deadline.max_hang_s
            if remaining_s <= 0 or has_hung_too_long:
                raise TimedOut("timed out waiting for the node to respond", HUNG_NODE_HINT)
            if remaining_s > MIN_CHECKED_WAIT_S and not has_warned and _is_node_hung(self._home):
                _warn_about_hang(self._home)
                has_warned = True
            if deadline.was_queued and self._home.path in _hung_homes:
                deadline.record_hang()

    def _has_unread_notice(self) -> bool:
        """Return whether the node has queued a request whose long body we are still sending."""
        with suppress(BlockingIOError, ConnectionResetError):
            head = self._socket.recv(MAX_HEAD_LINE_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT)
            return QUEUE_HEADER.encode() in head
        return False


def _warn_about_hang(home: Home) -> None:
    """Warn once, however many threads are waiting."""
    with fork_lock:  # A forked child could inherit any other lock while it is held.
        if home.path in _hung_homes:
            return
        _hung_homes.add(home.path)
    warn = warning_handler.get()
    warn(f"waiting for this machine's node, which is not responding; {HUNG_NODE_HINT}")


def _is_node_hung(home: Home) -> bool:
    """Ask the node, unless another thread just has. Each question takes a connection."""
    now = time.monotonic()
    if now < _checked_at.get(home.path, -math.inf) + HEALTH_CHECK_INTERVAL_S:
        return False
    _checked_at[home.path] = now
    deadline = ResponseDeadline(Deadline(HEALTH_CHECK_INTERVAL_S))
    method, target = HealthRequest.route.split()
    try:
        with closing(HttpConnection(home, HEALTH_CHECK_INTERVAL_S)) as connection:
            connection.send_request(method, target, None, {}, deadline)
    except TimedOut:
        return not deadline.was_queued
    except failed_call(), MalformedResponse, StaleConnection, GossipcacheError:
        pass  # If the node has gone, the request that waits for it fails by itself.
    return False


class HttpResponse:
    """The status and streaming body of a response.

    Reading may raise `OSError` or `MalformedResponse`.
    """

    def __init__(self, reader: io.BufferedReader) -> None:
        self._reader = reader
        words = _read_crlf_line(reader).split(b" ", 2)
        if len(words) < 2 or words[0] != b"HTTP/1.1" or not words[1].isdigit():
            raise MalformedResponse("invalid status line")
        self.status = int(words[1])
        headers = _read_headers(reader)
        warning = headers.get(WARNING_HEADER.encode())
        if warning:
            warning_handler.get()(warning.decode(errors="replace"))
        self.queue_state = headers.get(QUEUE_HEADER.encode())
        self.will_close = headers.get(b"connection", b"").lower() == b"close"
        self.asks_to_retry = b"retry-after" in headers
        """Whether the node is at its limit of connections, and has not read the request."""
        self._chunked = headers.get(b"transfer-encoding", b"").lower() == b"chunked"
        self._remaining_bytes = 0
        """The unread bytes of the body, or of its current chunk."""
        self.is_complete = False
        """Whether the entire body has been read."""
        if self.status < 200:
            return
        if not self._chunked:
            length = headers.get(b"content-length", b"")
            if not length.isdigit():
                raise MalformedResponse("missing or invalid Content-Length")
            self._remaining_bytes = int(length)
            self.is_complete = self._remaining_bytes == 0

    def read(self, count: int | None = None) -> bytes:
        """Read up to `count` bytes, or the rest of the body. Return `b""` at the end."""
        if count is None:
            return b"".join(iter(lambda: self.read(MAX_LINE_BYTES), b""))
        if not self._has_more_body():
            return b""
        return self._consume_body_bytes(self._reader.read(min(count, self._remaining_bytes)))

    def read_line(self) -> bytes:
        """Read one line, including its newline if it has one."""
        line = b""
        while not line.endswith(b"\n") and self._has_more_body():
            line += self._consume_body_bytes(
                self._reader.readline(min(self._remaining_bytes, MAX_LINE_BYTES))
            )
            if len(line) > MAX_LINE_BYTES:
                raise MalformedResponse("line too long")
        return line

    def _has_more_body(self) -> bool:
        """Return whether more of the body follows, reading the next chunk header if necessary."""
        if self._chunked and not self._remaining_bytes and not self.is_complete:
            size = _read_crlf_line(self._reader).partition(b";")[0]
            try:
                self._remaining_bytes = int(size, 16)
            except ValueError as error:
                raise MalformedResponse("invalid chunk size") from error
            if self._remaining_bytes == 0:
                _read_headers(self._reader)
                self.is_complete = True
        return self._remaining_bytes > 0

    def _consume_body_bytes(self, data: bytes) -> bytes:
        if not data:
            raise MalformedResponse("truncated response")
        self._remaining_bytes -= len(data)
        if self._remaining_bytes == 0:
            if not self._chunked:
                self.is_complete = True
            elif _read_crlf_line(self._reader):
                raise MalformedResponse("chunk exceeds its declared size")
        return data

    def finish(self) -> None:
        """Consume the terminating chunk, if it is next."""
        if not self.is_complete and not self._remaining_bytes:
            self._has_more_body()


class ConnectionPool:
    """A thread-safe pool of idle connections to one node."""

    def __init__(self) -> None:
        self._idle: list[HttpConnection] = []
        # Otherwise the garbage collector would close each socket with a ResourceWarning.
        finalize(self, _close_all, self._idle)

    def acquire(self) -> HttpConnection | None:
        """Remove and return a usable idle connection, or return None."""
        while self._idle:
            try:
                connection = self._idle.pop()
            except IndexError:  # Another thread took the last one.
                break
            if connection.is_usable():
                return connection
            connection.close()
        return None

    def release(self, connection: HttpConnection) -> None:
        """Return a connection to the pool. Its last response must have been read completely."""
        if len(self._idle) >= MAX_IDLE_CONNECTIONS:
            connection.close()
            return
        connection.idle_since = time.monotonic()
        self._idle.append(connection)

    def close(self) -> None:
        """Close all idle connections."""
        _close_all(self._idle)


def _close_all(connections: list[HttpConnection]) -> None:
    while connections:
        connections.pop().close()


def _read_crlf_line(reader: io.BufferedReader) -> bytes:
    line = reader.readline(MAX_HEAD_LINE_BYTES)
    if not line.endswith(b"\r\n"):
        raise MalformedResponse("truncated response")
    return line[:-2]


def _read_headers(reader: io.BufferedReader) -> dict[bytes, bytes]:
    headers: dict[bytes, bytes] = {}
    for _ in range(MAX_HEADERS):
        line = _read_crlf_line(reader)
        if not line:
            return headers
        name, _, value = line.partition(b":")
        headers[name.strip().lower()] = value.strip()
    raise MalformedResponse("too many headers")
