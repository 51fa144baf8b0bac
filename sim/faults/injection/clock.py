"""Applies what befalls wall clocks. They bite whoever reads the clock meanwhile."""

from __future__ import annotations

from sim.cluster.machine import ClockError
from sim.faults import ClockDrift, ClockSkew, ClockStepBack, ClockStepForward
from sim.faults.injection.dispatch import Bites, Strike, applies, nothing
from sim.faults.injection.process import start


@applies(ClockSkew)
async def _skew(strike: Strike, fault: ClockSkew) -> Bites:
    if strike.life(fault.node) is None:
        return nothing
    await strike.world.kill(fault.node)
    bites = _set_wrong(strike, fault.node, fault.for_s, ahead_s=fault.by_s)
    await start(strike.world, fault.node)
    return bites


@applies(ClockDrift)
async def _drift(strike: Strike, fault: ClockDrift) -> Bites:
    return _set_wrong(strike, fault.node, fault.for_s, rate=fault.rate)


@applies(ClockStepBack)
async def _step_back(strike: Strike, fault: ClockStepBack) -> Bites:
    return _set_wrong(strike, fault.node, fault.for_s, ahead_s=-fault.by_s)


@applies(ClockStepForward)
async def _step_forward(strike: Strike, fault: ClockStepForward) -> Bites:
    return _set_wrong(strike, fault.node, fault.for_s, ahead_s=fault.by_s)


def _set_wrong(
    strike: Strike, name: str, for_s: float, *, ahead_s: float = 0.0, rate: float = 0.0
) -> Bites:
    machine = strike.world.machines.get(name)
    if machine is None:
        return nothing
    wrong = ClockError(strike.world.clock.now, ahead_s, rate)
    strike.stands(machine.wall_clock.errors, wrong, for_s)
    return lambda: wrong.hits
