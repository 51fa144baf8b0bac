"""The consistent-hash ring: which schedulers keep the record of a task.

Each scheduler has 320 points on the ring, ordered by (64-bit hash, node id). The replicas of a task
are the first different nodes clockwise from the first 64 bits of its id (Karger et al., 1997). With
this number of points, the largest share among ten nodes is below 1.10 times the mean; `python -m
sim ring` measures it.
"""

from __future__ import annotations

import hashlib
import struct
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable
from functools import cached_property, lru_cache
from heapq import nsmallest

from gossipcache.model.ids import NodeId, TaskId

POINTS_PER_NODE = 320
RECORD_REPLICAS = 3
"""So many schedulers keep each record."""
LEASE_SCHEDULERS = 3
EPOCH_BYTES = 16
_HASH_BYTES = 8
_DIGEST_LAYOUT = struct.Struct(">8Q")
_INDEX_BITS = 32
_REPLICA_CACHE_SIZE = 1024
"""Remembered results, since the replicas of a task are often asked for several times."""
_HASH_SPACE = 2**64


class Ring:
    """An immutable ring of nodes. Two rings with the same nodes give the same results."""

    def __init__(self, members: Iterable[NodeId] = ()) -> None:
        self.members: tuple[NodeId, ...] = tuple(sorted(set(members)))
        self._replica_cache: dict[tuple[TaskId, int], tuple[NodeId, ...]] = {}

    @cached_property
    def epoch(self) -> bytes:
        """16 bytes that name this set of nodes."""
        joined = b"".join(self.members)
        return hashlib.blake2b(joined, digest_size=EPOCH_BYTES, person=b"gossipcache/epch").digest()

    def replicas(self, task_id: TaskId, count: int = RECORD_REPLICAS) -> tuple[NodeId, ...]:
        """The owner of `task_id` and its replicas: `count` different nodes, or all if there are
        fewer."""
        found = self._replica_cache.get((task_id, count))
        if found is None:
            found = self._find_replicas(int.from_bytes(task_id[:_HASH_BYTES], "big"), count)
            if len(self._replica_cache) == _REPLICA_CACHE_SIZE:
                self._replica_cache.clear()
            self._replica_cache[task_id, count] = found
        return found

    def successors(self, node: NodeId) -> tuple[NodeId, ...]:
        """The three schedulers to which `node` keeps connections. `node` is none of them."""
        position = int.from_bytes(node[:_HASH_BYTES], "big")

        def distance(member: NodeId) -> int:
            """How far its next point is. This costs less than to order all points of the ring."""
            points = _hash_node(member)
            return (points[bisect_left(points, position) % len(points)] - position) % _HASH_SPACE

        return tuple(
            nsmallest(
                LEASE_SCHEDULERS, (other for other in self.members if other != node), distance
            )
        )

    def _find_replicas(self, position: int, count: int) -> tuple[NodeId, ...]:
        hashes, owners = _build_points(self.members)
        wanted = min(count, len(self.members))
        found: list[int] = []
        index = bisect_left(hashes, position)
        while len(found) < wanted:
            if index == len(owners):
                index = 0
            if owners[index] not in found:
                found.append(owners[index])
            index += 1
        return tuple([self.members[owner] for owner in found])

    def compute_ownership(self) -> dict[NodeId, float]:
        """The fraction of all task ids that each node owns."""
        hashes, owners = _build_points(self.members)
        arcs = Counter[NodeId]()
        for index, owner in enumerate(owners):
            arcs[self.members[owner]] += (hashes[index] - hashes[index - 1]) % _HASH_SPACE
        return {node: arc / _HASH_SPACE for node, arc in arcs.items()}


@lru_cache(maxsize=8)
def _build_points(members: tuple[NodeId, ...]) -> tuple[array[int], array[int]]:
    """The hashes on the ring in order, and for each the index of its node in `members`, which is
    sorted. So points of equal hash are in the order of the node ids. This takes about 10 ms for 50
    nodes."""
    points = sorted(
        point << _INDEX_BITS | index
        for index, node in enumerate(members)
        for point in _hash_node(node)
    )
    return (
        array("Q", (point >> _INDEX_BITS for point in points)),
        array("I", (point & (1 << _INDEX_BITS) - 1 for point in points)),
    )


@lru_cache(maxsize=1024)
def _hash_node(node: NodeId) -> array[int]:
    """The points of one node, in order."""
    hashes: list[int] = []
    for block in range(POINTS_PER_NODE * _HASH_BYTES // _DIGEST_LAYOUT.size):
        digest = hashlib.blake2b(
            node + block.to_bytes(2, "big"), digest_size=64, person=b"gossipcache/ring"
        ).digest()
        hashes += _DIGEST_LAYOUT.unpack(digest)
    return array("Q", sorted(hashes))
