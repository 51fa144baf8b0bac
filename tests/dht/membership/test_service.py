"""Tests for `MembershipService` on a fake network with virtual time."""

import dataclasses
import errno
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import PurePath
from typing import Any, cast

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from gossipcache.auth.trust import load_trust_store
from gossipcache.dht.membership import service
from gossipcache.dht.membership.member import MemberProfile, SavedMember, SavedMembers
from gossipcache.dht.membership.push_pull import (
    JOIN_GRACE_PERIOD_S,
    MAX_CONCURRENT_SYNCS,
    MAX_KEY_CONFLICTS,
    SYNC_TOTAL_TIMEOUT_S,
)
from gossipcache.dht.membership.service import (
    NO_SCHEDULER_REACHABLE,
    MembershipService,
    keepalive_loop,
)
from gossipcache.errors import (
    ClusterMismatch,
    NodeUnreachable,
    NotPermitted,
    ProtocolError,
    SelfConnection,
    TimedOut,
)
from gossipcache.model.config import ALL_ROLES, NodeConfig, Role
from gossipcache.model.ids import Address, NodeId
from gossipcache.net.datagram_crypto import DatagramCipher
from gossipcache.net.interface import Peer
from gossipcache.protocol.codec import decode, encode
from gossipcache.protocol.messages.membership import (
    Gossip,
    LeaseRenewalRequest,
    MemberRecord,
    SyncOpenRequest,
    SyncOpenResponse,
    SyncRangeRequest,
    SyncRangeResponse,
    TcpPingRequest,
)
from gossipcache.protocol.policy import amend_policy, sign_policy
from gossipcache.protocol.signing import Identity, Signed
from gossipcache.system.env import DatagramRefused
from gossipcache.system.metrics import Metrics
from sim.cluster.security import SimAuthority
from tests.fakes.env import START_S, fake_env
from tests.fakes.identities import identity, node_id
from tests.fakes.links import FakeRpcNetwork, FakeTransport

CLUSTER, OTHER = SimAuthority(random.Random(1)), SimAuthority(random.Random(2))
PEER: frozenset[Role] = frozenset({"peer"})


def address(number: int) -> Address:
    return Address("10.0.0.1", 7000 + number)


class FakeNetwork:
    """An in-memory network that carries datagrams and RPCs between running nodes."""

    def __init__(self) -> None:
        self.board = FakeRpcNetwork()
        self.nodes: dict[Address, Node] = {}
        self.dns_addresses: list[Address] = []
        """The addresses that every DNS name resolves to."""

    async def resolve(self, name: Address) -> list[Address]:
        await trio.lowlevel.checkpoint()
        if not self.dns_addresses:
            raise OSError(errno.ENOENT, "no such name")
        return [*self.dns_addresses]


class FakeDatagrams:
    def __init__(self, network: FakeNetwork, own: Address) -> None:
        self._network, self._own = network, own
        self.deliver, self._inbound = trio.open_memory_channel[tuple[bytes, Address] | OSError](
            1000
        )
        self.is_down = False
        """If true, sending fails with ENETUNREACH."""

    def send_to(self, data: bytes, address: Address) -> None:
        if self.is_down:
            raise OSError(errno.ENETUNREACH, "no network")
        if (peer := self._network.nodes.get(address)) is None:
            self.deliver.send_nowait(DatagramRefused(address))
        else:
            peer.datagrams.deliver.send_nowait((data, self._own))

    async def receive(self) -> tuple[bytes, Address]:
        arrived = await self._inbound.receive()
        if isinstance(arrived, OSError):
            raise arrived
        return arrived


class Node:
    """A `MembershipService` wired to fake transports."""

    def __init__(
        self,
        network: FakeNetwork,
        number: int,
        *,
        join: tuple[int | Address, ...] = (),
        cluster: SimAuthority | None = CLUSTER,
        key: int | None = None,
        roles: frozenset[Role] = ALL_ROLES,
        zone: str = "",
    ) -> None:
        """Derive the address from `number`, and the identity too unless `key` is given."""
        self.number = number
        self.identity = identity(number if key is None else key)
        self.network = network
        self.metrics = Metrics()
        self.links = FakeTransport(
            network.board, self.identity, address(number),
            resolve=lambda node: self.service.resolve(node),
            on_refused=lambda node: self.service.on_connection_refused(node),
        )  # fmt: skip
        self.datagrams = FakeDatagrams(network, address(number))
        env = dataclasses.replace(fake_env(seed=number), network=cast(Any, network))
        config = NodeConfig(
            home=PurePath("/nowhere"),
            name=f"node-{number}",
            listen=address(number),
            join=tuple(address(seed) if isinstance(seed, int) else seed for seed in join),
            roles=roles,
            zone=zone,
        )
        credentials = None if cluster is None else cluster.issue_credentials(self.identity, roles)
        self.trust = load_trust_store(credentials)
        self.cipher = boxes = cast(Any, DatagramCipher(self.identity, env.entropy))
        self.service = MembershipService(
            env, config, self.identity, self.trust, boxes, self.links, self.metrics,
            b"" if credentials is None else credentials.admission,
        )  # fmt: skip
        self.scope = trio.CancelScope()

    async def run(
        self, last_members: tuple[SavedMember, ...] = (), *, task_status: trio.TaskStatus[None]
    ) -> None:
        self.network.nodes[address(self.number)] = self
        self.network.board.connect(self.links)
        saved = SavedMembers(listed=last_members, last_seen=last_members)
        with self.scope:
            await self.service.run(
                self.datagrams, address(self.number), saved, task_status=task_status
            )
        del self.network.nodes[address(self.number)]
        self.network.board.disconnect(self.links)

    def count_live(self) -> int:
        return sum(member.is_live for member in self.service.members())

    def build_sync_request(self, copy: Signed | None = None) -> SyncOpenRequest:
        """Build the first message of a push/pull, which reports `copy` as a duplicate key."""
        return SyncOpenRequest(
            cluster_id=self.trust.cluster.cluster_id,
            digest=bytes(16),
            record=self.service.me.record,
            copy=copy,
        )


@asynccontextmanager
async def open_cluster(count: int) -> AsyncIterator[tuple[FakeNetwork, list[Node], trio.Nursery]]:
    network = FakeNetwork()
    nodes = [Node(network, n, join=(0,) if n else ()) for n in range(count)]
    async with trio.open_nursery() as nursery:
        for node in nodes:
            await nursery.start(node.run)
            node.service.mark_active()
        await wait_until(lambda: all(node.count_live() == count for node in nodes))
        yield network, nodes, nursery
        nursery.cancel_scope.cancel()


async def wait_until(condition: Callable[[], bool], limit_s: float = 30) -> None:
    with trio.fail_after(limit_s):
        while not condition():  # noqa: ASYNC110 - any condition, on virtual time
            await trio.sleep(0.05)


async def test_joined_nodes_agree_on_ring(autojump_clock: trio.testing.MockClock) -> None:
    async with open_cluster(5) as (_, nodes, _nursery):
        await wait_until(lambda: all(len(node.service.ring().members) == 5 for node in nodes))
        assert len({node.service.ring().digest for node in nodes}) == 1
        assert all(node.service.joined.is_set() for node in nodes)
        assert nodes[1].service.resolve(node_id(4)) == address(4)
        assert nodes[1].service.is_alive(node_id(4))


async def test_join_learns_members_over_tcp_when_udp_is_down(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(4) as (network, nodes, nursery):
        late = Node(network, 4, join=(0,))
        for node in (*nodes, late):
            node.datagrams.is_down = True
        await nursery.start(late.run)
        await wait_until(lambda: late.count_live() == 5, limit_s=1.0)


async def test_wait_for_addresses_returns_when_peer_hears_of_a_join(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(1) as (network, _nodes, nursery):
        early, late = (Node(network, number, join=(0,), roles=PEER) for number in (1, 2))
        for node in (early, late):
            await nursery.start(node.run)
            await node.service.joined.wait()
        assert early.service.resolve(node_id(2)) is None

        with trio.fail_after(1.5):
            await early.service.wait_for_addresses(node_id(2))

        assert early.service.resolve(node_id(2)) == address(2)


async def test_wait_for_addresses_gives_up_when_node_never_joins(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(2) as (_, nodes, _nursery):
        with trio.fail_after(5):
            await nodes[0].service.wait_for_addresses(node_id(9))


async def test_zone_of_returns_advertised_zone(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    network = FakeNetwork()
    one, two = Node(network, 1, zone="a"), Node(network, 2, join=(1,), zone="b")
    for node in (one, two):
        await nursery.start(node.run)
    await wait_until(lambda: one.count_live() == 2)
    zones = [one.service.zone_of(node.identity.node_id) for node in (one, two)]
    assert (zones, one.service.zone_of(node_id(3))) == (["a", "b"], "")
    nursery.cancel_scope.cancel()


async def test_standalone_node_forms_single_member_ring(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    node = Node(FakeNetwork(), 0)
    assert node.service.members() == ()
    await nursery.start(node.service.run, None, None, SavedMembers())
    assert node.service.joined.is_set()
    assert list(node.service.ring().members) == []
    node.service.mark_active()
    assert list(node.service.ring().members) == [node_id(0)]
    assert node.service.resolve(node_id(0)) is None
    await node.service.leave()
    assert list(node.service.ring().members) == []


@pytest.mark.slow
async def test_joining_node_is_not_on_ring_until_active(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(2) as (network, nodes, nursery):
        new_node = Node(network, 2, join=(1,))
        await nursery.start(new_node.run)
        await wait_until(lambda: nodes[0].count_live() == 3)
        ring = nodes[0].service.ring()
        assert len(ring.members) == 2
        new_node.service.mark_active()
        await wait_until(lambda: len(nodes[0].service.ring().members) == 3)


async def test_nodes_discover_each_other_through_dns_seed(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    """Simulate a headless Kubernetes service, whose addresses change over time."""
    network, name = FakeNetwork(), Address("dns:gossipcache", 7101)
    nodes = [Node(network, number, join=(name,)) for number in range(3)]
    await nursery.start(nodes[0].run)
    await trio.sleep(10)
    (problem,) = nodes[0].service.list_problems()
    assert str(name) in problem.message
    network.dns_addresses = [address(0)]
    await wait_until(nodes[0].service.joined.is_set)
    await nursery.start(nodes[1].run)
    await wait_until(lambda: nodes[0].count_live() == 2)
    network.dns_addresses = [address(2)]
    await nursery.start(nodes[2].run)
    await wait_until(nodes[2].service.joined.is_set)
    assert nodes[2].count_live() == 1, "for the name server it is the only one"
    network.dns_addresses = [address(number) for number in range(3)]
    await wait_until(lambda: [node.count_live() for node in nodes] == [3, 3, 3])


async def test_peer_resolves_dns_seed_again_only_when_schedulers_are_lost(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    network = FakeNetwork()
    network.dns_addresses = [address(0)]
    peer = Node(network, 2, join=(Address("dns:gossipcache", 7101),), roles=PEER)
    old, new = Node(network, 0), Node(network, 1)
    for node in (old, new, peer):
        await nursery.start(node.run)
    await wait_until(peer.service.joined.is_set)
    network.dns_addresses = [address(8), address(9), address(1)]
    await trio.sleep(60)
    assert new.count_live() == 1
    old.scope.cancel()
    await wait_until(lambda: peer.service.is_alive(node_id(1)), limit_s=20)


async def test_dns_seed_discovers_new_node_at_dead_members_address(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    network = FakeNetwork()
    network.dns_addresses = [address(0), address(1)]
    node = Node(network, 0, join=(Address("dns:gossipcache", 7101),))
    first, other = Node(network, 1), Node(network, 1, key=2)
    await nursery.start(first.run)
    await nursery.start(node.run)
    await wait_until(lambda: node.count_live() == 2)
    first.scope.cancel()
    await wait_until(lambda: node.count_live() == 1)
    await nursery.start(other.run)  # This node has no seeds.
    await wait_until(lambda: [node.count_live(), other.count_live()] == [2, 2])


async def test_killed_node_is_marked_dead_and_removed_from_ring(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(3) as (network, nodes, nursery):
        killed_at = trio.current_time()
        nodes[2].scope.cancel()
        await wait_until(lambda: [nodes[0].count_live(), nodes[1].count_live()] == [2, 2])
        assert trio.current_time() - killed_at < 4
        await wait_until(lambda: len(nodes[0].service.ring().members) == 2)
        member = nodes[0].service.get_member(node_id(2))
        assert member is not None
        assert member.state == "dead"
        assert not nodes[0].service.is_alive(node_id(2))
        down_since = nodes[0].service.down_since(node_id(2))
        assert down_since is not None
        assert 0 < down_since - START_S - killed_at < 4
        assert nodes[0].service.down_since(node_id(1)) is None
        await nursery.start(Node(network, 2, join=(0,)).run)
        await wait_until(lambda: nodes[0].count_live() == 3)
        assert nodes[0].service.down_since(node_id(2)) is None, "it is back"


async def test_leave_notifies_members_before_returning(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(4) as (_, nodes, _nursery):
        await trio.sleep(5)
        left_at = trio.current_time()
        await nodes[3].service.leave()
        nodes[3].scope.cancel()
        assert trio.current_time() - left_at <= 1.5
        await wait_until(lambda: all(node.count_live() == 3 for node in nodes[:3]), limit_s=3)
        await trio.sleep(30)
        states = [node.service.get_member(node_id(3)) for node in nodes[:3]]
        assert [member and member.state for member in states] == ["left"] * 3


async def test_peer_leave_waits_for_scheduler_response(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(1) as (network, (scheduler,), nursery):
        peer = Node(network, 1, join=(0,), roles=PEER)
        await nursery.start(peer.run)
        peer.service.mark_active()
        await wait_until(lambda: scheduler.count_live() == 2)
        peer.datagrams.is_down = True
        answer = scheduler.links.handlers[SyncOpenRequest]

        async def answer_late(caller: Peer, message: SyncOpenRequest) -> Any:
            await trio.sleep(0.5)
            return await answer(caller, message)

        scheduler.links.handlers[SyncOpenRequest] = answer_late
        await peer.service.leave()
        peer.scope.cancel()
        await trio.sleep(30)
        member = scheduler.service.get_member(node_id(1))
        assert member is not None
        assert member.state == "left"


async def test_revoked_node_is_removed_from_members(autojump_clock: trio.testing.MockClock) -> None:
    async with open_cluster(3) as (_, (node, *_others), _nursery):
        assert node.trust.policy is not None
        policy = amend_policy(node.trust.policy, revoked_nodes=[node_id(2)])
        signing_key = Identity(CLUSTER.issue_credentials(node.identity).signing_seed)
        assert node.trust.signed_keys is not None
        node.trust.apply_update(node.trust.signed_keys, sign_policy(policy, signing_key))
        node.service.reauthorize_members()
        assert {member.node_id for member in node.service.members()} == {node_id(0), node_id(1)}
        assert node_id(2) not in node.service.ring().members


async def test_node_stays_member_during_brief_network_outage(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(3) as (_, nodes, _nursery):
        datagrams, metrics = nodes[0].datagrams, nodes[0].metrics
        for _ in range(3):
            datagrams.deliver.send_nowait(OSError(errno.ENETDOWN, "no network"))
        await trio.sleep(0.1)
        assert metrics.value("datagram_errors") == 3
        datagrams.is_down = True
        await trio.sleep(2)
        assert metrics.value("datagram_errors") > 3
        datagrams.is_down = False
        await trio.sleep(10)
        assert [node.count_live() for node in nodes] == [3, 3, 3]


async def test_peer_reports_isolation_when_no_scheduler_responds(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(1) as (network, (scheduler,), nursery):
        peer = Node(network, 1, join=(0,), roles=PEER)
        await nursery.start(peer.run)
        await wait_until(lambda: peer.count_live() == 2)
        assert peer.service.list_problems() == ()
        network.board.silence(scheduler.identity.node_id)
        await trio.sleep(15)
        assert peer.service.list_problems() == (NO_SCHEDULER_REACHABLE,)


@pytest.mark.parametrize("roles", [PEER, ALL_ROLES])
async def test_revoked_node_reports_rejection(
    autojump_clock: trio.testing.MockClock, roles: frozenset[Role]
) -> None:
    """The node missed its revocation, so it still has the old member list."""

    refusal = NotPermitted("it was revoked")

    async def refuse(_caller: Peer, _message: object) -> Any:
        raise refusal

    async with open_cluster(1) as (network, (scheduler,), nursery):
        node = Node(network, 1, join=(0,), roles=roles)
        await nursery.start(node.run)
        await wait_until(lambda: node.count_live() == 2)
        for kind in (SyncOpenRequest, LeaseRenewalRequest, TcpPingRequest):
            scheduler.links.handlers[kind] = refuse
        node.links.handlers[SyncOpenRequest] = refuse  # Nobody starts a sync with a revoked node.
        scheduler.datagrams.is_down = True
        await trio.sleep(60)
        (problem,) = node.service.list_problems()
        assert problem.code == NotPermitted.code
        assert refusal.message in problem.message


async def test_address_and_admission_updates_propagate_without_restart(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(2) as (_, (node, other), _nursery):
        other.service.update_admission(CLUSTER.issue_credentials(other.identity, PEER).admission)
        await wait_until(lambda: node.service.ring().members == (node_id(0),))
        other.service.update_address(address(5))
        await wait_until(lambda: node.service.resolve(node_id(1)) == address(5))


async def test_node_without_admission_cannot_join(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(2) as (network, nodes, nursery):
        outsider = Node(network, 2, join=(0,))
        outsider.service.update_admission(b"")
        await nursery.start(outsider.run)
        await trio.sleep(5)
        assert [node.count_live() for node in nodes] == [2, 2]
        assert nodes[0].metrics.value("members_unauthorized") > 0


async def test_node_lacks_configured_role_when_it_is_not_granted(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(1) as (network, _, nursery):
        node = Node(network, 1, join=(0,))
        node.service.update_admission(CLUSTER.issue_credentials(node.identity, PEER).admission)
        await nursery.start(node.run)
        assert node.service.me.roles == {"peer"}


@pytest.mark.slow
async def test_keepalive_pings_lease_schedulers(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(3) as (network, (node, *others), nursery):
        await trio.sleep(5)
        me, sent = node.identity.node_id, network.board.sent

        def pinged() -> list[NodeId]:
            return [
                to for by, to, message in sent if by == me and isinstance(message, TcpPingRequest)
            ]

        sent.clear()
        nursery.start_soon(keepalive_loop, node.links, node.service, me)
        await trio.sleep(10)
        contacts = [other.identity.node_id for other in others]
        assert sorted(pinged()) == sorted(contacts)
        await trio.sleep(20)
        assert sorted(pinged()) == sorted(2 * contacts)
        new_node = Node(network, 3, join=(0,))
        await nursery.start(new_node.run)
        new_node.service.mark_active()
        await trio.sleep(5)
        assert new_node.identity.node_id in pinged(), "not only after the next 20 s"


async def test_wait_for_change_returns_when_members_change(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(2) as (network, nodes, nursery):
        await trio.sleep(5)
        seen = nodes[0].service.version
        await nursery.start(Node(network, 2, join=(1,)).run)
        with trio.fail_after(5):
            assert await nodes[0].service.wait_for_change(seen) > seen
        assert nodes[0].service.version == await nodes[0].service.wait_for_change(seen)


async def test_invalid_datagrams_are_dropped_and_counted(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(2) as (_, nodes, _nursery):
        inbox, source = nodes[0].datagrams.deliver, Address("10.9.9.9", 1)
        sealed = nodes[1].cipher.encrypt_datagram(b"\xa1", nodes[0].identity.public_key)
        for data in (b"", b"x", bytes(500), sealed, bytes(3000)):
            await inbox.send((data, source))
        await trio.sleep(1)
        assert nodes[0].metrics.value("datagram_decrypt_failures") == 3
        assert nodes[0].metrics.value("datagrams_malformed") == 2
        assert nodes[0].count_live() == 2


async def test_node_from_another_cluster_cannot_join(
    autojump_clock: trio.testing.MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    async with open_cluster(2) as (network, nodes, nursery):
        outsider = Node(network, 2, join=(0,), cluster=OTHER)
        await nursery.start(outsider.run)
        await trio.sleep(10)
        assert outsider.count_live() == 1
        assert nodes[0].count_live() == 2
        assert not outsider.service.joined.is_set()
        (problem,) = outsider.service.list_problems()
        assert problem.code == NotPermitted.code
        assert str(address(0)) in problem.message
        assert str(address(0)) in caplog.text


async def test_seed_joins_through_inbound_connection_when_other_seeds_are_down(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    network = FakeNetwork()
    seed, caller = Node(network, 0, join=(0, 9)), Node(network, 1, join=(0, 9))
    await nursery.start(seed.run)
    await trio.sleep(10)
    assert not seed.service.joined.is_set()
    await nursery.start(caller.run)
    with trio.fail_after(5):
        await caller.service.joined.wait()
        await seed.service.joined.wait()
    nursery.cancel_scope.cancel()


async def test_join_warns_once_and_retries_until_seed_starts(
    autojump_clock: trio.testing.MockClock,
    nursery: trio.Nursery,
    caplog: pytest.LogCaptureFixture,
) -> None:
    network = FakeNetwork()
    early, late = Node(network, 1, join=(0,)), Node(network, 0)
    await nursery.start(early.run)
    await trio.sleep(JOIN_GRACE_PERIOD_S / 2)
    assert not early.service.join_attempted.is_set()
    await trio.sleep(10)
    assert not early.service.joined.is_set()
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    assert early.service.join_attempted.is_set(), "it goes on alone"
    await nursery.start(late.run)
    with trio.fail_after(5):
        await early.service.joined.wait()
    assert early.count_live() == 2
    assert early.service.list_problems() == ()
    nursery.cancel_scope.cancel()


async def test_join_reports_cluster_mismatch_immediately(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    network = FakeNetwork()
    node = Node(network, 1, join=(0, 9))

    async def refuse(address: Address, *_: object) -> None:
        raise ClusterMismatch("it belongs to another cluster")

    node.links.request_address = refuse  # type: ignore[method-assign,assignment]
    await nursery.start(node.run)
    with trio.fail_after(1):
        await node.service.join_attempted.wait()
    (problem,) = node.service.list_problems()
    assert problem.code == "other_cluster"
    assert str(address(9)) in problem.message
    nursery.cancel_scope.cancel()


async def test_join_problem_lists_error_for_each_seed(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    node = Node(FakeNetwork(), 1, join=(2, 3, 4))
    errors = {
        address(2): NodeUnreachable(f"{address(2)} refused the connection"),
        address(3): ProtocolError("a strange answer"),
        address(4): TimedOut("too slowly"),
    }

    async def fail(called: Address, *_: object) -> None:
        raise errors[called]

    node.links.request_address = fail  # type: ignore[method-assign,assignment]
    await nursery.start(node.run)
    await trio.sleep(10)
    (problem,) = node.service.list_problems()
    for seed, error in errors.items():
        assert problem.message.count(str(seed)) == 1
        assert error.message in problem.message
    nursery.cancel_scope.cancel()


async def test_join_problem_names_unresponsive_seed(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    network = FakeNetwork()
    silent, node = Node(network, 2), Node(network, 1, join=(2,))
    await nursery.start(silent.run)
    network.board.silence(silent.identity.node_id)
    await nursery.start(node.run)
    await trio.sleep(1)
    (problem,) = node.service.list_problems()
    assert str(address(2)) in problem.message
    nursery.cancel_scope.cancel()


async def test_join_succeeds_when_node_is_its_only_seed(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    node = Node(FakeNetwork(), 1, join=(1,))
    await nursery.start(node.run)
    assert node.service.joined.is_set()
    nursery.cancel_scope.cancel()


async def test_seed_is_dropped_when_it_is_alias_of_own_address(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    for seeds, has_joined in (((8,), True), ((8, 9), False)):
        node = Node(FakeNetwork(), 1, join=seeds)
        calls: list[Address] = []

        async def call(called: Address, *_: object, calls: list[Address] = calls) -> None:
            calls.append(called)
            raise SelfConnection("itself") if called == address(8) else NodeUnreachable("nobody")

        node.links.request_address = call  # type: ignore[method-assign,assignment]
        await nursery.start(node.run)
        await trio.sleep(30)
        assert node.service.joined.is_set() == has_joined
        assert calls.count(address(8)) == 1
    nursery.cancel_scope.cancel()


async def test_lease_schedulers_are_next_three_by_node_id(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(6) as (network, nodes, nursery):
        peer = Node(network, 10, join=(0,), roles=PEER)
        await nursery.start(peer.run)
        await wait_until(lambda: peer.count_live() == nodes[5].count_live() == 7)
        me, schedulers = peer.identity.node_id, [node.identity.node_id for node in nodes]
        following = sorted(schedulers, key=lambda one: (one < me, one))[:3]
        assert (
            peer.service.lease_schedulers(me) == nodes[5].service.lease_schedulers(me) == following
        )


def test_sender_key_cache_evicts_least_recently_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "_MAX_CACHED_SENDER_KEYS", 2)
    node, outsider = Node(FakeNetwork(), 1), Node(FakeNetwork(), 2)
    said = encode(Gossip(cluster_id=bytes(8), sender=outsider.identity.node_id))
    transport = node.service._transport
    for number in (3, 4, 3, 5):
        sealed = outsider.cipher.encrypt_datagram(said, node.identity.public_key)
        assert transport._decode_datagram(sealed, address(number)) is not None
    assert list(transport._sender_keys) == [address(3), address(5)]


@pytest.mark.slow
async def test_duplicate_key_is_reported_by_both_nodes_without_flapping(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(4) as (network, nodes, nursery):
        copy = Node(network, 7, join=(0,), key=2)
        await nursery.start(copy.run)
        both = (nodes[2], copy)
        await wait_until(lambda: all(node.service.list_problems() for node in both), limit_s=5)
        said = {each.service.list_problems()[0].message for each in both}
        assert said == {f"{address(2)} and {address(7)} use the same key"}
        refuted = [node.metrics.value("gossip_refutations") for node in nodes]
        await trio.sleep(60)
        assert [node.metrics.value("gossip_refutations") for node in nodes] == refuted
        assert {node.service.resolve(node_id(2)) for node in nodes} == {address(2)}
        copy.scope.cancel()
        await trio.sleep(70)
        assert not any(node.service.list_problems() for node in nodes)


async def test_reported_key_conflicts_are_bounded(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(2) as (_, (node, attacker), _nursery):
        me, cluster_id = attacker.service.me, attacker.trust.cluster.cluster_id
        admission = decode(me.record.payload, MemberRecord).admission
        profile = MemberProfile(cluster_id, me.name, me.address, ALL_ROLES, admission=admission)
        for number in range(MAX_KEY_CONFLICTS + 1):
            elsewhere = dataclasses.replace(profile, address=address(100 + number))
            record = elsewhere.sign_record(attacker.identity, me.incarnation + 1, "active").record
            opening = attacker.build_sync_request(record)
            await attacker.links.request(node.identity.node_id, opening, SyncOpenResponse, 5.0)
        assert len(node.service.list_problems()) == MAX_KEY_CONFLICTS


async def test_push_pull_concurrency_is_limited(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(MAX_CONCURRENT_SYNCS + 2) as (_, (node, *others), nursery):
        asked: list[Peer] = []

        async def hang(peer: Peer, _message: SyncOpenRequest) -> None:
            asked.append(peer)
            await trio.sleep_forever()

        for other in others:
            other.links.handlers[SyncOpenRequest] = hang
            nursery.start_soon(node.service._push_pull.sync_with_member, other.identity.node_id)
        await trio.sleep(1.0)
        assert [peer.node_id for peer in asked].count(node.identity.node_id) == MAX_CONCURRENT_SYNCS


async def test_push_pull_runs_once_per_member_at_a_time(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(2) as (_, (node, slow), nursery):
        asked: list[Peer] = []

        async def hang(peer: Peer, _message: SyncOpenRequest) -> None:
            asked.append(peer)
            await trio.sleep_forever()

        slow.links.handlers[SyncOpenRequest] = hang
        for _ in range(3):
            nursery.start_soon(node.service._push_pull.sync_with_member, slow.identity.node_id)
        await trio.sleep(1.0)
        assert len(asked) == 1


async def test_restart_at_new_address_is_not_reported_as_duplicate_key(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(3) as (network, nodes, nursery):
        nodes[2].scope.cancel()
        await trio.sleep(0.1)
        known = nodes[0].service.get_member(node_id(2))
        assert known is not None
        old = known.record
        forged = Signed(old.payload, old.key, bytes(64))
        moved = Node(network, 7, join=(0,), key=2)
        await nursery.start(moved.run)
        await wait_until(lambda: nodes[1].service.resolve(node_id(2)) == address(7), limit_s=5)
        everybody = (nodes[0], nodes[1], moved)
        assert not any(node.service.list_problems() for node in everybody)
        # Replaying or forging the old record must not cause a report either.
        attacker = nodes[1]
        for record in (old, forged):
            opening = attacker.build_sync_request(record)
            for node in (nodes[0], moved):
                await attacker.links.request(node.identity.node_id, opening, SyncOpenResponse, 5.0)
        assert not any(node.service.list_problems() for node in everybody)


@pytest.mark.slow
async def test_push_pull_times_out_when_pages_never_end(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(1) as (network, (attacker,), nursery):

        async def differ(peer: Peer, message: SyncOpenRequest) -> SyncOpenResponse:
            opened = await answer(peer, message)
            assert isinstance(opened, SyncOpenResponse)
            return replace(opened, equal=False)

        async def go_on_for_ever(_peer: Peer, message: SyncRangeRequest) -> SyncRangeResponse:
            await trio.sleep(1)
            after = int.from_bytes(message.start or bytes(16), "big") + 1
            return SyncRangeResponse(
                until=after.to_bytes(16, "big"), records=(), accusations=(), wanted=()
            )

        answer = attacker.links.handlers[SyncOpenRequest]
        attacker.links.handlers |= {SyncOpenRequest: differ, SyncRangeRequest: go_on_for_ever}
        node = Node(network, 1, join=(0,))
        await nursery.start(node.run)
        # The first push/pull is with the seed address. Only the next, with a member, is counted.
        await wait_until(
            lambda: node.metrics.value("member_sync_failures") > 0, limit_s=3 * SYNC_TOTAL_TIMEOUT_S
        )


async def test_push_pull_aborts_when_cursor_does_not_advance(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(1) as (network, (attacker,), nursery):

        async def differ(peer: Peer, message: SyncOpenRequest) -> SyncOpenResponse:
            opened = await answer(peer, message)
            assert isinstance(opened, SyncOpenResponse)
            return replace(opened, equal=False)

        async def stand_still(_peer: Peer, _message: SyncRangeRequest) -> SyncRangeResponse:
            return SyncRangeResponse(until=b"\x01", records=(), accusations=(), wanted=())

        answer = attacker.links.handlers[SyncOpenRequest]
        attacker.links.handlers |= {SyncOpenRequest: differ, SyncRangeRequest: stand_still}
        node = Node(network, 1, join=(0,))
        await nursery.start(node.run)
        await wait_until(
            lambda: node.metrics.value("member_sync_failures") > 0, limit_s=SYNC_TOTAL_TIMEOUT_S / 2
        )


async def test_push_pull_rejects_wrong_sender_or_cluster(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with open_cluster(3) as (_, (node, attacker, other), _nursery):
        opening = other.build_sync_request()
        with pytest.raises(ProtocolError):
            await attacker.links.request(node.identity.node_id, opening, SyncOpenResponse, 5.0)
        opening = attacker.build_sync_request()
        await attacker.links.request(node.identity.node_id, opening, SyncOpenResponse, 5.0)
        opening = replace(opening, cluster_id=b"another!")
        with pytest.raises(NotPermitted):
            await attacker.links.request(node.identity.node_id, opening, SyncOpenResponse, 5.0)


async def test_datagrams_reach_new_node_that_reuses_live_members_address(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """Simulate a machine that restarts with an empty disk before its failure is detected."""
    async with open_cluster(3) as (network, nodes, nursery):
        nodes[2].scope.cancel()
        await trio.sleep(0.01)
        new = Node(network, 2, join=(0,), key=9)
        await nursery.start(new.run)
        new.service.mark_active()
        await wait_until(lambda: not nodes[0].service.is_alive(node_id(2)))
        names = ("datagrams_received", "datagram_decrypt_failures")
        before = [new.metrics.value(name) for name in names]
        await trio.sleep(20.0)
        received, lost = (
            new.metrics.value(name) - old for name, old in zip(names, before, strict=True)
        )
        assert lost < received / 4, "only the probes of the dead node are not for this one"
