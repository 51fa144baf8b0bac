"""Tests for scenario registration."""

import pytest

from sim.harness.registry import RunContext, register_scenario
from sim.runner.discovery import load_scenarios


def test_register_rejects_duplicate_name() -> None:
    known = load_scenarios()
    existing = next(iter(known))

    def execute(_run: RunContext) -> None: ...

    with pytest.raises(ValueError, match=existing):
        register_scenario(existing, 3, "Another one.", execute)
    assert load_scenarios() == known


def test_scenario_topic_comes_from_module_docstring() -> None:
    assert load_scenarios()["owner-death"].topic.startswith("Kill replicas")
    assert all(scenario.topic for scenario in load_scenarios().values())
