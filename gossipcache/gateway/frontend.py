"""The base class of gateway front ends.

To add a protocol, subclass `Frontend` and register its path prefix in `server.FRONTENDS`. The
server checks the request's origin and token and then calls `handle_request`. A `GossipcacheError`
is passed to `send_error`, which formats it for the protocol's clients.

    class NotesFrontend(Frontend):
        async def handle_request(self, exchange: Exchange) -> None:
            name = "/".join(exchange.request.path)
            if exchange.request.method == "PUT":
                await self.put_ref(name, await self.blobs.receive(exchange))
                await exchange.respond(201, b"", [])
            else:
                value = await self.refs.get(name)
                await self.blobs.send(exchange, value.contents, value.etag, [])

`refs` maps paths, keys and tags to blobs. `blobs` stores content by SHA-256 digest. `collector`
deletes unreferenced blobs when space is needed, and must be told when one blob refers to another,
as an image manifest does to its layers.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from email.utils import mktime_tz, parsedate_tz

import trio

from gossipcache.errors import (
    GossipcacheError,
    NotFound,
    PreconditionFailed,
    Unauthenticated,
    UsageError,
)
from gossipcache.gateway.auth import (
    AccessPolicy,
    Permission,
    has_credentials,
    require_authenticated,
)
from gossipcache.gateway.objects.blobs import Contents
from gossipcache.gateway.objects.gc import Room
from gossipcache.gateway.objects.refs import OCTETS, Content, Names, Value
from gossipcache.httpd.connection import Headers
from gossipcache.httpd.exchange import Exchange, HttpRequest, status_for_error
from gossipcache.node.node import Node

READ_METHODS = frozenset(("GET", "HEAD", "OPTIONS", "PROPFIND"))
UNKNOWN_PATH_HINT = "files are served under /cache/, and container images under /v2/"
AUTH_CHALLENGE_HEADER = ("www-authenticate", 'Basic realm="gossipcache"')


@dataclass(frozen=True)
class FrontendContext:
    """The services that all front ends of a gateway share."""

    node: Node
    access: AccessPolicy
    blobs: Contents
    refs: Names
    collector: Room


class Frontend:
    """Base class for the handlers of the gateway's protocols."""

    allows_links = False
    """Whether other sites may link here; see `check_same_origin`."""

    def __init__(self, context: FrontendContext) -> None:
        self.node = context.node
        self.access = context.access
        self.blobs = context.blobs
        self.refs = context.refs
        self.collector = context.collector

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run background tasks until cancelled. The default implementation has none."""
        task_status.started()

    def get_required_permission(self, request: HttpRequest) -> Permission:
        """Return the permission that the request needs. By default, this depends on its method."""
        return "read" if request.method in READ_METHODS else "write"

    def get_granted_permission(self, request: HttpRequest) -> Permission | None:
        """Return the permission that the request's credentials grant, if any."""
        return self.access.get_request_permission(request)

    async def authenticate(self, exchange: Exchange) -> Permission:
        """Return the granted permission, or raise `Unauthenticated`."""
        request = exchange.request
        return await exchange.authenticate(
            lambda: require_authenticated(self.get_granted_permission(request)),
            has_credentials=has_credentials(request),
        )

    async def handle_request(self, exchange: Exchange) -> None:
        """Handle an authorized request; the default responds with 404."""
        raise NotFound(f"no such path: /{exchange.request.path[0]}", UNKNOWN_PATH_HINT)

    async def send_error(self, exchange: Exchange, error: GossipcacheError) -> None:
        """Send an error response. This is called only if the response has not started yet."""
        headers = [
            ("content-type", "text/plain; charset=utf-8"),
            *build_auth_challenge_headers(error),
        ]
        await exchange.respond(status_for_error(error), f"{error}\n".encode(), headers)

    async def put_ref(
        self,
        cid: str,
        content: Content,
        tag: str = "",
        *,
        kind: str = OCTETS,
        metadata: dict[str, str] | None = None,
        instead_of: str | None = None,
    ) -> Value:
        """Create or update a ref so that it points to `content`, and return its metadata.

        See `Names.put` for details.
        """
        value = Value(
            digest=content.digest,
            size=content.size,
            modified_at=self.get_cluster_time(),
            type=kind,
            metadata=metadata or {},
        )
        await self.refs.put(cid, value, tag, instead_of=instead_of)
        return value

    async def evaluate_preconditions(self, headers: Mapping[str, str], cid: str) -> str | None:
        """Evaluate the conditional request headers against the ref named `cid`.

        Returns the version to pass to `Names.put`, or None if the request is unconditional. Raises
        `PreconditionFailed` if a condition is not met.
        """
        if_match, if_none_match = (headers.get(name) for name in ("if-match", "if-none-match"))
        since = headers.get("if-unmodified-since") if if_match is None else None
        if if_match is None and if_none_match is None and since is None:
            return None
        current = await self.refs.find(cid)
        etag = None if current is None else current.value.etag
        if (
            (if_match is not None and not matches_etag(if_match, etag))
            or matches_etag(if_none_match, etag)
            or (current is not None and is_modified_since(since, current.value))
        ):
            raise PreconditionFailed(f"precondition failed for /{cid}")
        return "none" if current is None else current.version

    def get_cluster_time(self) -> float:
        """Return the cluster time as a Unix timestamp, so that all gateways use the same clock."""
        return self.node.services.records.clock.now()


def matches_etag(header: str | None, etag: str | None) -> bool:
    """Return whether an `If-Match` or `If-None-Match` header matches `etag`.

    The result is False if either is None. Quotes are optional because some clients omit them.
    """
    etags = [item.strip().removeprefix("W/").strip('"') for item in (header or "").split(",")]
    return etag is not None and ("*" in etags or etag.strip('"') in etags)


def is_modified_since(header: str | None, value: Value) -> bool | None:
    """Return whether `value` was modified after the date in `header`, or None without a header.

    Raises `UsageError` if the date is invalid, because ignoring it would make the request
    unconditional.
    """
    if header is None:
        return None
    with suppress(ValueError, OverflowError):
        if (date := parsedate_tz(header)) is not None:
            return int(value.modified_at) > mktime_tz(date)
    raise UsageError(f"invalid date: {header!r}", "use the form Sun, 06 Nov 1994 08:49:37 GMT")


def build_auth_challenge_headers(error: GossipcacheError) -> Headers:
    """Return a `WWW-Authenticate` header if `error` is an authentication failure."""
    return [AUTH_CHALLENGE_HEADER] if isinstance(error, Unauthenticated) else []
