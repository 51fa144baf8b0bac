"""A request gives up its place in the queue only if it really waits for its client."""

from functools import partial

import h11
import pytest
import trio
from trio.testing import MockClock

from gossipcache.httpd.connection import (
    ConnectionLimiter,
    ServerConnection,
    UnauthenticatedPool,
    build_response_head,
)


@pytest.mark.parametrize(("size_bytes", "is_blocked"), [(10, False), (2**19, True)])
async def test_sending_connection_is_paused_only_when_its_socket_is_full(
    size_bytes: int, is_blocked: bool
) -> None:
    ours, theirs = trio.socket.socketpair()
    with ours, theirs:
        ours.setsockopt(trio.socket.SOL_SOCKET, trio.socket.SO_SNDBUF, 4096)
        stream, limiter = trio.SocketStream(ours), ConnectionLimiter(1)
        connection = ServerConnection(stream, True, limiter, UnauthenticatedPool(), None)
        await connection.acquire_slot()
        await theirs.send(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        await connection.next_event()
        head, body = build_response_head(200, []), h11.Data(data=bytes(size_bytes))
        was_paused = False
        async with trio.open_nursery() as nursery:
            nursery.start_soon(connection.send, head, body)
            for _ in range(10):  # On a busy node, each pass of the event loop takes long.
                await trio.lowlevel.checkpoint()
                was_paused |= connection.is_paused()
            nursery.cancel_scope.cancel()
    assert was_paused == is_blocked


async def test_connection_gets_slot_when_its_holder_pauses_for_15_seconds(
    autojump_clock: MockClock,
) -> None:
    limiter = ConnectionLimiter(1)
    await limiter.acquire("holder", waits_for_work=True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(limiter.acquire, "waiter", waits_for_work=True))
        with limiter.count_as_paused("holder"):
            await trio.sleep(15)
        limiter.release("holder")
    assert limiter.is_full
