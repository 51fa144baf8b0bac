"""Tests that every scenario holds its invariants and that its faults take effect."""

import json

import pytest
from click.testing import CliRunner

from sim.__main__ import main
from sim.harness.registry import run_scenario
from sim.runner.discovery import find_scenario, load_scenarios

MAX_NODES = 8
"""Default cap on cluster size. `make soak` runs larger clusters."""
NODE_COUNT_OVERRIDES = {
    # Too slow even at MAX_NODES.
    "bad-links": 5, "foca-31-phantom-members": 6, "heavy-loss": 4, "idle-traffic": 5,
    "long-partition": 5, "one-to-many": 5, "broadcast-100mbit": 4,
    # These need more nodes to exercise the behavior under test.
    "consul-5928-gossip-storm": 16, "foca-25-refutation-flood": 16,
    "ringpop-143-perpetual-full-sync": 16, "broadcast-zone-dies": 18, "readers-idle": 14,
    "photo-crowd": 17,
}  # fmt: skip

BROADCAST_SCENARIOS = {
    "broadcast", "broadcast-crashes", "broadcast-crowd", "broadcast-one-slot",
    "broadcast-owner-dies", "broadcast-owner-stalls", "broadcast-slow", "broadcast-zones",
    "broadcast-zones-crashes", "broadcast-small-files", "broadcast-small-directories",
}  # fmt: skip
"""`test_broadcast.py` runs these, and also checks their efficiency."""
CHAOS_SCENARIOS = [name for name in load_scenarios() if name.startswith("chaos")]
OTHER_SCENARIOS = sorted(load_scenarios().keys() - {*BROADCAST_SCENARIOS, *CHAOS_SCENARIOS})
FAST_SCENARIOS = {"owner-death", "owner-death-during-export"}
"""`make test` runs these, because they show that there is no single point of failure."""
SOAK_SCENARIOS = {
    "broadcast-zone-dies", "chaos-disk", "chaos-liars", "chaos-network", "chaos-nodes",
    "fault-extreme-values", "full-cache-epochs", "partition-forget", "partition-merge",
    "patch-outages", "readers-parallel", "readers-range", "request-burst", "rolling-reboot",
}  # fmt: skip
"""`make soak` runs these. Each takes over half a minute on a slow machine, and CI runs others of
its kind."""


def mark_by_duration(name: str) -> object:
    if name in FAST_SCENARIOS:
        return name
    return pytest.param(
        name, marks=pytest.mark.soak if name in SOAK_SCENARIOS else pytest.mark.slow
    )


@pytest.mark.parametrize("name", list(map(mark_by_duration, OTHER_SCENARIOS)))
def test_scenario_holds_invariants(name: str) -> None:
    scenario = find_scenario(name)
    nodes = NODE_COUNT_OVERRIDES.get(name, min(scenario.nodes, MAX_NODES))
    report = run_scenario(scenario, seed=1, nodes=nodes)
    assert report.violations == []
    assert not report.vacuous


@pytest.mark.parametrize("name", list(map(mark_by_duration, CHAOS_SCENARIOS)))
def test_chaos_scenario_holds_invariants(name: str) -> None:
    report = run_scenario(find_scenario(name), seed=1, nodes=4)
    assert report.violations == []
    armed = sum(count["armed"] for count in report.faults.values())
    bit = sum(count["bit"] for count in report.faults.values())
    assert bit >= armed / 2, "most random faults should take effect"


def test_unknown_scenario_is_usage_error() -> None:
    result = CliRunner().invoke(main, ["run", "--scenario", "nope"])
    assert result.exit_code == 2
    assert "hint:" in result.output


def test_list_filters_by_keywords() -> None:
    result = CliRunner().invoke(main, ["list", "Owner", "export", "--json"])
    found = {entry["name"]: entry for entry in json.loads(result.stdout)["scenarios"]}
    assert "owner-death-during-export" in found
    assert "parent-death" not in found
    assert found["owner-death-during-export"]["theme"].startswith("Kill replicas")
    assert CliRunner().invoke(main, ["list", "no-such-word"]).exit_code == 0


def test_list_prints_every_summary() -> None:
    result = CliRunner().invoke(main, ["list"])
    assert result.exit_code == 0
    for name, entry in load_scenarios().items():
        assert f"{name} " in result.output
        assert entry.summary in result.output
