"""The policy: which parents a child gets, and how good nodes have been as parents.

The score of a candidate is a weighted sum of five terms, each from 0 to 1. The idea and the weights
come from Dragonfly's evaluator. Measured values replace its terms for host type and location.

Scores are rounded. Among candidates with an equal score, a hash of child and parent decides
(rendezvous hashing, Thaler and Ravishankar 1998). So equal parents are spread over the children,
each time in the same way.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from math import inf

from gossipcache.model.ids import NodeId
from gossipcache.schedule.outliers import SLOW_RATE_FRACTION, compute_slow_threshold

COVERAGE_WEIGHT = 0.30
FREE_SLOTS_WEIGHT = 0.25
RATE_WEIGHT = 0.20
RELIABILITY_WEIGHT = 0.15
DEPTH_WEIGHT = 0.10
CURRENT_PARENT_BONUS = 0.10
"""A new parent must be better by this much, so that children do not change between equal
parents."""
UNKNOWN_RATE_SCORE = 0.5
SCORE_DIGITS = 2
MAX_RATE_TO_MEDIAN_RATIO = 8.0
"""A rate counts as this many times the median at most. Otherwise one lying child could make a
parent look so fast that the rates of all others count for nothing."""

RATE_EWMA_WEIGHT = 0.3
"""Weight of the newest measurement in the moving average."""
PARENT_BOTTLENECK_FRACTION = 0.5
"""If a child gets less than this fraction of its usual rate, its parent is to blame."""
FAILURE_REPORT_TTL_S = 60.0
MAX_FAILURE_REPORTS = 16
MAX_TRACKED_NODES = 20_000


@dataclass(frozen=True, slots=True)
class ParentCandidate:
    """A possible parent as one child sees it."""

    node_id: NodeId
    coverage: float
    """The fraction of the missing pieces that this parent can give, 0 to 1."""
    child_count: int = 0
    """The number of its other children."""
    rate_bytes_s: float | None = None
    """What it recently gave its children. None: not measured yet."""
    failure_reports: int = 0
    """The number of children that recently reported failures."""
    depth: int = 0
    """Hops from a complete holder."""
    is_parent: bool = False
    """Whether it is a parent of this child already."""


def score_candidate(
    candidate: ParentCandidate, *, best_rate_bytes_s: float, max_children: int
) -> float:
    """How good this parent would be; higher is better."""
    rate = UNKNOWN_RATE_SCORE
    if candidate.rate_bytes_s is not None and best_rate_bytes_s > 0:
        rate = min(1.0, candidate.rate_bytes_s / best_rate_bytes_s)
    total = (
        COVERAGE_WEIGHT * candidate.coverage
        + FREE_SLOTS_WEIGHT * max(0.0, 1 - candidate.child_count / max_children)
        + RATE_WEIGHT * rate
        + RELIABILITY_WEIGHT / (1 + candidate.failure_reports)
        + DEPTH_WEIGHT / (1 + candidate.depth)
        + (CURRENT_PARENT_BONUS if candidate.is_parent else 0.0)
    )
    return round(total, SCORE_DIGITS)


def choose_parents(
    candidates: Iterable[ParentCandidate],
    *,
    child: NodeId,
    max_parents: int,
    max_children: int,
    allow_overload: bool = True,
) -> tuple[NodeId, ...]:
    """The child's parents, best first.

    Only nodes with pieces that the child lacks are chosen. So no useless cycles arise, but two
    partial nodes can feed each other. Slow parents (`deviation`) are left out, unless only they
    have everything. A parent has at most `max_children`. If the child would have no parent at all
    and `may_share` is set, it gets the one with the fewest children.
    """
    useful = [candidate for candidate in candidates if candidate.coverage > 0]
    useful = list(_exclude_slow(useful))
    free = [candidate for candidate in useful if candidate.child_count < max_children]
    if not free:
        by_load = sorted(
            useful,
            key=lambda candidate: (
                candidate.child_count,
                _rendezvous_hash(child, candidate.node_id),
            ),
        )
        return tuple(candidate.node_id for candidate in by_load[: int(allow_overload)])
    ranked = _rank_candidates(free, child, max_children)
    return tuple(candidate.node_id for candidate in ranked[:max_parents])


def _exclude_slow(candidates: Sequence[ParentCandidate]) -> Sequence[ParentCandidate]:
    """The candidates that are not known to be slow. All, if only a slow one has everything."""
    rates = [
        candidate.rate_bytes_s for candidate in candidates if candidate.rate_bytes_s is not None
    ]
    limit = compute_slow_threshold(rates)
    fast = [candidate for candidate in candidates if (candidate.rate_bytes_s or limit) >= limit]
    best_coverage = max((candidate.coverage for candidate in candidates), default=0.0)
    needs_slow_parent = best_coverage == 1.0 and all(candidate.coverage < 1.0 for candidate in fast)
    return candidates if needs_slow_parent else fast


def _rank_candidates(
    candidates: Sequence[ParentCandidate], child: NodeId, max_children: int
) -> list[ParentCandidate]:
    rates = sorted(candidate.rate_bytes_s for candidate in candidates if candidate.rate_bytes_s)
    best_rate = (
        min(rates[-1], MAX_RATE_TO_MEDIAN_RATIO * rates[(len(rates) - 1) // 2]) if rates else 0.0
    )

    def rank(candidate: ParentCandidate) -> tuple[float, bytes]:
        score = score_candidate(candidate, best_rate_bytes_s=best_rate, max_children=max_children)
        return -score, _rendezvous_hash(child, candidate.node_id)

    return sorted(candidates, key=rank)


def _rendezvous_hash(child: NodeId, parent: NodeId) -> bytes:
    return hashlib.blake2b(child + parent, digest_size=8).digest()


@dataclass(slots=True)
class _NodeStats:
    upload_bytes_s: float | None = None
    download_bytes_s: float | None = None
    """What this node, as a child, gets from one parent."""
    reports: dict[NodeId, float] = field(default_factory=dict)
    """For each child that complained: when it last did (monotonic s)."""


class ParentScores:
    """The records of all parents, over all tasks of this replica. The longest unused ones are
    forgotten.

    Children can lie about a parent. So complaints count by the number of different children.
    """

    def __init__(self) -> None:
        self._stats: OrderedDict[NodeId, _NodeStats] = OrderedDict()

    def record_transfer(
        self, parent: NodeId, child: NodeId, size_bytes: int, elapsed_s: float
    ) -> None:
        """`child` got `size_bytes` from `parent` in `elapsed_s`. This does not count if the child's
        own link is slow: it then gets far less from all parents than `parent` gives to others."""
        if size_bytes <= 0 or elapsed_s <= 0:
            return
        rate = size_bytes / elapsed_s
        parent_stats, child_stats = (
            self._get_or_create_stats(parent),
            self._get_or_create_stats(child),
        )
        child_rate = child_stats.download_bytes_s or inf
        child_stats.download_bytes_s = _update_ewma(child_stats.download_bytes_s, rate)
        is_child_slow = child_rate < SLOW_RATE_FRACTION * (parent_stats.upload_bytes_s or 0.0)
        if not (is_child_slow and rate >= PARENT_BOTTLENECK_FRACTION * child_rate):
            parent_stats.upload_bytes_s = _update_ewma(parent_stats.upload_bytes_s, rate)

    def record_failure(self, parent: NodeId, child: NodeId, now: float) -> None:
        """A child reports failures of `parent`."""
        reports = self._get_or_create_stats(parent).reports
        reports.pop(child, None)
        reports[child] = now
        if len(reports) > MAX_FAILURE_REPORTS:
            del reports[next(iter(reports))]

    def get_rate_bytes_s(self, parent: NodeId) -> float | None:
        """The moving average of what one child gets from `parent`. None: not measured."""
        stats = self._stats.get(parent)
        return stats.upload_bytes_s if stats is not None else None

    def count_failure_reports(self, parent: NodeId, now: float) -> int:
        """How many different children complained within the last minute."""
        stats = self._stats.get(parent)
        if stats is None:
            return 0
        return sum(1 for at in stats.reports.values() if now - at < FAILURE_REPORT_TTL_S)

    def remove_node(self, parent: NodeId) -> None:
        """The node has gone. If it comes back, its record begins anew."""
        self._stats.pop(parent, None)

    def _get_or_create_stats(self, parent: NodeId) -> _NodeStats:
        stats = self._stats.setdefault(parent, _NodeStats())
        self._stats.move_to_end(parent)
        if len(self._stats) > MAX_TRACKED_NODES:
            self._stats.popitem(last=False)
        return stats


def _update_ewma(old: float | None, rate: float) -> float:
    return rate if old is None else old + RATE_EWMA_WEIGHT * (rate - old)
