"""Minimal nodes that run only a `ConnectionManager`, over loopback or in memory."""

import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import trio

from gossipcache.auth.credentials import Credentials
from gossipcache.auth.trust import TrustStore, load_trust_store
from gossipcache.errors import ClusterMismatch, DuplicateNodeKey, IntegrityError, NotPermitted
from gossipcache.model.ids import Address, NodeId
from gossipcache.net.connection import EnrollmentHandler
from gossipcache.net.interface import Peer, Side
from gossipcache.net.pool import ConnectionManager
from gossipcache.net.tls import TlsSecurity
from gossipcache.protocol.codec import Message, decode, encode
from gossipcache.protocol.messages.rpc import RUN_ID_BYTES, ConnectionPurpose, Hello
from gossipcache.protocol.signing import Identity
from gossipcache.system.env import BoundPort, ByteStream, Env, Network
from gossipcache.system.metrics import Metrics
from gossipcache.system.rate_limit import PerSourceRateLimiter
from gossipcache.system.real_env import create_real_env
from gossipcache.system.sockets import TrioNetwork
from tests.fakes.authority import FakeCluster

LOCALHOST = Address("127.0.0.1", 0)


class EchoRequest(Message, frozen=True, kw_only=True, tag="test_ask"):
    text: str


class EchoResponse(Message, frozen=True, kw_only=True, tag="test_answer"):
    text: str


@dataclass
class RpcNode:
    """A `ConnectionManager` with a stub `NodeResolver` and an echo handler.

    The handler returns the request's text in uppercase. A few special texts make it fail or hang.
    """

    identity: Identity
    pool: ConnectionManager
    trust: TrustStore
    metrics: Metrics
    addresses: dict[NodeId, tuple[Address, ...]]
    address: Address | None = None
    schedulers: tuple[NodeId, ...] = ()
    refused: list[NodeId] = field(default_factory=list)
    received: list[str] = field(default_factory=list)
    handler_started: trio.Event = field(default_factory=trio.Event)
    handler_cancelled: trio.Event = field(default_factory=trio.Event)

    @property
    def node_id(self) -> NodeId:
        return self.identity.node_id

    def list_addresses(self, node_id: NodeId) -> tuple[Address, ...]:
        return self.addresses.get(node_id, ())

    async def wait_for_addresses(self, _node_id: NodeId) -> None:
        pass

    def lease_schedulers(self, _node_id: NodeId) -> tuple[NodeId, ...]:
        return self.schedulers

    def on_connection_refused(self, node_id: NodeId) -> None:
        self.refused.append(node_id)

    def add_peer(self, other: RpcNode) -> None:
        assert other.address is not None
        self.addresses[other.node_id] = (other.address,)

    async def echo(self, other: RpcNode, text: str = "hi", timeout_s: float = 5.0) -> str:
        request = EchoRequest(text=text)
        return (await self.pool.request(other.node_id, request, EchoResponse, timeout_s)).text

    async def handle_echo(self, _peer: Peer, request: EchoRequest) -> EchoResponse:
        if request.text == "forbidden":
            raise NotPermitted("this is forbidden", "a hint from the remote node")
        if request.text == "copy":
            raise DuplicateNodeKey("duplicate node key")
        if request.text == "forged":
            raise IntegrityError("invalid signature")
        if request.text == "crash":
            raise RuntimeError("a bug")
        if request.text == "sleep":
            self.handler_started.set()
            try:
                await trio.sleep_forever()
            finally:
                self.handler_cancelled.set()
        self.received.append(request.text)
        return EchoResponse(text=request.text.upper())


def make_tls(
    identity: Identity, credentials: Credentials | None = None, env: Env | None = None
) -> TlsSecurity:
    """Create the TLS layer for a node with the given identity."""
    trust = load_trust_store(credentials)
    tls = TlsSecurity(env or create_real_env(), identity, credentials, trust)
    # Create the contexts now, because a worker thread does not mix with a virtual clock.
    tls._contexts = tls._create_ssl_contexts()
    return tls


def make_node(
    number: int,
    *,
    cluster: FakeCluster | None = None,
    env: Env | None = None,
    enrollment_handler: EnrollmentHandler | None = None,
    signature_limiter: PerSourceRateLimiter | None = None,
    interface: str | None = None,
    **settings: Any,
) -> RpcNode:
    """Create a node whose key is derived from `number`.

    Without `cluster`, the node is standalone. `settings` override its copy of the cluster policy.
    """
    identity = Identity(bytes([number]) * 32)
    credentials = None if cluster is None else cluster.credentials(identity, **settings)
    env = env or create_real_env()
    tls = make_tls(identity, credentials, env)
    metrics = Metrics()
    pool = ConnectionManager(
        env, identity, tls.trust, tls, metrics, signature_limiter, enrollment_handler, interface
    )
    pool.members = node = RpcNode(identity, pool, tls.trust, metrics, {})
    pool.register_handler(EchoRequest, node.handle_echo)
    return node


@asynccontextmanager
async def run_nodes(*nodes: RpcNode, network: Network | None = None) -> AsyncIterator[None]:
    """Run `nodes` and give each one the addresses of the others."""
    async with AsyncExitStack() as ports, trio.open_nursery() as nursery:
        for node in nodes:
            port = await (network or TrioNetwork()).bind(LOCALHOST)
            ports.push_async_callback(port.aclose)
            node.address = port.address
            await nursery.start(node.pool.serve, port)
        for node in nodes:
            for other in nodes:
                if other is not node:
                    node.add_peer(other)
        try:
            yield
        finally:
            nursery.cancel_scope.cancel()


async def dial(node: RpcNode) -> ByteStream:
    """Open an unauthenticated TCP connection to `node`."""
    assert node.address is not None
    return await TrioNetwork().dial(node.address)


def make_env(network: Network) -> Env:
    """Return the real environment with its network replaced."""
    return dataclasses.replace(create_real_env(), network=network)


async def connect_as_member(
    node: RpcNode,
    identity: Identity,
    purpose: ConnectionPurpose = "control",
    raw: ByteStream | None = None,
) -> ByteStream:
    """Connect to `node` as `identity`, stopping just before the WebSocket upgrade."""
    secured = await make_tls(identity).connect(raw or await dial(node), purpose)
    size = int.from_bytes(await secured.stream.receive_some(2))
    greeting = decode(bytes(await secured.stream.receive_some(size)), Hello)
    assert isinstance(greeting, Hello)
    return secured.stream


async def accept_as_member(port: BoundPort, identity: Identity) -> ByteStream:
    """Accept a connection as `identity`, stopping just before the WebSocket upgrade."""
    secured = await make_tls(identity).accept(await port.accept())
    greeting = encode(Hello(run=bytes(RUN_ID_BYTES)))
    await secured.stream.send_all(len(greeting).to_bytes(2) + greeting)
    return secured.stream


Wrap = Callable[[ByteStream, Side], Awaitable[ByteStream]]


async def passthrough(stream: ByteStream, _side: Side) -> ByteStream:
    return stream


@asynccontextmanager
async def intercept(victim: RpcNode, target: RpcNode, wrap: Wrap) -> AsyncIterator[bytearray]:
    """Route `victim`'s connection to `target` through the attacker and yield the traffic."""
    seen = bytearray()
    port = await TrioNetwork().bind(LOCALHOST)
    assert target.address is not None
    address, victim.addresses[target.node_id] = target.address, (port.address,)

    async def pass_on(source: ByteStream, sink: ByteStream) -> None:
        try:
            while data := await source.receive_some():
                seen.extend(data)
                await sink.send_all(data)
            await sink.send_eof()
        except trio.BrokenResourceError, trio.ClosedResourceError:
            await trio.aclose_forcefully(sink)

    async def relay() -> None:
        async with await port.accept() as raw, await TrioNetwork().dial(address) as other_raw:
            try:
                inner, outer = await wrap(raw, "acceptor"), await wrap(other_raw, "dialler")
            except trio.BrokenResourceError, ClusterMismatch:
                return  # The victim or the target rejected the attacker.
            async with trio.open_nursery() as pumps:
                pumps.start_soon(pass_on, inner, outer)
                pumps.start_soon(pass_on, outer, inner)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(relay)
        yield seen
        nursery.cancel_scope.cancel()
    await port.aclose()
