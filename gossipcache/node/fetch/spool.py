"""Read a streaming import before it is published, from this node or from another one.

A gateway uses this to respond while an origin is still sending. Nothing in a spool has been
verified, so read only those of trusted nodes.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import PurePath

import trio

from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.model.timeouts import RPC_RETRY_INTERVAL_S
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.node.members import Members
from gossipcache.protocol.messages.transfer import (
    MAX_INLINE_CONTENT_BYTES,
    SpoolReadRequest,
    SpoolReadResponse,
)
from gossipcache.system.concurrency import Notifier
from gossipcache.system.env import Env
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.metrics import Metrics
from gossipcache.transfer.limits import TransferLimits

MAX_LOCAL_READ_BYTES = 2**20
LONG_POLL_TIMEOUT_S = 1.0


@dataclass
class Spool:
    """The part of a streaming import that has been written."""

    file: DiskFile
    size: int = 0
    extended: Notifier = field(default_factory=Notifier)
    lock: trio.Lock = field(default_factory=trio.Lock)
    """Keeps `file` from being closed during a read."""

    def extend(self, size_bytes: int) -> None:
        """Record that `size_bytes` more have been written."""
        self.size += size_bytes
        self.extended.notify_all()


@dataclass
class SpoolRegistry:
    """Serves this node's spools, and reads those of other nodes."""

    env: Env
    metrics: Metrics
    transport: RpcTransport
    members: Members
    limits: TransferLimits

    def __post_init__(self) -> None:
        self._spools: dict[TaskId, Spool] = {}
        self._spool_opened = Notifier()
        self.transport.register_handler(SpoolReadRequest, self._handle_request)

    @asynccontextmanager
    async def open(self, key: TaskId, path: PurePath) -> AsyncIterator[Spool]:
        """Make the file that an import is writing readable under `key`, for the block."""
        run = self.env.workers.run
        spool = self._spools[key] = Spool(await run(partial(self.env.disk.open, path, "read")))
        self._spool_opened.notify_all()
        try:
            yield spool
        finally:
            del self._spools[key]
            with trio.CancelScope(shield=True):
                async with spool.lock:
                    await run(spool.file.close)

    async def read(self, node: NodeId, key: TaskId, start: int, stop: int) -> bytes:
        """Return the first bytes of a range from a spool on `node`, or b"" if none arrive soon."""
        if node == self.members.node_id:
            return await self._read_local(key, start, min(stop - start, MAX_LOCAL_READ_BYTES))
        count = min(stop - start, MAX_INLINE_CONTENT_BYTES)
        request = SpoolReadRequest(key=key, offset=start, count=count)
        with suppress(GossipcacheError):
            response = await self.members.request_while_alive(node, request, SpoolReadResponse)
            data = response.data[:count]
            self.metrics.received.add(len(data))
            await self.limits.throttle(self.limits.download, len(data))
            return data
        await trio.sleep(RPC_RETRY_INTERVAL_S)
        return b""

    async def _handle_request(self, _peer: Peer, request: SpoolReadRequest) -> SpoolReadResponse:
        """Respond with part of a spool, within the upload limits."""
        key = TaskId(request.key)
        data = await self._read_local(key, request.offset, request.count)
        await self.limits.throttle(self.limits.upload, len(data))
        self.metrics.sent.add(len(data))
        return SpoolReadResponse(data=data)

    async def _read_local(self, key: TaskId, offset: int, count: int) -> bytes:
        with trio.move_on_after(LONG_POLL_TIMEOUT_S):
            while (spool := self._spools.get(key)) is None:
                await self._spool_opened.wait()
            while spool.size <= offset:
                await spool.extended.wait()
            async with spool.lock:
                if self._spools.get(key) is spool:
                    count = min(count, spool.size - offset)
                    data = await self.env.workers.run(partial(spool.file.read_at, offset, count))
                    return data.ljust(count, b"\0")  # The import has skipped trailing zeros.
        return b""
