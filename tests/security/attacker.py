"""Helpers for attacking a node through raw sockets or a control connection."""

import os
import random
import socket
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial

import trio

from gossipcache.auth.credentials import Credentials
from gossipcache.auth.trust import LOOPBACK_CLUSTER
from gossipcache.dht.membership.member import MemberProfile, compute_boot_incarnation
from gossipcache.home.identity import ensure_node_key_seed
from gossipcache.model.ids import Address, NodeId, parse_address
from gossipcache.net.datagram_crypto import DatagramCipher
from gossipcache.net.pool import ConnectionManager
from gossipcache.protocol.codec import encode
from gossipcache.protocol.messages.membership import Gossip, SyncOpenRequest, SyncOpenResponse
from gossipcache.protocol.signing import Identity, PublicKey, Signed
from gossipcache.system.metrics import Metrics
from gossipcache.system.real_env import create_real_env
from tests.e2e.cluster import LIMIT_S, Node, wait_until
from tests.net.harness import RpcNode, make_tls

MIB = 2**20
SOCKET_BUFFER_BYTES, DATAGRAM_COST_BYTES = 64 * 1024, 1024
"""How much a node's socket can buffer while the process is not running."""


def rss_bytes(node: Node) -> int:
    """Return the resident set size of the node's process."""
    with open(f"/proc/{node.pid}/statm") as file:
        return int(file.read().split()[1]) * 4096


def count_open_files(node: Node) -> int:
    """Return the number of file descriptors that the node has open."""
    return len(os.listdir(f"/proc/{node.pid}/fd"))


def connect_tcp(address: str) -> socket.socket:
    """Open a raw TCP connection to `address`."""
    host, port = parse_address(address).host, parse_address(address).port
    return socket.create_connection((host, port), timeout=LIMIT_S)


def send_ignoring_errors(connection: socket.socket, data: bytes) -> None:
    """Send `data`, ignoring errors if the node closes the connection."""
    try:
        connection.sendall(data)
    except OSError:
        pass


def read_until_closed(connection: socket.socket) -> bytes:
    """Read until the node closes the connection and return the data."""
    received = bytearray()
    try:
        while data := connection.recv(65536):
            received += data
    except ConnectionError:
        pass
    return bytes(received)


@contextmanager
def open_udp_socket() -> Iterator[socket.socket]:
    """Yield a UDP socket bound to loopback."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.bind(("127.0.0.1", 0))
        sender.settimeout(LIMIT_S)
        yield sender


def send_datagrams(node: Node, *datagrams: bytes) -> None:
    """Send datagrams to a node and wait until it has processed all of them."""
    target = parse_address(node.address)
    before, waiting_bytes = node.metric("datagrams_received"), 0
    with open_udp_socket() as sender:
        for number, datagram in enumerate(datagrams, start=1):
            sender.sendto(datagram, (target.host, target.port))
            waiting_bytes += len(datagram) + DATAGRAM_COST_BYTES
            if waiting_bytes > SOCKET_BUFFER_BYTES or number == len(datagrams):
                taken = partial(has_received, node, before + number)
                wait_until(taken, "the node takes datagrams, and the kernel drops none")
                waiting_bytes = 0
    # The counter includes datagrams from other nodes, so the previous response may have overtaken
    # our last datagram. One more round trip ensures that it has been processed.
    node.metric("datagrams_received")


def has_received(node: Node, count: int) -> bool:
    """Return whether the node has received at least `count` datagrams."""
    return node.metric("datagrams_received") >= count


def member_record(
    identity: Identity,
    address: Address,
    name: str = "liar",
    cluster_id: bytes = LOOPBACK_CLUSTER.cluster_id,
) -> Signed:
    """Return a self-signed member record."""
    profile = MemberProfile(cluster_id, name, address, frozenset(("peer",)))
    return profile.sign_record(identity, compute_boot_incarnation(time.time()), "active").record


def make_cipher(identity: Identity) -> DatagramCipher:
    """Return a datagram cipher for `identity`."""
    return DatagramCipher(identity, os.urandom)


def key_of(node: Node) -> PublicKey:
    return Identity(ensure_node_key_seed(node.home)).public_key


def encode_gossip(
    identity: Identity, *records: Signed, cluster_id: bytes = LOOPBACK_CLUSTER.cluster_id
) -> bytes:
    """Encode a gossip message containing `records`."""
    return encode(Gossip(cluster_id=cluster_id, sender=identity.node_id, records=records))


@asynccontextmanager
async def connect_as(
    identity: Identity, node: Node, credentials: Credentials | None = None
) -> AsyncIterator[tuple[ConnectionManager, NodeId]]:
    """Yield a connection manager backed only by a key, and the ID of the target `node`."""
    target, victim = parse_address(node.address), NodeId(bytes.fromhex(node.id))
    tls, metrics = make_tls(identity, credentials), Metrics()
    pool = ConnectionManager(create_real_env(), identity, tls.trust, tls, metrics)
    pool.members = RpcNode(identity, pool, tls.trust, metrics, {victim: (target,)})
    async with trio.open_nursery() as nursery:
        await nursery.start(pool.serve, None)
        with trio.fail_after(LIMIT_S):
            yield pool, victim
        nursery.cancel_scope.cancel()


async def join(
    pool: ConnectionManager, victim: NodeId, identity: Identity, address: Address
) -> None:
    """Register `identity` as a member with the victim."""
    opening = SyncOpenRequest(
        cluster_id=LOOPBACK_CLUSTER.cluster_id,
        digest=bytes(16),
        record=member_record(identity, address),
    )
    await pool.request(victim, opening, SyncOpenResponse, LIMIT_S)


def random_datagrams(seed: int, count: int, most_bytes: int) -> list[bytes]:
    """Return `count` reproducible random datagrams."""
    rng = random.Random(seed)
    return [rng.randbytes(rng.randint(0, most_bytes)) for _ in range(count)]
