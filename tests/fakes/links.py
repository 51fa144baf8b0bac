"""Connections between the nodes of a test, in memory.

    board = Switchboard()
    one, two = board.join(ONE), board.join(TWO)
    two.handle(Ask, answer)
    await one.request(TWO.node_id, Ask(text="hi"), Answer, timeout_s=5.0)

Every message is encoded and decoded on its way. `refuse(node)` makes a node dead at once
(connections break and are refused), `silence(node)` frozen (requests time out), `revive(node)`
undoes both. Such a node reaches nobody either.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeVar, cast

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
from gossipcache.protocol.codec import Message, decode, encode
from gossipcache.protocol.signing import Identity
from tests.fakes.channels import FakeChannel, Wire, channel_pair

M = TypeVar("M", bound=Message)
R = TypeVar("R", bound=Message)
LATENCY_S = 0.001


class Switchboard:
    """All the nodes that can reach each other. Piece channels are served in `nursery`."""

    def __init__(self, nursery: trio.Nursery | None = None) -> None:
        self.nursery = nursery
        self.sent: list[tuple[NodeId, NodeId, Message]] = []
        """Every message that was delivered: from, to, message."""
        self.dialled: list[NodeId] = []
        """To whom somebody tried to open a piece channel."""
        self.channels: list[tuple[FakeChannel, FakeChannel]] = []
        """Both ends of every piece channel."""
        self._nodes: dict[Address, FakeLinks] = {}
        self._addresses: dict[NodeId, Address] = {}
        self._refusing: set[NodeId] = set()
        self._silent: set[NodeId] = set()

    def join(self, identity: Identity, roles: frozenset[str] = frozenset()) -> FakeLinks:
        """The links of one node; joining again takes the place of an earlier life."""
        address = Address("127.0.0.1", len(self._addresses) + 1)
        address = self._addresses.setdefault(identity.node_id, address)
        links = FakeLinks(self, identity, address, roles)
        self.connect(links)
        return links

    def connect(self, links: FakeLinks) -> None:
        """The node listens at its address from now on."""
        self._nodes[links.me.remote] = links

    def disconnect(self, links: FakeLinks) -> None:
        """Nobody listens there any more."""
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
        """Where a node is that has joined."""
        return self._addresses.get(node)

    async def dial(self, caller: Peer, address: Address | None) -> FakeLinks:
        """The node that answers `caller` at `address`. Raises `NodeUnreachable`."""
        await trio.sleep(LATENCY_S)
        target = None if address is None else self._nodes.get(address)
        if target is None or self.is_cut(caller, target.me):
            raise NodeUnreachable("the connection was refused")
        if {caller.node_id, target.me.node_id} & self._silent:
            await trio.sleep_forever()
        return target

    def is_cut(self, one: Peer, other: Peer) -> bool:
        """Whether one of the two is dead."""
        return bool({one.node_id, other.node_id} & self._refusing)


class FakeLinks:
    """Implements `RpcTransport`.

    `resolve` and `on_refused` are what a real pool of connections is given: the address of a node,
    and who hears that a connection was refused.
    """

    def __init__(
        self,
        board: Switchboard,
        identity: Identity,
        address: Address,
        roles: frozenset[str] = frozenset(),
        resolve: Callable[[NodeId], Address | None] | None = None,
        on_refused: Callable[[NodeId], None] = lambda _node: None,
    ) -> None:
        self.me = Peer(identity.node_id, identity.public_key, roles, 1, address)
        self.handlers: dict[type[Message], Callable[[Peer, Any], Awaitable[Message | None]]] = {}
        """A test that plays a liar changes them."""
        self.wire = Wire()
        """How the pieces that this node sends are disturbed."""
        self._board = board
        self._resolve, self._on_refused = resolve or board.address_of, on_refused
        self._serve_channel: ChannelHandler | None = None

    def register_handler(self, message_type: type[M], handler: MessageHandler[M]) -> None:
        assert message_type not in self.handlers, f"{message_type} is handled twice"
        self.handlers[message_type] = handler

    def register_channel_handler(self, handler: ChannelHandler) -> None:
        self._serve_channel = handler

    async def request(
        self, node: NodeId, message: Message, response_type: type[R], timeout_s: float
    ) -> R:
        with trio.move_on_after(timeout_s):
            return await self._ask(await self._reach(node), message, response_type)
        raise TimedOut("no answer in time")

    async def request_address(
        self, address: Address, message: Message, response_type: type[R], timeout_s: float
    ) -> tuple[Peer, R]:
        with trio.move_on_after(timeout_s):
            target = await self._board.dial(self.me, address)
            return target.me, await self._ask(target, message, response_type)
        raise TimedOut("no answer in time")

    def is_reachable(self, node: NodeId) -> bool:
        return False

    async def notify(self, node: NodeId, message: Message) -> None:
        target = await self._reach(node)
        with suppress(GossipcacheError):  # What the other node thinks of it, nobody hears.
            await self._send(target, message)

    async def open_channel(self, node: NodeId) -> FakeChannel:
        self._board.dialled.append(node)
        target = await self._reach(node)
        if target._serve_channel is None:
            raise NodeUnreachable("the node serves no pieces")
        child, parent = pair = channel_pair(self.me.node_id, node, target.wire)
        self._board.channels.append(pair)
        assert self._board.nursery is not None
        self._board.nursery.start_soon(target._serve_channel, parent)
        return child

    async def _reach(self, node: NodeId) -> FakeLinks:
        try:
            target = await self._board.dial(self.me, self._resolve(node))
        except NodeUnreachable:
            self._on_refused(node)
            raise
        if target.me.node_id != node:
            raise NodeUnreachable("another node answers at this address")
        return target

    async def _ask(self, target: FakeLinks, message: Message, reply: type[R]) -> R:
        answer = await self._send(target, message)
        assert answer is not None
        if not isinstance(answer, reply):
            raise ProtocolError(f"answered with {type(answer).__name__}")
        return _copied(answer)

    async def _send(self, target: FakeLinks, message: Message) -> Message | None:
        self._board.sent.append((self.me.node_id, target.me.node_id, message))
        handler = target.handlers.get(type(message))
        if handler is None:
            raise ProtocolError(f"nobody handles {type(message).__name__}")
        try:
            answer = await handler(self.me, _copied(message))
        except GossipcacheError as error:
            raise from_code(error.code, error.message) from None
        if self._board.is_cut(self.me, target.me):
            raise NodeUnreachable("the connection broke")
        return answer


def _copied(message: M) -> M:
    return cast(M, decode(encode(message), cast(type[msgspec.Struct], type(message))))
