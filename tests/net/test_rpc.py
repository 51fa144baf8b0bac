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
from gossipcache.protocol.codec import MAX_MESSAGE_BYTES, decode_unsigned, encode
from gossipcache.protocol.messages.rpc import (
    RpcCancel,
    RpcFailure,
    RpcNotification,
    RpcRequest,
    RpcResponse,
)
from tests.net.harness import Answer, Ask


def core() -> RpcProtocol:
    return RpcProtocol({"test_ask": Ask})


def asked(call_id: int) -> bytes:
    return encode(RpcRequest(id=call_id, body={"t": "test_ask", "text": "x"}))


def cancelled(call_id: int) -> bytes:
    return encode(RpcCancel(id=call_id))


def sent(effects: list[RpcEvent]) -> RpcResponse | RpcFailure:
    (send,) = (effect for effect in effects if isinstance(effect, SendData))
    answer: RpcResponse | RpcFailure = decode_unsigned(send.data, RpcResponse | RpcFailure)  # type: ignore[arg-type]
    return answer


def test_a_request_counts_until_its_answer_is_on_its_way() -> None:
    rpc = core()
    for number in range(1, MAX_INBOUND_CALLS + 1):
        assert isinstance(rpc.receive(asked(number))[0], RequestReceived)
        assert sent(rpc.send_response(number, Answer(text="y"))).id == number
    assert rpc.receive(asked(1000))[0] == MessageDropped("busy")
    rpc.finish_call(1)
    assert isinstance(rpc.receive(asked(1000))[0], RequestReceived)


def test_a_request_that_is_taken_back_counts_until_its_work_has_ended() -> None:
    rpc = core()
    for number in range(1, MAX_INBOUND_CALLS + 1):
        rpc.receive(asked(number))
        assert rpc.receive(cancelled(number)) == [RequestCancelled(number)]
        assert rpc.receive(cancelled(number)) == []
    assert rpc.receive(asked(1000))[0] == MessageDropped("busy")
    assert rpc.send_response(1, Answer(text="y")) == []
    with pytest.raises(ProtocolError, match="duplicate request ID: 1"):
        rpc.receive(asked(1))
    rpc.finish_call(1)
    assert isinstance(rpc.receive(asked(1))[0], RequestReceived)


def test_an_unknown_notice_changes_nothing() -> None:
    rpc = core()
    notice = RpcNotification(body={"t": "future_message_type"})
    assert rpc.receive(encode(notice)) == [MessageDropped("message")]
    assert isinstance(rpc.receive(asked(1))[0], RequestReceived)


def test_a_message_of_the_largest_size_is_sent_and_no_larger_one() -> None:
    tried = MAX_MESSAGE_BYTES - 500
    _, data = core().start_request(Ask(text="x" * tried), Answer)
    fits = tried + MAX_MESSAGE_BYTES - len(data)
    _, data = core().start_request(Ask(text="x" * fits), Answer)
    assert len(data) == MAX_MESSAGE_BYTES
    with pytest.raises(ProtocolError, match="too large"):
        core().start_request(Ask(text="x" * (fits + 1)), Answer)


def test_an_error_is_told_by_its_code() -> None:
    asker, answerer = core(), core()
    call_id, data = asker.start_request(Ask(text="x"), Answer)
    answerer.receive(data)
    (send,) = answerer.send_error(call_id, Busy("later"))
    assert isinstance(send, SendData)
    (failed,) = asker.receive(send.data)
    assert isinstance(failed, RequestFailed)
    assert isinstance(failed.error, Busy)


def test_so_many_requests_may_wait_and_one_that_ends_makes_room(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("gossipcache.net.rpc.MAX_OUTBOUND_CALLS", 2)
    asker, answerer = core(), core()
    for _ in range(3):
        first, data = asker.start_request(Ask(text="x"), Answer)
        second, _ = asker.start_request(Ask(text="x"), Answer)
        with pytest.raises(Busy):
            asker.start_request(Ask(text="x"), Answer)
        answerer.receive(data)
        (answer,) = answerer.send_response(first, Answer(text="y"))
        assert isinstance(answer, SendData)
        assert asker.receive(answer.data) == [ResponseReceived(first, Answer(text="y"))]
        assert asker.receive(answer.data) == [MessageDropped("late_answer")]
        assert asker.has_active_calls
        assert isinstance(asker.cancel_request(second)[0], SendData)
        assert asker.cancel_request(first) == []
        assert not asker.has_active_calls
        answerer.finish_call(first)
    with pytest.raises(ProtocolError, match="limit"):
        asker.start_request(Ask(text="x" * 70_000), Answer)
    assert not asker.has_active_calls
