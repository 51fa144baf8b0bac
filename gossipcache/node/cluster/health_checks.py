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

CLOCK_REQUEST_TIMEOUT_S = 3.0
MAX_DIAL_BACK_PEERS = 3
"""How many members are asked to call back."""
DATAGRAM_TIMEOUT_S = 0.5
TIMEOUT_MARGIN_S = 1.0
MAX_FAILURE_MESSAGE_CHARS = 500


async def handle_clock_request(
    services: NodeContext, _peer: Peer, _message: ClockRequest
) -> ClockResponse:
    """Answers `ClockRequest`."""
    return ClockResponse(wall_time_ms=int(services.env.wall_time() * 1000))


async def measure_clock_skews(services: NodeContext) -> tuple[ClockOffset, ...]:
    """The clock of each other member that is alive and answers, by id. The error is at most half of
    the round trip (Cristian, 1989)."""
    skews: dict[NodeId, ClockOffset] = {}
    others = services.other_alive_members()

    async def measure(node: NodeId) -> None:
        with suppress(GossipcacheError):
            skews[node] = await measure_clock_skew(services, node)

    async with trio.open_nursery() as nursery:
        for node in others:
            nursery.start_soon(measure, node)
    return tuple(skews[node] for node in others if node in skews)


async def measure_clock_skew(
    services: NodeContext, node: NodeId, *, force_dial: bool = False
) -> ClockOffset:
    """The clock of one member. With `dials` the member must take a connection at its address, also
    if it has one to this node already. Raises `NodeUnreachable`, `TimedOut`."""
    links, address = services.transport, services.membership.resolve(node) if force_dial else None
    before_s = services.env.wall_time()
    if address is None:
        response = await links.request(node, ClockRequest(), ClockResponse, CLOCK_REQUEST_TIMEOUT_S)
    else:
        _, response = await links.request_address(
            address, ClockRequest(), ClockResponse, CLOCK_REQUEST_TIMEOUT_S
        )
    after_s = services.env.wall_time()
    return ClockOffset(
        node=node.hex(),
        name=services.name_of(node),
        skew_s=response.wall_time_ms / 1000 - (before_s + after_s) / 2,
        within_s=max(0.0, after_s - before_s) / 2,
    )


async def handle_dial_back_request(
    services: NodeContext, peer: Peer, message: DialBackRequest
) -> DialBackResponse:
    """Answers `DialBackRequest`: calls the asker at the address that it gave as a member.

    A member can give any address, and would learn who listens there. Raises `Busy` for more calls
    than users of `doctor` and `import` need.
    """
    limiter, now = services.callback_limiter, trio.current_time()
    if limiter.is_overdrawn(now):
        raise Busy("the node was asked to call back too often")
    limiter.consume(1, now)
    address = services.membership.resolve(peer.node_id)
    if address is None:
        return DialBackResponse(failure="its address is not known yet")
    services.membership.send_datagram(peer.node_id, DialBackDatagram(nonce=message.nonce))
    try:
        remote, _ = await services.transport.request_address(
            address, ClockRequest(), ClockResponse, message.timeout_ms / 1000
        )
    except GossipcacheError as error:
        is_filtered = isinstance(error, TimedOut) or is_firewall_error(error)
        on_request = services.cluster.requires_admission and is_filtered
        return DialBackResponse(
            failure=error.message[:MAX_FAILURE_MESSAGE_CHARS], on_request=on_request
        )
    if remote.node_id != peer.node_id:
        return DialBackResponse(failure=f"another node answers at {address}")
    return DialBackResponse()


def handle_dial_back_datagram(services: NodeContext, message: DialBackDatagram) -> None:
    """A datagram came that this node had asked for."""
    if message.nonce in services.pending_callbacks:
        services.pending_callbacks[message.nonce].set()


async def check_reachability(
    services: NodeContext, timeout_s: float, *, stop_on_success: bool = False
) -> tuple[Reachability, ...]:
    """Asks some other members to call this node back, and returns the results. With
    `one_is_enough`, ends when the first of them has connected."""
    views: dict[NodeId, Reachability] = {}
    others = services.other_alive_members()
    dialers = services.env.rng.sample(others, min(MAX_DIAL_BACK_PEERS, len(others)))

    async def request_dial_back(node: NodeId) -> None:
        nonce = services.env.entropy(NONCE_BYTES)
        datagram_received = services.pending_callbacks[nonce] = trio.Event()
        request = DialBackRequest(nonce=nonce, timeout_ms=int(1000 * timeout_s))
        try:
            response = await services.transport.request(
                node, request, DialBackResponse, timeout_s + TIMEOUT_MARGIN_S
            )
            if stop_on_success and (response.on_request or not response.failure):
                nursery.cancel_scope.cancel()
            else:
                with trio.move_on_after(DATAGRAM_TIMEOUT_S):
                    await datagram_received.wait()
        except GossipcacheError:
            return
        finally:
            del services.pending_callbacks[nonce]
        views[node] = Reachability(
            node.hex(),
            services.name_of(node),
            response.failure,
            datagram_received.is_set(),
            response.on_request,
        )

    async with trio.open_nursery() as nursery:
        for node in dialers:
            nursery.start_soon(request_dial_back, node)
    return tuple(views[node] for node in dialers if node in views)


async def get_reachability_warning(services: NodeContext, timeout_s: float) -> str:
    """A warning if no member can get content from this node; otherwise empty."""
    views = await check_reachability(services, timeout_s, stop_on_success=True)
    if not views or any(view.on_request or not view.failure for view in views):
        return ""
    me = services.membership.get_member(services.node_id)
    address = "its address" if me is None else me.address
    return (
        f"no other node can connect to this one at {address} ({views[0].name}: "
        f"{views[0].failure}); they cannot get what it holds: see `gossipcache doctor`"
    )
