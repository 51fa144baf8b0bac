"""The interface through which a download obtains parents and reports its progress."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Protocol

from gossipcache.model.ids import NodeId
from gossipcache.protocol.messages.schedule import PieceNeed


@dataclass(slots=True)
class PieceReport:
    """The data received from one parent since the last report."""

    parent: NodeId
    size_bytes: int = 0
    elapsed_s: float = 0.0


@dataclass(frozen=True, slots=True)
class CrossZonePlan:
    """The part of a download to fetch from other zones.

    Dividing the pieces in this way lets each piece enter the zone only once.
    """

    parents: tuple[NodeId, ...] = ()
    """The parents in other zones."""
    stripes: int = 0
    """A bit mask of the stripes to fetch from them."""


NO_CROSS_ZONE_PLAN = CrossZonePlan()
"""The plan of a download whose parents are all in its own zone."""


class ParentSource(Protocol):
    """A download's source of parents: a scheduler session that fails over between replicas."""

    async def next_parents(self) -> tuple[NodeId, ...]:
        """Wait for the next assignment of parents and return it, best parent first.

        The first call returns as soon as any scheduler responds. Each assignment replaces the
        previous one, and is empty if no node is known to have pieces. Raises `EntryNotFound` if the
        task has been deleted.
        """

    @property
    def cross_zone_plan(self) -> CrossZonePlan:
        """The cross-zone plan for the most recent assignment."""

    def report_pieces(self, have: Collection[int], reports: tuple[PieceReport, ...]) -> None:
        """Report the pieces received since the last call. Reports are sent in batches."""

    def report_need(self, need: PieceNeed) -> None:
        """Report which pieces the download needs now. Repeating a report costs nothing."""

    def report_failure(self, parent: NodeId) -> None:
        """Request a replacement for `parent`, which sent bad data, refused or disconnected."""
