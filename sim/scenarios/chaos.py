"""Storms of faults drawn from the seed: by theme, of all kinds, and of each kind alone."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import get_args

from sim.faults import (
    KINDS,
    DiskFault,
    Fault,
    Kill,
    LiarFault,
    NetworkFault,
    NodeFault,
    Restart,
    TimeFault,
)
from sim.harness.chaos.generators import DRAWS
from sim.harness.chaos.nemesis import storm
from sim.harness.registry import register
from sim.harness.scenario import Stage, play, scenario

NODES = 7
STRIKES = 8
GAP_S = 5.0
CALM_S = 20.0
ALONE_S = 6.0
_FEW_KINDS = 8

_DAMAGE: tuple[type[Fault], ...] = get_args(DiskFault)
# Some lies make sense only where publishers alone may delete: `malicious-member` plays them.
_LIES = tuple(kind for kind in get_args(LiarFault) if kind in DRAWS)


@scenario("chaos-nodes", nodes=NODES)
async def chaos_nodes(stage: Stage) -> None:
    """Processes and machines fail under load in every way, and clocks go wrong; then all heals."""
    await _storm_of(stage, (*get_args(NodeFault), *get_args(TimeFault)))


@scenario("chaos-network", nodes=NODES)
async def chaos_network(stage: Stage) -> None:
    """The network fails under load in every way, and nodes die in it; then all heals."""
    await _storm_of(stage, (*get_args(NetworkFault), Kill, Restart))


@scenario("chaos-disk", nodes=NODES)
async def chaos_disk(stage: Stage) -> None:
    """One disk is bad, others fill up and fail, and nodes die; then all heals."""
    await _storm_of(stage, (*_DAMAGE, Kill, Restart))


@scenario("chaos-liars", nodes=NODES)
async def chaos_liars(stage: Stage) -> None:
    """An admitted node lies in every way while others die; the honest stay well."""
    await _storm_of(stage, (*_LIES, Kill, Restart))


@scenario("chaos", nodes=NODES)
async def chaos(stage: Stage) -> None:
    """Faults of a few kinds that the seed enables, of all themes (swarm testing); all heals."""
    rng = stage.world.streams.named("chaos/kinds")
    await _storm_of(stage, rng.sample(_mixed(rng), _FEW_KINDS))


@scenario("chaos-one-machine", nodes=4, light=True)
async def chaos_one_machine(stage: Stage) -> None:
    """Faults of all themes pile up on one machine, and end one by one; then all heals."""
    rng = stage.world.streams.named("chaos/kinds")
    kinds = rng.sample(_mixed(rng), _FEW_KINDS)
    await storm(stage, kinds, gap_s=1.0, calm_s=ALONE_S, again=1.0)


async def _storm_of(stage: Stage, kinds: Sequence[type[Fault]]) -> None:
    """Strikes of `kinds`, as the seed has it."""
    rng = stage.world.streams.named("chaos/kinds")
    await storm(stage, rng.choices(kinds, k=STRIKES), gap_s=GAP_S, calm_s=CALM_S)


def _mixed(rng: random.Random) -> list[type[Fault]]:
    """Kinds of all themes. A liar and a bad disk together are two faulty replicas of three."""
    spared = _LIES if rng.random() < 0.5 else _DAMAGE
    return [kind for kind in DRAWS if kind not in spared]


def _register_alone(name: str, kind: type[Fault]) -> None:
    """The scenario `fault-KIND`."""

    async def alone(stage: Stage) -> None:
        await storm(
            stage, [Kill, Restart] if kind is Restart else [kind], gap_s=1.0, calm_s=ALONE_S
        )

    story = f"{(kind.__doc__ or '').splitlines()[0].rstrip(',;:')} … and all is well after it."
    register(f"fault-{name}", 3, story, lambda drive: play(alone, drive))


for _name, _kind in KINDS.items():
    if _kind in DRAWS:
        _register_alone(_name, _kind)
