"""Measure the hash ring's load balance, key movement and lookup cost.

Rings are built from random node IDs without running a cluster. Timings use CPU time so that they
are meaningful on a busy machine.
"""

import random
import statistics
import time
from collections.abc import Iterable
from dataclasses import dataclass

from gossipcache.dht.ring import Ring
from gossipcache.model.ids import NODE_ID_BYTES, TASK_ID_BYTES, NodeId, TaskId

MAX_PEAK_TO_MEAN = {10: 1.10, 100: 1.18, 500: 1.21}
"""Upper bound on the ratio of largest to mean ring ownership, by number of schedulers."""
MAX_LOOKUP_US = 5.0
MAX_REBUILD_MS = 5.0
_REPLICA_COUNT = 3
_TASKS_PER_RING = 100


@dataclass(frozen=True, slots=True)
class RingBalance:
    """Measurements aggregated over many rings of the same size."""

    schedulers: int
    rings: int
    peak_over_mean: float
    """Ratio of largest to mean ownership, averaged over all rings."""
    strayed: int
    """Number of tasks or arcs that moved between nodes unaffected by a join or leave."""
    lookup_us: float
    change_ms: float
    """Median time to rebuild the ring after a join or leave."""

    @property
    def exceeded_bounds(self) -> list[str]:
        """A message for each bound that was exceeded."""
        bound = MAX_PEAK_TO_MEAN.get(self.schedulers, float("inf"))
        found = {
            f"peak/mean {self.peak_over_mean:.3f} > {bound}": self.peak_over_mean > bound,
            f"{self.strayed} moves between unaffected nodes": self.strayed > 0,
            f"lookup {self.lookup_us:.1f} µs > {MAX_LOOKUP_US}": self.lookup_us > MAX_LOOKUP_US,
            f"rebuild {self.change_ms:.1f} ms > {MAX_REBUILD_MS}": self.change_ms > MAX_REBUILD_MS,
        }
        return [message for message, is_exceeded in found.items() if is_exceeded]


def measure_balance(schedulers: int, rings: int, seed: int) -> RingBalance:
    """Measure `rings` random rings, removing one node from each and adding it back."""
    rng = random.Random(seed)
    peaks: list[float] = []
    changes_s: list[float] = []
    lookups_s: list[float] = []
    strayed = 0
    for _ in range(rings):
        ring = Ring(NodeId(rng.randbytes(NODE_ID_BYTES)) for _ in range(schedulers))
        tasks = [TaskId(rng.randbytes(TASK_ID_BYTES)) for _ in range(_TASKS_PER_RING)]
        removed = rng.choice(ring.members)
        peaks.append(max(ring.ownership.values()) * schedulers)
        started = time.process_time()
        without = _build_ring([node for node in ring.members if node != removed])
        removed_at = time.process_time()
        restored = _build_ring(ring.members)
        changes_s += [removed_at - started, time.process_time() - removed_at]
        strayed += _count_needless_moves(ring, without, removed, tasks)
        strayed += _count_needless_moves(restored, without, removed, tasks)
        started = time.process_time()
        for task_id in tasks:
            ring.replicas(task_id, _REPLICA_COUNT)
        lookups_s.append((time.process_time() - started) / len(tasks))
    return RingBalance(
        schedulers,
        rings,
        statistics.mean(peaks),
        strayed,
        1e6 * statistics.median(lookups_s),
        1e3 * statistics.median(changes_s),
    )


def _build_ring(members: Iterable[NodeId]) -> Ring:
    """Build a ring and perform one lookup, which forces its points to be computed."""
    ring = Ring(members)
    ring.replicas(TaskId(bytes(TASK_ID_BYTES)), _REPLICA_COUNT)
    return ring


def _count_needless_moves(larger: Ring, smaller: Ring, node: NodeId, tasks: list[TaskId]) -> int:
    """Count the ownership changes between two rings that removing `node` does not explain."""
    shares = larger.ownership
    shrunk = sum(share < shares[member] for member, share in smaller.ownership.items())
    moved = 0
    for task_id in tasks:
        stayed = [
            replica for replica in larger.replicas(task_id, _REPLICA_COUNT) if replica != node
        ]
        moved += stayed != list(smaller.replicas(task_id, len(stayed)))
    return shrunk + moved
