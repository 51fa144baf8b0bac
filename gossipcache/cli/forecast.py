"""Forecast a broadcast from the closed-form lower bound and factors measured in the simulator.

The factors come from the scenarios `broadcast-zones` and `broadcast-zone-dies` with 30 nodes, and
a soak test in `tests/cli/test_plan.py` compares them. With 1,000 nodes the times are about 8 %
longer (`sim/RESULTS.md`).
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from gossipcache.errors import UsageError

# Times, as multiples of the bound.
FIRST_FACTOR = 1.19
MEDIAN_FACTOR = 1.22
LAST_FACTOR = 1.26
LAST_WITHOUT_ZONE_FACTOR = 1.22

# Traffic, as multiples of the file's size.
PUBLISHER_COPIES = 1.22
COPIES_INTO_ZONE = 1.04

PIECE_BYTES = 4 * 2**20
"""The piece size of a large file."""


@dataclass(frozen=True, slots=True)
class Broadcast:
    """One file that a node publishes, and that all other nodes download concurrently."""

    nodes: int
    size_bytes: int
    rate_bytes_s: float
    """The full-duplex bandwidth of each node."""
    zones: int

    @property
    def bound_s(self) -> float:
        """The shortest possible time: each node sends one piece while it receives another
        (Mundinger, Weber and Weiss, 2008)."""
        pieces = math.ceil(self.size_bytes / PIECE_BYTES)
        turns = 1 + (math.ceil(math.log2(self.nodes)) - 1) / pieces
        return turns * self.size_bytes / self.rate_bytes_s


@dataclass(frozen=True, slots=True)
class Forecast:
    """The estimated durations and traffic of a broadcast."""

    half_s: float
    """Until half of the nodes have the file."""
    last_s: float
    """Until all have it."""
    bound_s: float
    """The shortest possible time."""
    sent_by_publisher_bytes: int
    into_a_zone_bytes: int
    """The maximum inbound traffic of one zone."""
    between_zones_bytes: int
    """The total cross-zone traffic."""
    safe_after_s: float
    """Until another node has a complete copy, so that the publisher may fail."""
    last_without_zone_s: float
    """Until all others have it, if one zone fails halfway through."""


def forecast(wanted: Broadcast) -> Forecast:
    """Estimate the times and the traffic of a broadcast. Raise `UsageError` if it is invalid."""
    if wanted.nodes < 2 or not 1 <= wanted.zones <= wanted.nodes or wanted.size_bytes < 1:
        hint = "specify a size, at least 2 nodes, and at most as many zones as nodes"
        raise UsageError(
            "invalid broadcast: the size or the number of nodes or zones is out of range", hint
        )
    copies = COPIES_INTO_ZONE if wanted.zones > 1 else 0.0
    return Forecast(
        half_s=MEDIAN_FACTOR * wanted.bound_s,
        last_s=LAST_FACTOR * wanted.bound_s,
        bound_s=wanted.bound_s,
        sent_by_publisher_bytes=round(PUBLISHER_COPIES * wanted.size_bytes),
        into_a_zone_bytes=round(copies * wanted.size_bytes),
        between_zones_bytes=round(wanted.zones * copies * wanted.size_bytes),
        safe_after_s=FIRST_FACTOR * wanted.bound_s,
        last_without_zone_s=LAST_WITHOUT_ZONE_FACTOR * wanted.bound_s,
    )
