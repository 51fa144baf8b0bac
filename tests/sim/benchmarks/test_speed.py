"""Tests for the simulator speed benchmarks."""

import json

import pytest
from click.testing import CliRunner

from sim.__main__ import main
from sim.benchmarks import speed


def test_measure_speed_reports_speedup_and_memory() -> None:
    found = speed.measure_speed("idle", 10, speed.bench_membership_only)
    assert found.nodes == 10
    assert found.virtual_s == pytest.approx(8.0)
    assert found.best_times_real >= found.times_real > 0
    assert found.memory_mib > 10


def test_churn_benchmark_covers_all_kill_intervals() -> None:
    samples = list(speed.bench_churn(10))
    assert sum(entry.virtual_s for entry in samples) == pytest.approx(40.0)


def test_bench_command_prints_selected_cases(monkeypatch: pytest.MonkeyPatch) -> None:
    def fake_measure(case: str, nodes: int, _samples: object) -> speed.SpeedResult:
        return speed.SpeedResult(case, nodes, 8.0, 50.0, 60.0, 1.0, 200.0)

    monkeypatch.setattr("sim.cli.bench.measure_speed", fake_measure)
    result = CliRunner().invoke(main, ["bench", "--json"])
    results = json.loads(result.output)["speeds"]
    assert [entry["nodes"] for entry in results] == [1000, 1000, 100, 100, 5]
    result = CliRunner().invoke(main, ["bench", "--case", "idle"])
    assert [line.split()[0] for line in result.output.splitlines()] == ["1000", "100", "100"]
