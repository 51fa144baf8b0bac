"""Authorize gateway requests and route them to the front ends."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import trio

from gossipcache.errors import GossipcacheError
from gossipcache.gateway.auth import Access, Right, check_right
from gossipcache.gateway.frontend import Dialect, Shared
from gossipcache.gateway.huggingface.api import Hub
from gossipcache.gateway.objects.batcher import Small
from gossipcache.gateway.objects.blobs import Contents
from gossipcache.gateway.objects.gc import Room
from gossipcache.gateway.objects.refs import Names
from gossipcache.gateway.oci import Registry
from gossipcache.gateway.s3.api import S3
from gossipcache.gateway.webdav import PlainHttp
from gossipcache.httpd.exchange import Exchange, HttpRequest
from gossipcache.model.ids import Address
from gossipcache.node.node import Node

DIALECTS: dict[str, type[Dialect]] = {
    "cache": PlainHttp,
    "v2": Registry,
    "s3": S3,
    "": Hub,
}
"""Keyed by the first path segment; "" is the fallback."""

MakeDialect = Callable[[Shared], Dialect]


class Gateway:
    """The request handler for a node's gateway port.

    `extra_frontends` adds to `FRONTENDS`; the daemon uses it for the web console.
    """

    def __init__(
        self,
        node: Node,
        address: Address,
        tokens: Sequence[tuple[Right, str]] | None,
        copies: int,
        more: Mapping[str, MakeDialect],
    ) -> None:
        self._access = Access(tokens, address)
        room = Room(node)
        small = Small(node, room)
        self._contents = Contents(node, room, small, copies)
        names = Names(node, room, small, copies)
        shared = Shared(node, self._access, self._contents, names, room)
        dialects: dict[str, MakeDialect] = {**DIALECTS, **more}
        self._dialects = {first: make(shared) for first, make in dialects.items()}
        self._unknown = Dialect(shared)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the background tasks, which must have started before the first request."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._contents.run)
            for dialect in self._dialects.values():
                await nursery.start(dialect.run)
            task_status.started()

    async def answer(self, exchange: Exchange) -> None:
        """Handle one request; the HTTP server passes any `GossipcacheError` to `send_error`."""
        request = exchange.request
        dialect = self._dialect(request)
        self._access.check_site(request, allow_links=dialect.allows_links)
        check_right(await dialect.authenticate(exchange), dialect.needed_right(request))
        await dialect.answer(exchange)

    async def fail(self, exchange: Exchange, error: GossipcacheError) -> None:
        """Send an error response, or abort the connection if it is too late for that."""
        if exchange.response_started and not exchange.is_ndjson:
            raise trio.BrokenResourceError("the response has already started")
        await self._dialect(exchange.request).fail(exchange, error)

    def _dialect(self, request: HttpRequest) -> Dialect:
        return self._dialects.get(request.path[0]) or self._dialects.get("") or self._unknown
