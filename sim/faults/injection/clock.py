"""Handlers for the faults in `sim.faults.clock`. Each read of a skewed clock counts as a hit."""

from sim.cluster.machine import ClockError
from sim.faults import ClockDrift, ClockSkew, ClockStepBack, ClockStepForward
from sim.faults.injection.dispatch import HitCounter, Injection, fault_handler, no_hits
from sim.faults.injection.process import start_unless_in_outage


@fault_handler(ClockSkew)
async def _inject_clock_skew(injection: Injection, fault: ClockSkew) -> HitCounter:
    if injection.running_instance(fault.node) is None:
        return no_hits
    await injection.cluster.kill(fault.node)
    count_hits = _add_clock_error(injection, fault.node, fault.for_s, ahead_s=fault.by_s)
    await start_unless_in_outage(injection.cluster, fault.node)
    return count_hits


@fault_handler(ClockDrift)
async def _inject_clock_drift(injection: Injection, fault: ClockDrift) -> HitCounter:
    return _add_clock_error(injection, fault.node, fault.for_s, rate=fault.rate)


@fault_handler(ClockStepBack)
async def _inject_clock_step_back(injection: Injection, fault: ClockStepBack) -> HitCounter:
    return _add_clock_error(injection, fault.node, fault.for_s, ahead_s=-fault.by_s)


@fault_handler(ClockStepForward)
async def _inject_clock_step_forward(injection: Injection, fault: ClockStepForward) -> HitCounter:
    return _add_clock_error(injection, fault.node, fault.for_s, ahead_s=fault.by_s)


def _add_clock_error(
    injection: Injection, name: str, for_s: float, *, ahead_s: float = 0.0, rate: float = 0.0
) -> HitCounter:
    machine = injection.cluster.machines.get(name)
    if machine is None:
        return no_hits
    error = ClockError(injection.cluster.clock.now, ahead_s, rate)
    injection.add_temporary_condition(machine.wall_clock.errors, error, for_s)
    return lambda: error.hits
