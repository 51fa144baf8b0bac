"""Tests for piece channels."""

from __future__ import annotations

import os
import socket
import struct
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, cast

import cbor2
import pytest
import trio
from trio_websocket import wrap_client_stream, wrap_server_stream

from gossipcache.errors import NodeUnreachable, ProtocolError
from gossipcache.net import aead_stream
from gossipcache.net.aead_stream import AeadStream
from gossipcache.net.interface import PieceChannel
from gossipcache.net.websocket import WEBSOCKET_PATH
from gossipcache.protocol.codec import encode
from gossipcache.protocol.messages.transfer import Have, OpenTaskResponse, PieceRequest
from gossipcache.protocol.signing import Identity
from gossipcache.system.disk import OsDisk
from gossipcache.system.env import BoundPort, ByteStream
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.rate_limit import THROTTLED_SLICE_BYTES
from gossipcache.system.sockets import TcpStream, TrioNetwork
from tests.fakes.authority import FakeCluster
from tests.net.harness import (
    LOCALHOST,
    LinkNode,
    env_over,
    greeted_stream,
    make_node,
    member_stream,
    serving,
)
from tests.net.memory import MemoryNetwork

PIECE = 300_000
CONTENT = bytes(range(251)) * 4000
NONCE = b"n" * 32


@pytest.fixture
def file(tmp_path: Path) -> DiskFile:
    path = tmp_path / "content"
    path.write_bytes(CONTENT)
    return OsDisk().open(path, "read")


def serve_pieces(node: LinkNode, file: DiskFile, size: int = PIECE) -> None:
    """Make `node` respond to each `PieceRequest` with a piece of `size` bytes and a `Have`."""

    async def serve(channel: PieceChannel) -> None:
        while True:
            request = await channel.receive()
            assert isinstance(request, PieceRequest)
            await channel.send_piece(request.request_id, file, request.index * size, size)
            await channel.send(Have(first=0, bits=b"\x80"))

    node.pool.register_channel_handler(serve)


def never_told() -> None:
    raise AssertionError("unexpected piece")


async def fetch(channel: PieceChannel, request_id: int, index: int, size: int = PIECE) -> bytes:
    buffer = bytearray(size)
    arrived = trio.Event()
    channel.expect_piece(request_id, memoryview(buffer), arrived.set)
    await channel.send(PieceRequest(request_id=request_id, index=index))
    assert await channel.receive() == Have(first=0, bits=b"\x80")
    assert arrived.is_set()
    return bytes(buffer)


@pytest.mark.parametrize("size", [1, 100, 65_518, 65_519, 65_520, 65_536, PIECE])
async def test_pieces_of_any_size_arrive_in_order_with_messages(file: DiskFile, size: int) -> None:
    parent, child = make_node(1), make_node(2)
    serve_pieces(parent, file, size)
    async with serving(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        for index in range(3):
            got = await fetch(channel, index + 1, index, size)
            assert got == CONTENT[index * size :][:size]
        assert channel.received_bytes > 3 * size
        await channel.aclose()


async def test_requests_are_pipelined(file: DiskFile) -> None:
    parent, child = make_node(1), make_node(2)
    serve_pieces(parent, file)
    async with serving(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        buffers = [bytearray(PIECE) for _ in range(3)]
        arrived: list[int] = []
        for index, buffer in enumerate(buffers):
            channel.expect_piece(index + 1, memoryview(buffer), partial(arrived.append, index))
            await channel.send(PieceRequest(request_id=index + 1, index=index))
        for _ in buffers:
            assert isinstance(await channel.receive(), Have)
        assert arrived == [0, 1, 2]
        assert b"".join(buffers) == CONTENT[: 3 * PIECE]


async def test_what_is_posted_goes_at_once_or_by_the_next_flush_and_in_order() -> None:
    network = MemoryNetwork()
    for env, at_once in ((None, True), (env_over(network), False)):
        parent, child = make_node(1, env=env), make_node(2, env=env)
        asked: list[int] = []
        done = trio.Event()

        async def serve(
            channel: PieceChannel, asked: list[int] = asked, done: trio.Event = done
        ) -> None:
            while len(asked) < 4:
                request = await channel.receive()
                assert isinstance(request, PieceRequest)
                asked.append(request.request_id)
            done.set()

        parent.pool.register_channel_handler(serve)
        async with serving(parent, child, network=None if env is None else network):
            channel = await child.pool.open_channel(parent.node_id)
            for request_id in (1, 2):
                message = PieceRequest(request_id=request_id, index=0)
                assert channel.send_nowait(message) is at_once
            await channel.send(PieceRequest(request_id=3, index=0))
            channel.send_nowait(PieceRequest(request_id=4, index=0))
            await channel.flush()
            with trio.fail_after(5):
                await done.wait()
        assert asked == [1, 2, 3, 4]


async def test_what_is_posted_on_a_channel_that_ended_is_told_by_the_flush() -> None:
    parent, child = make_node(1), make_node(2)

    async def serve(channel: PieceChannel) -> None:
        return

    parent.pool.register_channel_handler(serve)
    async with serving(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        with pytest.raises(trio.EndOfChannel):
            await channel.receive()
        assert not channel.send_nowait(PieceRequest(request_id=1, index=0))
        with pytest.raises(NodeUnreachable):
            await channel.flush()


async def test_a_forgotten_piece_is_discarded_and_the_channel_lives(file: DiskFile) -> None:
    parent, child = make_node(1), make_node(2)
    serve_pieces(parent, file)
    async with serving(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        for size in (PIECE, PIECE, PIECE):
            buffer = bytearray(size)
            channel.expect_piece(1, memoryview(buffer), never_told)
            await channel.send(PieceRequest(request_id=1, index=0))
            channel.cancel_piece(1)
            assert isinstance(await channel.receive(), Have)
            assert buffer == bytes(size)
        assert await fetch(channel, 2, 1) == CONTENT[PIECE : 2 * PIECE]


async def test_a_piece_forgotten_half_way_writes_no_more_to_its_buffer() -> None:
    network = MemoryNetwork()
    env = env_over(network)
    parent, child = make_node(1, env=env), make_node(2, env=env)
    rest, half = trio.Event(), trio.Event()

    class SlowFile:
        def read_at(self, offset: int, count: int) -> bytes:
            return b"x" * count

    async def serve(channel: PieceChannel) -> None:
        request = await channel.receive()
        assert isinstance(request, PieceRequest)
        stream = network.streams[-1][1]
        whole = stream.send_file

        async def in_halves(file: DiskFile, offset: int, count: int, head: bytes = b"") -> None:
            await whole(file, offset, count // 2, head)
            half.set()
            await rest.wait()
            await whole(file, offset, count - count // 2)

        stream.send_file = in_halves  # type: ignore[method-assign]
        await channel.send_piece(request.request_id, cast(DiskFile, SlowFile()), 0, PIECE)
        await channel.send(OpenTaskResponse(complete=True))
        await trio.sleep_forever()

    parent.pool.register_channel_handler(serve)
    async with serving(parent, child, network=network):
        channel = await child.pool.open_channel(parent.node_id)
        buffer = bytearray(PIECE)
        channel.expect_piece(1, memoryview(buffer), never_told)
        await channel.send(PieceRequest(request_id=1, index=0))
        await half.wait()
        await trio.testing.wait_all_tasks_blocked()
        assert 0 < buffer.count(b"x") < PIECE
        channel.cancel_piece(1)
        buffer[:] = bytes(PIECE)
        rest.set()
        assert await channel.receive() == OpenTaskResponse(complete=True)
        assert buffer == bytes(PIECE)


@pytest.mark.parametrize("registered", [None, PIECE - 1, PIECE + 1])
async def test_a_piece_not_asked_for_like_this_is_the_parents_fault(
    file: DiskFile, registered: int | None
) -> None:
    parent, child = make_node(1), make_node(2)
    serve_pieces(parent, file)
    async with serving(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        if registered is not None:
            channel.expect_piece(1, memoryview(bytearray(registered)), never_told)
        await channel.send(PieceRequest(request_id=1, index=0))
        with pytest.raises(ProtocolError):
            await channel.receive()
        assert child.metrics.value("link_rejected", reason="piece") == 1


async def test_a_cancellation_in_the_middle_of_a_piece_ends_the_channel() -> None:
    network = MemoryNetwork()
    env = env_over(network)
    parent, child = make_node(1, env=env), make_node(2, env=env)

    async def serve(channel: PieceChannel) -> None:
        await channel.receive()
        stream = network.streams[-1][1]

        async def never(file: DiskFile, offset: int, count: int, head: bytes = b"") -> None:
            await trio.sleep_forever()

        stream.send_file = never  # type: ignore[method-assign]
        with trio.move_on_after(0.01):
            await channel.send_piece(1, cast(DiskFile, None), 0, PIECE)
        with pytest.raises(NodeUnreachable):
            await channel.send(OpenTaskResponse(complete=True))

    parent.pool.register_channel_handler(serve)
    async with serving(parent, child, network=network):
        channel = await child.pool.open_channel(parent.node_id)
        channel.expect_piece(1, memoryview(bytearray(PIECE)), never_told)
        await channel.send(PieceRequest(request_id=1, index=0))
        with pytest.raises(NodeUnreachable):
            await channel.receive()


async def test_a_file_that_ends_early_ends_the_channel_not_the_node(file: DiskFile) -> None:
    parent, child = make_node(1), make_node(2)
    serve_pieces(parent, file)
    async with serving(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        channel.expect_piece(1, memoryview(bytearray(PIECE)), never_told)
        await channel.send(PieceRequest(request_id=1, index=3))
        with pytest.raises(NodeUnreachable):
            await channel.receive()
        assert await child.ask(parent) == "HI"


async def test_closing_is_told_to_the_other_side(file: DiskFile) -> None:
    parent, child = make_node(1), make_node(2)
    ended = trio.Event()

    async def serve(channel: PieceChannel) -> None:
        with pytest.raises(trio.EndOfChannel):
            await channel.receive()
        ended.set()

    parent.pool.register_channel_handler(serve)
    async with serving(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        await channel.aclose()
        with trio.fail_after(5):
            await ended.wait()
        with pytest.raises(trio.ClosedResourceError):
            await channel.receive()
        with pytest.raises(NodeUnreachable):
            await channel.send(OpenTaskResponse(complete=True))


@pytest.mark.parametrize("ending", ["graceful", "eof", "reset"])
async def test_a_channel_that_nobody_closes_ends_with_its_other_side(ending: str) -> None:
    async def serve(channel: PieceChannel) -> None:
        raw = cast(Any, channel)._stream._stream
        if ending == "reset":
            at_once = struct.pack("ii", True, 0)
            raw._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, at_once)
        if ending != "graceful":
            await raw.aclose()

    parent, child = make_node(1), make_node(2)
    parent.pool.register_channel_handler(serve)
    async with serving(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        with trio.fail_after(5):
            await cast(Any, channel).wait_closed()


@pytest.mark.parametrize("before", [0, PIECE // 2])
async def test_nobody_is_told_of_a_piece_that_comes_while_its_channel_closes(
    file: DiskFile, monkeypatch: pytest.MonkeyPatch, before: int
) -> None:
    network = MemoryNetwork()
    env = env_over(network)
    parent, child = make_node(1, env=env), make_node(2, env=env)
    closing, arrived = trio.Event(), trio.Event()

    async def serve(channel: PieceChannel) -> None:
        stream = network.streams[-1][1]
        whole = stream.send_file

        async def in_parts(file: DiskFile, offset: int, count: int, head: bytes) -> None:
            if before:
                await whole(file, offset, before, head)
            await closing.wait()
            await whole(file, offset + before, count - before, b"" if before else head)

        monkeypatch.setattr(stream, "send_file", in_parts)
        await channel.receive()
        await channel.send_piece(1, file, 0, PIECE)

    async def slow_goodbye(_data: bytes) -> None:
        closing.set()
        await trio.testing.wait_all_tasks_blocked()

    parent.pool.register_channel_handler(serve)
    async with serving(parent, child, network=network):
        channel = await child.pool.open_channel(parent.node_id)
        channel.expect_piece(1, memoryview(bytearray(PIECE)), arrived.set)
        await channel.send(PieceRequest(request_id=1, index=0))
        await trio.testing.wait_all_tasks_blocked()
        monkeypatch.setattr(network.streams[-1][0], "send_all", slow_goodbye)
        await channel.aclose()
    assert not arrived.is_set()


async def test_a_channel_to_a_node_that_hangs_ends_when_it_is_closed(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def never(_data: bytes) -> None:
        await trio.sleep_forever()

    network = MemoryNetwork()
    env = env_over(network)
    parent, child = make_node(1, env=env), make_node(2, env=env)

    async def hang(_channel: PieceChannel) -> None:
        await trio.sleep_forever()

    parent.pool.register_channel_handler(hang)
    async with serving(parent, child, network=network):
        channel = await child.pool.open_channel(parent.node_id)
        monkeypatch.setattr(network.streams[-1][0], "send_all", never)
        with trio.fail_after(5):
            await channel.aclose()
            await cast(Any, channel).wait_closed()


async def test_a_parent_that_ends_its_handler_closes_in_order(file: DiskFile) -> None:
    parent, child = make_node(1), make_node(2)

    async def serve(channel: PieceChannel) -> None:
        await channel.send(OpenTaskResponse(complete=True))

    parent.pool.register_channel_handler(serve)
    async with serving(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        assert await channel.receive() == OpenTaskResponse(complete=True)
        with pytest.raises(trio.EndOfChannel):
            await channel.receive()


# Encryption and rate limits


@pytest.mark.parametrize("cluster", [None, FakeCluster()], ids=["standalone", "cluster"])
async def test_a_cluster_encrypts_pieces_on_loopback_too(
    file: DiskFile, cluster: FakeCluster | None
) -> None:
    parent, child = make_node(1, cluster=cluster), make_node(2, cluster=cluster)
    serve_pieces(parent, file)
    async with serving(parent, child):
        assert await child.ask(parent) == "HI"
        channel = await child.pool.open_channel(parent.node_id)
        stream = cast(Any, channel)._stream._stream
        assert isinstance(stream, TcpStream if cluster is None else AeadStream)
        for index in range(3):
            assert await fetch(channel, index + 1, index) == CONTENT[index * PIECE :][:PIECE]


@pytest.mark.parametrize("cluster", [None, FakeCluster()], ids=["standalone", "cluster"])
async def test_a_piece_under_a_rate_limit_is_paid_for_before_it_is_sent(
    file: DiskFile, cluster: FakeCluster | None
) -> None:
    parent, child = make_node(1, cluster=cluster), make_node(2, cluster=cluster)
    paid: list[int] = []

    async def pay(size_bytes: int) -> None:
        if not paid:  # Nothing, not even the header, may be sent before the first slice is allowed.
            await trio.sleep(0.05)
            assert channel.received_bytes == bytes_before
        paid.append(size_bytes)

    async def serve(channel: PieceChannel) -> None:
        request = await channel.receive()
        assert isinstance(request, PieceRequest)
        await channel.send_piece(request.request_id, file, 7, PIECE, pay)
        await channel.send(Have(first=0, bits=b"\x80"))

    parent.pool.register_channel_handler(serve)
    async with serving(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        bytes_before = channel.received_bytes
        assert await fetch(channel, 1, 0) == CONTENT[7:][:PIECE]
    assert sum(paid) == PIECE
    assert max(paid) == THROTTLED_SLICE_BYTES


async def test_half_a_record_of_a_slow_parent_counts_as_received(
    file: DiskFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a child on a slow link would conclude that its parents have stalled."""
    monkeypatch.setattr(aead_stream, "_PROGRESS_INTERVAL_S", 0.01)
    rest, write = threading.Event(), os.write

    def write_in_parts(socket: int, data: memoryview) -> int:
        if PIECE // 2 < len(data) < PIECE:
            rest.wait(10)
        return write(socket, data[: PIECE // 2])

    cluster = FakeCluster()
    parent, child = make_node(1, cluster=cluster), make_node(2, cluster=cluster)
    serve_pieces(parent, file)
    async with serving(parent, child), trio.open_nursery() as nursery:
        channel = await child.pool.open_channel(parent.node_id)
        monkeypatch.setattr(os, "write", write_in_parts)
        nursery.start_soon(fetch, channel, 1, 0)
        with trio.fail_after(10):
            while channel.received_bytes < PIECE // 2:
                await trio.testing.wait_all_tasks_blocked(0.001)
        rest.set()


@pytest.mark.parametrize(
    ("parent_setting", "child_setting", "stream_type"),
    [("off", "off", TcpStream), ("on", "off", AeadStream), ("off", "on", AeadStream)],
)
async def test_pieces_travel_in_clear_only_if_both_nodes_know_that_setting(
    file: DiskFile, parent_setting: str, child_setting: str, stream_type: type[ByteStream]
) -> None:
    cluster = FakeCluster()
    parent = make_node(1, cluster=cluster, encryption=parent_setting)
    child = make_node(2, cluster=cluster, encryption=child_setting)
    serve_pieces(parent, file)
    async with serving(parent, child):
        assert await child.ask(parent) == "HI"
        channel = await child.pool.open_channel(parent.node_id)
        assert type(cast(Any, channel)._stream._stream) is stream_type
        assert await fetch(channel, 1, 0) == CONTENT[:PIECE]


# Interoperability with plain trio-websocket and cbor2


async def test_a_stock_child_reads_our_pieces(file: DiskFile) -> None:
    parent = make_node(1)
    serve_pieces(parent, file)
    async with serving(parent), trio.open_nursery() as nursery:
        stream = cast(Any, await member_stream(parent, Identity(b"2" * 32), "pieces"))
        socket = await wrap_client_stream(
            nursery, stream, "x", WEBSOCKET_PATH, max_message_size=2 * PIECE
        )
        for number in (1, 2):
            await socket.send_message(encode(PieceRequest(request_id=number, index=number)))
            piece = cbor2.loads(cast(bytes, await socket.get_message()))
            assert piece == ["piece", number, CONTENT[number * PIECE :][:PIECE]]
            have = cbor2.loads(cast(bytes, await socket.get_message()))
            assert have == {"t": "have", "first": 0, "bits": b"\x80"}
        await socket.aclose()


@asynccontextmanager
async def stock_parent(port: BoundPort, sizes: list[int]) -> AsyncIterator[None]:
    async def serve(nursery: trio.Nursery) -> None:
        stream = cast(Any, await greeted_stream(port, Identity(bytes([1]) * 32)))
        socket = await (await wrap_server_stream(nursery, stream)).accept()
        for size in sizes:
            request = cbor2.loads(cast(bytes, await socket.get_message()))
            piece = ["piece", request["request_id"], CONTENT[:size]]
            await socket.send_message(cbor2.dumps(piece))
            await socket.ping()
            have = {"t": "have", "first": 0, "bits": b"\x80"}
            await socket.send_message(cbor2.dumps(have, canonical=True))
        await socket.aclose()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve, nursery)
        yield


async def test_we_read_the_pieces_of_a_stock_parent() -> None:
    child, parent = make_node(2), make_node(1)
    port = await TrioNetwork().bind(LOCALHOST)
    parent.address = port.address
    sizes = [PIECE, 70_000, 1000, PIECE]
    async with serving(child), stock_parent(port, sizes):
        child.knows(parent)
        channel = await child.pool.open_channel(parent.node_id)
        for number, size in enumerate(sizes, start=1):
            assert await fetch(channel, number, 0, size) == CONTENT[:size]
        with pytest.raises(trio.EndOfChannel):
            await channel.receive()
    await port.aclose()
