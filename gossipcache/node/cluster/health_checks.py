"""Measure clock skew against other members, and check that they can reach this node."""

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
REACHABILITY_TIMEOUT_S = 5.0
MAX_DIAL_BACK_PEERS = 3
DIAL_BACK_DATAGRAM_TIMEOUT_S = 0.5
DIAL_BACK_TIMEOUT_MARGIN_S = 1.0
MAX_FAILURE_MESSAGE_CHARS = 500


async def handle_clock_request(
    services: NodeContext, _peer: Peer, _message: ClockRequest
) -> ClockResponse:
    """Respond with this node's wall time."""
    return ClockResponse(wall_time_ms=int(services.env.wall_time() * 1000))


async def measure_clock_skews(services: NodeContext) -> tuple[ClockOffset, ...]:
    """Measure the skew against every live member, omitting those that do not respond."""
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
    """Measure how far a member's clock is ahead of ours.

    The error is at most half the round-trip time (Cristian, 1989). With `force_dial`, we connect to
    the member's advertised address even if it already has a connection to us.

    Raises:
        NodeUnreachable: The connection failed.
        TimedOut: The member did not respond.
    """
    rpc, address = services.transport, services.membership.resolve(node) if force_dial else None
    before_s = services.env.wall_time()
    if address is None:
        response = await rpc.request(node, ClockRequest(), ClockResponse, CLOCK_REQUEST_TIMEOUT_S)
    else:
        _, response = await rpc.request_address(
            address, ClockRequest(), ClockResponse, CLOCK_REQUEST_TIMEOUT_S
        )
    after_s = services.env.wall_time()
    return ClockOffset(
        node=node.hex(),
        name=services.get_member_name(node),
        skew_s=response.wall_time_ms / 1000 - (before_s + after_s) / 2,
        within_s=max(0.0, after_s - before_s) / 2,
    )


async def handle_dial_back_request(
    services: NodeContext, peer: Peer, message: DialBackRequest
) -> DialBackResponse:
    """Connect back to the requester's advertised address over TCP and UDP.

    A member can advertise any address and could use this as a port scanner, so requests beyond what
    `doctor` and `import` need are rejected with `Busy`.
    """
    limiter, now = services.dial_back_limiter, trio.current_time()
    if limiter.is_overdrawn(now):
        raise Busy("too many dial-back requests")
    limiter.consume(1, now)
    address = services.membership.resolve(peer.node_id)
    if address is None:
        return DialBackResponse(failure="the node's address is not known yet")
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
        return DialBackResponse(failure=f"a different node is listening at {address}")
    return DialBackResponse()


def handle_dial_back_datagram(services: NodeContext, message: DialBackDatagram) -> None:
    """Wake the reachability check that is waiting for this datagram, if any."""
    if message.nonce in services.pending_dial_backs:
        services.pending_dial_backs[message.nonce].set()


async def check_reachability(
    services: NodeContext,
    timeout_s: float = REACHABILITY_TIMEOUT_S,
    *,
    stop_on_success: bool = False,
) -> tuple[Reachability, ...]:
    """Ask a few random members to connect back to this node, and return their results.

    With `stop_on_success`, return as soon as one of them can reach this node.
    """
    results: dict[NodeId, Reachability] = {}
    others = services.other_alive_members()
    dialers = services.env.rng.sample(others, min(MAX_DIAL_BACK_PEERS, len(others)))

    async def request_dial_back(node: NodeId) -> None:
        nonce = services.env.entropy(NONCE_BYTES)
        datagram_received = services.pending_dial_backs[nonce] = trio.Event()
        request = DialBackRequest(nonce=nonce, timeout_ms=int(1000 * timeout_s))
        try:
            response = await services.transport.request(
                node, request, DialBackResponse, timeout_s + DIAL_BACK_TIMEOUT_MARGIN_S
            )
            if stop_on_success and (response.on_request or not response.failure):
                nursery.cancel_scope.cancel()
            else:
                with trio.move_on_after(DIAL_BACK_DATAGRAM_TIMEOUT_S):
                    await datagram_received.wait()
        except GossipcacheError:
            return
        finally:
            del services.pending_dial_backs[nonce]
        results[node] = Reachability(
            node.hex(),
            services.get_member_name(node),
            response.failure,
            datagram_received.is_set(),
            response.on_request,
        )

    async with trio.open_nursery() as nursery:
        for node in dialers:
            nursery.start_soon(request_dial_back, node)
    return tuple(results[node] for node in dialers if node in results)


async def probe_for_reachability_warning(services: NodeContext, timeout_s: float) -> str:
    """Return a warning if other members cannot download from this node, or else an empty string."""
    results = await check_reachability(services, timeout_s, stop_on_success=True)
    if not results or any(result.on_request or not result.failure for result in results):
        return ""
    me = services.membership.get_member(services.node_id)
    address = "its address" if me is None else me.address
    return (
        f"other nodes cannot connect to this node at {address} ({results[0].name}: "
        f"{results[0].failure}), so they cannot download its files; run 'gossipcache doctor'"
    )
