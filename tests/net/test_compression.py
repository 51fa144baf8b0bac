"""Tests for piece channels that compress."""

from collections.abc import AsyncIterator
from compression import zstd
from contextlib import asynccontextmanager

import pytest

from gossipcache.errors import ProtocolError
from gossipcache.net.interface import PieceChannel, Throttle
from gossipcache.protocol.messages.transfer import Have, PieceRequest
from gossipcache.system.compression import AdaptiveCompressor, compress_block
from gossipcache.system.filesystem import BytesFile
from gossipcache.system.sockets import TrioNetwork
from gossipcache.system.tcp_stream import TcpStream
from tests.fakes.authority import FakeCluster
from tests.fakes.channels import BufferSink
from tests.fakes.weights import generate_bf16
from tests.net.harness import RpcNode, make_node, run_nodes
from tests.net.test_reverse_dial import FirewallTopology

MIB = 2**20
CONTENT = generate_bf16(3 * MIB)
SLOW_BYTES_PER_S = 1000
END = Have(first=0, bits=b"\x80")


@asynccontextmanager
async def request_piece(
    sink: BufferSink, throttle: Throttle | None = None
) -> AsyncIterator[tuple[RpcNode, RpcNode, PieceChannel]]:
    """Ask a parent for the start of `CONTENT`, after which it sends `END`."""
    cluster = FakeCluster()
    parent, child = make_node(1, cluster=cluster), make_node(2, cluster=cluster)

    async def serve(channel: PieceChannel) -> None:
        await channel.receive()
        await channel.send_piece(1, BytesFile(CONTENT), 0, sink.size, throttle)
        await channel.send(END)
        await channel.receive()

    parent.pool.register_channel_handler(serve)
    async with run_nodes(parent, child):
        channel = await child.pool.open_channel(parent.node_id)
        channel.expect_piece(1, sink)
        await channel.send(PieceRequest(request_id=1, index=0))
        yield parent, child, channel


async def test_slow_link_carries_fewer_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TcpStream, "measure_link_rate", lambda _self: SLOW_BYTES_PER_S)
    received = bytearray(len(CONTENT))
    sink = BufferSink(received)
    async with request_piece(sink) as (parent, child, channel):
        assert await channel.receive() == END
        assert channel.received_bytes < 0.72 * len(CONTENT)
    assert received == CONTENT
    wire_bytes = len(CONTENT) - sink.saved_bytes
    assert parent.metrics.value("wire_sent_bytes") == wire_bytes < 0.72 * len(CONTENT)
    assert child.metrics.value("wire_received_bytes") == wire_bytes


@pytest.mark.parametrize("is_reversed", [False, True])
@pytest.mark.parametrize("has_zstandard", [False, True])
async def test_parent_compresses_only_when_child_has_zstandard(
    monkeypatch: pytest.MonkeyPatch, has_zstandard: bool, is_reversed: bool
) -> None:
    async def serve(channel: PieceChannel) -> None:
        await channel.receive()
        await channel.send_piece(1, BytesFile(CONTENT), 0, len(CONTENT), None)
        await channel.send(END)
        await channel.receive()

    monkeypatch.setattr(TcpStream, "measure_link_rate", lambda _self: SLOW_BYTES_PER_S)
    monkeypatch.setattr("gossipcache.net.tls.has_zstandard", lambda: has_zstandard)
    nodes, sink = (
        FirewallTopology(FakeCluster(), TrioNetwork()),
        BufferSink(bytearray(len(CONTENT))),
    )
    parent = nodes.firewalled if is_reversed else nodes.scheduler
    parent.pool.register_channel_handler(serve)
    async with nodes.run():
        await nodes.firewalled.echo(nodes.scheduler)
        channel = await nodes.client.pool.open_channel(parent.node_id)
        channel.expect_piece(1, sink)
        await channel.send(PieceRequest(request_id=1, index=0))
        assert await channel.receive() == END
    assert bool(sink.saved_bytes) == has_zstandard


async def test_rate_limit_counts_compressed_bytes() -> None:
    charges = []

    async def throttle(size_bytes: int) -> int:
        charges.append(size_bytes)
        return SLOW_BYTES_PER_S

    sink = BufferSink(bytearray(len(CONTENT)))
    async with request_piece(sink, throttle) as (_, _, channel):
        assert await channel.receive() == END
    assert len(CONTENT) - sink.saved_bytes <= sum(charges) < 0.75 * len(CONTENT)


@pytest.mark.parametrize(
    ("piece_bytes", "block"),
    [
        (MIB, b"\4damaged"),
        (1000, compress_block(bytes(1001))),
        (3 * MIB, compress_block(bytes(3 * MIB + 1))),
        (MIB, b"\1" + zstd.compress(b"x")),
    ],
    ids=["damaged", "beyond a small piece", "beyond a large piece", "longer than its content"],
)
async def test_invalid_record_is_protocol_error(
    monkeypatch: pytest.MonkeyPatch, piece_bytes: int, block: bytes
) -> None:
    monkeypatch.setattr(AdaptiveCompressor, "compress", lambda *_: block)
    async with request_piece(BufferSink(bytearray(piece_bytes))) as (_, _, channel):
        with pytest.raises(ProtocolError):
            await channel.receive()
