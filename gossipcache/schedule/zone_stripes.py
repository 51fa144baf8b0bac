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

from gossipcache.protocol.bitmap import pieces_of_shares
from gossipcache.protocol.swarm import STRIPE_COUNT
from gossipcache.schedule.outliers import slow_below
from gossipcache.schedule.swarm_state import STARVED_S, Child

GATEWAY_TIMEOUT_S = 10.0
"""After this long without a new piece, others fetch the gateway's shares."""
TRIAL_S = 2.0
"""A gateway keeps a new share for at least this long, however slow it is."""


class _Gain(NamedTuple):
    pieces: int
    at: float
    """When this number of pieces was first reported (monotonic s)."""


class Gateways:
    """The gateways of one task and zone."""

    def __init__(self) -> None:
        self._fetchers: list[Child | None] = [None] * STRIPE_COUNT
        self._since = [float("-inf")] * STRIPE_COUNT
        self._trial_until = [float("-inf")] * STRIPE_COUNT
        """Until this time a child keeps a share that it took because nothing of the share had
        reached it."""
        self._gains: dict[Child, list[_Gain]] = {}
        """How many pieces of each share a child reports."""

    def shares(self, child: Child) -> int:
        """The shares that a child fetches from other zones (bit set)."""
        return sum(1 << share for share in self._of(child))

    def remove(self, child: Child) -> None:
        """A child has ended, or no longer needs other zones."""
        self._gains.pop(child, None)
        for share in self._of(child):
            self._fetchers[share] = None

    @property
    def is_idle(self) -> bool:
        """Whether no child fetches a share."""
        return all(fetcher is None for fetcher in self._fetchers)

    def settle(self, child: Child, now: float) -> tuple[Child, ...]:
        """Gives a child its part: shares without a gateway, and some of a gateway that has many.
        Returns the children that lost a share, so that they can be told soon."""
        self._release(now)
        robbed: dict[Child, None] = {}
        while (share := self._next(child)) is not None:
            robbed |= self._give(share, child, now)
        self._look(child, now)
        if (share := self._behind(child, now)) is not None:
            robbed |= self._give(share, child, now)
        if (share := self._starving(child, now)) is not None:
            robbed |= self._give(share, child, now)
            self._trial_until[share] = now + GATEWAY_TIMEOUT_S
        return tuple(robbed)

    def _look(self, child: Child, now: float) -> None:
        gains = self._gains.setdefault(child, [_Gain(-1, now) for _ in range(STRIPE_COUNT)])
        for share, gain in enumerate(gains):
            pieces = self._came(share, child)
            if pieces != gain.pieces:
                gains[share] = _Gain(pieces, now)

    def _starving(self, child: Child, now: float) -> int | None:
        """A share of which nothing reaches this child. It takes over one share at a time, to show
        that it does better."""
        if any(now < self._trial_until[share] for share in self._of(child)):
            return None
        for share, fetcher in enumerate(self._fetchers):
            given_at = max(self._gains[child][share].at, self._since[share])
            lacks = pieces_of_shares(1 << share, child.piece_count) & child.missing
            if fetcher is not child and lacks and now >= given_at + STARVED_S:
                return share
        return None

    def _give(self, share: int, child: Child, now: float) -> dict[Child, None]:
        """Returns the child that had the share before."""
        loser = self._fetchers[share]
        self._fetchers[share], self._since[share] = child, now
        self._trial_until[share] = float("-inf")
        return {} if loser is None else {loser: None}

    def _of(self, child: Child) -> list[int]:
        return [share for share, fetcher in enumerate(self._fetchers) if fetcher is child]

    def _release(self, now: float) -> None:
        """Takes shares from children that are complete, or that got nothing for long."""
        for share, fetcher in enumerate(self._fetchers):
            if fetcher is None:
                continue
            patient_until = max(fetcher.gained_at + GATEWAY_TIMEOUT_S, self._trial_until[share])
            if fetcher.done or now >= patient_until:
                self._fetchers[share] = None

    def _next(self, child: Child) -> int | None:
        """A share without a gateway, or one of the gateway with the most, if it has at least two
        more."""
        if None in self._fetchers:
            return self._fetchers.index(None)
        count = Counter(self._fetchers)
        richest, most = max(count.items(), key=lambda item: item[1])
        return self._fetchers.index(richest) if most >= count[child] + 2 else None

    def _behind(self, child: Child, now: float) -> int | None:
        """A share that is far behind the others. None if this child is the gateway of one
        itself."""
        came = {
            share: self._came(share, fetcher)
            for share, fetcher in enumerate(self._fetchers)
            if fetcher is not None
        }
        limit = slow_below(came.values())
        behind = [share for share, pieces in came.items() if pieces < limit]
        if any(self._fetchers[share] is child for share in behind):
            return None
        tried = (share for share in behind if now >= self._since[share] + TRIAL_S)
        return next(tried, None)

    @staticmethod
    def _came(share: int, fetcher: Child) -> int:
        pieces = pieces_of_shares(1 << share, fetcher.piece_count)
        return (fetcher.have & pieces).bit_count()
