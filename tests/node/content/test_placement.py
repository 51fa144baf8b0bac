"""Where copies belong: zones first, then a hash."""

from __future__ import annotations

from gossipcache.model.ids import NodeId, TaskId
from gossipcache.node.content.replication import next_places

TASK = TaskId(b"t" * 16)
NODES = [NodeId(bytes((number,)) * 16) for number in range(9)]


def test_placement_spreads_tasks_over_all_nodes_without_zones() -> None:
    able = dict.fromkeys(NODES, "")
    places = next_places(TASK, able, [""])
    assert sorted(places) == NODES
    first = {next(next_places(TaskId(bytes((number,)) * 16), able, [""])) for number in range(60)}
    assert first == set(NODES)


def test_placement_prefers_zones_with_fewest_copies() -> None:
    able = {node: "abc"[number % 3] for number, node in enumerate(NODES)}
    zones = [able[node] for node in next_places(TASK, able, ["a", "a", "b"])]
    assert zones[0] == "c"
    assert sorted(zones[:3]) == ["b", "c", "c"], "now each has two"
    assert sorted(zones) == sorted(able.values())
