"""Tests for piece channels."""

import socket
import struct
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
from gossipcache.net.interface import PieceChannel
from gossipcache.net.websocket import WEBSOCKET_PATH
from gossipcache.protocol.codec import encode
from gossipcache.protocol.messages.transfer import Have, OpenBlobResponse, PieceRequest
from gossipcache.protocol.signing import Identity
from gossipcache.system.disk import OsDisk
from gossipcache.system.env import BoundPort
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.rate_limit import THROTTLED_SLICE_BYTES
from gossipcache.system.sockets import TrioNetwork
from tests.fakes.authority import FakeCluster
from tests.fakes.channels import BufferSink
from tests.net.harness import (
    LOCALHOST,
    RpcNode,
    accept_as_member,
    connect_as_member,
    intercept,
    make_env,
    make_node,
    passthrough,
    run_nodes,
)
from tests.net.memory import MemoryNetwork

PIECE_BYTES = 300_000
CONTENT = bytes(range(251)) * 4000
NONCE = b"n" * 32


@pytest.fixture
def file(tmp_path: Path) -> DiskFile:
    path = tmp_path / "content"
    path.write_bytes(CONTENT)
    return OsDisk().open(path, "read")


def serve_pieces(node: RpcNode, file: DiskFile, size: int = PIECE_BYTES) -> None:
    """Make `node` respond to each `PieceRequest` with a piece of `size` bytes and a `Have`."""

    async def serve(channel: PieceChannel) -> None:
        while True:
            request = await channel.receive()
            assert isinstance(request, PieceRequest)
            await channel.send_piece(request.request_id, file, request.index * size, size)
            await channel.send(Have(first=0, bits=b"\x80"))

    node.pool.register_channel_handler(serve)


def fail_on_piece() -> None:
    raise AssertionError("unexpected piece")


async def fetch_piece(
    channel: PieceChannel, request_id: int, index: int, size: int = PIECE_BYTES
) -> bytes:
    buffer = bytearray(size)
    arrived = trio.Event()
    channel.expect_piece(request_id, BufferSink(buffer, arrived.set))
    await channel.send(PieceRequest(request_id=request_id, index=index))
    assert await channel.receive() == Have(first=0, bits=b"\x80")
    assert arrived.is_set()
    return bytes(buffer)


@pytest.mark.parametrize("size", [1, 100, 65_518, 65_519, 65_520, 65_536, PIECE_BYTES])
async def test_pieces_and_messages_arrive_in_order(file: DiskFile, size: int) -> None:
    parent, child = make_node(1), make_node(2)
    serve_pieces(parent, file, size)
    async with run_nodes(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        for index in range(3):
            data = await fetch_piece(channel, index + 1, index, size)
            assert data == CONTENT[index * size :][:size]
        assert channel.received_bytes > 3 * size
        await channel.aclose()


async def test_piece_requests_can_be_pipelined(file: DiskFile) -> None:
    parent, child = make_node(1), make_node(2)
    serve_pieces(parent, file)
    async with run_nodes(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        buffers = [bytearray(PIECE_BYTES) for _ in range(3)]
        arrived: list[int] = []
        for index, buffer in enumerate(buffers):
            channel.expect_piece(index + 1, BufferSink(buffer, partial(arrived.append, index)))
            await channel.send(PieceRequest(request_id=index + 1, index=index))
        for _ in buffers:
            assert isinstance(await channel.receive(), Have)
        assert arrived == [0, 1, 2]
        assert b"".join(buffers) == CONTENT[: 3 * PIECE_BYTES]


async def test_send_nowait_preserves_order_with_send_and_flush() -> None:
    network = MemoryNetwork()
    for env, is_immediate in ((None, True), (make_env(network), False)):
        parent, child = make_node(1, env=env), make_node(2, env=env)
        request_ids: list[int] = []
        done = trio.Event()

        async def serve(
            channel: PieceChannel, request_ids: list[int] = request_ids, done: trio.Event = done
        ) -> None:
            while len(request_ids) < 4:
                request = await channel.receive()
                assert isinstance(request, PieceRequest)
                request_ids.append(request.request_id)
            done.set()

        parent.pool.register_channel_handler(serve)
        async with run_nodes(parent, child, network=None if env is None else network):
            channel = await child.pool.open_channel(parent.node_id)
            for request_id in (1, 2):
                message = PieceRequest(request_id=request_id, index=0)
                assert channel.send_nowait(message) is is_immediate
            await channel.send(PieceRequest(request_id=3, index=0))
            channel.send_nowait(PieceRequest(request_id=4, index=0))
            await channel.flush()
            with trio.fail_after(5):
                await done.wait()
        assert request_ids == [1, 2, 3, 4]


async def test_flush_raises_when_channel_is_closed() -> None:
    parent, child = make_node(1), make_node(2)

    async def serve(channel: PieceChannel) -> None:
        return

    parent.pool.register_channel_handler(serve)
    async with run_nodes(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        with pytest.raises(trio.EndOfChannel):
            await channel.receive()
        assert not channel.send_nowait(PieceRequest(request_id=1, index=0))
        with pytest.raises(NodeUnreachable):
            await channel.flush()


async def test_cancelled_piece_is_discarded_and_channel_stays_usable(file: DiskFile) -> None:
    parent, child = make_node(1), make_node(2)
    serve_pieces(parent, file)
    async with run_nodes(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        for size in (PIECE_BYTES, PIECE_BYTES, PIECE_BYTES):
            buffer = bytearray(size)
            channel.expect_piece(1, BufferSink(buffer, fail_on_piece))
            await channel.send(PieceRequest(request_id=1, index=0))
            channel.cancel_piece(1)
            assert isinstance(await channel.receive(), Have)
            assert buffer == bytes(size)
        assert await fetch_piece(channel, 2, 1) == CONTENT[PIECE_BYTES : 2 * PIECE_BYTES]


async def test_cancel_piece_stops_writes_to_buffer_mid_transfer() -> None:
    network = MemoryNetwork()
    env = make_env(network)
    parent, child = make_node(1, env=env), make_node(2, env=env)
    resume, half_sent = trio.Event(), trio.Event()

    class SlowFile:
        def read_at(self, offset: int, count: int) -> bytes:
            return b"x" * count

    async def serve(channel: PieceChannel) -> None:
        request = await channel.receive()
        assert isinstance(request, PieceRequest)
        stream = network.streams[-1][1]
        real_send_file = stream.send_file

        async def send_in_halves(
            file: DiskFile, offset: int, count: int, head: bytes = b""
        ) -> None:
            await real_send_file(file, offset, count // 2, head)
            half_sent.set()
            await resume.wait()
            await real_send_file(file, offset, count - count // 2)

        stream.send_file = send_in_halves  # type: ignore[method-assign]
        await channel.send_piece(request.request_id, cast(DiskFile, SlowFile()), 0, PIECE_BYTES)
        await channel.send(OpenBlobResponse(complete=True))
        await trio.sleep_forever()

    parent.pool.register_channel_handler(serve)
    async with run_nodes(parent, child, network=network):
        channel = await child.pool.open_channel(parent.node_id)
        buffer = bytearray(PIECE_BYTES)
        channel.expect_piece(1, BufferSink(buffer, fail_on_piece))
        await channel.send(PieceRequest(request_id=1, index=0))
        await half_sent.wait()
        await trio.testing.wait_all_tasks_blocked()
        assert 0 < buffer.count(b"x") < PIECE_BYTES
        channel.cancel_piece(1)
        buffer[:] = bytes(PIECE_BYTES)
        resume.set()
        assert await channel.receive() == OpenBlobResponse(complete=True)
        assert buffer == bytes(PIECE_BYTES)


@pytest.mark.parametrize("registered", [None, PIECE_BYTES - 1, PIECE_BYTES + 1])
async def test_unsolicited_or_wrong_size_piece_is_protocol_error(
    file: DiskFile, registered: int | None
) -> None:
    parent, child = make_node(1), make_node(2)
    serve_pieces(parent, file)
    async with run_nodes(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        if registered is not None:
            channel.expect_piece(1, BufferSink(bytearray(registered), fail_on_piece))
        await channel.send(PieceRequest(request_id=1, index=0))
        with pytest.raises(ProtocolError):
            await channel.receive()
        assert child.metrics.value("connections_rejected", reason="piece") == 1


async def test_cancelling_send_piece_aborts_channel() -> None:
    network = MemoryNetwork()
    env = make_env(network)
    parent, child = make_node(1, env=env), make_node(2, env=env)

    async def serve(channel: PieceChannel) -> None:
        await channel.receive()
        stream = network.streams[-1][1]

        async def block_forever(file: DiskFile, offset: int, count: int, head: bytes = b"") -> None:
            await trio.sleep_forever()

        stream.send_file = block_forever  # type: ignore[method-assign]
        with trio.move_on_after(0.01):
            await channel.send_piece(1, cast(DiskFile, None), 0, PIECE_BYTES)
        with pytest.raises(NodeUnreachable):
            await channel.send(OpenBlobResponse(complete=True))

    parent.pool.register_channel_handler(serve)
    async with run_nodes(parent, child, network=network):
        channel = await child.pool.open_channel(parent.node_id)
        channel.expect_piece(1, BufferSink(bytearray(PIECE_BYTES), fail_on_piece))
        await channel.send(PieceRequest(request_id=1, index=0))
        with pytest.raises(NodeUnreachable):
            await channel.receive()


async def test_truncated_file_aborts_only_its_channel(file: DiskFile) -> None:
    parent, child = make_node(1), make_node(2)
    serve_pieces(parent, file)
    async with run_nodes(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        channel.expect_piece(1, BufferSink(bytearray(PIECE_BYTES), fail_on_piece))
        await channel.send(PieceRequest(request_id=1, index=3))
        with pytest.raises(NodeUnreachable):
            await channel.receive()
        assert await child.echo(parent) == "HI"


async def test_aclose_raises_end_of_channel_on_peer(file: DiskFile) -> None:
    parent, child = make_node(1), make_node(2)
    ended = trio.Event()

    async def serve(channel: PieceChannel) -> None:
        with pytest.raises(trio.EndOfChannel):
            await channel.receive()
        ended.set()

    parent.pool.register_channel_handler(serve)
    async with run_nodes(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        await channel.aclose()
        with trio.fail_after(5):
            await ended.wait()
        with pytest.raises(trio.ClosedResourceError):
            await channel.receive()
        with pytest.raises(NodeUnreachable):
            await channel.send(OpenBlobResponse(complete=True))


@pytest.mark.parametrize("ending", ["graceful", "eof", "reset"])
async def test_wait_closed_returns_when_peer_disconnects(ending: str) -> None:
    async def serve(channel: PieceChannel) -> None:
        raw = cast(Any, channel)._stream._stream
        if ending == "reset":
            zero_linger = struct.pack("ii", True, 0)
            raw._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, zero_linger)
        if ending != "graceful":
            await raw.aclose()

    parent, child = make_node(1), make_node(2)
    parent.pool.register_channel_handler(serve)
    async with run_nodes(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        with trio.fail_after(5):
            await cast(Any, channel).wait_closed()


@pytest.mark.parametrize("before", [0, PIECE_BYTES // 2])
async def test_piece_callback_is_not_called_while_channel_closes(
    file: DiskFile, monkeypatch: pytest.MonkeyPatch, before: int
) -> None:
    network = MemoryNetwork()
    env = make_env(network)
    parent, child = make_node(1, env=env), make_node(2, env=env)
    closing, arrived = trio.Event(), trio.Event()

    async def serve(channel: PieceChannel) -> None:
        stream = network.streams[-1][1]
        real_send_file = stream.send_file

        async def send_in_parts(file: DiskFile, offset: int, count: int, head: bytes) -> None:
            if before:
                await real_send_file(file, offset, before, head)
            await closing.wait()
            await real_send_file(file, offset + before, count - before, b"" if before else head)

        monkeypatch.setattr(stream, "send_file", send_in_parts)
        await channel.receive()
        await channel.send_piece(1, file, 0, PIECE_BYTES)

    async def slow_close(_data: bytes) -> None:
        closing.set()
        await trio.testing.wait_all_tasks_blocked()

    parent.pool.register_channel_handler(serve)
    async with run_nodes(parent, child, network=network):
        channel = await child.pool.open_channel(parent.node_id)
        channel.expect_piece(1, BufferSink(bytearray(PIECE_BYTES), arrived.set))
        await channel.send(PieceRequest(request_id=1, index=0))
        await trio.testing.wait_all_tasks_blocked()
        monkeypatch.setattr(network.streams[-1][0], "send_all", slow_close)
        await channel.aclose()
    assert not arrived.is_set()


async def test_aclose_times_out_when_peer_hangs(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def block_forever(_data: bytes) -> None:
        await trio.sleep_forever()

    network = MemoryNetwork()
    env = make_env(network)
    parent, child = make_node(1, env=env), make_node(2, env=env)

    async def hang(_channel: PieceChannel) -> None:
        await trio.sleep_forever()

    parent.pool.register_channel_handler(hang)
    async with run_nodes(parent, child, network=network):
        channel = await child.pool.open_channel(parent.node_id)
        monkeypatch.setattr(network.streams[-1][0], "send_all", block_forever)
        with trio.fail_after(5):
            await channel.aclose()
            await cast(Any, channel).wait_closed()


async def test_channel_closes_gracefully_when_handler_returns(file: DiskFile) -> None:
    parent, child = make_node(1), make_node(2)

    async def serve(channel: PieceChannel) -> None:
        await channel.send(OpenBlobResponse(complete=True))

    parent.pool.register_channel_handler(serve)
    async with run_nodes(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        assert await channel.receive() == OpenBlobResponse(complete=True)
        with pytest.raises(trio.EndOfChannel):
            await channel.receive()


# Encryption and rate limits


async def is_piece_readable_on_wire(file: DiskFile, parent: RpcNode, child: RpcNode) -> bool:
    """Transfer a piece, and return whether an eavesdropper sees its content."""
    serve_pieces(parent, file)
    async with run_nodes(parent, child), intercept(child, parent, passthrough) as seen:
        channel = await child.pool.open_channel(parent.node_id)
        assert await fetch_piece(channel, 1, 0) == CONTENT[:PIECE_BYTES]
    assert len(seen) > PIECE_BYTES
    return CONTENT[:64] in seen


@pytest.mark.parametrize("cluster", [None, FakeCluster()], ids=["standalone", "cluster"])
async def test_cluster_encrypts_pieces_even_on_loopback(
    file: DiskFile, cluster: FakeCluster | None
) -> None:
    parent, child = make_node(1, cluster=cluster), make_node(2, cluster=cluster)
    assert await is_piece_readable_on_wire(file, parent, child) == (cluster is None)


@pytest.mark.parametrize("cluster", [None, FakeCluster()], ids=["standalone", "cluster"])
async def test_send_piece_awaits_throttle_before_each_slice(
    file: DiskFile, cluster: FakeCluster | None
) -> None:
    parent, child = make_node(1, cluster=cluster), make_node(2, cluster=cluster)
    slice_sizes: list[int] = []

    async def throttle(size_bytes: int) -> None:
        if (
            not slice_sizes
        ):  # Nothing, not even the header, may be sent before the first slice is allowed.
            await trio.sleep(0.05)
            assert channel.received_bytes == bytes_before
        slice_sizes.append(size_bytes)

    async def serve(channel: PieceChannel) -> None:
        request = await channel.receive()
        assert isinstance(request, PieceRequest)
        await channel.send_piece(request.request_id, file, 7, PIECE_BYTES, throttle)
        await channel.send(Have(first=0, bits=b"\x80"))

    parent.pool.register_channel_handler(serve)
    async with run_nodes(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        bytes_before = channel.received_bytes
        assert await fetch_piece(channel, 1, 0) == CONTENT[7:][:PIECE_BYTES]
    assert sum(slice_sizes) == PIECE_BYTES
    assert max(slice_sizes) == THROTTLED_SLICE_BYTES


@pytest.mark.parametrize(
    ("parent_setting", "child_setting", "is_readable"),
    [("off", "off", True), ("on", "off", False), ("off", "on", False)],
)
async def test_pieces_are_cleartext_only_when_both_nodes_disable_encryption(
    file: DiskFile, parent_setting: str, child_setting: str, is_readable: bool
) -> None:
    cluster = FakeCluster()
    parent = make_node(1, cluster=cluster, encryption=parent_setting)
    child = make_node(2, cluster=cluster, encryption=child_setting)
    assert await is_piece_readable_on_wire(file, parent, child) == is_readable


# Interoperability with plain trio-websocket and cbor2


async def test_plain_websocket_client_can_receive_pieces(file: DiskFile) -> None:
    parent = make_node(1)
    serve_pieces(parent, file)
    async with run_nodes(parent), trio.open_nursery() as nursery:
        stream = cast(Any, await connect_as_member(parent, Identity(b"2" * 32), "pieces"))
        socket = await wrap_client_stream(
            nursery, stream, "x", WEBSOCKET_PATH, max_message_size=2 * PIECE_BYTES
        )
        for number in (1, 2):
            await socket.send_message(encode(PieceRequest(request_id=number, index=number)))
            piece = cbor2.loads(cast(bytes, await socket.get_message()))
            assert piece == ["piece", number, CONTENT[number * PIECE_BYTES :][:PIECE_BYTES]]
            have = cbor2.loads(cast(bytes, await socket.get_message()))
            assert have == {"t": "have", "first": 0, "bits": b"\x80"}
        await socket.aclose()


@asynccontextmanager
async def run_plain_websocket_parent(port: BoundPort, sizes: list[int]) -> AsyncIterator[None]:
    async def serve(nursery: trio.Nursery) -> None:
        stream = cast(Any, await accept_as_member(port, Identity(bytes([1]) * 32)))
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


async def test_channel_receives_pieces_from_plain_websocket_server() -> None:
    child, parent = make_node(2), make_node(1)
    port = await TrioNetwork().bind(LOCALHOST)
    parent.address = port.address
    sizes = [PIECE_BYTES, 70_000, 1000, PIECE_BYTES]
    async with run_nodes(child), run_plain_websocket_parent(port, sizes):
        child.add_peer(parent)
        channel = await child.pool.open_channel(parent.node_id)
        for number, size in enumerate(sizes, start=1):
            assert await fetch_piece(channel, number, 0, size) == CONTENT[:size]
        with pytest.raises(trio.EndOfChannel):
            await channel.receive()
    await port.aclose()
