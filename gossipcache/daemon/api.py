"""The dispatcher of the control API, which enforces what the request types declare.

To add an endpoint, declare its request in `gossipcache.requests`, and list it in
`handlers.routes`. It is restricted to administrators unless it declares another `required_role`.
"""

from collections.abc import Callable, Mapping
from inspect import isawaitable
from math import inf
from typing import Any

import trio
from msgspec.structs import replace

from gossipcache.daemon.handlers.call import ApiCall
from gossipcache.daemon.handlers.request_body import decode_json_object
from gossipcache.daemon.handlers.routes import HANDLERS
from gossipcache.daemon.snapshots import SnapshotTables
from gossipcache.errors import (
    GossipcacheError,
    NotPermitted,
    UnknownPath,
    UnknownRequest,
    UnsupportedVersion,
    UsageError,
    make_queue_timeout_error,
)
from gossipcache.home.directory import Home
from gossipcache.httpd.exchange import JSON_HEADER, Exchange, HttpRequest, status_for_error
from gossipcache.httpd.ndjson import encode_error_line, encode_line
from gossipcache.model.version import API_REVISION, OLDEST_API_REVISION
from gossipcache.node.audit import Caller, current_caller
from gossipcache.node.node import Node
from gossipcache.node.warnings import collect_warnings
from gossipcache.requests import Request, Role

_REQUEST_TYPES = {request_type.route: request_type for request_type in HANDLERS}


class ControlApi:
    """The request handler for the control API.

    The listener decides the caller's role, because a uid does not: root in a container that mounts
    the shared socket is not the machine's administrator. The `stop` callback starts a graceful
    shutdown of the process.
    """

    def __init__(
        self, node: Node, home: Home, stop: Callable[[], None], low_limits: Mapping[str, int]
    ) -> None:
        self._node = node
        self.home = home
        self._low_limits = dict(low_limits)
        self._stop = stop
        self.snapshots = SnapshotTables(home.snapshots_path, node)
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
            with collect_warnings(self._node.name_offline_machines) as exchange.warnings:
                await self._dispatch(exchange, role)
        finally:
            self._node.request_queue.leave(exchange.job)
            self.active_requests -= 1
            self.last_request_at = trio.current_time()

    async def send_error(self, exchange: Exchange, error: GossipcacheError) -> None:
        """Report `error` to the client.

        If an NDJSON response has started, the error becomes its last line. Any other response that
        has started is aborted.
        """
        error = self._node.name_offline_machines(error)
        if exchange.response_started:
            if not exchange.is_ndjson:
                raise trio.BrokenResourceError("response already started")
            await exchange.write(encode_error_line(error))
            await exchange.finish()
            return
        await exchange.respond(status_for_error(error), encode_error_line(error), [JSON_HEADER])

    async def _dispatch(self, exchange: Exchange, role: Role) -> None:
        http_request = exchange.request
        if len(http_request.query) != len(http_request.query_items):
            raise UsageError("duplicate query parameter")
        query = http_request.query
        _check_revision(query.pop("api_revision", None))
        request_type, path_parameters = _find_route(http_request)
        is_admin = role == "admin"
        if request_type.required_role == "admin" and not is_admin:
            action = request_type.action or f"call {request_type.route}"
            raise NotPermitted(
                f"cannot {action}: the shared socket grants no administration",
                f"run the command as root with `home={str(self.home.path)!r}`,"
                " on the machine or in the container where the node runs",
            )
        has_json_body = http_request.method in ("POST", "PUT") and not request_type.has_raw_body
        body = decode_json_object(await exchange.read_body()) if has_json_body else {}
        parameters = {**query, **body, **path_parameters}
        request = request_type.from_parameters(parameters)
        if request_type.is_queued and not self._node.request_queue.try_enter(exchange.job):
            # A default timeout is no deadline of the caller, so it starts after the wait.
            timeout_s = getattr(request, "timeout_s", None) if "timeout_s" in parameters else None
            waited_s = await self._wait_in_queue(exchange, timeout_s or inf)
            if timeout_s:
                # With little time left, the command would blame whichever machine it was waiting
                # for. It therefore keeps half, and the client reports that its deadline has passed.
                remaining_s = max(timeout_s - round(waited_s, 1), timeout_s / 2)
                request = replace(request, timeout_s=remaining_s)
        call = ApiCall(
            exchange,
            query,
            self._node,
            self.home,
            self.snapshots,
            is_admin,
            self._stop,
            self._low_limits,
        )
        result = HANDLERS[request_type](call, request)
        if isawaitable(result):
            result = await result
        if result is not None:
            result = self._node.name_offline_machines(result)
            response = {request.result_key: result} if request.result_key else result
            await exchange.respond(200, encode_line(response), [JSON_HEADER])

    async def _wait_in_queue(self, exchange: Exchange, timeout_s: float) -> float:
        """Wait for the request's turn, and return how long that took. Raises `TimedOut`."""
        queued_at = trio.current_time()
        await exchange.send_queue_notice("waiting")
        with trio.move_on_after(timeout_s) as scope:
            await self._node.request_queue.enter(exchange.job)
        if scope.cancelled_caught:
            raise make_queue_timeout_error()
        await exchange.send_queue_notice("started")
        return trio.current_time() - queued_at


def _check_revision(revision: str | None) -> None:
    """Refuse a client whose `API_REVISION` we do not serve. Programs such as curl name none."""
    if revision not in (None, *map(str, range(OLDEST_API_REVISION, API_REVISION + 1))):
        raise UnsupportedVersion(
            "cannot use the node: it runs another build of gossipcache"
            f" (its API has revision {API_REVISION}, not {revision})",
            "install the same build for this program and for the node, and run"
            " 'gossipcache node restart'",
        )


def _find_route(request: HttpRequest) -> tuple[type[Request[Any]], dict[str, str]]:
    """Return the type of `request`, and the parameters in its path."""
    segments, parameters = list(request.path), {}
    if segments[:2] == ["v1", "entries"] and len(segments) > 2:
        parameters["name"], segments[2] = segments[2], "{name}"
    # The segments are already decoded, and an escaped slash must not become a separator.
    path = "".join(f"/{segment.replace('/', '%2F')}" for segment in segments)
    request_type = _REQUEST_TYPES.get(f"{request.method} {path}")
    if request_type is not None:
        return request_type, parameters
    methods = [route.split()[0] for route in _REQUEST_TYPES if route.split()[1] == path]
    if methods:
        raise UnknownRequest(f"method not allowed: {request.method}", f"use {' or '.join(methods)}")
    raise UnknownPath(f"no such path: /{'/'.join(request.path)}")
