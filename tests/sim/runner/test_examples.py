"""Regression tests that replay the recorded failures in `sim/examples`."""

from pathlib import Path

import pytest

from sim.runner.recording import read_recording, replay

EXAMPLES = sorted((Path(__file__).parents[3] / "sim" / "examples").glob("*.json"))


@pytest.mark.parametrize("file", EXAMPLES, ids=lambda file: file.stem)
def test_recorded_failure_stays_fixed(file: Path) -> None:
    recording = read_recording(file)
    assert recording.violations
    assert replay(recording).violations == []
