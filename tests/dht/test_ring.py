"""Tests for the consistent hash ring."""

import hashlib
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossipcache.dht.ring import Ring
from gossipcache.model.ids import NodeId, TaskId


def node(number: int) -> NodeId:
    return NodeId(hashlib.blake2b(b"node %d" % number, digest_size=16).digest())


def tasks(count: int) -> list[TaskId]:
    return [TaskId(hashlib.blake2b(b"task %d" % n, digest_size=32).digest()) for n in range(count)]


TASKS = tasks(300)
numbers = st.sets(st.integers(0, 200), min_size=1, max_size=12)
few = settings(max_examples=40)


def test_empty_ring_has_no_replicas() -> None:
    assert Ring().replicas(TASKS[0], 3) == ()
    assert Ring().ownership == {}


def test_single_node_owns_all_keys() -> None:
    ring = Ring([node(1)])
    assert ring.replicas(TASKS[0], 3) == (node(1),)
    assert ring.ownership == {node(1): 1.0}


@pytest.mark.slow
@few
@given(numbers, st.randoms(use_true_random=False))
def test_ring_is_independent_of_member_order(members: set[int], shuffler: random.Random) -> None:
    ids = [node(number) for number in members]
    shuffler.shuffle(ids)
    ring, other = Ring(ids), Ring(sorted(ids))
    assert ring.digest == other.digest
    assert ring.members == other.members


@pytest.mark.slow
@few
@given(numbers, st.integers(201, 300))
def test_membership_change_moves_only_keys_of_that_node(members: set[int], newcomer: int) -> None:
    before = Ring(node(number) for number in members)
    after = Ring([*before.members, node(newcomer)])
    for task in TASKS:
        old, new = before.replicas(task, 3), after.replicas(task, 3)
        if node(newcomer) in new:
            stayed = [replica for replica in new if replica != node(newcomer)]
            assert stayed == list(old[: len(stayed)])
        else:
            assert new == old


@few
@given(numbers, st.integers(1, 5))
def test_replicas_are_distinct_and_capped_by_member_count(members: set[int], count: int) -> None:
    ring = Ring(node(number) for number in members)
    for task in TASKS[:50]:
        replicas = ring.replicas(task, count)
        assert len(set(replicas)) == len(replicas) == min(count, len(members))
        assert replicas[: count - 1] == ring.replicas(task, count - 1)


def test_hash_collisions_are_ordered_by_node_id(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossipcache.dht.ring._compute_vnode_hashes", lambda _node: [7, 2**63])
    ids = sorted(node(number) for number in range(20))
    assert Ring(ids).replicas(TaskId(bytes(32)), 20) == tuple(ids)


def test_successors_are_next_three_other_members() -> None:
    members = [node(number) for number in range(6)]
    late = [NodeId(bytes([255, number]) + bytes(14)) for number in range(0, 256, 8)]
    for member in (*members, *late):
        others = Ring(set(members) - {member})
        assert Ring(members).successors(member) == others.replicas(TaskId(member.ljust(32)))
    assert Ring(members[:2]).successors(members[0]) == (members[1],)


def test_ownership_is_balanced_and_sums_to_one() -> None:
    shares = Ring(node(number) for number in range(50)).ownership
    assert abs(sum(shares.values()) - 1) < 1e-9
    assert max(shares.values()) * len(shares) < 1.35


def test_epoch_depends_on_members() -> None:
    three = Ring([node(1), node(2), node(3)])
    assert three.digest != Ring([node(1), node(2)]).digest
