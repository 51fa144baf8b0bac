"""Token-bucket rate limiters for bandwidth and for work triggered by remote nodes.

`TokenBucket` (compare RFC 2697) lets a consumer overdraw and then wait for the debt to be repaid.
Debts are repaid in FIFO order, so no consumer starves. `BandwidthLimiter` combines such buckets
into per-node and per-task transfer limits.

`PerSourceRateLimiter` bounds the CPU time that one remote source can consume, mainly through
signature checks, which take about 100 µs each. Invalid signatures cost extra, and nothing from a
source is checked while its budget is exhausted.

This module does no I/O. Callers pass in the monotonic time, in seconds.
"""

from __future__ import annotations

import math
from collections.abc import Hashable
from weakref import WeakValueDictionary

from gossipcache.model.ids import TaskId

MAX_BURST_S = 0.25
"""After an idle period, a transfer may send this many seconds' worth of data in one burst."""
THROTTLED_SLICE_BYTES = 64 * 1024
"""Rate-limited pieces are sent in slices of this size so that the parent does not look stalled."""


class TokenBucket:
    """A bucket of `burst` tokens that refills at `rate` per second (None for unlimited)."""

    def __init__(self, rate: float | None, burst: float) -> None:
        self.rate = rate
        self.consumed = 0.0
        """Total tokens consumed so far. Pass an earlier value to `ready_at` as a watermark."""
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

    def set_rate(self, rate: float | None, burst: float, now: float) -> None:
        """Change the rate and burst size, keeping any outstanding debt."""
        self._refill(now)
        self.rate, self._burst = rate, burst
        if rate is None:
            self._refilled = max(self._refilled, self.consumed)

    def _refill(self, now: float) -> None:
        if self._refilled_at is not None and self.rate is not None:
            self._refilled += (now - self._refilled_at) * self.rate
        self._refilled_at = now
        self._refilled = min(self._refilled, self.consumed + self._burst)


class RateLimiter:
    """A rate limiter for one transfer, which enforces the lowest rate among its buckets."""

    def __init__(self, *buckets: TokenBucket) -> None:
        self._buckets = buckets
        self._watermarks = [0.0] * len(buckets)

    @property
    def is_limited(self) -> bool:
        """Whether any bucket has a rate limit."""
        return any(bucket.rate is not None for bucket in self._buckets)

    def consume(self, size_bytes: int, now: float) -> None:
        """Consume `size_bytes` tokens from every bucket."""
        for position, bucket in enumerate(self._buckets):
            bucket.consume(size_bytes, now)
            self._watermarks[position] = bucket.consumed

    def ready_at(self) -> float:
        """Return the time at which the transfer may continue, given the current rates."""
        marked = zip(self._buckets, self._watermarks, strict=True)
        return max((bucket.ready_at(mark) for bucket, mark in marked), default=float("-inf"))


class BandwidthLimiter:
    """Node-wide and per-task bandwidth limits for one direction (upload or download).

    Rates are in bytes per second, and None means unlimited.
    """

    def __init__(self, rate: int | None = None, task_rate: int | None = None) -> None:
        self.task_rates: dict[TaskId, int | None] = {}
        """Per-task overrides of `task_rate`."""
        self.rate = rate
        """The limit for all tasks combined. Use `set_rate` to change it."""
        self.task_rate = task_rate
        """The default per-task limit."""
        self._node_bucket = TokenBucket(rate, _compute_burst_bytes(rate))
        self._task_buckets: WeakValueDictionary[TaskId, TokenBucket] = WeakValueDictionary()

    def create_limiter(self, *task_ids: TaskId) -> RateLimiter:
        """Create the limiter for a new transfer, which counts against each of `task_ids`."""
        return RateLimiter(self._node_bucket, *map(self._get_task_bucket, task_ids))

    def _get_task_bucket(self, task_id: TaskId) -> TokenBucket:
        bucket = self._task_buckets.get(task_id)
        if bucket is None:
            rate = self.get_task_rate(task_id)
            bucket = self._task_buckets[task_id] = TokenBucket(rate, _compute_burst_bytes(rate))
        return bucket

    def set_rate(self, rate: int | None, now: float) -> None:
        """Set the node-wide limit, including for transfers in progress."""
        self.rate = rate
        self._node_bucket.set_rate(rate, _compute_burst_bytes(rate), now)

    def set_default_task_rate(self, task_rate: int | None, now: float) -> None:
        """Set the limit for tasks that have no override."""
        self.task_rate = task_rate
        for task_id in list(self._task_buckets):
            self._update_task_bucket(task_id, now)

    def set_task_rate(self, task_id: TaskId, rate: int | None, now: float) -> None:
        """Override the limit for one task. None means unlimited."""
        self.task_rates[task_id] = rate
        self._update_task_bucket(task_id, now)

    def clear_task_rate(self, task_id: TaskId, now: float) -> None:
        """Remove a task's override so that the default applies again."""
        self.task_rates.pop(task_id, None)
        self._update_task_bucket(task_id, now)

    def get_task_rate(self, task_id: TaskId) -> int | None:
        """Return the effective limit for a task."""
        return self.task_rates.get(task_id, self.task_rate)

    def get_lowest_rate(self, task_id: TaskId) -> float:
        """Return the rate that a task cannot exceed, which is infinite without a limit."""
        return min(self.rate or math.inf, self.get_task_rate(task_id) or math.inf)

    def _update_task_bucket(self, task_id: TaskId, now: float) -> None:
        bucket = self._task_buckets.get(task_id)
        if bucket is not None:
            rate = self.get_task_rate(task_id)
            bucket.set_rate(rate, _compute_burst_bytes(rate), now)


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
