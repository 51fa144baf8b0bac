"""Tests for peer leases. Peers renew a lease with three schedulers instead of gossiping."""

import math
import random

import pytest

from gossipcache.dht.membership.effects import (
    MemberChanged,
    RenewLease,
    SendDatagram,
    StartPushPull,
)
from gossipcache.dht.membership.leases import LEASE_DURATION_INTERVALS, LeaseTable
from gossipcache.dht.membership.member import sign_accusation
from gossipcache.dht.membership.table import MemberTable
from gossipcache.model.config import Role
from gossipcache.protocol.messages.membership import Ack, IndirectPing, LeaseRenewalResponse
from tests.dht.membership.harness import CLUSTER_ID, VirtualCluster, make_profile
from tests.fakes.identities import identity, node_id

PEER: frozenset[Role] = frozenset({"peer"})
SCHEDULERS, PEERS = range(5), range(5, 25)
ALL = range(25)


@pytest.fixture
def cluster() -> VirtualCluster:
    made = VirtualCluster()
    made.start_converged(len(SCHEDULERS))
    for number in PEERS:
        made.start(number, join=[0], roles=PEER)
    assert made.run_until(lambda: made.is_converged(ALL), 10) < 10
    made.log.clear()
    return made


def get_lease_schedulers(cluster: VirtualCluster, peer: int) -> list[int]:
    found = cluster.cores[peer].table.get_lease_schedulers(node_id(peer))
    return [number for number in SCHEDULERS if node_id(number) in found]


def test_all_nodes_agree_on_lease_schedulers(cluster: VirtualCluster) -> None:
    for peer in PEERS:
        named = {
            tuple(core.table.get_lease_schedulers(node_id(peer))) for core in cluster.cores.values()
        }
        assert len(named) == 1
        assert len(get_lease_schedulers(cluster, peer)) == 3


def test_peer_tries_another_scheduler_when_renewal_fails(cluster: VirtualCluster) -> None:
    core, (silent, *_) = cluster.cores[9], get_lease_schedulers(cluster, 9)
    (effect,) = core.on_lease_failure(node_id(silent), cluster.now)
    assert isinstance(effect, RenewLease)
    assert effect.node not in core.table.get_lease_schedulers(node_id(9))


@pytest.mark.slow
def test_idle_peers_send_no_datagrams_and_stay_alive(cluster: VirtualCluster) -> None:
    cluster.renewals = 0
    cluster.run(60)
    effects = [(number, effect) for _, number, effect in cluster.log]
    assert not [one for one in effects if one[0] in PEERS and isinstance(one[1], SendDatagram)]
    assert not [effect for _, effect in effects if isinstance(effect, MemberChanged)]
    assert 59 * len(PEERS) <= cluster.renewals <= 61 * len(PEERS)


@pytest.mark.slow
@pytest.mark.parametrize("is_noticed", [True, False], ids=["connection-refused", "silent"])
def test_peer_failure_reaches_all_nodes(cluster: VirtualCluster, is_noticed: bool) -> None:
    if is_noticed:
        called = get_lease_schedulers(cluster, 9)
        cluster.crash(9)
        for contact in called:
            core = cluster.cores[contact]
            cluster.apply_effects(contact, core.on_connection_refused(node_id(9), cluster.now))
    else:
        cluster.pause(9)
    others = set(ALL) - {9}
    took_s = cluster.run_until(
        lambda: all(cluster.get_state(n, 9) == "dead" for n in SCHEDULERS), 30
    )
    assert took_s < (2 if is_noticed else 10)
    took_s = cluster.run_until(lambda: all(cluster.get_state(n, 9) == "dead" for n in others), 30)
    assert took_s < 3
    if is_noticed:
        cluster.start(9, join=[1], roles=PEER)
    else:
        cluster.resume(9)
    assert cluster.run_until(lambda: cluster.is_converged(ALL), 30) < 10


@pytest.mark.slow
def test_peer_stays_alive_when_all_its_lease_schedulers_crash() -> None:
    cluster = VirtualCluster(seed=3)
    cluster.start_converged(8)
    for number in range(8, 12):
        cluster.start(number, join=[0], roles=PEER)
    cluster.run_until(lambda: cluster.is_converged(range(12)), 10)
    gone = cluster.cores[8].table.get_lease_schedulers(node_id(8))
    for number in range(8):
        if node_id(number) in gone:
            cluster.crash(number)
    assert cluster.run_until(lambda: cluster.is_converged(sorted(cluster.cores)), 60) < 3
    cluster.log.clear()
    cluster.run(60)
    dead = [e for _, _, e in cluster.log if isinstance(e, MemberChanged) and not e.member.is_live]
    assert dead == []


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [[0], []], ids=["seed", "known-addresses"])
def test_peer_rejoins_after_all_schedulers_are_replaced(
    seeds: list[int],
) -> None:
    """Simulate a laptop that is offline while the schedulers are reinstalled one by one."""
    cluster = VirtualCluster()
    cluster.start_converged(3)
    cluster.start(3, join=seeds, roles=PEER)
    if not seeds:
        cluster.start(0, join=[1, 3])
    cluster.run_until(lambda: cluster.is_converged(range(4)), 30)
    cluster.is_blocked = lambda one, other: 3 in (one, other)
    for number in range(3):
        cluster.crash(number)
        cluster.start(10 + number, join=[(number + 1) % 3], at=number)
        cluster.run(30)
    cluster.is_blocked = lambda _one, _other: False
    assert cluster.run_until(lambda: cluster.is_converged([3, 10, 11, 12]), 300) < 60


def test_leaving_peer_is_marked_left(cluster: VirtualCluster) -> None:
    core = cluster.cores[9]
    assert core.is_own_record_disseminated
    cluster.apply_effects(9, core.set_phase("left", cluster.now))
    assert core.is_own_record_disseminated
    cluster.crash(9)
    others = set(ALL) - {9}
    assert cluster.run_until(lambda: all(cluster.get_state(n, 9) == "left" for n in others), 10) < 5


def test_accusations_from_peers_are_ignored(cluster: VirtualCluster) -> None:
    victims = 1, 12
    for victim in victims:
        for liar in (9, 10, 11):
            incarnation = cluster.cores[victim].me.incarnation
            lie = sign_accusation(identity(liar), CLUSTER_ID, node_id(victim), incarnation, "dead")
            for number, core in cluster.cores.items():
                cluster.apply_effects(
                    number, core.merge_remote_state([], [lie], cluster.now, sender=node_id(liar))
                )
    cluster.run(30)
    assert not [effect for _, _, effect in cluster.log if isinstance(effect, MemberChanged)]


def test_lease_response_delivers_updates_without_push_pull(cluster: VirtualCluster) -> None:
    cluster.start(25, join=[0], roles=PEER)
    cluster.start(26, join=[0])
    assert cluster.run_until(lambda: cluster.is_converged(range(27)), 10) < 5
    cluster.run(10)
    compared = [
        n for _, n, effect in cluster.log if n in PEERS and isinstance(effect, StartPushPull)
    ]
    assert len(compared) <= 3, "of 20 peers"
    assert cluster.max_lease_response_bytes < 64 * 1024


def test_lease_response_does_not_introduce_dead_member(cluster: VirtualCluster) -> None:
    cluster.crash(9)
    survivors = [number for number in ALL if number != 9]
    assert cluster.run_until(lambda: cluster.is_converged(survivors), 10) < 10
    for number in range(25, 30):  # Their joins make the digests differ.
        cluster.start(number, join=[0], roles=PEER)
        cluster.run(0.5)
    cluster.run(5)
    assert {cluster.get_state(number, 9) for number in survivors} == {"dead"}
    assert {cluster.get_state(number, 9) for number in range(25, 30)} == {None}


def test_lease_scheduler_acks_indirect_ping_on_behalf_of_peer(cluster: VirtualCluster) -> None:
    cluster.run(5)
    contact = get_lease_schedulers(cluster, 9)[0]
    asker = next(number for number in SCHEDULERS if number != contact)
    asked = IndirectPing(
        cluster_id=CLUSTER_ID, sender=node_id(asker), sequence=7, target=node_id(9)
    )
    effects = cluster.cores[contact].handle_datagram(
        asked, make_profile(asker).address, cluster.now
    )
    (response,) = [effect for effect in effects if isinstance(effect, SendDatagram)]
    assert response.address == make_profile(asker).address
    assert isinstance(response.message, Ack)
    assert response.message.sequence == 7


def test_peer_starts_push_pull_after_three_digest_mismatches(
    cluster: VirtualCluster,
) -> None:
    core, contact = cluster.cores[9], node_id(get_lease_schedulers(cluster, 9)[0])

    def compares(digest: bytes) -> bool:
        response = LeaseRenewalResponse(digest=digest, is_known=True, records=(), accusations=())
        return StartPushPull(contact) in core.handle_lease_response(contact, response, cluster.now)

    same, other = core.table.digest(), bytes(16)
    found = [compares(digest) for digest in (other, other, same, other, other, other, other, other)]
    assert found == [False, False, False, False, False, True, False, False]


@pytest.mark.slow
def test_partitioned_peer_reports_isolation_and_recovers(cluster: VirtualCluster) -> None:
    core = cluster.cores[9]
    assert not core.is_isolated(cluster.now)
    cluster.is_blocked = lambda one, other: 9 in (one, other)
    cluster.run(9)
    assert not core.is_isolated(cluster.now)
    cluster.run(11)
    assert core.is_isolated(cluster.now)
    assert cluster.get_state(0, 9) == "dead"
    cluster.is_blocked = lambda _one, _other: False
    assert cluster.run_until(lambda: cluster.is_converged(ALL), 10) < 5
    assert not core.is_isolated(cluster.now)


def test_peer_does_not_retry_early_when_connections_are_refused(
    cluster: VirtualCluster,
) -> None:
    core = cluster.cores[9]
    for number in SCHEDULERS:
        assert core.on_connection_refused(node_id(number), cluster.now) == []
        assert core.on_port_unreachable(cluster.cores[number].me.address, cluster.now) == []
    assert cluster.now < core.next_timeout() < math.inf


def test_adding_peer_does_not_extend_other_leases() -> None:
    scheduler = make_profile(0).sign_record(identity(0), 1, "active")
    silent, new = (
        make_profile(n, roles=PEER).sign_record(identity(n), 1, "active") for n in (1, 2)
    )
    table = MemberTable(scheduler, random.Random(1))
    leases = LeaseTable(table, interval_s=1.0)
    table.put(silent)
    assert leases.find_expired(0.0) == []
    table.put(new)
    assert leases.find_expired(LEASE_DURATION_INTERVALS - 1.0) == []
    assert leases.find_expired(LEASE_DURATION_INTERVALS) == [silent.node_id]
