"""Combine the parents that a download is assigned under each of its names."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import NoReturn

from gossipcache.model.ids import NodeId
from gossipcache.protocol.swarm import (
    NO_CROSS_ZONE_PLAN,
    CrossZonePlan,
    ParentSource,
    PieceReport,
)
from gossipcache.system.concurrency import Wakeup


@dataclass(slots=True)
class _Assignment:
    """The latest parents from one session."""

    parents: tuple[NodeId, ...] = ()
    plan: CrossZonePlan = NO_CROSS_ZONE_PLAN
    ever_assigned: set[NodeId] = field(default_factory=set)


class ParentUnion:
    """A `ParentSource` that merges scheduler sessions and fixed parents.

    Every session learns of every new piece, but only of the parents that it assigned itself.
    """

    def __init__(self) -> None:
        self._assignments: dict[ParentSource, _Assignment] = {}
        self._fixed: dict[NodeId, None] = {}
        self._changed = Wakeup()

    def add_fixed_parent(self, parent: NodeId) -> None:
        self._fixed[parent] = None
        self._changed.notify()

    async def follow_session(self, session: ParentSource) -> NoReturn:
        """Include the parents from `session` until it raises or this call is cancelled."""
        assignment = self._assignments[session] = _Assignment()
        try:
            while True:
                assignment.parents = await session.next_parents()
                assignment.plan = session.cross_zone_plan
                assignment.ever_assigned.update(assignment.parents)
                self._changed.notify()
        finally:
            del self._assignments[session]
            self._changed.notify()

    async def next_parents(self) -> tuple[NodeId, ...]:
        await self._changed.wait_until(None)
        assigned = [node for item in self._assignments.values() for node in item.parents]
        return tuple(self._fixed | dict.fromkeys(assigned))

    @property
    def cross_zone_plan(self) -> CrossZonePlan:
        """The combined plan, in which one session cannot restrict the parents of another."""
        restricted, unrestricted, stripes = dict[NodeId, None](), set(self._fixed), 0
        for item in self._assignments.values():
            restricted |= dict.fromkeys(item.plan.parents)
            unrestricted.update(node for node in item.parents if node not in item.plan.parents)
            stripes |= item.plan.stripes
        return CrossZonePlan(
            tuple(node for node in restricted if node not in unrestricted), stripes
        )

    def report_pieces(self, have: Collection[int], reports: tuple[PieceReport, ...]) -> None:
        for session, assignment in self._assignments.items():
            own = tuple(report for report in reports if report.parent in assignment.ever_assigned)
            if have or own:
                session.report_pieces(have, own)

    def report_failure(self, parent: NodeId, reason: str) -> None:
        for session, assignment in self._assignments.items():
            if parent in assignment.ever_assigned:
                session.report_failure(parent, reason)
