"""Tests for the member table and its indexes."""

import random
from dataclasses import replace

from gossipcache.dht.membership.member import Member
from gossipcache.dht.membership.table import MemberTable
from sim.cluster.preload import bulk_add
from tests.dht.membership.harness import make_profile
from tests.fakes.identities import identity

MEMBERS = [make_profile(number).sign_record(identity(number), 1, "active") for number in range(12)]


def make_table() -> MemberTable:
    return MemberTable(MEMBERS[0], random.Random(1))


def make_table_with_puts(members: list[Member]) -> MemberTable:
    members_table = make_table()
    for member in members:
        members_table.put(member)
        members_table.add_probe_target(member.node_id)
    return members_table


def test_bulk_add_matches_individual_puts() -> None:
    filled, put = make_table(), make_table_with_puts(MEMBERS[1:])
    bulk_add(filled, MEMBERS)
    assert list(filled) == list(put) == sorted(MEMBERS, key=lambda member: member.node_id)
    assert filled.digest() == put.digest()
    assert filled.live_count == put.live_count == 12
    assert filled.get_successor() == put.get_successor()
    assert filled.get_by_address(MEMBERS[7].address) == MEMBERS[7]
    assert filled.me == MEMBERS[0]


def test_each_live_member_is_probed_once_per_rotation() -> None:
    filled = make_table()
    bulk_add(filled, MEMBERS)
    probed = [filled.next_probe_target() for _ in range(11)]
    assert {member.name for member in probed if member} == {one.name for one in MEMBERS[1:]}
    rotations = [[filled.next_probe_target() for _ in range(11)] for _ in range(2)]
    assert rotations[0] != rotations[1], "each has an order of its own"


def test_get_successor_skips_dead_members() -> None:
    members_table = make_table()
    bulk_add(members_table, MEMBERS)
    others = sorted(
        MEMBERS[1:], key=lambda one: (one.node_id < members_table.me.node_id, one.node_id)
    )
    assert members_table.get_successor() == others[0]
    members_table.put(others[0].with_state("dead"))
    assert members_table.get_successor() == others[1]
    assert members_table.choose_dead_scheduler() == others[0].with_state("dead")
    for other in others[1:]:
        members_table.put(other.with_state("dead"))
    assert members_table.get_successor() is None
    assert members_table.dead_count == 11


def test_get_by_address_returns_latest_claimant() -> None:
    first, second = MEMBERS[1:3]
    members_table = make_table_with_puts([first, second])
    follower = replace(second, addresses=first.addresses)
    members_table.put(follower)
    assert members_table.get_by_address(second.address) is None
    members_table.put(first.with_state("suspect"))
    assert members_table.get_by_address(first.address) == follower
    members_table.put(replace(first, addresses=(make_profile(99).address,)))
    assert members_table.get_by_address(first.address) == follower
    members_table.put(follower.with_state("dead"))
    members_table.remove(follower.node_id)
    assert members_table.get_by_address(first.address) is None
    assert len(members_table._by_address) == 2
