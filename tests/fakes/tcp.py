"""Real TCP connections on loopback."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from gossipcache.model.ids import Address
from gossipcache.system.sockets import TrioNetwork
from gossipcache.system.tcp_stream import TcpStream


@asynccontextmanager
async def tcp_pair() -> AsyncIterator[tuple[TcpStream, TcpStream]]:
    """Yield both ends of a loopback TCP connection."""
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    near = await TrioNetwork().dial(port.address)
    far = await port.accept()
    try:
        yield near, far
    finally:
        for resource in (near, far, port):
            await resource.aclose()
