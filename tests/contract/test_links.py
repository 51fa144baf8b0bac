"""The contract of `RpcTransport`, on the real pool of connections and on the one that tests use."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import trio

from gossipcache.errors import NodeUnreachable, NotPermitted, ProtocolError, TimedOut
from gossipcache.model.ids import Address
from gossipcache.net.interface import PieceChannel, RpcTransport
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.transfer import OpenTaskResponse, TaskRefused
from tests.fakes.identities import node_id
from tests.fakes.links import Switchboard
from tests.net.harness import EchoRequest, EchoResponse, RpcNode, make_node, run_nodes


class Unheard(Message, frozen=True, kw_only=True, tag="test_unheard"):
    """A message that nobody handles."""


class Two:
    """The links of one node, and another node that it can reach."""

    def __init__(
        self, links: RpcTransport, other: RpcNode, other_links: RpcTransport, address: Address
    ) -> None:
        self.links, self.other, self.other_links = links, other, other_links
        self.address = address

    async def ask(self, text: str, timeout_s: float = 5.0) -> str:
        answer = await self.links.request(
            self.other.node_id, EchoRequest(text=text), EchoResponse, timeout_s
        )
        return answer.text


@pytest.fixture(params=["real", "fake"])
async def two(request: pytest.FixtureRequest, nursery: trio.Nursery) -> AsyncIterator[Two]:
    one, other = make_node(1), make_node(2)
    if request.param == "fake":
        board = Switchboard(nursery)
        links, other_links = board.join(one.identity), board.join(other.identity)
        other_links.register_handler(EchoRequest, other.handle_echo)
        yield Two(links, other, other_links, other_links.me.remote)
        return
    async with run_nodes(one, other):
        assert other.address is not None
        yield Two(one.pool, other, other.pool, other.address)


async def test_a_request_is_answered(two: Two) -> None:
    assert await two.ask("hello") == "HELLO"


async def test_an_error_of_the_other_node_arrives_without_its_advice(two: Two) -> None:
    with pytest.raises(NotPermitted, match="this is forbidden") as caught:
        await two.ask("forbidden")
    assert caught.value.hint == NotPermitted("").hint


async def test_a_request_ends_with_its_time(two: Two) -> None:
    with pytest.raises(TimedOut):
        await two.ask("sleep", timeout_s=0.1)


async def test_what_nobody_handles_is_refused(two: Two) -> None:
    with pytest.raises(ProtocolError):
        await two.links.request(two.other.node_id, Unheard(), EchoResponse, 5.0)


async def test_an_answer_of_another_kind_is_refused(two: Two) -> None:
    with pytest.raises(ProtocolError):
        await two.links.request(two.other.node_id, EchoRequest(text="hello"), Unheard, 5.0)


async def test_an_unknown_node_is_unreachable(two: Two) -> None:
    with pytest.raises(NodeUnreachable):
        await two.links.request(node_id(3), EchoRequest(text="hello"), EchoResponse, 5.0)
    with pytest.raises(NodeUnreachable):
        await two.links.notify(node_id(3), EchoRequest(text="hello"))
    with pytest.raises(NodeUnreachable):
        await two.links.open_channel(node_id(3))


async def test_who_listens_at_an_address_says_its_name(two: Two) -> None:
    peer, answer = await two.links.request_address(
        two.address, EchoRequest(text="who"), EchoResponse, 5.0
    )
    assert (peer.node_id, answer.text) == (two.other.node_id, "WHO")


async def test_the_sender_of_a_notice_hears_of_no_error(two: Two) -> None:
    await two.links.notify(two.other.node_id, EchoRequest(text="forbidden"))
    await two.links.notify(two.other.node_id, EchoRequest(text="noted"))
    assert await two.ask("asked") == "ASKED"
    assert two.other.received == ["noted", "asked"]


async def test_a_piece_channel_carries_messages_both_ways_and_ends_in_order(two: Two) -> None:
    async def serve(channel: PieceChannel) -> None:
        assert await channel.receive() == OpenTaskResponse(complete=True)
        await channel.send(TaskRefused(code="not_found"))
        await channel.aclose()

    two.other_links.register_channel_handler(serve)
    channel = await two.links.open_channel(two.other.node_id)
    assert channel.peer.node_id == two.other.node_id
    await channel.send(OpenTaskResponse(complete=True))
    assert await channel.receive() == TaskRefused(code="not_found")
    with pytest.raises(trio.EndOfChannel):
        await channel.receive()
    await channel.aclose()
