"""Check that a hostile peer can only disrupt its own connection."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from typing import Any, cast

import cbor2
import pytest
import trio
import trio.testing
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from trio_websocket import ConnectionClosed, WebSocketConnection, wrap_client_stream

from gossipcache.errors import ProtocolError
from gossipcache.model.ids import Address
from gossipcache.net import pool
from gossipcache.net.handshake_limiter import MAX_PENDING_HANDSHAKES_PER_HOST
from gossipcache.net.interface import Peer
from gossipcache.net.rpc import MAX_INBOUND_CALLS
from gossipcache.net.websocket import WEBSOCKET_PATH
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.rpc import ConnectionPurpose
from gossipcache.protocol.signing import Identity
from gossipcache.system.env import ByteStream
from gossipcache.system.real_env import create_real_env
from gossipcache.system.sockets import TrioNetwork
from gossipcache.system.tcp_stream import TcpStream
from tests.net.harness import (
    LOCALHOST,
    EchoRequest,
    EchoResponse,
    RpcNode,
    accept_as_member,
    connect_as_member,
    dial,
    make_env,
    make_node,
    run_nodes,
)
from tests.net.memory import MemoryNetwork
from tests.net.test_frames import make_frame

UPGRADE = (
    b"GET /gossipcache HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)
MASK = b"\0\0\0\0"


def make_masked_frame(payload: bytes, first: int = 0x82) -> bytes:
    return make_frame(payload, first, MASK)


async def read_to_end(stream: ByteStream) -> bytes:
    received = bytearray()
    with trio.fail_after(8):
        try:
            while data := await stream.receive_some(65536):
                received += data
        except trio.BrokenResourceError:
            pass
    return bytes(received)


async def assert_serving(node: RpcNode, other: RpcNode) -> None:
    with trio.fail_after(8):
        assert await other.echo(node) == "HI"


ATTACKER, MEMBER = Identity(b"x" * 32), Identity(b"m" * 32)
TLS_HELLO = b"\x16\x03\x01\x02\x00" + bytes(512)
HOSTILE_INPUTS = {
    "garbage": b"\x00\xff" * 5000,
    "TLS hello": TLS_HELLO,
    "endless HTTP head": b"GET / HTTP/1.1\r\n" + b"x-a: b\r\n" * 5000,
    "wrong path": UPGRADE.replace(b"/gossipcache", b"/admin"),
    "no upgrade": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    "text message": UPGRADE + make_masked_frame(b"hello", 0x81),
    "unmasked frame": UPGRADE + make_frame(b"hello"),
    "oversized frame": UPGRADE + make_masked_frame(bytes(70_000)),
    "huge length": UPGRADE + b"\x82\xff\x7f" + b"\xff" * 7 + MASK,
    "fragment flood": UPGRADE
    + make_masked_frame(b"", 0x02)
    + make_masked_frame(b"", 0x00) * 100_000,
    "ping flood": UPGRADE + make_masked_frame(b"", 0x89) * 100_000,
    "empty message": UPGRADE + make_masked_frame(b""),
    "broken CBOR": UPGRADE + make_masked_frame(b"\xff\x00"),
    "deep CBOR": UPGRADE + make_masked_frame(b"\x81" * 3000 + b"\x00"),
    "duplicate keys": UPGRADE + make_masked_frame(b"\xa2\x61t\x01\x61t\x01"),
    "piece": UPGRADE + make_masked_frame(b"\x83\x65piece\x01\x41x"),
    "invalid close frame": UPGRADE + make_masked_frame(b"x", 0x88),
    "reserved bits": UPGRADE + make_masked_frame(b"x", 0xF2),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", HOSTILE_INPUTS)
async def test_hostile_input_closes_only_that_connection(case: str) -> None:
    node, honest = make_node(1), make_node(2)
    async with run_nodes(node, honest):
        opening, upgrade, rest = HOSTILE_INPUTS[case].rpartition(UPGRADE)
        raw = await dial(node)
        async with raw, trio.open_nursery() as nursery:
            stream = raw
            if upgrade:
                stream = await connect_as_member(node, ATTACKER, raw=raw)
                await stream.send_all(upgrade)
                assert (await stream.receive_some()).startswith(b"HTTP/1.1 101")
            nursery.start_soon(send_ignoring_errors, stream, opening + rest)
            await read_to_end(stream)
            nursery.cancel_scope.cancel()
        await assert_serving(node, honest)
    assert node.received == ["hi"]


async def send_ignoring_errors(stream: ByteStream, data: bytes) -> None:
    try:
        await stream.send_all(data)
    except trio.BrokenResourceError, trio.ClosedResourceError:
        pass


@pytest.mark.slow
@settings(max_examples=15, suppress_health_check=list(HealthCheck))
@given(st.lists(st.binary(max_size=400), max_size=5), st.booleans(), st.booleans())
def test_node_survives_random_bytes(chunks: list[bytes], upgraded: bool, framed: bool) -> None:
    async def main() -> None:
        network = MemoryNetwork()
        env = make_env(network)
        node, honest = make_node(1, env=env), make_node(2, env=env)
        async with run_nodes(node, honest, network=network):
            assert node.address is not None
            async with await network.dial(node.address) as stream:
                if upgraded:
                    stream = await connect_as_member(node, ATTACKER, raw=stream)
                    await send_ignoring_errors(stream, UPGRADE)
                for chunk in chunks:
                    data = make_masked_frame(chunk) if framed else chunk
                    await send_ignoring_errors(stream, data)
                await trio.testing.wait_all_tasks_blocked()
            await assert_serving(node, honest)

    trio.run(main)


async def test_truncated_handshake_times_out(autojump_clock: object) -> None:
    network = MemoryNetwork()
    env = make_env(network)
    node, honest = make_node(1, env=env), make_node(2, env=env)
    async with run_nodes(node, honest, network=network):
        assert node.address is not None
        for length in (0, 1, 20, len(TLS_HELLO) - 1):
            stream = await network.dial(node.address)
            await stream.send_all(TLS_HELLO[:length])
            await read_to_end(stream)
        for length in (0, 1, len(UPGRADE) - 1):
            raw = await network.dial(node.address)
            secured = await connect_as_member(node, ATTACKER, raw=raw)
            await secured.send_all(UPGRADE[:length])
            await read_to_end(secured)
        assert node.metrics.value("connections_rejected", reason="timeout") == 7
        await assert_serving(node, honest)


async def test_slowloris_is_dropped_after_handshake_timeout(autojump_clock: object) -> None:
    network = MemoryNetwork()
    env = make_env(network)
    node, honest = make_node(1, env=env), make_node(2, env=env)
    async with run_nodes(node, honest, network=network):
        assert node.address is not None
        stream = await network.dial(node.address)
        started_at = trio.current_time()
        for byte in TLS_HELLO:
            try:
                await stream.send_all(bytes((byte,)))
            except trio.BrokenResourceError:
                break
            await trio.sleep(0.5)
        assert 5 <= trio.current_time() - started_at <= 6.5
        await assert_serving(node, honest)


async def test_idle_handshake_flood_does_not_lock_out_members() -> None:
    network = MemoryNetwork()
    env = make_env(network)
    node, honest = make_node(1, env=env), make_node(2, env=env)
    async with run_nodes(node, honest, network=network):
        assert node.address is not None
        idle_streams = [await network.dial(node.address) for _ in range(90)]
        await assert_serving(node, honest)
        assert await read_to_end(idle_streams[0]) == b""
    assert node.metrics.value("connections_rejected", reason="handshake_limit") == 27


async def test_authenticated_connection_frees_its_handshake_slot() -> None:
    node, honest, other = make_node(1), make_node(2), make_node(3)
    async with run_nodes(node, honest, other), AsyncExitStack() as idle_streams:
        await assert_serving(node, honest)
        for _ in range(MAX_PENDING_HANDSHAKES_PER_HOST - 1):
            await idle_streams.enter_async_context(await dial(node))
        await assert_serving(node, other)  # This takes the last slot.
        await assert_serving(node, honest)
        assert node.metrics.value("connections_rejected", reason="handshake_limit") == 0
        assert honest.metrics.value("connections_opened") == 1


# Malicious members


@asynccontextmanager
async def open_member_websocket(
    node: RpcNode, purpose: ConnectionPurpose = "control"
) -> AsyncIterator[WebSocketConnection]:
    """Yield an authenticated WebSocket to `node` for sending arbitrary messages."""
    async with trio.open_nursery() as nursery:
        stream = cast(Any, await connect_as_member(node, MEMBER, purpose))
        yield await wrap_client_stream(nursery, stream, "x", WEBSOCKET_PATH)
        nursery.cancel_scope.cancel()
        await trio.aclose_forcefully(stream)


BAD_ENVELOPES = {
    "invalid CBOR": b"\xff",
    "not an envelope": cbor2.dumps([1]),
    "unknown envelope": cbor2.dumps({"t": "x"}),
    "unsolicited response": cbor2.dumps({"t": "reply", "id": 9, "body": {}}, canonical=True),
    "CBOR tag": cbor2.dumps({"t": "notice", "body": {"t": cbor2.CBORTag(0, "x")}}, canonical=True),
    "piece": b"\x83\x65piece\x01\x41x",
}


@pytest.mark.slow
@pytest.mark.parametrize("case", BAD_ENVELOPES)
async def test_invalid_envelope_closes_connection(case: str) -> None:
    node, honest = make_node(1), make_node(2)
    async with run_nodes(node, honest):
        async with open_member_websocket(node) as socket:
            await socket.send_message(BAD_ENVELOPES[case])
            with pytest.raises(ConnectionClosed), trio.fail_after(5):
                await socket.get_message()
        await assert_serving(node, honest)
        assert node.metrics.value("connections_dropped", reason="protocol") == 1


async def test_peer_with_own_key_is_disconnected() -> None:
    node = make_node(1)
    async with run_nodes(node), await connect_as_member(node, node.identity) as stream:
        await send_ignoring_errors(stream, UPGRADE)
        assert await read_to_end(stream) == b""


@pytest.mark.slow
async def test_requests_over_concurrency_limit_fail_with_busy() -> None:
    node, honest = make_node(1), make_node(2)
    body = {"t": "test_ask", "text": "sleep"}
    async with run_nodes(node, honest):
        async with open_member_websocket(node) as socket:
            for number in range(257):
                request = {"t": "request", "id": number + 1, "body": body}
                await socket.send_message(cbor2.dumps(request, canonical=True))
            with trio.fail_after(5):
                response = cbor2.loads(cast(bytes, await socket.get_message()))
            assert (response["t"], response["id"], response["code"]) == ("failure", 257, "busy")
        await assert_serving(node, honest)


@pytest.mark.slow
async def test_notifications_over_concurrency_limit_are_dropped() -> None:
    node, honest = make_node(1), make_node(2)
    notification = {"t": "notice", "body": {"t": "test_ask", "text": "sleep"}}
    async with run_nodes(node, honest):
        async with open_member_websocket(node) as socket:
            for _ in range(MAX_INBOUND_CALLS + 10):
                await socket.send_message(cbor2.dumps(notification, canonical=True))
            request = {"t": "request", "id": 1, "body": {"t": "test_ask", "text": "after them"}}
            await socket.send_message(cbor2.dumps(request, canonical=True))
            with trio.fail_after(20):
                await socket.get_message()
        assert node.metrics.value("rpc_messages_dropped", reason="notification_queue_full") == 10
        await assert_serving(node, honest)


@pytest.mark.parametrize("http_response", [b"HTTP/1.1 101 Hello\r\n\r\n", b"garbage\r\n\r\n"])
async def test_invalid_upgrade_response_fails_immediately(http_response: bytes) -> None:
    node, honest = make_node(1), make_node(2)
    port = await TrioNetwork().bind(LOCALHOST)

    async def listen() -> None:
        stream = await accept_as_member(port, ATTACKER)
        await stream.receive_some()
        await stream.send_all(http_response)
        await read_to_end(stream)
        await stream.aclose()

    async with run_nodes(node, honest), trio.open_nursery() as nursery:
        nursery.start_soon(listen)
        with pytest.raises(ProtocolError):
            await node.pool.request_address(port.address, EchoRequest(text="hi"), EchoResponse, 60)
        await assert_serving(node, honest)
    await port.aclose()


@pytest.mark.slow
async def test_connection_limit_evicts_from_node_with_most_connections() -> None:
    node, honest = make_node(1, env=replace(create_real_env(), max_connections=4)), make_node(2)
    async with run_nodes(node, honest), AsyncExitStack() as stack:
        await assert_serving(node, honest)
        for _ in range(4):
            await stack.enter_async_context(open_member_websocket(node))
        await assert_serving(node, honest)
        assert node.metrics.value("connections_dropped", reason="evicted") == 1
        assert honest.metrics.value("connections_opened") == 1


@pytest.mark.slow
async def test_each_connection_over_limit_evicts_different_connection() -> None:
    """This must hold even while the previously evicted connection is still shutting down."""
    node = make_node(1, env=replace(create_real_env(), max_connections=3))
    honest, other = make_node(2), make_node(3)
    ended = trio.Event()

    async def handle_uncancellable(_peer: Peer, _request: UncancellableRequest) -> None:
        with trio.CancelScope(shield=True):
            await ended.wait()

    node.pool.register_handler(UncancellableRequest, handle_uncancellable)
    async with (
        run_nodes(node, honest, other),
        open_member_websocket(node) as first,
        open_member_websocket(node),
        open_member_websocket(node),
    ):
        await first.send_message(
            cbor2.dumps({"t": "notice", "body": {"t": "test_uncancellable"}}, canonical=True)
        )
        await trio.testing.wait_all_tasks_blocked(0.01)
        for client in (honest, other):
            await assert_serving(node, client)
        assert node.metrics.value("connections_dropped", reason="evicted") == 2
        assert len(node.pool._connections) == 4
        ended.set()


@pytest.mark.slow
async def test_failed_redials_are_rate_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each broken connection triggers a redial, and the address could belong to a third party."""
    monkeypatch.setattr(pool, "TRIGGERED_DIALS_BURST", 5)
    monkeypatch.setattr(pool, "TRIGGERED_DIALS_PER_S", 0.001)
    dialled: list[Address] = []

    class RefusingNetwork(TrioNetwork):
        async def dial(self, address: Address) -> TcpStream:
            dialled.append(address)
            raise ConnectionRefusedError

    node = make_node(1, env=make_env(RefusingNetwork()))
    async with run_nodes(node):
        node.addresses[MEMBER.node_id] = (Address("192.0.2.1", 1),)
        for _ in range(20):
            async with open_member_websocket(node):
                pass
            await trio.testing.wait_all_tasks_blocked(0.001)
        assert 5 <= len(dialled) <= 6


@pytest.mark.slow
async def test_peer_that_never_reads_cannot_exhaust_memory() -> None:
    node, honest = make_node(1), make_node(2)
    body = {"t": "test_ask", "text": "x" * 60_000}
    async with run_nodes(node, honest), open_member_websocket(node) as socket:
        for number in range(1000):
            request = {"t": "request", "id": number + 1, "body": body}
            await socket.send_message(cbor2.dumps(request, canonical=True))
        await assert_serving(node, honest)
        # The node stops running handlers once the socket buffers and call slots are full.
        assert len(node.received) < 600
        assert node.metrics.value("rpc_messages_dropped", reason="busy") > 400


class UncancellableRequest(Message, frozen=True, kw_only=True, tag="test_uncancellable"):
    """A message whose handler cannot be cancelled."""


@pytest.mark.slow
async def test_rapid_cancellation_does_not_bypass_concurrency_limit() -> None:
    node, honest = make_node(1), make_node(2)
    running = peak = 0

    async def handle_uncancellable(_peer: Peer, _request: UncancellableRequest) -> EchoResponse:
        nonlocal running, peak
        running += 1
        peak = max(peak, running)
        with trio.CancelScope(shield=True):  # behaves like a worker thread
            await trio.sleep(0.05)
        running -= 1
        return EchoResponse(text="")

    node.pool.register_handler(UncancellableRequest, handle_uncancellable)
    async with run_nodes(node, honest), open_member_websocket(node) as socket:
        for number in range(1, 1000):
            request = {"t": "request", "id": number, "body": {"t": "test_uncancellable"}}
            await socket.send_message(cbor2.dumps(request, canonical=True))
            await socket.send_message(cbor2.dumps({"t": "cancel", "id": number}, canonical=True))
    assert 0 < peak <= MAX_INBOUND_CALLS


async def test_invalid_message_closes_piece_channel() -> None:
    node, honest = make_node(1), make_node(2)

    async def serve(channel: Any) -> None:
        await channel.receive()

    node.pool.register_channel_handler(serve)
    async with run_nodes(node, honest):
        for data in (b"\xff", cbor2.dumps({"t": "test_ask", "text": "x"}, canonical=True)):
            async with open_member_websocket(node, "pieces") as socket:
                await socket.send_message(data)
                with pytest.raises(ConnectionClosed), trio.fail_after(5):
                    await socket.get_message()
        await assert_serving(node, honest)
