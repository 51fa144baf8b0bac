"""Tests for telling which members share a machine."""

from dataclasses import replace
from itertools import permutations

import pytest

from gossipcache.dht.membership.machines import (
    count_machines,
    count_other_machines,
    is_same_machine,
)
from gossipcache.dht.membership.member import Member
from gossipcache.model.ids import Address
from tests.dht.membership.harness import make_profile
from tests.fakes.identities import identity


def make_member(number: int, name: str, host: str, *alternate_hosts: str) -> Member:
    address = Address(host, 7000 + number)
    profile = replace(
        make_profile(number), name=name, address=address, alternate_hosts=alternate_hosts
    )
    return profile.sign_record(identity(number), 1, "active")


@pytest.mark.parametrize(
    ("name", "hosts", "expected"),
    [
        ("gpu1", ["10.0.0.1"], True),
        ("gpu1", ["10.0.1.1", "10.0.0.1"], True),
        ("gpu1", ["172.17.0.1"], True),
        ("gpu1", ["10.0.0.2"], False),
        ("gpu1", ["10.0.0.2", "172.17.0.1"], False),
        ("gpu2", ["10.0.0.1"], False),
    ],
)
def test_is_same_machine_needs_name_and_primary_address(
    name: str, hosts: list[str], expected: bool
) -> None:
    first = make_member(1, "gpu1", "10.0.0.1", "172.17.0.1")
    second = make_member(2, name, *hosts)
    assert is_same_machine(first, second) is expected
    assert is_same_machine(second, first) is expected


def test_count_machines_does_not_depend_on_order() -> None:
    members = [
        make_member(1, "gpu1", "10.0.0.1"),
        make_member(2, "gpu1", "10.0.1.1"),
        make_member(3, "gpu1", "10.0.0.1", "10.0.1.1"),
        make_member(4, "gpu2", "10.0.0.2"),
    ]
    assert {count_machines(order) for order in permutations(members)} == {2}


def test_count_other_machines_omits_nodes_on_our_machine() -> None:
    me = make_member(1, "gpu1", "10.0.0.1")
    neighbor = make_member(2, "gpu1", "10.0.0.1")
    remote = make_member(3, "gpu2", "10.0.0.2")
    assert count_other_machines(me, [me, neighbor]) == 0
    assert count_other_machines(me, [neighbor, remote]) == 1
