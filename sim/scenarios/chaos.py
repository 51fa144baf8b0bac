"""Storms of faults drawn from the seed: by theme, of all kinds, and of each kind alone."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import get_args

from sim.faults import (
    FAULT_TYPES,
    ByzantineFault,
    ClockFault,
    DiskFault,
    Fault,
    Kill,
    NetworkFault,
    NodeFault,
    Restart,
)
from sim.harness.chaos.generators import GENERATORS
from sim.harness.chaos.nemesis import run_chaos
from sim.harness.registry import register
from sim.harness.scenario import ScenarioContext, run_body, scenario

NODES = 7
STRIKES = 8
GAP_S = 5.0
CALM_S = 20.0
ALONE_S = 6.0
_FEW_KINDS = 8

_DAMAGE: tuple[type[Fault], ...] = get_args(DiskFault)
# Some lies make sense only where publishers alone may delete: `malicious-member` plays them.
_LIES = tuple(kind for kind in get_args(ByzantineFault) if kind in GENERATORS)


@scenario("chaos-nodes", nodes=NODES)
async def chaos_nodes(stage: ScenarioContext) -> None:
    """Processes and machines fail under load in every way, and clocks go wrong; then all heals."""
    await _storm_of(stage, (*get_args(NodeFault), *get_args(ClockFault)))


@scenario("chaos-network", nodes=NODES)
async def chaos_network(stage: ScenarioContext) -> None:
    """The network fails under load in every way, and nodes die in it; then all heals."""
    await _storm_of(stage, (*get_args(NetworkFault), Kill, Restart))


@scenario("chaos-disk", nodes=NODES)
async def chaos_disk(stage: ScenarioContext) -> None:
    """One disk is bad, others fill up and fail, and nodes die; then all heals."""
    await _storm_of(stage, (*_DAMAGE, Kill, Restart))


@scenario("chaos-liars", nodes=NODES)
async def chaos_liars(stage: ScenarioContext) -> None:
    """An admitted node lies in every way while others die; the honest stay well."""
    await _storm_of(stage, (*_LIES, Kill, Restart))


@scenario("chaos", nodes=NODES)
async def chaos(stage: ScenarioContext) -> None:
    """Faults of a few kinds that the seed enables, of all themes (swarm testing); all heals."""
    rng = stage.cluster.streams.get("chaos/kinds")
    await _storm_of(stage, rng.sample(_mixed(rng), _FEW_KINDS))


@scenario("chaos-one-machine", nodes=4, light=True)
async def chaos_one_machine(stage: ScenarioContext) -> None:
    """Faults of all themes pile up on one machine, and end one by one; then all heals."""
    rng = stage.cluster.streams.get("chaos/kinds")
    kinds = rng.sample(_mixed(rng), _FEW_KINDS)
    await run_chaos(stage, kinds, mean_interval_s=1.0, cooldown_s=ALONE_S, repeat_probability=1.0)


async def _storm_of(stage: ScenarioContext, kinds: Sequence[type[Fault]]) -> None:
    """Strikes of `kinds`, as the seed has it."""
    rng = stage.cluster.streams.get("chaos/kinds")
    await run_chaos(stage, rng.choices(kinds, k=STRIKES), mean_interval_s=GAP_S, cooldown_s=CALM_S)


def _mixed(rng: random.Random) -> list[type[Fault]]:
    """Kinds of all themes. A liar and a bad disk together are two faulty replicas of three."""
    spared = _LIES if rng.random() < 0.5 else _DAMAGE
    return [kind for kind in GENERATORS if kind not in spared]


def _register_alone(name: str, kind: type[Fault]) -> None:
    """The scenario `fault-KIND`."""

    async def alone(stage: ScenarioContext) -> None:
        await run_chaos(
            stage,
            [Kill, Restart] if kind is Restart else [kind],
            mean_interval_s=1.0,
            cooldown_s=ALONE_S,
        )

    story = f"{(kind.__doc__ or '').splitlines()[0].rstrip(',;:')} … and all is well after it."
    register(f"fault-{name}", 3, story, lambda drive: run_body(alone, drive))


for _name, _kind in FAULT_TYPES.items():
    if _kind in GENERATORS:
        _register_alone(_name, _kind)
