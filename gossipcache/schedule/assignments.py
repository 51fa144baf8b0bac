"""Core: chooses the parents of a child, and knows which parent feeds which children.

A review looks at `MAX_CANDIDATES` possible parents at most, chosen at random. So a child costs the
same in a swarm of any size.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.bitmap import stripes_to_bitmap
from gossipcache.protocol.messages.schedule import AnnouncedTask
from gossipcache.protocol.swarm import CrossZonePlan
from gossipcache.schedule.holder_index import HolderIndex
from gossipcache.schedule.outliers import compute_straggler_threshold
from gossipcache.schedule.parent_selection import ParentCandidate, ParentScores, choose_parents
from gossipcache.schedule.swarm_state import ChildSession, ClusterState, TaskSwarm
from gossipcache.schedule.zone_stripes import ZoneStripes

MAX_PARENTS = 5
MAX_CANDIDATES = 64
"""Possible parents in one review. If there are more, a random sample is taken."""
MAX_CHILDREN = 8
"""Most children of one parent, over all tasks, while other parents have room."""
FREE_PARENT_WAIT_S = 2.0
"""A new child waits this long for a parent with room. After that, the child gets a full parent."""

STRAGGLER_EXTRA_PARENTS = 3
"""Additional parents of a child that is far behind the others."""
PUBLISHER_FALLBACK_DELAY_S = 10.0
"""A child that has got nothing for this long gets the publisher as a further parent."""
MAX_CROSS_ZONE_PARENTS = 3
"""Parents in other zones, for a child that fetches there for its own zone."""
CROSS_ZONE_PARTIAL_WEIGHT = 0.5
"""In other zones, a partial parent counts this fraction of a complete one. A complete parent offers
the child pieces that no other node gives."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class AssignmentResult:
    """The result of choosing parents."""

    changed: bool
    """Whether the child now has other parents."""
    preempted: tuple[ChildSession, ...] = ()
    """Children that now fetch less from other zones, and have to be told soon."""


class ParentAssigner:
    """The parents of all children, and how good these parents are."""

    def __init__(
        self,
        cluster: ClusterState,
        holder_index: HolderIndex,
        rng: random.Random,
    ) -> None:
        self._cluster = cluster
        self._holder_index = holder_index
        self._rng = rng
        self._children_by_parent: dict[NodeId, dict[tuple[NodeId, TaskId], None]] = {}
        """For each parent, its children."""
        self._zone_stripes: dict[tuple[TaskId, str], ZoneStripes] = {}
        """By task and zone."""
        self.scores = ParentScores()

    def get_children(self, parent: NodeId) -> tuple[tuple[NodeId, TaskId], ...]:
        """The children of a parent."""
        return tuple(self._children_by_parent.get(parent, ()))

    def count_free_slots(self, parent: NodeId) -> int:
        """How many more children a parent takes."""
        return MAX_CHILDREN - len(self._children_by_parent.get(parent, ()))

    def assign(self, child: ChildSession, swarm: TaskSwarm, now: float) -> AssignmentResult:
        """Chooses the parents of a child again."""
        same_zone, other_zones = self._split_by_zone(
            self._find_candidates(child, swarm, now), child.zone
        )
        preempted = self._rebalance_stripes(child, same_zone, other_zones, now)
        zone_stripes = self._zone_stripes.get((child.task_id, child.zone))
        stripes = zone_stripes.get_stripe_mask(child) if zone_stripes is not None else 0
        choose = partial(self._choose_parents, child, swarm, now)
        chosen = choose(same_zone, MAX_PARENTS + self._count_extra_parents(child, swarm, now))
        chosen = tuple(dict.fromkeys((*chosen, *self._choose_fallback_publisher(child, now))))
        remote_parents = (
            self._choose_cross_zone_parents(child, swarm, stripes, other_zones, now)
            if stripes
            else ()
        )
        cross_zone = CrossZonePlan(tuple(sorted(remote_parents)), stripes)
        is_same = {*chosen, *remote_parents} == set(
            child.parents
        ) and cross_zone == child.cross_zone
        changed = child.version == 0 or not is_same
        if changed:
            self.set_parents(child, (*chosen, *remote_parents))
            child.last_received_at = {
                parent: child.last_received_at.get(parent, now) for parent in child.parents
            }
            child.cross_zone = cross_zone
            child.version += 1
            child.depth = 1 + min((swarm.get_depth(parent) for parent in child.parents), default=0)
        return AssignmentResult(changed, preempted)

    def remove_child(self, child: ChildSession) -> None:
        """The child needs no more parents."""
        self.set_parents(child, ())
        key = child.task_id, child.zone
        if (zone_stripes := self._zone_stripes.get(key)) is not None:
            zone_stripes.remove(child)
            if zone_stripes.is_idle:
                del self._zone_stripes[key]

    def set_parents(self, child: ChildSession, parents: tuple[NodeId, ...]) -> None:
        """Sets the parents of a child."""
        key = (child.node_id, child.task_id)
        for parent in child.parents:
            children = self._children_by_parent.get(parent, {})
            children.pop(key, None)
            if not children:
                self._children_by_parent.pop(parent, None)
        for parent in parents:
            self._children_by_parent.setdefault(parent, {})[key] = None
        child.parents = parents

    def _count_extra_parents(self, child: ChildSession, swarm: TaskSwarm, now: float) -> int:
        """How many additional parents a child gets. A child that is far behind gets some, since a
        broadcast lasts as long as its slowest child."""
        if now < child.registered_at + FREE_PARENT_WAIT_S:
            return 0  # It has just come.
        counts = [other.have.bit_count() for other in self._sample(list(swarm.uploaders.values()))]
        return (
            STRAGGLER_EXTRA_PARENTS
            if child.have.bit_count() < compute_straggler_threshold(counts)
            else 0
        )

    def _choose_fallback_publisher(self, child: ChildSession, now: float) -> tuple[NodeId, ...]:
        """The publisher, if the child has got nothing for long. Many others can pretend to have the
        content, so that no random choice finds those who do."""
        record = self._cluster.record_of(child.task_id)
        if (
            now < child.last_progress_at + PUBLISHER_FALLBACK_DELAY_S
            or record is None
            or record.manifest is None
        ):
            return ()
        publisher = record.manifest.publisher
        holders = self._holder_index.list_copies(child.task_id, child.manifest_name)
        is_usable = publisher in holders and not child.has_banned(publisher, now)
        return (publisher,) if is_usable and publisher != child.node_id else ()

    def _choose_cross_zone_parents(
        self,
        child: ChildSession,
        swarm: TaskSwarm,
        stripes: int,
        other_zones: dict[NodeId, float],
        now: float,
    ) -> tuple[NodeId, ...]:
        """The parents in other zones of a child that fetches these shares there. A complete parent
        stays while it gives, since it offers its pieces to this child only."""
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
        """The best of the possible parents. With `has_assignments` the child has other parents, and need not
        share a full one."""
        return choose_parents(
            [
                self._build_candidate(child, swarm, parent, coverage, now)
                for parent, coverage in candidates.items()
            ],
            child=child.node_id,
            max_parents=limit,
            max_children=MAX_CHILDREN,
            allow_overload=not has_parents
            and (now >= child.registered_at + FREE_PARENT_WAIT_S or not swarm.has_assignments),
        )

    def _split_by_zone(
        self, candidates: dict[NodeId, float], zone: str
    ) -> tuple[dict[NodeId, float], dict[NodeId, float]]:
        """Splits possible parents into those in this zone and those in others. The values say how
        useful each is."""
        same_zone = {
            parent: coverage
            for parent, coverage in candidates.items()
            if self._cluster.zone_of(parent) == zone
        }
        return same_zone, {
            parent: coverage for parent, coverage in candidates.items() if parent not in same_zone
        }

    def _rebalance_stripes(
        self,
        child: ChildSession,
        same_zone: dict[NodeId, float],
        other_zones: dict[NodeId, float],
        now: float,
    ) -> tuple[ChildSession, ...]:
        """Gives the child its part of what its zone fetches from others, if the zone needs that.
        Returns the children that now have a smaller part."""
        key = child.task_id, child.zone
        if any(
            coverage == 1.0
            and self.count_free_slots(parent) > 0
            and not child.is_starved_by(parent, now)
            for parent, coverage in same_zone.items()
        ):
            if (zone_stripes := self._zone_stripes.get(key)) is not None:
                zone_stripes.remove(child)
            return ()
        if not other_zones:
            return ()
        return self._zone_stripes.setdefault(key, ZoneStripes()).rebalance(child, now)

    def _find_candidates(
        self, child: ChildSession, swarm: TaskSwarm, now: float
    ) -> dict[NodeId, float]:
        """The nodes that have what the child lacks, each with the fraction of it."""
        missing = child.missing
        missing_count = missing.bit_count()
        if not missing_count:
            return {}
        coverage = dict.fromkeys(
            self._cluster.list_previous_publishers(child.task_id, child.manifest_name), 0.5
        )
        for parent in child.previous_parents:
            if self._cluster.is_alive(parent):
                coverage[parent] = 0.5
        holders = self._list_holders(child)
        current_parents = (holder for holder in holders if holder[0] in child.parents)
        for parent, held in self._sample(holders, current_parents):
            if held.manifest_name == child.manifest_name:
                coverage[parent] = held.pieces / max(1, held.piece_count)
        for other in self._sample_uploaders(child, swarm):
            fraction = (other.have & missing).bit_count() / missing_count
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

    def _list_holders(self, child: ChildSession) -> list[tuple[NodeId, AnnouncedTask]]:
        """The complete holders in the child's zone, or all holders if there are none."""
        holders = list(self._holder_index.iter_holders(child.task_id))
        same_zone = [
            (parent, held)
            for parent, held in holders
            if held.complete and self._cluster.zone_of(parent) == child.zone
        ]
        return same_zone or holders

    def _sample_uploaders(self, child: ChildSession, swarm: TaskSwarm) -> Iterator[ChildSession]:
        """Children that have pieces: first the child's parents, then others."""
        own = [swarm.uploaders[parent] for parent in child.parents if parent in swarm.uploaders]
        same_zone = list(swarm.uploaders_by_zone.get(child.zone, {}).values())
        for other in dict.fromkeys(
            [*own, *self._sample(same_zone), *self._sample_all_zones(swarm, same_zone)]
        ):
            if other.manifest_name == child.manifest_name and self._cluster.is_alive(other.node_id):
                yield other

    def _sample_all_zones(
        self, swarm: TaskSwarm, same_zone: list[ChildSession]
    ) -> list[ChildSession]:
        """Children with pieces in all zones, unless all are in one zone."""
        return (
            self._sample(list(swarm.uploaders.values()))
            if len(same_zone) < len(swarm.uploaders)
            else []
        )

    def _sample(self, population: list[T], required: Iterable[T] = ()) -> list[T]:
        """All of them. If there are more than `MAX_CANDIDATES`: those that are `kept`, and a random
        sample. Some can be there twice."""
        if len(population) <= MAX_CANDIDATES:
            return population
        return [*required, *self._rng.sample(population, MAX_CANDIDATES)]

    def _build_candidate(
        self, child: ChildSession, swarm: TaskSwarm, parent: NodeId, coverage: float, now: float
    ) -> ParentCandidate:
        is_parent = parent in child.parents
        return ParentCandidate(
            node_id=parent,
            coverage=coverage,
            child_count=len(self._children_by_parent.get(parent, ())) - is_parent,
            rate_bytes_s=self.scores.get_rate_bytes_s(parent),
            failure_reports=self.scores.count_failure_reports(parent, now),
            depth=swarm.get_depth(parent),
            is_parent=is_parent,
        )


def _compute_stripe_coverage(
    other_zones: dict[NodeId, float], child: ChildSession, swarm: TaskSwarm, stripes: int
) -> dict[NodeId, float]:
    """How useful parents in other zones are for the shares that the child fetches there. The other
    pieces come from its own zone. Nothing is known of parents that have no session."""
    missing = child.missing & stripes_to_bitmap(stripes, child.piece_count)
    coverage = dict(other_zones)
    for parent, fraction in other_zones.items():
        uploader = swarm.uploaders.get(parent)
        if fraction < 1.0 and uploader is not None:
            part = (uploader.have & missing).bit_count() / max(1, missing.bit_count())
            coverage[parent] = CROSS_ZONE_PARTIAL_WEIGHT * part
    return coverage
