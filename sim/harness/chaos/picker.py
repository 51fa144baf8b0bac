"""Whom the next fault strikes, for how long, and how hard."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import TypeVar

from sim.cluster.cluster import World

T = TypeVar("T")

_MAX_DOWN_SHARE = 1 / 3
_AIMED = 0.7
"""How often a fault strikes where something is going on, rather than anywhere."""


class NoTarget(Exception):
    """Nobody is there whom this kind of fault could strike now."""


class Pick:
    """Draws targets at the instant of a strike, so that it strikes where it bites.

    One machine of a run has the bad disk, and one is the liar: more than one at once is more
    than three copies of a record are made for.
    """

    def __init__(self, world: World, rng: random.Random, again: float = 0.5) -> None:
        """`again`: how often a fault strikes a node that was struck before."""
        self._world = world
        self._again = again
        self._rng = rng
        self._struck: dict[str, None] = {}
        self._bad: str | None = None
        self._liar: str | None = None

    def seconds(self, least: float, most: float) -> float:
        """A duration, to a tenth of a second."""
        return round(self._rng.uniform(least, most), 1)

    def share(self, least: float, most: float) -> float:
        """A probability, or a short time in seconds, to a thousandth."""
        return round(self._rng.uniform(least, most), 3)

    def number(self, least: int, most: int) -> int:
        """A whole number."""
        return self._rng.randint(least, most)

    def shuffled(self, things: Sequence[T]) -> list[T]:
        """`things` in another order."""
        return self._rng.sample(things, len(things))

    def node(self) -> str:
        """A node that runs. Often one that was struck already, so that faults overlap; else mostly
        one that has tasks."""
        running = self._residents()
        again = [name for name in running if name in self._struck]
        busy = [name for name in running if self._world.node(name).list_tasks()]
        if again and self._rng.random() < self._again:
            running = again
        elif busy and self._rng.random() < _AIMED:
            running = busy
        return self._strike(running)

    def mortal(self) -> str:
        """A node that may end now: not so many are down."""
        residents = [m for m in self._world.machines.values() if not m.is_visitor]
        down = sum(not machine.is_up for machine in residents)
        if down + 1 > len(residents) * _MAX_DOWN_SHARE:
            raise NoTarget
        return self.node()

    def dead(self) -> str:
        """A node that is down."""
        machines = self._world.machines.values()
        return self._one([m.name for m in machines if not (m.is_up or m.is_visitor)])

    def bad(self) -> str:
        """The node with the bad disk."""
        self._bad = self._bad or self.node()
        return self._strike([name for name in self._residents() if name == self._bad])

    def liar(self) -> str:
        """The node that lies."""
        self._liar = self._liar or self.node()
        return self._strike([name for name in self._residents() if name == self._liar])

    def other(self, name: str) -> str:
        """A node that runs, and is not `name`."""
        return self._one([each for each in self._residents() if each != name])

    def island(self) -> tuple[str, ...]:
        """A minority of the nodes."""
        everybody = self._residents()
        if not everybody:
            raise NoTarget
        size = self._rng.randint(1, max(1, (len(everybody) - 1) // 2))
        return tuple(sorted(self._rng.sample(everybody, size)))

    def everybody(self) -> tuple[str, ...]:
        """All nodes that run."""
        return tuple(self._residents())

    def cid(self) -> str:
        """A task whose import was acknowledged."""
        return self._one([cid for cid, _ in self._world.witness.model.acknowledged])

    def data(self, name: str) -> str:
        """The path of a file that a node's store keeps content in."""
        store = self._world.node(name).services.store
        paths = [
            str(store.data_path(task.task_id)) for task in store.tasks() if task.linked is None
        ]
        return self._one(paths)

    def offset(self) -> int:
        """A place in every file that is not tiny."""
        return self._rng.randrange(1000)

    def _residents(self) -> list[str]:
        machines = self._world.machines
        return [
            name
            for name in self._world.up()
            if not machines[name].is_visitor and _serves(self._world, name)
        ]

    def _strike(self, names: list[str]) -> str:
        name = self._one(names)
        self._struck[name] = None
        return name

    def _one(self, names: list[str]) -> str:
        if not names:
            raise NoTarget
        return self._rng.choice(names)


def _serves(world: World, name: str) -> bool:
    life = world.machines[name].life
    return life is not None and life.started.is_set() and not life.is_ending
