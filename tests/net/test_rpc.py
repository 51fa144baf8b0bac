"""Tests for the sans-I/O RPC state machine and its limits."""

from __future__ import annotations

import pytest

from gossipcache.errors import Busy, ProtocolError
from gossipcache.net.rpc import (
    MAX_INBOUND_CALLS,
    MessageDropped,
    RequestCancelled,
    RequestFailed,
    RequestReceived,
    ResponseReceived,
    RpcEvent,
    RpcProtocol,
    SendData,
)
from gossipcache.protocol.codec import MAX_MESSAGE_BYTES, decode_noncanonical, encode
from gossipcache.protocol.messages.rpc import (
    RpcCancel,
    RpcFailure,
    RpcNotification,
    RpcRequest,
    RpcResponse,
)
from tests.net.harness import EchoRequest, EchoResponse


def make_protocol() -> RpcProtocol:
    return RpcProtocol({"test_ask": EchoRequest})


def encode_request(call_id: int) -> bytes:
    return encode(RpcRequest(id=call_id, body={"t": "test_ask", "text": "x"}))


def encode_cancel(call_id: int) -> bytes:
    return encode(RpcCancel(id=call_id))


def decode_sent_response(events: list[RpcEvent]) -> RpcResponse | RpcFailure:
    (send,) = (event for event in events if isinstance(event, SendData))
    response: RpcResponse | RpcFailure = decode_noncanonical(send.data, RpcResponse | RpcFailure)  # type: ignore[arg-type]
    return response


def test_inbound_call_holds_slot_until_finished() -> None:
    rpc = make_protocol()
    for number in range(1, MAX_INBOUND_CALLS + 1):
        assert isinstance(rpc.receive(encode_request(number))[0], RequestReceived)
        assert decode_sent_response(rpc.send_response(number, EchoResponse(text="y"))).id == number
    assert rpc.receive(encode_request(1000))[0] == MessageDropped("busy")
    rpc.finish_inbound_call(1)
    assert isinstance(rpc.receive(encode_request(1000))[0], RequestReceived)


def test_cancelled_call_holds_slot_until_finished() -> None:
    rpc = make_protocol()
    for number in range(1, MAX_INBOUND_CALLS + 1):
        rpc.receive(encode_request(number))
        assert rpc.receive(encode_cancel(number)) == [RequestCancelled(number)]
        assert rpc.receive(encode_cancel(number)) == []
    assert rpc.receive(encode_request(1000))[0] == MessageDropped("busy")
    assert rpc.send_response(1, EchoResponse(text="y")) == []
    with pytest.raises(ProtocolError):
        rpc.receive(encode_request(1))
    rpc.finish_inbound_call(1)
    assert isinstance(rpc.receive(encode_request(1))[0], RequestReceived)


def test_unknown_notification_is_dropped() -> None:
    rpc = make_protocol()
    notification = RpcNotification(body={"t": "future_message_type"})
    assert rpc.receive(encode(notification)) == [MessageDropped("malformed")]
    assert isinstance(rpc.receive(encode_request(1))[0], RequestReceived)


def test_message_size_limit_is_exact() -> None:
    probe_length = MAX_MESSAGE_BYTES - 500
    _, data = make_protocol().start_request(EchoRequest(text="x" * probe_length), EchoResponse)
    max_length = probe_length + MAX_MESSAGE_BYTES - len(data)
    _, data = make_protocol().start_request(EchoRequest(text="x" * max_length), EchoResponse)
    assert len(data) == MAX_MESSAGE_BYTES
    with pytest.raises(ProtocolError):
        make_protocol().start_request(EchoRequest(text="x" * (max_length + 1)), EchoResponse)


def test_error_type_survives_round_trip() -> None:
    client, server = make_protocol(), make_protocol()
    call_id, data = client.start_request(EchoRequest(text="x"), EchoResponse)
    server.receive(data)
    (send,) = server.send_error(call_id, Busy("later"))
    assert isinstance(send, SendData)
    (failed,) = client.receive(send.data)
    assert isinstance(failed, RequestFailed)
    assert isinstance(failed.error, Busy)


def test_outbound_call_limit_is_enforced_and_released(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("gossipcache.net.rpc.MAX_OUTBOUND_CALLS", 2)
    client, server = make_protocol(), make_protocol()
    for _ in range(3):
        first, data = client.start_request(EchoRequest(text="x"), EchoResponse)
        second, _ = client.start_request(EchoRequest(text="x"), EchoResponse)
        with pytest.raises(Busy):
            client.start_request(EchoRequest(text="x"), EchoResponse)
        server.receive(data)
        (response,) = server.send_response(first, EchoResponse(text="y"))
        assert isinstance(response, SendData)
        assert client.receive(response.data) == [ResponseReceived(first, EchoResponse(text="y"))]
        assert client.receive(response.data) == [MessageDropped("late_response")]
        assert client.has_active_calls
        assert isinstance(client.cancel_request(second)[0], SendData)
        assert client.cancel_request(first) == []
        assert not client.has_active_calls
        server.finish_inbound_call(first)
    with pytest.raises(ProtocolError, match="limit"):
        client.start_request(EchoRequest(text="x" * 70_000), EchoResponse)
    assert not client.has_active_calls
