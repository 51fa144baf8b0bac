"""How evenly the ring spreads tasks, what a change of members moves, and what both cost.

No cluster is run: rings are made of random node ids. Times are processor time, so that they
hold on a busy machine too.
"""

from __future__ import annotations

import random
import statistics
import time
from collections.abc import Iterable
from dataclasses import dataclass

from gossipcache.dht.ring import Ring
from gossipcache.model.ids import NODE_ID_BYTES, TASK_ID_BYTES, NodeId, TaskId

MAX_PEAK_TO_MEAN = {10: 1.10, 100: 1.18, 500: 1.21}
"""Schedulers → the largest arc share that is allowed, over the mean share."""
MAX_LOOKUP_US = 5.0
MAX_CHANGE_MS = 5.0
_REPLICAS = 3
_TASKS_PER_RING = 100


@dataclass(frozen=True, slots=True)
class RingBalance:
    """What was measured over many rings of as many schedulers each."""

    schedulers: int
    rings: int
    peak_over_mean: float
    """The mean, over the rings, of the largest share over the mean share."""
    strayed: int
    """Tasks, or arc shares, that a join or a leave moved between nodes that stayed."""
    lookup_us: float
    change_ms: float
    """One join or leave (median)."""

    @property
    def exceeded_bounds(self) -> list[str]:
        """Which bounds do not hold."""
        bound = MAX_PEAK_TO_MEAN.get(self.schedulers, float("inf"))
        found = {
            f"peak/mean {self.peak_over_mean:.3f} > {bound}": self.peak_over_mean > bound,
            f"{self.strayed} moved between nodes that stayed": self.strayed > 0,
            f"lookup {self.lookup_us:.1f} µs > {MAX_LOOKUP_US}": self.lookup_us > MAX_LOOKUP_US,
            f"change {self.change_ms:.1f} ms > {MAX_CHANGE_MS}": self.change_ms > MAX_CHANGE_MS,
        }
        return [message for message, is_exceeded in found.items() if is_exceeded]


def measure_balance(schedulers: int, rings: int, seed: int) -> RingBalance:
    """Draws `rings` rings from `seed`; of each one node leaves, and comes back."""
    rng = random.Random(seed)
    peaks: list[float] = []
    changes_s: list[float] = []
    lookups_s: list[float] = []
    strayed = 0
    for _ in range(rings):
        ring = Ring(NodeId(rng.randbytes(NODE_ID_BYTES)) for _ in range(schedulers))
        tasks = [TaskId(rng.randbytes(TASK_ID_BYTES)) for _ in range(_TASKS_PER_RING)]
        leaver = rng.choice(ring.members)
        peaks.append(max(ring.compute_ownership().values()) * schedulers)
        started = time.process_time()
        without = _build_ring(ring, [node for node in ring.members if node != leaver])
        left = time.process_time()
        restored = _build_ring(without, ring.members)
        changes_s += [left - started, time.process_time() - left]
        strayed += _count_needless_moves(ring, without, leaver, tasks) + _count_needless_moves(
            restored, without, leaver, tasks
        )
        started = time.process_time()
        for task_id in tasks:
            ring.replicas(task_id, _REPLICAS)
        lookups_s.append((time.process_time() - started) / len(tasks))
    return RingBalance(
        schedulers,
        rings,
        statistics.mean(peaks),
        strayed,
        1e6 * statistics.median(lookups_s),
        1e3 * statistics.median(changes_s),
    )


def _build_ring(ring: Ring, members: Iterable[NodeId]) -> Ring:
    """The ring after a change, its points placed, which the first look-up does."""
    changed = Ring(members)
    changed.replicas(TaskId(bytes(TASK_ID_BYTES)), _REPLICAS)
    return changed


def _count_needless_moves(larger: Ring, smaller: Ring, node: NodeId, tasks: list[TaskId]) -> int:
    """What differs between the two rings though `node`, the only one that is not on both, does
    not explain it."""
    shares = larger.compute_ownership()
    shrunk = sum(share < shares[member] for member, share in smaller.compute_ownership().items())
    moved = 0
    for task_id in tasks:
        stayed = [replica for replica in larger.replicas(task_id, _REPLICAS) if replica != node]
        moved += stayed != list(smaller.replicas(task_id, len(stayed)))
    return shrunk + moved
