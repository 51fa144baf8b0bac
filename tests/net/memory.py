"""An in-memory network, for tests that use a virtual clock."""

from collections.abc import Iterable

import trio
from trio.testing import MemoryReceiveStream, MemorySendStream, memory_stream_pair

from gossipcache.model.ids import Address
from gossipcache.system.env import (
    ByteStream,
    ChunkConsumer,
    DatagramSocket,
    Interface,
    ReceiveProgress,
)
from gossipcache.system.filesystem import DiskFile
from sim.network.stream import receive_chunk


class MemoryStream(ByteStream):
    """One end of a connection. Set `frozen` to drop outgoing data, as if it were half-open."""

    def __init__(self, stream: trio.StapledStream[MemorySendStream, MemoryReceiveStream]) -> None:
        self.local = self.remote = Address("127.0.0.1", 1)
        self.progress = ReceiveProgress()
        self.frozen = False
        self.sent = bytearray()
        self.writes = 0
        self._stream = stream

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        self.sent += data
        self.writes += 1
        if not self.frozen:
            await self._stream.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        return await self._stream.receive_some(max_bytes)

    async def receive_chunks(
        self, count: int, chunk_size: int, consume: ChunkConsumer, head: bytes = b""
    ) -> None:
        buffered = bytearray(head)
        for start in range(0, count, chunk_size):
            consume(memoryview(await receive_chunk(self, buffered, min(chunk_size, count - start))))

    async def send_file(self, file: DiskFile, offset: int, count: int, head: bytes = b"") -> None:
        data = file.read_at(offset, count)
        if len(data) < count:
            raise OSError("unexpected end of file")
        await self.send_all(head + data)

    async def send_eof(self) -> None:
        await self._stream.send_eof()

    async def aclose(self) -> None:
        await self._stream.aclose()


def stream_pair() -> tuple[MemoryStream, MemoryStream]:
    left, right = memory_stream_pair()
    return MemoryStream(left), MemoryStream(right)


class MemoryPort:
    datagrams: DatagramSocket

    def __init__(self, address: Address) -> None:
        self.address = address
        self.inbound, self._accepted = trio.open_memory_channel[ByteStream](100)

    def list_hosts(self, remote_hosts: Iterable[str], current: str) -> list[str]:
        return [self.address.host]

    async def accept(self) -> ByteStream:
        return await self._accepted.receive()

    async def aclose(self) -> None:
        self.inbound.close()
        await trio.lowlevel.checkpoint()


class MemoryNetwork:
    """A fake `Network` that records the (client, server) ends of each connection in `streams`."""

    def __init__(self) -> None:
        self.streams: list[tuple[MemoryStream, MemoryStream]] = []
        self._ports: dict[Address, MemoryPort] = {}

    async def bind(self, address: Address) -> MemoryPort:
        await trio.lowlevel.checkpoint()
        port = MemoryPort(Address(address.host, len(self._ports) + 1))
        self._ports[port.address] = port
        return port

    def stop_listening(self, address: Address | None) -> None:
        """Refuse new connections to `address`, as if its process had exited."""
        assert address is not None
        del self._ports[address]

    async def resolve(self, address: Address) -> list[Address]:
        await trio.lowlevel.checkpoint()
        return [address]

    def find_interface(self, host: str) -> Interface:
        return Interface()

    async def dial(self, address: Address) -> ByteStream:
        if address not in self._ports:
            raise ConnectionRefusedError("connection refused")
        dialled, accepted = stream_pair()
        self.streams.append((dialled, accepted))
        await self._ports[address].inbound.send(accepted)
        return dialled
