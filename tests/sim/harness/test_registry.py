"""The scenarios have each a name of its own."""

from __future__ import annotations

import pytest

from sim.harness.registry import RunContext, register
from sim.runner.discovery import scenarios


def test_a_name_is_given_once() -> None:
    known = scenarios()
    taken = next(iter(known))

    def drive(_asked: RunContext) -> None: ...

    with pytest.raises(ValueError, match=taken):
        register(taken, 3, "Another one.", drive)
    assert scenarios() == known


def test_a_scenario_belongs_to_the_theme_of_its_file() -> None:
    assert scenarios()["owner-death"].topic.startswith("Nodes die at the worst moment")
    assert all(each.topic for each in scenarios().values())
