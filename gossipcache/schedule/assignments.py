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

from gossipcache.model.config import ScheduleConfig
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.bitmap import pieces_of_shares
from gossipcache.protocol.messages.schedule import AnnouncedTask
from gossipcache.protocol.swarm import CrossZonePlan
from gossipcache.schedule.holder_index import Directory
from gossipcache.schedule.outliers import behind_below
from gossipcache.schedule.parent_selection import Candidate, Standings, choose_parents
from gossipcache.schedule.swarm_state import Child, Swarm, View
from gossipcache.schedule.zone_stripes import Gateways

MAX_CANDIDATES = 64
"""Possible parents in one review. If there are more, a random sample is taken."""
MAX_CHILDREN = 8
"""Most children of one parent, over all tasks, while other parents have room."""
PATIENCE_S = 2.0
"""A new child waits this long for a parent with room. After that, the child gets a full parent."""

EXTRA_PARENTS = 3
"""Additional parents of a child that is far behind the others."""
DRY_S = 10.0
"""A child that has got nothing for this long gets the publisher as a further parent."""
FAR_PARENTS = 3
"""Parents in other zones, for a child that fetches there for its own zone."""
FAR_PARTIAL_USE = 0.5
"""In other zones, a partial parent counts this fraction of a complete one. A complete parent offers
the child pieces that no other node gives."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Assigned:
    """The result of choosing parents."""

    changed: bool
    """Whether the child now has other parents."""
    robbed: tuple[Child, ...] = ()
    """Children that now fetch less from other zones, and have to be told soon."""


class Assignments:
    """The parents of all children, and how good these parents are."""

    def __init__(
        self, config: ScheduleConfig, view: View, directory: Directory, rng: random.Random
    ) -> None:
        self._config = config
        self._view = view
        self._directory = directory
        self._rng = rng
        self._fed_by: dict[NodeId, dict[tuple[NodeId, TaskId], None]] = {}
        """For each parent, its children."""
        self._gateways: dict[tuple[TaskId, str], Gateways] = {}
        """By task and zone."""
        self.standings = Standings()

    def fed_by(self, parent: NodeId) -> tuple[tuple[NodeId, TaskId], ...]:
        """The children of a parent."""
        return tuple(self._fed_by.get(parent, ()))

    def room(self, parent: NodeId) -> int:
        """How many more children a parent takes."""
        return MAX_CHILDREN - len(self._fed_by.get(parent, ()))

    def assign(self, child: Child, swarm: Swarm, now: float) -> Assigned:
        """Chooses the parents of a child again."""
        near, elsewhere = self._divided(self._able(child, swarm, now), child.zone)
        robbed = self._share_out(child, near, elsewhere, now)
        gateways = self._gateways.get((child.task_id, child.zone))
        shares = gateways.shares(child) if gateways is not None else 0
        choose = partial(self._choose, child, swarm, now)
        chosen = choose(near, self._config.max_parents + self._help(child, swarm, now))
        chosen = tuple(dict.fromkeys((*chosen, *self._publisher(child, now))))
        far = self._far_parents(child, swarm, shares, elsewhere, now) if shares else ()
        border = CrossZonePlan(tuple(sorted(far)), shares)
        is_same = {*chosen, *far} == set(child.parents) and border == child.border
        changed = child.version == 0 or not is_same
        if changed:
            self.feed(child, (*chosen, *far))
            child.fed_at = {parent: child.fed_at.get(parent, now) for parent in child.parents}
            child.border = border
            child.version += 1
            child.depth = 1 + min((swarm.depth(parent) for parent in child.parents), default=0)
        return Assigned(changed, robbed)

    def end(self, child: Child) -> None:
        """The child needs no more parents."""
        self.feed(child, ())
        key = child.task_id, child.zone
        if (gateways := self._gateways.get(key)) is not None:
            gateways.remove(child)
            if gateways.is_idle:
                del self._gateways[key]

    def feed(self, child: Child, parents: tuple[NodeId, ...]) -> None:
        """Sets the parents of a child."""
        key = (child.node_id, child.task_id)
        for parent in child.parents:
            children = self._fed_by.get(parent, {})
            children.pop(key, None)
            if not children:
                self._fed_by.pop(parent, None)
        for parent in parents:
            self._fed_by.setdefault(parent, {})[key] = None
        child.parents = parents

    def _help(self, child: Child, swarm: Swarm, now: float) -> int:
        """How many additional parents a child gets. A child that is far behind gets some, since a
        broadcast lasts as long as its slowest child."""
        if now < child.since + PATIENCE_S:
            return 0  # It has just come.
        counts = [other.have.bit_count() for other in self._sample(list(swarm.givers.values()))]
        return EXTRA_PARENTS if child.have.bit_count() < behind_below(counts) else 0

    def _publisher(self, child: Child, now: float) -> tuple[NodeId, ...]:
        """The publisher, if the child has got nothing for long. Many others can pretend to have the
        content, so that no random choice finds those who do."""
        record = self._view.record_of(child.task_id)
        if now < child.gained_at + DRY_S or record is None or record.manifest is None:
            return ()
        publisher = record.manifest.publisher
        holders = self._directory.copies(child.task_id, child.manifest_name)
        is_able = publisher in holders and not child.refuses(publisher, now)
        return (publisher,) if is_able and publisher != child.node_id else ()

    def _far_parents(
        self, child: Child, swarm: Swarm, shares: int, elsewhere: dict[NodeId, float], now: float
    ) -> tuple[NodeId, ...]:
        """The parents in other zones of a child that fetches these shares there. A complete parent
        stays while it gives, since it offers its pieces to this child only."""
        kept = tuple(
            parent
            for parent in child.border.parents
            if elsewhere.get(parent) == 1.0 and not child.goes_short_of(parent, now)
        )
        useful = _of_use(elsewhere, child, swarm, shares)
        others = {node: use for node, use in useful.items() if node not in kept}
        most = FAR_PARENTS - len(kept)
        return kept + self._choose(child, swarm, now, others, most, is_fed=bool(kept))

    def _choose(
        self,
        child: Child,
        swarm: Swarm,
        now: float,
        able: dict[NodeId, float],
        most: int,
        *,
        is_fed: bool = False,
    ) -> tuple[NodeId, ...]:
        """The best of the possible parents. With `is_fed` the child has other parents, and need not
        share a full one."""
        return choose_parents(
            [self._candidate(child, swarm, parent, useful, now) for parent, useful in able.items()],
            child=child.node_id,
            max_parents=most,
            max_children=MAX_CHILDREN,
            may_share=not is_fed and (now >= child.since + PATIENCE_S or not swarm.is_fed),
        )

    def _divided(
        self, able: dict[NodeId, float], zone: str
    ) -> tuple[dict[NodeId, float], dict[NodeId, float]]:
        """Splits possible parents into those in this zone and those in others. The values say how
        useful each is."""
        near = {
            parent: useful for parent, useful in able.items() if self._view.zone_of(parent) == zone
        }
        return near, {parent: useful for parent, useful in able.items() if parent not in near}

    def _share_out(
        self,
        child: Child,
        near: dict[NodeId, float],
        elsewhere: dict[NodeId, float],
        now: float,
    ) -> tuple[Child, ...]:
        """Gives the child its part of what its zone fetches from others, if the zone needs that.
        Returns the children that now have a smaller part."""
        key = child.task_id, child.zone
        if any(
            useful == 1.0 and self.room(parent) > 0 and not child.goes_short_of(parent, now)
            for parent, useful in near.items()
        ):
            if (gateways := self._gateways.get(key)) is not None:
                gateways.remove(child)
            return ()
        if not elsewhere:
            return ()
        return self._gateways.setdefault(key, Gateways()).settle(child, now)

    def _able(self, child: Child, swarm: Swarm, now: float) -> dict[NodeId, float]:
        """The nodes that have what the child lacks, each with the fraction of it."""
        missing = child.missing
        lacking = missing.bit_count()
        if not lacking:
            return {}
        useful = dict.fromkeys(self._view.may_have(child.task_id, child.manifest_name), 0.5)
        for parent in child.claimed:
            if self._view.is_alive(parent):
                useful[parent] = 0.5
        holders = self._holders(child)
        of_parents = (found for found in holders if found[0] in child.parents)
        for parent, held in self._sample(holders, of_parents):
            if held.manifest_name == child.manifest_name:
                useful[parent] = held.pieces / max(1, held.piece_count)
        for other in self._givers(child, swarm):
            share = (other.have & missing).bit_count() / lacking
            announced = useful.get(other.node_id, 0.0)
            useful[other.node_id] = 1.0 if announced == 1.0 else share
        useful.pop(child.node_id, None)
        able = [
            parent
            for parent, share in useful.items()
            if share > 0 and not child.refuses(parent, now)
        ]
        kept = self._sample(able, (parent for parent in able if parent in child.parents))
        return {parent: useful[parent] for parent in kept}

    def _holders(self, child: Child) -> list[tuple[NodeId, AnnouncedTask]]:
        """The complete holders in the child's zone, or all holders if there are none."""
        holders = list(self._directory.holders(child.task_id))
        near = [
            (parent, held)
            for parent, held in holders
            if held.complete and self._view.zone_of(parent) == child.zone
        ]
        return near or holders

    def _givers(self, child: Child, swarm: Swarm) -> Iterator[Child]:
        """Children that have pieces: first the child's parents, then others."""
        own = [swarm.givers[parent] for parent in child.parents if parent in swarm.givers]
        near = list(swarm.givers_in.get(child.zone, {}).values())
        for other in dict.fromkeys(
            [*own, *self._sample(near), *self._sample_of_others(swarm, near)]
        ):
            if other.manifest_name == child.manifest_name and self._view.is_alive(other.node_id):
                yield other

    def _sample_of_others(self, swarm: Swarm, near: list[Child]) -> list[Child]:
        """Children with pieces in all zones, unless all are in one zone."""
        return self._sample(list(swarm.givers.values())) if len(near) < len(swarm.givers) else []

    def _sample(self, found: list[T], kept: Iterable[T] = ()) -> list[T]:
        """All of them. If there are more than `MAX_CANDIDATES`: those that are `kept`, and a random
        sample. Some can be there twice."""
        if len(found) <= MAX_CANDIDATES:
            return found
        return [*kept, *self._rng.sample(found, MAX_CANDIDATES)]

    def _candidate(
        self, child: Child, swarm: Swarm, parent: NodeId, useful: float, now: float
    ) -> Candidate:
        is_parent = parent in child.parents
        return Candidate(
            node_id=parent,
            useful=useful,
            children=len(self._fed_by.get(parent, ())) - is_parent,
            rate_bytes_s=self.standings.rate_bytes_s(parent),
            complainers=self.standings.complainers(parent, now),
            depth=swarm.depth(parent),
            is_parent=is_parent,
        )


def _of_use(
    elsewhere: dict[NodeId, float], child: Child, swarm: Swarm, shares: int
) -> dict[NodeId, float]:
    """How useful parents in other zones are for the shares that the child fetches there. The other
    pieces come from its own zone. Nothing is known of parents that have no session."""
    lacking = child.missing & pieces_of_shares(shares, child.piece_count)
    useful = dict(elsewhere)
    for parent, use in elsewhere.items():
        giver = swarm.givers.get(parent)
        if use < 1.0 and giver is not None:
            part = (giver.have & lacking).bit_count() / max(1, lacking.bit_count())
            useful[parent] = FAR_PARTIAL_USE * part
    return useful
