"""The route table of the control API, and the dispatcher that enforces it.

To add an endpoint, write a function in `handlers` and list it in `ROUTES`. A route is restricted to
administrators unless it declares `role="user"`.
"""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Literal

import trio

from gossipcache.auth.invites import MAX_INVITE_USES
from gossipcache.daemon import handlers
from gossipcache.daemon.handlers import ApiCall
from gossipcache.daemon.params import (
    Base64Parser,
    ClaimParams,
    ContentParams,
    CopyParams,
    DrainParams,
    FieldParsers,
    ForgetParams,
    GcParams,
    HistoryParams,
    IntRangeParser,
    InviteParams,
    ListFilesParams,
    ListParams,
    LookupParams,
    MembersParams,
    NextVersionParams,
    NoParams,
    OptionalTaskParams,
    OverviewParams,
    PolicyParams,
    RecoverParams,
    ReservedField,
    ResolveParams,
    RevokeParams,
    RollbackParams,
    StatParams,
    StopParams,
    decode_json_object,
    parse_bandwidth,
    parse_blob_id,
    parse_optional_seconds,
    parse_params,
    parse_seconds,
    parse_umask,
    parse_writable_cid,
    validate_field_parsers,
)
from gossipcache.errors import GossipcacheError, NotFound, NotPermitted, UsageError
from gossipcache.httpd.exchange import JSON_HEADER, Exchange, HttpRequest, status_for_error
from gossipcache.httpd.ndjson import encode_error_line, encode_line
from gossipcache.node.audit import Caller, current_caller
from gossipcache.node.node import Node
from gossipcache.node.warnings import collect_warnings
from gossipcache.requests import (
    DeleteRequest,
    FetchRequest,
    ImportRequest,
    LimitsChange,
    PushRequest,
    TaskQuery,
)
from gossipcache.transfer.files.mtimes import MAX_PACKED_BYTES

MAX_COPIES = 1000
"""Maximum number of copies that an import can request."""

Role = Literal["admin", "user"]


@dataclass(frozen=True, slots=True)
class ApiRoute:
    """One endpoint of the control API."""

    method: str
    path: str
    """A segment such as `{cid}` matches anything and becomes a parameter."""
    handler: Callable[[ApiCall, Any], Awaitable[object]]
    request_type: type = NoParams
    """The named tuple that is built from the path, the query and the JSON body."""
    parsers: FieldParsers = field(default_factory=dict)
    """Parsers for the fields of `request_type`. Every numeric or binary field needs one."""
    role: Role = "admin"
    """The role that a caller needs. A route for users must never reveal or create credentials."""
    action: str = ""
    """A verb phrase, such as "stop the node", for the permission error that non-admins get."""
    raw_body: bool = False
    """Whether to leave the body unread. The handler then gets a parser instead of a request."""

    def __post_init__(self) -> None:
        validate_field_parsers(self.request_type, self.parsers)

    def match(self, path: tuple[str, ...]) -> dict[str, str] | None:
        """Return the path parameters, or None if `path` does not belong to this route."""
        templates = self.path.split("/")[1:]
        if len(templates) != len(path):
            return None
        params = {}
        for template, segment in zip(templates, path, strict=True):
            if template.startswith("{"):
                params[template[1:-1]] = segment
            elif template != segment:
                return None
        return params


_TIMEOUT_PARSERS: FieldParsers = {"timeout_s": parse_seconds}
_OPTIONAL_TIMEOUT_PARSERS: FieldParsers = {"timeout_s": parse_optional_seconds}
_READ_PARSERS: FieldParsers = {
    **_OPTIONAL_TIMEOUT_PARSERS,
    "version": IntRangeParser(1),
    "blob_id": parse_blob_id,
}
_CURRENT_QUERY_PARSERS: FieldParsers = {
    "version": ReservedField.DEFAULT,
    "blob_id": ReservedField.DEFAULT,
}
_NAME_ONLY_QUERY_PARSERS: FieldParsers = {
    **_CURRENT_QUERY_PARSERS,
    "digest": ReservedField.DEFAULT,
    "publisher": ReservedField.DEFAULT,
}
_LIMIT_PARSERS: FieldParsers = {
    "upload_rate": parse_bandwidth,
    "download_rate": parse_bandwidth,
    "max_uploads": IntRangeParser(1),
}
_FETCH_PARSERS: FieldParsers = {
    **_READ_PARSERS,
    "umask": parse_umask,
    "output_device": IntRangeParser(0),
}
_IMPORT_PARSERS: FieldParsers = {
    **_OPTIONAL_TIMEOUT_PARSERS,
    "ttl_s": parse_optional_seconds,
    "copies": IntRangeParser(1, MAX_COPIES),
    "times": Base64Parser(MAX_PACKED_BYTES),
    "cid": parse_writable_cid,
    "if_version": IntRangeParser(0),
    # Only the gateways set these, because other clients rely on what they claim.
    "metadata": ReservedField.DEFAULT,
    "retention": ReservedField.DEFAULT,
    "indexed_size": ReservedField.DEFAULT,
    "min_copies": ReservedField.DEFAULT,
}
_COPY_PARSERS: FieldParsers = {
    **_READ_PARSERS,
    "blob_id": ReservedField.DEFAULT,
    "to_cid": parse_writable_cid,
}
_ROLLBACK_PARSERS: FieldParsers = {
    **_NAME_ONLY_QUERY_PARSERS,
    **_OPTIONAL_TIMEOUT_PARSERS,
    "version": IntRangeParser(1),
    "cid": parse_writable_cid,
}
_DELETE_PARSERS: FieldParsers = {
    **_CURRENT_QUERY_PARSERS,
    **_TIMEOUT_PARSERS,
    "cid": parse_writable_cid,
    "record_version": IntRangeParser(1),
}

ROUTES = (
    # The node
    ApiRoute("GET", "/health", handlers.get_health, role="user"),
    ApiRoute("GET", "/metrics", handlers.get_metrics, role="user"),
    ApiRoute("GET", "/v1/status", handlers.get_status, role="user"),
    ApiRoute("GET", "/v1/limits", handlers.get_limits, role="user"),
    ApiRoute("PUT", "/v1/limits", handlers.change_limits, LimitsChange, _LIMIT_PARSERS,
             action="change the limits"),
    ApiRoute("POST", "/v1/gc", handlers.collect_garbage, GcParams, action="remove unused files"),
    ApiRoute("POST", "/v1/verify", handlers.verify_store, OptionalTaskParams,
             _CURRENT_QUERY_PARSERS, action="verify the cache"),
    ApiRoute("POST", "/v1/drain", handlers.drain_node, DrainParams, action="drain the node"),
    ApiRoute("POST", "/v1/stop", handlers.stop_node, StopParams, action="stop the node"),

    # The cluster
    ApiRoute("GET", "/v1/members", handlers.list_members, MembersParams,
             {**_TIMEOUT_PARSERS, "expect": IntRangeParser(1)}, role="user"),
    ApiRoute("GET", "/v1/overview", handlers.get_overview, OverviewParams, role="user"),
    ApiRoute("GET", "/v1/clocks", handlers.measure_clock_offsets, role="user"),
    ApiRoute("GET", "/v1/reach", handlers.check_reachability, role="user"),
    ApiRoute("GET", "/v1/paths", handlers.check_paths, role="user"),
    ApiRoute("GET", "/v1/ring", handlers.get_ring, OptionalTaskParams, _CURRENT_QUERY_PARSERS,
             role="user"),
    ApiRoute("GET", "/v1/transfers", handlers.list_transfers, role="user"),
    ApiRoute("GET", "/v1/changes", handlers.list_changes, role="user"),
    ApiRoute("GET", "/v1/cluster", handlers.get_policy, role="user"),
    ApiRoute("PUT", "/v1/cluster", handlers.change_policy, PolicyParams,
             {"forget_after_s": lambda value: parse_optional_seconds(value) or 0.0},
             action="change the cluster settings"),
    ApiRoute("POST", "/v1/invites", handlers.create_invite, InviteParams,
             {"ttl_s": parse_optional_seconds, "uses": IntRangeParser(1, MAX_INVITE_USES)},
             action="create an invite token"),
    ApiRoute("POST", "/v1/revocations", handlers.revoke_access, RevokeParams,
             action="revoke a node or an invite"),
    ApiRoute("POST", "/v1/forget", handlers.forget_members, ForgetParams,
             action="forget members"),
    ApiRoute("POST", "/v1/recovery", handlers.recover_cluster, RecoverParams,
             action="replace the cluster key"),

    # Collections of tasks
    ApiRoute("GET", "/v1/tasks", handlers.list_tasks, ListParams, role="user"),
    ApiRoute("POST", "/v1/tasks", handlers.import_task, ImportRequest, _IMPORT_PARSERS,
             role="user", raw_body=True),
    ApiRoute("POST", "/v1/imports", handlers.import_batch, ImportRequest, _IMPORT_PARSERS,
             role="user", raw_body=True),
    ApiRoute("POST", "/v1/contents", handlers.fetch_batch, FetchRequest, _FETCH_PARSERS,
             role="user", raw_body=True),
    ApiRoute("POST", "/v1/lookup", handlers.look_up_tasks, LookupParams, role="user"),
    ApiRoute("GET", "/v1/followed", handlers.list_followed, role="user"),

    # One task
    ApiRoute("GET", "/v1/tasks/{cid}", handlers.stat_task, StatParams,
             {**_CURRENT_QUERY_PARSERS, **_TIMEOUT_PARSERS}, role="user"),
    ApiRoute("DELETE", "/v1/tasks/{cid}", handlers.delete_task, DeleteRequest, _DELETE_PARSERS,
             role="user"),
    ApiRoute("POST", "/v1/tasks/{cid}/copy", handlers.copy_task, CopyParams, _COPY_PARSERS,
             role="user"),
    ApiRoute("POST", "/v1/tasks/{cid}/rollback", handlers.roll_back_task, RollbackParams,
             _ROLLBACK_PARSERS, role="user"),
    ApiRoute("POST", "/v1/tasks/{cid}/claim", handlers.claim_task, ClaimParams,
             {**_NAME_ONLY_QUERY_PARSERS, **_OPTIONAL_TIMEOUT_PARSERS, "cid": parse_writable_cid},
             role="user"),
    ApiRoute("GET", "/v1/tasks/{cid}/resolve", handlers.resolve_task, ResolveParams, _READ_PARSERS,
             role="user"),
    ApiRoute("GET", "/v1/tasks/{cid}/history", handlers.get_history, HistoryParams,
             {**_CURRENT_QUERY_PARSERS, **_TIMEOUT_PARSERS}, role="user"),
    ApiRoute("GET", "/v1/tasks/{cid}/diagnosis", handlers.diagnose_task, TaskQuery,
             _NAME_ONLY_QUERY_PARSERS, role="user"),
    ApiRoute("GET", "/v1/tasks/{cid}/next", handlers.wait_for_version, NextVersionParams,
             {**_CURRENT_QUERY_PARSERS, **_TIMEOUT_PARSERS, "after": IntRangeParser(0)},
             role="user"),
    ApiRoute("GET", "/v1/tasks/{cid}/files", handlers.list_files, ListFilesParams,
             _READ_PARSERS, role="user"),
    ApiRoute("GET", "/v1/tasks/{cid}/content", handlers.get_content, ContentParams,
             _READ_PARSERS, role="user"),
    ApiRoute("HEAD", "/v1/tasks/{cid}/content", handlers.get_content, ContentParams,
             _READ_PARSERS, role="user"),
    ApiRoute("POST", "/v1/tasks/{cid}/fetch", handlers.fetch_task, FetchRequest, _FETCH_PARSERS,
             role="user"),
    ApiRoute("POST", "/v1/tasks/{cid}/push", handlers.push_task, PushRequest,
             {**_CURRENT_QUERY_PARSERS, **_OPTIONAL_TIMEOUT_PARSERS}, role="user"),
    ApiRoute("PUT", "/v1/tasks/{cid}/pin", handlers.pin_task, TaskQuery,
             _CURRENT_QUERY_PARSERS, role="user"),
    ApiRoute("DELETE", "/v1/tasks/{cid}/pin", handlers.unpin_task, TaskQuery,
             _CURRENT_QUERY_PARSERS, role="user"),
    ApiRoute("PUT", "/v1/tasks/{cid}/follow", handlers.follow_task, TaskQuery,
             _NAME_ONLY_QUERY_PARSERS, action="follow a file"),
    ApiRoute("DELETE", "/v1/tasks/{cid}/follow", handlers.unfollow_task, TaskQuery,
             _NAME_ONLY_QUERY_PARSERS, action="unfollow a file"),
)  # fmt: skip


class ControlApi:
    """The request handler for the control API.

    The listener decides the caller's role, because a uid does not: root in a container that mounts
    the shared socket is not the machine's administrator. The `stop` callback starts a graceful
    shutdown of the process.
    """

    def __init__(
        self, node: Node, home: Path, stop: Callable[[], None], low_limits: Mapping[str, int]
    ) -> None:
        self._node = node
        self._home = home
        self._low_limits = dict(low_limits)
        self._stop = stop
        self.active_requests = 0
        self.last_request_at = trio.current_time()
        self.request_received = trio.Event()

    async def handle(self, exchange: Exchange, role: Role) -> None:
        """Serve one request. Pass any `GossipcacheError` that this raises to `send_error`."""
        self.active_requests += 1
        self.request_received.set()
        if exchange.request.user is not None:
            current_caller.set(Caller(str(exchange.request.user)))
        try:
            with collect_warnings() as exchange.warnings:
                await self._dispatch(exchange, role)
        finally:
            self.active_requests -= 1
            self.last_request_at = trio.current_time()

    async def send_error(self, exchange: Exchange, error: GossipcacheError) -> None:
        """Report `error` to the client.

        If an NDJSON response has started, the error becomes its last line. Any other response that
        has started is aborted.
        """
        if exchange.response_started:
            if not exchange.is_ndjson:
                raise trio.BrokenResourceError("response already started")
            await exchange.write(encode_error_line(error))
            await exchange.finish()
            return
        await exchange.respond(status_for_error(error), encode_error_line(error), [JSON_HEADER])

    async def _dispatch(self, exchange: Exchange, role: Role) -> None:
        request = exchange.request
        if len(request.query) != len(request.query_items):
            raise UsageError("duplicate query parameter")
        route, path_params = _find_route(request)
        is_admin = role == "admin"
        if route.role == "admin" and not is_admin:
            action = route.action or f"call {route.method} {route.path}"
            raise NotPermitted(
                f"cannot {action}: the shared socket grants no administration",
                f"run the command as root with '--home {shlex.quote(str(self._home))}',"
                " on the machine or in the container where the node runs",
            )
        call = ApiCall(
            exchange,
            self._node,
            is_admin,
            self._stop,
            self._low_limits,
        )
        parse = partial(parse_params, route.request_type, route.parsers)
        if route.raw_body:
            result = await route.handler(call, parse)
        else:
            has_body = request.method in ("POST", "PUT")
            body = decode_json_object(await exchange.read_body()) if has_body else {}
            result = await route.handler(call, parse({**request.query, **body, **path_params}))
        if result is not None:
            await exchange.respond(200, encode_line(result), [JSON_HEADER])


def _find_route(request: HttpRequest) -> tuple[ApiRoute, dict[str, str]]:
    """Return the route for `request` and its path parameters."""
    allowed_methods = []
    for route in ROUTES:
        if (path_params := route.match(request.path)) is not None:
            if route.method == request.method:
                return route, path_params
            allowed_methods.append(route.method)
    if allowed_methods:
        hint = f"use {' or '.join(allowed_methods)}"
        raise UsageError(f"method not allowed: {request.method}", hint)
    raise NotFound(f"no such path: /{'/'.join(request.path)}", "see the control API reference")
