"""Tests for the choice of the machines that keep copies."""

import random
from collections import Counter

import pytest

from gossipcache.dht.placement import BoundedPlacement, rank_nodes, rank_partners
from gossipcache.model.results import StorageMachine

NODES = [bytes((number,)) * 16 for number in range(9)]
NO_ZONES = dict.fromkeys(NODES, "")
THREE_ZONES = {node: "abc"[number % 3] for number, node in enumerate(NODES)}


def find_partner(folder, holder, zones):
    others = {node: zone for node, zone in zones.items() if node != holder}
    return next(rank_partners(folder, holder, others, [zones[holder]]))


def make_machines(rooms, zones="    "):
    rows = zip(NODES, rooms, zones, strict=False)
    return [StorageMachine(node.hex(), "", zone, room, False) for node, room, zone in rows]


def place(machines, sizes, count):
    placement = BoundedPlacement(machines, sum(sizes) * count)
    files = enumerate(sorted(sizes, reverse=True))
    chosen = [placement.assign(b"%d" % number, size, count) for number, size in files]
    return chosen, list(placement.added_bytes.values())


def test_rank_nodes_spreads_tasks_over_all_nodes_without_zones():
    assert sorted(rank_nodes(b"task", NO_ZONES, [""])) == NODES
    first = {next(rank_nodes(bytes((number,)) * 16, NO_ZONES, [""])) for number in range(60)}
    assert first == set(NODES)


def test_rank_nodes_prefers_zones_with_fewest_copies():
    zones = [THREE_ZONES[node] for node in rank_nodes(b"task", THREE_ZONES, ["a", "a", "b"])]
    assert zones[0] == "c"
    assert sorted(zones[:3]) == ["b", "c", "c"]
    assert sorted(zones) == sorted(THREE_ZONES.values())


def test_each_node_is_the_partner_of_one_other_and_of_another_in_each_folder():
    partners = [
        tuple(find_partner(b"%d" % step, node, NO_ZONES) for node in NODES) for step in range(20)
    ]
    assert all(sorted(row) == NODES for row in partners)
    assert len(set(partners)) == len(partners)


def test_partner_is_in_another_zone():
    for step in range(20):
        for node in NODES:
            assert THREE_ZONES[find_partner(b"%d" % step, node, THREE_ZONES)] != THREE_ZONES[node]


@pytest.mark.parametrize("count", [1, 2, 3])
@pytest.mark.parametrize("files", [24, 500])
def test_placement_is_even_on_equal_machines(count, files):
    for seed in range(5):
        rng = random.Random(seed)
        sizes = [rng.randrange(1, 1000) for _ in range(files)]
        chosen, loads = place(make_machines([sum(sizes) * count // 3] * 4), sizes, count)
        assert all(len(set(machines)) == count for machines in chosen)
        assert max(loads) <= 1.25 * sum(loads) / 4


def test_placement_follows_the_room_of_each_machine():
    _, loads = place(make_machines([0, 1000, 1000, 6000]), [10] * 400, 1)
    assert loads == [0, 500, 500, 3000]


def test_placement_puts_second_copy_in_another_zone():
    chosen, _ = place(make_machines([10**6] * 4, "aaab"), [10] * 50, 2)
    assert Counter(machine.zone for machines in chosen for machine in machines)["b"] == 50


def test_placement_keeps_holder_and_returns_fewer_machines_without_room():
    machines = make_machines([5, 5, 100, 5])
    chosen = BoundedPlacement(machines, 10).assign(b"key", 10, 3, [machines[1].id])
    assert chosen == machines[1:3]
