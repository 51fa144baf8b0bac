"""Token-bucket rate limiters for bandwidth and for work triggered by remote nodes.

`TokenBucket` (compare RFC 2697) lets a consumer overdraw and then wait for the debt to be repaid.
Debts are repaid in FIFO order, so no consumer starves. A `BandwidthLimiter` is shared by all of a
node's transfers in one direction.

`PerSourceRateLimiter` bounds the CPU time that one remote source can consume, mainly through
signature checks, which take about 100 µs each. Invalid signatures cost extra, and nothing from a
source is checked while its budget is exhausted.

This module does no I/O. Callers pass in the monotonic time, in seconds.
"""

from collections.abc import Hashable

MAX_BURST_S = 0.25
"""After an idle period, a transfer may send this many seconds' worth of data in one burst."""
THROTTLED_SLICE_BYTES = 64 * 1024
"""Rate-limited pieces are sent in slices up to this size, or the parent would look stalled."""


class TokenBucket:
    """A bucket of `burst` tokens that refills at `rate` per second (None for unlimited)."""

    def __init__(self, rate: float | None, burst: float) -> None:
        self.rate = rate
        self.consumed = 0.0
        """Total tokens consumed so far. Pass an earlier value to `ready_at` as a watermark."""
        self.newcomer_watermark = 0.0
        """Where the last consumer that had no watermark got its first. The next waits for that."""
        self._burst = burst
        self._refilled = burst
        self._refilled_at: float | None = None

    def consume(self, amount: float, now: float) -> float:
        """Consume `amount` tokens, and return how many seconds the caller must wait."""
        self._refill(now)
        self.consumed += amount
        if self.rate is None:
            self._refilled = max(self._refilled, self.consumed)
        return max(0.0, self.ready_at(self.consumed) - now)

    def ready_at(self, watermark: float) -> float:
        """Return the time at which all consumption up to `watermark` will have been repaid."""
        owed = watermark - self._refilled
        if owed < 1e-6 or self.rate is None or self._refilled_at is None:
            return float("-inf")
        return self._refilled_at + owed / self.rate

    def is_overdrawn(self, now: float) -> bool:
        return self.ready_at(self.consumed) > now

    def _refill(self, now: float) -> None:
        if self._refilled_at is not None and self.rate is not None:
            self._refilled += (now - self._refilled_at) * self.rate
        self._refilled_at = now
        self._refilled = min(self._refilled, self.consumed + self._burst)


class BandwidthLimiter(TokenBucket):
    """The node's limit for one direction, in bytes per second for all transfers combined."""

    rate: int | None

    def __init__(self, rate: int | None = None) -> None:
        super().__init__(rate, _compute_burst_bytes(rate))

    def set_rate(self, rate: int | None, now: float) -> None:
        """Set the limit, including for transfers in progress, which keep their debt."""
        self._refill(now)
        self.rate, self._burst = rate, _compute_burst_bytes(rate)
        if rate is None:
            self._refilled = max(self._refilled, self.consumed)


def _compute_burst_bytes(rate: int | None) -> float:
    return 0.0 if rate is None else max(THROTTLED_SLICE_BYTES, rate * MAX_BURST_S)


SIGNATURE_CHECK_BURST = 8192
"""Signature checks allowed in a burst, enough for a push/pull of a few thousand members."""
SIGNATURE_CHECKS_PER_S = 512.0
INVALID_SIGNATURE_COST = 16
"""Cost of an invalid signature, in checks. This allows a burst of 512, then 32 per second."""
NON_MEMBER_SOURCE = b"strangers"
"""The source key that all non-members share."""
_MIN_PRUNE_THRESHOLD = 4096


class PerSourceRateLimiter:
    """A rate limiter that gives each source its own budget.

    Memory is used only for sources that have consumed part of their budget.
    """

    def __init__(
        self, burst: int = SIGNATURE_CHECK_BURST, per_s: float = SIGNATURE_CHECKS_PER_S
    ) -> None:
        self._burst, self._per_s = burst, per_s
        self._debts: dict[Hashable, tuple[float, float]] = {}
        self._prune_threshold = _MIN_PRUNE_THRESHOLD

    @property
    def has_tracked_sources(self) -> bool:
        """Whether any source is being tracked. If not, all budgets are full."""
        return bool(self._debts)

    def is_exhausted(self, source: Hashable, now: float) -> bool:
        """Return whether `source` has used up its budget."""
        debt = self._get_current_debt(source, now)
        if not debt:
            self._debts.pop(source, None)
        return debt >= self._burst

    def charge(self, source: Hashable, checks: int, now: float) -> None:
        """Deduct `checks` from the budget of `source`."""
        self._debts[source] = (self._get_current_debt(source, now) + checks, now)
        if len(self._debts) > self._prune_threshold:
            self._prune_idle_sources(now)

    def penalize(self, source: Hashable, invalid_count: int, now: float) -> None:
        """Charge `source` extra for sending invalid signatures."""
        self.charge(source, invalid_count * INVALID_SIGNATURE_COST, now)

    def _prune_idle_sources(self, now: float) -> None:
        self._debts = {
            source: debt
            for source, debt in self._debts.items()
            if self._get_current_debt(source, now) > 0
        }
        # Doubling keeps the amortized cost of pruning constant.
        self._prune_threshold = max(_MIN_PRUNE_THRESHOLD, 2 * len(self._debts))

    def _get_current_debt(self, source: Hashable, now: float) -> float:
        debt, charged_at = self._debts.get(source, (0.0, now))
        return max(0.0, debt - (now - charged_at) * self._per_s)
