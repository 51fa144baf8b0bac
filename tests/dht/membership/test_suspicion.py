"""Tests for suspicion timeouts and the quorum needed to declare a member dead."""

import pytest

from gossipcache.dht.membership.suspicion import Suspicion
from gossipcache.model.config import SwimConfig
from gossipcache.protocol.messages.membership import Accusation, Verdict
from tests.fakes.identities import node_id


def make_accusation(accuser: int, verdict: Verdict = "suspect") -> Accusation:
    return Accusation(node_id(0), 1, verdict, node_id(accuser), bytes(64))


def test_each_accuser_shortens_timeout_down_to_minimum() -> None:
    suspicion = Suspicion(SwimConfig(), live_count=10, now=100)
    deadlines = []
    for accuser in range(1, 5):
        suspicion.add(make_accusation(accuser))
        deadlines.append(suspicion.compute_deadline())
    assert deadlines == [112.0, pytest.approx(107.5), pytest.approx(104.87, abs=0.01), 103.0]


def test_timeout_is_minimal_when_no_member_can_confirm() -> None:
    suspicion = Suspicion(SwimConfig(), live_count=2, now=100)
    suspicion.add(make_accusation(1))
    assert suspicion.compute_deadline() == 103


def test_refusal_shortens_timeout_to_one_probe_interval_until_restarted() -> None:
    suspicion = Suspicion(SwimConfig(), live_count=10, now=100)
    suspicion.add(make_accusation(1))
    suspicion.record_connection_refused(101)
    suspicion.record_connection_refused(102)
    assert suspicion.compute_deadline() == 102
    suspicion.restart_timeout(101.5)
    assert suspicion.compute_deadline() == 113.5, "all the time anew"


def test_each_accuser_shortens_timeout_after_refusal() -> None:
    suspicion = Suspicion(SwimConfig(), live_count=10, now=100)
    suspicion.add(make_accusation(1))
    suspicion.record_connection_refused(100)
    deadlines = [suspicion.compute_deadline()]
    for accuser in (2, 3, 4, 5):
        suspicion.add(make_accusation(accuser))
        deadlines.append(suspicion.compute_deadline())
    assert deadlines == pytest.approx([101, 100.5, 100 + 1 / 3, 100.25, 100.25])


def test_only_accusers_schedule_final_probe() -> None:
    suspicion = Suspicion(SwimConfig(), live_count=10, now=100)
    suspicion.add(make_accusation(1))
    assert suspicion.next_timeout(node_id(1)) == suspicion.compute_deadline() - 1
    assert suspicion.next_timeout(node_id(2)) == suspicion.compute_deadline()
    suspicion.record_final_probe(111)
    assert suspicion.is_final_probe_sent
    assert suspicion.next_timeout(node_id(1)) == suspicion.compute_deadline() == 112
    suspicion.restart_timeout(111.5)
    assert not suspicion.is_final_probe_sent


def test_duplicate_and_surplus_accusations_are_not_informative() -> None:
    suspicion = Suspicion(SwimConfig(), live_count=100, now=0)
    for accuser in range(1, 5):
        assert suspicion.needs_accusation(make_accusation(accuser))
        suspicion.add(make_accusation(accuser))
        assert not suspicion.needs_accusation(make_accusation(accuser))
    assert not suspicion.needs_accusation(make_accusation(5))
    assert suspicion.needs_accusation(make_accusation(5, "dead"))


def test_death_quorum_requires_two_dead_verdicts_for_bystander() -> None:
    suspicion = Suspicion(SwimConfig(), live_count=10, now=0)
    me = node_id(9)
    suspicion.add(make_accusation(1, "dead"))
    suspicion.add(make_accusation(2))
    assert not suspicion.has_death_quorum(me)
    suspicion.add(make_accusation(2, "dead"))
    assert suspicion.has_death_quorum(me)
    assert suspicion.accusations[0].verdict == "dead"


def test_death_quorum_counts_own_suspicion() -> None:
    suspicion = Suspicion(SwimConfig(), live_count=10, now=0)
    suspicion.add(make_accusation(9))
    assert not suspicion.has_death_quorum(node_id(9))
    suspicion.add(make_accusation(1, "dead"))
    assert suspicion.has_death_quorum(node_id(9))


def test_death_quorum_requires_two_distinct_accusers() -> None:
    suspicion = Suspicion(SwimConfig(), live_count=10, now=0)
    suspicion.add(make_accusation(9, "dead"))
    assert not suspicion.has_death_quorum(node_id(9))
