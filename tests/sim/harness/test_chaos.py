"""Storms are drawn from the seed, are plans that can be replayed, and know every kind."""

from __future__ import annotations

import msgspec

from sim.faults import (
    KINDS,
    AnyFault,
    ForgedDeletion,
    ForgedPolicy,
    MintedKeys,
    RivalManifest,
)
from sim.harness.chaos.generators import GENERATORS
from sim.harness.registry import run_scenario
from sim.runner.discovery import find

IN_STRICT_CLUSTERS = {ForgedPolicy, ForgedDeletion, MintedKeys, RivalManifest}
"""They say nothing where anyone may delete; `malicious-member` plays them."""


def test_there_is_a_draw_of_every_kind() -> None:
    assert set(GENERATORS) == set(KINDS.values()) - IN_STRICT_CLUSTERS
    assert len(GENERATORS) >= 50


def test_a_storm_played_by_its_schedule_is_the_same_storm() -> None:
    storm = run_scenario(find("fault-crash-loop"), seed=2)
    plan = msgspec.convert(storm.schedule, list[AnyFault | None])
    assert run_scenario(find("fault-crash-loop"), seed=2, plan=plan).digest == storm.digest
    calm = run_scenario(find("fault-crash-loop"), seed=2, plan=[None])
    assert (calm.faults, calm.violations) == ({}, [])
