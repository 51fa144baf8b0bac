"""The web console, served under `/ui/` on the gateway's port.

The static files in `page/` contain no data. They load it from `/ui/api/`, which exposes the part of
the control API that cannot reconfigure the node or the cluster, and the commands for folders.

The page sends its token in the Authorization header. A browser download cannot set headers, so
downloads submit a form to `/ui/save` instead. A browser rewrites each line break in a form as CRLF,
so the page percent-encodes the field `path` once more.
"""

import json
from dataclasses import replace
from importlib.resources import files
from typing import Any
from urllib.parse import parse_qsl, unquote

from gossipcache.daemon.api import ControlApi
from gossipcache.daemon.console_folders import FolderApi
from gossipcache.errors import GossipcacheError, NotFound, NotPermitted, UsageError
from gossipcache.gateway.auth import Permission, Token, current_token, require_authenticated
from gossipcache.gateway.context import FrontendContext
from gossipcache.gateway.frontend import Frontend
from gossipcache.gateway.objects import check_public_name
from gossipcache.httpd.exchange import JSON_HEADER, Exchange, HttpRequest

ALLOWED_API_PATHS = frozenset(
    (
        "changes",
        "entries",
        "members",
        "mirrored",
        "overview",
        "ring",
        "status",
        "transfers",
        "usage",
    )
)
"""The control API paths under `/v1/` that the console exposes."""
ALLOWED_ENTRY_PATHS = frozenset(((), ("files",), ("history",), ("pin",), ("push",), ("rollback",)))
"""The paths under `/v1/entries/{name}/` that the console exposes, also as `entry/…?name=`."""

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
_RESPONSE_HEADERS = [
    ("cache-control", "no-cache"),
    ("content-security-policy", _CONTENT_SECURITY_POLICY),
    ("referrer-policy", "same-origin"),  # With "no-referrer", forms would send `Origin: null`.
    ("x-content-type-options", "nosniff"),
]


class Console(Frontend):
    """The gateway front end for `/ui/`, and for `/`, which redirects there."""

    allows_links = True
    is_queued = False  # The control API queues those that work on entries.

    def __init__(self, api: ControlApi, shared: FrontendContext) -> None:
        super().__init__(shared)
        self._api = api
        self._folders = FolderApi(api.home, self.objects.node.services.audit)
        self._assets = {
            file.name: (_CONTENT_TYPES[file.name.rpartition(".")[2]], file.read_bytes())
            for file in files("gossipcache.daemon").joinpath("page").iterdir()
        }

    async def authenticate(self, exchange: Exchange) -> Token:
        """Authenticate API requests. Static files are public; downloads check their own token."""
        if self.access.tokens is None or exchange.request.path[1:2] == ("api",):
            return _require_unconfined(await super().authenticate(exchange))
        return Token("read")

    def get_required_permission(self, request: HttpRequest) -> Permission:
        """Return the permission that `request` needs. Downloads use POST but need only "read"."""
        return "read" if request.path[1:] == ("save",) else super().get_required_permission(request)

    async def handle_request(self, exchange: Exchange) -> None:
        request = exchange.request
        match request.path[1:]:
            case ("api", "permission"):
                # The page hides the buttons that would fail.
                may_write = await self.access.may_write(exchange, current_token.get())
                body = json.dumps({"permission": "write" if may_write else "read"})
                await exchange.respond(200, body.encode(), [JSON_HEADER])
            case ("api", first, *more) if (
                first in ALLOWED_API_PATHS and tuple(more[1:]) in ALLOWED_ENTRY_PATHS
            ):
                await self._forward_to_api(exchange, path=("v1", *request.path[2:]))
            case ("api", "entry", *more) if tuple(more) in ALLOWED_ENTRY_PATHS:
                # A browser removes the segments `.` and `..` from a path, even if they are escaped.
                name = request.query.get("name", "")
                await self._forward_to_api(exchange, path=("v1", "entries", name, *more))
            case ("api", "folder") if request.method == "GET":
                await self._folders.stat(exchange)
            case ("api", "folder") if request.method == "DELETE":
                await self._folders.delete(exchange)
            case ("api", "folder", "push") if request.method == "POST":
                await self._folders.push(exchange)
            case ("save",) if request.method == "POST":
                await self._handle_download(exchange)
            case () if request.path == ("",) or not request.has_trailing_slash:
                await exchange.respond(302, b"", [("location", "ui/")])
            case () | (_,) if request.method in ("GET", "HEAD"):
                await self._send_asset(exchange, request.path[-1])
            case _:
                raise NotFound(f"no such path: /{'/'.join(request.path)}", "open /ui/")

    async def send_error(self, exchange: Exchange, error: GossipcacheError) -> None:
        """Report `error` without WWW-Authenticate, which would open the browser's login dialog."""
        await self._api.send_error(exchange, error)

    async def _send_asset(self, exchange: Exchange, name: str) -> None:
        content_type, data = self._assets.get("index.html" if name == "ui" else name, ("", b""))
        if not content_type:
            raise NotFound(f"no such path: /ui/{name}", "open /ui/")
        await exchange.respond(200, data, [("content-type", content_type), *_RESPONSE_HEADERS])

    async def _handle_download(self, exchange: Exchange) -> None:
        """Handle the download form by sending the requested task's content."""
        try:
            fields = dict(parse_qsl((await exchange.read_body()).decode(), max_num_fields=4))
        except ValueError as error:
            raise UsageError("invalid download form") from error
        if self.access.tokens is not None:
            token = self.access.find_token(fields.get("token", ""))
            _require_unconfined(await exchange.authenticate(lambda: require_authenticated(token)))
        path = ("v1", "entries", fields.get("name", ""), "content")
        query: tuple[tuple[str, str], ...] = (("tag", fields.get("tag", "")),)
        if "path" in fields:
            query += (("path", unquote(fields["path"])), ("sparse", "true"))
        await self._forward_to_api(exchange, method="GET", path=path, query_items=query)

    async def _forward_to_api(self, exchange: Exchange, **changes: Any) -> None:
        """Pass the request to the control API, with the fields in `changes` replaced."""
        request = exchange.request
        if changes["path"][1] == "entries":  # Gated models, for example, are internal.
            check_public_name("/".join(changes["path"][2:3]))
        exchange.request = replace(request, **changes)
        try:
            await self._api.handle(exchange, "user")
        finally:
            exchange.request = request  # The gateway routes errors by the original path.


def _require_unconfined(token: Token) -> Token:
    # The control API shows the whole cluster, and does not go through `ObjectStore`.
    if token.prefix:
        raise NotPermitted(
            f"cannot use the console: the token is confined to the prefix {token.prefix!r}",
            "use a token without a prefix",
        )
    return token
