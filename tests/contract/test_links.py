"""Contract tests for `RpcTransport`, run against the real and the in-memory implementation."""

from collections.abc import AsyncIterator

import pytest
import trio

from gossipcache.errors import NodeUnreachable, NotPermitted, ProtocolError, TimedOut
from gossipcache.model.ids import Address
from gossipcache.net.interface import PieceChannel, RpcTransport
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.transfer import BlobRefused, OpenBlobResponse
from tests.fakes.identities import node_id
from tests.fakes.links import FakeRpcNetwork
from tests.net.harness import EchoRequest, EchoResponse, RpcNode, make_node, run_nodes


class UnhandledRequest(Message, frozen=True, kw_only=True, tag="test_unhandled"):
    """A message type with no registered handler."""


class NodePair:
    """One node's transport, and a second node that it can reach."""

    def __init__(
        self,
        transport: RpcTransport,
        other: RpcNode,
        other_transport: RpcTransport,
        address: Address,
    ) -> None:
        self.transport, self.other, self.other_transport = transport, other, other_transport
        self.address = address

    async def echo(self, text: str, timeout_s: float = 5.0) -> str:
        response = await self.transport.request(
            self.other.node_id, EchoRequest(text=text), EchoResponse, timeout_s
        )
        return response.text


@pytest.fixture(params=["real", "fake"])
async def pair(request: pytest.FixtureRequest, nursery: trio.Nursery) -> AsyncIterator[NodePair]:
    one, other = make_node(1), make_node(2)
    if request.param == "fake":
        board = FakeRpcNetwork(nursery)
        transport, other_transport = board.join(one.identity), board.join(other.identity)
        other_transport.register_handler(EchoRequest, other.handle_echo)
        yield NodePair(transport, other, other_transport, other_transport.me.remote)
        return
    async with run_nodes(one, other):
        assert other.address is not None
        yield NodePair(one.pool, other, other.pool, other.address)


async def test_request_returns_response(pair: NodePair) -> None:
    assert await pair.echo("hello") == "HELLO"


async def test_remote_error_propagates_without_its_hint(pair: NodePair) -> None:
    with pytest.raises(NotPermitted, match="this is forbidden") as caught:
        await pair.echo("forbidden")
    assert caught.value.hint == NotPermitted("").hint


async def test_request_times_out(pair: NodePair) -> None:
    with pytest.raises(TimedOut):
        await pair.echo("sleep", timeout_s=0.1)


async def test_request_fails_when_no_handler_is_registered(pair: NodePair) -> None:
    with pytest.raises(ProtocolError):
        await pair.transport.request(pair.other.node_id, UnhandledRequest(), EchoResponse, 5.0)


async def test_request_rejects_unexpected_response_type(pair: NodePair) -> None:
    with pytest.raises(ProtocolError):
        await pair.transport.request(
            pair.other.node_id, EchoRequest(text="hello"), UnhandledRequest, 5.0
        )


async def test_unknown_node_is_unreachable(pair: NodePair) -> None:
    with pytest.raises(NodeUnreachable):
        await pair.transport.request(node_id(3), EchoRequest(text="hello"), EchoResponse, 5.0)
    with pytest.raises(NodeUnreachable):
        await pair.transport.notify(node_id(3), EchoRequest(text="hello"))
    with pytest.raises(NodeUnreachable):
        await pair.transport.open_channel(node_id(3))


async def test_request_address_returns_peer_identity(pair: NodePair) -> None:
    peer, response = await pair.transport.request_address(
        pair.address, EchoRequest(text="who"), EchoResponse, 5.0
    )
    assert (peer.node_id, response.text) == (pair.other.node_id, "WHO")


async def test_notify_does_not_report_handler_errors(pair: NodePair) -> None:
    await pair.transport.notify(pair.other.node_id, EchoRequest(text="forbidden"))
    await pair.transport.notify(pair.other.node_id, EchoRequest(text="noted"))
    assert await pair.echo("asked") == "ASKED"
    assert pair.other.received == ["noted", "asked"]


async def test_piece_channel_is_bidirectional_and_closes_cleanly(pair: NodePair) -> None:
    async def serve(channel: PieceChannel) -> None:
        assert await channel.receive() == OpenBlobResponse(complete=True)
        await channel.send(BlobRefused(code="not_found"))
        await channel.aclose()

    pair.other_transport.register_channel_handler(serve)
    channel = await pair.transport.open_channel(pair.other.node_id)
    assert channel.peer.node_id == pair.other.node_id
    await channel.send(OpenBlobResponse(complete=True))
    assert await channel.receive() == BlobRefused(code="not_found")
    with pytest.raises(trio.EndOfChannel):
        await channel.receive()
    await channel.aclose()
