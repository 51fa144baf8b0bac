"""Tests for the ordering, retransmission and invalidation of gossip broadcasts."""

import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossipcache.dht.membership.broadcast import BroadcastQueue, max_encoded_size, retransmit_limit
from gossipcache.dht.membership.member import sign_accusation
from gossipcache.protocol.codec import encode
from gossipcache.protocol.signing import Signed
from tests.dht.membership.harness import CLUSTER_ID, make_profile
from tests.fakes.identities import identity, node_id


def make_record(number: int, incarnation: int = 1) -> Signed:
    return make_profile(number).sign_record(identity(number), incarnation, "active").record


def test_queue_prefers_least_transmitted_then_newest() -> None:
    queue = BroadcastQueue()
    for number in range(3):
        queue.add_record(node_id(number), make_record(number))
    room = max_encoded_size(make_record(0)) + 10
    taken = [queue.take_updates(room, max_transmits=2)[0] for _ in range(7)]
    order = [[make_record(2)], [make_record(1)], [make_record(0)]]
    assert taken == [*order, *order, []]
    assert queue.count == 0


def test_update_is_deferred_when_datagram_is_full() -> None:
    queue = BroadcastQueue()
    lie = sign_accusation(identity(2), CLUSTER_ID, node_id(1), 1, "suspect")
    queue.add_accusation(lie)
    queue.add_record(node_id(0), make_record(0))
    assert queue.take_updates(max_encoded_size(lie), max_transmits=1) == ([], [lie])
    assert queue.take_updates(1000, max_transmits=1) == ([make_record(0)], [])


def test_new_record_invalidates_only_updates_about_same_member() -> None:
    queue = BroadcastQueue()
    lie = sign_accusation(identity(2), CLUSTER_ID, node_id(0), 1, "suspect")
    other = sign_accusation(identity(2), CLUSTER_ID, node_id(1), 1, "suspect")
    queue.add_record(node_id(0), make_record(0))
    queue.add_accusation(lie)
    queue.add_accusation(other)
    queue.add_record(node_id(0), make_record(0, incarnation=2))
    assert queue.take_updates(1000, max_transmits=3) == ([make_record(0, incarnation=2)], [other])


def test_dead_verdict_replaces_suspect_verdict_from_same_accuser() -> None:
    queue = BroadcastQueue()
    suspect = sign_accusation(identity(2), CLUSTER_ID, node_id(0), 1, "suspect")
    dead = sign_accusation(identity(2), CLUSTER_ID, node_id(0), 1, "dead")
    queue.add_accusation(suspect)
    queue.add_accusation(dead)
    assert queue.take_updates(1000, max_transmits=3) == ([], [dead])
    assert queue.count == 1


def test_echoes_reduce_retransmissions_down_to_minimum() -> None:
    queue = BroadcastQueue()
    queue.add_record(node_id(0), make_record(0))
    assert not queue.record_duplicate(make_record(1))
    sent = 0
    while queue.count:
        sent += len(queue.take_updates(1000, max_transmits=12)[0])
        for _ in range(50):
            queue.record_duplicate(make_record(0))
    assert sent == 9
    assert not queue.record_duplicate(make_record(0))


def test_queue_releases_update_when_discarded_without_being_taken() -> None:
    queue, record = BroadcastQueue(), make_record(0)
    references = sys.getrefcount(record)
    queue.add_record(node_id(0), record)
    queue.discard_all_except(node_id(1))
    assert sys.getrefcount(record) == references


def test_discard_suspicions_keeps_dead_verdicts() -> None:
    queue = BroadcastQueue()
    suspect = sign_accusation(identity(1), CLUSTER_ID, node_id(0), 1, "suspect")
    dead = sign_accusation(identity(2), CLUSTER_ID, node_id(0), 1, "dead")
    queue.add_accusation(suspect)
    queue.add_accusation(dead)
    queue.discard_suspicions(node_id(0))
    assert queue.take_updates(1000, max_transmits=3) == ([], [dead])
    assert queue.count == 1


def test_max_encoded_size_is_upper_bound() -> None:
    accusation = sign_accusation(identity(2), CLUSTER_ID, node_id(0), 2**63 - 1, "suspect")
    assert len(encode(make_record(1, 2**62))) <= max_encoded_size(make_record(1, 2**62))
    assert len(encode(accusation)) == max_encoded_size(accusation)


def test_retransmit_limit_grows_logarithmically() -> None:
    assert [retransmit_limit(count) for count in (1, 2, 9, 99, 999)] == [2, 2, 4, 8, 12]


@pytest.mark.slow
@settings(max_examples=50)
@given(
    st.lists(st.tuples(st.integers(0, 5), st.booleans()), max_size=30),
    st.integers(100, 700),
    st.integers(1, 4),
)
def test_each_update_is_sent_exactly_max_transmits_times(
    updates: list[tuple[int, bool]], budget_bytes: int, limit: int
) -> None:
    queue = BroadcastQueue()
    current: dict[tuple[int, bool], object] = {}
    for number, is_record in updates:
        if is_record:
            current.pop((number, False), None)
            queue.add_record(node_id(number), make_record(number))
            current[number, True] = make_record(number)
        else:
            accusation = sign_accusation(identity(9), CLUSTER_ID, node_id(number), 1, "suspect")
            queue.add_accusation(accusation)
            current[number, False] = accusation
    assert queue.count == len(current)
    taken: list[object] = []
    for _ in range(200):
        records, accusations = queue.take_updates(budget_bytes, limit)
        sizes = [*map(max_encoded_size, records), *map(max_encoded_size, accusations)]
        assert sum(sizes) <= budget_bytes
        taken += [*records, *accusations]
    fitting = [item for item in current.values() if max_encoded_size(item) <= budget_bytes]  # type: ignore[arg-type]
    assert all(taken.count(item) == limit for item in fitting)
