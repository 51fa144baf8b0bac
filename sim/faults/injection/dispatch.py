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
Bites = Callable[[], int]
"""How often a fault took effect so far."""
Apply = Callable[["Strike", F], Awaitable[Bites]]

_APPLIED: dict[type[Fault], Apply[Any]] = {}


class Strike:
    """One fault as it is applied."""

    def __init__(self, world: SimCluster) -> None:
        self.world = world
        self._beginnings: list[Timer] = []
        self._endings: list[tuple[Timer, Callable[[], None]]] = []

    def stands(
        self,
        conditions: list[C],
        condition: C,
        for_s: float,
        changed: Callable[[], None] = lambda: None,
    ) -> None:
        """Makes `condition` one of the `conditions` of a machine for `for_s` seconds. What holds
        at an instant follows from all that stand then. So no fault ends another. `changed` is
        called after each change."""
        conditions.append(condition)
        changed()

        def end() -> None:
            conditions.remove(condition)
            changed()

        self.ends(for_s, end)

    def ends(self, after_s: float, undo: Callable[[], None]) -> None:
        """Calls `undo` in `after_s` seconds, or when all is healed if that is earlier."""
        self._endings.append((self.world.clock.call_later(after_s, undo), undo))

    def begins(self, after_s: float, work: Callable[[], None]) -> None:
        """Calls `work` in `after_s` seconds, unless all is healed before."""
        self._beginnings.append(self.world.clock.call_later(after_s, work))

    def heal(self) -> None:
        """Ends what has not ended yet."""
        for timer in self._beginnings:
            timer.cancel()
        for timer, undo in self._endings:
            if timer.is_pending:
                timer.cancel()
                undo()

    def life(self, name: str) -> NodeInstance | None:
        """The process of a machine's node that runs and serves; None if there is none."""
        machine = self.world.machines.get(name)
        life = machine.instance if machine is not None and machine.is_up else None
        return life if life is not None and life.started.is_set() else None

    def ips(self, *names: str) -> frozenset[str]:
        """The addresses of machines."""
        machines = self.world.machines
        return frozenset(machines[name].ip for name in names if name in machines)


def applies(kind: type[F]) -> Callable[[Apply[F]], Apply[F]]:
    """Registers the function below it for faults of `kind`."""

    def registered(function: Apply[F]) -> Apply[F]:
        _APPLIED[kind] = function
        return function

    return registered


def applied_kinds() -> set[type[Fault]]:
    """The kinds for which there is a function."""
    return set(_APPLIED)


async def apply(strike: Strike, fault: Fault) -> Bites:
    """Applies `fault`; returns when it stands, or is over where it takes its time."""
    try:
        return await _APPLIED[type(fault)](strike, fault)
    except (NodeKilled, GossipcacheError):
        return nothing  # another fault was faster


def nothing() -> int:
    """A fault that bites nobody."""
    return 0
