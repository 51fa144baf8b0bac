"""Measure clock skew against other members, and check the network paths to and from them."""

from __future__ import annotations

from contextlib import suppress

import trio

from gossipcache.dht.membership.member import MAX_SAVED_MEMBERS, SavedMember
from gossipcache.errors import Busy, GossipcacheError, TimedOut
from gossipcache.model.ids import Address, NodeId
from gossipcache.model.results import ClockOffset, PathCheck, Reachability
from gossipcache.net.interface import Peer
from gossipcache.net.pool import is_firewall_error
from gossipcache.node.context import NodeContext
from gossipcache.protocol.messages.diagnostics import (
    NONCE_BYTES,
    PATH_PROBE_BYTES,
    ClockRequest,
    ClockResponse,
    DialBackDatagram,
    DialBackRequest,
    DialBackResponse,
    PathProbeRequest,
    PathProbeResponse,
)
from gossipcache.system.concurrency import map_concurrent

CLOCK_REQUEST_TIMEOUT_S = 3.0
REACHABILITY_TIMEOUT_S = 5.0
MAX_DIAL_BACK_PEERS = 3
DIAL_BACK_DATAGRAM_TIMEOUT_S = 0.5
DIAL_BACK_TIMEOUT_MARGIN_S = 1.0
MAX_FAILURE_MESSAGE_CHARS = 500
PATH_PROBE_TIMEOUT_S = 4.0
"""Less than the handshake timeout, so that a stuck handshake also raises `TimedOut`."""


async def handle_clock_request(
    services: NodeContext, _peer: Peer, _message: ClockRequest
) -> ClockResponse:
    """Respond with this node's wall time."""
    return ClockResponse(wall_time_ms=int(services.env.wall_time() * 1000))


async def measure_clock_skews(services: NodeContext) -> tuple[ClockOffset, ...]:
    """Measure the skew against every live member, omitting those that do not respond."""
    skews: dict[NodeId, ClockOffset] = {}
    others = services.members.list_other_alive()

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
        name=services.members.get_name(node),
        skew_s=response.wall_time_ms / 1000 - (before_s + after_s) / 2,
        within_s=max(0.0, after_s - before_s) / 2,
    )


async def handle_path_probe(_peer: Peer, message: PathProbeRequest) -> PathProbeResponse:
    return PathProbeResponse(padding=message.padding)


async def check_paths(services: NodeContext) -> list[PathCheck]:
    """Look for MTU black holes (RFC 2923) on the paths to some members, schedulers first.

    Members that small packets do not reach either are omitted. Those that appear to be offline are
    checked too, because a black hole can break the TLS handshake.
    """
    membership = services.membership

    async def echo(node: NodeId, size_bytes: int) -> None:
        request = PathProbeRequest(padding=bytes(size_bytes))
        await services.transport.request(node, request, PathProbeResponse, PATH_PROBE_TIMEOUT_S)

    async def check(saved: SavedMember) -> PathCheck | None:
        node, is_connected, ok = saved.node_id, False, False
        try:
            await echo(node, 0)
            is_connected = True
            await echo(node, PATH_PROBE_BYTES)
            ok = True
        except TimedOut:
            pass
        except GossipcacheError:
            return None
        address = membership.resolve(node) or saved.addresses[0]
        if not (is_connected or await _accepts_tcp(services, address)):
            return None
        return PathCheck(node.hex(), services.members.get_name(node), str(address), ok)

    members = [m for m in membership.take_snapshot() if not membership.is_forgotten(m.node_id)]
    results = await map_concurrent(members, check, limit=MAX_SAVED_MEMBERS)
    return [result for result in results if result is not None]


async def _accepts_tcp(services: NodeContext, address: Address) -> bool:
    with trio.move_on_after(PATH_PROBE_TIMEOUT_S), suppress(OSError):
        await trio.aclose_forcefully(await services.env.network.dial(address))
        return True
    return False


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
    others = services.members.list_other_alive()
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
            services.members.get_name(node),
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
