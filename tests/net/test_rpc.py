"""Tests for the limits and the call bookkeeping of an RPC connection."""

from typing import Any, cast

import cbor2
import pytest
import trio
import trio.testing
from trio_websocket import ConnectionClosed, WebSocketConnection

from gossipcache.errors import Busy, ProtocolError, TimedOut
from gossipcache.net import rpc
from gossipcache.net.interface import Peer
from gossipcache.net.websocket import encode_frame
from gossipcache.protocol.codec import MAX_MESSAGE_BYTES, encode
from gossipcache.protocol.messages.rpc import RpcCancel, RpcNotification, RpcRequest
from gossipcache.system.env import ByteStream
from gossipcache.system.tcp_stream import TcpStream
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


class StepCounter(trio.abc.Instrument):
    count = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.count += 1


async def test_lone_request_takes_four_task_switches() -> None:
    """One node runs its reader and the handler, and the other its reader and the caller."""
    one, two, counter = make_node(1), make_node(2), StepCounter()
    async with run_nodes(one, two):
        await one.echo(two)
        await trio.testing.wait_all_tasks_blocked()
        trio.lowlevel.add_instrument(counter)
        for _ in range(10):
            await one.echo(two)
        trio.lowlevel.remove_instrument(counter)
    assert counter.count <= 4 * 10


async def test_burst_of_quick_requests_is_served_when_it_exceeds_the_limit() -> None:
    node, count = make_node(1), 2 * rpc.MAX_INBOUND_CALLS
    async with run_nodes(node), open_member_websocket(node) as socket:
        frames = (encode_frame(encode_request(at + 1), bytes(4)) for at in range(count))
        await socket._stream.send_all(b"".join(frames))
        with trio.fail_after(10):
            responses = [await receive_response(socket) for _ in range(count)]
    assert all("body" in response for response in responses)


async def test_messages_arrive_in_order_when_the_socket_takes_only_part_of_each(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    send_nowait = TcpStream.send_nowait
    monkeypatch.setattr(TcpStream, "send_nowait", lambda self, data: send_nowait(self, data[:50]))
    one, two = make_node(1), make_node(2)
    async with run_nodes(one, two):
        assert await one.echo(two, "a" * 40_000) == "A" * 40_000
        with trio.CancelScope() as scope:
            scope.cancel()
            await one.echo(two, "b" * 40_000)
        await one.pool.notify(two.node_id, EchoRequest(text="c"))
        assert await one.echo(two, "d") == "D"
    assert [text[0] for text in two.received] == list("abcd")


@pytest.mark.parametrize("is_request", [False, True])
async def test_no_handler_runs_after_the_connection_is_dropped(is_request: bool) -> None:
    for _ in range(10):  # Trio runs the tasks in a random order.
        node = make_node(1)
        async with run_nodes(node), open_member_websocket(node) as socket:
            await socket.send_message(encode_request(1, "early"))
            await receive_response(socket)
            late = RpcNotification(body={"t": "test_ask", "text": "late"})
            frame = encode_frame(
                encode_request(2, "late") if is_request else encode(late), bytes(4)
            )
            node.pool.on_promoted()
            cast(ByteStream, socket._stream).send_nowait(frame)
            with pytest.raises(ConnectionClosed), trio.fail_after(5):
                await socket.get_message()
        assert node.received == ["early"]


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
