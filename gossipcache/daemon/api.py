"""The routes of the control API.

Imports and exports answer in NDJSON: lines with `progress`, then one line with `result` or `error`.

The content of a task comes whole, by range, or *framed* (`_send_framed`). A plain HTTP answer
cannot report an error in its body, so it is broken off instead.
"""

from __future__ import annotations

import json
import math
import os
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import ExitStack, aclosing, asynccontextmanager, closing, contextmanager
from functools import cache, partial
from inspect import isawaitable, signature
from pathlib import PurePath
from types import NoneType
from typing import Any, NamedTuple, TypeVar, get_args, get_type_hints
from urllib.parse import quote

import msgspec
import trio
from msgspec.structs import replace

from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    NotPermitted,
    TaskNotFound,
    TimedOut,
    UsageError,
)
from gossipcache.httpd.connection import close_in_thread
from gossipcache.httpd.exchange import Exchange, HttpRequest, status_for_error
from gossipcache.httpd.ndjson import (
    NDJSON_HEADER,
    OutcomeWriter,
    ProgressWriter,
    encode_error_line,
    encode_line,
)
from gossipcache.httpd.ranges import requested_range, send_content
from gossipcache.model.config import Role
from gossipcache.model.ids import parse_address
from gossipcache.model.results import (
    ClusterTasks,
    DirectoryFile,
    DrainResult,
    ImportResult,
    InviteInfo,
    KeyRotationProgress,
    NodeStatus,
    ProgressCallback,
    StoreLookup,
)
from gossipcache.model.units import parse_rate, validate_rate
from gossipcache.node.audit import current_user
from gossipcache.node.commands.export import Provided
from gossipcache.node.commands.read import TaskReader
from gossipcache.node.node import Node
from gossipcache.requests import (
    MAX_BATCH_ENTRIES,
    FetchRequest,
    ImportRequest,
    TaskLimitsChange,
    TaskQuery,
)
from gossipcache.system.concurrency import run_with_background
from gossipcache.system.disk import OsFile, create_memory_file
from gossipcache.system.filesystem import DiskFile
from gossipcache.transfer.files.mtimes import MAX_PACKED_BYTES

JSON_HEADER = ("content-type", "application/json")
OCTET_STREAM_TYPE = "application/octet-stream"
FRAMED_TYPE = "application/vnd.gossipcache.framed"
_MEDIA_TYPES = {"file": "application/octet-stream", "tree": "application/x-tar"}
MAX_TIMEOUT_S = 366 * 86400.0
MAX_INT = 2**63 - 1
MAX_COPIES = 1000
"""No record takes more."""
MAX_BATCH_BYTES = 32 * 2**20
STALL_REPORT_INTERVAL_S = 0.5

_ADMINISTRATION: dict[tuple[str, ...], str] = {
    ("v1", "cluster"): "change the settings of the cluster",
    ("v1", "invites"): "invite machines into the cluster",
    ("v1", "revocations"): "put machines out of the cluster",
    ("v1", "recovery"): "replace the key of the cluster",
    ("v1", "gc"): "make room in the store",
    ("v1", "verify"): "verify the store",
    ("v1", "limits"): "change the limits of the node",
    ("v1", "drain"): "drain the node",
    ("v1", "stop"): "stop the node",
}
"""What the requests to these paths do, unless they only look (GET)."""

_ADMINISTRATION_OF_TASKS: dict[tuple[str, ...], str] = {
    ("limits",): "change the limits of a task",
    ("follow",): "have the node follow a task",
}
"""The same for the paths behind that of a task."""

R = TypeVar("R")
Route = Callable[[Exchange], Awaitable[None]]


class ControlApi:
    """Answers control requests. `stop` ends the process.

    Most routes call a verb of the node, with the arguments that the request names (`_verb`).

    All users who can open a Unix socket of the node import, export and look. Only root and the
    node's own user may use the routes in `_ADMINISTRATION`, and change what others published.
    """

    def __init__(self, node: Node, stop: Callable[[], None], low_limits: Mapping[str, int]) -> None:
        self._node = node
        self._low_limits = dict(low_limits)
        self._stop = stop
        self.active_requests = 0
        self.last_request_at = trio.current_time()
        self.request_received = trio.Event()
        """Set when the first request comes."""
        whatever_content = {"digest": None, "publisher": None}
        self._fixed: dict[tuple[str, ...], dict[str, Route]] = {
            ("health",): {"GET": _verb(_health)},
            ("metrics",): {"GET": _verb(self._metrics)},
            ("v1", "status"): {"GET": _verb(self._status)},
            ("v1", "members"): {"GET": _verb(self._members)},
            ("v1", "clocks"): {"GET": _verb(node.measure_clock_offsets, under="clocks")},
            ("v1", "reach"): {"GET": _verb(node.check_reachability, under="reach")},
            ("v1", "ring"): {"GET": _verb(node.ring)},
            ("v1", "cluster"): {
                "GET": _verb(node.cluster_policy),
                "PUT": _verb(node.change_cluster_policy),
            },
            ("v1", "invites"): {"POST": _verb(self._invite)},
            ("v1", "revocations"): {"POST": _verb(node.revoke)},
            ("v1", "recovery"): {"POST": _verb(self._recover)},
            ("v1", "tasks"): {"GET": _verb(self._list), "POST": self._import},
            ("v1", "lookup"): {"POST": _verb(self._look_up)},
            ("v1", "transfers"): {"GET": _verb(node.list_transfers)},
            ("v1", "changes"): {"GET": _verb(node.list_changes)},
            ("v1", "followed"): {"GET": _verb(node.list_followed, under="tasks")},
            ("v1", "imports"): {"POST": self._import_many},
            ("v1", "contents"): {"POST": self._fetch_many},
            ("v1", "gc"): {"POST": _verb(node.gc)},
            ("v1", "verify"): {"POST": _verb(node.verify)},
            ("v1", "limits"): {"GET": _verb(node.limits), "PUT": _verb(node.change_limits)},
            ("v1", "drain"): {"POST": self._drain},
            ("v1", "stop"): {"POST": _verb(self._end)},
        }
        self._of_task: dict[tuple[str, ...], dict[str, Route]] = {
            (): {"GET": _verb(node.stat), "DELETE": _verb(node.delete)},
            ("history",): {"GET": _verb(node.history)},
            ("diagnosis",): {"GET": _verb(node.diagnose, whatever_content)},
            ("next",): {"GET": _verb(node.wait_for_version)},
            ("push",): {"POST": _verb(node.push)},
            ("files",): {"GET": _verb(self._files, under="files")},
            ("follow",): {
                "PUT": _verb(node.follow, whatever_content),
                "DELETE": _verb(self._unfollow, whatever_content),
            },
            ("content",): {"GET": _verb(self._content), "HEAD": _verb(self._content)},
            ("fetch",): {"POST": _verb(self._fetch)},
            ("limits",): {
                "PUT": _verb(node.change_task_limits, whatever_content),
                "DELETE": _verb(
                    node.change_task_limits,
                    {"wanted": TaskLimitsChange(reset=True), **whatever_content},
                ),
            },
            ("pin",): {
                "PUT": _verb(self._pin, {"pinned": True}),
                "DELETE": _verb(self._pin, {"pinned": False}),
            },
        }

    async def handle(self, exchange: Exchange) -> None:
        """Answers one request. Its `GossipcacheError` is then answered by `fail`."""
        self.active_requests += 1
        self.request_received.set()
        if exchange.request.user is not None:
            current_user.set(str(exchange.request.user))
        try:
            route = self._route(exchange.request)
            _check_right(exchange.request)
            await route(exchange)
        finally:
            self.active_requests -= 1
            self.last_request_at = trio.current_time()

    async def send_error(self, exchange: Exchange, error: GossipcacheError) -> None:
        """Answers with `error`. An answer in lines that has begun ends with `error` as the last
        line. Any other answer that has begun is cut off."""
        if exchange.response_started:
            if not exchange.is_ndjson:
                raise trio.BrokenResourceError("the answer had begun")
            await exchange.write(encode_error_line(error))
            await exchange.finish()
            return
        await exchange.respond(status_for_error(error), encode_error_line(error), [JSON_HEADER])

    def _route(self, request: HttpRequest) -> Route:
        if len(request.query) != len(request.query_items):
            raise UsageError("a name stands in the query more than once", "give each name once")
        methods = self._fixed.get(request.path)
        if methods is None and request.path[:2] == ("v1", "tasks"):
            methods = self._of_task.get(request.path[3:])
        if methods is None:
            raise TaskNotFound(
                f"no such path: /{'/'.join(request.path)}", "see docs/reference/control-api.md"
            )
        if request.method not in methods:
            raise UsageError(
                f"{request.method} is not possible here", f"use {' or '.join(methods)}"
            )
        return methods[request.method]

    async def _metrics(self, exchange: Exchange) -> None:
        from gossipcache.daemon.prometheus import render_metrics

        accept = exchange.request.headers.get("accept", "")
        page, content_type = render_metrics(await self._node.collect_metrics(), accept)
        await exchange.respond(200, page, [("content-type", content_type)])

    def _status(self) -> NodeStatus:
        return replace(self._node.status(), pid=os.getpid(), low_limits=self._low_limits)

    async def _members(
        self, expect: int | None = None, timeout_s: float = MAX_TIMEOUT_S
    ) -> dict[str, object]:
        if expect is None:
            members = self._node.members()
        else:
            members = await self._node.wait_for_members(expect, timeout_s)
        return {"members": members, "problems": self._node.problems()}

    async def _invite(
        self, role: Role | None = None, ttl_s: float | None = None, addresses: tuple[str, ...] = ()
    ) -> InviteInfo:
        return await self._node.invite(role, ttl_s, [parse_address(text) for text in addresses])

    async def _recover(self, root_key: str, without: tuple[str, ...] = ()) -> KeyRotationProgress:
        if re.fullmatch("[0-9a-f]{64}", root_key) is None:
            raise UsageError("'root_key' in the request is no key", "send what the file contains")
        return await self._node.recover(bytes.fromhex(root_key), without)

    async def _list(
        self,
        prefix: str = "",
        all: bool = False,  # noqa: A002, its name in the API
        after_cid: str | None = None,
        after_tag: str = "",
    ) -> ClusterTasks | dict[str, object]:
        if all:
            after = None if after_cid is None else (after_cid, after_tag)
            return await self._node.list_cluster(prefix, after)
        return {"tasks": [one for one in self._node.list_tasks() if one.cid.startswith(prefix)]}

    async def _look_up(self, task_ids: tuple[str, ...]) -> StoreLookup:
        for task_id in task_ids:
            if re.fullmatch("[0-9a-f]{64}", task_id) is None:
                raise UsageError(f"invalid task id: {task_id!r}", "send 64 hexadecimal digits")
        return await self._node.look_up(task_ids)

    async def _unfollow(self, task: TaskQuery) -> dict[str, object]:
        await self._node.unfollow(task)
        return {"cid": task.cid, "tag": task.tag}

    async def _files(
        self, task: TaskQuery, timeout_s: float | None = 30
    ) -> tuple[DirectoryFile, ...]:
        async with self._node.open_reader(task, prefetch=False, timeout_s=timeout_s) as reader:
            return await reader.list_files()

    async def _pin(self, task: TaskQuery, pinned: bool, user: int | None) -> dict[str, object]:
        await self._node.pin(task, pinned, user)
        return {"cid": task.cid, "tag": task.tag, "pinned": pinned}

    async def _import(self, exchange: Exchange) -> None:
        """The content is an open file that comes with the request, or the body."""
        request = exchange.request
        if request.headers.get("content-type", "").partition(";")[0].strip() == OCTET_STREAM_TYPE:
            wanted = _read(ImportRequest, request, request.query)

            async def upload(progress: ProgressCallback) -> ImportResult:
                async with aclosing(exchange.iter_body()) as body:
                    return await self._node.import_file(wanted, body, progress=progress)

            await exchange.send_continue()
            return await _send_result(exchange, await _stream_progress(exchange, upload))
        named = _read(ImportRequest, request, await _values(exchange))
        async with _received_file(exchange, named.path) as file:
            if file is None:
                raise UsageError(
                    "no content came", f"send it as {OCTET_STREAM_TYPE}, or an open file with it"
                )
            result = await _stream_progress(
                exchange, lambda progress: self._node.import_file(named, file, progress=progress)
            )
        await _send_result(exchange, result)

    async def _fetch(self, exchange: Exchange, wanted: FetchRequest) -> None:
        """Answers with an open file: the caller's own file if the store had no room."""
        if not exchange.request.is_unix_socket:
            raise NotPermitted(
                "open files go over the control socket only", "fetch the content itself"
            )
        with ExitStack() as stack:
            async with _received_file(exchange, None) as room:

                async def provide(progress: ProgressCallback) -> Provided:
                    provided = await self._node.open_export(wanted, room, progress=progress)
                    if not provided.content.is_temporary:
                        stack.callback(provided.content.file.close)
                    return provided

                provided = await _stream_progress(exchange, provide)
            content = provided.content
            file = (
                None if content.is_temporary else stack.enter_context(_as_descriptor(content.file))
            )
            line = encode_line({"result": provided.result, "in_room": content.is_temporary})
            await exchange.write(line, file)
        await exchange.finish()

    async def _import_many(self, exchange: Exchange) -> None:
        """Each import is a line, followed by as many bytes of content as the line says."""
        body, at = await exchange.read_body(MAX_BATCH_BYTES), 0
        requests, contents = list[ImportRequest](), list[bytes]()
        while at < len(body):
            end = body.find(b"\n", at) + 1 or len(body)
            values = _json_object(body[at:end])
            at = end + _value(_Parameter("bytes", int), values.pop("bytes", None))
            if at > len(body) or len(requests) == MAX_BATCH_ENTRIES:
                raise UsageError("the batch is too long, or ends early")
            requests.append(_read(ImportRequest, exchange.request, values))
            contents.append(body[end:at])
        verb = partial(self._node.import_files, requests, contents=contents)
        await exchange.start_response(200, [NDJSON_HEADER], is_ndjson=True)
        lines = OutcomeWriter(exchange.write)
        await lines.run(verb)
        await exchange.write(
            encode_line({"result": {"entries": lines.count, "failed": lines.failed}})
        )
        await exchange.finish()

    async def _fetch_many(self, exchange: Exchange) -> None:
        """Answers with the content of small tasks, and leaves out all others."""
        lines = (await exchange.read_body(MAX_BATCH_BYTES)).splitlines()
        if len(lines) > MAX_BATCH_ENTRIES:
            raise UsageError(
                f"the request has {len(lines)} lines", f"send {MAX_BATCH_ENTRIES} at most"
            )
        wanted = [_read(FetchRequest, exchange.request, _json_object(line)) for line in lines]
        found = await self._node.export_inline(list(enumerate(wanted)))
        await exchange.start_response(200, [NDJSON_HEADER], is_ndjson=True)
        for number, (data, told) in found.items():
            line = encode_line({"entry": number, "bytes": len(data), "result": told})
            await exchange.write(line + data)
        await exchange.write(encode_line({"result": {"entries": len(found)}}))
        await exchange.finish()

    async def _content(
        self,
        exchange: Exchange,
        task: TaskQuery,
        path: str | None = None,
        sparse: bool = False,
        at_once: bool = False,
        local: bool = False,
        timeout_s: float | None = None,
    ) -> None:
        """Sends the content of `task`, or the file at `path` in a folder. Each piece is verified
        before. Without `sparse` the node also begins to fetch what is not sent. With `at_once`, a
        framed answer tells only the size if not all of the content is here."""
        with trio.move_on_after(math.inf if timeout_s is None else timeout_s) as limit:
            async with self._node.open_reader(
                task, path=path, prefetch=not sparse, local=local, timeout_s=timeout_s
            ) as reader:
                headers, etag = exchange.request.headers, _etag(reader)
                if headers.get("if-match") not in (None, etag):
                    raise Conflict(
                        f"other content stands at {task.cid!r} since its reading began",
                        "read it again",
                    )
                if headers.get("accept") == FRAMED_TYPE:
                    await _send_framed(exchange, reader, only_size=at_once and not reader.is_cached)
                else:
                    kind = ("content-type", _MEDIA_TYPES[reader.kind])
                    told = [kind, _content_disposition(task, reader.kind)]
                    await send_content(
                        exchange,
                        reader.size,
                        etag,
                        told,
                        lambda *at: aclosing(reader.iter_chunks(*at)),
                    )
        if limit.cancelled_caught:
            raise TimedOut(f"the content was not whole after {timeout_s:g} s")

    async def _drain(self, exchange: Exchange) -> None:
        is_drained = False

        async def drain(progress: ProgressCallback) -> DrainResult:
            nonlocal is_drained
            result = await self._node.drain(progress)
            is_drained = True
            return result

        try:
            await _send_result(exchange, await _stream_progress(exchange, drain))
        finally:
            if is_drained:  # Also if the caller has gone.
                self._stop()

    async def _end(self, exchange: Exchange, if_idle: bool = False, look: bool = False) -> None:
        stopping = not if_idle or self.active_requests == 1  # this request
        answer: dict[str, object] = {"stopping": stopping}
        if look and stopping:
            answer["only_here"] = await self._node.find_unreplicated()
        await exchange.respond(200, encode_line(answer), [JSON_HEADER])
        if stopping:
            self._stop()


async def _stream_progress(
    exchange: Exchange, verb: Callable[[ProgressCallback], Awaitable[R]]
) -> R:
    """Runs `verb`, and writes lines with its progress."""
    await exchange.start_response(200, [NDJSON_HEADER], is_ndjson=True)
    return await ProgressWriter(exchange.write).run(verb)


async def _send_result(exchange: Exchange, result: object) -> None:
    """Ends an answer in lines with `result`."""
    await exchange.write(encode_line({"result": result}))
    await exchange.finish()


def _check_right(request: HttpRequest) -> None:
    """Raises `NotPermitted` if this user may not do what the request asks for."""
    user = _unprivileged_uid(request)
    if user is None or request.method == "GET":
        return
    what = _ADMINISTRATION.get(request.path)
    if what is None and request.path[:2] == ("v1", "tasks"):
        what = _ADMINISTRATION_OF_TASKS.get(request.path[3:])
    if what is not None:
        raise NotPermitted(
            f"user {user} may not {what}, which serves all users of this machine",
            "run the command as root, or run a node of your own: gossipcache --home DIR node start",
        )


@asynccontextmanager
async def _received_file(exchange: Exchange, path: PurePath | None) -> AsyncIterator[OsFile | None]:
    """The open file that came with a request. `path`: what the caller calls the file.

    The file has to be closed before the request is answered, so that the caller can then unmount
    the disk. The event loop does not touch the file, since a file system of the user can keep each
    call waiting.
    """
    descriptor = exchange.take_fd()
    if descriptor is None:
        yield None
        return
    file = OsFile(descriptor, path or PurePath("the file"))
    try:
        stamp = await trio.to_thread.run_sync(
            file.stat, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1)
        )
        if stamp.kind != "file":
            raise UsageError("the open file is no regular file", "send its content")
        yield file
    finally:
        await close_in_thread(file.close)


@contextmanager
def _as_descriptor(file: DiskFile) -> Iterator[int]:
    """A descriptor of `file`, which may be in memory."""
    if (known := file.fileno()) is not None:
        yield known
        return
    made = OsFile(create_memory_file(), PurePath("content"))
    with closing(made):
        made.write_at(0, file.read_at(0, file.size()))
        yield made.fileno()


async def _send_framed(exchange: Exchange, reader: TaskReader, *, only_size: bool) -> None:
    """Sends a line `{"bytes": N, …}` before each N bytes, and a last line with a `result` or an
    `error`. While no bytes come, a line with `waits_for` names the nodes that should give them."""
    start, stop = 0, 0
    if not only_size:
        wanted = requested_range(exchange.request, reader.size, _etag(reader))
        start, stop = wanted or (0, reader.size)
    await exchange.start_response(200, [("content-type", FRAMED_TYPE)], is_ndjson=True)
    size, writing = 0, trio.Lock()

    async def tell_waits() -> None:
        told = ""
        while True:
            await trio.sleep(STALL_REPORT_INTERVAL_S)
            async with writing:
                if reader.waits_for != told:
                    told = reader.waits_for
                    await exchange.write(encode_line({"waits_for": told}))

    async def send() -> None:
        nonlocal size
        async with aclosing(reader.iter_chunks(start, stop)) as chunks:
            async for chunk in chunks:
                frame = {"bytes": len(chunk), "total": reader.size, "kind": reader.kind}
                async with writing:
                    await exchange.write(encode_line(frame) + chunk)
                size += len(chunk)

    await run_with_background(tell_waits, send)
    if size != stop - start:
        raise GossipcacheError(f"the content ended after {size} of {stop - start} bytes")
    sources = await reader.sources() if size == reader.size else ()
    result = {
        "size": size,
        "total": reader.size,
        "digest": reader.digest,
        "kind": reader.kind,
        "sources": sources,
        "resumed_bytes": max(0, size - sum(source.size_bytes for source in sources)),
    }
    await exchange.write(encode_line({"result": result}))
    await exchange.finish()


def _content_disposition(task: TaskQuery, kind: str) -> tuple[str, str]:
    """The header by which a browser saves the content, and never shows it (RFC 6266)."""
    name = quote(task.cid.rpartition("/")[2] + (".tar" if kind == "tree" else ""))
    return "content-disposition", f"attachment; filename*=UTF-8''{name}"


def _etag(reader: TaskReader) -> str:
    return f'"{reader.digest}"'


def _health() -> dict[str, object]:
    return {"status": "ok"}


# What a request names becomes the arguments of a verb, by the names and types in its signature.


def _verb(
    function: Callable[..., Any], known: Mapping[str, object] = {}, *, under: str = ""
) -> Route:
    """Calls `function` with the arguments that a request names, and answers with the result, or
    with an object that has the result `under` this name. `known`: arguments that no request names.

    With an argument `progress` the answer comes in lines. With `exchange` the function answers.
    """

    async def route(exchange: Exchange) -> None:
        of_node = {
            "exchange": exchange,
            "progress": None,
            "user": _unprivileged_uid(exchange.request),
        }
        given = _arguments(function, await _values(exchange), {**of_node, **known})
        if "progress" in given:
            result = await _stream_progress(
                exchange, lambda progress: function(**given | {"progress": progress})
            )
            return await _send_result(exchange, result)
        result = function(**given)
        if isawaitable(result):
            result = await result
        if "exchange" not in given:
            answer = encode_line({under: result} if under else result)
            await exchange.respond(200, answer, [JSON_HEADER])

    return route


async def _values(exchange: Exchange) -> dict[str, object]:
    """The values in the query, the JSON body and the path of a request."""
    request = exchange.request
    values: dict[str, object] = {**request.query}
    if request.method in ("POST", "PUT"):
        values |= _json_object(await exchange.read_body())
    if request.path[:2] == ("v1", "tasks") and len(request.path) > 2:
        values["cid"] = request.path[2]
    return values


def _json_object(text: bytes) -> dict[str, object]:
    """The object in `text`; without text an empty one."""
    try:
        values = json.loads(text) if text else {}
    except (ValueError, RecursionError) as error:
        raise UsageError("the request's body is not valid JSON") from error
    if not isinstance(values, dict):
        raise UsageError("the request's body is not a JSON object")
    return values


def _read(kind: type[R], request: HttpRequest, values: Mapping[str, object]) -> R:
    """The request of a verb that `values` name."""
    return kind(**_arguments(kind, values, {"user": _unprivileged_uid(request), "needed_by": None}))


def _arguments(
    function: Callable[..., object], values: Mapping[str, object], known: Mapping[str, object]
) -> dict[str, Any]:
    """The arguments of `function`, from `known` and `values`. Raises `UsageError`, also for a value
    that is no argument, so that misspelt names are found."""
    left = dict(values)
    given = _taken(function, left, known)
    for name in left:
        raise UsageError(f"the request names {name!r}, which is unknown here")
    return given


def _taken(
    function: Callable[..., object], left: dict[str, object], known: Mapping[str, object]
) -> dict[str, Any]:
    """The same. Takes the values out of `left`."""
    given: dict[str, Any] = {}
    for one in _parameters(getattr(function, "__func__", function)):
        if one.name in known:
            given[one.name] = known[one.name]
        elif one.is_request and one.may_be_none and "cid" not in left:
            if "tag" in left:
                raise UsageError("a tag without a cid", "name the task with -i CID")
            given[one.name] = None
        elif one.is_request:  # Its fields stand beside the other values.
            given[one.name] = one.kind(**_taken(one.kind, left, known))
        elif (value := left.pop(one.name, None)) is not None:
            given[one.name] = _value(one, value)
        elif one.is_needed and not one.may_be_none:
            raise UsageError(f"the request does not name {one.name!r}")
        elif one.is_needed:
            given[one.name] = None
    return given


class _Parameter(NamedTuple):
    name: str
    kind: Any
    is_request: bool = False
    """Whether it is of a type in `gossipcache.requests`."""
    may_be_none: bool = False
    is_needed: bool = False
    """Whether it has no default."""


@cache
def _parameters(function: Callable[..., object]) -> list[_Parameter]:
    found, kinds = [], get_type_hints(function)
    for one in signature(function).parameters.values():
        if one.name != "self":
            kind = kinds[one.name]
            may_be_none = NoneType in get_args(kind)
            kind = get_args(kind)[0] if may_be_none else kind
            is_needed = one.default is one.empty
            found.append(
                _Parameter(one.name, kind, hasattr(kind, "_fields"), may_be_none, is_needed)
            )
    return found


def _value(parameter: _Parameter, value: object) -> Any:
    """`value` as an argument. It is JSON, or text from a query. The name tells the unit."""
    name, kind = parameter.name, parameter.kind
    try:
        if kind in (str, bool) and type(value) is kind:
            return value
        if name.endswith("_rate"):
            return parse_rate(value) if isinstance(value, str) else validate_rate(_whole(value, 0))
        if name.endswith("_s"):  # 0 means: without end
            seconds = msgspec.convert(value, float, strict=False)
            if 0 <= seconds <= MAX_TIMEOUT_S:
                return seconds or (None if parameter.may_be_none else MAX_TIMEOUT_S)
            raise ValueError(f"give 0 to {MAX_TIMEOUT_S:.0f} seconds, which are 366 days")
        if name == "umask":
            return int(msgspec.convert(value, str) or "077", 8) & 0o777
        if kind is int:
            most = MAX_COPIES if name == "copies" else MAX_INT
            return _whole(value, 0 if name in ("after", "bytes") else 1, most)
        if kind is PurePath:
            return PurePath(msgspec.convert(value, str))
        argument = msgspec.convert(value, kind, strict=False)
        if kind is bytes and len(argument) > MAX_PACKED_BYTES:
            raise ValueError(f"it has more than {MAX_PACKED_BYTES} bytes")
        return argument
    except (msgspec.ValidationError, ValueError) as error:
        raise UsageError(f"{name!r} in the request cannot be used: {error}") from error


def _whole(value: object, least: int, most: int = MAX_INT) -> int:
    number = msgspec.convert(value, int, strict=False)
    if not least <= number <= most:
        raise ValueError(f"this is no whole number from {least} to {most}")
    return number


def _unprivileged_uid(request: HttpRequest) -> int | None:
    """The user who asks; None for the node's own user and root, who have all rights. So does who
    has the token for TCP."""
    return None if request.user in (None, 0, os.geteuid()) else request.user
