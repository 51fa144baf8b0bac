"""Estimate a broadcast's duration and traffic from a lower bound and measured overheads.

The factors were measured in the 30-node scenarios `broadcast-zones` and `broadcast-zone-dies`, and
a soak test in `tests/cli/test_plan.py` keeps them accurate. With 1,000 nodes the times are about 8%
longer (`sim/RESULTS.md`).
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from gossipcache.errors import UsageError
from gossipcache.protocol.blob import LEAF_BYTES, choose_piece_size

# Durations, as multiples of the lower bound.
FIRST_COPY_TIME_FACTOR = 1.19
MEDIAN_COPY_TIME_FACTOR = 1.22
LAST_COPY_TIME_FACTOR = 1.26
ZONE_FAILURE_TIME_FACTOR = 1.22

# Traffic, as multiples of the file's size.
PUBLISHER_TRAFFIC_FACTOR = 1.22
ZONE_TRAFFIC_FACTOR = 1.04


@dataclass(frozen=True, slots=True)
class Broadcast:
    """A file that one node publishes and all other nodes download concurrently."""

    nodes: int
    size_bytes: int
    rate_bytes_s: float
    """The full-duplex bandwidth of each node."""
    zones: int

    @property
    def min_duration_s(self) -> float:
        """The lower bound on the duration, from Mundinger, Weber and Weiss (2008).

        It assumes that each node uploads one piece while it downloads another.
        """
        pieces = math.ceil(self.size_bytes / choose_piece_size(self.size_bytes, LEAF_BYTES))
        overhead = 1 + (math.ceil(math.log2(self.nodes)) - 1) / pieces
        return overhead * self.size_bytes / self.rate_bytes_s


@dataclass(frozen=True, slots=True)
class BroadcastEstimate:
    """The estimated durations and traffic of a broadcast."""

    half_s: float
    """The time until half of the nodes have the file."""
    last_s: float
    """The time until all nodes have the file."""
    bound_s: float
    """The theoretical minimum of `last_s`."""
    sent_by_publisher_bytes: int
    into_a_zone_bytes: int
    """The maximum inbound traffic of one zone."""
    between_zones_bytes: int
    """The total cross-zone traffic."""
    safe_after_s: float
    """The time until a second complete copy exists, after which the publisher may fail."""
    last_without_zone_s: float
    """The time until all surviving nodes have the file, if one zone fails halfway through."""


def estimate_broadcast(broadcast: Broadcast) -> BroadcastEstimate:
    """Estimate the duration and traffic of a broadcast. Raise `UsageError` if it is invalid."""
    if (
        broadcast.nodes < 2
        or not 1 <= broadcast.zones <= broadcast.nodes
        or broadcast.size_bytes < 1
    ):
        raise UsageError(
            "the file size, node count or zone count is out of range",
            "specify a non-zero size, at least 2 nodes, and no more zones than nodes",
        )
    copies = ZONE_TRAFFIC_FACTOR if broadcast.zones > 1 else 0.0
    return BroadcastEstimate(
        half_s=MEDIAN_COPY_TIME_FACTOR * broadcast.min_duration_s,
        last_s=LAST_COPY_TIME_FACTOR * broadcast.min_duration_s,
        bound_s=broadcast.min_duration_s,
        sent_by_publisher_bytes=round(PUBLISHER_TRAFFIC_FACTOR * broadcast.size_bytes),
        into_a_zone_bytes=round(copies * broadcast.size_bytes),
        between_zones_bytes=round(broadcast.zones * copies * broadcast.size_bytes),
        safe_after_s=FIRST_COPY_TIME_FACTOR * broadcast.min_duration_s,
        last_without_zone_s=ZONE_FAILURE_TIME_FACTOR * broadcast.min_duration_s,
    )
