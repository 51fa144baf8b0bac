"""Read the body of a spread import; `protocol.tree_stream` has its format."""

from collections.abc import AsyncIterator

from gossipcache.errors import ProtocolError
from gossipcache.protocol.layout import MAX_LISTING_BYTES
from gossipcache.protocol.tree_stream import STREAM_HEADER
from gossipcache.system.filesystem import Buffer


class ImportStream:
    """Reads a request body in portions of given sizes."""

    def __init__(self, chunks: AsyncIterator[Buffer]) -> None:
        self._chunks = chunks
        self._rest = memoryview(b"")

    async def read_some(self, limit_bytes: int) -> memoryview:
        while not self._rest:
            chunk = await anext(self._chunks, None)
            if chunk is None:
                raise ProtocolError("directory stream is truncated")
            self._rest = memoryview(chunk).cast("B")
        part, self._rest = self._rest[:limit_bytes], self._rest[limit_bytes:]
        return part

    async def read(self, size: int) -> bytearray:
        data = bytearray()
        while len(data) < size:
            data += await self.read_some(size - len(data))
        return data

    async def read_listing(self) -> bytearray:
        _, size = STREAM_HEADER.unpack(await self.read(STREAM_HEADER.size))
        if size > MAX_LISTING_BYTES:
            raise ProtocolError("directory listing is too long")
        return await self.read(size)

    async def finish(self) -> None:
        """Wait for the end. Until then, the client may still find that a file has changed."""
        if self._rest or any([chunk async for chunk in self._chunks]):
            raise ProtocolError("directory content is longer than its listing declares")
