"""Manage a node's connections: dial on demand, accept, reuse and evict.

A dial races all the addresses of a node. A node behind a firewall is reached by a *reverse dial*:
we ask one of the schedulers that it stays connected to, and the scheduler tells it to dial us.
"""

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Protocol

import trio

from gossipcache.auth.trust import TrustStore
from gossipcache.errors import (
    Busy,
    ClusterMismatch,
    GossipcacheError,
    NodeUnreachable,
    NotPermitted,
    ProtocolError,
    TimedOut,
    is_thread_limit,
    make_thread_limit_error,
)
from gossipcache.model.ids import Address, NodeId
from gossipcache.model.timeouts import BULK_RPC_TIMEOUT_S
from gossipcache.net.address_ranking import AddressRanking
from gossipcache.net.connection import (
    HANDSHAKE_TIMEOUT_S,
    ConnectionLayers,
    EnrollmentHandler,
    HandshakeParams,
    NodeConnection,
    WebSocketPieceChannel,
    run_connection,
)
from gossipcache.net.handshake_limiter import (
    MAX_PENDING_HANDSHAKES,
    HandshakeLimiter,
    PendingHandshake,
)
from gossipcache.net.interface import (
    ChannelHandler,
    MessageHandler,
    Peer,
    PieceChannel,
    RpcTransport,
)
from gossipcache.net.round_trips import RoundTripTable
from gossipcache.net.rpc import HandlerRegistry, RpcConnection
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.rpc import (
    RUN_ID_BYTES,
    ConnectionPurpose,
    ReverseDialNotification,
    ReverseDialRequest,
    ReverseDialResponse,
    ReverseUploadNotification,
)
from gossipcache.protocol.signing import Identity
from gossipcache.system.concurrency import (
    BackgroundTasks,
    Future,
    count_during,
    leaf_exceptions,
    log_failure,
    run_and_log_errors,
)
from gossipcache.system.env import BoundPort, ByteStream, Env
from gossipcache.system.metrics import Metrics
from gossipcache.system.own_user_network import OtherUserListens
from gossipcache.system.rate_limit import PerSourceRateLimiter

MAX_INBOUND_CONNECTIONS_PER_NODE = 8
"""Limit on the RPC connections that we accept from one node."""
MAX_CHANNELS_PER_NODE = 160
REVERSE_DIAL_DELAY_S = 0.5
"""How long the direct dials run alone before we also request a reverse dial."""
LOOPBACK_DIAL_DELAY_S = 0.2
"""How much longer to wait for a node's other addresses before we dial it through a tunnel."""
TUNNEL_DIAL_DELAY_S = 1.0
"""How long a node may take to open a piece channel to us before we use a tunnel."""
ALTERNATE_DIAL_TIMEOUT_S = 1.0
"""How long to wait for a node's other addresses after its first one has refused us."""
REVERSE_DIAL_REQUEST_TIMEOUT_S = 1.0
FIREWALL_STATUS_TTL_S = 60.0
"""How long to skip direct dials for a node's piece channels after a reverse dial succeeds."""
TRIGGERED_DIALS_PER_S, TRIGGERED_DIALS_BURST = 10.0, 100
"""Per-node rate limit on dials that we make or forward on another node's behalf."""

_log = logging.getLogger(__name__)


class NodeResolver(Protocol):
    """The part of the membership service that the connection manager needs."""

    def list_addresses(self, node_id: NodeId, /) -> tuple[Address, ...]:
        """Return the node's known addresses, in the order in which to try them."""

    async def wait_for_addresses(self, node_id: NodeId, /) -> None:
        """If the node is unknown, wait for as long as the news of a join may take to arrive."""

    def lease_schedulers(self, node_id: NodeId, /) -> Sequence[NodeId]:
        """Return the schedulers that the node stays connected to, which can forward a dial."""

    def on_connection_refused(self, node_id: NodeId, /) -> None:
        """Report that a dial was refused or reset, which suggests that the node has died."""


class _DialAttempt:
    """The progress of a dial to one address."""

    def __init__(self, address: Address) -> None:
        self.address = address
        self.tcp_done = trio.Event()
        self.failed = trio.Event()


async def _wait_for_attempts(attempts: Sequence[_DialAttempt], timeout_s: float) -> None:
    """Give `attempts` `timeout_s` to connect, then wait until those that did have failed."""
    with trio.move_on_after(timeout_s):
        for attempt in attempts:
            await attempt.tcp_done.wait()
    for attempt in attempts:
        if attempt.tcp_done.is_set():
            await attempt.failed.wait()


class ConnectionManager:
    """The `RpcTransport` that owns a node's connections. It can be used only while `serve` runs.

    Args:
        trust: Authorizes peers and determines their roles.
        signature_limiter: Limits how many invalid signatures one node can make us verify.
        enrollment_handler: Serves joining nodes, which have no certificate yet.
        interface: The network interface to prefer for piece channels, instead of the fastest.
        may_compress: Whether to compress the pieces that we send over a slow link.
        has_tunnels: Whether a loopback address may be an SSH tunnel, which data should take last.
    """

    members: NodeResolver
    """Must be set before calling `serve`."""

    def __init__(
        self,
        env: Env,
        identity: Identity,
        trust: TrustStore,
        security: ConnectionLayers,
        metrics: Metrics,
        signature_limiter: PerSourceRateLimiter | None = None,
        enrollment_handler: EnrollmentHandler | None = None,
        interface: str | None = None,
        *,
        may_compress: bool = True,
        has_tunnels: bool = False,
    ) -> None:
        self._has_tunnels = has_tunnels
        self._signature_limiter = signature_limiter or PerSourceRateLimiter()
        self._env, self._metrics = env, metrics
        self._trust = trust
        self._handshake_params = HandshakeParams(
            own_key=identity.public_key,
            run_id=env.entropy(RUN_ID_BYTES),
            security=security,
            trust=trust,
            entropy=env.entropy,
            metrics=metrics,
            enrollment_handler=enrollment_handler,
            may_compress=may_compress,
        )
        self.round_trips = RoundTripTable()
        self._handlers = HandlerRegistry()
        self._channel_handler: ChannelHandler | None = None
        self._background = BackgroundTasks(metrics)
        self._rpc_by_node: dict[NodeId, list[RpcConnection]] = {}
        self._rpc_by_address: dict[Address, RpcConnection] = {}
        self._pending_dials: dict[
            tuple[NodeId | None, tuple[Address, ...]], Future[RpcConnection]
        ] = {}
        self._channel_counts: dict[NodeId, int] = {}
        # Strangers must not be able to use up the file descriptors that members need.
        max_handshakes = min(MAX_PENDING_HANDSHAKES, env.max_connections // 2)
        self._pending_handshakes = HandshakeLimiter(max(1, max_handshakes))
        self._connections: dict[trio.CancelScope, NodeConnection] = {}
        self._promotion_count = 0
        self._reverse_dial_events: dict[NodeId, trio.Event] = {}
        """For each pending reverse dial, an event that is set when the node connects."""
        self._reverse_channel_waiters: dict[
            NodeId, list[trio.MemorySendChannel[WebSocketPieceChannel]]
        ] = {}
        """Callers waiting for a firewalled node to open a piece channel to us."""
        self._firewalled_until: dict[NodeId, float] = {}
        self._ranking = AddressRanking(env.network, interface)
        self._channel_hosts: dict[NodeId, str] = {}
        """The remote IP address of the latest piece channel to each parent."""
        self.unreached_parents: set[NodeId] = set()
        """The parents that did not accept our latest dial, and have not dialled us either."""
        self._dial_limiter = PerSourceRateLimiter(TRIGGERED_DIALS_BURST, TRIGGERED_DIALS_PER_S)
        self.register_handler(ReverseDialRequest, self._forward_dial_request)
        self.register_handler(ReverseDialNotification, self._on_reverse_dial_notification)
        self.register_handler(ReverseUploadNotification, self._on_reverse_channel_request)

    def register_handler[M: Message](
        self, message_type: type[M], handler: MessageHandler[M]
    ) -> None:
        self._handlers.add(message_type, handler)

    def register_channel_handler(self, handler: ChannelHandler) -> None:
        self._channel_handler = handler

    async def serve(
        self, port: BoundPort | None, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Accept connections on `port` and run all connections until cancelled.

        Raises `GossipcacheError` if the listening socket fails. This is fatal because other members
        would declare the node dead.
        """
        async with self._background.open() as nursery:
            task_status.started()
            if port is None:
                await trio.sleep_forever()
            else:
                await self._accept_loop(port, nursery)

    async def request[R: Message](
        self, node: NodeId, message: Message, response_type: type[R], timeout_s: float
    ) -> R:
        connect = partial(self._connect_to_node, node)
        # The duration of a long poll or of bulk work says nothing about the round trip.
        is_timed = timeout_s < BULK_RPC_TIMEOUT_S
        with self.round_trips.move_on_when_overdue(timeout_s, node):
            _, response = await self._request_with_retry(
                connect, message, response_type, is_timed=is_timed
            )
            return response
        raise TimedOut(f"request to {node.hex()} timed out after {timeout_s:g} s")

    async def request_address[R: Message](
        self, address: Address, message: Message, response_type: type[R], timeout_s: float
    ) -> tuple[Peer, R]:
        with trio.move_on_after(timeout_s):
            return await self._request_with_retry(
                partial(self._connect_to_address, address), message, response_type
            )
        raise TimedOut(f"request to {address} timed out after {timeout_s:g} s")

    async def _request_with_retry[R: Message](
        self,
        get_connection: Callable[[], Awaitable[RpcConnection]],
        message: Message,
        response_type: type[R],
        *,
        is_timed: bool = False,
    ) -> tuple[Peer, R]:
        rpc = await get_connection()
        try:
            return rpc.peer, await rpc.request(message, response_type, is_timed=is_timed)
        except NodeUnreachable:
            # If the peer closed an idle connection as we sent the request, it is safe to retry.
            if not rpc.closed_gracefully:
                raise
        rpc = await get_connection()
        return rpc.peer, await rpc.request(message, response_type)

    def is_reachable(self, node: NodeId) -> bool:
        connections = [rpc for rpc in self._rpc_by_node.get(node, ()) if rpc.is_open]
        return any(rpc.is_outbound for rpc in connections) and any(
            rpc.is_responsive for rpc in connections
        )

    def get_remote_host(self, node: NodeId) -> str | None:
        rpc = self._find_open_connection(node)
        return None if rpc is None else rpc.peer.remote.host

    def find_interface_name(self, node: NodeId) -> str:
        host = self._channel_hosts.get(node) or self.get_remote_host(node)
        return "" if host is None else self._ranking.find_interface(host).name

    async def notify(self, node: NodeId, message: Message) -> None:
        await (await self._connect_to_node(node)).notify(message)

    async def open_channel(self, node: NodeId) -> PieceChannel:
        # A scheduler may assign a new member before we hear of it, and bans a parent that fails.
        await self.members.wait_for_addresses(node)
        addresses = self._require_addresses(node)
        if self._firewalled_until.get(node, 0.0) > trio.current_time():
            channel = await self._open_reverse_channel(node)
        else:
            dial = partial(self._require_nursery().start, self._run_outbound, "pieces", node)
            reverse_dial = partial(self._open_reverse_channel, node)
            try:
                channel = await self._race_dials(node, addresses, dial, reverse_dial, by_speed=True)
            except NodeUnreachable:
                self.unreached_parents.add(node)
                raise
        self.unreached_parents.discard(node)
        self._channel_hosts[node] = channel.peer.remote.host
        return channel

    # Revocation and eviction

    def close_unauthorized(self) -> None:
        """Close the connections of nodes that were revoked, or whose roles have changed."""
        for scope, connection in list(self._connections.items()):
            try:
                self._check_still_authorized(connection)
            except NotPermitted:
                self._metrics.connections_dropped.labels("revoked").inc()
                scope.cancel()

    def _check_still_authorized(self, connection: NodeConnection) -> None:
        # The certificate may have been issued with a signing key that was stolen and then retired.
        if connection.peer.roles != self._trust.authorize(connection.admitted):
            raise NotPermitted("the node's roles have changed since it connected")

    def on_promoted(self) -> None:
        """Close all connections, because the other side still knows this node as a peer."""
        self._promotion_count += 1
        self._close_stale_connections(lambda _connection: True)

    def on_local_address_lost(self, host: str) -> None:
        """Close connections bound to a local address that this machine no longer has.

        They would otherwise linger until they time out.
        """
        self._close_stale_connections(lambda connection: connection.local.host == host)

    def on_peer_address_changed(self, node: NodeId, hosts: Collection[str]) -> None:
        """Close connections to `node` that use an address other than its new `hosts`."""
        self._close_stale_connections(
            lambda connection: (
                connection.peer.node_id == node and connection.peer.remote.host not in hosts
            )
        )

    def _close_stale_connections(self, is_stale: Callable[[NodeConnection], bool]) -> None:
        for scope, connection in list(self._connections.items()):
            if is_stale(connection):
                scope.cancel()

    @contextmanager
    def _track_connection(self, connection: NodeConnection, promotion_count: int) -> Iterator[None]:
        """Track a connection whose handshake began after `promotion_count` promotions."""
        if promotion_count != self._promotion_count:
            raise NodeUnreachable("cannot use the connection: this node's roles have just changed")
        self._check_still_authorized(connection)  # it may have been revoked during the handshake
        if len(self._connections) >= self._env.max_connections:
            self._evict_connection()
        with trio.CancelScope() as scope:
            self._connections[scope] = connection
            try:
                yield
            finally:
                del self._connections[scope]

    def _evict_connection(self) -> None:
        """Close the oldest connection of the node with the most connections."""
        owners = {
            scope: connection.peer.node_id
            for scope, connection in self._connections.items()
            if not scope.cancel_called
        }
        for busiest, _ in Counter(owners.values()).most_common(1):
            self._metrics.connections_dropped.labels("evicted").inc()
            next(scope for scope, node in owners.items() if node == busiest).cancel()

    # Outbound connections

    def _require_nursery(self) -> trio.Nursery:
        if self._background.nursery is None:
            raise NodeUnreachable("networking is not running on this node")
        return self._background.nursery

    def _require_addresses(self, node: NodeId) -> tuple[Address, ...]:
        addresses = self.members.list_addresses(node)
        if not addresses:
            raise NodeUnreachable(f"cannot connect to node {node.hex()}: address unknown")
        return addresses

    async def _connect_to_node(self, node: NodeId) -> RpcConnection:
        return self._find_open_connection(node) or await self._dial_or_join_pending(
            self._require_addresses(node), node
        )

    def _find_open_connection(self, node: NodeId) -> RpcConnection | None:
        connections = reversed(self._rpc_by_node.get(node, []))
        return next((rpc for rpc in connections if rpc.is_open), None)

    async def _connect_to_address(self, address: Address) -> RpcConnection:
        rpc = self._rpc_by_address.get(address)
        if rpc is None or not rpc.is_open:
            rpc = await self._dial_or_join_pending((address,), None)
        return rpc

    async def _dial_or_join_pending(
        self, addresses: tuple[Address, ...], expected_node: NodeId | None
    ) -> RpcConnection:
        """Dial the node, or wait for a dial that is already in progress.

        Cancelling the caller does not cancel the dial.
        """
        nursery = self._require_nursery()
        dial = self._pending_dials.get((expected_node, addresses))
        if dial is None:
            dial = Future(NodeUnreachable("connection attempt was cancelled"))
            self._pending_dials[expected_node, addresses] = dial
            nursery.start_soon(self._run_pending_dial, dial, addresses, expected_node)
        return await dial.wait()

    async def _run_pending_dial(
        self,
        dial: Future[RpcConnection],
        addresses: tuple[Address, ...],
        expected_node: NodeId | None,
    ) -> None:
        try:
            # The manager may have stopped since this task was scheduled.
            start = partial(
                self._require_nursery().start, self._run_outbound, "control", expected_node
            )
            if expected_node is None:
                dial.set(await start(addresses[0], trio.Event()))
            else:
                reverse_dial = partial(self._reverse_dial, expected_node)
                dial.set(await self._race_dials(expected_node, addresses, start, reverse_dial))
        except GossipcacheError as error:
            dial.set(error)
        except Exception as error:
            log_failure(self._metrics, f"connecting to {addresses[0]}", error)
        finally:
            del self._pending_dials[expected_node, addresses]
            dial.done.set()

    async def _race_dials[T](
        self,
        node: NodeId,
        addresses: Sequence[Address],
        dial: Callable[[Address, trio.Event], Awaitable[T]],
        reverse_dial: Callable[[], Awaitable[T]] | None = None,
        *,
        by_speed: bool = False,
    ) -> T:
        """Dial `addresses` with staggered starts (RFC 8305), and return the first result.

        `dial` includes the handshake, because a private address such as that of `docker0` may lead
        to another node. `reverse_dial` starts last, if the node appears to be firewalled. If all
        attempts fail, raises the error for `addresses[0]`, wherever `AddressRanking` has put it.
        """
        results: list[T] = []
        failures: dict[Address, GossipcacheError] = {}
        attempts: list[_DialAttempt] = []

        async def try_dial(attempt: _DialAttempt) -> None:
            try:
                results.append(await dial(attempt.address, attempt.tcp_done))
            except GossipcacheError as error:
                failures[attempt.address] = error
                attempt.failed.set()
                return
            for earlier in attempts[: attempts.index(attempt)]:
                if earlier.failed.is_set() or not earlier.tcp_done.is_set():
                    self._ranking.record_failure(node, earlier.address)
            nursery.cancel_scope.cancel()

        async def wait_before_loopback() -> None:
            # A tunnel connects at once, so it could win while a busy machine is still
            # connecting to a better address.
            await _wait_for_attempts(attempts, LOOPBACK_DIAL_DELAY_S)
            is_tunnel = self._has_tunnels and not all(item.is_loopback for item in addresses)
            # It may pass through a laptop.
            if by_speed and is_tunnel and reverse_dial is not None:
                with trio.move_on_after(TUNNEL_DIAL_DELAY_S), suppress(GossipcacheError):
                    results.append(await reverse_dial())
                    nursery.cancel_scope.cancel()
                await trio.lowlevel.checkpoint()

        ranked = self._ranking.sort(node, addresses, trio.current_time(), by_speed=by_speed)
        async with trio.open_nursery() as nursery:
            for address in ranked:
                if address.is_loopback:
                    await wait_before_loopback()
                if attempts:  # The previous address has failed, and may be a third party's.
                    self._dial_limiter.charge(node, 1, trio.current_time())
                attempt = _DialAttempt(address)
                attempts.append(attempt)
                nursery.start_soon(try_dial, attempt)
                await _wait_for_attempts([attempt], REVERSE_DIAL_DELAY_S / len(addresses))
            failure = failures.get(addresses[0])
            if failure is not None and _is_refusal(failure):
                nursery.cancel_scope.deadline = trio.current_time() + ALTERNATE_DIAL_TIMEOUT_S
            elif reverse_dial is not None and (failure is None or is_firewall_error(failure)):
                with suppress(GossipcacheError):
                    results.append(await reverse_dial())
                    self._firewalled_until[node] = trio.current_time() + FIREWALL_STATUS_TTL_S
                    nursery.cancel_scope.cancel()
        if results:
            return results[0]
        failure = failures[addresses[0]]
        if _is_refusal(failure):
            self.members.on_connection_refused(node)
        raise failure

    async def _connect_tcp(self, address: Address, tcp_done: trio.Event) -> ByteStream:
        """Open a TCP connection, and set `tcp_done` when the attempt succeeds or fails."""
        try:
            with trio.fail_after(HANDSHAKE_TIMEOUT_S):
                return await self._env.network.dial(address)
        except trio.TooSlowError as error:
            raise NodeUnreachable(f"cannot connect to {address}: timed out") from error
        except OtherUserListens as error:
            mismatch = ClusterMismatch(
                f"cannot connect to {address}: {error.strerror}",
                "ask that user for the command that 'cluster init' or 'cluster invite' prints",
            )
            mismatch.refusal = error.strerror
            raise mismatch from error
        except OSError as error:
            raise NodeUnreachable(
                f"cannot connect to {address}: {error.strerror or error}"
            ) from error
        finally:
            tcp_done.set()

    async def _run_outbound(
        self,
        purpose: ConnectionPurpose,
        node: NodeId | None,
        address: Address,
        tcp_done: trio.Event,
        task_status: trio.TaskStatus[RpcConnection | WebSocketPieceChannel],
    ) -> None:
        """Dial `node`, or whoever is at `address` if that is None, and run the connection."""
        started, promotion_count = False, self._promotion_count

        async def serve_connection(connection: NodeConnection) -> None:
            nonlocal started
            with self._track_connection(connection, promotion_count):
                started = True
                if purpose != "control":
                    channel = WebSocketPieceChannel(connection)
                    task_status.started(channel)
                    await channel.wait_closed()
                    return
                rpc = self._make_rpc_connection(connection)
                if node is None:
                    self._rpc_by_address[address] = rpc
                task_status.started(rpc)
                try:
                    await self._serve_rpc(rpc)
                finally:
                    if self._rpc_by_address.get(address) is rpc:
                        del self._rpc_by_address[address]

        dialled_at = trio.current_time()
        stream = await self._connect_tcp(address, tcp_done)
        if node is not None:
            self.round_trips.record(node, dialled_at)
        try:
            await run_connection(
                stream,
                "dialler",
                self._handshake_params,
                serve_connection,
                purpose=purpose,
                expected_node=node,
            )
        except Exception as error:
            if not started:
                raise
            self._log_connection_error(error)

    # Reverse dials, for nodes behind a firewall

    async def _reverse_dial(self, node: NodeId) -> RpcConnection:
        """Ask a scheduler to have `node` dial us, and return the resulting connection."""
        connected = self._reverse_dial_events.setdefault(node, trio.Event())
        try:
            await self._request_reverse_dial(node)
            with self.round_trips.move_on_when_overdue(HANDSHAKE_TIMEOUT_S, node):
                await connected.wait()
        finally:
            self._reverse_dial_events.pop(node, None)
        rpc = self._find_open_connection(node)
        if rpc is None:
            raise NodeUnreachable(f"cannot connect to {node.hex()}: reverse dial timed out")
        return rpc

    async def _request_reverse_dial(self, node: NodeId) -> None:
        for scheduler in self.members.lease_schedulers(node):
            timeout_s = self.round_trips.extend(REVERSE_DIAL_REQUEST_TIMEOUT_S, scheduler)
            with trio.move_on_after(timeout_s), suppress(GossipcacheError):
                # Avoid `_connect_to_node`, which could recurse into another reverse dial.
                rpc = self._find_open_connection(scheduler)
                rpc = rpc or await self._connect_to_address(self._require_addresses(scheduler)[0])
                await rpc.request(ReverseDialRequest(node=node), ReverseDialResponse)
                return
        raise NodeUnreachable(f"cannot connect to {node.hex()}: no scheduler can reach it")

    async def _forward_dial_request(
        self, peer: Peer, message: ReverseDialRequest
    ) -> ReverseDialResponse:
        addresses = self.members.list_addresses(peer.node_id)
        rpc = self._find_open_connection(message.node)
        if not addresses or rpc is None:
            raise NodeUnreachable("target node is not connected to this scheduler")
        self._check_dial_limit(peer.node_id)
        self._dial_limiter.charge(peer.node_id, 1, trio.current_time())
        hosts, port = tuple(address.host for address in addresses), addresses[0].port
        await rpc.notify(ReverseDialNotification(node=peer.node_id, hosts=hosts, port=port))
        return ReverseDialResponse()

    @contextmanager
    def _limit_failed_dials(self, node: NodeId) -> Iterator[None]:
        """Rate-limit failed dials that `node` triggered, raising `Busy` once over the limit.

        A malicious member could otherwise advertise a third party's address and have us flood it.
        """
        self._check_dial_limit(node)
        try:
            yield
        except GossipcacheError:
            self._dial_limiter.charge(node, 1, trio.current_time())
            raise

    def _check_dial_limit(self, node: NodeId) -> None:
        if self._dial_limiter.is_exhausted(node, trio.current_time()):
            raise Busy("too many reverse dial requests")

    async def _on_reverse_dial_notification(
        self, peer: Peer, message: ReverseDialNotification
    ) -> None:
        if "scheduler" not in peer.roles:
            raise NotPermitted("only a scheduler can forward a reverse dial request")
        addresses = tuple(Address(host, message.port) for host in message.hosts)
        await self._dial_or_join_pending(addresses, message.node)

    async def _open_reverse_channel(self, node: NodeId) -> WebSocketPieceChannel:
        """Ask `node` to open a piece channel to us, and wait for it."""
        self.unreached_parents.add(node)  # The download may end before the dial times out.
        rpc = await self._connect_to_node(node)
        sender, receiver = trio.open_memory_channel[WebSocketPieceChannel](1)
        queue = self._reverse_channel_waiters.setdefault(node, [])
        queue.append(sender)
        try:
            await rpc.notify(ReverseUploadNotification())
            with receiver, self.round_trips.move_on_when_overdue(HANDSHAKE_TIMEOUT_S, node):
                return await receiver.receive()
        finally:
            if sender in queue:
                queue.remove(sender)
            if not self._reverse_channel_waiters.get(node):
                self._reverse_channel_waiters.pop(node, None)
        self._firewalled_until.pop(node, None)
        raise NodeUnreachable(f"cannot open piece channel to {node.hex()}: reverse dial timed out")

    async def _accept_reverse_channel(self, connection: NodeConnection) -> None:
        queue = self._reverse_channel_waiters.get(connection.peer.node_id)
        if not queue:
            raise ProtocolError("unsolicited piece channel")
        channel = WebSocketPieceChannel(connection)
        queue.pop(0).send_nowait(channel)
        await channel.wait_closed()

    async def _on_reverse_channel_request(
        self, peer: Peer, _message: ReverseUploadNotification
    ) -> None:
        work = partial(
            self._serve_reverse_channel, peer.node_id, self._require_addresses(peer.node_id)
        )
        self._require_nursery().start_soon(
            run_and_log_errors, self._metrics, "reverse upload", work
        )

    async def _serve_reverse_channel(self, node: NodeId, addresses: Sequence[Address]) -> None:
        try:
            with self._reserve_channel_slot(node), self._limit_failed_dials(node):
                dial = partial(self._require_nursery().start, self._run_outbound, "upload", node)
                channel = await self._race_dials(node, addresses, dial, by_speed=True)
                try:
                    await self._serve_channel(channel)
                finally:
                    await channel.aclose()
        except GossipcacheError as error:
            self._log_connection_error(error)

    # Inbound connections

    async def _accept_loop(self, port: BoundPort, nursery: trio.Nursery) -> None:
        while True:
            try:
                stream = await port.accept()
            except OSError as error:
                raise GossipcacheError(
                    f"cannot accept connections on {port.address}: {error}",
                    "fix the cause, then run 'gossipcache node start'",
                ) from error
            nursery.start_soon(
                run_and_log_errors,
                self._metrics,
                "inbound connection",
                self._serve_inbound_connection,
                stream,
            )

    async def _serve_inbound_connection(self, stream: ByteStream) -> None:
        promotion_count = self._promotion_count
        with trio.CancelScope() as scope:
            handshake = PendingHandshake(stream.remote.host, scope.cancel)
            if self._pending_handshakes.add(handshake):
                self._metrics.connections_rejected.labels("handshake_limit").inc()

            async def serve_connection(connection: NodeConnection) -> None:
                self._pending_handshakes.discard(handshake)
                with self._track_connection(connection, promotion_count):
                    if connection.purpose == "control":
                        await self._serve_rpc(self._make_rpc_connection(connection))
                    elif connection.purpose == "upload":
                        await self._accept_reverse_channel(connection)
                    else:
                        with self._reserve_channel_slot(connection.peer.node_id):
                            await self._serve_channel(WebSocketPieceChannel(connection))

            try:
                await run_connection(stream, "acceptor", self._handshake_params, serve_connection)
            except GossipcacheError as error:
                self._log_connection_error(error)
            finally:
                self._pending_handshakes.discard(handshake)

    @contextmanager
    def _reserve_channel_slot(self, node: NodeId) -> Iterator[None]:
        if self._channel_counts.get(node, 0) >= MAX_CHANNELS_PER_NODE:
            raise Busy("too many piece channels from one node")
        with count_during(self._channel_counts, node):
            yield

    async def _serve_channel(self, channel: WebSocketPieceChannel) -> None:
        if self._channel_handler is None:
            raise ProtocolError("this node does not serve pieces")
        try:
            await self._channel_handler(channel)
        except (trio.EndOfChannel, trio.ClosedResourceError, GossipcacheError) as error:
            _log.debug("piece channel closed: %r", error)
        except Exception as error:
            if all(map(is_thread_limit, leaf_exceptions(error))):
                _log.warning("cannot serve pieces: %s", make_thread_limit_error().message)
                return
            _log.exception("piece channel handler failed")
            self._metrics.background_internal_errors.inc()

    # Established RPC connections

    def _make_rpc_connection(self, connection: NodeConnection) -> RpcConnection:
        return RpcConnection(
            connection, self._handlers, self._metrics, self._signature_limiter, self.round_trips
        )

    async def _serve_rpc(self, rpc: RpcConnection) -> None:
        node = rpc.peer.node_id
        connections = self._rpc_by_node.setdefault(node, [])
        accepted = sum(not other.is_outbound for other in connections)
        if accepted >= MAX_INBOUND_CONNECTIONS_PER_NODE and not rpc.is_outbound:
            raise Busy("too many connections from one node")
        connections.append(rpc)
        if node in self._reverse_dial_events:
            self._reverse_dial_events[node].set()
        self._metrics.connections_opened.inc()
        try:
            await rpc.run()
        except NodeUnreachable:
            self._require_nursery().start_soon(self._redial_to_detect_crash, node)
            raise
        finally:
            connections.remove(rpc)
            if not connections:
                self._rpc_by_node.pop(node, None)

    async def _redial_to_detect_crash(self, node: NodeId) -> None:
        """Redial a node after losing its connection, to detect a crash quickly.

        If the process has died, the dial is refused and reported to membership. A node that has
        already restarted accepts the dial and is not suspected.
        """
        with suppress(GossipcacheError), self._limit_failed_dials(node):
            await self._connect_to_node(node)

    def _log_connection_error(self, error: Exception) -> None:
        if not isinstance(error, GossipcacheError):
            log_failure(self._metrics, "connection", error)
            return
        self._metrics.connections_dropped.labels(error.code).inc()
        _log.debug("connection closed: %s", error)


def is_firewall_error(error: GossipcacheError) -> bool:
    """Return whether a dial timed out or was unroutable, as opposed to being refused."""
    return isinstance(error.__cause__, trio.TooSlowError | OSError) and not _is_refusal(error)


def _is_refusal(error: GossipcacheError) -> bool:
    return isinstance(error.__cause__, ConnectionRefusedError | ConnectionResetError)


class LoopbackTransport:
    """An `RpcTransport` wrapper that handles messages to the local node without using the network.

    A node often holds a replica of its own tasks' records. With this wrapper, services do not need
    a special case for the local replica.
    """

    def __init__(self, transport: RpcTransport, local_peer: Peer) -> None:
        self._transport = transport
        self._local_peer = local_peer
        self._handlers: dict[type[Message], MessageHandler[Any]] = {}
        # These make no exception for the local node.
        self.round_trips = transport.round_trips
        self.register_channel_handler = transport.register_channel_handler
        self.request_address = transport.request_address
        self.get_remote_host = transport.get_remote_host
        self.find_interface_name = transport.find_interface_name
        self.open_channel = transport.open_channel

    def register_handler[M: Message](
        self, message_type: type[M], handler: MessageHandler[M]
    ) -> None:
        self._handlers[message_type] = handler
        self._transport.register_handler(message_type, handler)

    async def request[R: Message](
        self, node: NodeId, message: Message, response_type: type[R], timeout_s: float
    ) -> R:
        if node != self._local_peer.node_id:
            return await self._transport.request(node, message, response_type, timeout_s)
        with trio.move_on_after(timeout_s):
            response = await self._dispatch_locally(message)
            if not isinstance(response, response_type):
                raise ProtocolError(f"unexpected response type: {type(response).__name__}")
            return response
        raise TimedOut(f"request to the local node timed out after {timeout_s:g} s")

    def is_reachable(self, node: NodeId) -> bool:
        return node == self._local_peer.node_id or self._transport.is_reachable(node)

    async def notify(self, node: NodeId, message: Message) -> None:
        if node == self._local_peer.node_id:
            await self._dispatch_locally(message)
        else:
            await self._transport.notify(node, message)

    async def _dispatch_locally(self, message: Message) -> Message | None:
        handler = self._handlers.get(type(message))
        if handler is None:
            raise NodeUnreachable("this node does not have the role that the request requires")
        await trio.lowlevel.checkpoint()
        return await handler(self._local_peer, message)
