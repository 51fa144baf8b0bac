"""A synchronous client for a node's control API, over its Unix socket.

A call has exclusive use of one pooled connection. Closing that connection, as Ctrl-C does, cancels
the work in the node. Error responses are raised as the matching class in `gossipcache.errors`.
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

from msgspec.structs import asdict

from gossipcache.client.http import (
    ConnectionPool,
    HttpConnection,
    HttpResponse,
    MalformedResponse,
    StaleConnection,
)
from gossipcache.client.sources import ImportSource, file_attribute_fields, read_small_file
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
from gossipcache.model.path_filter import ALL_PATHS, PathFilter
from gossipcache.model.timeouts import LONG_POLL_TIMEOUT_S
from gossipcache.requests import (
    MAX_SMALL_IMPORT_BYTES,
    DeleteRequest,
    FetchRequest,
    ImportRequest,
    TaskQuery,
)

if TYPE_CHECKING:
    from gossipcache.client.http import Part

Fields = Mapping[str, object]
RawProgressCallback = Callable[[dict[str, Any]], None]

JSON_TYPE = "application/json"
NDJSON_TYPE = "application/x-ndjson"
OCTET_STREAM_TYPE = "application/octet-stream"
FRAMED_TYPE = "application/vnd.gossipcache.framed"
RESPONSE_GRACE_S = 5.0
"""Extra time on top of the node's timeout, so that the node can report the timeout itself."""
RECONNECT_DELAY_S = 0.5
COPY_BUFFER_BYTES = 1024 * 1024
MAX_SEND_ATTEMPTS = 10
"""The maximum number of attempts when the node closes connections without reading the request."""


class ControlClient:
    """A thread-safe client for a node's control API.

    `HttpConnection.connect` decides whether it talks to the node that uses `home` or to the
    system-wide node. Clients with the same home directory may share a `pool`.
    """

    def __init__(self, home: Home, pool: ConnectionPool | None = None) -> None:
        self.home = home
        self._pool = pool if pool is not None else ConnectionPool(home)
        self._active: list[HttpConnection] = []
        self.is_aborted = False
        self.uses_system_node = False
        """Whether the last call fell back to the system-wide node."""

    def abort(self) -> None:
        """Cancel the calls that are running in other threads.

        Those calls, and any later ones, raise `NodeUnreachable`.
        """
        self.is_aborted = True
        for connection in list(self._active):
            connection.shut_down()

    def is_node_listening(self) -> bool:
        """Return whether a node accepts connections. The connection is kept for the next call."""
        if self.has_idle_connection():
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

    def has_idle_connection(self) -> bool:
        """Return whether the pool has a usable connection, without blocking."""
        connection = self._pool.acquire()
        if connection is None:
            return False
        self._pool.release(connection)
        return True

    def close(self) -> None:
        """Close the idle connections."""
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
        """Send one request and return its JSON response.

        `timeout_s` is the time that the node may take, or None to wait indefinitely.
        """
        with closing(self._send(method, path, query, body, timeout_s=timeout_s)) as response:
            return _parse_json_object(response.read())

    def list_cluster_tasks(self, prefix: str) -> dict[str, Any]:
        """List the tasks in the cluster whose names start with `prefix`.

        The result has the keys `tasks` and `silent` (the schedulers that did not respond).
        """
        tasks: list[dict[str, Any]] = []
        silent: dict[str, dict[str, Any]] = {}
        for page in self.iter_cluster_task_pages(prefix):
            tasks += page["tasks"]
            silent |= {scheduler["node"]: scheduler for scheduler in page["silent"]}
        return {"tasks": tasks, "silent": list(silent.values())}

    def iter_cluster_task_pages(self, prefix: str = "") -> Iterator[dict[str, Any]]:
        """Yield the pages of `list_cluster_tasks`, requesting each one on demand."""
        after = None, None
        while after is not None:
            query = {"all": True, "prefix": prefix, "after_cid": after[0], "after_tag": after[1]}
            page = self.call("GET", "/v1/tasks", query=query)
            yield page
            after = page["next"]

    def run_operation(
        self,
        path: str,
        *,
        body: Fields,
        on_progress: RawProgressCallback | None = None,
        file: int | None = None,
    ) -> dict[str, Any]:
        """Run a long operation, reporting its progress, and return its result.

        The descriptor `file`, if any, is passed to the node with the request.
        """
        with closing(self._send("POST", path, None, body, file=file)) as response:
            return _unwrap_result(response.read_final_line(on_progress))

    def fetch(
        self,
        request: FetchRequest,
        on_progress: RawProgressCallback | None = None,
        scratch_fd: int | None = None,
    ) -> tuple[dict[str, Any], list[int]]:
        """Fetch a task, and return the `FetchResult` fields and descriptors the caller must close.

        The first descriptor is for the content, and the others for its segments. If the store is
        full, the node writes the content to `scratch_fd` instead and no descriptor is returned.
        Without `scratch_fd`, this raises `NoSpace`.
        """
        with self.open_fetch(request, on_progress, scratch_fd) as (result, fds, _):
            return result, fds

    @contextmanager
    def open_fetch(
        self,
        request: FetchRequest,
        on_progress: RawProgressCallback | None = None,
        scratch_fd: int | None = None,
    ) -> Iterator[tuple[dict[str, Any], list[int], Callable[[], None]]]:
        """Provide the outcome of `fetch`, and a function that waits until it is verified.

        That function raises `IntegrityError`; see `FetchRequest.defer_verification`.
        """

        def wait_until_verified() -> None:
            if not result["is_verified"]:
                _unwrap_result(response.read_final_line(None))

        path = task_url_path(request.task.cid, "fetch")
        with closing(
            self._send("POST", path, None, request_fields(request), file=scratch_fd)
        ) as response:
            result = _unwrap_result(response.skip_progress(on_progress))
            if result["is_verified"]:
                response.finish()
            yield result, response.take_fds(), wait_until_verified

    @contextmanager
    def open_claim(
        self, name: TaskQuery, timeout_s: float | None, on_progress: RawProgressCallback | None
    ) -> Iterator[dict[str, Any]]:
        """Wait until `name` exists or it is our turn to create it, and provide the response.

        Unless its key `exists` is true, other callers wait until we leave the block.
        """
        path, body = task_url_path(name.cid, "claim"), {"tag": name.tag, "timeout_s": timeout_s}
        with closing(self._send("POST", path, None, body)) as response:
            result = _unwrap_result(response.skip_progress(on_progress))
            if result["exists"]:
                response.finish()
            yield result

    def import_path(
        self,
        request: ImportRequest,
        on_progress: RawProgressCallback | None = None,
        path_filter: PathFilter = ALL_PATHS,
    ) -> dict[str, Any]:
        """Import the file or directory at `request.path`, resolving the path in this process.

        A regular file is passed as a descriptor unless it is small, and anything else is streamed.
        Raises `UsageError` if the path does not exist.
        """
        source, fields = ImportSource.from_path(str(request.path)), request_fields(request)
        path_filter.check_applicable(source.path, is_directory=source.is_directory)
        if not request.link and (small := read_small_file(source.path, MAX_SMALL_IMPORT_BYTES)):
            data, attributes = small
            return self.import_small({**fields, **attributes}, data, on_progress)
        if source.is_regular_file:
            with source.open() as file:
                body = {**fields, **file_attribute_fields(os.fstat(file.fileno()))}
                return self.run_operation(
                    "/v1/tasks", body=body, on_progress=on_progress, file=file.fileno()
                )
        stream = source.open_stream(follow_links=request.follow_links, path_filter=path_filter)
        query = {**fields, "is_tree": source.is_directory, "times": stream.times}
        result = self.upload("/v1/tasks", query=query, parts=stream.parts, on_progress=on_progress)
        return result | {"skipped": stream.skipped}

    def import_small(
        self, query: Fields, data: bytes, on_progress: RawProgressCallback | None = None
    ) -> dict[str, Any]:
        """Import content that is small enough to be sent along with the request."""
        # Progress lines slow such an import down, so we request them only if they are needed.
        accept = JSON_TYPE if on_progress is None else NDJSON_TYPE
        headers = {"Content-Type": OCTET_STREAM_TYPE, "Accept": accept}
        with closing(self._send("POST", "/v1/tasks", query, data, headers)) as response:
            if on_progress is None:
                return _parse_json_object(response.read())
            return _unwrap_result(response.read_final_line(on_progress))

    def run_batch(
        self, path: str, entries: Iterable[tuple[Fields, bytes]]
    ) -> Iterator[tuple[dict[str, Any], bytes]]:
        """Send a batch of (fields, content) entries, and yield each entry's result and content."""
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
        """Run a long operation like `run_operation`, streaming `parts` as the request body."""
        with closing(self.start_upload(path, query=query)) as upload:
            for part in parts:
                upload.send(part)
            return upload.finish(on_progress)

    def start_upload(self, path: str, *, query: Fields) -> Upload:
        """Start a long operation whose request body the caller sends in parts."""
        headers = {"Content-Type": OCTET_STREAM_TYPE}
        return Upload(self._send("POST", path, query, None, headers, expect_continue=True))

    def resolve(
        self, task: TaskQuery, *, local: bool = False, timeout_s: float | None = None
    ) -> dict[str, Any]:
        """Return the `ResolveResult` fields of a task, without downloading anything."""
        query = task_query_fields(task) | {"local": local, "timeout_s": timeout_s}
        return self.call("GET", task_url_path(task.cid, "resolve"), query=query)

    def copy(
        self,
        source: TaskQuery,
        cid: str,
        tag: str | None,
        *,
        replace: bool,
        move: bool,
        timeout_s: float | None,
    ) -> dict[str, Any]:
        """Publish the content of `source` under another name, and return the `ImportResult`."""
        body = task_query_fields(source) | {"to_cid": cid, "to_tag": tag}
        body |= {"replace": replace, "move": move, "timeout_s": timeout_s}
        return self.call("POST", task_url_path(source.cid, "copy"), body=body)

    def delete(self, request: DeleteRequest) -> dict[str, Any]:
        """Delete a task, and return the `DeleteResult` fields."""
        query = asdict(request) | task_query_fields(request.task) | {"task": None}
        # Leave the node time to report the holders that timed out.
        timeout_s = 2 * request.timeout_s or None
        path = task_url_path(request.task.cid)
        return self.call("DELETE", path, query=query, timeout_s=timeout_s)

    def wait_for_version(self, task: TaskQuery, after: int) -> dict[str, Any]:
        """Wait until the task has a version newer than `after`, and return the newest one.

        Pass 0 to accept any version. Keeps waiting across restarts of the node.
        """
        query = task_query_fields(task) | {"after": after, "timeout_s": LONG_POLL_TIMEOUT_S}
        path = task_url_path(task.cid, "next")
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
        on_progress: RawProgressCallback | None = None,
    ) -> ContentStream:
        """Stream the bytes `[start, stop)` of a task, which the node verifies as it sends them."""
        headers = {"Accept": FRAMED_TYPE}
        if start or stop is not None:
            headers["Range"] = f"bytes={start}-{'' if stop is None else stop - 1}"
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
        body: Fields | bytes | None,
        headers: Mapping[str, str] = MappingProxyType({}),
        *,
        timeout_s: float | None = None,
        file: int | None = None,
        expect_continue: bool = False,
    ) -> _ApiResponse:
        """Send a request, retrying on stale connections, and raise if the response is an error.

        A mapping in `body` is sent as JSON. For `expect_continue`, see `Upload`.
        """
        if isinstance(body, Mapping):
            body, headers = json.dumps(_encode_fields(body)).encode(), {"Content-Type": JSON_TYPE}
        socket_timeout_s = None if timeout_s is None else timeout_s + RESPONSE_GRACE_S
        target = _build_request_target(path, query)
        for _ in range(MAX_SEND_ATTEMPTS):
            connection = self._pool.acquire() or self._open_connection(socket_timeout_s)
            self._active.append(connection)
            self.uses_system_node = connection.uses_system_node
            try:
                if self.is_aborted:
                    raise NodeUnreachable("the request was cancelled")
                with _map_connection_errors():
                    http_response = connection.send_request(
                        method,
                        target,
                        body,
                        headers,
                        socket_timeout_s,
                        file=file,
                        expect_continue=expect_continue,
                    )
            except StaleConnection:  # The node evicted this idle connection.
                self._release_connection(connection, False)
            except BaseException:
                self._release_connection(connection, False)
                raise
            else:
                response = _ApiResponse(connection, http_response, self._release_connection)
                if http_response.status < 400:
                    return response
                with closing(response):
                    _unwrap_result(_parse_json_object(response.read()))
                raise NodeUnreachable(
                    f"unexpected HTTP status from the node: {http_response.status}"
                )
        raise Busy("cannot send the request: the node has too many client connections")

    def _release_connection(self, connection: HttpConnection, reusable: bool) -> None:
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
            self.home.check_not_used_by_other_host()
            raise NodeUnreachable(f"no node is running in {self.home.path}") from error
        except PermissionError as error:
            raise NotPermitted(
                f"the home directory {self.home.path} belongs to another user",
                "use --home to choose a directory that you own",
            ) from error
        except OSError as error:
            raise NodeUnreachable(
                f"cannot connect to the node in {self.home.path}: {error.strerror or error}"
            ) from error


@contextmanager
def _map_connection_errors() -> Iterator[None]:
    """Translate socket and HTTP errors into `TimedOut` and `NodeUnreachable`."""
    try:
        yield
    except TimeoutError as error:
        raise TimedOut("timed out waiting for the node to respond") from error
    except (OSError, MalformedResponse, ValueError) as error:
        raise NodeUnreachable(
            "lost the connection to the node",
            "run 'gossipcache node logs'",
        ) from error


class _ApiResponse:
    """A response from the control API.

    Closing the response calls `release` once, passing the connection and a reusability flag.
    """

    def __init__(
        self,
        connection: HttpConnection,
        response: HttpResponse,
        release: Callable[[HttpConnection, bool], None],
    ) -> None:
        self.connection = connection
        self._response = response
        self._release = release
        self._is_open = True

    def take_fds(self) -> list[int]:
        """Return the descriptors sent with the response. The caller must close them."""
        fds = self.connection.received_fds.copy()
        self.connection.received_fds.clear()
        return fds

    def read_next_head(self) -> None:
        """Advance from an interim response to the final one."""
        with _map_connection_errors():
            self._response = self.connection.read_response()

    def read(self, count: int | None = None) -> bytes:
        with _map_connection_errors():
            return self._response.read(count)

    def iter_bytes(self, count: int) -> Iterator[bytes]:
        """Yield the next `count` bytes in chunks."""
        while count:
            part = self.read(min(count, COPY_BUFFER_BYTES))
            if not part:
                raise NodeUnreachable("the node closed the connection mid-response")
            count -= len(part)
            yield part

    def read_json_line(self) -> dict[str, Any]:
        with _map_connection_errors():
            text = self._response.read_line()
        if not text.endswith(b"\n"):
            raise NodeUnreachable(
                "the node stopped while handling the request",
                "run 'gossipcache node start' and try again",
            )
        return _parse_json_object(text)

    def skip_progress(self, on_progress: RawProgressCallback | None) -> dict[str, Any]:
        """Pass progress lines to `on_progress`, and return the line that follows them."""
        while "progress" in (line := self.read_json_line()):
            if on_progress is not None:
                on_progress(line["progress"])
        return line

    def read_final_line(self, on_progress: RawProgressCallback | None) -> dict[str, Any]:
        """Call `skip_progress`, and finish the response unless it reports an error."""
        line = self.skip_progress(on_progress)
        if "error" not in line:
            self.finish()
        return line

    def finish(self) -> None:
        """Consume the end of the response, so that the connection can be reused."""
        with suppress(OSError, MalformedResponse):  # We already have the result.
            self._response.finish()

    def close(self) -> None:
        if self._is_open:
            self._is_open = False
            self._release(self.connection, self._response.is_complete and self.connection.reusable)


class Upload:
    """A request whose body is still being sent. Closing it before `finish` cancels the operation.

    `response` has status 100, so the node is reading and no part is lost to a stale connection.
    """

    def __init__(self, response: _ApiResponse) -> None:
        self._response = response

    def send(self, part: Part) -> None:
        """Send part of the body, or raise the error that made the node stop reading."""
        if not self._response.connection.send_chunk(part):
            self._read_result(None)
            raise NodeUnreachable("the node closed the connection mid-request")

    def finish(self, on_progress: RawProgressCallback | None = None) -> dict[str, Any]:
        """Complete the body, and return the result of the operation."""
        self._response.connection.send_last_chunk()
        return self._read_result(on_progress)

    def close(self) -> None:
        self._response.close()

    def _read_result(self, on_progress: RawProgressCallback | None) -> dict[str, Any]:
        self._response.read_next_head()
        return _unwrap_result(self._response.read_final_line(on_progress))


class ContentStream:
    """An iterator over the verified content of a task.

    To release the connection, either exhaust the iterator or use it as a context manager.
    """

    def __init__(self, response: _ApiResponse, on_progress: RawProgressCallback | None) -> None:
        self._response = response
        self._on_progress = on_progress
        self._done_bytes = 0
        self._frame = self._next_frame()
        if "bytes" not in self._frame:
            _unwrap_result(self._frame)
        first = self._frame.get("result", self._frame)
        self.kind: str = first["kind"]
        """`file`, or `tree` if the content is a tar archive of a directory."""
        self.size = int(first["total"])
        """The length in bytes."""
        self._parts = self._iter_chunks()

    def __enter__(self) -> ContentStream:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[bytes]:
        return self._parts

    def close(self) -> None:
        self._response.close()

    def finish(self) -> dict[str, Any]:
        """Discard the remaining content, and return the final result or raise the node's error."""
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
    """Convert a request to control API fields.

    The cid of a fetch request is omitted because it is part of the URL path.
    """
    defaults = dict(
        zip(request.__struct_fields__[::-1], request.__struct_defaults__[::-1], strict=False)
    )
    fields = {name: value for name, value in asdict(request).items() if value != defaults.get(name)}
    if isinstance(request, FetchRequest):
        del fields["task"]
        if fields.pop("path_filter", None):
            fields |= asdict(request.path_filter)
        fields |= task_query_fields(request.task) | {"umask": f"{request.umask:03o}"}
    elif request.path is not None:
        # The node uses the path in messages only.
        fields["path"] = os.fsencode(request.path).decode(errors="replace")
    return fields


def task_query_fields(task: TaskQuery) -> dict[str, object]:
    """Return the fields of `task` other than its cid, which goes in the URL path."""
    return {name: value for name, value in asdict(task).items() if name != "cid"}


def task_url_path(cid: str, *parts: str) -> str:
    """Return the URL path of a task, followed by `parts`.

    Raises `UsageError` if `cid` is invalid.
    """
    encode_task_name(cid, "")
    return "/".join(("/v1/tasks", quote(cid, safe=""), *parts))


def _build_request_target(path: str, query: Fields | None) -> str:
    params = {
        name: _format_query_value(value) for name, value in _encode_fields(query or {}).items()
    }
    try:
        return f"{path}?{urlencode(params)}" if params else path
    except UnicodeEncodeError as error:
        raise UsageError(f"invalid Unicode text: {error.object!a}") from error


def _encode_fields(fields: Fields) -> dict[str, object]:
    """Drop the fields that are None or False, and encode bytes as base64."""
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
        raise NodeUnreachable("invalid response on the control socket: not JSON") from error
    if not isinstance(value, dict):
        raise NodeUnreachable("invalid response on the control socket: not a JSON object")
    return value


def decode_error(fields: Mapping[str, object]) -> GossipcacheError:
    """Convert an error object from the control API to an exception."""
    return from_code(
        str(fields.get("code")), str(fields.get("message")), str(fields.get("hint") or "")
    )


def _unwrap_result(line: dict[str, Any]) -> dict[str, Any]:
    """Return the result from a response line, or raise the error that the line reports."""
    error = line.get("error")
    if isinstance(error, dict):
        raise decode_error(error)
    result = line.get("result")
    if not isinstance(result, dict):
        raise NodeUnreachable("invalid response on the control socket: missing result")
    return result
