"""Measure clock skew against other members, and check the network paths to and from them."""

from contextlib import suppress
from dataclasses import dataclass

import trio

from gossipcache.auth.trust import TrustStore
from gossipcache.dht.membership.member import MAX_SAVED_MEMBERS, SavedMember
from gossipcache.dht.membership.service import MembershipService
from gossipcache.errors import Busy, GossipcacheError, TimedOut
from gossipcache.model.ids import Address, NodeId
from gossipcache.model.results import ClockOffset, PathCheck, Reachability
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.net.pool import is_firewall_error
from gossipcache.node.members import Members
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
from gossipcache.system.concurrency import for_each_concurrent, map_concurrent
from gossipcache.system.env import Env
from gossipcache.system.rate_limit import TokenBucket

CLOCK_REQUEST_TIMEOUT_S = 3.0
REACHABILITY_TIMEOUT_S = 5.0
IMPORT_REACHABILITY_TIMEOUT_S = 1.0
"""How long an import waits for the check that other members can reach this node."""
REACHABILITY_CACHE_TTL_S = 300.0
MAX_DIAL_BACK_PEERS = 3
DIAL_BACKS_PER_S = 1.0
DIAL_BACK_BURST = 20.0
DIAL_BACK_DATAGRAM_TIMEOUT_S = 0.5
DIAL_BACK_TIMEOUT_MARGIN_S = 1.0
MAX_FAILURE_MESSAGE_CHARS = 500
PATH_PROBE_TIMEOUT_S = 4.0
"""Less than the handshake timeout, so that a stuck handshake also raises `TimedOut`."""


@dataclass
class HealthChecker:
    """Probes other members, and answers their probes."""

    env: Env
    trust: TrustStore
    transport: RpcTransport
    membership: MembershipService
    members: Members

    def __post_init__(self) -> None:
        self._pending_dial_backs: dict[bytes, trio.Event] = {}
        """Reachability probes that await a datagram from another member, keyed by nonce."""
        self._dial_back_limiter = TokenBucket(DIAL_BACKS_PER_S, DIAL_BACK_BURST)
        self._reachable_until = 0.0
        """The Trio time until which `probe_for_reachability_warning` does not probe again."""
        self.transport.register_handler(ClockRequest, self._handle_clock_request)
        self.transport.register_handler(PathProbeRequest, self._handle_path_probe)
        self.transport.register_handler(DialBackRequest, self._handle_dial_back_request)
        self.membership.register_datagram_handler(DialBackDatagram, self._handle_dial_back_datagram)

    async def _handle_clock_request(self, _peer: Peer, _message: ClockRequest) -> ClockResponse:
        """Respond with this node's wall time."""
        return ClockResponse(wall_time_ms=int(self.env.wall_time() * 1000))

    async def measure_clock_skews(self) -> tuple[ClockOffset, ...]:
        """Measure the skew against every live member, omitting those that do not respond."""
        skews: dict[NodeId, ClockOffset] = {}
        others = self.members.list_other_alive()

        async def measure(node: NodeId) -> None:
            with suppress(GossipcacheError):
                skews[node] = await self.measure_clock_skew(node)

        await for_each_concurrent(others, measure)
        return tuple(skews[node] for node in others if node in skews)

    async def measure_clock_skew(self, node: NodeId) -> ClockOffset:
        """Measure how far a member's clock is ahead of ours.

        The error is at most half the round-trip time (Cristian, 1989).

        Raises:
            NodeUnreachable: The connection failed.
            TimedOut: The member did not respond.
        """
        before_s = self.env.wall_time()
        response = await self.transport.request(
            node, ClockRequest(), ClockResponse, CLOCK_REQUEST_TIMEOUT_S
        )
        after_s = self.env.wall_time()
        return ClockOffset(
            node=node.hex(),
            name=self.members.get_name(node),
            skew_s=response.wall_time_ms / 1000 - (before_s + after_s) / 2,
            within_s=max(0.0, after_s - before_s) / 2,
        )

    async def _handle_path_probe(self, _peer: Peer, message: PathProbeRequest) -> PathProbeResponse:
        return PathProbeResponse(padding=message.padding)

    async def check_paths(self) -> tuple[PathCheck, ...]:
        """Look for MTU black holes (RFC 2923) on the paths to some members, schedulers first.

        Members that small packets do not reach either are omitted. Those that appear to be offline
        are checked too, because a black hole can break the TLS handshake.
        """
        membership = self.membership

        async def echo(node: NodeId, size_bytes: int) -> None:
            request = PathProbeRequest(padding=bytes(size_bytes))
            await self.transport.request(node, request, PathProbeResponse, PATH_PROBE_TIMEOUT_S)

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
            if not (is_connected or await self._accepts_tcp(address)):
                return None
            return PathCheck(node.hex(), self.members.get_name(node), str(address), ok)

        members = membership.take_snapshot().listed
        results = await map_concurrent(members, check, limit=MAX_SAVED_MEMBERS)
        return tuple(result for result in results if result is not None)

    async def _accepts_tcp(self, address: Address) -> bool:
        with trio.move_on_after(PATH_PROBE_TIMEOUT_S), suppress(OSError):
            await trio.aclose_forcefully(await self.env.network.dial(address))
            return True
        return False

    async def _handle_dial_back_request(
        self, peer: Peer, message: DialBackRequest
    ) -> DialBackResponse:
        """Connect back to the requester's advertised address over TCP and UDP.

        A member can advertise any address and could use this as a port scanner, so requests beyond
        what `doctor` and `import` need are rejected with `Busy`.
        """
        limiter, now = self._dial_back_limiter, trio.current_time()
        if limiter.is_overdrawn(now):
            raise Busy("too many dial-back requests")
        limiter.consume(1, now)
        address = self.membership.resolve(peer.node_id)
        if address is None:
            return DialBackResponse(failure="the node's address is not known yet")
        self.membership.send_datagram(peer.node_id, DialBackDatagram(nonce=message.nonce))
        try:
            remote, _ = await self.transport.request_address(
                address, ClockRequest(), ClockResponse, message.timeout_ms / 1000
            )
        except GossipcacheError as error:
            is_filtered = isinstance(error, TimedOut) or is_firewall_error(error)
            on_request = self.trust.cluster.requires_admission and is_filtered
            return DialBackResponse(
                failure=error.message[:MAX_FAILURE_MESSAGE_CHARS], on_request=on_request
            )
        if remote.node_id != peer.node_id:
            return DialBackResponse(failure=f"a different node is listening at {address}")
        return DialBackResponse()

    def _handle_dial_back_datagram(self, message: DialBackDatagram) -> None:
        """Wake the reachability check that is waiting for this datagram, if any."""
        if message.nonce in self._pending_dial_backs:
            self._pending_dial_backs[message.nonce].set()

    async def check_reachability(
        self,
        timeout_s: float = REACHABILITY_TIMEOUT_S,
        *,
        stop_on_success: bool = False,
    ) -> tuple[Reachability, ...]:
        """Ask a few random members to connect back to this node, and return their results.

        With `stop_on_success`, return as soon as one of them can reach this node.
        """
        results: dict[NodeId, Reachability] = {}
        others = self.members.list_other_alive()
        dialers = self.env.rng.sample(others, min(MAX_DIAL_BACK_PEERS, len(others)))

        async def request_dial_back(node: NodeId) -> None:
            nonce = self.env.entropy(NONCE_BYTES)
            datagram_received = self._pending_dial_backs[nonce] = trio.Event()
            request = DialBackRequest(nonce=nonce, timeout_ms=int(1000 * timeout_s))
            try:
                response = await self.transport.request(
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
                del self._pending_dial_backs[nonce]
            results[node] = Reachability(
                node.hex(),
                self.members.get_name(node),
                response.failure,
                datagram_received.is_set(),
                response.on_request,
            )

        async with trio.open_nursery() as nursery:
            for node in dialers:
                nursery.start_soon(request_dial_back, node)
        return tuple(results[node] for node in dialers if node in results)

    async def probe_for_reachability_warning(self) -> str:
        """Return a warning if other members cannot download from this node, or an empty string."""
        if trio.current_time() < self._reachable_until:
            return ""
        results = await self.check_reachability(IMPORT_REACHABILITY_TIMEOUT_S, stop_on_success=True)
        if not results or any(result.on_request or not result.failure for result in results):
            self._reachable_until = trio.current_time() + REACHABILITY_CACHE_TTL_S
            return ""
        address = self.membership.me.address
        return (
            f"other nodes cannot connect to this node at {address} ({results[0].name}: "
            f"{results[0].failure}), so they cannot download its files; run 'gossipcache doctor'"
        )
