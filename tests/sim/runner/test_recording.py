"""Tests for recording and replaying runs."""

from pathlib import Path

import msgspec
import pytest
import trio
from click.testing import CliRunner

from gossipcache.errors import UsageError
from sim.__main__ import main
from sim.faults import Kill
from sim.harness.registry import (
    RUN_TO_COMPLETION,
    RunContext,
    RunReport,
    StopCondition,
    run_scenario,
)
from sim.harness.scenario import ScenarioContext, run_scenario_body
from sim.runner.discovery import find_scenario
from sim.runner.recording import (
    Recording,
    format_replay_command,
    read_recording,
    replay,
    save_recording,
)


@pytest.fixture(scope="module")
def report() -> RunReport:
    return run_scenario(find_scenario("owner-death"), seed=3)


def test_replay_reproduces_digest(report: RunReport, tmp_path: Path) -> None:
    recording = read_recording(save_recording(report, tmp_path))
    assert [type(fault) for fault in recording.faults or ()] == [Kill]
    assert replay(recording).digest == report.digest


def test_replay_honors_omitted_and_delayed_faults(report: RunReport) -> None:
    kill = msgspec.convert(report.schedule[0], Kill)
    quiet, later = (
        replay(Recording(scenario="owner-death", seed=3, nodes=5, faults=[fault]))
        for fault in (None, msgspec.structs.replace(kill, at_s=kill.at_s + 5.0))
    )
    assert quiet.faults == {}
    assert quiet.violations == later.violations == []
    assert later.schedule[0]["at_s"] == kill.at_s + 5.0
    assert len({report.digest, quiet.digest, later.digest}) == 3


def test_printed_replay_command_reproduces_failure(tmp_path: Path) -> None:
    plans = [[Kill(node=f"n{number}")] for number in range(5)]
    # Killing the only holder makes the task unavailable, so one of these plans must fail.
    runs = (run_scenario(find_scenario("owner-death"), seed=3, plan=plan) for plan in plans)
    failing = next(run for run in runs if run.violations)
    path = save_recording(failing, tmp_path)
    line = format_replay_command(path)
    assert line.startswith("python -m sim ")
    result = CliRunner().invoke(main, line.removeprefix("python -m sim ").split())
    assert result.exit_code == 1
    assert failing.digest in result.output
    assert failing.violations[0] in result.output
    assert "digest matches" in result.output


@pytest.mark.parametrize(
    "text", ["", "{}", '{"version": 2}', '{"scenario": "owner-death", "seed": 1, "nodes": 1}']
)
def test_invalid_recording_is_rejected(tmp_path: Path, text: str) -> None:
    path = tmp_path / "run.json"
    path.write_text(text)
    with pytest.raises(UsageError, match=str(path)):
        read_recording(path)
    result = CliRunner().invoke(main, ["replay", str(path)])
    assert result.exit_code == 2
    assert "hint:" in result.output


def test_missing_recording_is_usage_error(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"none\.json"):
        read_recording(tmp_path / "none.json")


def test_unknown_scenario_in_recording_is_usage_error(tmp_path: Path) -> None:
    path = tmp_path / "run.json"
    path.write_text('{"scenario": "nope", "seed": 1, "nodes": 3}')
    assert CliRunner().invoke(main, ["replay", str(path)]).exit_code == 2


def test_empty_plan_skips_faults_and_missing_plan_keeps_them(report: RunReport) -> None:
    assert run_scenario(find_scenario("owner-death"), seed=3, plan=[]).faults == {}
    assert replay(Recording(scenario="owner-death", seed=3, nodes=5)).digest == report.digest


def test_stop_condition_ends_run_at_violation_or_deadline() -> None:
    async def body(ctx: ScenarioContext) -> None:
        for second in range(10):
            await trio.sleep(1)
            ctx.cluster.report_violation(f"wrong {second}")

    def run_until(stop: StopCondition) -> list[str]:
        report = RunReport("test", seed=1, nodes=3)
        run_scenario_body(body, RunContext(report, stop=stop))
        return report.violations

    assert len(run_until(RUN_TO_COMPLETION)) == 10
    assert run_until(StopCondition(on_violation=lambda violation: violation == "wrong 1"))[1:] == [
        "2.000 s: wrong 1"
    ]
    assert "time limit" in run_until(StopCondition(after_s=1.5))[-1]
