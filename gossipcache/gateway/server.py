"""The gateway: one port for all foreign protocols."""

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
"""By the first part of the path. "" is for all other paths."""

MakeDialect = Callable[[Shared], Dialect]


class Gateway:
    """Answers the requests of foreign tools for `node`, at `address`. `tokens`: see `Access`.
    `more`: other dialects, as in `DIALECTS`."""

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
        """Runs what outlasts a request. Call this before `answer`."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._contents.run)
            for dialect in self._dialects.values():
                await nursery.start(dialect.run)
            task_status.started()

    async def answer(self, exchange: Exchange) -> None:
        """Answers one request. Its `GossipcacheError` is then answered by `fail`."""
        request = exchange.request
        dialect = self._dialect(request)
        self._access.check_site(request, allow_links=dialect.allows_links)
        check_right(await dialect.authenticate(exchange), dialect.needed_right(request))
        await dialect.answer(exchange)

    async def fail(self, exchange: Exchange, error: GossipcacheError) -> None:
        """Answers with `error`. An answer that has begun is broken off, unless it is in lines."""
        if exchange.response_started and not exchange.is_ndjson:
            raise trio.BrokenResourceError("the answer had begun")
        await self._dialect(exchange.request).fail(exchange, error)

    def _dialect(self, request: HttpRequest) -> Dialect:
        return self._dialects.get(request.path[0]) or self._dialects.get("") or self._unknown
