"""The client of a running node: HTTP over its Unix socket, with the standard library only.

Each call has its own connection. Closing it, also by Ctrl-C, cancels the work in the node. After
the answer, the connection is used for later calls. Errors of the node are raised as the classes of
`gossipcache.errors`.
"""

from __future__ import annotations

import json
import os
import time
from binascii import b2a_base64
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import quote, urlencode

from gossipcache.client.http import (
    CONTINUE,
    ConnectionPool,
    HttpConnection,
    HttpResponse,
    MalformedResponse,
    StaleConnection,
)
from gossipcache.client.sources import ImportSource, file_attribute_fields
from gossipcache.errors import (
    Busy,
    GossipcacheError,
    Interrupted,
    NodeUnreachable,
    NotPermitted,
    TimedOut,
    UsageError,
    from_code,
)
from gossipcache.home.directory import Home
from gossipcache.model.ids import encode_task_name
from gossipcache.requests import FetchRequest, ImportRequest, TaskQuery

if TYPE_CHECKING:
    from gossipcache.client.http import Part

Fields = Mapping[str, object]
RawProgressCallback = Callable[[dict[str, Any]], None]

JSON_TYPE = "application/json"
NDJSON_TYPE = "application/x-ndjson"
OCTET_STREAM_TYPE = "application/octet-stream"
FRAMED_TYPE = "application/vnd.gossipcache.framed"
RESPONSE_GRACE_S = 5.0
"""The client waits this much longer for an answer than the node's own time limit."""
LONG_POLL_TIMEOUT_S = 30.0
"""How long one request waits for a later version."""
RECONNECT_DELAY_S = 0.5
COPY_BUFFER_BYTES = 1024 * 1024
MAX_SEND_ATTEMPTS = 10
"""How many times a request is sent if the node closes the connection without reading it."""


class ControlClient:
    """Calls the node that runs on `home`, or the node of the machine (`Connection.connect`).
    Several threads may use it."""

    def __init__(self, home: Home, pool: ConnectionPool | None = None) -> None:
        """`connections` can be shared with other clients of this home."""
        self.home = home
        self._pool = pool if pool is not None else ConnectionPool(home)
        self._active: list[HttpConnection] = []
        self.is_aborted = False
        self.uses_system_node = False
        """Whether the last call went to the node of the machine, since the user has named no home
        and no node runs on the user's own one."""

    def abort(self) -> None:
        """Ends the calls of other threads. These and all later calls raise `NodeUnreachable`."""
        self.is_aborted = True
        for connection in list(self._active):
            connection.shut_down()

    def is_listening(self) -> bool:
        """Whether a node listens on the home's socket; the next call uses the same connection."""
        if self.is_connected():
            return True
        connection = HttpConnection(self.home)
        try:
            connection.connect(RESPONSE_GRACE_S)
        except OSError:
            connection.close()
            return False
        self.uses_system_node = connection.uses_system_node
        self._pool.release(connection)
        return True

    def is_connected(self) -> bool:
        """Whether a connection from an earlier call is still good. Never blocks."""
        connection = self._pool.acquire()
        if connection is None:
            return False
        self._pool.release(connection)
        return True

    def close(self) -> None:
        """Closes idle connections."""
        self._pool.close()

    def call(
        self,
        method: str,
        path: str,
        *,
        query: Fields | None = None,
        body: Fields | None = None,
        timeout_s: float | None = None,
    ) -> dict[str, Any]:
        """Sends one request and returns its JSON answer. `timeout_s`: the node's own limit, None
        for none."""
        with closing(self._send(method, path, query, body, timeout_s=timeout_s)) as response:
            return _parse_json_object(response.read())

    def list_cluster(self, prefix: str) -> dict[str, Any]:
        """The `tasks` of the whole cluster whose cid begins with `prefix`, and the schedulers that
        were `silent`."""
        tasks: list[dict[str, Any]] = []
        silent: dict[str, dict[str, Any]] = {}
        for page in self.iter_cluster_pages(prefix):
            tasks += page["tasks"]
            silent |= {scheduler["node"]: scheduler for scheduler in page["silent"]}
        return {"tasks": tasks, "silent": list(silent.values())}

    def iter_cluster_pages(self, prefix: str = "") -> Iterator[dict[str, Any]]:
        """The same page by page, as the caller asks for the next one."""
        after = None, None
        while after is not None:
            query = {"all": True, "prefix": prefix, "after_cid": after[0], "after_tag": after[1]}
            page = self.call("GET", "/v1/tasks", query=query)
            yield page
            after = page["next"]

    def run(
        self,
        path: str,
        *,
        body: Fields,
        on_progress: RawProgressCallback | None = None,
        file: int | None = None,
    ) -> dict[str, Any]:
        """Runs a long verb and returns its result. Calls `on_progress` with each progress line. An
        open `file` goes along with the request."""
        with closing(self._send("POST", path, None, body, file=file)) as response:
            return _unwrap_result(response.read_final_line(on_progress))

    def fetch(
        self,
        request: FetchRequest,
        on_progress: RawProgressCallback | None = None,
        scratch_fd: int | None = None,
    ) -> tuple[dict[str, Any], int | None]:
        """The whole content of a task in an open file, which the caller closes. Also returns the
        fields of a `FetchResult`.

        If the store has no room, no file is returned: the content is in the file `room` of the
        caller. Raises `NoSpace` without `room`.
        """
        path = task_path(request.task.cid, "fetch")
        with closing(
            self._send("POST", path, None, request_fields(request), file=scratch_fd)
        ) as response:
            return _unwrap_result(response.read_final_line(on_progress)), response.take_fd()

    def import_path(
        self, request: ImportRequest, on_progress: RawProgressCallback | None = None
    ) -> dict[str, Any]:
        """Imports the file or folder that this process sees at the path: a plain file as an open
        one, everything else as a stream. Raises `UsageError` if nothing is there."""
        source, fields = ImportSource.from_path(str(request.path)), request_fields(request)
        if source.is_regular_file:
            with source.open() as file:
                body = {**fields, **file_attribute_fields(os.fstat(file.fileno()))}
                return self.run("/v1/tasks", body=body, on_progress=on_progress, file=file.fileno())
        stream = source.open_stream(follow_links=request.follow_links)
        query = {**fields, "is_tree": source.is_directory, "times": stream.times}
        result = self.upload("/v1/tasks", query=query, parts=stream.parts, on_progress=on_progress)
        return result | {"skipped": stream.skipped}

    def run_batch(
        self, path: str, entries: Iterable[tuple[Fields, bytes]]
    ) -> Iterator[tuple[dict[str, Any], bytes]]:
        """Runs a verb for many entries, each with its content. Yields the result of each entry,
        and the content that came with it."""
        data = b"".join(
            json.dumps(_encode_fields(fields)).encode() + b"\n" + content
            for fields, content in entries
        )
        headers = {"Content-Type": NDJSON_TYPE}
        with closing(self._send("POST", path, None, data, headers)) as response:
            while "entry" in (line := response.read_json_line()):
                yield line, b"".join(response.iter_bytes(int(line.get("bytes", 0))))
            _unwrap_result(line)
            response.finish()

    def upload(
        self,
        path: str,
        *,
        query: Fields,
        parts: Iterable[Part],
        on_progress: RawProgressCallback | None = None,
    ) -> dict[str, Any]:
        """The same with the content in `parts`, which are sent as they come."""
        headers = {"Content-Type": OCTET_STREAM_TYPE}
        with closing(self._send("POST", path, query, parts, headers)) as response:
            return _unwrap_result(response.read_final_line(on_progress))

    def wait_for_version(self, task: TaskQuery, after: int) -> dict[str, Any]:
        """The fields of the newest `TaskVersion` of the task, as soon as it is later than `after`; 0:
        any. If the node ends meanwhile, waits until it is back."""
        query = task_query_fields(task) | {"after": after, "timeout_s": LONG_POLL_TIMEOUT_S}
        path = task_path(task.cid, "next")
        while True:
            try:
                version = self.call("GET", path, query=query, timeout_s=LONG_POLL_TIMEOUT_S)[
                    "version"
                ]
            except (Interrupted, NodeUnreachable, TimedOut):
                if self.is_aborted:
                    raise
                time.sleep(RECONNECT_DELAY_S)
            else:
                if version is not None:
                    return cast("dict[str, Any]", version)

    def stream_content(
        self,
        path: str,
        *,
        query: Fields,
        start: int = 0,
        stop: int | None = None,
        digest: str | None = None,
        on_progress: RawProgressCallback | None = None,
    ) -> ContentStream:
        """A task's content in order, from `start` to before `stop` or the end. The node verifies
        each part, and an error ends the content. With `digest`, raises `Conflict` if the task has
        other content by now."""
        headers = {"Accept": FRAMED_TYPE}
        if start or stop is not None:
            headers["Range"] = f"bytes={start}-{'' if stop is None else stop - 1}"
        if digest is not None:
            headers["If-Match"] = f'"{digest}"'
        response = self._send("GET", path, query, None, headers)
        try:
            return ContentStream(response, on_progress)
        except BaseException:
            response.close()
            raise

    def _send(
        self,
        method: str,
        path: str,
        query: Fields | None,
        body: Fields | bytes | Iterable[Part] | None,
        headers: Mapping[str, str] = MappingProxyType({}),
        *,
        timeout_s: float | None = None,
        file: int | None = None,
    ) -> _ApiResponse:
        """Sends a request. `body` is bytes, parts that are sent as they come, or the fields of a
        JSON object. Raises the node's error if it answers with one, and errors of the parts."""
        if isinstance(body, Mapping):
            body, headers = json.dumps(_encode_fields(body)).encode(), {"Content-Type": JSON_TYPE}
        socket_timeout_s = None if timeout_s is None else timeout_s + RESPONSE_GRACE_S
        target = _build_target(path, query)
        for _ in range(MAX_SEND_ATTEMPTS):
            connection = self._pool.acquire() or self._open_connection(socket_timeout_s)
            self._active.append(connection)
            self.uses_system_node = connection.uses_system_node
            try:
                if self.is_aborted:
                    raise NodeUnreachable("the call was broken off")
                http_response = _send_request(
                    connection, method, target, body, headers, socket_timeout_s, file
                )
            except StaleConnection:  # the node closed this idle connection to make room for another
                self._release(connection, False)
            except BaseException:
                self._release(connection, False)
                raise
            else:
                response = _ApiResponse(connection, http_response, self._release)
                if http_response.status < 400:
                    return response
                with closing(response):
                    _unwrap_result(_parse_json_object(response.read()))
                raise NodeUnreachable(f"the node answered with HTTP status {http_response.status}")
        raise Busy("the node closes each connection at once, since too many programs call it")

    def _release(self, connection: HttpConnection, reusable: bool) -> None:
        if connection in self._active:
            self._active.remove(connection)
        if reusable and not self.is_aborted:
            self._pool.release(connection)
        else:
            connection.close()

    def _open_connection(self, timeout_s: float | None) -> HttpConnection:
        connection = HttpConnection(self.home)
        try:
            self._connect(connection, timeout_s)
        except BaseException:
            connection.close()
            raise
        return connection

    def _connect(self, connection: HttpConnection, timeout_s: float | None) -> None:
        try:
            connection.connect(timeout_s)
        except (FileNotFoundError, ConnectionRefusedError, NotADirectoryError) as error:
            self.home.check_host()
            raise NodeUnreachable(f"no node runs on the home {self.home.path}") from error
        except PermissionError as error:
            raise NotPermitted(
                f"the home {self.home.path} belongs to another user", "give a --home of your own"
            ) from error
        except OSError as error:
            raise NodeUnreachable(
                f"the node on {self.home.path} cannot be reached ({error.strerror or error})"
            ) from error


def _send_request(
    connection: HttpConnection,
    method: str,
    target: str,
    body: bytes | Iterable[Part] | None,
    headers: Mapping[str, str],
    socket_timeout_s: float | None,
    file: int | None,
) -> HttpResponse:
    if body is None or isinstance(body, bytes):
        with _map_connection_errors():
            return connection.send_request(
                method, target, body, headers, socket_timeout_s, file=file
            )
    with _map_connection_errors():
        response = connection.send_request(
            method, target, None, headers, socket_timeout_s, expect_continue=True
        )
    if response.status != CONTINUE:
        return response
    connection.send_chunked_body(body)  # Errors of the parts are raised unchanged.
    with _map_connection_errors():
        return connection.read_response()


@contextmanager
def _map_connection_errors() -> Iterator[None]:
    """Raises errors of a connection as errors of this package."""
    try:
        yield
    except TimeoutError as error:
        raise TimedOut("the node did not answer in time") from error
    except (OSError, MalformedResponse, ValueError) as error:
        raise NodeUnreachable(
            "the connection to the node broke before its answer was whole",
            "see `gossipcache node status` and the node's log",
        ) from error


class _ApiResponse:
    """The answer on a connection."""

    def __init__(
        self,
        connection: HttpConnection,
        response: HttpResponse,
        release: Callable[[HttpConnection, bool], None],
    ) -> None:
        """`end` is called once, with the connection and whether it can be used again."""
        self._connection = connection
        self._response = response
        self._release = release
        self._is_open = True

    def take_fd(self) -> int | None:
        """The descriptor that came with the answer, for the caller to close."""
        return self._connection.received_fds.pop(0) if self._connection.received_fds else None

    def read(self, count: int | None = None) -> bytes:
        with _map_connection_errors():
            return self._response.read(count)

    def iter_bytes(self, count: int) -> Iterator[bytes]:
        """The next `count` bytes."""
        while count:
            part = self.read(min(count, COPY_BUFFER_BYTES))
            if not part:
                raise NodeUnreachable("the node ended in the middle of its answer")
            count -= len(part)
            yield part

    def read_json_line(self) -> dict[str, Any]:
        """The JSON object in the next line."""
        with _map_connection_errors():
            text = self._response.read_line()
        if not text.endswith(b"\n"):
            raise NodeUnreachable(
                "the node ended while it worked on this", "start it again and repeat the command"
            )
        return _parse_json_object(text)

    def read_final_line(self, on_progress: RawProgressCallback | None) -> dict[str, Any]:
        """The line after those with progress."""
        while "progress" in (line := self.read_json_line()):
            if on_progress is not None:
                on_progress(line["progress"])
        if "error" not in line:
            self.finish()
        return line

    def finish(self) -> None:
        """Reads the end of the answer, so that the connection can be used again."""
        with suppress(OSError, MalformedResponse):  # what was asked for is here
            self._response.finish()

    def close(self) -> None:
        if self._is_open:
            self._is_open = False
            self._release(
                self._connection, self._response.is_complete and self._connection.reusable
            )


class ContentStream:
    """The content of a task, in verified parts. Read to the end, or use a `with` block."""

    def __init__(self, response: _ApiResponse, on_progress: RawProgressCallback | None) -> None:
        self._response = response
        self._on_progress = on_progress
        self._done_bytes = 0
        self._frame = self._next_frame()
        if "bytes" not in self._frame:
            _unwrap_result(self._frame)
        first = self._frame.get("result", self._frame)
        self.kind: str = first["kind"]
        """`file`, or `tree`: the content is then a tar archive of the folder."""
        self.size = int(first["total"])
        """Length in bytes."""
        self._parts = self._iter_chunks()

    def __enter__(self) -> ContentStream:
        return self

    def __exit__(self, *_error: object) -> None:
        self._response.close()

    def __iter__(self) -> Iterator[bytes]:
        return self._parts

    def finish(self) -> dict[str, Any]:
        """Reads the rest, and returns the result at the end. Raises the node's error if the content
        is not whole."""
        for _ in self._parts:
            pass
        return _unwrap_result(self._frame)

    def _next_frame(self) -> dict[str, Any]:
        while "waits_for" in (line := self._response.read_json_line()):
            self._report_progress(line | {"total_bytes": None})
        return line

    def _report_progress(self, event: dict[str, Any]) -> None:
        if self._on_progress is not None:
            self._on_progress(event | {"done_bytes": self._done_bytes})

    def _iter_chunks(self) -> Iterator[bytes]:
        with closing(self._response):
            while "bytes" in self._frame:
                for part in self._response.iter_bytes(int(self._frame["bytes"])):
                    self._done_bytes += len(part)
                    yield part
                self._report_progress({"phase": "export", "total_bytes": self.size})
                self._frame = self._next_frame()
            _unwrap_result(self._frame)
            self._response.finish()


def request_fields(request: ImportRequest | FetchRequest) -> dict[str, object]:
    """The fields of a request in the control API. Those of the task stand beside the others,
    without the cid, which is in the path."""
    fields = request._asdict()
    if isinstance(request, FetchRequest):
        del fields["task"]
        fields |= task_query_fields(request.task) | {"umask": f"{request.umask:03o}"}
    elif request.path is not None:
        # The node uses the path in messages only.
        fields["path"] = os.fsencode(request.path).decode(errors="replace")
    return fields


def task_query_fields(task: TaskQuery) -> dict[str, object]:
    """What names a task besides its cid."""
    return {"tag": task.tag, "digest": task.digest, "publisher": task.publisher}


def task_path(cid: str, *parts: str) -> str:
    """The path of a task in the control API, with more `parts` behind it. Raises `UsageError` if no
    task can have this cid."""
    encode_task_name(cid, "")
    return "/".join(("/v1/tasks", quote(cid, safe=""), *parts))


def _build_target(path: str, query: Fields | None) -> str:
    params = {
        name: _format_query_value(value) for name, value in _encode_fields(query or {}).items()
    }
    try:
        return f"{path}?{urlencode(params)}" if params else path
    except UnicodeEncodeError as error:
        raise UsageError(f"{error.object!a} is not valid Unicode text") from error


def _encode_fields(fields: Fields) -> dict[str, object]:
    """The fields without None and False. Bytes are written as base64."""
    return {
        name: b2a_base64(value, newline=False).decode() if isinstance(value, bytes) else value
        for name, value in fields.items()
        if value is not None and value is not False
    }


def _format_query_value(value: object) -> str:
    return "true" if value is True else str(value)


def _parse_json_object(text: bytes) -> dict[str, Any]:
    try:
        value = json.loads(text)
    except ValueError as error:
        raise NodeUnreachable(
            "what answers on the control socket is no gossipcache node"
        ) from error
    if not isinstance(value, dict):
        raise NodeUnreachable("what answers on the control socket is no gossipcache node")
    return value


def decode_error(fields: Mapping[str, object]) -> GossipcacheError:
    """The node's error in these fields."""
    return from_code(
        str(fields.get("code")), str(fields.get("message")), str(fields.get("hint") or "")
    )


def _unwrap_result(line: dict[str, Any]) -> dict[str, Any]:
    """The result in `line`. Raises the error in it."""
    error = line.get("error")
    if isinstance(error, dict):
        raise decode_error(error)
    result = line.get("result")
    if not isinstance(result, dict):
        raise NodeUnreachable("the node gave an answer without a result")
    return result
