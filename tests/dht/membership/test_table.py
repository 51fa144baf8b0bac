"""Tests for the member table and its indexes."""

from __future__ import annotations

import random
from dataclasses import replace

from gossipcache.dht.membership.member import Member
from gossipcache.dht.membership.table import MemberTable
from tests.dht.membership.harness import profile
from tests.fakes.identities import identity

MEMBERS = [profile(number).sign_record(identity(number), 1, "active") for number in range(12)]


def table() -> MemberTable:
    return MemberTable(MEMBERS[0], random.Random(1))


def one_by_one(members: list[Member]) -> MemberTable:
    made = table()
    for member in members:
        made.put(member)
        made.add_probe_target(member.node_id)
    return made


def test_bulk_add_matches_individual_puts() -> None:
    filled, put = table(), one_by_one(MEMBERS[1:])
    filled.bulk_add(MEMBERS)
    assert list(filled) == list(put) == sorted(MEMBERS, key=lambda member: member.node_id)
    assert filled.digest() == put.digest()
    assert filled.live_count == put.live_count == 12
    assert filled.get_successor() == put.get_successor()
    assert filled.get_by_address(MEMBERS[7].address) == MEMBERS[7]
    assert filled.me == MEMBERS[0]


def test_each_live_member_is_probed_once_per_rotation() -> None:
    filled = table()
    filled.bulk_add(MEMBERS)
    probed = [filled.next_probe_target() for _ in range(11)]
    assert {member.name for member in probed if member} == {one.name for one in MEMBERS[1:]}
    rotations = [[filled.next_probe_target() for _ in range(11)] for _ in range(2)]
    assert rotations[0] != rotations[1], "each has an order of its own"


def test_get_successor_skips_dead_members() -> None:
    made = table()
    made.bulk_add(MEMBERS)
    others = sorted(MEMBERS[1:], key=lambda one: (one.node_id < made.me.node_id, one.node_id))
    assert made.get_successor() == others[0]
    made.put(others[0].with_state("dead"))
    assert made.get_successor() == others[1]
    assert made.choose_dead_scheduler() == others[0].with_state("dead")
    for other in others[1:]:
        made.put(other.with_state("dead"))
    assert made.get_successor() is None
    assert made.dead_count == 11


def test_get_by_address_returns_latest_claimant() -> None:
    first, second = MEMBERS[1:3]
    made = one_by_one([first, second])
    follower = replace(second, address=first.address)
    made.put(follower)
    assert made.get_by_address(second.address) is None
    made.put(first.with_state("suspect"))
    assert made.get_by_address(first.address) == follower
    made.put(replace(first, address=profile(99).address))
    assert made.get_by_address(first.address) == follower
    made.put(follower.with_state("dead"))
    made.remove(follower.node_id)
    assert made.get_by_address(first.address) is None
    assert len(made._by_address) == 2
