"""Checks the clock of this node, and the connections from other members to this node."""

from __future__ import annotations

from contextlib import suppress

import trio

from gossipcache.errors import Busy, GossipcacheError, TimedOut
from gossipcache.model.ids import NodeId
from gossipcache.model.results import ClockOffset, Reachability
from gossipcache.net.interface import Peer
from gossipcache.net.pool import is_firewall_error
from gossipcache.node.context import NodeContext
from gossipcache.protocol.messages.diagnostics import (
    NONCE_BYTES,
    ClockRequest,
    ClockResponse,
    DialBackDatagram,
    DialBackRequest,
    DialBackResponse,
)

ASK_TIMEOUT_S = 3.0
MAX_CALLERS = 3
"""How many members are asked to call back."""
DATAGRAM_WAIT_S = 0.5
SLACK_S = 1.0
MAX_FAILURE = 500


async def handle_ask_clock(
    services: NodeContext, _peer: Peer, _message: ClockRequest
) -> ClockResponse:
    """Answers `ClockRequest`."""
    return ClockResponse(wall_time_ms=int(services.env.wall_time() * 1000))


async def read_clocks(services: NodeContext) -> tuple[ClockOffset, ...]:
    """The clock of each other member that is alive and answers, by id. The error is at most half of
    the round trip (Cristian, 1989)."""
    read: dict[NodeId, ClockOffset] = {}
    others = services.other_alive_members()

    async def read_one(node: NodeId) -> None:
        with suppress(GossipcacheError):
            read[node] = await read_clock(services, node)

    async with trio.open_nursery() as nursery:
        for node in others:
            nursery.start_soon(read_one, node)
    return tuple(read[node] for node in others if node in read)


async def read_clock(services: NodeContext, node: NodeId, *, dials: bool = False) -> ClockOffset:
    """The clock of one member. With `dials` the member must take a connection at its address, also
    if it has one to this node already. Raises `NodeUnreachable`, `TimedOut`."""
    links, address = services.transport, services.membership.resolve(node) if dials else None
    before_s = services.env.wall_time()
    if address is None:
        reply = await links.request(node, ClockRequest(), ClockResponse, ASK_TIMEOUT_S)
    else:
        _, reply = await links.request_address(
            address, ClockRequest(), ClockResponse, ASK_TIMEOUT_S
        )
    after_s = services.env.wall_time()
    return ClockOffset(
        node=node.hex(),
        name=services.name_of(node),
        skew_s=reply.wall_time_ms / 1000 - (before_s + after_s) / 2,
        within_s=max(0.0, after_s - before_s) / 2,
    )


async def handle_ask_call_back(
    services: NodeContext, peer: Peer, message: DialBackRequest
) -> DialBackResponse:
    """Answers `DialBackRequest`: calls the asker at the address that it gave as a member.

    A member can give any address, and would learn who listens there. Raises `Busy` for more calls
    than users of `doctor` and `import` need.
    """
    pace, now = services.callback_limiter, trio.current_time()
    if pace.is_overdrawn(now):
        raise Busy("the node was asked to call back too often")
    pace.consume(1, now)
    address = services.membership.resolve(peer.node_id)
    if address is None:
        return DialBackResponse(failure="its address is not known yet")
    services.membership.send_datagram(peer.node_id, DialBackDatagram(nonce=message.nonce))
    try:
        found, _ = await services.transport.request_address(
            address, ClockRequest(), ClockResponse, message.timeout_ms / 1000
        )
    except GossipcacheError as error:
        is_lost = isinstance(error, TimedOut) or is_firewall_error(error)
        on_request = services.cluster.requires_admission and is_lost
        return DialBackResponse(failure=error.message[:MAX_FAILURE], on_request=on_request)
    if found.node_id != peer.node_id:
        return DialBackResponse(failure=f"another node answers at {address}")
    return DialBackResponse()


def handle_call_back(services: NodeContext, message: DialBackDatagram) -> None:
    """A datagram came that this node had asked for."""
    if message.nonce in services.pending_callbacks:
        services.pending_callbacks[message.nonce].set()


async def read_reach(
    services: NodeContext, timeout_s: float, *, one_is_enough: bool = False
) -> tuple[Reachability, ...]:
    """Asks some other members to call this node back, and returns the results. With
    `one_is_enough`, ends when the first of them has connected."""
    views: dict[NodeId, Reachability] = {}
    others = services.other_alive_members()
    callers = services.env.rng.sample(others, min(MAX_CALLERS, len(others)))

    async def be_called(node: NodeId) -> None:
        nonce = services.env.entropy(NONCE_BYTES)
        came = services.pending_callbacks[nonce] = trio.Event()
        question = DialBackRequest(nonce=nonce, timeout_ms=int(1000 * timeout_s))
        try:
            reply = await services.transport.request(
                node, question, DialBackResponse, timeout_s + SLACK_S
            )
            if one_is_enough and (reply.on_request or not reply.failure):
                nursery.cancel_scope.cancel()
            else:
                with trio.move_on_after(DATAGRAM_WAIT_S):
                    await came.wait()
        except GossipcacheError:
            return
        finally:
            del services.pending_callbacks[nonce]
        views[node] = Reachability(
            node.hex(), services.name_of(node), reply.failure, came.is_set(), reply.on_request
        )

    async with trio.open_nursery() as nursery:
        for node in callers:
            nursery.start_soon(be_called, node)
    return tuple(views[node] for node in callers if node in views)


async def unreachable(services: NodeContext, timeout_s: float) -> str:
    """A warning if no member can get content from this node; otherwise empty."""
    views = await read_reach(services, timeout_s, one_is_enough=True)
    if not views or any(view.on_request or not view.failure for view in views):
        return ""
    me = services.membership.member(services.node_id)
    address = "its address" if me is None else me.address
    return (
        f"no other node can connect to this one at {address} ({views[0].name}: "
        f"{views[0].failure}); they cannot get what it holds: see `gossipcache doctor`"
    )
