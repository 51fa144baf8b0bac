"""The console: a page for people, at `/ui/` of the gateway's port.

The page itself is in `daemon/page/`, and holds no data. It asks `/ui/api/…` for these. That is the
control API (`/v1/…`) without what changes the node or the cluster.

The page sends the token as all tools do. A browser that saves a file cannot do that, so the page
sends a form to `/ui/save` for it.
"""

from __future__ import annotations

import json
from dataclasses import replace
from importlib.resources import files
from typing import Any
from urllib.parse import parse_qsl

from gossipcache.daemon.api import ControlApi
from gossipcache.daemon.handlers import JSON_HEADER
from gossipcache.errors import GossipcacheError, NotPermitted, TaskNotFound, UsageError
from gossipcache.gateway.auth import Right, require_token
from gossipcache.gateway.frontend import Dialect, Shared
from gossipcache.httpd.exchange import Exchange, HttpRequest

ALLOWED_PATHS = frozenset(("changes", "members", "ring", "status", "tasks", "transfers"))
"""The paths of the control API that the page may use."""
ALLOWED_TASK_PATHS = frozenset(((), ("history",), ("pin",), ("push",)))
"""The same for the paths behind that of a task."""

_CONTENT_TYPES = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}
_CONTENT_SECURITY_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self';"
    " frame-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
)
_HEADERS = [
    ("cache-control", "no-cache"),
    ("content-security-policy", _CONTENT_SECURITY_POLICY),
    ("referrer-policy", "same-origin"),  # "no-referrer" would hide the origin of forms.
    ("x-content-type-options", "nosniff"),
]


class Console(Dialect):
    """`/ui/`."""

    allows_links = True

    def __init__(self, api: ControlApi, is_multi_user: bool, shared: Shared) -> None:
        """`is_shared`: whether several users have rights of their own on this node."""
        super().__init__(shared)
        self._api = api
        self._is_multi_user = is_multi_user
        self._assets = {
            file.name: (_CONTENT_TYPES[file.name.rpartition(".")[2]], file.read_bytes())
            for file in files("gossipcache.daemon").joinpath("page").iterdir()
        }

    async def authenticate(self, exchange: Exchange) -> Right:
        """Everybody may load the page. The token of a form is in its body. Raises `NotPermitted`
        if the node has several users and no tokens: it cannot know who calls."""
        if self._is_multi_user and self.access.tokens is None:
            raise NotPermitted(
                "the console of a node that serves several users needs tokens",
                "start the node with --gateway-tokens FILE",
            )
        if self.access.tokens is None or exchange.request.path[1:2] == ("api",):
            return await super().authenticate(exchange)
        return "read"

    def needed_right(self, request: HttpRequest) -> Right:
        """Saving a file is a POST that reads."""
        return "read" if request.path[1:] == ("save",) else super().needed_right(request)

    async def answer(self, exchange: Exchange) -> None:
        """Answers a request."""
        request = exchange.request
        match request.path[1:]:
            case ("api", "right"):
                right = json.dumps({"right": self.given_right(request)})
                await exchange.respond(200, right.encode(), [JSON_HEADER])
            case ("api", first, *more) if (
                first in ALLOWED_PATHS and tuple(more[1:]) in ALLOWED_TASK_PATHS
            ):
                await self._forward_to_api(exchange, path=("v1", *request.path[2:]))
            case ("save",) if request.method == "POST":
                await self._download(exchange)
            case () if not request.has_trailing_slash:
                await exchange.respond(301, b"", [("location", "ui/")])
            case () | (_,) if request.method in ("GET", "HEAD"):
                await self._send_asset(exchange, request.path[-1])
            case _:
                raise TaskNotFound(f"there is no /{'/'.join(request.path)}", "open /ui/")

    async def fail(self, exchange: Exchange, error: GossipcacheError) -> None:
        """Answers like the control API. A browser would ask for a password itself if it were asked
        for a token."""
        await self._api.send_error(exchange, error)

    async def _send_asset(self, exchange: Exchange, name: str) -> None:
        content_type, data = self._assets.get("index.html" if name == "ui" else name, ("", b""))
        if not content_type:
            raise TaskNotFound(f"the console has no {name}", "open /ui/")
        await exchange.respond(200, data, [("content-type", content_type), *_HEADERS])

    async def _download(self, exchange: Exchange) -> None:
        """Sends the content of a task, which the browser saves."""
        try:
            fields = dict(parse_qsl((await exchange.read_body()).decode(), max_num_fields=3))
        except ValueError as error:
            raise UsageError("this is no form of the console") from error
        if self.access.tokens is not None:
            token = fields.get("token", "")
            await exchange.authenticate(lambda: require_token(self.access.right_of_token(token)))
        path = ("v1", "tasks", fields.get("cid", ""), "content")
        await self._forward_to_api(
            exchange, method="GET", path=path, query_items=(("tag", fields.get("tag", "")),)
        )

    async def _forward_to_api(self, exchange: Exchange, **changes: Any) -> None:
        """Has the control API answer the request with these changes."""
        request = exchange.request
        exchange.request = replace(request, **changes)
        try:
            await self._api.handle(exchange)
        finally:
            exchange.request = request  # by which its errors find `fail`
