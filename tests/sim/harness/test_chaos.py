"""Tests for the fault generators and for replaying chaos runs."""

import msgspec

from sim.faults import (
    FAULT_TYPES,
    AnyFault,
    DiskOutage,
    ForgedDeletion,
    ForgedPolicy,
    MintedKeys,
    RivalManifest,
)
from sim.harness.chaos.generators import FAULT_GENERATORS
from sim.harness.registry import run_scenario
from sim.runner.discovery import find_scenario

STRICT_POLICY_FAULTS = {ForgedPolicy, ForgedDeletion, MintedKeys, RivalManifest}
"""These are meaningful only under a strict write policy. `malicious-member` covers them."""
SCRIPTED_FAULTS = {DiskOutage}
"""An outage has to meet a start, a scrub or a `verify`. `disk-outage` arranges that."""


def test_every_fault_type_has_generator() -> None:
    exempt = STRICT_POLICY_FAULTS | SCRIPTED_FAULTS
    assert set(FAULT_GENERATORS) == set(FAULT_TYPES.values()) - exempt


def test_chaos_run_replays_from_its_schedule() -> None:
    original = run_scenario(find_scenario("fault-crash-loop"), seed=2)
    plan = msgspec.convert(original.schedule, list[AnyFault | None])
    assert (
        run_scenario(find_scenario("fault-crash-loop"), seed=2, plan=plan).digest == original.digest
    )
    fault_free = run_scenario(find_scenario("fault-crash-loop"), seed=2, plan=[None])
    assert (fault_free.faults, fault_free.violations) == ({}, [])
