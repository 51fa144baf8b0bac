"""Score and rank candidate parents.

A score is a weighted sum of five terms in the range 0 to 1. The approach and the weights follow
Dragonfly's evaluator, with measurements in place of its host type and location terms.

Scores are rounded, and ties are broken by rendezvous hashing (Thaler and Ravishankar, 1998) on the
child and parent IDs. This spreads children evenly and deterministically over equivalent parents.
"""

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
"""Hysteresis that keeps a child from flapping between parents with similar scores."""
UNKNOWN_RATE_SCORE = 0.5
SCORE_DECIMAL_PLACES = 2
MAX_RATE_TO_MEDIAN_RATIO = 8.0
"""Cap on the best rate, so that one inflated report cannot make all other parents look slow."""

RATE_EWMA_WEIGHT = 0.3
"""Weight of the newest sample in the exponentially weighted moving average."""
PARENT_BOTTLENECK_FRACTION = 0.5
"""A parent is the bottleneck if it delivers less than this fraction of the child's usual rate."""
FAILURE_REPORT_TTL_S = 60.0
MAX_FAILURE_REPORTS = 16
MAX_TRACKED_NODES = 20_000


@dataclass(frozen=True, slots=True)
class ParentCandidate:
    """A potential parent for a particular child."""

    node_id: NodeId
    coverage: float
    """The fraction of the child's needed pieces that this node can serve."""
    child_count: int = 0
    """How many other children it is serving."""
    rate_bytes_s: float | None = None
    """Its recent upload rate per child, or None if it has not been measured."""
    failure_reports: int = 0
    """How many distinct children have recently reported a failure."""
    depth: int = 0
    """Its distance in hops from a complete holder."""
    is_parent: bool = False
    """Whether it is already a parent of this child."""


def score_candidate(
    candidate: ParentCandidate, *, best_rate_bytes_s: float, max_children: int
) -> float:
    """Return the candidate's score, where higher is better."""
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
    return round(total, SCORE_DECIMAL_PLACES)


def choose_parents(
    candidates: Iterable[ParentCandidate],
    *,
    child: NodeId,
    max_parents: int,
    max_children: int,
    allow_overload: bool = True,
) -> tuple[NodeId, ...]:
    """Return up to `max_parents` parents for `child`, best first.

    Only nodes that have pieces that the child needs are eligible. This rules out useless cycles but
    lets two partial nodes exchange pieces. Slow nodes are excluded unless they are the only
    complete ones.

    Nodes that already serve `max_children` are skipped. If that leaves none and `allow_overload` is
    true, the least loaded node is returned.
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
    """Filter out slow candidates, unless that would remove every complete one."""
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
    """The node's average download rate from a single parent."""
    reports: dict[NodeId, float] = field(default_factory=dict)
    """The monotonic time of the latest failure report from each child."""


class ParentScores:
    """Transfer rates and failure reports for each node, kept across tasks in an LRU cache.

    Because a child can lie about its parent, failures count once per reporting child.
    """

    def __init__(self) -> None:
        self._stats: OrderedDict[NodeId, _NodeStats] = OrderedDict()

    def record_transfer(
        self, parent: NodeId, child: NodeId, size_bytes: int, elapsed_s: float
    ) -> None:
        """Record that `child` received `size_bytes` from `parent` in `elapsed_s`.

        The sample does not count against the parent if the child is the bottleneck, that is, if its
        usual download rate is far below what the parent delivers to others.
        """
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
        """Record that `child` reported a failure of `parent`."""
        reports = self._get_or_create_stats(parent).reports
        reports.pop(child, None)
        reports[child] = now
        if len(reports) > MAX_FAILURE_REPORTS:
            del reports[next(iter(reports))]

    def get_rate_bytes_s(self, parent: NodeId) -> float | None:
        """Return the parent's average upload rate per child, or None if it is unmeasured."""
        stats = self._stats.get(parent)
        return stats.upload_bytes_s if stats is not None else None

    def count_failure_reports(self, parent: NodeId, now: float) -> int:
        """Return how many distinct children have recently reported a failure of `parent`."""
        stats = self._stats.get(parent)
        if stats is None:
            return 0
        return sum(1 for at in stats.reports.values() if now - at < FAILURE_REPORT_TTL_S)

    def remove_node(self, parent: NodeId) -> None:
        """Discard a departed node's statistics, so that the node starts fresh on rejoining."""
        self._stats.pop(parent, None)

    def _get_or_create_stats(self, parent: NodeId) -> _NodeStats:
        stats = self._stats.setdefault(parent, _NodeStats())
        self._stats.move_to_end(parent)
        if len(self._stats) > MAX_TRACKED_NODES:
            self._stats.popitem(last=False)
        return stats


def _update_ewma(old: float | None, rate: float) -> float:
    return rate if old is None else old + RATE_EWMA_WEIGHT * (rate - old)
