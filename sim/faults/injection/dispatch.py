"""How a kind of fault says what it does: a function under `@applies(Kind)`.

It gets the strike (the world, and when what it did is to end) and the fault, and returns how to
count that it *bit*. A schedule may be changed by hand or shrunk: a fault whose node is dead, or
not there, does nothing and bites nobody.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from gossipcache.errors import GossipcacheError
from sim.cluster.cluster import SimCluster
from sim.cluster.machine import NodeInstance, NodeKilled
from sim.faults import Fault
from sim.kernel.event_heap import Timer

C = TypeVar("C")
F = TypeVar("F", bound=Fault)
HitCounter = Callable[[], int]
"""How often a fault took effect so far."""
FaultHandler = Callable[["Injection", F], Awaitable[HitCounter]]

_HANDLERS: dict[type[Fault], FaultHandler[Any]] = {}


class Injection:
    """One fault as it is applied."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self._action_timers: list[Timer] = []
        self._undo_timers: list[tuple[Timer, Callable[[], None]]] = []

    def add_condition(
        self,
        conditions: list[C],
        condition: C,
        for_s: float,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        """Makes `condition` one of the `conditions` of a machine for `for_s` seconds. What holds
        at an instant follows from all that stand then. So no fault ends another. `changed` is
        called after each change."""
        conditions.append(condition)
        on_change()

        def end() -> None:
            conditions.remove(condition)
            on_change()

        self.schedule_undo(for_s, end)

    def schedule_undo(self, after_s: float, undo: Callable[[], None]) -> None:
        """Calls `undo` in `after_s` seconds, or when all is healed if that is earlier."""
        self._undo_timers.append((self.cluster.clock.call_later(after_s, undo), undo))

    def schedule_action(self, after_s: float, action: Callable[[], None]) -> None:
        """Calls `work` in `after_s` seconds, unless all is healed before."""
        self._action_timers.append(self.cluster.clock.call_later(after_s, action))

    def heal(self) -> None:
        """Ends what has not ended yet."""
        for timer in self._action_timers:
            timer.cancel()
        for timer, undo in self._undo_timers:
            if timer.is_pending:
                timer.cancel()
                undo()

    def running_instance(self, name: str) -> NodeInstance | None:
        """The process of a machine's node that runs and serves; None if there is none."""
        machine = self.cluster.machines.get(name)
        instance = machine.instance if machine is not None and machine.is_up else None
        return instance if instance is not None and instance.started.is_set() else None

    def addresses_of(self, *names: str) -> frozenset[str]:
        """The addresses of machines."""
        machines = self.cluster.machines
        return frozenset(machines[name].ip for name in names if name in machines)


def fault_handler(kind: type[F]) -> Callable[[FaultHandler[F]], FaultHandler[F]]:
    """Registers the function below it for faults of `kind`."""

    def register(function: FaultHandler[F]) -> FaultHandler[F]:
        _HANDLERS[kind] = function
        return function

    return register


def handled_fault_types() -> set[type[Fault]]:
    """The kinds for which there is a function."""
    return set(_HANDLERS)


async def apply_fault(injection: Injection, fault: Fault) -> HitCounter:
    """Applies `fault`; returns when it stands, or is over where it takes its time."""
    try:
        return await _HANDLERS[type(fault)](injection, fault)
    except (NodeKilled, GossipcacheError):
        return no_hits  # another fault was faster


def no_hits() -> int:
    """A fault that bites nobody."""
    return 0
