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
from gossipcache.schedule.outliers import SLOW_SHARE, slow_below

USEFUL_WEIGHT = 0.30
FREE_WEIGHT = 0.25
RATE_WEIGHT = 0.20
RELIABLE_WEIGHT = 0.15
NEAR_WEIGHT = 0.10
STAY_BONUS = 0.10
"""A new parent must be better by this much, so that children do not change between equal
parents."""
UNKNOWN_RATE = 0.5
SCORE_DIGITS = 2
MAX_LEAD = 8.0
"""A rate counts as this many times the median at most. Otherwise one lying child could make a
parent look so fast that the rates of all others count for nothing."""

RATE_GAIN = 0.3
"""Weight of the newest measurement in the moving average."""
LITTLE = 0.5
"""If a child gets less than this fraction of its usual rate, its parent is to blame."""
COMPLAINT_MEMORY_S = 60.0
MAX_COMPLAINERS = 16
MAX_NODES = 20_000


@dataclass(frozen=True, slots=True)
class Candidate:
    """A possible parent as one child sees it."""

    node_id: NodeId
    useful: float
    """The fraction of the missing pieces that this parent can give, 0 to 1."""
    children: int = 0
    """The number of its other children."""
    rate_bytes_s: float | None = None
    """What it recently gave its children. None: not measured yet."""
    complainers: int = 0
    """The number of children that recently reported failures."""
    depth: int = 0
    """Hops from a complete holder."""
    is_parent: bool = False
    """Whether it is a parent of this child already."""


def score(candidate: Candidate, *, best_rate_bytes_s: float, max_children: int) -> float:
    """How good this parent would be; higher is better."""
    rate = UNKNOWN_RATE
    if candidate.rate_bytes_s is not None and best_rate_bytes_s > 0:
        rate = min(1.0, candidate.rate_bytes_s / best_rate_bytes_s)
    total = (
        USEFUL_WEIGHT * candidate.useful
        + FREE_WEIGHT * max(0.0, 1 - candidate.children / max_children)
        + RATE_WEIGHT * rate
        + RELIABLE_WEIGHT / (1 + candidate.complainers)
        + NEAR_WEIGHT / (1 + candidate.depth)
        + (STAY_BONUS if candidate.is_parent else 0.0)
    )
    return round(total, SCORE_DIGITS)


def choose_parents(
    candidates: Iterable[Candidate],
    *,
    child: NodeId,
    max_parents: int,
    max_children: int,
    may_share: bool = True,
) -> tuple[NodeId, ...]:
    """The child's parents, best first.

    Only nodes with pieces that the child lacks are chosen. So no useless cycles arise, but two
    partial nodes can feed each other. Slow parents (`deviation`) are left out, unless only they
    have everything. A parent has at most `max_children`. If the child would have no parent at all
    and `may_share` is set, it gets the one with the fewest children.
    """
    useful = [candidate for candidate in candidates if candidate.useful > 0]
    useful = list(_in_line(useful))
    free = [candidate for candidate in useful if candidate.children < max_children]
    if not free:
        least = sorted(useful, key=lambda found: (found.children, _affinity(child, found.node_id)))
        return tuple(candidate.node_id for candidate in least[: int(may_share)])
    ranked = _ranked(free, child, max_children)
    return tuple(candidate.node_id for candidate in ranked[:max_parents])


def _in_line(candidates: Sequence[Candidate]) -> Sequence[Candidate]:
    """The candidates that are not known to be slow. All, if only a slow one has everything."""
    rates = [found.rate_bytes_s for found in candidates if found.rate_bytes_s is not None]
    limit = slow_below(rates)
    quick = [found for found in candidates if (found.rate_bytes_s or limit) >= limit]
    most = max((found.useful for found in candidates), default=0.0)
    lost = most == 1.0 and all(found.useful < 1.0 for found in quick)
    return candidates if lost else quick


def _ranked(candidates: Sequence[Candidate], child: NodeId, max_children: int) -> list[Candidate]:
    rates = sorted(found.rate_bytes_s for found in candidates if found.rate_bytes_s)
    best_rate = min(rates[-1], MAX_LEAD * rates[(len(rates) - 1) // 2]) if rates else 0.0

    def rank(candidate: Candidate) -> tuple[float, bytes]:
        points = score(candidate, best_rate_bytes_s=best_rate, max_children=max_children)
        return -points, _affinity(child, candidate.node_id)

    return sorted(candidates, key=rank)


def _affinity(child: NodeId, parent: NodeId) -> bytes:
    return hashlib.blake2b(child + parent, digest_size=8).digest()


@dataclass(slots=True)
class _Record:
    rate_bytes_s: float | None = None
    taken_bytes_s: float | None = None
    """What this node, as a child, gets from one parent."""
    complaints: dict[NodeId, float] = field(default_factory=dict)
    """For each child that complained: when it last did (monotonic s)."""


class Standings:
    """The records of all parents, over all tasks of this replica. The longest unused ones are
    forgotten.

    Children can lie about a parent. So complaints count by the number of different children.
    """

    def __init__(self) -> None:
        self._records: OrderedDict[NodeId, _Record] = OrderedDict()

    def measured(self, parent: NodeId, child: NodeId, size_bytes: int, elapsed_s: float) -> None:
        """`child` got `size_bytes` from `parent` in `elapsed_s`. This does not count if the child's
        own link is slow: it then gets far less from all parents than `parent` gives to others."""
        if size_bytes <= 0 or elapsed_s <= 0:
            return
        rate = size_bytes / elapsed_s
        giver, taker = self._record(parent), self._record(child)
        usual = taker.taken_bytes_s or inf
        taker.taken_bytes_s = _average(taker.taken_bytes_s, rate)
        is_slow = usual < SLOW_SHARE * (giver.rate_bytes_s or 0.0)
        if not (is_slow and rate >= LITTLE * usual):
            giver.rate_bytes_s = _average(giver.rate_bytes_s, rate)

    def complained(self, parent: NodeId, child: NodeId, now: float) -> None:
        """A child reports failures of `parent`."""
        complaints = self._record(parent).complaints
        complaints.pop(child, None)
        complaints[child] = now
        if len(complaints) > MAX_COMPLAINERS:
            del complaints[next(iter(complaints))]

    def rate_bytes_s(self, parent: NodeId) -> float | None:
        """The moving average of what one child gets from `parent`. None: not measured."""
        record = self._records.get(parent)
        return record.rate_bytes_s if record is not None else None

    def complainers(self, parent: NodeId, now: float) -> int:
        """How many different children complained within the last minute."""
        record = self._records.get(parent)
        if record is None:
            return 0
        return sum(1 for at in record.complaints.values() if now - at < COMPLAINT_MEMORY_S)

    def forget(self, parent: NodeId) -> None:
        """The node has gone. If it comes back, its record begins anew."""
        self._records.pop(parent, None)

    def _record(self, parent: NodeId) -> _Record:
        record = self._records.setdefault(parent, _Record())
        self._records.move_to_end(parent)
        if len(self._records) > MAX_NODES:
            self._records.popitem(last=False)
        return record


def _average(old: float | None, rate: float) -> float:
    return rate if old is None else old + RATE_GAIN * (rate - old)
