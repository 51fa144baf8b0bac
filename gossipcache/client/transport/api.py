"""A synchronous client for a node's control API, over its Unix socket.

A call has exclusive use of one pooled connection. Closing that connection, as Ctrl-C does, cancels
the work in the node. Error responses are raised as the matching class in `gossipcache.errors`.
"""

import json
import math
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from copy import copy
from threading import Event
from types import MappingProxyType
from typing import Any
from urllib.parse import quote, urlencode

import msgspec

from gossipcache.client.transport.deadline import Deadline, ResponseDeadline
from gossipcache.client.transport.http import (
    ConnectionPool,
    HttpConnection,
    StaleConnection,
)
from gossipcache.client.transport.responses import (
    ApiResponse,
    ContentStream,
    Upload,
    decode_result,
    make_other_build_error,
    map_connection_errors,
    parse_json_object,
    parse_line,
)
from gossipcache.client.transport.warnings import warning_handler
from gossipcache.errors import (
    EntryNotFound,
    GossipcacheError,
    Interrupted,
    NodeUnreachable,
    NotPermitted,
    TimedOut,
    UnknownPath,
    UnknownRequest,
    UsageError,
    from_code,
)
from gossipcache.home.directory import Home
from gossipcache.home.node_lock import check_not_used_by_other_host
from gossipcache.home.system_node import explain_missing_node
from gossipcache.model.fields import JsonObject
from gossipcache.model.ids import encode_task_name
from gossipcache.model.results import (
    ClaimResult,
    ClusterTasks,
    EntryVersion,
    FetchResult,
    ImportResult,
    ProgressCallback,
    SnapshotResult,
)
from gossipcache.model.version import API_REVISION
from gossipcache.requests import (
    MAX_REQUEST_TARGET_BYTES,
    MAX_TIMEOUT_S,
    BatchReadRequest,
    ClaimRequest,
    ContentRequest,
    FetchRequest,
    FileRanges,
    HistoryRequest,
    ImportRequest,
    ListRequest,
    MirroredRequest,
    Request,
    SnapshotReadRequest,
    SnapshotRequest,
    TaskQuery,
    WatchRequest,
)
from gossipcache.system.os_errors import failed_call
lazy from gossipcache.client.transport.http import Part

Fields = Mapping[str, object]
AnyBatchRead = BatchReadRequest | SnapshotReadRequest
_FileReply = tuple[int, list[bytes] | GossipcacheError, JsonObject | None]

JSON_TYPE = "application/json"
NDJSON_TYPE = "application/x-ndjson"
OCTET_STREAM_TYPE = "application/octet-stream"
FRAMED_TYPE = "application/vnd.gossipcache.framed"
RESPONSE_GRACE_S = 5.0
"""Extra time on top of the node's timeout, so that the node can report the timeout itself."""
MIN_RETRY_DELAY_S, MAX_RETRY_DELAY_S = 0.02, 0.5
CONNECT_TIMEOUT_S = 10.0
"""For how long we try again while the backlog of the node's socket is full."""
MAX_BATCH_BODY_BYTES = 32 * 2**20
_SEND_ACTION = "send a request to the node"


class ControlClient:
    """A thread-safe client for a node's control API.

    `HttpConnection` decides whether it talks to the node that uses `home` or to the
    system-wide node. Clients with the same home directory may share a `pool`. With `consistent`,
    every request for a task sets `TaskQuery.consistent`, and listings require a quorum too.

    Attributes:
        deadline: Ends every wait of this client; see `with_deadline`.
    """

    def __init__(
        self, home: Home, pool: ConnectionPool | None = None, *, consistent: bool = False
    ) -> None:
        self.home = home
        self._consistent = consistent
        self._pool = pool or ConnectionPool()
        self._active: list[HttpConnection] = []
        self._aborted = Event()
        self.deadline = Deadline()
        self.uses_system_node = False
        """Whether the last call fell back to the system-wide node."""

    def with_deadline(self, deadline: Deadline) -> ControlClient:
        """Return a client for one call, which may send many requests. `abort` cancels it too.

        The node is told how much time is left for a request, because it knows whom it waits for.
        Its answer may take `RESPONSE_GRACE_S` longer. A request without a timeout gets no grace.
        """
        client = copy(self)
        client.deadline = deadline
        return client

    @property
    def is_aborted(self) -> bool:
        return self._aborted.is_set()

    def back_off(self, action: str) -> None:
        """Sleep before another attempt at `action`, for longer as the call gets older.

        Raises `TimedOut` after the deadline, and `Interrupted` after `abort`.
        """
        if self.is_aborted:
            raise Interrupted(f"cannot {action}: the request was cancelled")
        self.deadline.check(action)
        delay_s = min(self.deadline.elapsed_s / 20, self.deadline.remaining_s, MAX_RETRY_DELAY_S)
        self.deadline.sleep(max(delay_s, MIN_RETRY_DELAY_S), action)

    def abort(self) -> None:
        """Cancel the calls that are running in other threads.

        Those calls, and any later ones, raise `NodeUnreachable`.
        """
        self._aborted.set()
        for connection in list(self._active):
            connection.shut_down()

    def is_node_listening(self) -> bool:
        """Return whether a node accepts connections. The connection is kept for the next call."""
        if self.has_idle_connection():
            return True
        try:
            connection = HttpConnection(self.home, min(self.deadline.remaining_s, RESPONSE_GRACE_S))
        except failed_call():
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

    def send[R](
        self,
        request: Request[R],
        on_progress: ProgressCallback | None = None,
        *,
        timeout_s: float | None = None,
        fds: Sequence[int] = (),
    ) -> R:
        """Run an operation in the node, and return its result.

        Args:
            timeout_s: The time that the node may take, if the request has no timeout of its own.
            fds: Descriptors to pass to the node.
        """
        with closing(self._start(request, timeout_s=timeout_s, fds=fds)) as response:
            if request.reports_progress:
                return decode_result(type(request), response.read_result(on_progress))
            return decode_result(type(request), parse_json_object(response.read()))

    def list_cluster_tasks(self, prefix: str, **options: Any) -> ClusterTasks:
        """List the tasks whose names start with `prefix`. `options` are fields of `ListRequest`."""
        pages = list(self.iter_cluster_task_pages(prefix, **options))
        silent = {scheduler.node: scheduler for page in pages for scheduler in page.silent}
        return ClusterTasks(
            tuple(task for page in pages for task in page.entries),
            tuple(silent.values()),
            degraded=any(page.degraded for page in pages),
        )

    def list_with_mirrored(self, prefix: str, *, strict: bool = False) -> ClusterTasks:
        """Like `list_cluster_tasks`, with one more row for each mirrored model, image or bucket."""
        listing = self.list_cluster_tasks(prefix, strict=strict)
        tasks = [*listing.entries, *self.send(MirroredRequest(prefix))]
        tasks.sort(key=lambda task: (task.name, task.tag))
        return msgspec.structs.replace(listing, entries=tuple(tasks))

    def iter_cluster_task_pages(self, prefix: str = "", **options: Any) -> Iterator[ClusterTasks]:
        """Yield the pages of `list_cluster_tasks`, requesting each one on demand."""
        after: tuple[str | None, str] | None = (None, "")
        while after is not None:
            page = self.send(ListRequest(prefix, *after, all=True, **options))
            yield page
            after = page.next

    @contextmanager
    def open_fetch(
        self,
        request: FetchRequest,
        on_progress: ProgressCallback | None = None,
        scratch_fd: int | None = None,
    ) -> Iterator[tuple[FetchResult, list[int], Callable[[], None]]]:
        """Fetch a task, and provide the result, descriptors, and a wait for the verification.

        The caller must close the descriptors. The first is for the content, and the others for its
        segments. If the store is full, the node writes the content to `scratch_fd` instead and
        passes no descriptor. Without `scratch_fd`, this raises `NoSpace`.

        The function that waits raises `IntegrityError`; see `FetchRequest.defer_verification`.
        """

        def wait_until_verified() -> None:
            if not result.is_verified:
                response.read_result(None)

        fds = [] if scratch_fd is None else [scratch_fd]
        with closing(self._start(request, fds=fds)) as response:
            result = decode_result(FetchRequest, response.read_interim_result(on_progress))
            if result.is_verified:
                response.finish()
            yield result, response.take_fds(), wait_until_verified

    def open_snapshot(self, request: SnapshotRequest) -> tuple[SnapshotResult, int]:
        """Return the result, and a descriptor that the caller must close."""
        with closing(self._start(request)) as response:
            result = decode_result(SnapshotRequest, response.read_result(None))
            (descriptor,) = response.take_fds()
            return result, descriptor

    @contextmanager
    def open_claim(
        self, request: ClaimRequest, on_progress: ProgressCallback | None
    ) -> Iterator[ClaimResult]:
        """Wait until a task exists or it is our turn to create it.

        Unless it exists, other callers wait until we leave the block.
        """
        with closing(self._start(request)) as response:
            result = decode_result(ClaimRequest, response.read_interim_result(on_progress))
            if result.exists:
                response.finish()
            yield result

    def import_small(
        self, request: ImportRequest, data: bytes, on_progress: ProgressCallback | None = None
    ) -> ImportResult:
        """Import content that is small enough to be sent along with the request."""
        # Progress lines slow such an import down, so we request them only if they are needed.
        accept = JSON_TYPE if on_progress is None else NDJSON_TYPE
        headers = {"Content-Type": OCTET_STREAM_TYPE, "Accept": accept}
        with closing(self._start(request, headers, data)) as response:
            if on_progress is None:
                return decode_result(ImportRequest, parse_json_object(response.read()))
            return decode_result(ImportRequest, response.read_result(on_progress))

    def upload[R](
        self,
        request: Request[R],
        parts: Iterable[Part],
        on_progress: ProgressCallback | None = None,
        fds: Sequence[int] = (),
    ) -> R:
        """Run `request` by streaming `parts` as the request body, and passing `fds` along."""
        with closing(self.start_upload(request, fds)) as upload:
            for part in parts:
                upload.send(part)
            return upload.finish(on_progress)

    def start_upload[R](
        self, request: Request[R], fds: Sequence[int] = (), *, is_open_ended: bool = False
    ) -> Upload[R]:
        """Start an import whose content the caller sends in parts.

        If it is open-ended, the caller restarts the deadline for each, so the node is given none.
        """
        headers = {"Content-Type": OCTET_STREAM_TYPE}
        return Upload(
            request,
            self._start(
                request, headers, is_open_ended=is_open_ended, fds=fds, expect_continue=True
            ),
        )

    def run_batch[R](
        self, batch: Request[None], entries: Sequence[tuple[Request[R], bytes | None]]
    ) -> Iterator[tuple[int, R | GossipcacheError]]:
        """Send (request, content) pairs, and yield the index and the outcome of each reply."""
        body = []
        for request, content in entries:
            parameters = self._to_parameters(request)
            if content is not None:
                parameters["bytes"] = len(content)
            body += [json.dumps(parameters).encode(), b"\n", content or b""]
        with closing(self._start(batch, {"Content-Type": NDJSON_TYPE}, b"".join(body))) as response:
            line = response.read_line()
            while line.entry is not None:
                outcome: R | GossipcacheError
                try:
                    outcome = decode_result(type(entries[line.entry][0]), line.get_result())
                except GossipcacheError as error:
                    outcome = error
                yield line.entry, outcome
                line = response.read_line()
            line.get_result()
            response.finish()

    def read_batch(
        self, request: AnyBatchRead, files: Sequence[str | FileRanges]
    ) -> Generator[_FileReply]:
        """Yield the index, the ranges or the error, and the result of each file, as they arrive.

        A name stands for one range with all of the content. Only an export has results.
        """
        valid, tag = [], request.tag if isinstance(request, BatchReadRequest) else ""
        for index, file in enumerate(files):
            try:
                encode_task_name(file if isinstance(file, str) else file.name, tag)
            except UsageError as error:
                yield index, error, None
            else:
                valid.append(index)
        pending = dict(enumerate(valid))
        try:
            with closing(self._read_files(request, [files[index] for index in valid])) as outcomes:
                for position, outcome, result in outcomes:
                    if position in pending:  # The node's timeout may follow a file's last chunk.
                        yield pending.pop(position), outcome, result
        except TimedOut as error:  # The files that have arrived are still of use.
            for index in pending.values():
                yield index, error, None

    def _read_files(
        self, request: AnyBatchRead, files: Sequence[str | FileRanges]
    ) -> Generator[_FileReply]:
        body, parts = msgspec.json.encode(files), dict[int, dict[int, list[bytes]]]()
        if len(body) > MAX_BATCH_BODY_BYTES:
            raise UsageError(
                f"cannot read {len(files)} files at once: their names take more than"
                f" {MAX_BATCH_BODY_BYTES // 2**20} MiB",
                "split the list",
            )
        with closing(self._start(request, {"Content-Type": JSON_TYPE}, body)) as response:
            while (line := response.read_line()).entry is not None:
                if line.error is not None:
                    parts.pop(line.entry, None)
                    error = line.error
                    yield line.entry, from_code(error.code, error.message, error.hint), None
                    continue
                chunks = parts.setdefault(line.entry, {}).setdefault(line.range, [])
                chunks += response.iter_bytes(line.bytes or 0)
                if not line.more:
                    ranges = list(map(b"".join, parts.pop(line.entry).values()))
                    yield line.entry, ranges, line.result
            for warning in line.get_result()["warnings"]:
                warning_handler.get()(warning)
            response.finish()

    def wait_for_version(self, task: TaskQuery, after: EntryVersion | None) -> EntryVersion:
        """Wait until the task has a version newer than `after`, and return the newest one.

        Pass None to accept any version. Keeps waiting across restarts of the node. A consistent
        client also keeps waiting until a quorum confirms the version.
        """
        request = WatchRequest(task)
        if after is not None:
            request = WatchRequest(task, after.version, after.digest)
        while True:
            try:
                version = self.send(request).version
                if version is None:
                    continue
                if not self._consistent or version in self.send(HistoryRequest(task)).versions:
                    return version
            except Interrupted, NodeUnreachable, EntryNotFound, TimedOut:
                pass
            self.back_off(f"wait for a new version of {task.cid!r}")

    def stream_content(
        self,
        request: ContentRequest,
        *,
        start: int = 0,
        stop: int | None = None,
        on_progress: ProgressCallback | None = None,
    ) -> ContentStream:
        """Stream the bytes `[start, stop)` of a task, which the node verifies as it sends them."""
        headers = {"Accept": FRAMED_TYPE}
        if start or stop is not None:
            headers["Range"] = f"bytes={start}-{'' if stop is None else stop - 1}"
        response = self._start(request, headers)
        try:
            return ContentStream(response, on_progress)
        except BaseException:
            response.close()
            raise

    def _to_parameters(self, request: Request[Any]) -> JsonObject:
        parameters = request.to_parameters()
        task = getattr(request, "task", None)
        if task is not None:
            encode_task_name(task.cid, "")  # An invalid name may not survive being encoded.
        if self._consistent and (task is not None or hasattr(request, "consistent")):
            parameters["consistent"] = True
        return parameters

    def _start(
        self,
        request: Request[Any],
        headers: Mapping[str, str] = MappingProxyType({}),
        content: bytes | None = None,
        *,
        is_open_ended: bool = False,
        **options: Any,
    ) -> ApiResponse:
        """Send `request` to its route. `options` are those of `_send_http`."""
        method, path = request.route.split()
        parameters = self._to_parameters(request)
        if hasattr(request, "timeout_s") and not is_open_ended:
            remaining_s = self.deadline.delegate(_SEND_ACTION)
            if remaining_s is not None:  # In a request, 0 means unlimited.
                parameters["timeout_s"] = min(remaining_s, request.timeout_s or math.inf)
            elif (request.timeout_s or 0) > MAX_TIMEOUT_S:
                parameters["timeout_s"] = 0
            options["timeout_s"] = options.get("timeout_s") or request.timeout_s
            options["grace_s"] = RESPONSE_GRACE_S
        if "{name}" in path:
            path = path.format(name=quote(parameters.pop("name"), safe=""))
        options["checks_revision"] = request.is_queued
        try:
            if method in ("POST", "PUT") and "Content-Type" not in headers:
                return self._send_http(method, path, None, parameters, **options)
            return self._send_http(method, path, parameters, content, headers, **options)
        except (UnknownRequest, UnknownPath) as error:  # A node of our build knows every request.
            raise make_other_build_error(error.message) from None

    def _send_http(
        self,
        method: str,
        path: str,
        query: Fields | None,
        body: Fields | bytes | None,
        headers: Mapping[str, str] = MappingProxyType({}),
        *,
        timeout_s: float | None = None,
        grace_s: float = 0.0,
        fds: Sequence[int] = (),
        expect_continue: bool = False,
        checks_revision: bool = False,
    ) -> ApiResponse:
        """Send a request, retrying on stale connections, and raise if the response is an error.

        A mapping in `body` is sent as JSON. For `expect_continue`, see `Upload`. The response may
        end `grace_s` after the deadline of the client.

        With `checks_revision`, the request names our `API_REVISION` unless the node has accepted it
        on this connection. It is a parameter, so that even a node that knows no revisions refuses
        the request before acting on it.
        """
        if isinstance(body, Mapping):
            body, headers = json.dumps(body).encode(), {"Content-Type": JSON_TYPE}
        limit_s = timeout_s + RESPONSE_GRACE_S if timeout_s else None
        target = _build_request_target(path, query)
        revision = f"{'&' if '?' in target else '?'}api_revision={API_REVISION}"
        self.deadline.check(_SEND_ACTION)
        while True:
            deadline = ResponseDeadline(self.deadline, limit_s, grace_s)
            connection = self._pool.acquire() or self._open_connection()
            self._active.append(connection)
            self.uses_system_node = connection.uses_system_node
            is_checked = checks_revision and not connection.has_our_revision
            try:
                if self.is_aborted:
                    raise NodeUnreachable("the request was cancelled")
                with map_connection_errors():
                    http_response = connection.send_request(
                        method,
                        target + revision if is_checked else target,
                        body,
                        headers,
                        deadline,
                        fds=fds,
                        expect_continue=expect_continue,
                    )
            except StaleConnection:  # The node evicted this connection, or has no room for it.
                self._release_connection(connection, reusable=False)
            except BaseException:
                self._release_connection(connection, reusable=False)
                raise
            else:
                response = ApiResponse(connection, http_response, self._release_connection)
                if http_response.status < 400:
                    connection.has_our_revision |= is_checked
                    return response
                with closing(response):
                    parse_line(response.read()).get_result()
                raise NodeUnreachable(
                    f"unexpected HTTP status from the node: {http_response.status}"
                )
            self.back_off("get a turn in the node's queue" if deadline.was_queued else _SEND_ACTION)

    def _release_connection(self, connection: HttpConnection, reusable: bool) -> None:
        if connection in self._active:
            self._active.remove(connection)
        if reusable and not self.is_aborted:
            self._pool.release(connection)
        else:
            connection.close()

    def _open_connection(self) -> HttpConnection:
        try:
            return HttpConnection(self.home, min(self.deadline.remaining_s, CONNECT_TIMEOUT_S))
        except (FileNotFoundError, ConnectionRefusedError, NotADirectoryError) as error:
            check_not_used_by_other_host(self.home)
            raise explain_missing_node(self.home) from error
        except PermissionError as error:
            raise NotPermitted(
                f"cannot reach the node in {self.home.path}: {error.strerror}",
                "use `home` to choose a directory that you own",
            ) from error
        except failed_call() as error:
            self.deadline.check(_SEND_ACTION)
            raise NodeUnreachable(
                f"cannot connect to the node in {self.home.path}: {error.strerror or error}"
            ) from error


def _build_request_target(path: str, query: Fields | None) -> str:
    parameters = {
        name: str(value).lower() if isinstance(value, bool) else value
        for name, value in (query or {}).items()
        if value is not None
    }
    try:
        target = f"{path}?{urlencode(parameters)}" if parameters else path
    except UnicodeEncodeError as error:
        raise UsageError(f"invalid Unicode text: {error.object!a}") from error
    # The node would close the connection before it has read which parameter is at fault.
    if len(target) > MAX_REQUEST_TARGET_BYTES:
        longest = max(parameters, key=lambda name: len(str(parameters[name])))
        raise UsageError(
            f"invalid {longest}: too long, with {len(str(parameters[longest]))} characters",
            "check the order of the arguments",
        )
    return target
