"""Tests for which addresses of absent members are kept, and how often they are dialed."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from gossipcache.dht.membership.absent import MAX_ABSENT_MEMBERS, AbsentMembers
from gossipcache.dht.membership.member import Member
from gossipcache.dht.membership.table import MemberTable
from gossipcache.model.ids import Address
from sim.cluster.preload import bulk_add
from tests.dht.membership.harness import make_profile
from tests.fakes.identities import identity

ROUND_COUNT = 1000


def make_member(number: int) -> Member:
    return make_profile(number).sign_record(identity(number), 1, "active")


def make_absent(*members: Member) -> AbsentMembers:
    """Return the list after `members` have stopped in that order."""
    absent = AbsentMembers()
    for member in members:
        absent.add(member.with_state("left").to_saved())
    return absent


def count_dials(absent: AbsentMembers, scheduler_count: int = 1) -> Counter[Address]:
    """Count the dials of all schedulers in `ROUND_COUNT` rounds. They are numbered from 0."""
    rng = random.Random(1)
    table = MemberTable(make_member(0), rng)
    bulk_add(table, [make_member(number) for number in range(scheduler_count)])
    dials = Counter[Address]()
    for _ in range(ROUND_COUNT * scheduler_count):
        dials.update(absent.choose_addresses(table, rng))
    return dials


def test_recent_members_are_dialed_in_every_round_and_older_ones_share_one_dial() -> None:
    older = [make_member(number) for number in range(100, 130)]
    recent = [make_member(number) for number in range(200, 204)]

    dials = count_dials(make_absent(*older, *recent))

    assert [dials[member.address] for member in recent] == [ROUND_COUNT] * 4
    assert all(dials[member.address] for member in older)
    assert sum(dials[member.address] for member in older) == ROUND_COUNT


@pytest.mark.slow
def test_dials_do_not_grow_with_cluster() -> None:
    small, large = (count_dials(make_absent(make_member(200)), count) for count in (4, 100))
    assert large.total() == pytest.approx(small.total(), rel=0.1)


def test_addresses_of_live_members_are_not_dialed() -> None:
    own, taken, vacant = (make_member(number).address for number in (0, 1, 200))
    gone = replace(make_member(200), addresses=(own, taken, vacant))
    assert set(count_dials(make_absent(gone), scheduler_count=2)) == {vacant}


def test_oldest_members_are_dropped_when_list_is_full() -> None:
    members = [make_member(number) for number in range(MAX_ABSENT_MEMBERS + 2)]
    kept = [member.node_id for member in make_absent(*members)]
    assert kept == [member.node_id for member in reversed(members[2:])]


def test_reinstalled_machine_takes_one_place() -> None:
    other, old = make_member(1), make_member(2)
    new = replace(make_member(3), addresses=old.addresses)
    kept = [member.node_id for member in make_absent(other, old, new)]
    assert kept == [new.node_id, other.node_id]
