"""Divide the cross-zone download of a task among the children in a zone (sans-I/O).

A task's pieces are split into `STRIPE_COUNT` stripes. One child per stripe, the *stripe fetcher*,
fetches it from other zones and serves it locally. Each piece therefore enters the zone only once,
and the traffic is spread over all fetchers.

A fetcher that finishes, stalls or falls far behind the others loses its stripes to the next child
whose parents are recomputed. A child that receives nothing from a stripe takes it over, regardless
of the progress that its fetcher reports.
"""

from collections import Counter
from math import inf
from typing import NamedTuple

from gossipcache.protocol.bitmap import stripes_to_bitmap
from gossipcache.protocol.messages.schedule import STRIPE_COUNT
from gossipcache.schedule.outliers import compute_slow_threshold
from gossipcache.schedule.swarm_state import STARVATION_TIMEOUT_S, ChildSession

FETCHER_STALL_TIMEOUT_S = 10.0
"""How long a fetcher may go without a new piece before its stripes are reassigned."""
STRIPE_GRACE_PERIOD_S = 2.0
"""How long a fetcher keeps a new stripe before it can be replaced for lagging."""


class _StripeProgress(NamedTuple):
    pieces: int
    at: float
    """The monotonic time at which this piece count was first reported."""


class ZoneStripes:
    """The assignment of stripes to stripe fetchers for one task in one zone."""

    def __init__(self) -> None:
        self._fetchers: list[ChildSession | None] = [None] * STRIPE_COUNT
        self._assigned_at = [-inf] * STRIPE_COUNT
        self._trial_until = [-inf] * STRIPE_COUNT
        """The end of the grace period for each stripe that a starved child took over."""
        self._progress: dict[ChildSession, list[_StripeProgress]] = {}
        """Each child's reported progress, per stripe."""

    def get_stripe_mask(self, child: ChildSession) -> int:
        """Return a bitmask of the stripes that `child` fetches from other zones."""
        return sum(1 << stripe for stripe in self._list_stripes(child))

    def remove(self, child: ChildSession) -> None:
        """Release the stripes of a child that has left or can now download within its zone."""
        self._progress.pop(child, None)
        for stripe in self._list_stripes(child):
            self._fetchers[stripe] = None

    @property
    def is_empty(self) -> bool:
        """Whether no stripe has a fetcher."""
        return all(fetcher is None for fetcher in self._fetchers)

    def rebalance(self, child: ChildSession, now: float) -> tuple[ChildSession, ...]:
        """Give `child` any unassigned stripes, plus some stripes from busy or slow fetchers.

        Returns the fetchers that lost a stripe, which the caller must notify.
        """
        self._release_stalled_stripes(now)
        preempted: dict[ChildSession, None] = {}
        while (stripe := self._find_available_stripe(child)) is not None:
            preempted |= self._assign_stripe(stripe, child, now)
        self._update_progress(child, now)
        stripe = self._find_lagging_stripe(child, now)
        if stripe is not None:
            preempted |= self._assign_stripe(stripe, child, now)
        stripe = self._find_starved_stripe(child, now)
        if stripe is not None:
            preempted |= self._assign_stripe(stripe, child, now)
            self._trial_until[stripe] = now + FETCHER_STALL_TIMEOUT_S
        return tuple(preempted)

    def _update_progress(self, child: ChildSession, now: float) -> None:
        progress = self._progress.setdefault(
            child, [_StripeProgress(-1, now) for _ in range(STRIPE_COUNT)]
        )
        for stripe, previous in enumerate(progress):
            pieces = self._count_pieces_in_stripe(stripe, child)
            if pieces != previous.pieces:
                progress[stripe] = _StripeProgress(pieces, now)

    def _find_starved_stripe(self, child: ChildSession, now: float) -> int | None:
        """Return a stripe from which `child` has stopped receiving pieces, if any.

        A child takes over only one stripe at a time, and must outperform the previous fetcher
        before taking another.
        """
        if any(now < self._trial_until[stripe] for stripe in self._list_stripes(child)):
            return None
        for stripe, fetcher in enumerate(self._fetchers):
            last_progress_at = max(self._progress[child][stripe].at, self._assigned_at[stripe])
            missing = stripes_to_bitmap(1 << stripe, child.piece_count) & child.missing_pieces
            if fetcher is not child and missing and now >= last_progress_at + STARVATION_TIMEOUT_S:
                return stripe
        return None

    def _assign_stripe(
        self, stripe: int, child: ChildSession, now: float
    ) -> dict[ChildSession, None]:
        """Make `child` the stripe's fetcher, and return the previous one as an ordered set."""
        previous_fetcher = self._fetchers[stripe]
        self._fetchers[stripe], self._assigned_at[stripe] = child, now
        self._trial_until[stripe] = -inf
        return {} if previous_fetcher is None else {previous_fetcher: None}

    def _list_stripes(self, child: ChildSession) -> list[int]:
        return [stripe for stripe, fetcher in enumerate(self._fetchers) if fetcher is child]

    def _release_stalled_stripes(self, now: float) -> None:
        """Release the stripes of fetchers that have finished or stalled."""
        for stripe, fetcher in enumerate(self._fetchers):
            if fetcher is None:
                continue
            deadline = max(
                fetcher.last_progress_at + FETCHER_STALL_TIMEOUT_S, self._trial_until[stripe]
            )
            if fetcher.is_complete or now >= deadline:
                self._fetchers[stripe] = None

    def _find_available_stripe(self, child: ChildSession) -> int | None:
        """Find a stripe that `child` can take over.

        The stripe is either unassigned, or belongs to a fetcher that has at least two more stripes
        than `child`.
        """
        if None in self._fetchers:
            return self._fetchers.index(None)
        count = Counter(self._fetchers)
        busiest, most = max(count.items(), key=lambda item: item[1])
        return self._fetchers.index(busiest) if most >= count[child] + 2 else None

    def _find_lagging_stripe(self, child: ChildSession, now: float) -> int | None:
        """Find a stripe that lags far behind the others.

        No stripe is returned if `child` is itself the fetcher for a lagging stripe.
        """
        received = {
            stripe: self._count_pieces_in_stripe(stripe, fetcher)
            for stripe, fetcher in enumerate(self._fetchers)
            if fetcher is not None
        }
        limit = compute_slow_threshold(received.values())
        lagging = [stripe for stripe, pieces in received.items() if pieces < limit]
        if any(self._fetchers[stripe] is child for stripe in lagging):
            return None
        eligible = (
            stripe for stripe in lagging if now >= self._assigned_at[stripe] + STRIPE_GRACE_PERIOD_S
        )
        return next(eligible, None)

    @staticmethod
    def _count_pieces_in_stripe(stripe: int, fetcher: ChildSession) -> int:
        pieces = stripes_to_bitmap(1 << stripe, fetcher.piece_count)
        return (fetcher.have & pieces).bit_count()
