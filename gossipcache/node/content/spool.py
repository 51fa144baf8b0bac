"""Read a streaming import before it is published, from this node or from another one.

A gateway uses this to respond while an origin is still sending. Nothing in a spool has been
verified, so read only those of trusted nodes.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import PurePath

import trio

from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.model.timeouts import RPC_RETRY_INTERVAL_S
from gossipcache.net.interface import Peer
from gossipcache.node.context import NodeContext, Spool
from gossipcache.protocol.messages.transfer import (
    MAX_INLINE_CONTENT_BYTES,
    SpoolReadRequest,
    SpoolReadResponse,
)

MAX_LOCAL_READ_BYTES = 2**20
LONG_POLL_TIMEOUT_S = 1.0


@asynccontextmanager
async def open_spool(services: NodeContext, key: TaskId, path: PurePath) -> AsyncIterator[Spool]:
    """Make the file that an import is writing readable under `key`, for the block."""
    run = services.env.workers.run
    spool = services.spools[key] = Spool(await run(partial(services.env.disk.open, path, "read")))
    services.spool_opened.set()
    services.spool_opened = trio.Event()
    try:
        yield spool
    finally:
        del services.spools[key]
        with trio.CancelScope(shield=True):
            async with spool.lock:
                await run(spool.file.close)


async def read_spool(
    services: NodeContext, node: NodeId, key: TaskId, start: int, stop: int
) -> bytes:
    """Return the first bytes of a range from a spool on `node`, or b"" if none arrive soon."""
    if node == services.node_id:
        return await _read_local(services, key, start, min(stop - start, MAX_LOCAL_READ_BYTES))
    count = min(stop - start, MAX_INLINE_CONTENT_BYTES)
    request = SpoolReadRequest(key=key, offset=start, count=count)
    with suppress(GossipcacheError):
        data = (await services.members.request_while_alive(node, request, SpoolReadResponse)).data[
            :count
        ]
        services.metrics.received.add(len(data))
        await services.limits.throttle(services.limits.download.create_limiter(), len(data))
        return data
    await trio.sleep(RPC_RETRY_INTERVAL_S)
    return b""


async def handle_spool_read(
    services: NodeContext, _peer: Peer, request: SpoolReadRequest
) -> SpoolReadResponse:
    """Respond with part of a spool, within the upload limits."""
    key = TaskId(request.key)
    data = await _read_local(services, key, request.offset, request.count)
    await services.limits.throttle(services.limits.upload.create_limiter(), len(data))
    services.metrics.sent.add(len(data))
    return SpoolReadResponse(data=data)


async def _read_local(services: NodeContext, key: TaskId, offset: int, count: int) -> bytes:
    with trio.move_on_after(LONG_POLL_TIMEOUT_S):
        while (spool := services.spools.get(key)) is None:
            await services.spool_opened.wait()
        while spool.size <= offset:
            await spool.extended.wait()
        async with spool.lock:
            if services.spools.get(key) is spool:
                count = min(count, spool.size - offset)
                data = await services.env.workers.run(partial(spool.file.read_at, offset, count))
                return data.ljust(count, b"\0")  # The import has skipped trailing zeros.
    return b""
