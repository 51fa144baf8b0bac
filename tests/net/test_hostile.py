"""Check that a hostile peer can only disrupt its own connection."""

from __future__ import annotations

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
from gossipcache.net.interface import Peer
from gossipcache.net.pool import HandshakeLimiter
from gossipcache.net.rpc import MAX_INBOUND_CALLS
from gossipcache.net.websocket import WEBSOCKET_PATH
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.rpc import ConnectionPurpose
from gossipcache.protocol.signing import Identity
from gossipcache.system.env import ByteStream
from gossipcache.system.real_env import create_real_env
from gossipcache.system.sockets import TcpStream, TrioNetwork
from tests.net.harness import (
    LOCALHOST,
    Answer,
    Ask,
    LinkNode,
    dial,
    env_over,
    greeted_stream,
    make_node,
    member_stream,
    serving,
)
from tests.net.memory import MemoryNetwork
from tests.net.test_frames import frame

UPGRADE = (
    b"GET /gossipcache HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)
MASK = b"\0\0\0\0"


def masked(payload: bytes, first: int = 0x82) -> bytes:
    return frame(payload, first, MASK)


async def read_to_end(stream: ByteStream) -> bytes:
    received = bytearray()
    with trio.fail_after(8):
        try:
            while data := await stream.receive_some(65536):
                received += data
        except trio.BrokenResourceError:
            pass
    return bytes(received)


async def assert_serving(node: LinkNode, other: LinkNode) -> None:
    with trio.fail_after(8):
        assert await other.ask(node) == "HI"


STRANGER, MEMBER = Identity(b"x" * 32), Identity(b"m" * 32)
TLS_HELLO = b"\x16\x03\x01\x02\x00" + bytes(512)
HOSTILE = {
    "garbage": b"\x00\xff" * 5000,
    "TLS hello": TLS_HELLO,
    "endless HTTP head": b"GET / HTTP/1.1\r\n" + b"x-a: b\r\n" * 5000,
    "wrong path": UPGRADE.replace(b"/gossipcache", b"/admin"),
    "no upgrade": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    "text message": UPGRADE + masked(b"hello", 0x81),
    "unmasked frame": UPGRADE + frame(b"hello"),
    "oversized frame": UPGRADE + masked(bytes(70_000)),
    "huge length": UPGRADE + b"\x82\xff\x7f" + b"\xff" * 7 + MASK,
    "fragment flood": UPGRADE + masked(b"", 0x02) + masked(b"", 0x00) * 100_000,
    "ping flood": UPGRADE + masked(b"", 0x89) * 100_000,
    "empty message": UPGRADE + masked(b""),
    "broken CBOR": UPGRADE + masked(b"\xff\x00"),
    "deep CBOR": UPGRADE + masked(b"\x81" * 3000 + b"\x00"),
    "duplicate keys": UPGRADE + masked(b"\xa2\x61t\x01\x61t\x01"),
    "piece": UPGRADE + masked(b"\x83\x65piece\x01\x41x"),
    "invalid close frame": UPGRADE + masked(b"x", 0x88),
    "reserved bits": UPGRADE + masked(b"x", 0xF2),
}


@pytest.mark.parametrize("case", HOSTILE)
async def test_a_stranger_is_cut_off_and_others_are_served(case: str) -> None:
    node, friend = make_node(1), make_node(2)
    async with serving(node, friend):
        opening, upgrade, rest = HOSTILE[case].rpartition(UPGRADE)
        raw = await dial(node)
        async with raw, trio.open_nursery() as nursery:
            stream = raw
            if upgrade:
                stream = await member_stream(node, STRANGER, raw=raw)
                await stream.send_all(upgrade)
                assert (await stream.receive_some()).startswith(b"HTTP/1.1 101")
            nursery.start_soon(send_ignoring_errors, stream, opening + rest)
            await read_to_end(stream)
            nursery.cancel_scope.cancel()
        await assert_serving(node, friend)
    assert node.told == ["hi"]


async def send_ignoring_errors(stream: ByteStream, data: bytes) -> None:
    try:
        await stream.send_all(data)
    except (trio.BrokenResourceError, trio.ClosedResourceError):
        pass


@settings(max_examples=15, suppress_health_check=list(HealthCheck))
@given(st.lists(st.binary(max_size=400), max_size=5), st.booleans(), st.booleans())
def test_no_bytes_bring_a_node_down(chunks: list[bytes], upgraded: bool, framed: bool) -> None:
    async def main() -> None:
        network = MemoryNetwork()
        env = env_over(network)
        node, friend = make_node(1, env=env), make_node(2, env=env)
        async with serving(node, friend, network=network):
            assert node.address is not None
            async with await network.dial(node.address) as stream:
                if upgraded:
                    stream = await member_stream(node, STRANGER, raw=stream)
                    await send_ignoring_errors(stream, UPGRADE)
                for chunk in chunks:
                    data = masked(chunk) if framed else chunk
                    await send_ignoring_errors(stream, data)
                await trio.testing.wait_all_tasks_blocked()
            await assert_serving(node, friend)

    trio.run(main)


async def test_truncated_openings_are_forgotten(autojump_clock: object) -> None:
    network = MemoryNetwork()
    env = env_over(network)
    node, friend = make_node(1, env=env), make_node(2, env=env)
    async with serving(node, friend, network=network):
        assert node.address is not None
        for length in (0, 1, 20, len(TLS_HELLO) - 1):
            stream = await network.dial(node.address)
            await stream.send_all(TLS_HELLO[:length])
            await read_to_end(stream)
        for length in (0, 1, len(UPGRADE) - 1):
            raw = await network.dial(node.address)
            secured = await member_stream(node, STRANGER, raw=raw)
            await secured.send_all(UPGRADE[:length])
            await read_to_end(secured)
        assert node.metrics.value("link_rejected", reason="timeout") == 7
        await assert_serving(node, friend)


async def test_a_slow_loris_has_five_seconds(autojump_clock: object) -> None:
    network = MemoryNetwork()
    env = env_over(network)
    node, friend = make_node(1, env=env), make_node(2, env=env)
    async with serving(node, friend, network=network):
        assert node.address is not None
        stream = await network.dial(node.address)
        begun_at = trio.current_time()
        for byte in TLS_HELLO:
            try:
                await stream.send_all(bytes((byte,)))
            except trio.BrokenResourceError:
                break
            await trio.sleep(0.5)
        assert 5 <= trio.current_time() - begun_at <= 6.5
        await assert_serving(node, friend)


async def test_a_crowd_of_silent_pending_keeps_nobody_out() -> None:
    network = MemoryNetwork()
    env = env_over(network)
    node, friend = make_node(1, env=env), make_node(2, env=env)
    async with serving(node, friend, network=network):
        assert node.address is not None
        strangers = [await network.dial(node.address) for _ in range(90)]
        await assert_serving(node, friend)
        assert await read_to_end(strangers[0]) == b""
    assert node.metrics.value("link_rejected", reason="crowd") == 27


async def test_who_has_proved_its_key_is_in_no_crowd_of_strangers() -> None:
    node, friend, other = make_node(1), make_node(2), make_node(3)
    node.pool._pending_handshakes = HandshakeLimiter(limit_per_host=1)
    async with serving(node, friend, other):
        for _ in range(2):
            await assert_serving(node, friend)
            await assert_serving(node, other)
        assert friend.metrics.value("link_opened") == other.metrics.value("link_opened") == 1


# Malicious members


@asynccontextmanager
async def member(
    node: LinkNode, purpose: ConnectionPurpose = "control"
) -> AsyncIterator[WebSocketConnection]:
    """Yield an authenticated WebSocket to `node` for sending arbitrary messages."""
    async with trio.open_nursery() as nursery:
        stream = cast(Any, await member_stream(node, MEMBER, purpose))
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


@pytest.mark.parametrize("case", BAD_ENVELOPES)
async def test_a_member_that_breaks_the_protocol_loses_its_connection(case: str) -> None:
    node, friend = make_node(1), make_node(2)
    async with serving(node, friend):
        async with member(node) as socket:
            await socket.send_message(BAD_ENVELOPES[case])
            with pytest.raises(ConnectionClosed), trio.fail_after(5):
                await socket.get_message()
        await assert_serving(node, friend)
        assert node.metrics.value("link_ended", error="protocol") == 1


async def test_a_thief_of_a_nodes_key_does_not_speak_to_that_node_as_itself() -> None:
    node = make_node(1)
    async with serving(node), await member_stream(node, node.identity) as stream:
        await send_ignoring_errors(stream, UPGRADE)
        assert await read_to_end(stream) == b""


async def test_more_calls_than_allowed_are_told_busy() -> None:
    node, friend = make_node(1), make_node(2)
    ask = {"t": "test_ask", "text": "sleep"}
    async with serving(node, friend):
        async with member(node) as socket:
            for number in range(257):
                request = {"t": "request", "id": number + 1, "body": ask}
                await socket.send_message(cbor2.dumps(request, canonical=True))
            with trio.fail_after(5):
                answer = cbor2.loads(cast(bytes, await socket.get_message()))
            assert (answer["t"], answer["id"], answer["code"]) == ("failure", 257, "busy")
        await assert_serving(node, friend)


async def test_of_too_many_notices_some_are_dropped() -> None:
    node, friend = make_node(1), make_node(2)
    notice = {"t": "notice", "body": {"t": "test_ask", "text": "sleep"}}
    async with serving(node, friend):
        async with member(node) as socket:
            for _ in range(MAX_INBOUND_CALLS + 10):
                await socket.send_message(cbor2.dumps(notice, canonical=True))
            request = {"t": "request", "id": 1, "body": {"t": "test_ask", "text": "after them"}}
            await socket.send_message(cbor2.dumps(request, canonical=True))
            with trio.fail_after(20):
                await socket.get_message()
        assert node.metrics.value("link_dropped", reason="notices") == 10
        await assert_serving(node, friend)


@pytest.mark.parametrize("http_response", [b"HTTP/1.1 101 Hello\r\n\r\n", b"garbage\r\n\r\n"])
async def test_a_member_that_opens_no_websocket_is_given_up_at_once(http_response: bytes) -> None:
    node, friend = make_node(1), make_node(2)
    port = await TrioNetwork().bind(LOCALHOST)

    async def listen() -> None:
        stream = await greeted_stream(port, STRANGER)
        await stream.receive_some()
        await stream.send_all(http_response)
        await read_to_end(stream)
        await stream.aclose()

    async with serving(node, friend), trio.open_nursery() as nursery:
        nursery.start_soon(listen)
        with pytest.raises(ProtocolError):
            await node.pool.request_address(port.address, Ask(text="hi"), Answer, 60)
        await assert_serving(node, friend)
    await port.aclose()


async def test_members_with_many_connections_keep_no_other_out() -> None:
    node, friend = make_node(1, env=replace(create_real_env(), max_connections=4)), make_node(2)
    async with serving(node, friend), AsyncExitStack() as stack:
        await assert_serving(node, friend)
        for _ in range(4):
            await stack.enter_async_context(member(node))
        await assert_serving(node, friend)
        assert node.metrics.value("link_displaced") == 1
        assert friend.metrics.value("link_opened") == 1


async def test_each_connection_over_the_limit_displaces_another_one() -> None:
    """This must hold even while the previously evicted connection is still shutting down."""
    node = make_node(1, env=replace(create_real_env(), max_connections=3))
    friend, other = make_node(2), make_node(3)
    ended = trio.Event()

    async def toil(_peer: Peer, _toil: Toil) -> None:
        with trio.CancelScope(shield=True):
            await ended.wait()

    node.pool.register_handler(Toil, toil)
    async with serving(node, friend, other), member(node) as first, member(node), member(node):
        await first.send_message(
            cbor2.dumps({"t": "notice", "body": {"t": "test_uncancellable"}}, canonical=True)
        )
        await trio.testing.wait_all_tasks_blocked(0.01)
        for each in (friend, other):
            await assert_serving(node, each)
        assert node.metrics.value("link_displaced") == 2
        assert len(node.pool._connections) == 4
        ended.set()


async def test_a_member_that_breaks_its_connections_has_nobody_call_an_address_without_end(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each broken connection triggers a redial, and the address could belong to a third party."""
    monkeypatch.setattr(pool, "TRIGGERED_DIALS_BURST", 5)
    monkeypatch.setattr(pool, "TRIGGERED_DIALS_PER_S", 0.001)
    dialled: list[Address] = []

    class NobodyThere(TrioNetwork):
        async def dial(self, address: Address) -> TcpStream:
            dialled.append(address)
            raise ConnectionRefusedError

    node = make_node(1, env=env_over(NobodyThere()))
    async with serving(node):
        node.addresses[MEMBER.node_id] = Address("192.0.2.1", 1)
        for _ in range(20):
            async with member(node):
                pass
            await trio.testing.wait_all_tasks_blocked(0.001)
        assert 5 <= len(dialled) <= 6


async def test_a_member_that_never_reads_does_not_fill_the_memory() -> None:
    node, friend = make_node(1), make_node(2)
    ask = {"t": "test_ask", "text": "x" * 60_000}
    async with serving(node, friend), member(node) as socket:
        for number in range(1000):
            request = {"t": "request", "id": number + 1, "body": ask}
            await socket.send_message(cbor2.dumps(request, canonical=True))
        await assert_serving(node, friend)
        # The node stops running handlers once the socket buffers and call slots are full.
        assert len(node.told) < 600
        assert node.metrics.value("link_dropped", reason="busy") > 400


class Toil(Message, frozen=True, kw_only=True, tag="test_uncancellable"):
    """A message whose handler cannot be cancelled."""


async def test_requests_that_are_taken_back_at_once_do_not_heap_up_work() -> None:
    node, friend = make_node(1), make_node(2)
    running = most = 0

    async def toil(_peer: Peer, _toil: Toil) -> Answer:
        nonlocal running, most
        running += 1
        most = max(most, running)
        with trio.CancelScope(shield=True):  # behaves like a worker thread
            await trio.sleep(0.05)
        running -= 1
        return Answer(text="")

    node.pool.register_handler(Toil, toil)
    async with serving(node, friend), member(node) as socket:
        for number in range(1, 1000):
            request = {"t": "request", "id": number, "body": {"t": "test_uncancellable"}}
            await socket.send_message(cbor2.dumps(request, canonical=True))
            await socket.send_message(cbor2.dumps({"t": "cancel", "id": number}, canonical=True))
    assert 0 < most <= MAX_INBOUND_CALLS


async def test_a_bad_message_on_a_piece_channel_closes_it() -> None:
    node, friend = make_node(1), make_node(2)

    async def serve(channel: Any) -> None:
        await channel.receive()

    node.pool.register_channel_handler(serve)
    async with serving(node, friend):
        for data in (b"\xff", cbor2.dumps({"t": "test_ask", "text": "x"}, canonical=True)):
            async with member(node, "pieces") as socket:
                await socket.send_message(data)
                with pytest.raises(ConnectionClosed), trio.fail_after(5):
                    await socket.get_message()
        await assert_serving(node, friend)
