"""An in-memory `RpcTransport` for tests with several nodes.

    network = FakeRpcNetwork()
    client, server = network.join(identity(1)), network.join(identity(2))
    server.register_handler(EchoRequest, handle_echo)
    await client.request(node_id(2), EchoRequest(text="hi"), EchoResponse, timeout_s=5.0)

Every message is encoded and decoded in transit. `refuse(node)` simulates a crash, in which
connections break and new ones are refused. `silence(node)` simulates a hang, in which requests time
out. Both apply in either direction until `revive(node)`.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, cast

import msgspec
import trio

from gossipcache.errors import (
    GossipcacheError,
    NodeUnreachable,
    ProtocolError,
    TimedOut,
    from_code,
)
from gossipcache.model.ids import Address, NodeId
from gossipcache.net.interface import ChannelHandler, MessageHandler, Peer
from gossipcache.net.round_trips import RoundTripTable
from gossipcache.protocol.codec import Message, decode, encode
from gossipcache.protocol.signing import Identity
from tests.fakes.channels import FakeChannel, LinkFaults, channel_pair

LATENCY_S = 0.001


class FakeRpcNetwork:
    """A set of nodes that can reach each other. Piece channel handlers run in `nursery`."""

    def __init__(self, nursery: trio.Nursery | None = None) -> None:
        self.nursery = nursery
        self.sent: list[tuple[NodeId, NodeId, Message]] = []
        """Every delivered message, as (sender, receiver, message)."""
        self.dialled: list[NodeId] = []
        """The target of every attempt to open a piece channel."""
        self.channels: list[tuple[FakeChannel, FakeChannel]] = []
        """Both ends of every piece channel."""
        self._nodes: dict[Address, FakeTransport] = {}
        self._addresses: dict[NodeId, Address] = {}
        self._refusing: set[NodeId] = set()
        self._silent: set[NodeId] = set()

    def join(self, identity: Identity, roles: frozenset[str] = frozenset()) -> FakeTransport:
        """Add a node and return its transport. Joining again simulates a restart."""
        address = Address("127.0.0.1", len(self._addresses) + 1)
        address = self._addresses.setdefault(identity.node_id, address)
        links = FakeTransport(self, identity, address, roles)
        self.connect(links)
        return links

    def connect(self, links: FakeTransport) -> None:
        """Start accepting connections at the transport's address."""
        self._nodes[links.me.remote] = links

    def disconnect(self, links: FakeTransport) -> None:
        """Stop accepting connections at the transport's address."""
        del self._nodes[links.me.remote]

    def refuse(self, node: NodeId) -> None:
        self._refusing.add(node)
        for ends in self.channels:
            if node in (end.peer.node_id for end in ends):
                for end in ends:
                    end.close()

    def silence(self, node: NodeId) -> None:
        self._silent.add(node)

    def revive(self, *nodes: NodeId) -> None:
        self._refusing.difference_update(nodes)
        self._silent.difference_update(nodes)

    def address_of(self, node: NodeId) -> Address | None:
        """Return the address of `node`, or None if it has not joined."""
        return self._addresses.get(node)

    async def dial(self, caller: Peer, address: Address | None) -> FakeTransport:
        """Return the transport listening at `address`, or raise `NodeUnreachable`."""
        await trio.sleep(LATENCY_S)
        target = None if address is None else self._nodes.get(address)
        if target is None or self.is_cut(caller, target.me):
            raise NodeUnreachable("connection refused")
        if {caller.node_id, target.me.node_id} & self._silent:
            await trio.sleep_forever()
        return target

    def is_cut(self, one: Peer, other: Peer) -> bool:
        """Return whether either node has been taken down with `refuse`."""
        return bool({one.node_id, other.node_id} & self._refusing)


class FakeTransport:
    """An in-memory `RpcTransport`.

    As in the real one, `resolve` looks up a node's address and `on_refused` is called when a
    connection is refused.
    """

    def __init__(
        self,
        board: FakeRpcNetwork,
        identity: Identity,
        address: Address,
        roles: frozenset[str] = frozenset(),
        resolve: Callable[[NodeId], Address | None] | None = None,
        on_refused: Callable[[NodeId], None] = lambda _node: None,
    ) -> None:
        self.me = Peer(identity.node_id, roles, address)
        self.handlers: dict[type[Message], Callable[[Peer, Any], Awaitable[Message | None]]] = {}
        """Tests can replace these to simulate a malicious node."""
        self.wire = LinkFaults()
        """The faults injected into the pieces that this node sends."""
        self.round_trips = RoundTripTable()
        self._board = board
        self._resolve, self._on_refused = resolve or board.address_of, on_refused
        self._serve_channel: ChannelHandler | None = None

    def register_handler[M: Message](
        self, message_type: type[M], handler: MessageHandler[M]
    ) -> None:
        assert message_type not in self.handlers, f"duplicate handler for {message_type}"
        self.handlers[message_type] = handler

    def register_channel_handler(self, handler: ChannelHandler) -> None:
        self._serve_channel = handler

    async def request[R: Message](
        self, node: NodeId, message: Message, response_type: type[R], timeout_s: float
    ) -> R:
        with trio.move_on_after(timeout_s):
            return await self._request(await self._connect(node), message, response_type)
        raise TimedOut("request timed out")

    async def request_address[R: Message](
        self, address: Address, message: Message, response_type: type[R], timeout_s: float
    ) -> tuple[Peer, R]:
        with trio.move_on_after(timeout_s):
            target = await self._board.dial(self.me, address)
            return target.me, await self._request(target, message, response_type)
        raise TimedOut("request timed out")

    def is_reachable(self, node: NodeId) -> bool:
        return False

    def find_interface_name(self, node: NodeId) -> str:
        return ""

    def get_remote_host(self, node: NodeId) -> str | None:
        return None

    async def notify(self, node: NodeId, message: Message) -> None:
        target = await self._connect(node)
        with suppress(GossipcacheError):  # Notifications do not report handler errors.
            await self._send(target, message)

    async def open_channel(self, node: NodeId) -> FakeChannel:
        self._board.dialled.append(node)
        target = await self._connect(node)
        if target._serve_channel is None:
            raise NodeUnreachable("node does not serve pieces")
        child, parent = pair = channel_pair(self.me.node_id, node, target.wire)
        self._board.channels.append(pair)
        assert self._board.nursery is not None
        self._board.nursery.start_soon(target._serve_channel, parent)
        return child

    async def _connect(self, node: NodeId) -> FakeTransport:
        try:
            target = await self._board.dial(self.me, self._resolve(node))
        except NodeUnreachable:
            self._on_refused(node)
            raise
        if target.me.node_id != node:
            raise NodeUnreachable("a different node is listening at this address")
        return target

    async def _request[R: Message](
        self, target: FakeTransport, message: Message, response_type: type[R]
    ) -> R:
        response = await self._send(target, message)
        assert response is not None
        if not isinstance(response, response_type):
            raise ProtocolError(f"unexpected response type: {type(response).__name__}")
        return _round_trip(response)

    async def _send(self, target: FakeTransport, message: Message) -> Message | None:
        self._board.sent.append((self.me.node_id, target.me.node_id, message))
        handler = target.handlers.get(type(message))
        if handler is None:
            raise ProtocolError(f"no handler for {type(message).__name__}")
        try:
            response = await handler(self.me, _round_trip(message))
        except GossipcacheError as error:
            raise from_code(error.code, error.message) from None
        if self._board.is_cut(self.me, target.me):
            raise NodeUnreachable("connection lost")
        return response


def _round_trip[M: Message](message: M) -> M:
    return cast(M, decode(encode(message), cast(type[msgspec.Struct], type(message))))
