"""What all protocols of the gateway share.

To add one, write a module with a subclass of `Dialect`, and name the first part of its paths in
`gateway.server.DIALECTS`. The server checks the site and the token of each request. Then `answer`
runs. Its errors are exceptions of `gossipcache.errors`, which `fail` puts into words that the tools
know.

    class Notes(Dialect):
        async def answer(self, exchange: Exchange) -> None:
            name = "/".join(exchange.request.path)
            if exchange.request.method == "PUT":
                await self.store(name, await self.contents.receive(exchange))
                await exchange.respond(201, b"", [])
            else:
                value = await self.names.get(name)
                await self.contents.send(exchange, value.contents, value.etag, [])

- `self.names` says which content a path, key or tag has now (`Value`), and lists names.
- `self.contents` takes and gives content by its `sha256:` digest. `begin_upload` is for content
  that comes by several requests in order. Parts that come in any order are content of their own:
  `Value.parts` puts them together without a copy.
- `self.room` deletes content that no name has any more when room is needed. If content is needed by
  other content, as layers by the manifest of an image, tell it by `note_need`.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from email.utils import mktime_tz, parsedate_tz

import trio

from gossipcache.errors import (
    GossipcacheError,
    PreconditionFailed,
    TaskNotFound,
    Unauthenticated,
    UsageError,
)
from gossipcache.gateway.auth import Access, Right, has_credentials, require_token
from gossipcache.gateway.objects.blobs import Contents
from gossipcache.gateway.objects.gc import Room
from gossipcache.gateway.objects.refs import OCTETS, Content, Names, Value
from gossipcache.httpd.connection import Headers
from gossipcache.httpd.exchange import Exchange, HttpRequest, status_for_error
from gossipcache.node.node import Node

READING = frozenset(("GET", "HEAD", "OPTIONS", "PROPFIND"))
PATHS_HINT = "use /cache/PATH for files; docs/how-to/gateways.md has the address for each tool"
CHALLENGE = ("www-authenticate", 'Basic realm="gossipcache"')


@dataclass(frozen=True)
class Shared:
    """What all dialects of a gateway use."""

    node: Node
    access: Access
    contents: Contents
    names: Names
    room: Room


class Dialect:
    """One protocol."""

    allows_links = False
    """Whether other sites may link here; see `check_same_origin`."""

    def __init__(self, shared: Shared) -> None:
        self.node = shared.node
        self.access = shared.access
        self.contents = shared.contents
        self.names = shared.names
        self.room = shared.room

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs what outlasts a request, until cancelled. Replace this if there is something."""
        task_status.started()

    def needed_right(self, request: HttpRequest) -> Right:
        """What the request needs. Replace this if a POST only reads."""
        return "read" if request.method in READING else "write"

    def given_right(self, request: HttpRequest) -> Right | None:
        """What the credentials of the request allow. Replace this if they are more than a token."""
        return self.access.right_of(request)

    async def authenticate(self, exchange: Exchange) -> Right:
        """Return what the request may do. Raises `Unauthenticated`; see `Exchange.authenticate`."""
        request = exchange.request
        return await exchange.authenticate(
            lambda: require_token(self.given_right(request)),
            has_credentials=has_credentials(request),
        )

    async def answer(self, exchange: Exchange) -> None:
        """Answers a request. Without a dialect of its own, a path leads nowhere."""
        raise TaskNotFound(f"there is no /{exchange.request.path[0]} here", PATHS_HINT)

    async def fail(self, exchange: Exchange, error: GossipcacheError) -> None:
        """Answers with an error. Nothing of the answer has been sent yet."""
        headers = [("content-type", "text/plain; charset=utf-8"), *challenge(error)]
        await exchange.respond(status_for_error(error), f"{error}\n".encode(), headers)

    async def store(
        self,
        cid: str,
        content: Content,
        tag: str = "",
        *,
        kind: str = OCTETS,
        metadata: dict[str, str] | None = None,
        instead_of: str | None = None,
    ) -> Value:
        """Gives the name this content from now on, and returns its value. See `Names.put`."""
        value = Value(
            digest=content.digest,
            size=content.size,
            modified_at=self.now(),
            type=kind,
            metadata=metadata or {},
        )
        await self.names.put(cid, value, tag, instead_of=instead_of)
        return value

    async def condition(self, headers: Mapping[str, str], cid: str) -> str | None:
        """Evaluate the conditional `headers`, and return the version to pass to `Names.put`.

        Returns None if there are none. Raises `PreconditionFailed` if one does not hold.
        """
        wanted, unwanted = (headers.get(name) for name in ("if-match", "if-none-match"))
        since = headers.get("if-unmodified-since") if wanted is None else None
        if wanted is None and unwanted is None and since is None:
            return None
        standing = await self.names.find(cid)
        etag = None if standing is None else standing.value.etag
        if (
            (wanted is not None and not names_etag(wanted, etag))
            or names_etag(unwanted, etag)
            or (standing is not None and is_modified_since(since, standing.value))
        ):
            raise PreconditionFailed(f"something else stands at /{cid}")
        return "none" if standing is None else standing.version

    def now(self) -> float:
        """Return the schedulers' time, on which all gateways agree, in seconds since 1970."""
        return self.node.services.records.clock.now()


def names_etag(header: str | None, etag: str | None) -> bool:
    """Whether `If-Match` or `If-None-Match` names this ETag. None: there is no header or nothing
    with an ETag. Some clients leave out the quotes."""
    named = [one.strip().removeprefix("W/").strip('"') for one in (header or "").split(",")]
    return etag is not None and ("*" in named or etag.strip('"') in named)


def is_modified_since(header: str | None, value: Value) -> bool | None:
    """Compare `value` with the HTTP date in `header`; return None if there is no header.

    Raises `UsageError` if the date is invalid, since ignoring it would drop a condition.
    """
    if header is None:
        return None
    with suppress(ValueError, OverflowError):
        if (date := parsedate_tz(header)) is not None:
            return int(value.modified_at) > mktime_tz(date)
    raise UsageError(f"invalid date: {header!r}", "write it as Sun, 06 Nov 1994 08:49:37 GMT")


def challenge(error: GossipcacheError) -> Headers:
    """The header that asks for a token, if one was missing."""
    return [CHALLENGE] if isinstance(error, Unauthenticated) else []
