"""Assign parents to children and track the load on each parent (sans-I/O).

A candidate's *coverage* is the fraction of the child's needed pieces that it can serve. An idle
child needs none, so it has no parents and holds no slots. Each assignment considers a random sample
of about `MAX_CANDIDATES` nodes, so that the cost of scoring does not grow with the swarm.
"""

import random
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import chain

from gossipcache.model.ids import NodeId
from gossipcache.protocol.bitmap import stripes_to_bitmap
from gossipcache.protocol.messages.schedule import AnnouncedTask
from gossipcache.protocol.swarm import CrossZonePlan
from gossipcache.schedule.holder_table import HolderTable
from gossipcache.schedule.outliers import compute_straggler_threshold
from gossipcache.schedule.parent_selection import ParentCandidate, ParentScores, choose_parents
from gossipcache.schedule.swarm_state import ChildSession, ClusterState, SwarmKey, TaskSwarm
from gossipcache.schedule.zone_stripes import ZoneStripes

MAX_PARENTS_PER_CHILD = 5
"""The maximum number of parents within the child's own zone."""
SMALL_BLOB_PIECE_COUNTS = range(9, 64)
SMALL_BLOB_DEGREE = 3
"""The limit on both the parents and the children of a node in the swarm of such a blob.

A connection costs as much CPU time as several small pieces. And while a parent serves many children
at once, none of them has a piece to pass on. With even fewer pieces, hops matter more.
"""
MAX_CANDIDATES = 64
"""How many candidate parents to sample for one assignment."""
MAX_CHILDREN_PER_PARENT = 8
"""Soft limit on the nodes that download from one parent, across all tasks.

A node counts once, because the parent shares its upload between nodes, not between their downloads.
"""
FREE_SLOT_TIMEOUT_S = 2.0
"""How long a new child waits for a free slot before it is assigned an overloaded parent."""

STRAGGLER_EXTRA_PARENTS = 3
"""Additional parents for a child that lags far behind the rest of the swarm."""
MAX_CROSS_ZONE_PARENTS = 3
"""The maximum number of parents that a stripe fetcher may have in other zones."""
CROSS_ZONE_PARTIAL_WEIGHT = 0.5
"""Discount for partial parents in other zones, relative to complete ones.

A complete parent is preferable because it gives the child pieces that no other node serves.
"""


@dataclass(frozen=True, slots=True)
class AssignmentResult:
    """The outcome of recomputing one child's parents."""

    changed: bool
    """Whether the child's assignment changed."""
    preempted: tuple[ChildSession, ...] = ()
    """Stripe fetchers that lost a stripe to this child and must be notified."""


@dataclass(eq=False)
class ParentAssigner:
    """The parent assignments of all children on this scheduler."""

    cluster: ClusterState
    holder_table: HolderTable
    rng: random.Random

    def __post_init__(self) -> None:
        self._children_by_parent: dict[NodeId, dict[NodeId, dict[ChildSession, None]]] = {}
        """The sessions of each node that downloads from each parent."""
        self._zone_stripes: dict[tuple[SwarmKey, str], ZoneStripes] = {}
        """Keyed by swarm and zone."""
        self.scores = ParentScores()

    def get_children(self, parent: NodeId) -> tuple[ChildSession, ...]:
        """Return every session that downloads from `parent`."""
        return tuple(chain.from_iterable(self._children_by_parent.get(parent, {}).values()))

    def count_free_slots(self, parent: NodeId) -> int:
        """Return the number of additional children that `parent` can serve.

        The result is negative if the parent is overloaded.
        """
        return MAX_CHILDREN_PER_PARENT - len(self._children_by_parent.get(parent, ()))

    def assign(self, child: ChildSession, swarm: TaskSwarm, now: float) -> AssignmentResult:
        """Recompute a child's parents and cross-zone stripes, updating `child` in place."""
        same_zone, other_zones = self._split_by_zone(
            self._find_candidates(child, swarm, now), child.zone
        )
        preempted = self._rebalance_stripes(child, same_zone, other_zones, now)
        zone_stripes = self._zone_stripes.get((child.swarm_key, child.zone))
        stripes = zone_stripes.get_stripe_mask(child) if zone_stripes is not None else 0
        choose = partial(self._choose_parents, child, swarm, now)
        limit = get_parent_limit(child) + self._count_extra_parents(child, swarm, now)
        chosen = choose(same_zone, limit)
        if stripes:
            chosen += self._choose_cross_zone_parents(child, swarm, stripes, other_zones, now)
        if child.need.is_blocked:
            chosen += self._choose_complete_holder(child, chosen, now)
        remote_parents = [node for node in chosen if self.cluster.zone_of(node) != child.zone]
        cross_zone = CrossZonePlan(tuple(sorted(remote_parents)), stripes)
        has_same_parents = set(chosen) == set(child.parents)
        changed = child.version == 0 or not has_same_parents or cross_zone != child.cross_zone
        if changed:
            self.set_parents(child, chosen)
            child.last_received_at = {
                parent: child.last_received_at.get(parent, now) for parent in child.parents
            }
            child.cross_zone = cross_zone
            child.version += 1
            child.depth = 1 + min(
                (swarm.get_hops_from_holder(parent) for parent in child.parents), default=0
            )
        return AssignmentResult(changed, preempted)

    def remove_child(self, child: ChildSession) -> None:
        """Release the parent slots and stripes held by `child`."""
        self.set_parents(child, ())
        key = child.swarm_key, child.zone
        zone_stripes = self._zone_stripes.get(key)
        if zone_stripes is not None:
            zone_stripes.remove(child)
            if zone_stripes.is_empty:
                del self._zone_stripes[key]

    def set_parents(self, child: ChildSession, parents: tuple[NodeId, ...]) -> None:
        """Replace a child's parents and update the reverse map."""
        for parent in child.parents:
            children = self._children_by_parent[parent]
            del children[child.node_id][child]
            if not children[child.node_id]:
                del children[child.node_id]
            if not children:
                del self._children_by_parent[parent]
        for parent in parents:
            assert parent != child.node_id
            children = self._children_by_parent.setdefault(parent, {})
            children.setdefault(child.node_id, {})[child] = None
        child.parents = parents

    def _count_extra_parents(self, child: ChildSession, swarm: TaskSwarm, now: float) -> int:
        """Return how many additional parents to assign if `child` is a straggler.

        Stragglers get help because a broadcast is only as fast as its slowest child.
        """
        if now < child.registered_at + FREE_SLOT_TIMEOUT_S:
            return 0  # A child that just joined is expected to be behind.
        counts = [other.have.bit_count() for other in self._sample(list(swarm.uploaders.values()))]
        is_straggler = child.have.bit_count() < compute_straggler_threshold(counts)
        return STRAGGLER_EXTRA_PARENTS if is_straggler else 0

    def _choose_complete_holder(
        self, child: ChildSession, chosen: tuple[NodeId, ...], now: float
    ) -> tuple[NodeId, ...]:
        """Return a complete holder to add to the `chosen` parents, even one without a free slot."""

        def rank(holder: NodeId) -> tuple[bool, bool, int]:
            free_slots = self.count_free_slots(holder)
            # Any number of nodes may falsely claim to have the content, so try its publisher first.
            is_free_publisher = holder == child.publisher and free_slots > 0
            return holder in child.parents, is_free_publisher, free_slots

        holders = [
            holder
            for holder, held in self._list_holders(child)
            if held.complete
            and holder not in (*chosen, child.node_id)
            and not child.has_banned(holder, now)
        ]
        return (max(holders, key=rank),) if holders else ()

    def _choose_cross_zone_parents(
        self,
        child: ChildSession,
        swarm: TaskSwarm,
        stripes: int,
        other_zones: dict[NodeId, float],
        now: float,
    ) -> tuple[NodeId, ...]:
        """Choose the parents in other zones from which a stripe fetcher fetches `stripes`.

        A current parent with a complete copy is kept as long as it delivers, because it serves this
        child pieces that it suggests to no other.
        """
        kept = tuple(
            parent
            for parent in child.cross_zone.parents
            if other_zones.get(parent) == 1.0 and not child.is_starved_by(parent, now)
        )
        coverage = _compute_stripe_coverage(other_zones, child, swarm, stripes)
        others = {node: fraction for node, fraction in coverage.items() if node not in kept}
        limit = MAX_CROSS_ZONE_PARENTS - len(kept)
        return kept + self._choose_parents(child, swarm, now, others, limit, has_parents=bool(kept))

    def _choose_parents(
        self,
        child: ChildSession,
        swarm: TaskSwarm,
        now: float,
        candidates: dict[NodeId, float],
        limit: int,
        *,
        has_parents: bool = False,
    ) -> tuple[NodeId, ...]:
        """Return the best `limit` candidates.

        If `has_parents` is true, the child has other parents and never gets an overloaded one.
        """
        has_waited = now >= child.registered_at + FREE_SLOT_TIMEOUT_S
        return choose_parents(
            [
                self._build_candidate(child, swarm, parent, coverage, now)
                for parent, coverage in candidates.items()
            ],
            child=child.node_id,
            max_parents=limit,
            max_children=MAX_CHILDREN_PER_PARENT,
            allow_overload=not has_parents and (has_waited or not swarm.has_assignments),
        )

    def _split_by_zone(
        self, candidates: dict[NodeId, float], zone: str
    ) -> tuple[dict[NodeId, float], dict[NodeId, float]]:
        """Split candidates into those in `zone` and those in other zones."""
        same_zone = {
            parent: coverage
            for parent, coverage in candidates.items()
            if self.cluster.zone_of(parent) == zone
        }
        other_zones = {
            parent: coverage for parent, coverage in candidates.items() if parent not in same_zone
        }
        return same_zone, other_zones

    def _rebalance_stripes(
        self,
        child: ChildSession,
        same_zone: dict[NodeId, float],
        other_zones: dict[NodeId, float],
        now: float,
    ) -> tuple[ChildSession, ...]:
        """Make `child` a stripe fetcher, unless it is idle or its zone has a usable holder.

        Returns the fetchers that lost stripes to it.
        """
        key = child.swarm_key, child.zone
        has_local_holder = any(
            coverage == 1.0
            and self.count_free_slots(parent) > 0
            and not child.is_starved_by(parent, now)
            for parent, coverage in same_zone.items()
        )
        if has_local_holder or not child.needed_pieces:
            zone_stripes = self._zone_stripes.get(key)
            if zone_stripes is not None:
                zone_stripes.remove(child)
            return ()
        if not other_zones:
            return ()
        return self._zone_stripes.setdefault(key, ZoneStripes()).rebalance(child, now)

    def _find_candidates(
        self, child: ChildSession, swarm: TaskSwarm, now: float
    ) -> dict[NodeId, float]:
        """Sample the nodes that have pieces the child needs, and return the coverage of each."""
        needed = child.needed_pieces
        if not needed:
            return {}
        coverage = self._estimate_holder_coverage(child)
        for other in self._sample_uploaders(child, swarm):
            fraction = (other.have & needed).bit_count() / needed.bit_count()
            announced = coverage.get(other.node_id, 0.0)
            coverage[other.node_id] = 1.0 if announced == 1.0 else fraction
        coverage.pop(child.node_id, None)
        candidates = [
            parent
            for parent, fraction in coverage.items()
            if fraction > 0 and not child.has_banned(parent, now)
        ]
        kept = self._sample(
            candidates, (parent for parent in candidates if parent in child.parents)
        )
        return {parent: coverage[parent] for parent in kept}

    def _estimate_holder_coverage(self, child: ChildSession) -> dict[NodeId, float]:
        """Sample the announced and presumed holders, and return the fraction that each has."""
        holders = self._list_holders(child)
        presumed = child.previous_parents
        if not (self._is_current(child) or any(held.complete for _, held in holders)):
            presumed = (*presumed, child.publisher)
        coverage = dict.fromkeys(filter(self.cluster.is_alive, presumed), 0.5)
        current_parents = (holder for holder in holders if holder[0] in child.parents)
        for parent, held in self._sample(holders, current_parents):
            coverage[parent] = held.pieces / max(1, held.piece_count)
        return coverage

    def _is_current(self, child: ChildSession) -> bool:
        current = self.cluster.get_manifest(child.task_id)
        return current is not None and current.blob_id == child.blob_id

    def _list_holders(self, child: ChildSession) -> list[tuple[NodeId, AnnouncedTask]]:
        """Return the complete holders in the child's zone, or all holders if there are none."""
        holders = list(self.holder_table.iter_holders(child.task_id, child.blob_id))
        same_zone = [
            (parent, held)
            for parent, held in holders
            if held.complete and self.cluster.zone_of(parent) == child.zone
        ]
        return same_zone or holders

    def _sample_uploaders(self, child: ChildSession, swarm: TaskSwarm) -> Iterator[ChildSession]:
        """Yield downloading peers that have pieces, starting with the child's current parents."""
        own = [swarm.uploaders[parent] for parent in child.parents if parent in swarm.uploaders]
        same_zone = list(swarm.uploaders_by_zone.get(child.zone, {}).values())
        for other in dict.fromkeys(
            [*own, *self._sample(same_zone), *self._sample_all_zones(swarm, same_zone)]
        ):
            if self.cluster.is_alive(other.node_id):
                yield other

    def _sample_all_zones(
        self, swarm: TaskSwarm, same_zone: list[ChildSession]
    ) -> list[ChildSession]:
        """Sample uploaders from all zones.

        The result is empty if every uploader is in the child's own zone.
        """
        if len(same_zone) >= len(swarm.uploaders):
            return []
        return self._sample(list(swarm.uploaders.values()))

    def _sample[T](self, population: list[T], required: Iterable[T] = ()) -> list[T]:
        """Return `required` plus a random sample, or all of `population` if it is small.

        The result may contain duplicates.
        """
        if len(population) <= MAX_CANDIDATES:
            return population
        return [*required, *self.rng.sample(population, MAX_CANDIDATES)]

    def _count_used_slots(self, parent: NodeId, child: ChildSession, swarm: TaskSwarm) -> int:
        """Return how many slots of `parent` are taken by nodes other than `child`."""
        children = self._children_by_parent.get(parent, {})
        others = [node_id for node_id in children if node_id != child.node_id]
        if child.piece_count not in SMALL_BLOB_PIECE_COUNTS:
            return len(others)
        siblings = filter(None, map(swarm.children.get, others))
        sibling_count = sum(parent in sibling.parents for sibling in siblings)
        return max(len(others), sibling_count * MAX_CHILDREN_PER_PARENT // SMALL_BLOB_DEGREE)

    def _build_candidate(
        self, child: ChildSession, swarm: TaskSwarm, parent: NodeId, coverage: float, now: float
    ) -> ParentCandidate:
        return ParentCandidate(
            node_id=parent,
            coverage=coverage,
            child_count=self._count_used_slots(parent, child, swarm),
            rate_bytes_s=self.scores.get_rate_bytes_s(parent),
            failure_reports=self.scores.count_failure_reports(parent, now),
            depth=swarm.get_hops_from_holder(parent),
            is_parent=parent in child.parents,
        )


def get_parent_limit(child: ChildSession) -> int:
    """Return how many parents `child` may have in its own zone, unless it is a straggler."""
    is_small = child.piece_count in SMALL_BLOB_PIECE_COUNTS
    return SMALL_BLOB_DEGREE if is_small else MAX_PARENTS_PER_CHILD


def _compute_stripe_coverage(
    other_zones: dict[NodeId, float], child: ChildSession, swarm: TaskSwarm, stripes: int
) -> dict[NodeId, float]:
    """Recompute the coverage of parents in other zones, counting only pieces in `stripes`.

    The child gets all other pieces from its own zone. Parents without a session keep their
    estimate, because we do not know which pieces they have.
    """
    needed = child.needed_pieces & stripes_to_bitmap(stripes, child.piece_count)
    coverage = dict(other_zones)
    for parent, fraction in other_zones.items():
        uploader = swarm.uploaders.get(parent)
        if fraction < 1.0 and uploader is not None:
            part = (uploader.have & needed).bit_count() / max(1, needed.bit_count())
            coverage[parent] = CROSS_ZONE_PARTIAL_WEIGHT * part
    return coverage
