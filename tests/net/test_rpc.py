"""Tests for the limits and the call bookkeeping of an RPC connection."""

from __future__ import annotations

from typing import Any

import cbor2
import pytest
import trio
from trio_websocket import ConnectionClosed, WebSocketConnection

from gossipcache.errors import Busy, ProtocolError, TimedOut
from gossipcache.net import rpc
from gossipcache.net.interface import Peer
from gossipcache.protocol.codec import MAX_MESSAGE_BYTES, encode
from gossipcache.protocol.messages.rpc import RpcCancel, RpcNotification, RpcRequest
from tests.net.harness import EchoRequest, EchoResponse, make_node, run_nodes
from tests.net.test_hostile import open_member_websocket


def encode_request(call_id: int, text: str = "x") -> bytes:
    return encode(RpcRequest(id=call_id, body={"t": "test_ask", "text": text}))


async def receive_response(socket: WebSocketConnection) -> Any:
    frame = await socket.get_message()
    assert isinstance(frame, bytes)
    return cbor2.loads(frame)


async def test_cancelled_call_gets_no_response() -> None:
    node, may_finish = make_node(1), trio.Event()

    async def handle_uncancellable(_peer: Peer, request: EchoResponse) -> EchoResponse:
        with trio.CancelScope(shield=True):
            await may_finish.wait()
        return request

    node.pool.register_handler(EchoResponse, handle_uncancellable)
    async with run_nodes(node), open_member_websocket(node) as socket:
        await socket.send_message(encode(RpcRequest(id=1, body={"t": "test_answer", "text": "x"})))
        for call_id in (2, 3, 4):
            await socket.send_message(encode(RpcCancel(id=1)))
            await socket.send_message(encode_request(call_id))
            assert (await receive_response(socket))["id"] == call_id
            may_finish.set()


async def test_duplicate_call_id_closes_connection() -> None:
    node = make_node(1)
    async with run_nodes(node), open_member_websocket(node) as socket:
        for _ in range(2):
            await socket.send_message(encode_request(1, "sleep"))
        with pytest.raises(ConnectionClosed), trio.fail_after(5):
            await socket.get_message()


async def test_unknown_notification_is_dropped() -> None:
    node = make_node(1)
    async with run_nodes(node), open_member_websocket(node) as socket:
        await socket.send_message(encode(RpcNotification(body={"t": "future_message_type"})))
        await socket.send_message(encode_request(1))
        assert (await receive_response(socket))["body"]["text"] == "X"
    assert node.metrics.value("rpc_messages_dropped", reason="malformed") == 1


async def test_message_size_limit_is_exact() -> None:
    one, two = make_node(1), make_node(2)
    probe_length = MAX_MESSAGE_BYTES - 500
    overhead_bytes = len(encode_request(1, "x" * probe_length)) - probe_length
    longest = "x" * (MAX_MESSAGE_BYTES - overhead_bytes)
    async with run_nodes(one, two):
        with pytest.raises(ProtocolError):
            await one.echo(two, longest + "x")
        # The response has a longer type name, so it no longer fits.
        with pytest.raises(ProtocolError):
            await one.echo(two, longest)
    assert two.received == [longest]


async def test_outbound_call_limit_is_enforced_and_released(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rpc, "MAX_OUTBOUND_CALLS", 1)
    one, two = make_node(1), make_node(2)
    async with run_nodes(one, two):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(one.echo, two, "sleep")
            await two.handler_started.wait()
            with pytest.raises(Busy):
                await one.echo(two)
            nursery.cancel_scope.cancel()
        with pytest.raises(TimedOut):
            await one.echo(two, "sleep", timeout_s=0.01)
        with pytest.raises(ProtocolError):
            await one.pool.request(two.node_id, EchoRequest(text="x" * 70_000), EchoResponse, 5)
        for _ in range(2):
            assert await one.echo(two) == "HI"
