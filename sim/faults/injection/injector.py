"""Injects the faults of a run into a world of whole nodes, and counts those that took effect.

A fault is *armed* when it is applied, and has *bit* when something met it: a packet fell into
the partition, someone called the dead node, a write found the disk full. A run with an armed
fault that never bit proves nothing about it and is reported as vacuous.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass

import msgspec
import trio

from sim.cluster.cluster import SimCluster
from sim.faults import AnyFault, fault_kind

# Imported for their side effect: each module registers its fault handlers.
from sim.faults.injection import (  # noqa: F401
    byzantine,
    clock,
    disk,
    escalation,
    field_fuzzer,
    network,
    process,
)
from sim.faults.injection.dispatch import HitCounter, Injection, apply_fault, no_hits


@dataclass(slots=True)
class FaultCount:
    """How many faults of a kind were applied, and how many of them took effect."""

    armed: int = 0
    bit: int = 0


@dataclass(slots=True, eq=False)
class _ArmedFault:
    """A fault that was asked for; None: it was left out, or waits for its instant."""

    injection: Injection
    fault: AnyFault | None = None
    count_hits: HitCounter = no_hits


class FaultInjector:
    """All the faults of one run.

    With a `plan` (the faults of an earlier run, in the order in which they were asked for; None
    for one that is left out, as are all beyond the last) each fault that a scenario asks for is
    replaced by the next of the plan, and waits for its instant.
    """

    def __init__(self, cluster: SimCluster, plan: Iterable[AnyFault | None] | None = None) -> None:
        self._cluster = cluster
        self._plan = None if plan is None else deque(plan)
        self._armed: list[_ArmedFault] = []

    async def inject(self, fault: AnyFault) -> float:
        """Applies `fault` now, or what the plan says at its instant; returns when it stands, with
        the instant at which it struck. What it undoes after a while, it undoes by itself."""
        armed = _ArmedFault(Injection(self._cluster))
        self._armed.append(armed)
        planned: AnyFault | None = fault
        if self._plan is not None:
            planned = self._plan.popleft() if self._plan else None
        if planned is None:
            return self._cluster.clock.now
        if self._plan is not None and planned.at_s > self._cluster.clock.now:
            await trio.sleep_until(planned.at_s)
        armed.fault = applied = msgspec.structs.replace(planned, at_s=self._cluster.clock.now)
        armed.count_hits = await apply_fault(armed.injection, applied)
        return applied.at_s

    def heal(self) -> None:
        """Ends, at once, all that would end by itself later."""
        for armed in self._armed:
            armed.injection.heal()

    def schedule(self) -> list[AnyFault | None]:
        """What was applied and when, so that it can be played again."""
        return [armed.fault for armed in self._armed]

    def count_by_kind(self) -> dict[str, FaultCount]:
        """Armed and bit, by kind of fault."""
        counts: dict[str, FaultCount] = {}
        for armed in self._armed:
            if armed.fault is not None:
                count = counts.setdefault(fault_kind(armed.fault), FaultCount())
                count.armed += 1
                count.bit += armed.count_hits() > 0
        return dict(sorted(counts.items()))
