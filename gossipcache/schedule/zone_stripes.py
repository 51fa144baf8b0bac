"""Core: which children of a zone fetch which share of a task from other zones.

Each share is fetched by one child, its *gateway*, which gives it to the others. So each piece
crosses into the zone once, over as many links as there are gateways.

A gateway loses its shares to the next child that is reviewed if it has ended, gets nothing, or is
far behind the other gateways. If a share does not reach a child, this child fetches the share
itself, whatever the gateway reports.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from gossipcache.protocol.bitmap import stripes_to_bitmap
from gossipcache.protocol.swarm import STRIPE_COUNT
from gossipcache.schedule.outliers import compute_slow_threshold
from gossipcache.schedule.swarm_state import STARVATION_TIMEOUT_S, ChildSession

RELAY_STALL_TIMEOUT_S = 10.0
"""After this long without a new piece, others fetch the gateway's shares."""
MIN_STRIPE_TENURE_S = 2.0
"""A gateway keeps a new share for at least this long, however slow it is."""


class _StripeProgress(NamedTuple):
    pieces: int
    at: float
    """When this number of pieces was first reported (monotonic s)."""


class ZoneStripes:
    """The gateways of one task and zone."""

    def __init__(self) -> None:
        self._relays: list[ChildSession | None] = [None] * STRIPE_COUNT
        self._assigned_at = [float("-inf")] * STRIPE_COUNT
        self._trial_until = [float("-inf")] * STRIPE_COUNT
        """Until this time a child keeps a share that it took because nothing of the share had
        reached it."""
        self._progress: dict[ChildSession, list[_StripeProgress]] = {}
        """How many pieces of each share a child reports."""

    def get_stripe_mask(self, child: ChildSession) -> int:
        """The shares that a child fetches from other zones (bit set)."""
        return sum(1 << stripe for stripe in self._list_stripes(child))

    def remove(self, child: ChildSession) -> None:
        """A child has ended, or no longer needs other zones."""
        self._progress.pop(child, None)
        for stripe in self._list_stripes(child):
            self._relays[stripe] = None

    @property
    def is_idle(self) -> bool:
        """Whether no child fetches a share."""
        return all(relay is None for relay in self._relays)

    def rebalance(self, child: ChildSession, now: float) -> tuple[ChildSession, ...]:
        """Gives a child its part: shares without a gateway, and some of a gateway that has many.
        Returns the children that lost a share, so that they can be told soon."""
        self._release_stalled(now)
        preempted: dict[ChildSession, None] = {}
        while (stripe := self._find_available_stripe(child)) is not None:
            preempted |= self._assign_stripe(stripe, child, now)
        self._update_progress(child, now)
        if (stripe := self._find_lagging_stripe(child, now)) is not None:
            preempted |= self._assign_stripe(stripe, child, now)
        if (stripe := self._find_starved_stripe(child, now)) is not None:
            preempted |= self._assign_stripe(stripe, child, now)
            self._trial_until[stripe] = now + RELAY_STALL_TIMEOUT_S
        return tuple(preempted)

    def _update_progress(self, child: ChildSession, now: float) -> None:
        progress = self._progress.setdefault(
            child, [_StripeProgress(-1, now) for _ in range(STRIPE_COUNT)]
        )
        for stripe, previous in enumerate(progress):
            pieces = self._count_received(stripe, child)
            if pieces != previous.pieces:
                progress[stripe] = _StripeProgress(pieces, now)

    def _find_starved_stripe(self, child: ChildSession, now: float) -> int | None:
        """A share of which nothing reaches this child. It takes over one share at a time, to show
        that it does better."""
        if any(now < self._trial_until[stripe] for stripe in self._list_stripes(child)):
            return None
        for stripe, relay in enumerate(self._relays):
            last_progress_at = max(self._progress[child][stripe].at, self._assigned_at[stripe])
            missing = stripes_to_bitmap(1 << stripe, child.piece_count) & child.missing
            if relay is not child and missing and now >= last_progress_at + STARVATION_TIMEOUT_S:
                return stripe
        return None

    def _assign_stripe(
        self, stripe: int, child: ChildSession, now: float
    ) -> dict[ChildSession, None]:
        """Returns the child that had the share before."""
        previous_relay = self._relays[stripe]
        self._relays[stripe], self._assigned_at[stripe] = child, now
        self._trial_until[stripe] = float("-inf")
        return {} if previous_relay is None else {previous_relay: None}

    def _list_stripes(self, child: ChildSession) -> list[int]:
        return [stripe for stripe, relay in enumerate(self._relays) if relay is child]

    def _release_stalled(self, now: float) -> None:
        """Takes shares from children that are complete, or that got nothing for long."""
        for stripe, relay in enumerate(self._relays):
            if relay is None:
                continue
            deadline = max(
                relay.last_progress_at + RELAY_STALL_TIMEOUT_S, self._trial_until[stripe]
            )
            if relay.is_complete or now >= deadline:
                self._relays[stripe] = None

    def _find_available_stripe(self, child: ChildSession) -> int | None:
        """A share without a gateway, or one of the gateway with the most, if it has at least two
        more."""
        if None in self._relays:
            return self._relays.index(None)
        count = Counter(self._relays)
        busiest, most = max(count.items(), key=lambda item: item[1])
        return self._relays.index(busiest) if most >= count[child] + 2 else None

    def _find_lagging_stripe(self, child: ChildSession, now: float) -> int | None:
        """A share that is far behind the others. None if this child is the gateway of one
        itself."""
        received = {
            stripe: self._count_received(stripe, relay)
            for stripe, relay in enumerate(self._relays)
            if relay is not None
        }
        limit = compute_slow_threshold(received.values())
        lagging = [stripe for stripe, pieces in received.items() if pieces < limit]
        if any(self._relays[stripe] is child for stripe in lagging):
            return None
        eligible = (
            stripe for stripe in lagging if now >= self._assigned_at[stripe] + MIN_STRIPE_TENURE_S
        )
        return next(eligible, None)

    @staticmethod
    def _count_received(stripe: int, relay: ChildSession) -> int:
        pieces = stripes_to_bitmap(1 << stripe, relay.piece_count)
        return (relay.have & pieces).bit_count()
