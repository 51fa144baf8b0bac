"""Tests for the `check-determinism` command."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from sim.cli.determinism import find_first_difference

EVENT = '{"t": 0.5, "kind": "datagram", "where": "a>b", "size": 3, "bytes": "0102"}\n'
OTHER_EVENT = EVENT.replace("0102", "0304")

# A scenario that depends on set iteration order.
NONDETERMINISTIC_SCENARIO = '''
from sim.harness.scenario import ScenarioContext, scenario

@scenario("set-order", nodes=3)
async def set_order(ctx: ScenarioContext) -> None:
    """Record node names in set order, which depends on the hash seed."""
    ctx.cluster.trace.record("begin", "first")
    for name in {f"n{number}" for number in range(50)}:
        ctx.cluster.trace.record("name", name, b"x")
'''

DYING_SIMULATOR = """
import os
import sys

if "swarm" in sys.orig_argv:
    os._exit(1)
"""


def run_check(directory: Path, startup_code: str, name: str) -> subprocess.CompletedProcess[str]:
    """Check the scenario `name`, with `startup_code` loaded into each simulator process."""
    (directory / "planted.py").write_text(startup_code)
    (directory / "sitecustomize.py").write_text("import planted")
    path = os.pathsep.join([str(directory), str(Path(__file__).parents[3])])
    return subprocess.run(
        [sys.executable, "-m", "sim", "check-determinism", "--scenario", name, "--seeds", "1"],
        env={**os.environ, "PYTHONPATH": path},
        capture_output=True,
        text=True,
    )


@pytest.mark.parametrize(
    ("left", "right", "expected"),
    [
        ([EVENT, OTHER_EVENT], [EVENT, EVENT], "event 2 differs"),
        ([EVENT], [EVENT, EVENT], "end of trace"),
        ([OTHER_EVENT], [EVENT], "0.500000000 s: datagram a>b, 3 bytes (digest 0304)"),
    ],
)
def test_find_first_difference_describes_diverging_event(
    left: list[str], right: list[str], expected: str
) -> None:
    assert expected in (find_first_difference(left, right) or "")


def test_find_first_difference_returns_none_for_equal_traces() -> None:
    assert find_first_difference([EVENT, OTHER_EVENT], [EVENT, OTHER_EVENT]) is None


def test_check_determinism_detects_dependence_on_set_order(tmp_path: Path) -> None:
    result = run_check(tmp_path, NONDETERMINISTIC_SCENARIO, "set-order")
    assert result.returncode == 1, result.stderr
    assert "set-order seed 1: " in result.stdout
    assert " != " in result.stdout
    assert "event 2 differs" in result.stdout
    assert "0.000000000 s: name n" in result.stdout


def test_check_determinism_fails_when_no_run_has_a_result(tmp_path: Path) -> None:
    result = run_check(tmp_path, DYING_SIMULATOR, "parent-death")
    assert result.returncode == 1
    assert "python -m sim swarm" in result.stderr
