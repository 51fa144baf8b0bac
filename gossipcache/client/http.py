"""HTTP/1.1 (RFC 9112) over the Unix socket of a node, as far as the client needs it.

Connections are used again (`ConnectionPool`), so a call costs little. Only small parts of the standard
library are used: `http.client` would load the e-mail parser into every command.
"""

from __future__ import annotations

import errno
import io
import math
import os
import select
import socket
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypeAlias
from weakref import finalize

from gossipcache.errors import NotPermitted, SourceChanged
from gossipcache.home.directory import SYSTEM_SOCKET, Home, short_socket_path
from gossipcache.system.fd_passing import FD_ANCILLARY_BYTES, get_peer_uid, pack_fd, unpack_fds
from gossipcache.system.fork_safety import close_in_children, fork_lock

if TYPE_CHECKING:
    from io import BufferedReader

    from _typeshed import ReadableBuffer, WriteableBuffer

    Part: TypeAlias = "ReadableBuffer | PipeChunk"

MAX_LINE_BYTES = 16 * 2**20
MAX_HEAD_LINE_BYTES = 64 * 1024
MAX_HEADERS = 100
MAX_IDLE_CONNECTIONS = 8
KEEPALIVE_TIMEOUT_S = 30.0
"""How long an idle connection can be used again. A node closes idle connections after 60 s."""
CONTINUE = 100
REQUEST_TIMEOUT = 408
"""The node closes an idle connection and has read no request (RFC 9110, 15.5.9)."""
SEND_BUFFER_BYTES = 2**20
"""What the kernel takes while the node is busy. Client and node then wait for each other less."""
MAX_COPIED_CHUNK_BYTES = 64 * 1024
"""Up to this size, a part of a body is copied and sent in one call with its length."""


class MalformedResponse(Exception):
    """The answer is not HTTP/1.1, or ended early."""


class StaleConnection(Exception):
    """The node closed the connection and did not read the request. The client can send the request
    again over a new connection."""


class PipeChunk(NamedTuple):
    """A part of a body that waits in a pipe. The kernel moves it to the node without a copy."""

    pipe: int
    size_bytes: int


class HttpConnection:
    """One connection, for one request at a time. Forked children do not use it."""

    def __init__(self, home: Home) -> None:
        self._home = home
        self._socket: socket.socket | None = None
        self._reader: BufferedReader | None = None
        self.received_fds: list[int] = []
        """Descriptors that came with an answer, for the caller to take and close."""
        self.reusable = True
        """Whether another request can follow this answer."""
        self.uses_system_node = False
        """Whether the node of the machine is on the other side, and not the one of the home."""
        self._uid = os.geteuid()
        self.idle_since: float | None = None
        """When the connection was kept for a later request; None for a new connection."""

    def connect(self, timeout_s: float | None) -> None:
        """Connects to the node of the home. If none runs there, and the user has named no home,
        connects to the node of the machine. Raises `OSError`, `NotPermitted`."""
        try:
            self._connect(self._home.control_path, timeout_s)
            if self._home.is_default:
                self._check_peer_uid()
        except (FileNotFoundError, ConnectionRefusedError, NotADirectoryError):
            if not self._home.is_default or self._home.is_locked():
                raise
            self.close()
            with suppress(OSError):  # None runs, or it does not serve this user.
                self._connect(SYSTEM_SOCKET, timeout_s)
                self.uses_system_node = True
                return
            raise

    def _connect(self, path: Path, timeout_s: float | None) -> None:
        with fork_lock:
            sock = self._socket = socket.socket(socket.AF_UNIX)
            close_in_children(sock)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
        sock.settimeout(timeout_s)
        deadline = time.monotonic() + (math.inf if timeout_s is None else timeout_s)
        with short_socket_path(path) as name:
            while True:
                try:
                    sock.connect(name)
                    break
                except BlockingIOError:  # many connect at this moment (unix(7): EAGAIN)
                    if time.monotonic() >= deadline:
                        raise
                    time.sleep(0.01)
        self._reader = io.BufferedReader(_FdReceivingReader(sock, self.received_fds))

    def _check_peer_uid(self) -> None:
        """Raises `NotPermitted` if the node belongs to a user who is neither root nor this one.

        `sudo -E` and `su -p` keep the variables that lead to the home. Root would then hand files
        to a process of the user who ran `sudo`.
        """
        assert self._socket is not None
        user = get_peer_uid(self._socket.getsockopt)
        if user not in (0, self._uid):
            raise NotPermitted(
                f"the node on {self._home.path} is that of user {user}, and you are {self._uid}",
                "set HOME to your own folder, as `sudo -H` does, or give --home",
            )

    def is_usable(self) -> bool:
        """Whether the node still waits for a request on it, and knows this process by its user."""
        if self._socket is None or self.idle_since is None or self._uid != os.geteuid():
            return False
        if time.monotonic() - self.idle_since > KEEPALIVE_TIMEOUT_S:
            return False
        try:
            self._socket.settimeout(0)
            self._socket.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return True
        except OSError:
            pass
        return False

    def send_request(
        self,
        method: str,
        target: str,
        body: bytes | None,
        headers: Mapping[str, str],
        timeout_s: float | None,
        *,
        file: int | None = None,
        expect_continue: bool = False,
    ) -> HttpResponse:
        """Sends a request, with the open `file`, and returns the head of its answer. `timeout_s`
        limits each pause.

        With `parts_follow`, status 100 means that `send_chunked_body` is next. Any other status is the
        final answer (RFC 9110, 10.1.1). So no part of a body is lost that can be read only once.

        Raises `OSError`, `MalformedResponse`, `StaleConnection`.
        """
        assert self._socket is not None
        self._socket.settimeout(timeout_s)
        self.reusable = False
        lines = [f"{method} {target} HTTP/1.1", "Host: localhost"]
        lines += [f"{name}: {value}" for name, value in headers.items()]
        if body is not None:
            lines.append(f"Content-Length: {len(body)}")
        elif expect_continue:
            lines += ["Transfer-Encoding: chunked", "Expect: 100-continue"]
        head = "\r\n".join((*lines, "", "")).encode("ascii")
        is_sent = self._send(head + (body or b""), file=file)
        if self._is_at_eof():
            # The node may have begun to work on a complete request.
            if self.idle_since is not None and (method == "GET" or not is_sent):
                raise StaleConnection
            raise MalformedResponse("the connection ended without an answer")
        response = self.read_response(expect_continue=expect_continue)
        if response.status == REQUEST_TIMEOUT:
            raise StaleConnection
        self.reusable = self.reusable and is_sent
        return response

    def send_chunked_body(self, parts: Iterable[Part]) -> None:
        """Sends the parts of a body as they come. Call `answer` next. An empty part means that the
        next one is not here yet."""
        for part in parts:
            size = part.size_bytes if isinstance(part, PipeChunk) else memoryview(part).nbytes
            if not size:
                if self._has_peer_closed():
                    return
                continue
            head, end = b"%x\r\n" % size, b"\r\n"
            if isinstance(part, PipeChunk) or size > MAX_COPIED_CHUNK_BYTES:
                is_sent = self._send(head, part, end)
            else:
                is_sent = self._send(b"".join((head, part, end)))
            if not is_sent:
                return
        self._send(b"0\r\n\r\n")

    def _send(self, *parts: Part, file: int | None = None) -> bool:
        """Returns False if the other side reads no more. Its answer may say why. An open `file`
        goes along with the first part, which is bytes."""
        assert self._socket is not None
        try:
            for part in parts:
                if file is not None:
                    view = memoryview(part)  # type: ignore[arg-type]
                    sent = self._socket.sendmsg([view], pack_fd(file))
                    self._socket.sendall(view[sent:])
                    file = None
                elif isinstance(part, PipeChunk):
                    _splice_to_socket(part, self._socket)
                else:
                    self._socket.sendall(part)
        except OSError:
            return False
        return True

    def _has_peer_closed(self) -> bool:
        """Whether the node has closed the connection. Its answer can still be read."""
        assert self._socket is not None
        poller = select.poll()
        poller.register(self._socket, 0)  # poll(2) always tells of POLLHUP.
        return bool(poller.poll(0))

    def _is_at_eof(self) -> bool:
        assert self._reader is not None
        try:
            return not self._reader.peek(1)
        except ConnectionResetError:
            return True

    def read_response(self, *, expect_continue: bool = False) -> HttpResponse:
        """The head of the answer. With `parts_follow` it can have status 100. Raises `OSError`,
        `MalformedResponse`."""
        assert self._reader is not None
        while True:
            response = HttpResponse(self._reader)
            if response.status >= 200:
                self.reusable = not response.will_close and not expect_continue
                return response
            if expect_continue and response.status == CONTINUE:
                return response

    def shut_down(self) -> None:
        """Ends the use of this connection by other threads and by the other side."""
        if self._socket is not None:
            try:
                self._socket.shutdown(socket.SHUT_RDWR)
            except OSError:  # closed already, or this is a forked child
                pass

    def close(self) -> None:
        """Ends the connection at once, even if a child process has a copy of the socket. A second
        call does nothing."""
        self.shut_down()
        while self.received_fds:
            os.close(self.received_fds.pop())
        for resource in (self._reader, self._socket):
            if resource is not None:
                resource.close()


class _FdReceivingReader(io.RawIOBase):
    """What comes over a Unix socket. Open files that come along are added to `files`."""

    def __init__(self, source: socket.socket, fds: list[int]) -> None:
        self._socket = source
        self._fds = fds

    def readable(self) -> bool:
        """True."""
        return True

    def readinto(self, buffer: WriteableBuffer) -> int:
        """As of any stream. Raises `OSError`, and `TimeoutError` as the socket does."""
        flags = socket.MSG_CMSG_CLOEXEC
        count, ancillary, _, _ = self._socket.recvmsg_into([buffer], FD_ANCILLARY_BYTES, flags)
        self._fds += unpack_fds(ancillary)
        return count


class HttpResponse:
    """The answer to a request: status and body."""

    def __init__(self, reader: BufferedReader) -> None:
        self._reading = reader
        words = _read_crlf_line(reader).split(b" ", 2)
        if len(words) < 2 or words[0] != b"HTTP/1.1" or not words[1].isdigit():
            raise MalformedResponse("a status line of another kind")
        self.status = int(words[1])
        headers = _read_headers(reader)
        self.will_close = headers.get(b"connection", b"").lower() == b"close"
        self._chunked = headers.get(b"transfer-encoding", b"").lower() == b"chunked"
        self._remaining_bytes = 0
        """Missing bytes of the body, or of its current chunk."""
        self.is_complete = False
        """Whether the whole body was read."""
        if self.status < 200:
            return
        if not self._chunked:
            length = headers.get(b"content-length", b"")
            if not length.isdigit():
                raise MalformedResponse("an answer of unknown length")
            self._remaining_bytes = int(length)
            self.is_complete = self._remaining_bytes == 0

    def read(self, count: int | None = None) -> bytes:
        """The rest of the body, or up to `count` bytes; b"" at the end. Raises `OSError`,
        `MalformedResponse`."""
        if count is None:
            return b"".join(iter(lambda: self.read(MAX_LINE_BYTES), b""))
        if not self._has_more_body():
            return b""
        return self._consume(self._reading.read(min(count, self._remaining_bytes)))

    def read_line(self) -> bytes:
        """One line with its end. The last line may have none. Raises `OSError`, `MalformedResponse`."""
        line = b""
        while not line.endswith(b"\n") and self._has_more_body():
            line += self._consume(
                self._reading.readline(min(self._remaining_bytes, MAX_LINE_BYTES))
            )
            if len(line) > MAX_LINE_BYTES:
                raise MalformedResponse("a line that is too long")
        return line

    def _has_more_body(self) -> bool:
        """Whether more bytes of the body follow. Begins the next chunk if needed."""
        if self._chunked and not self._remaining_bytes and not self.is_complete:
            size = _read_crlf_line(self._reading).partition(b";")[0]
            try:
                self._remaining_bytes = int(size, 16)
            except ValueError as error:
                raise MalformedResponse("a chunk of unknown length") from error
            if self._remaining_bytes == 0:
                _read_headers(self._reading)
                self.is_complete = True
        return self._remaining_bytes > 0

    def _consume(self, data: bytes) -> bytes:
        if not data:
            raise MalformedResponse("the answer ended early")
        self._remaining_bytes -= len(data)
        if self._remaining_bytes == 0:
            if not self._chunked:
                self.is_complete = True
            elif _read_crlf_line(self._reading):
                raise MalformedResponse("a chunk longer than it said")
        return data

    def finish(self) -> None:
        """Reads the end mark after the content."""
        if not self.is_complete and not self._remaining_bytes:
            self._has_more_body()


class ConnectionPool:
    """Idle connections to the node of one home. Threads may share it."""

    def __init__(self, home: Home) -> None:
        self.home = home
        self._idle: list[HttpConnection] = []
        # Before the garbage collector closes them one by one, each with a warning.
        finalize(self, _close_all, self._idle)

    def acquire(self) -> HttpConnection | None:
        """An idle connection that still works, or None."""
        while self._idle:
            try:
                connection = self._idle.pop()
            except IndexError:  # another thread was faster
                break
            if connection.is_usable():
                return connection
            connection.close()
        return None

    def release(self, connection: HttpConnection) -> None:
        """Keeps a connection for the next request. The last answer must have been read to the
        end."""
        if len(self._idle) >= MAX_IDLE_CONNECTIONS:
            connection.close()
            return
        connection.idle_since = time.monotonic()
        self._idle.append(connection)

    def close(self) -> None:
        """Closes all idle connections."""
        _close_all(self._idle)


def _close_all(connections: list[HttpConnection]) -> None:
    while connections:
        connections.pop().close()


def _splice_to_socket(part: PipeChunk, sock: socket.socket) -> None:
    """Sends all of `part` over a socket without a timeout. Raises `OSError` if the other side reads
    no more, and `SourceChanged`."""
    remaining = part.size_bytes
    while remaining:
        try:
            moved = os.splice(part.pipe, sock.fileno(), remaining)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            data = os.read(part.pipe, remaining)  # This kernel can only copy.
            sock.sendall(data)
            moved = len(data)
        if not moved:
            raise SourceChanged("another process has read from the same pipe")
        remaining -= moved


def _read_crlf_line(reader: BufferedReader) -> bytes:
    line = reader.readline(MAX_HEAD_LINE_BYTES)
    if not line.endswith(b"\r\n"):
        raise MalformedResponse("the answer ended early")
    return line[:-2]


def _read_headers(reader: BufferedReader) -> dict[bytes, bytes]:
    headers: dict[bytes, bytes] = {}
    for _ in range(MAX_HEADERS):
        line = _read_crlf_line(reader)
        if not line:
            return headers
        name, _, value = line.partition(b":")
        headers[name.strip().lower()] = value.strip()
    raise MalformedResponse("too many headers")
