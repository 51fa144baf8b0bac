"""Token buckets, which limit rates.

A bucket is filled at a rate and has a maximum. A taker can overdraw it, and then waits until the
debt is paid (like the token bucket of RFC 2697). Debts are paid in the order in which they were
made, so all takers get their turn. Sans-IO: times are monotonic seconds.

Limits the work that one source can cause this node: checks of signatures above all.

A check takes some 100 µs. So a node that sends many signatures, above all invalid ones, could keep
a processor busy. Each source has a budget (token bucket): checks use it up, invalid signatures use
more, and time fills it again. While it is empty, nothing from this source is checked.
"""

from __future__ import annotations

from collections.abc import Hashable
from weakref import WeakValueDictionary

from gossipcache.model.ids import TaskId

MAX_BURST_S = 0.25
"""After a pause, this many seconds of unused rate can be caught up."""
THROTTLED_SLICE_BYTES = 64 * 1024
"""With a rate limit, pieces are sent in slices of this size, so that a slow parent does not look
stalled."""


class TokenBucket:
    """`rate` tokens per second (None: no limit), and at most `burst`."""

    def __init__(self, rate: float | None, burst: float) -> None:
        self.rate = rate
        self.consumed = 0.0
        """The sum of all that was ever taken. It marks the end of a taker's debt."""
        self._burst = burst
        self._refilled = burst
        self._refilled_at: float | None = None

    def consume(self, amount: float, now: float) -> float:
        """Takes `amount`. Returns the seconds until the bucket is no longer overdrawn."""
        self._refill(now)
        self.consumed += amount
        if self.rate is None:
            self._refilled = max(self._refilled, self.consumed)
        return max(0.0, self.ready_at(self.consumed) - now)

    def ready_at(self, watermark: float) -> float:
        """When everything up to `mark` (an earlier `taken`) is paid."""
        owed = watermark - self._refilled
        if owed < 1e-6 or self.rate is None or self._refilled_at is None:
            return float("-inf")
        return self._refilled_at + owed / self.rate

    def is_overdrawn(self, now: float) -> bool:
        """Whether something that was taken is not paid yet."""
        return self.ready_at(self.consumed) > now

    def set_rate(self, rate: float | None, burst: float, now: float) -> None:
        """Sets another rate. Debts stay."""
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
    """The rate of one transfer: the slowest of its buckets."""

    def __init__(self, *buckets: TokenBucket) -> None:
        self._buckets = buckets
        self._watermarks = [0.0] * len(buckets)

    @property
    def is_limited(self) -> bool:
        """Whether any bucket has a rate."""
        return any(bucket.rate is not None for bucket in self._buckets)

    def consume(self, size_bytes: int, now: float) -> None:
        """Takes `size_bytes` from every bucket."""
        for position, bucket in enumerate(self._buckets):
            bucket.consume(size_bytes, now)
            self._watermarks[position] = bucket.consumed

    def ready_at(self) -> float:
        """When this transfer has paid for all it took. Later if a limit is lowered in the
        meantime."""
        marked = zip(self._buckets, self._watermarks, strict=True)
        return max((bucket.ready_at(mark) for bucket, mark in marked), default=float("-inf"))


class BandwidthLimits:
    """The limits for sending, or for receiving: one bucket for the node, and one for each task.
    Rates are bytes per second, None for no limit."""

    def __init__(self, rate: int | None = None, task_rate: int | None = None) -> None:
        """`task_rate`: the rate of each task without its own limit."""
        self.task_rates: dict[TaskId, int | None] = {}
        """The limits of single tasks."""
        self.rate = rate
        """The limit of all tasks together. Change it by `set_rate`."""
        self.task_rate = task_rate
        """The limit of each task that is not in `task_rates`."""
        self._node_bucket = TokenBucket(rate, _burst_bytes(rate))
        self._task_buckets: WeakValueDictionary[TaskId, TokenBucket] = WeakValueDictionary()

    def create_limiter(self, task_id: TaskId) -> RateLimiter:
        """The pace of a new transfer of `task_id`."""
        bucket = self._task_buckets.get(task_id)
        if bucket is None:
            rate = self.get_task_rate(task_id)
            bucket = self._task_buckets[task_id] = TokenBucket(rate, _burst_bytes(rate))
        return RateLimiter(self._node_bucket, bucket)

    def set_rate(self, rate: int | None, now: float) -> None:
        """Sets the limit of all tasks together, also for running transfers."""
        self.rate = rate
        self._node_bucket.set_rate(rate, _burst_bytes(rate), now)

    def set_default_task_rate(self, task_rate: int | None, now: float) -> None:
        """Sets the limit of each task without its own one."""
        self.task_rate = task_rate
        for task_id in list(self._task_buckets):
            self._update_task_bucket(task_id, now)

    def set_task_rate(self, task_id: TaskId, rate: int | None, now: float) -> None:
        """Sets the limit of one task; None: no limit."""
        self.task_rates[task_id] = rate
        self._update_task_bucket(task_id, now)

    def clear_task_rate(self, task_id: TaskId, now: float) -> None:
        """Removes the limit of one task. The general one holds again."""
        self.task_rates.pop(task_id, None)
        self._update_task_bucket(task_id, now)

    def get_task_rate(self, task_id: TaskId) -> int | None:
        """The limit of one task."""
        return self.task_rates.get(task_id, self.task_rate)

    def _update_task_bucket(self, task_id: TaskId, now: float) -> None:
        bucket = self._task_buckets.get(task_id)
        if bucket is not None:
            rate = self.get_task_rate(task_id)
            bucket.set_rate(rate, _burst_bytes(rate), now)


def _burst_bytes(rate: int | None) -> float:
    return 0.0 if rate is None else max(THROTTLED_SLICE_BYTES, rate * MAX_BURST_S)


SIGNATURE_CHECK_BURST = 8192
"""Enough for a push/pull of some thousand members at once."""
SIGNATURE_CHECKS_PER_S = 512.0
INVALID_SIGNATURE_COST = 16
"""What an invalid signature costs: 512 of them at once, then 32 per second."""
NON_MEMBER_SOURCE = b"strangers"
"""All nodes that are no members share this budget."""
_MIN_PRUNE_THRESHOLD = 4096


class PerSourceRateLimiter:
    """The budgets of all sources for one kind of work. Full ones are not stored."""

    def __init__(
        self, burst: int = SIGNATURE_CHECK_BURST, per_s: float = SIGNATURE_CHECKS_PER_S
    ) -> None:
        self._burst, self._per_s = burst, per_s
        self._debts: dict[Hashable, tuple[float, float]] = {}
        self._prune_threshold = _MIN_PRUNE_THRESHOLD

    @property
    def has_charged_sources(self) -> bool:
        """Whether any budget may be less than full."""
        return bool(self._debts)

    def is_exhausted(self, source: Hashable, now: float) -> bool:
        """Whether `source` must wait."""
        debt = self._current_debt(source, now)
        if not debt:
            self._debts.pop(source, None)
        return debt >= self._burst

    def charge(self, source: Hashable, checks: int, now: float) -> None:
        """Takes `checks` out of the budget of `source`."""
        self._debts[source] = (self._current_debt(source, now) + checks, now)
        if len(self._debts) > self._prune_threshold:
            self._prune(now)

    def penalize(self, source: Hashable, invalid_count: int, now: float) -> None:
        """Charges for invalid signatures."""
        self.charge(source, invalid_count * INVALID_SIGNATURE_COST, now)

    def _prune(self, now: float) -> None:
        self._debts = {
            source: debt
            for source, debt in self._debts.items()
            if self._current_debt(source, now) > 0
        }
        # Twice as many as are left, so that the cost of this stays constant for each charge.
        self._prune_threshold = max(_MIN_PRUNE_THRESHOLD, 2 * len(self._debts))

    def _current_debt(self, source: Hashable, now: float) -> float:
        debt, charged_at = self._debts.get(source, (0.0, now))
        return max(0.0, debt - (now - charged_at) * self._per_s)
