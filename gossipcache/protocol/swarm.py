"""What a download sees of the schedulers: it gets parents from them, and reports to them."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Protocol

from gossipcache.model.ids import NodeId


@dataclass(frozen=True, slots=True)
class PieceReport:
    """Pieces that one parent gave since the last report."""

    parent: NodeId
    pieces: tuple[int, ...]
    size_bytes: int
    elapsed_s: float
    failures: int


STRIPE_COUNT = 8
"""A task is divided into this many shares if one zone fetches it from others. Share `i` is the
pieces whose index is `i` modulo this number."""


@dataclass(frozen=True, slots=True)
class CrossZonePlan:
    """What a download fetches from other zones, so that each piece crosses only once."""

    parents: tuple[NodeId, ...] = ()
    """The parents in other zones."""
    stripes: int = 0
    """The shares to fetch there (bit set)."""


NO_CROSS_ZONE_PLAN = CrossZonePlan()
"""All parents are in the download's own zone."""


class ParentSource(Protocol):
    """A *session*: the part of one node in the download of a task. If the owner of the task dies,
    the session moves to the next replica by itself."""

    async def next_parents(self) -> tuple[NodeId, ...]:
        """Waits for the next assignment and returns it, best parent first.

        The first call returns as soon as any scheduler has answered. Each assignment replaces the
        one before. An empty one means that no node is known to have pieces now. Raises
        `TaskNotFound` if the task was deleted.
        """

    @property
    def cross_zone_plan(self) -> CrossZonePlan:
        """The parents in other zones among the last `parents`, and the pieces to fetch from
        them."""

    def report_pieces(self, have: Collection[int], reports: tuple[PieceReport, ...]) -> None:
        """Reports what came in since the last report. The session sends reports in batches."""

    def report_failure(self, parent: NodeId, reason: str) -> None:
        """Reports that `parent` lied, refused or broke the connection, so that another one is
        assigned."""
