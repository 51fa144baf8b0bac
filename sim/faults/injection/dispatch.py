"""Register and call fault handlers.

A handler applies a fault and returns a counter of its hits. Schedules can be shrunk or edited by
hand, so a handler must do nothing if its target is stopped or does not exist.
"""

from collections.abc import Awaitable, Callable
from typing import Any

from gossipcache.errors import EncodeError, GossipcacheError
from sim.cluster.cluster import SimCluster
from sim.cluster.machine import NodeInstance, NodeKilled
from sim.faults import Fault
from sim.kernel.event_heap import Timer

HitCounter = Callable[[], int]
"""Returns the number of times a fault has taken effect so far."""
type FaultHandler[F: Fault] = Callable[[Injection, F], Awaitable[HitCounter]]

_HANDLERS: dict[type[Fault], FaultHandler[Any]] = {}


class Injection:
    """One injected fault, with the timers that will undo it."""

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self._action_timers: list[Timer] = []
        self._undo_timers: list[tuple[Timer, Callable[[], None]]] = []

    @property
    def is_active(self) -> bool:
        """Whether any part of the fault has yet to be undone."""
        return any(timer.is_pending for timer, _ in self._undo_timers)

    def add_temporary_condition[C](
        self,
        conditions: list[C],
        condition: C,
        for_s: float,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        """Keep `condition` in `conditions` for `for_s` seconds.

        `on_change` is called after it is added and after it is removed. A machine's behavior is
        derived from all its active conditions, so overlapping faults expire independently.
        """
        conditions.append(condition)
        on_change()

        def end() -> None:
            conditions.remove(condition)
            on_change()

        self.schedule_undo(for_s, end)

    def schedule_undo(self, after_s: float, undo: Callable[[], None]) -> None:
        """Call `undo` after `after_s` seconds or on `heal`, whichever comes first."""
        self._undo_timers.append((self.cluster.clock.call_later(after_s, undo), undo))

    def schedule_action(self, after_s: float, action: Callable[[], None]) -> None:
        """Call `action` after `after_s` seconds, unless `heal` is called first."""
        self._action_timers.append(self.cluster.clock.call_later(after_s, action))

    def heal(self) -> None:
        """Cancel pending actions and undo the fault immediately."""
        for timer in self._action_timers:
            timer.cancel()
        for timer, undo in self._undo_timers:
            if timer.is_pending:
                timer.cancel()
                undo()

    def running_instance(self, name: str) -> NodeInstance | None:
        """Return the named node's process if it has started and is running."""
        machine = self.cluster.machines.get(name)
        instance = machine.instance if machine is not None and machine.is_up else None
        return instance if instance is not None and instance.started.is_set() else None

    def addresses_of(self, *names: str) -> frozenset[str]:
        """Return the IP addresses of the named machines, ignoring unknown names."""
        machines = self.cluster.machines
        return frozenset(machines[name].ip for name in names if name in machines)


def fault_handler[F: Fault](kind: type[F]) -> Callable[[FaultHandler[F]], FaultHandler[F]]:
    """Register the decorated function as the handler for faults of type `kind`."""

    def register(function: FaultHandler[F]) -> FaultHandler[F]:
        _HANDLERS[kind] = function
        return function

    return register


def handled_fault_types() -> set[type[Fault]]:
    """Return the fault types that have a handler."""
    return set(_HANDLERS)


async def apply_fault(injection: Injection, fault: Fault) -> HitCounter:
    """Call the handler for `fault` and return its hit counter.

    Raises `EncodeError` if the handler builds an invalid message, because that is a bug in the
    handler rather than a fault that missed its target.
    """
    try:
        return await _HANDLERS[type(fault)](injection, fault)
    except EncodeError:
        raise
    except NodeKilled, GossipcacheError:
        return no_hits  # Another fault killed or disconnected the target first.


def no_hits() -> int:
    """Return 0. This is the hit counter for a fault that had no target."""
    return 0
