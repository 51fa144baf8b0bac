"""Tests that shrink a real failing run, in which one fault among several is the cause."""

import json
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner

from sim.__main__ import main
from sim.faults import AnyFault, Delay, Duplication, Kill, Loss, Partition
from sim.harness import registry
from sim.harness.registry import Scenario, run_scenario
from sim.harness.scenario import ScenarioContext, run_scenario_body
from sim.runner.recording import Recording, read_recording, replay, save_recording
from sim.runner.shrinking.search import ShrinkBudget, shrink_recording

HARMLESS_FAULTS: list[AnyFault] = [
    Delay(node="n1", seconds=0.001, for_s=5.0),
    Duplication(probability=0.2, for_s=5.0),
    Loss(probability=0.01, for_s=5.0),
]
LATE_FAULT = Partition(island=("n1",), for_s=1.0)


async def kill_only_holder(ctx: ScenarioContext) -> None:
    """Kill the only holder of a task between harmless faults."""
    await ctx.cluster.start_cluster(ctx.nodes)
    await ctx.cluster.import_content("n0", "a", 1000)
    for fault in [*HARMLESS_FAULTS, Kill(node="n0"), *HARMLESS_FAULTS]:
        await ctx.faults.inject(fault)
    await ctx.cluster.export("n1", "a", timeout_s=3.0)
    await ctx.faults.inject(LATE_FAULT)


@pytest.fixture(autouse=True)
def failing_scenario(monkeypatch: pytest.MonkeyPatch) -> Scenario:
    scenario = Scenario("lost-holder", "Planted.", 4, partial(run_scenario_body, kill_only_holder))
    monkeypatch.setitem(registry.SCENARIOS, scenario.name, scenario)
    return scenario


def test_shrink_keeps_only_causal_fault(failing_scenario: Scenario, tmp_path: Path) -> None:
    path = save_recording(run_scenario(failing_scenario, seed=1), tmp_path)
    result = CliRunner().invoke(main, ["shrink", str(path), "--json"])
    assert result.exit_code == 0
    found = json.loads(result.stdout)
    assert (found["before"], found["after"], found["is_finished"]) == (7, 1, True)
    shrunk = read_recording(Path(found["file"]))
    assert shrunk.faults == [None, None, None, Kill(node="n0")]
    assert shrunk.nodes == 3
    replayed = replay(shrunk)
    assert replayed.digest == shrunk.digest
    assert replayed.violations == shrunk.violations


def test_shrink_stops_when_budget_is_exhausted(failing_scenario: Scenario) -> None:
    recording = Recording(scenario=failing_scenario.name, seed=1, nodes=3)
    lines: list[str] = []
    found = shrink_recording(recording, ShrinkBudget(runs=2), on_progress=lines.append)
    assert found is not None
    assert (found.before, found.after, found.is_finished) == (7, 7, False)
    assert lines[0].startswith("violated: scenario aborted: TimedOut:")


def test_shrink_tries_multiple_seeds(failing_scenario: Scenario) -> None:
    recording = Recording(scenario=failing_scenario.name, seed=1, nodes=3, faults=[Kill(node="n0")])
    found = shrink_recording(recording, ShrinkBudget(), any_of=2)
    assert found is not None
    assert found.after == 1
    assert found.recording.seed in (1, 2)


def test_shrink_exits_1_when_run_no_longer_fails(
    failing_scenario: Scenario, tmp_path: Path
) -> None:
    path = tmp_path / "run.json"
    path.write_text('{"scenario": "lost-holder", "seed": 1, "nodes": 3, "faults": []}')
    result = CliRunner().invoke(main, ["shrink", str(path)])
    assert result.exit_code == 1
    assert "no longer violates" in result.output
    assert list(tmp_path.iterdir()) == [path]


def test_shrink_exits_2_when_file_is_missing(tmp_path: Path) -> None:
    assert CliRunner().invoke(main, ["shrink", str(tmp_path / "none.json")]).exit_code == 2
