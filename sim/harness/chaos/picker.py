"""Choose random targets and parameters for faults."""

import random
from collections.abc import Sequence

from sim.cluster.cluster import SimCluster
from sim.harness.chaos import replace_workload

_MAX_DOWN_FRACTION = 1 / 3
_BUSY_NODE_PROBABILITY = 0.7
"""Probability of preferring a node that stores tasks over an arbitrary node."""


class NoEligibleTarget(Exception):
    """No node is currently eligible for this type of fault."""


class FaultPicker:
    """A source of random fault targets, biased toward nodes where a fault will have an effect.

    Each run has at most one bad disk and one Byzantine node, because three record replicas are not
    designed to tolerate more.
    """

    def __init__(
        self, cluster: SimCluster, rng: random.Random, repeat_probability: float = 0.5
    ) -> None:
        """Create a picker that retargets an earlier victim with `repeat_probability`."""
        self._cluster = cluster
        self._repeat_probability = repeat_probability
        self._rng = rng
        self._targeted: dict[str, None] = {}
        self._bad_disk_node: str | None = None
        self._byzantine_node: str | None = None

    def random_duration(self, low: float, high: float) -> float:
        """Return a random duration, rounded to 0.1 s."""
        return round(self._rng.uniform(low, high), 1)

    def random_fraction(self, low: float, high: float) -> float:
        """Return a random probability or short duration, rounded to three decimals."""
        return round(self._rng.uniform(low, high), 3)

    def random_int(self, low: int, high: int) -> int:
        """Return a random integer between `low` and `high`, inclusive."""
        return self._rng.randint(low, high)

    def shuffled[T](self, items: Sequence[T]) -> list[T]:
        """Return a shuffled copy of `items`."""
        return self._rng.sample(items, len(items))

    def pick_node(self) -> str:
        """Pick a running node, favoring earlier victims (so faults overlap), then busy nodes."""
        running = self._eligible_nodes()
        targeted = [name for name in running if name in self._targeted]
        busy = [
            name for name in running if self._cluster.node(name).services.store_lister.list_tasks()
        ]
        if targeted and self._rng.random() < self._repeat_probability:
            running = targeted
        elif busy and self._rng.random() < _BUSY_NODE_PROBABILITY:
            running = busy
        return self._choose_target(running)

    def pick_killable_node(self) -> str:
        """Pick a node to kill, or raise `NoEligibleTarget` if too many are already down."""
        permanent = [m for m in self._cluster.machines.values() if not m.is_temporary]
        down = sum(not machine.is_up for machine in permanent)
        if down + 1 > len(permanent) * _MAX_DOWN_FRACTION:
            raise NoEligibleTarget
        return self.pick_node()

    def pick_dead_node(self) -> str:
        """Pick a node that is down."""
        machines = self._cluster.machines.values()
        return self._choose([m.name for m in machines if not (m.is_up or m.is_temporary)])

    def bad_disk_node(self) -> str:
        """Return the node designated to have the bad disk, choosing it on first use."""
        self._bad_disk_node = self._bad_disk_node or self.pick_node()
        return self._choose_target(
            [name for name in self._eligible_nodes() if name == self._bad_disk_node]
        )

    def byzantine_node(self) -> str:
        """Return the designated Byzantine node, choosing it on first use."""
        self._byzantine_node = self._byzantine_node or self.pick_node()
        return self._choose_target(
            [name for name in self._eligible_nodes() if name == self._byzantine_node]
        )

    def pick_other_node(self, name: str) -> str:
        """Pick a running node other than `name`."""
        return self._choose([other for other in self._eligible_nodes() if other != name])

    def pick_minority(self) -> tuple[str, ...]:
        """Pick a random minority of the running nodes."""
        candidates = self._eligible_nodes()
        if not candidates:
            raise NoEligibleTarget
        size = self._rng.randint(1, max(1, (len(candidates) - 1) // 2))
        return tuple(sorted(self._rng.sample(candidates, size)))

    def all_nodes(self) -> tuple[str, ...]:
        """Return all running permanent nodes."""
        return tuple(self._eligible_nodes())

    def pick_data_file(self, name: str) -> str:
        """Pick a data file whose name does not move, because replaced content may never be read."""
        store = self._cluster.node(name).services.store
        blobs = [
            store.catalog.get_blob(item.blob_id)
            for item in store.catalog.iter_current()
            if item.signed.manifest.cid not in replace_workload.NAMES
        ]
        blobs = [blob for blob in blobs if blob.link is None]
        paths = [str(store.files.get_path(blob.location.file_number)) for blob in blobs]
        return self._choose(paths)

    def random_file_offset(self) -> int:
        """Pick a file offset that is in range for all but the smallest files."""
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
            raise NoEligibleTarget
        return self._rng.choice(names)


def _is_serving(cluster: SimCluster, name: str) -> bool:
    instance = cluster.machines[name].instance
    return instance is not None and instance.started.is_set() and not instance.is_stopping
