"""Tests that every scenario holds its invariants and that its faults take effect."""

from __future__ import annotations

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
    "long-partition": 5, "one-to-many": 5,
    # These need more nodes to exercise the behavior under test.
    "consul-5928-gossip-storm": 16, "foca-25-refutation-flood": 16,
    "ringpop-143-perpetual-full-sync": 16,
}  # fmt: skip

SEPARATELY_TESTED = {"chaos", "broadcast"}
"""Name prefixes of the scenarios that have their own tests."""

# `make test` runs these, at least one for each guarantee and subsystem; `make soak` runs the rest.
QUICK_SCENARIOS = {
    # Integrity
    "bit-rot", "forged-announcements", "lying-parent", "malicious-member",
    # Durability and the last copy
    "child-power-loss", "clock-month-off", "cluster-power-loss", "delete-last-copies", "disk-full",
    "evictions-and-drains", "import-death", "moved-export", "shared-machine", "hung-disk",
    # Node failures
    "all-replicas-killed", "mass-restart", "owner-and-replica-death", "owner-death",
    "owner-death-during-export", "owner-hangs-under-load", "parent-death", "tree",
    # Consistency
    "delete-dead-holder", "import-cut-off", "old-view", "partition-forget", "partition-writes",
    "rival-imports", "cluster-faults",
    # Names and versions
    "replace-kill", "replace-storm", "shared-blob", "single-flight",
    "once-during-reboot", "sweep-storm",
    # Patches
    "patch-broadcast-slow", "patch-lost-holders", "patch-skipped-versions",
    # Membership
    "crash-noticed", "false-accuser", "join-storm", "leave", "lossy-network", "partition-heal",
    "peers-with-leases",
}  # fmt: skip


def test_quick_scenarios_exist() -> None:
    assert load_scenarios().keys() >= QUICK_SCENARIOS


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=() if name in QUICK_SCENARIOS else pytest.mark.soak)
        for name in load_scenarios()
        if name.partition("-")[0] not in SEPARATELY_TESTED
    ],
)
def test_scenario_holds_invariants(name: str) -> None:
    scenario = find_scenario(name)
    nodes = NODE_COUNT_OVERRIDES.get(name, min(scenario.nodes, MAX_NODES))
    report = run_scenario(scenario, seed=1, nodes=nodes)
    assert report.violations == []
    assert not report.vacuous


@pytest.mark.soak
@pytest.mark.parametrize("name", ["chaos", "chaos-one-machine"])
def test_chaos_scenario_holds_invariants(name: str) -> None:
    """Run the mixed chaos scenarios. `make soak` also runs those for one fault category."""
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
        assert len(entry.summary) > 30
        assert f"{name} " in result.output
        assert entry.summary in result.output
