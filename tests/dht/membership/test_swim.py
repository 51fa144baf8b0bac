"""Tests for the SWIM state machine in a simulated cluster."""

import random
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossipcache.dht.membership.broadcast import (
    ENCRYPTION_OVERHEAD_BYTES,
    GOSSIP_PERIOD_INTERVALS,
    MAX_GOSSIP_BACKLOG,
)
from gossipcache.dht.membership.effects import (
    MemberChanged,
    MemberReaped,
    SendDatagram,
    StartPushPull,
    SwimEffect,
)
from gossipcache.dht.membership.member import (
    MAX_INCARNATION,
    MemberProfile,
    SavedMember,
    sign_accusation,
)
from gossipcache.dht.membership.prober import MAX_FORWARDED_PINGS
from gossipcache.dht.membership.swim import GOSSIP_FANOUT
from gossipcache.errors import NotPermitted
from gossipcache.model.ids import Address, NodeId
from gossipcache.protocol.codec import encode
from gossipcache.protocol.messages.membership import (
    Accusation,
    Ack,
    Gossip,
    IndirectPing,
    MemberPhase,
    Nack,
    Ping,
    Verdict,
)
from gossipcache.protocol.policy import Admission, sign_admission
from gossipcache.protocol.signing import Signed
from gossipcache.system.rate_limit import INVALID_SIGNATURE_COST, SIGNATURE_CHECK_BURST
from tests.dht.membership.harness import CLUSTER_ID, VirtualCluster, make_profile, make_swim_config
from tests.fakes.identities import identity, node_id

SOURCE_ADDRESS = Address("10.0.0.9", 9)


def make_gossip(sender: int, *, records: tuple[Signed, ...] = (), **fields: object) -> Gossip:
    return Gossip(cluster_id=CLUSTER_ID, sender=node_id(sender), records=records, **fields)  # type: ignore[arg-type]


def make_indirect_ping(sequence: int) -> IndirectPing:
    """Build a request from node 1 to ping node 2."""
    return IndirectPing(
        cluster_id=CLUSTER_ID, sender=node_id(1), sequence=sequence, target=node_id(2)
    )


def test_standalone_node_is_alive_and_sends_nothing() -> None:
    cluster = VirtualCluster()
    cluster.start(0)
    cluster.run(60)
    assert cluster.get_live_ids(0) == {node_id(0)}
    assert cluster.datagrams == 0


def test_cluster_converges_after_join() -> None:
    cluster = VirtualCluster()
    for number in range(20):
        cluster.start(number, join=[0] if number else [])
    assert cluster.run_until(lambda: cluster.is_converged(range(20)), limit_s=5) < 2


@pytest.mark.slow
def test_mass_join_through_one_seed_converges_quickly() -> None:
    cluster = VirtualCluster()
    for number in range(60):
        cluster.start(number, join=[0] if number else [])
    assert cluster.run_until(lambda: cluster.is_converged(range(60)), limit_s=5) < 3


def test_cluster_converges_with_chained_and_late_seeds() -> None:
    cluster = VirtualCluster()
    for number in range(1, 6):
        cluster.start(number, join=[number - 1])
    cluster.run(3)
    assert not cluster.is_converged(range(1, 6)) or 0 not in cluster.cores
    cluster.start(0)
    cluster.run_until(lambda: cluster.is_converged(range(6)), limit_s=20)


@pytest.mark.slow
def test_packet_loss_causes_no_false_deaths() -> None:
    cluster = VirtualCluster(loss=0.05)
    cluster.start_converged(10)
    cluster.log.clear()
    cluster.run(300)
    assert cluster.is_converged(range(10))
    buried = [e for _, _, e in cluster.log if isinstance(e, MemberChanged) and not e.member.is_live]
    assert buried == []


@pytest.mark.slow
def test_isolated_node_probes_many_members() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(16)
    cluster.is_blocked = lambda one, other: 0 in (one, other)
    cluster.run(60)
    cluster.log.clear()
    cluster.run(20)
    pings = [
        effect.message.target
        for _, number, effect in cluster.log
        if number == 0 and isinstance(effect, SendDatagram) and isinstance(effect.message, Ping)
    ]
    assert len(set(pings)) >= 6


def test_crashed_node_is_marked_dead_within_seconds() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(10)
    cluster.crash(7)
    alive = [number for number in range(10) if number != 7]
    assert cluster.run_until(lambda: cluster.is_converged(alive), limit_s=20) < 4
    assert {cluster.get_state(number, 7) for number in alive} == {"dead"}


def test_only_dead_verdicts_are_gossiped_after_death() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(10)
    member = cluster.cores[0].table.get(node_id(7))
    assert member is not None
    core = cluster.cores[0]
    claims: list[tuple[int, Verdict]] = [(1, "suspect"), (2, "dead"), (3, "dead")]
    for accuser, verdict in claims:
        claim = sign_accusation(
            identity(accuser), CLUSTER_ID, node_id(7), member.incarnation, verdict
        )
        core.handle_datagram(
            make_gossip(accuser, accusations=(claim,)), SOURCE_ADDRESS, cluster.now
        )
    assert cluster.get_state(0, 7) == "dead"
    _, accusations = core.state.queue.take_updates(10_000, 10)
    assert {one.verdict for one in accusations} == {"dead"}


def test_crash_is_detected_in_two_node_cluster() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(2)
    cluster.crash(1)
    assert cluster.run_until(lambda: cluster.get_state(0, 1) == "dead", limit_s=20) < 4


def test_unreachable_node_is_marked_dead_after_suspicion_timeout() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(10)
    cluster.is_blocked = lambda one, other: (one == 7) != (other == 7)
    took = cluster.run_until(lambda: cluster.is_converged(set(range(10)) - {7}), limit_s=30)
    assert 3 <= took < 13


def test_refused_connection_triggers_immediate_suspicion_and_probe() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(5)
    effects = cluster.cores[0].on_connection_refused(node_id(3), cluster.now)
    pings = [e for e in effects if isinstance(e, SendDatagram) and isinstance(e.message, Ping)]
    assert [ping.address for ping in pings] == [make_profile(3).address]
    assert cluster.get_state(0, 3) == "suspect"
    assert pings[0].message.accusations[0].accuser == node_id(0)
    cluster.apply_effects(0, effects)
    cluster.run(1)
    assert cluster.is_converged(range(5)), "it lives, and refuted"
    assert cluster.get_state(0, 3) == "alive"


def test_repeated_connection_refusals_are_rate_limited() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(5)
    cluster.apply_effects(0, cluster.cores[0].on_connection_refused(node_id(3), cluster.now))
    cluster.run(2)
    assert cluster.get_state(0, 3) == "alive"
    assert cluster.cores[0].on_connection_refused(node_id(3), cluster.now) == []
    cluster.run(4)
    assert cluster.cores[0].on_connection_refused(node_id(3), cluster.now) != []


def list_gossip_datagrams(effects: list[SwimEffect]) -> list[Gossip]:
    """Return the datagrams that are neither probes nor replies to probes."""
    messages = [effect.message for effect in effects if isinstance(effect, SendDatagram)]
    return [message for message in messages if type(message) is Gossip]


@pytest.mark.parametrize("is_round_scheduled", [False, True])
def test_refused_connection_is_gossiped_at_once_unless_round_is_scheduled(
    is_round_scheduled: bool,
) -> None:
    cluster = VirtualCluster()
    # In a smaller cluster, the probe alone uses up the transmissions of the accusation.
    cluster.start_converged(12)
    core = cluster.cores[0]
    if is_round_scheduled:
        joiner = make_profile(12).sign_record(identity(12), 1, "active")
        core.merge_remote_state([joiner.record], [], cluster.now)

    core.on_connection_refused(node_id(3), cluster.now)

    is_gossiped_at_once = bool(list_gossip_datagrams(core.handle_timeout(cluster.now)))
    assert is_gossiped_at_once != is_round_scheduled


@pytest.mark.parametrize(
    ("queued_count", "is_piggybacked"),
    [(MAX_GOSSIP_BACKLOG, True), (MAX_GOSSIP_BACKLOG + 1, False)],
)
def test_backlog_is_sent_only_in_gossip_rounds(queued_count: int, is_piggybacked: bool) -> None:
    cluster = VirtualCluster()
    cluster.start_converged(2)
    core = cluster.cores[0]
    for number in range(2, 2 + queued_count):
        joiner = make_profile(number).sign_record(identity(number), 1, "active")
        core.merge_remote_state([joiner.record], [], cluster.now)
    ping = Ping(
        cluster_id=CLUSTER_ID,
        sender=node_id(1),
        sequence=1,
        target=node_id(0),
        incarnation=cluster.cores[1].me.incarnation,
        view=core.table.short_digest(),
    )

    [reply] = core.handle_datagram(ping, SOURCE_ADDRESS, cluster.now)
    assert isinstance(reply, SendDatagram)
    assert bool(reply.message.records) == is_piggybacked

    cluster.log.clear()
    cluster.apply_effects(0, [reply])
    cluster.run(GOSSIP_PERIOD_INTERVALS * cluster.config.probe_interval_s)
    gossip = list_gossip_datagrams([effect for _, sender, effect in cluster.log if sender == 0])
    assert [bool(message.records) for message in gossip] == [True] * GOSSIP_FANOUT


def test_ping_to_peer_carries_no_updates_about_other_members() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(2)
    cluster.start(2, join=[0], roles=frozenset({"peer"}))
    cluster.run(5)
    core = cluster.cores[0]
    joiner = make_profile(3).sign_record(identity(3), 1, "active")
    core.merge_remote_state([joiner.record], [], cluster.now)

    effects = core.on_port_unreachable(make_profile(2).address, cluster.now)

    messages = [effect.message for effect in effects if isinstance(effect, SendDatagram)]
    carried = {type(message): message.records for message in messages}
    assert carried == {Ping: (), IndirectPing: (joiner.record,)}


def measure_health_score(cluster: VirtualCluster, number: int) -> int:
    """Return by how many probe intervals a core extends its probes. This cuts the core off."""
    core, target = cluster.cores[number], (number + 1) % 4
    now = cluster.now
    core.on_port_unreachable(make_profile(target).address, now)
    while cluster.get_state(number, target) == "alive":
        now = max(now, core.next_timeout())
        core.handle_timeout(now)
    return round((now - cluster.now) / cluster.config.probe_interval_s) - 1


@pytest.mark.parametrize("refutations", [1, 2])
def test_health_score_rises_once_per_refuted_incarnation(refutations: int) -> None:
    cluster = VirtualCluster()
    cluster.start_converged(10)
    core = cluster.cores[0]
    for _ in range(refutations):
        incarnation = core.me.incarnation
        for accuser in range(1, 9):
            claim = sign_accusation(identity(accuser), CLUSTER_ID, node_id(0), incarnation, "dead")
            core.handle_datagram(
                make_gossip(accuser, accusations=(claim,)), SOURCE_ADDRESS, cluster.now
            )
    assert measure_health_score(cluster, 0) == refutations


def test_datagram_from_dead_member_triggers_probe() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(5)
    cluster.crash(3)
    cluster.run_until(lambda: cluster.get_state(0, 3) == "dead", limit_s=20)
    cluster.run(3)
    effects = cluster.cores[0].handle_datagram(make_gossip(3), make_profile(3).address, cluster.now)
    (ping,) = [effect for effect in effects if isinstance(effect, SendDatagram)]
    assert isinstance(ping.message, Ping)
    assert ping.address == make_profile(3).address
    assert ping.message.accusations, "it can refute them"


def test_port_unreachable_triggers_probe_without_suspicion() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(5)
    effects = cluster.cores[0].on_port_unreachable(make_profile(3).address, cluster.now)
    assert any(isinstance(effect, SendDatagram) for effect in effects)
    assert cluster.get_state(0, 3) == "alive"


@pytest.mark.parametrize("seed", range(6))
def test_helpers_accuse_immediately_when_port_is_unreachable(seed: int) -> None:
    cluster = VirtualCluster(seed=seed)
    cluster.start_converged(8)
    cluster.crash(3)
    cluster.apply_effects(
        0, cluster.cores[0].on_port_unreachable(make_profile(3).address, cluster.now)
    )
    cluster.run(GOSSIP_PERIOD_INTERVALS * cluster.config.probe_interval_s + 0.05)
    # Whether one round of gossip brings the accusations back to node 0 is a matter of chance.
    accusers = {
        accusation.accuser
        for core in cluster.cores.values()
        for accusation in core.state.get_accusations(node_id(3))
    }
    assert node_id(0) in accusers
    assert len(accusers) >= 3
    cluster.run(1.5)
    assert cluster.is_converged(set(range(8)) - {3})


@pytest.mark.slow
def test_node_stays_alive_when_only_udp_is_blocked() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(8)
    cluster.firewalled = {3}
    cluster.log.clear()
    cluster.run(120)
    dead = [e for _, _, e in cluster.log if isinstance(e, MemberChanged) and not e.member.is_live]
    assert dead == []


def test_extend_suspicion_postpones_death() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(2)
    cluster.pause(1)
    cluster.run_until(lambda: cluster.get_state(0, 1) == "suspect", limit_s=10)
    for _ in range(60):
        cluster.cores[0].state.extend_suspicion(node_id(1), cluster.now)
        cluster.run(1)
    assert cluster.get_state(0, 1) == "suspect"


def test_node_learns_new_members_at_next_probe_when_udp_is_blocked() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(3)
    cluster.firewalled.add(2)
    cluster.start(3, join=[0])
    cluster.run_until(lambda: cluster.get_state(2, 3) == "alive", limit_s=3)


def test_quickly_restarted_node_is_never_marked_dead() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(8)
    cluster.log.clear()
    cluster.crash(3)
    cluster.apply_effects(
        0, cluster.cores[0].on_port_unreachable(make_profile(3).address, cluster.now)
    )
    cluster.run(0.05)
    cluster.start(3, join=[1])
    cluster.run(30)
    assert cluster.is_converged(range(8))
    dead = [e for _, _, e in cluster.log if isinstance(e, MemberChanged) and not e.member.is_live]
    assert dead == []


@pytest.mark.slow
def test_paused_node_rejoins_without_declaring_others_dead() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(6)
    cluster.pause(2)
    cluster.run(30)
    assert cluster.get_state(0, 2) == "dead"
    cluster.log.clear()
    cluster.resume(2)
    cluster.run_until(lambda: cluster.is_converged(range(6)), limit_s=15)
    buried_by_2 = [
        e for _, n, e in cluster.log
        if n == 2 and isinstance(e, MemberChanged) and e.member.state == "dead"
    ]  # fmt: skip
    assert buried_by_2 == []


def test_leaving_node_is_marked_left_and_can_rejoin() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(5)
    cluster.apply_effects(4, cluster.cores[4].set_phase("left", cluster.now))
    cluster.run_until(lambda: cluster.cores[4].is_own_record_disseminated, limit_s=3)
    cluster.crash(4)
    cluster.run(5)
    assert {cluster.get_state(number, 4) for number in range(4)} == {"left"}
    cluster.run(60)
    assert {cluster.get_state(number, 4) for number in range(4)} == {"left"}
    cluster.start(4, join=[1])
    cluster.run_until(lambda: cluster.is_converged(range(5)), limit_s=10)


def test_leave_is_final_when_phase_or_roles_change_afterwards() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(2)
    core = cluster.cores[1]
    cluster.apply_effects(1, core.set_phase("left", cluster.now))

    cluster.apply_effects(1, core.set_phase("active", cluster.now))
    cluster.apply_effects(1, core.update_roles(core.me.roles, cluster.now))
    cluster.run(2)

    assert cluster.get_state(0, 1) == "left"


def test_node_sends_nothing_after_leaving() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(3)
    cluster.start(3, join=[9])
    cluster.apply_effects(3, cluster.cores[3].set_phase("left", cluster.now))
    cluster.run(2)
    cluster.log.clear()
    cluster.run(60)
    assert not [effect for _, number, effect in cluster.log if number == 3]


@pytest.mark.slow
@pytest.mark.parametrize("halves", [((0, 1), (2, 3)), ((0,), (1, 2, 3, 4, 5))])
def test_long_partition_heals(
    halves: tuple[tuple[int, ...], tuple[int, ...]],
) -> None:
    cluster = VirtualCluster()
    cluster.start_converged(sum(map(len, halves)))
    cluster.is_blocked = lambda one, other: (one in halves[0]) != (other in halves[0])
    cluster.run(120)
    assert cluster.is_converged(halves[0])
    assert cluster.is_converged(halves[1])
    cluster.is_blocked = lambda _one, _other: False
    cluster.run_until(lambda: cluster.is_converged(range(len(cluster.cores))), limit_s=20)


def test_indirect_probes_mask_broken_link() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(6)
    cluster.is_blocked = lambda one, other: {one, other} == {0, 1}
    cluster.log.clear()
    cluster.run(120)
    changes = [effect for _, _, effect in cluster.log if isinstance(effect, MemberChanged)]
    assert changes == [], "helpers reach both, so nobody is even suspected"


def test_failed_probe_accuses_nobody_when_target_has_restarted() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(2)
    cluster.crash(1)
    cluster.run_until(lambda: cluster.get_state(0, 1) == "suspect", limit_s=5)
    cluster.log.clear()

    cluster.start(1, join=[0], port=7999)
    cluster.run(10)

    changes = [effect for _, _, effect in cluster.log if isinstance(effect, MemberChanged)]
    assert {change.member.state for change in changes} == {"alive"}


def test_restart_at_new_address_replaces_old_record() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(4)
    cluster.crash(3)
    cluster.run(0.5)
    cluster.start(3, join=[0], port=7999)
    cluster.run_until(lambda: cluster.is_converged(range(4)), limit_s=10)
    cluster.run(30)
    assert cluster.is_converged(range(4))
    for core in cluster.cores.values():
        member = core.table.get(node_id(3))
        assert member is not None
        assert member.address.port == 7999


def test_restart_raises_incarnation_when_clock_went_back() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(4)
    before = cluster.cores[3].me.incarnation
    cluster.crash(3)
    cluster.run(30)
    assert cluster.get_state(0, 3) == "dead"
    cluster.start(3, join=[0], wall=-100_000)
    cluster.run_until(lambda: cluster.is_converged(range(4)), limit_s=10)
    assert cluster.cores[3].me.incarnation > before


def test_cluster_converges_after_full_restart() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(6)
    for number in range(6):
        cluster.crash(number)
    for number in range(6):
        cluster.start(number, join=[(number + 1) % 6], wall=-1000 * number)
    cluster.run_until(lambda: cluster.is_converged(range(6)), limit_s=10)


@pytest.mark.slow
def test_rejoining_node_triggers_few_push_pulls() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(60)
    cluster.crash(3)
    cluster.run_until(lambda: all(cluster.get_state(one, 3) == "dead" for one in range(4, 60)), 20)
    cluster.log.clear()
    cluster.start(3, join=[0])
    cluster.run_until(lambda: cluster.is_converged(range(60)), limit_s=3)
    merging = {one for _, one, e in cluster.log if e == StartPushPull(node_id(3))}
    assert 0 < len(merging) < 30


@pytest.mark.slow
def test_dead_member_is_reaped_after_ttl() -> None:
    cluster = VirtualCluster(config=make_swim_config(dead_member_ttl_s=100.0))
    cluster.start_converged(4)
    cluster.crash(3)
    cluster.run(90)
    assert cluster.get_state(0, 3) == "dead"
    cluster.run(30)
    assert [cluster.get_state(number, 3) for number in range(3)] == [None, None, None]
    cluster.run(200)
    assert [cluster.get_state(number, 3) for number in range(3)] == [None, None, None]


def test_revived_member_is_not_reaped() -> None:
    cluster = VirtualCluster(config=make_swim_config(dead_member_ttl_s=100.0))
    cluster.start_converged(3)
    cluster.pause(2)
    cluster.run_until(lambda: cluster.get_state(0, 2) == "dead", limit_s=60)
    cluster.resume(2)
    cluster.run(200)
    assert cluster.is_converged(range(3))
    assert not [effect for _, _, effect in cluster.log if isinstance(effect, MemberReaped)]


def test_revoked_dead_member_is_reaped_only_once() -> None:
    revoked: set[NodeId] = set()

    def grant(node: NodeId, claimed: frozenset[str], _admission: bytes) -> frozenset[str]:
        if node in revoked:
            raise NotPermitted("revoked")
        return claimed

    cluster = VirtualCluster(
        config=make_swim_config(dead_member_ttl_s=100.0), authorize_roles=grant
    )
    cluster.start_converged(3)
    cluster.crash(2)
    cluster.run_until(lambda: cluster.get_state(0, 2) == "dead", limit_s=60)
    revoked.add(node_id(2))
    cluster.apply_effects(0, cluster.cores[0].reauthorize_members(cluster.now))
    cluster.run(200)
    assert cluster.get_state(0, 2) is None


def test_isolated_node_retries_saved_members_indefinitely() -> None:
    cluster = VirtualCluster(config=make_swim_config(dead_member_ttl_s=100.0))
    cluster.start(
        0, last_members=(SavedMember(node_id(1), (make_profile(1).address,), state="alive"),)
    )
    cluster.run(200)
    cluster.start(1)
    assert cluster.run_until(lambda: cluster.is_converged(range(2)), limit_s=10) < 3


def test_member_can_be_suspected_again_after_refuting() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(4)
    core = cluster.cores[0]
    for _ in range(2):
        accused = core.table.get(node_id(3))
        assert accused is not None
        doubt = sign_accusation(identity(1), CLUSTER_ID, node_id(3), accused.incarnation, "suspect")
        cluster.apply_effects(
            0,
            core.handle_datagram(make_gossip(1, accusations=(doubt,)), SOURCE_ADDRESS, cluster.now),
        )
        assert cluster.get_state(0, 3) == "suspect"
        cluster.run_until(lambda: cluster.get_state(0, 3) == "alive", limit_s=5)


def test_member_refutes_back_to_back_suspicions() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(4)
    core = cluster.cores[3]
    for _ in range(2):
        doubted = core.me.incarnation
        doubt = sign_accusation(identity(1), CLUSTER_ID, node_id(3), doubted, "suspect")
        cluster.apply_effects(
            3,
            core.handle_datagram(make_gossip(1, accusations=(doubt,)), SOURCE_ADDRESS, cluster.now),
        )
    cluster.run(GOSSIP_PERIOD_INTERVALS * cluster.config.probe_interval_s)
    assert core.me.incarnation > doubted


def test_node_refutes_old_record_with_same_incarnation() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(4)
    core = cluster.cores[3]
    earlier = make_profile(3, port=7999).sign_record(identity(3), core.me.incarnation, "active")
    cluster.apply_effects(3, core.merge_remote_state([earlier.record], [], cluster.now))
    assert core.me.incarnation > earlier.incarnation


def test_leave_is_gossiped_immediately() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(4)
    core = cluster.cores[3]
    core.set_phase("left", cluster.now)
    assert core.next_timeout() == cluster.now


@pytest.mark.slow
def test_datagrams_never_exceed_size_limit() -> None:
    cluster = VirtualCluster(loss=0.2)
    long_name = MemberProfile(
        CLUSTER_ID, "ñ" * 100, Address("2001:db8:1111:2222:3333:4444:5555:6666", 65535), frozenset()
    )
    member = long_name.sign_record(identity(99), 2**62, "joining")
    for number in range(12):
        cluster.start(number, join=[0] if number else [])
        cluster.apply_effects(
            number, cluster.cores[number].merge_remote_state([member.record], [], cluster.now)
        )
    for number in range(4):
        cluster.run(3)
        cluster.crash(number)
    cluster.run(30)
    assert 800 < cluster.max_datagram_bytes + ENCRYPTION_OVERHEAD_BYTES <= 1400


@pytest.mark.parametrize("suspects", [range(3, 10), range(3, 20)], ids=["full", "backlogged"])
def test_ping_to_suspect_includes_its_accusations_within_size_limit(suspects: range) -> None:
    cluster = VirtualCluster()
    cluster.start_converged(20)
    core = cluster.cores[0]
    doubts = []
    for accuser in (1, 2):
        for subject in suspects:
            member = core.table.get(node_id(subject))
            assert member is not None
            doubts.append(
                sign_accusation(
                    identity(accuser), CLUSTER_ID, member.node_id, member.incarnation, "suspect"
                )
            )
    core.handle_datagram(make_gossip(1, accusations=tuple(doubts)), SOURCE_ADDRESS, cluster.now)
    for subject in suspects:
        for effect in core.on_connection_refused(node_id(subject), cluster.now):
            if isinstance(effect, SendDatagram) and isinstance(effect.message, Ping):
                told = [one.subject for one in effect.message.accusations[:2]]
                assert told == [effect.message.target] * 2
                assert len(encode(effect.message)) + ENCRYPTION_OVERHEAD_BYTES <= 1400


def test_suspected_node_slows_its_probes() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(6)
    core = cluster.cores[3]
    doubt = sign_accusation(identity(1), CLUSTER_ID, node_id(3), core.me.incarnation, "suspect")
    cluster.apply_effects(
        3, core.handle_datagram(make_gossip(1, accusations=(doubt,)), SOURCE_ADDRESS, cluster.now)
    )
    cluster.log.clear()
    cluster.run(3)
    pings = [
        effect
        for _, number, effect in cluster.log
        if number == 3 and isinstance(effect, SendDatagram) and isinstance(effect.message, Ping)
    ]
    assert len(pings) == 2, "the answer to its first ping comes after two seconds, not one"


def test_probing_dead_member_does_not_raise_health_score() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(5)
    cluster.pause(4)
    cluster.run_until(lambda: cluster.get_state(0, 4) == "suspect", limit_s=10)
    cluster.run(1)
    assert [measure_health_score(cluster, number) for number in range(4)] == [0] * 4


def test_duplicate_nacks_do_not_change_health_score() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(5)
    cluster.pause(4)
    core = cluster.cores[0]
    effects = core.on_port_unreachable(make_profile(4).address, cluster.now)
    sent = [effect.message for effect in effects if isinstance(effect, SendDatagram)]
    (sequence,) = {message.sequence for message in sent if isinstance(message, IndirectPing)}
    for helper in (1, 2, 3) * 5:
        nack = Nack(cluster_id=CLUSTER_ID, sender=node_id(helper), sequence=sequence)
        cluster.apply_effects(
            0, core.handle_datagram(nack, make_profile(helper).address, cluster.now)
        )
    cluster.run(2)
    assert measure_health_score(cluster, 0) == 0


def test_idle_cluster_sends_only_pings_and_acks() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(10)
    cluster.run(30)
    cluster.datagrams = 0
    cluster.run(60)
    assert cluster.datagrams <= 60 * 10 * 2 * 1.2, "one ping and one ack a node and second"


# Malicious input


def test_forged_record_is_dropped_and_counted() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(3)
    core = cluster.cores[0]
    genuine = (
        make_profile(2, port=6666)
        .sign_record(identity(1), core.me.incarnation + 99, "active")
        .record
    )
    forged = Signed(genuine.payload, identity(2).public_key, genuine.signature)
    cluster.apply_effects(
        0, core.handle_datagram(make_gossip(1, records=(forged,)), SOURCE_ADDRESS, cluster.now)
    )
    assert cluster.metrics.value("gossip_invalid_signatures") == 1
    held = core.table.get(node_id(2))
    assert held is not None
    assert held.address == make_profile(2).address


@pytest.mark.parametrize("is_newer", [False, True])
def test_ack_goes_to_source_address_only_when_sender_has_newer_record(is_newer: bool) -> None:
    cluster = VirtualCluster()
    cluster.start_converged(3)
    cluster.run(10)
    core = cluster.cores[0]
    asker = core.table.get(node_id(1))
    assert asker is not None
    ping = Ping(
        cluster_id=CLUSTER_ID,
        sender=node_id(1),
        sequence=7,
        target=node_id(0),
        incarnation=asker.incarnation + is_newer,
        view=core.table.short_digest(),
    )
    (answer,) = core.handle_datagram(ping, SOURCE_ADDRESS, cluster.now)
    assert isinstance(answer, SendDatagram)
    assert isinstance(answer.message, Ack)
    assert answer.address == (SOURCE_ADDRESS if is_newer else asker.address)


def test_ack_to_unknown_sender_carries_no_gossip() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(3)
    core = cluster.cores[0]
    core.set_phase("joining", cluster.now)
    ping = Ping(
        cluster_id=CLUSTER_ID,
        sender=node_id(9),
        sequence=7,
        target=node_id(0),
        incarnation=1,
        view=bytes(8),
    )
    for _ in range(100):
        answer = core.handle_datagram(ping, SOURCE_ADDRESS, cluster.now)[0]
        assert isinstance(answer, SendDatagram)
        assert answer.address == SOURCE_ADDRESS
        assert not answer.message.records
    assert core.state.queue.has_record(node_id(0))


def test_record_or_datagram_from_another_cluster_is_dropped() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(2)
    core = cluster.cores[0]
    stranger = MemberProfile(b"another!", "x", SOURCE_ADDRESS, frozenset()).sign_record(
        identity(9), 1, "active"
    )
    core.handle_datagram(make_gossip(1, records=(stranger.record,)), SOURCE_ADDRESS, cluster.now)
    assert core.table.get(node_id(9)) is None
    assert (
        core.handle_datagram(Gossip(cluster_id=b"another!", sender=node_id(1)), SOURCE_ADDRESS, 0)
        == []
    )
    assert cluster.metrics.value("gossip_cluster_mismatches") == 1


def test_forged_accusation_is_dropped_and_counted() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(4)
    core = cluster.cores[0]
    held = core.table.get(node_id(3))
    assert held is not None
    true = sign_accusation(identity(1), CLUSTER_ID, held.node_id, held.incarnation, "dead")
    forged = Accusation(true.subject, true.incarnation, true.verdict, node_id(2), true.signature)
    core.handle_datagram(make_gossip(1, accusations=(forged,)), SOURCE_ADDRESS, cluster.now)
    assert cluster.metrics.value("gossip_invalid_signatures") == 1
    assert cluster.get_state(0, 3) == "alive"


def test_signature_rate_limit_affects_only_sender_of_forgeries() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(4)
    core = cluster.cores[0]
    held = core.table.get(node_id(3))
    assert held is not None
    forged = Accusation(held.node_id, held.incarnation, "dead", node_id(2), bytes(64))
    lies = make_gossip(
        1, accusations=(forged,) * (SIGNATURE_CHECK_BURST // INVALID_SIGNATURE_COST + 1)
    )
    core.handle_datagram(lies, make_profile(1).address, cluster.now)
    assert cluster.metrics.value("gossip_rate_limited") == 1
    newcomers = [
        make_profile(number).sign_record(identity(number), 5, "active") for number in (8, 9)
    ]
    for sender, newcomer in zip((1, 2), newcomers, strict=True):
        news = make_gossip(sender, records=(newcomer.record,))
        core.handle_datagram(news, make_profile(sender).address, cluster.now)
    assert cluster.get_state(0, 8) is None
    assert cluster.get_state(0, 9) == "alive"


def test_single_malicious_member_cannot_mark_node_dead() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(6)
    cluster.log.clear()
    for _round in range(20):
        for observer in range(6):
            held = cluster.cores[observer].table.get(node_id(3))
            assert held is not None
            lie = sign_accusation(identity(5), CLUSTER_ID, held.node_id, held.incarnation, "dead")
            core = cluster.cores[observer]
            if observer != 5:
                message = make_gossip(5, accusations=(lie, lie))
                cluster.apply_effects(
                    observer, core.handle_datagram(message, SOURCE_ADDRESS, cluster.now)
                )
        cluster.run(1)
    cluster.run(5)
    assert cluster.is_converged(range(6))
    dead = [e for _, _, e in cluster.log if isinstance(e, MemberChanged) and not e.member.is_live]
    assert dead == []


def test_accusation_with_future_incarnation_is_ignored() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(4)
    core = cluster.cores[3]
    before = core.me
    lie = sign_accusation(identity(1), CLUSTER_ID, node_id(3), 2**63 - 1, "dead")
    for observer in range(4):
        core = cluster.cores[observer]
        cluster.apply_effects(
            observer,
            core.handle_datagram(make_gossip(1, accusations=(lie,)), SOURCE_ADDRESS, cluster.now),
        )
    assert cluster.cores[3].me == before
    assert cluster.is_converged(range(4))


@pytest.mark.parametrize(("sender", "state"), [(77, "suspect"), (1, "alive")])
def test_ack_from_unrelated_node_is_ignored(sender: int, state: str) -> None:
    cluster = VirtualCluster()
    cluster.start_converged(3)
    core = cluster.cores[0]
    effects = core.on_port_unreachable(make_profile(1).address, cluster.now)
    ping = next(e.message for e in effects if isinstance(e, SendDatagram))
    assert isinstance(ping, Ping)
    ack = Ack(cluster_id=CLUSTER_ID, sender=node_id(sender), sequence=ping.sequence)
    core.handle_datagram(ack, SOURCE_ADDRESS, cluster.now)
    deadline = cluster.now + cluster.config.probe_interval_s
    while (due := core.next_timeout()) <= deadline:
        core.handle_timeout(due)
    assert cluster.get_state(0, 1) == state


def test_member_table_size_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossipcache.dht.membership.state.MAX_MEMBERS", 10)
    cluster = VirtualCluster()
    core = cluster.start(0)
    records = tuple(
        make_profile(n).sign_record(identity(n), 5, "active").record for n in range(1, 30)
    )
    core.merge_remote_state(records, [], cluster.now)
    assert len(core.table) == 10
    assert cluster.metrics.value("members_over_limit") == 20


def test_one_invite_cannot_fill_member_table(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossipcache.dht.membership.state.MAX_MEMBERS", 40)
    cluster = VirtualCluster()
    core = cluster.start(0)
    for invite, numbers, places in ((b"12345", range(1, 40), 30), (b"other", range(40, 50), 9)):
        before = len(core.table)
        for number in numbers:
            admission = Admission(CLUSTER_ID, node_id(number), ("peer",), invite)
            admitted = replace(
                make_profile(number), admission=sign_admission(admission, identity(0))
            )
            core.merge_remote_state(
                [admitted.sign_record(identity(number), 5, "active").record], [], cluster.now
            )
        assert len(core.table) == before + places


def test_reaping_member_frees_its_invite_quota(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("gossipcache.dht.membership.state.MAX_MEMBERS", 8)
    cluster = VirtualCluster(config=make_swim_config(dead_member_ttl_s=10.0))
    core = cluster.start(0)

    def say(number: int, incarnation: int, phase: MemberPhase) -> None:
        admission = Admission(CLUSTER_ID, node_id(number), ("peer",), b"12345")
        own = replace(make_profile(number), admission=sign_admission(admission, identity(0)))
        record = own.sign_record(identity(number), incarnation, phase).record
        cluster.apply_effects(0, core.merge_remote_state([record], [], cluster.now))

    for number in range(1, 8):
        say(number, 5, "active")
    assert len(core.table) == 1 + 6, "three quarters of all places"
    for number in (1, 2):
        say(number, 6, "active")
        say(number, 7, "left")
    cluster.run(11)
    for number in range(11, 15):
        say(number, 5, "active")
    assert len(core.table) == 1 + 6
    assert cluster.get_state(0, 12) == "alive"


def test_node_survives_own_record_with_max_incarnation() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(3)
    core = cluster.cores[2]
    last = make_profile(2, port=7777).sign_record(identity(2), MAX_INCARNATION, "active").record
    before = core.me
    cluster.apply_effects(
        2, core.handle_datagram(make_gossip(1, records=(last,)), SOURCE_ADDRESS, cluster.now)
    )
    assert core.me == before


def test_helper_slot_is_freed_when_target_acks() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(3)
    for sequence in range(MAX_FORWARDED_PINGS + 1):
        effects = cluster.cores[0].handle_datagram(
            make_indirect_ping(sequence), make_profile(1).address, cluster.now
        )
        (sent,) = [effect.message for effect in effects if isinstance(effect, SendDatagram)]
        assert isinstance(sent, Ping)
        cluster.apply_effects(0, effects)
        cluster.run(0.01)


def test_concurrent_helpers_are_limited() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(3)
    core = cluster.cores[0]

    def helps(sequence: int) -> bool:
        effects = core.handle_datagram(
            make_indirect_ping(sequence), make_profile(1).address, cluster.now
        )
        kinds = [type(effect.message) for effect in effects if isinstance(effect, SendDatagram)]
        assert kinds in ([Ping], [Nack])
        return kinds == [Ping]

    assert sum(map(helps, range(MAX_FORWARDED_PINGS + 10))) == MAX_FORWARDED_PINGS
    cluster.apply_effects(0, core.handle_timeout(cluster.now))
    cluster.run(1)
    assert helps(1), "the others are over"


def test_refutations_are_rate_limited_when_key_is_duplicated() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(3)
    clone = make_profile(2, port=7777)
    core = cluster.cores[2]
    for _step in range(200):
        record = clone.sign_record(identity(2), core.me.incarnation + 1, "active").record
        cluster.apply_effects(
            2, core.handle_datagram(make_gossip(1, records=(record,)), SOURCE_ADDRESS, cluster.now)
        )
        cluster.run(0.01)
    assert cluster.metrics.value("gossip_refutations") <= 2 / 0.2 + 2


# Properties


@pytest.mark.slow
@settings(max_examples=12)
@given(st.integers(0, 10_000))
def test_cluster_converges_after_random_faults(seed: int) -> None:
    rng = random.Random(seed)
    cluster = VirtualCluster(seed=seed, loss=rng.choice([0, 0.02, 0.1]))
    count = rng.randint(3, 8)
    for number in range(count):
        cluster.start(number, join=[0, 1])
    seen: dict[tuple[int, int], int] = {}
    for _step in range(rng.randint(1, 6)):
        victim = rng.randrange(count)
        match rng.randrange(4):
            case 0 if victim in cluster.cores and len(cluster.cores) > 2:
                cluster.crash(victim)
                seen = {pair: inc for pair, inc in seen.items() if pair[0] != victim}
            case 1 if victim not in cluster.cores:
                cluster.start(victim, join=[0, 1], wall=rng.choice([0, -5000]))
            case 2:
                cluster.is_blocked = lambda one, other, it=victim: (one == it) != (other == it)  # type: ignore[misc]
            case _:
                cluster.is_blocked = lambda _one, _other: False
        for _second in range(rng.randint(1, 30)):
            cluster.run(1)
            for observer, core in cluster.cores.items():
                for subject in range(count):
                    member = core.table.get(node_id(subject))
                    if member is not None:
                        pair = observer, subject
                        assert member.incarnation >= seen.get(pair, 0), "never back"
                        seen[pair] = member.incarnation
    cluster.is_blocked = lambda _one, _other: False
    for number in (0, 1):
        if number not in cluster.cores:
            cluster.start(number, join=[0, 1])
    cluster.run_until(lambda: cluster.is_converged(cluster.cores), limit_s=90)


def test_simulation_is_deterministic() -> None:
    def history() -> list[str]:
        cluster = VirtualCluster(seed=7, loss=0.1)
        cluster.start_converged(6)
        cluster.crash(2)
        cluster.run(20)
        return [repr(entry) for entry in cluster.log]

    assert history() == history()


def test_late_timer_extends_probe_deadline() -> None:
    """When the event loop stalls, the ack may already be waiting in the socket buffer."""
    cluster = VirtualCluster()
    cluster.start_converged(5)
    core, now = cluster.cores[0], cluster.now
    effects: list[SwimEffect] = []
    while not any(isinstance(getattr(e, "message", None), Ping) for e in effects):
        now = core.next_timeout()
        effects = core.handle_timeout(now)
    core.handle_timeout(now + 0.5)
    # A punctual timer would fail the probe one second after the ping.
    late = core.handle_timeout(now + 1.2)
    assert not any(isinstance(effect, MemberChanged) for effect in late)
    then = core.handle_timeout(now + 2.5)
    assert any(isinstance(effect, MemberChanged) for effect in then), "but it does go on"


def test_address_change_propagates_without_restart() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(8)
    cluster.log.clear()
    cluster.change_address(3, port=7999)
    moved = make_profile(3, 7999).address

    def is_known() -> bool:
        found = [core.table.get(node_id(3)) for core in cluster.cores.values()]
        return all(member is not None and member.address == moved for member in found)

    assert cluster.run_until(is_known, 5) < 2
    cluster.run(30)
    assert cluster.is_converged(range(8))
    dead = [e for _, _, e in cluster.log if isinstance(e, MemberChanged) and not e.member.is_live]
    assert dead == []


@pytest.mark.slow
def test_repeated_partitions_heal_equally_fast() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(8)
    for _round in range(3):
        cluster.is_blocked = lambda one, other: (one < 3) != (other < 3)
        cluster.run(60)
        cluster.is_blocked = lambda _one, _other: False
        cluster.run_until(lambda: cluster.is_converged(range(8)), limit_s=15)


@pytest.mark.slow
def test_single_malicious_member_cannot_suppress_refutation() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(6)
    core = cluster.cores[3]
    cluster.log.clear()
    for _round in range(40):
        lie = sign_accusation(identity(5), CLUSTER_ID, node_id(3), core.me.incarnation, "dead")
        for observer in (0, 1, 2, 3, 4):
            message = make_gossip(5, accusations=(lie,))
            cluster.apply_effects(
                observer,
                cluster.cores[observer].handle_datagram(message, SOURCE_ADDRESS, cluster.now),
            )
        cluster.run(1)
    dead = [e for _, _, e in cluster.log if isinstance(e, MemberChanged) and not e.member.is_live]
    assert dead == []
