"""Assign task records to schedulers by consistent hashing (Karger et al., 1997).

Each scheduler has 320 virtual nodes (vnodes), ordered by 64-bit hash and then node ID. A task's
replicas are the first distinct schedulers clockwise from the leading 64 bits of its ID, like
Dynamo's preference list. With this many vnodes, the busiest of ten schedulers carries less than
1.10 times the mean load, as measured by `python -m sim ring`.
"""

import hashlib
import struct
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Mapping
from functools import cached_property, lru_cache
from heapq import nsmallest

from gossipcache.model.ids import NodeId, TaskId

VNODES_PER_NODE = 320
RECORD_REPLICAS = 3
LEASE_SCHEDULER_COUNT = 3
DIGEST_BYTES = 16
_HASH_BYTES = 8
_DIGEST_LAYOUT = struct.Struct(">8Q")
_INDEX_BITS = 32
_REPLICA_CACHE_SIZE = 1024
"""Lookups are cached because one operation usually needs the same task's replicas repeatedly."""
_HASH_SPACE = 2**64


class Ring:
    """An immutable hash ring, whose placement depends only on the set of members."""

    def __init__(self, members: Iterable[NodeId] = ()) -> None:
        self.members: tuple[NodeId, ...] = tuple(sorted(set(members)))
        self._replica_cache: dict[tuple[TaskId, int], tuple[NodeId, ...]] = {}

    @cached_property
    def digest(self) -> bytes:
        """A 16-byte hash that identifies the set of members."""
        joined = b"".join(self.members)
        return hashlib.blake2b(
            joined, digest_size=DIGEST_BYTES, person=b"gossipcache/epch"
        ).digest()

    def replicas(self, task_id: TaskId, count: int = RECORD_REPLICAS) -> tuple[NodeId, ...]:
        """Return up to `count` distinct nodes responsible for `task_id`, owner first."""
        found = self._replica_cache.get((task_id, count))
        if found is None:
            found = self._find_replicas(int.from_bytes(task_id[:_HASH_BYTES], "big"), count)
            if len(self._replica_cache) == _REPLICA_CACHE_SIZE:
                self._replica_cache.clear()
            self._replica_cache[task_id, count] = found
        return found

    def successors(self, node: NodeId) -> tuple[NodeId, ...]:
        """Return the three members that follow `node` on the ring, excluding `node` itself."""
        position = int.from_bytes(node[:_HASH_BYTES], "big")

        def distance(member: NodeId) -> int:
            # Searching each member's vnodes is cheaper than building the full ring.
            points = _compute_vnode_hashes(member)
            return (points[bisect_left(points, position) % len(points)] - position) % _HASH_SPACE

        return tuple(
            nsmallest(
                LEASE_SCHEDULER_COUNT, (other for other in self.members if other != node), distance
            )
        )

    def _find_replicas(self, position: int, count: int) -> tuple[NodeId, ...]:
        hashes, owners = _build_vnode_table(self.members)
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

    @cached_property
    def ownership(self) -> Mapping[NodeId, float]:
        """The fraction of the key space that each member owns."""
        hashes, owners = _build_vnode_table(self.members)
        arcs = Counter[NodeId]()
        for index, owner in enumerate(owners):
            arcs[self.members[owner]] += (hashes[index] - hashes[index - 1]) % _HASH_SPACE
        return {node: arc / _HASH_SPACE for node, arc in arcs.items()}


@lru_cache(maxsize=8)
def _build_vnode_table(members: tuple[NodeId, ...]) -> tuple[array[int], array[int]]:
    """Return the sorted vnode hashes, and a parallel array of their owners' indexes in `members`.

    `members` must be sorted, so that hash collisions are ordered by node ID. This takes about 10 ms
    for 50 nodes.
    """
    points = sorted(
        point << _INDEX_BITS | index
        for index, node in enumerate(members)
        for point in _compute_vnode_hashes(node)
    )
    return (
        array("Q", (point >> _INDEX_BITS for point in points)),
        array("I", (point & (1 << _INDEX_BITS) - 1 for point in points)),
    )


@lru_cache(maxsize=1024)
def _compute_vnode_hashes(node: NodeId) -> array[int]:
    hashes: list[int] = []
    for block in range(VNODES_PER_NODE * _HASH_BYTES // _DIGEST_LAYOUT.size):
        digest = hashlib.blake2b(
            node + block.to_bytes(2, "big"), digest_size=64, person=b"gossipcache/ring"
        ).digest()
        hashes += _DIGEST_LAYOUT.unpack(digest)
    return array("Q", sorted(hashes))
