"""Tests for `ConnectionManager` and `LoopbackTransport`."""

from __future__ import annotations

import gc
import ssl
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import trio
import trio.testing

from gossipcache.client import enroll
from gossipcache.errors import (
    Busy,
    ClusterMismatch,
    DuplicateNodeKey,
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    NotPermitted,
    ProtocolError,
    SelfConnection,
    TimedOut,
)
from gossipcache.model.ids import NodeId
from gossipcache.net import pool, rpc
from gossipcache.net.interface import Peer, PieceChannel
from gossipcache.net.websocket import WebSocketStream
from gossipcache.protocol.codec import decode
from gossipcache.protocol.messages.transfer import OpenTaskResponse
from gossipcache.protocol.signing import Identity, Signed
from gossipcache.system.env import ByteStream
from gossipcache.system.rate_limit import INVALID_SIGNATURE_COST, PerSourceRateLimiter
from gossipcache.system.sockets import TrioNetwork
from tests.fakes.authority import FakeCluster
from tests.net.harness import (
    LOCALHOST,
    Answer,
    Ask,
    LinkNode,
    dial,
    greeted_stream,
    make_node,
    serving,
)


async def test_requests_go_both_ways_over_one_connection() -> None:
    one, two = make_node(1), make_node(2)
    async with serving(one, two):
        assert await one.ask(two, "hello") == "HELLO"
        assert await two.ask(one, "back") == "BACK"
        assert one.metrics.value("link_opened") == two.metrics.value("link_opened") == 1


async def test_many_requests_at_once_dial_once_and_find_their_answers() -> None:
    one, two = make_node(1), make_node(2)
    answers: dict[int, str] = {}

    async def ask(number: int) -> None:
        answers[number] = await one.ask(two, f"n{number}")

    async with serving(one, two):
        async with trio.open_nursery() as nursery:
            for number in range(100):
                nursery.start_soon(ask, number)
        assert answers == {number: f"N{number}" for number in range(100)}
        assert two.metrics.value("link_opened") == 1


async def test_simultaneous_dials_are_fine() -> None:
    one, two = make_node(1), make_node(2)
    async with serving(one, two), trio.open_nursery() as nursery:
        nursery.start_soon(one.ask, two)
        nursery.start_soon(two.ask, one)


async def test_a_node_is_served_by_its_own_handlers_like_any_other() -> None:
    one, two = make_node(1), make_node(2)
    me = Peer(one.node_id, one.identity.public_key, frozenset(), 1, LOCALHOST)
    links = pool.LoopbackTransport(one.pool, me)
    heard: list[NodeId] = []

    async def echo(peer: Peer, said: Answer) -> Answer:
        heard.append(peer.node_id)
        if said.text == "slow":
            await trio.sleep_forever()
        return said

    links.register_handler(Answer, echo)
    two.pool.register_handler(Answer, echo)
    said = Answer(text="hi")
    async with serving(one, two):
        for node in (one, two):
            await links.notify(node.node_id, said)
            assert await links.request(node.node_id, said, Answer, 5.0) == said
            assert links.is_reachable(node.node_id)
        assert heard == [one.node_id] * 4
        with pytest.raises(TimedOut):
            await links.request(one.node_id, Answer(text="slow"), Answer, 0.01)
        with pytest.raises(ProtocolError):
            await links.request(one.node_id, said, Ask, 5.0)
        with pytest.raises(NodeUnreachable):
            await links.notify(one.node_id, Ask(text="no local handler"))


async def test_a_notice_arrives() -> None:
    one, two = make_node(1), make_node(2)
    async with serving(one, two):
        await one.pool.notify(two.node_id, Ask(text="update"))
        await one.ask(two, "after")
        assert two.told == ["update", "after"]


async def test_errors_of_the_handler_are_raised_at_the_caller(
    caplog: pytest.LogCaptureFixture,
) -> None:
    one, two = make_node(1), make_node(2)
    async with serving(one, two):
        with pytest.raises(NotPermitted, match="forbidden") as caught:
            await one.ask(two, "forbidden")
        # Hints are never taken from a remote node, which could use them to mislead the user.
        assert caught.value.hint == NotPermitted.default_hint
        with pytest.raises(GossipcacheError, match="internal error"):
            await one.ask(two, "crash")
        assert "RuntimeError: a bug" in caplog.text, "the serving node should log the cause"
        assert await one.ask(two, "alive") == "ALIVE"


async def test_requests_and_notices_that_ended_make_room_for_the_next(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rpc, "MAX_INBOUND_CALLS", 2)
    one, two = make_node(1), make_node(2)
    async with serving(one, two):
        for _ in range(3):
            with pytest.raises(GossipcacheError, match="internal error"):
                await one.ask(two, "crash")
            with pytest.raises(TimedOut):
                await one.ask(two, "sleep", timeout_s=0.05)
            await one.pool.notify(two.node_id, Ask(text="crash"))
            assert await one.ask(two, "hi") == "HI"
            await one.pool.notify(two.node_id, Ask(text="update"))
            assert await one.ask(two, "hi") == "HI"
    assert two.told == ["hi", "update", "hi"] * 3
    assert two.metrics.value("link_handler_errors") == 6


async def test_a_node_whose_signatures_do_not_hold_is_not_heard_for_a_while() -> None:
    one, two = make_node(1), make_node(2)
    async with serving(one, two):
        await one.ask(two, "before")
        two.pool._signature_limiter.penalize(one.node_id, 1_000_000, trio.current_time())
        await one.pool.notify(two.node_id, Ask(text="update"))
        with pytest.raises(Busy, match="signatures"):
            await one.ask(two, "request")
    assert two.told == ["before"]


@pytest.mark.parametrize("kind", ["request", "notification"])
async def test_statements_that_do_not_hold_are_paid_for(kind: str) -> None:
    one, two = make_node(1), make_node(2)
    two.pool._signature_limiter = PerSourceRateLimiter(burst=INVALID_SIGNATURE_COST, per_s=0.001)
    async with serving(one, two):
        for _ in range(2):
            if kind == "notification":
                await one.pool.notify(two.node_id, Ask(text="forged"))
                continue
            with pytest.raises(IntegrityError):
                await one.ask(two, "forged")
        with pytest.raises(Busy, match="signatures"):
            await one.ask(two, "request")


async def test_pending_that_failed_are_counted_no_more() -> None:
    one, stranger = make_node(1), make_node(2, cluster=FakeCluster())
    async with serving(one, stranger):
        for _ in range(3):
            with pytest.raises(NotPermitted):
                await stranger.ask(one)
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert len(one.pool._pending_handshakes) == 0


async def test_an_unanswered_kind_and_an_unfitting_reply_are_protocol_errors() -> None:
    one, two = make_node(1), make_node(2)
    async with serving(one, two):
        with pytest.raises(ProtocolError, match="unsupported.*test_answer"):
            await one.pool.request(two.node_id, Answer(text="?"), Answer, 5)
        with pytest.raises(ProtocolError, match="does not fit"):
            await one.pool.request(two.node_id, Ask(text="x"), Ask, 5)
        with pytest.raises(ProtocolError, match="limit"):
            await one.ask(two, "x" * 70_000)
        assert await one.ask(two, "alive") == "ALIVE"


async def test_a_caller_that_gives_up_cancels_the_handler() -> None:
    one, two = make_node(1), make_node(2)
    async with serving(one, two):
        with trio.fail_after(5):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(one.ask, two, "sleep")
                await two.started.wait()
                nursery.cancel_scope.cancel()
            await two.cancelled.wait()
        assert await one.ask(two, "alive") == "ALIVE"


async def test_a_request_times_out() -> None:
    one, two = make_node(1), make_node(2)
    async with serving(one, two):
        with pytest.raises(TimedOut):
            await one.ask(two, "sleep", timeout_s=0.05)


async def test_a_refused_dial_is_told() -> None:
    one, two = make_node(1), make_node(2)
    async with serving(two):
        pass
    async with serving(one):
        one.knows(two)
        with pytest.raises(NodeUnreachable):
            await one.ask(two)
    assert one.refused == [two.node_id]


async def test_connections_of_a_lost_address_are_replaced() -> None:
    one, two = make_node(1), make_node(2)
    losses = (
        partial(one.pool.on_local_address_lost, "127.0.0.1"),
        partial(one.pool.on_peer_address_changed, two.node_id, "::1"),
    )
    async with serving(one, two):
        for lose in losses:
            await one.ask(two)
            opened = one.metrics.value("link_opened")
            # Neither call matches a connection: the first names us, the second changes nothing.
            one.pool.on_peer_address_changed(one.node_id, "10.0.0.9")
            one.pool.on_peer_address_changed(two.node_id, LOCALHOST.host)
            assert await one.ask(two, "same") == "SAME"
            assert one.metrics.value("link_opened") == opened
            lose()
            await trio.testing.wait_all_tasks_blocked(0.01)
            assert await one.ask(two, "new") == "NEW"
            assert one.metrics.value("link_opened") == opened + 1


async def test_a_revocation_ends_the_connections_of_that_node_and_no_others() -> None:
    cluster = FakeCluster()
    one, revoked, other = (make_node(number, cluster=cluster) for number in (1, 2, 3))

    async def serve(channel: PieceChannel) -> None:
        await channel.receive()

    one.pool.register_channel_handler(serve)
    async with serving(one, revoked, other):
        await other.ask(one)
        channel = await revoked.pool.open_channel(one.node_id)
        async with trio.open_nursery() as nursery:

            async def ask() -> None:
                with pytest.raises(NotPermitted, match="revoked"):
                    await revoked.ask(one, "sleep", timeout_s=60)

            nursery.start_soon(ask)
            await one.started.wait()
            one.pool.close_unauthorized()
            assert await revoked.ask(one, "not revoked yet") == "NOT REVOKED YET"

            decision = cluster.credentials(one.identity, revoked_nodes=[revoked.node_id])
            one.pool._trust.apply_update(None, decode(decision.policy, Signed))
            one.pool.close_unauthorized()
            with trio.fail_after(5), pytest.raises(trio.EndOfChannel):
                await channel.receive()
        assert one.metrics.value("link_revoked") == 2
        with pytest.raises(NotPermitted) as refused:
            await revoked.ask(one)
        assert "gossipcache join CODE" in refused.value.hint
        assert await other.ask(one, "still here") == "STILL HERE"
        assert other.metrics.value("link_opened") == 1


async def test_a_node_that_is_revoked_while_it_connects_is_not_let_in(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = FakeCluster()
    one, revoked = make_node(1, cluster=cluster), make_node(2, cluster=cluster)
    open_stream = WebSocketStream.open

    async def revoke_first(stream: WebSocketStream, *arguments: Any) -> Any:
        decision = cluster.credentials(one.identity, revoked_nodes=[revoked.node_id])
        one.pool._trust.apply_update(None, decode(decision.policy, Signed))
        one.pool.close_unauthorized()
        return await open_stream(stream, *arguments)

    monkeypatch.setattr(WebSocketStream, "open", revoke_first)
    async with serving(one, revoked):
        with pytest.raises(GossipcacheError):
            await revoked.ask(one)
        assert one.told == []


async def test_the_memory_of_a_closed_connection_is_free_at_once() -> None:
    """A node rarely runs a full garbage collection, so reference counting has to suffice."""

    def count() -> int:
        return sum(isinstance(each, trio.SSLStream) for each in gc.get_objects())

    async def serve(channel: PieceChannel) -> None:
        with suppress(trio.EndOfChannel):
            await channel.receive()

    one, two = make_node(1), make_node(2)
    two.pool.register_channel_handler(serve)
    gc.collect()
    before = count()
    gc.disable()
    try:
        async with serving(one, two):
            for _ in range(5):
                await one.ask(two)
                assert two.address is not None
                await one.pool.request_address(two.address, Ask(text="x"), Answer, 5.0)
                channel = await one.pool.open_channel(two.node_id)
                await channel.aclose()
                del channel
                one.pool.on_local_address_lost(LOCALHOST.host)
                await trio.testing.wait_all_tasks_blocked(0.05)
            assert count() <= before + 2
            assert not one.pool._rpc_by_address
    finally:
        gc.enable()


@pytest.mark.parametrize("by_address", [False, True])
async def test_a_request_is_repeated_if_its_connection_was_just_closed_in_order(
    by_address: bool,
) -> None:
    one, two = make_node(1), make_node(2)
    async with serving(one, two):
        assert two.address is not None
        for text in ("first", "second"):
            if by_address:
                await one.pool.request_address(two.address, Ask(text=text), Answer, 5.0)
            else:
                await one.ask(two, text)
            for scope in two.pool._connections:
                scope.cancel()
        assert two.told == ["first", "second"]
        assert one.metrics.value("link_opened") == 2
    assert one.refused == []


async def test_whoever_has_no_certificate_may_only_ask_a_scheduler_for_one() -> None:
    cluster = FakeCluster()

    async def admit(stream: ByteStream) -> None:
        assert await stream.receive_some() == b"request"
        await stream.send_all(b"response")

    async def answer_of(node: LinkNode, purpose: str) -> bytes:
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.set_alpn_protocols([purpose])
        async with await dial(node) as raw:
            stream = trio.SSLStream(raw, context, https_compatible=True)
            try:
                await stream.send_all(b"request")
                return bytes(await stream.receive_some())
            except trio.BrokenResourceError:
                return b""

    peer, scheduler = make_node(1, cluster=cluster), make_node(2, cluster=cluster, admit=admit)
    async with serving(peer, scheduler):
        assert await answer_of(scheduler, enroll.ALPN) == b"response"
        assert await answer_of(peer, enroll.ALPN) == b""
        assert await answer_of(scheduler, "gossipcache/1") == b""


async def test_an_address_that_hangs_up_at_once_cannot_be_reached() -> None:
    one = make_node(1)
    port = await TrioNetwork().bind(LOCALHOST)

    async def hang_up() -> None:
        await (await port.accept()).aclose()

    async with serving(one), trio.open_nursery() as nursery:
        nursery.start_soon(hang_up)
        with pytest.raises(NodeUnreachable, match="closed the connection"):
            await one.pool.request_address(port.address, Ask(text="anybody?"), Answer, 5.0)
        await port.aclose()


async def test_an_address_at_which_another_program_listens_is_to_be_checked() -> None:
    one = make_node(1)
    port = await TrioNetwork().bind(LOCALHOST)

    async def answer() -> None:
        async with await port.accept() as stream:
            await stream.receive_some()
            await stream.send_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    async with serving(one), trio.open_nursery() as nursery:
        nursery.start_soon(answer)
        with pytest.raises(ProtocolError, match="does not use TLS"):
            await one.pool.request_address(port.address, Ask(text="x"), Answer, 5)
    await port.aclose()


async def test_an_unknown_node_is_unreachable() -> None:
    one = make_node(1)
    async with serving(one):
        with pytest.raises(NodeUnreachable, match="address unknown"):
            await one.pool.request(make_node(2).node_id, Ask(text=""), Answer, 5)


async def test_another_key_at_the_address_is_not_the_node() -> None:
    one, two, three = make_node(1), make_node(2), make_node(3)
    async with serving(one, two):
        one.addresses[three.node_id] = one.addresses[two.node_id]
        with pytest.raises(NodeUnreachable, match="different node"):
            await one.ask(three)
        assert await one.ask(two) == "HI"


async def test_a_seed_is_asked_by_its_address_and_its_connection_is_kept() -> None:
    one, two = make_node(1), make_node(2)
    async with serving(one, two):
        assert two.address is not None
        for _ in range(2):
            peer, answer = await one.pool.request_address(two.address, Ask(text="x"), Answer, 5)
            assert (peer.node_id, answer.text) == (two.node_id, "X")
        assert await one.ask(two) == "HI"
        assert two.metrics.value("link_opened") == 1


async def test_a_node_with_all_its_connections_can_still_be_called_by_its_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pool, "MAX_INBOUND_CONNECTIONS_PER_NODE", 1)
    one, two = make_node(1), make_node(2)
    async with serving(one, two):
        await two.ask(one)
        assert two.address is not None
        _, answer = await one.pool.request_address(two.address, Ask(text="x"), Answer, 5)
        assert answer.text == "X"


async def test_of_two_connections_with_a_node_the_one_that_is_left_is_used() -> None:
    one, two = make_node(1), make_node(2)
    async with serving(one, two):
        assert two.address is not None
        await one.ask(two)
        await one.pool.request_address(two.address, Ask(text="x"), Answer, 5)
        assert one.metrics.value("link_opened") == 2
        next(iter(one.pool._connections)).cancel()
        await trio.testing.wait_all_tasks_blocked(0.01)
        for asker, asked in ((one, two), (two, one)):
            assert await asker.ask(asked) == "HI"
        assert one.metrics.value("link_opened") == 2


async def test_a_connection_ends_when_its_node_is_refused_as_a_copy() -> None:
    one, two = make_node(1), make_node(2)
    async with serving(one, two):
        with pytest.raises(DuplicateNodeKey):
            await one.ask(two, "copy")
        assert await two.ask(one) == "HI"
        assert two.metrics.value("link_opened") == 2


@pytest.mark.parametrize("cluster", [None, FakeCluster()], ids=["standalone", "cluster"])
async def test_a_node_that_dials_itself_is_told_so(cluster: FakeCluster | None) -> None:
    one = make_node(1, cluster=cluster)
    async with serving(one):
        assert one.address is not None
        with pytest.raises(SelfConnection):
            await one.pool.request_address(one.address, Ask(text="x"), Answer, 5)


async def test_pending_requests_fail_at_once_when_the_node_goes() -> None:
    one, two = make_node(1), make_node(2)
    async with serving(one), trio.open_nursery() as nursery:

        async def ask() -> None:
            with pytest.raises(NodeUnreachable), trio.fail_after(5):
                await one.ask(two, "sleep", timeout_s=60)

        async with serving(two):
            one.knows(two)
            nursery.start_soon(ask)
            await two.started.wait()


async def test_a_connection_that_ended_makes_room_for_the_next(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pool, "MAX_INBOUND_CONNECTIONS_PER_NODE", 1)
    one, two = make_node(1), make_node(2)
    async with serving(one, two):
        for _ in range(3):
            assert await one.ask(two) == "HI"
            for scope in one.pool._connections:
                scope.cancel()
            await trio.testing.wait_all_tasks_blocked(0.01)
        assert two.metrics.value("link_opened") == 3


async def test_a_node_that_answers_with_no_websocket_breaks_the_protocol() -> None:
    node, port = make_node(1), await TrioNetwork().bind(LOCALHOST)

    async def answer() -> None:
        stream = await greeted_stream(port, Identity(b"t" * 32))
        await stream.receive_some()
        await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello")
        assert await stream.receive_some() == b""
        await stream.aclose()

    async with serving(node), trio.open_nursery() as nursery:
        nursery.start_soon(answer)
        with pytest.raises(ProtocolError, match="reserved bits"):
            await node.pool.request_address(port.address, Ask(text="x"), Answer, 5.0)
    await port.aclose()


async def test_a_node_with_many_piece_channels_gets_no_further_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pool, "MAX_CHANNELS_PER_NODE", 2)
    parent, child = make_node(1), make_node(2)

    async def serve(channel: PieceChannel) -> None:
        await channel.send(OpenTaskResponse(complete=True))
        await channel.receive()

    parent.pool.register_channel_handler(serve)
    async with serving(parent, child):
        for _ in range(2):
            channel = await child.pool.open_channel(parent.node_id)
            assert await channel.receive() == OpenTaskResponse(complete=True)
        further = await child.pool.open_channel(parent.node_id)
        with pytest.raises(trio.EndOfChannel):
            await further.receive()


@pytest.mark.parametrize("ending", ["child-closes", "handler-returns", "handler-raises"])
async def test_a_piece_channel_that_ended_makes_room_for_the_next(
    monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    monkeypatch.setattr(pool, "MAX_CHANNELS_PER_NODE", 1)
    parent, child = make_node(1), make_node(2)
    served = trio.Event()

    async def serve(channel: PieceChannel) -> None:
        nonlocal served
        await channel.send(OpenTaskResponse(complete=True))
        try:
            if ending == "handler-raises":
                raise RuntimeError("a bug")
            if ending == "child-closes":
                await channel.receive()
        finally:
            served.set()

    parent.pool.register_channel_handler(serve)
    async with serving(parent, child):
        for _ in range(3):
            channel = await child.pool.open_channel(parent.node_id)
            assert await channel.receive() == OpenTaskResponse(complete=True)
            await channel.aclose()
            with trio.fail_after(5):
                await served.wait()
            served = trio.Event()
            await trio.testing.wait_all_tasks_blocked(0.01)


@pytest.mark.parametrize(
    "others", [None, FakeCluster("other")], ids=["standalone", "other-cluster"]
)
async def test_a_node_of_another_cluster_is_refused(others: FakeCluster | None) -> None:
    one, two = make_node(1, cluster=FakeCluster()), make_node(2, cluster=others)
    async with serving(one, two):
        for asker, asked in ((one, two), (two, one)):
            with pytest.raises(ClusterMismatch, match="another cluster"):
                await asker.ask(asked)
            with pytest.raises(ClusterMismatch, match="another cluster"):
                await asker.pool.open_channel(asked.node_id)
    assert one.told == two.told == []


async def test_a_stream_that_sends_nothing_is_dropped(autojump_clock: object) -> None:
    one = make_node(1)
    async with serving(one):
        async with await dial(one) as stream:
            assert await stream.receive_some() == b""
        assert one.metrics.value("link_rejected", reason="timeout") == 1


@pytest.mark.parametrize("kind", ["control", "pieces"])
async def test_a_bug_in_one_connection_ends_no_other(
    monkeypatch: pytest.MonkeyPatch, bugs: list[str], kind: str
) -> None:
    async def serve(channel: PieceChannel) -> None:
        await channel.receive()

    one, two, other = make_node(1), make_node(2), make_node(3)
    two.pool.register_channel_handler(serve)
    async with serving(one, two, other):
        await one.ask(other)
        if kind == "control":
            await one.ask(two)
        else:
            await one.pool.open_channel(two.node_id)
        with monkeypatch.context() as patch:
            say_goodbye = WebSocketStream.send_close

            async def fail_once(stream: WebSocketStream, code: int) -> None:
                patch.undo()
                await say_goodbye(stream, code)
                raise AssertionError("a bug")

            patch.setattr(WebSocketStream, "send_close", fail_once)
            next(reversed(one.pool._connections)).cancel()
            await trio.testing.wait_all_tasks_blocked(0.01)
        assert await one.ask(other) == "HI"
        assert one.metrics.value("link_opened") == (2 if kind == "control" else 1)
    assert one.metrics.value("background_bugs") == 1
    bugs.clear()
