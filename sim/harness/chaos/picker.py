"""Whom the next fault strikes, for how long, and how hard."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import TypeVar

from sim.cluster.cluster import SimCluster

T = TypeVar("T")

_MAX_DOWN_FRACTION = 1 / 3
_BUSY_NODE_PROBABILITY = 0.7
"""How often a fault strikes where something is going on, rather than anywhere."""


class NoTarget(Exception):
    """Nobody is there whom this kind of fault could strike now."""


class FaultPicker:
    """Draws targets at the instant of a strike, so that it strikes where it bites.

    One machine of a run has the bad disk, and one is the liar: more than one at once is more
    than three copies of a record are made for.
    """

    def __init__(
        self, cluster: SimCluster, rng: random.Random, repeat_probability: float = 0.5
    ) -> None:
        """`again`: how often a fault strikes a node that was struck before."""
        self._cluster = cluster
        self._repeat_probability = repeat_probability
        self._rng = rng
        self._targeted: dict[str, None] = {}
        self._bad_disk_node: str | None = None
        self._byzantine_node: str | None = None

    def seconds(self, low: float, high: float) -> float:
        """A duration, to a tenth of a second."""
        return round(self._rng.uniform(low, high), 1)

    def fraction(self, low: float, high: float) -> float:
        """A probability, or a short time in seconds, to a thousandth."""
        return round(self._rng.uniform(low, high), 3)

    def integer(self, low: int, high: int) -> int:
        """A whole number."""
        return self._rng.randint(low, high)

    def shuffled(self, items: Sequence[T]) -> list[T]:
        """`things` in another order."""
        return self._rng.sample(items, len(items))

    def node(self) -> str:
        """A node that runs. Often one that was struck already, so that faults overlap; else mostly
        one that has tasks."""
        running = self._eligible_nodes()
        targeted = [name for name in running if name in self._targeted]
        busy = [name for name in running if self._cluster.node(name).list_tasks()]
        if targeted and self._rng.random() < self._repeat_probability:
            running = targeted
        elif busy and self._rng.random() < _BUSY_NODE_PROBABILITY:
            running = busy
        return self._choose_target(running)

    def killable_node(self) -> str:
        """A node that may end now: not so many are down."""
        residents = [m for m in self._cluster.machines.values() if not m.is_temporary]
        down = sum(not machine.is_up for machine in residents)
        if down + 1 > len(residents) * _MAX_DOWN_FRACTION:
            raise NoTarget
        return self.node()

    def dead_node(self) -> str:
        """A node that is down."""
        machines = self._cluster.machines.values()
        return self._choose([m.name for m in machines if not (m.is_up or m.is_temporary)])

    def bad_disk_node(self) -> str:
        """The node with the bad disk."""
        self._bad_disk_node = self._bad_disk_node or self.node()
        return self._choose_target(
            [name for name in self._eligible_nodes() if name == self._bad_disk_node]
        )

    def byzantine_node(self) -> str:
        """The node that lies."""
        self._byzantine_node = self._byzantine_node or self.node()
        return self._choose_target(
            [name for name in self._eligible_nodes() if name == self._byzantine_node]
        )

    def other_node(self, name: str) -> str:
        """A node that runs, and is not `name`."""
        return self._choose([other for other in self._eligible_nodes() if other != name])

    def minority(self) -> tuple[str, ...]:
        """A minority of the nodes."""
        everybody = self._eligible_nodes()
        if not everybody:
            raise NoTarget
        size = self._rng.randint(1, max(1, (len(everybody) - 1) // 2))
        return tuple(sorted(self._rng.sample(everybody, size)))

    def all_nodes(self) -> tuple[str, ...]:
        """All nodes that run."""
        return tuple(self._eligible_nodes())

    def cid(self) -> str:
        """A task whose import was acknowledged."""
        return self._choose([cid for cid, _ in self._cluster.oracle.model.acknowledged])

    def data_path(self, name: str) -> str:
        """The path of a file that a node's store keeps content in."""
        store = self._cluster.node(name).services.store
        paths = [
            str(store.data_path(task.task_id)) for task in store.tasks() if task.linked is None
        ]
        return self._choose(paths)

    def offset(self) -> int:
        """A place in every file that is not tiny."""
        return self._rng.randrange(1000)

    def _eligible_nodes(self) -> list[str]:
        machines = self._cluster.machines
        return [
            name
            for name in self._cluster.running_names()
            if not machines[name].is_temporary and _is_serving(self._cluster, name)
        ]

    def _choose_target(self, names: list[str]) -> str:
        name = self._choose(names)
        self._targeted[name] = None
        return name

    def _choose(self, names: list[str]) -> str:
        if not names:
            raise NoTarget
        return self._rng.choice(names)


def _is_serving(cluster: SimCluster, name: str) -> bool:
    instance = cluster.machines[name].instance
    return instance is not None and instance.started.is_set() and not instance.is_stopping
