"""Inject random faults under load and check that the cluster recovers."""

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
from sim.harness.chaos.generators import FAULT_GENERATORS
from sim.harness.chaos.nemesis import run_chaos
from sim.harness.registry import register_scenario
from sim.harness.scenario import ScenarioContext, run_scenario_body, scenario

NODE_COUNT = 7
FAULT_COUNT = 8
MEAN_FAULT_INTERVAL_S = 5.0
COOLDOWN_S = 20.0
SHORT_COOLDOWN_S = 6.0
_FAULT_TYPES_PER_RUN = 8

# An outage has to meet a start, a scrub or a `verify`. `disk-outage` arranges that.
_DISK_FAULTS = tuple(kind for kind in get_args(DiskFault) if kind in FAULT_GENERATORS)
# Some attacks apply only when deletion is restricted to publishers. `malicious-member` covers them.
_BYZANTINE_FAULTS = tuple(kind for kind in get_args(ByzantineFault) if kind in FAULT_GENERATORS)


@scenario("chaos-nodes", nodes=NODE_COUNT)
async def chaos_nodes(ctx: ScenarioContext) -> None:
    """Inject random process, machine and clock faults under load."""
    await _run_random_faults(ctx, (*get_args(NodeFault), *get_args(ClockFault)))


@scenario("chaos-network", nodes=NODE_COUNT)
async def chaos_network(ctx: ScenarioContext) -> None:
    """Inject random network faults and node crashes under load."""
    await _run_random_faults(ctx, (*get_args(NetworkFault), Kill, Restart))


@scenario("chaos-disk", nodes=NODE_COUNT)
async def chaos_disk(ctx: ScenarioContext) -> None:
    """Inject random disk faults and node crashes under load."""
    await _run_random_faults(ctx, (*_DISK_FAULTS, Kill, Restart))


@scenario("chaos-liars", nodes=NODE_COUNT)
async def chaos_byzantine(ctx: ScenarioContext) -> None:
    """Inject random Byzantine faults and node crashes under load."""
    await _run_random_faults(ctx, (*_BYZANTINE_FAULTS, Kill, Restart))


@scenario("chaos", nodes=NODE_COUNT)
async def chaos(ctx: ScenarioContext) -> None:
    """Inject faults from a random subset of all fault types (swarm testing)."""
    rng = ctx.cluster.streams.get("chaos/kinds")
    await _run_random_faults(
        ctx, rng.sample(_choose_compatible_fault_types(rng), _FAULT_TYPES_PER_RUN)
    )


@scenario("chaos-one-machine", nodes=4, light=True)
async def chaos_one_machine(ctx: ScenarioContext) -> None:
    """Inject overlapping faults of all categories into a single machine."""
    rng = ctx.cluster.streams.get("chaos/kinds")
    kinds = rng.sample(_choose_compatible_fault_types(rng), _FAULT_TYPES_PER_RUN)
    await run_chaos(
        ctx, kinds, mean_interval_s=1.0, cooldown_s=SHORT_COOLDOWN_S, repeat_probability=1.0
    )


async def _run_random_faults(ctx: ScenarioContext, kinds: Sequence[type[Fault]]) -> None:
    """Inject `FAULT_COUNT` faults whose types are drawn at random from `kinds`."""
    rng = ctx.cluster.streams.get("chaos/kinds")
    await run_chaos(
        ctx,
        rng.choices(kinds, k=FAULT_COUNT),
        mean_interval_s=MEAN_FAULT_INTERVAL_S,
        cooldown_s=COOLDOWN_S,
    )


def _choose_compatible_fault_types(rng: random.Random) -> list[type[Fault]]:
    """Return all fault types except either the Byzantine or the disk faults.

    A malicious node plus a bad disk would make two of three replicas faulty, which is more than a
    quorum tolerates.
    """
    excluded = _BYZANTINE_FAULTS if rng.random() < 0.5 else _DISK_FAULTS
    return [kind for kind in FAULT_GENERATORS if kind not in excluded]


def _register_single_fault_scenario(name: str, kind: type[Fault]) -> None:
    """Register the scenario `fault-NAME`, which injects a single type of fault."""

    async def body(ctx: ScenarioContext) -> None:
        await run_chaos(
            ctx,
            [Kill, Restart] if kind is Restart else [kind],
            mean_interval_s=1.0,
            cooldown_s=SHORT_COOLDOWN_S,
        )

    summary = f"Inject one fault and check recovery. {(kind.__doc__ or '').splitlines()[0]}"
    register_scenario(f"fault-{name}", 3, summary, lambda run: run_scenario_body(body, run))


for _name, _kind in FAULT_TYPES.items():
    if _kind in FAULT_GENERATORS:
        _register_single_fault_scenario(_name, _kind)
