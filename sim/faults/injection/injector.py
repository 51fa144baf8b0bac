"""Inject faults into a cluster and count those that take effect.

A fault scores a *hit* each time it affects a packet, a write or another operation. A run is
reported as vacuous if any of its faults has no hits.
"""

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
    """The number of faults of one kind that were injected (`armed`) and took effect (`bit`)."""

    armed: int = 0
    bit: int = 0


@dataclass(slots=True, eq=False)
class _RequestedFault:
    """A fault that the scenario requested. `fault` is None until applied, or if it is skipped."""

    injection: Injection
    fault: AnyFault | None = None
    count_hits: HitCounter = no_hits


class FaultInjector:
    """The fault injector of one run.

    With a `plan`, each fault that the scenario requests is replaced by the next entry of the plan
    and injected at that entry's time. It is skipped if the entry is None or the plan is exhausted.
    """

    def __init__(self, cluster: SimCluster, plan: Iterable[AnyFault | None] | None = None) -> None:
        self._cluster = cluster
        self._plan = None if plan is None else deque(plan)
        self._requests: list[_RequestedFault] = []

    async def inject(self, fault: AnyFault) -> float:
        """Apply `fault`, or its replacement from the plan, and return the time of injection."""
        request = _RequestedFault(Injection(self._cluster))
        self._requests.append(request)
        planned: AnyFault | None = fault
        if self._plan is not None:
            planned = self._plan.popleft() if self._plan else None
        if planned is None:
            return self._cluster.clock.now
        if self._plan is not None and planned.at_s > self._cluster.clock.now:
            await trio.sleep_until(planned.at_s)
        request.fault = applied = msgspec.structs.replace(planned, at_s=self._cluster.clock.now)
        request.count_hits = await apply_fault(request.injection, applied)
        return applied.at_s

    def has_active_fault(self) -> bool:
        """Return whether a temporary fault is still in effect."""
        return any(request.injection.is_active for request in self._requests)

    def heal(self) -> None:
        """Undo all temporary faults immediately."""
        for request in self._requests:
            request.injection.heal()

    def recorded_schedule(self) -> list[AnyFault | None]:
        """Return the injected faults with their times, for use as a replay plan."""
        return [armed.fault for armed in self._requests]

    def count_by_kind(self) -> dict[str, FaultCount]:
        counts: dict[str, FaultCount] = {}
        for request in self._requests:
            if request.fault is not None:
                count = counts.setdefault(fault_kind(request.fault), FaultCount())
                count.armed += 1
                count.bit += request.count_hits() > 0
        return dict(sorted(counts.items()))
