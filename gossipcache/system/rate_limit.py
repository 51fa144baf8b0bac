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

BURST_S = 0.25
"""After a pause, this many seconds of unused rate can be caught up."""
SLICE_BYTES = 64 * 1024
"""With a rate limit, pieces are sent in slices of this size, so that a slow parent does not look
stalled."""


class TokenBucket:
    """`rate` tokens per second (None: no limit), and at most `burst`."""

    def __init__(self, rate: float | None, burst: float) -> None:
        self.rate = rate
        self.taken = 0.0
        """The sum of all that was ever taken. It marks the end of a taker's debt."""
        self._burst = burst
        self._earned = burst
        self._earned_at: float | None = None

    def take(self, amount: float, now: float) -> float:
        """Takes `amount`. Returns the seconds until the bucket is no longer overdrawn."""
        self._earn(now)
        self.taken += amount
        if self.rate is None:
            self._earned = max(self._earned, self.taken)
        return max(0.0, self.paid_at(self.taken) - now)

    def paid_at(self, mark: float) -> float:
        """When everything up to `mark` (an earlier `taken`) is paid."""
        owed = mark - self._earned
        if owed < 1e-6 or self.rate is None or self._earned_at is None:
            return float("-inf")
        return self._earned_at + owed / self.rate

    def is_overdrawn(self, now: float) -> bool:
        """Whether something that was taken is not paid yet."""
        return self.paid_at(self.taken) > now

    def change(self, rate: float | None, burst: float, now: float) -> None:
        """Sets another rate. Debts stay."""
        self._earn(now)
        self.rate, self._burst = rate, burst
        if rate is None:
            self._earned = max(self._earned, self.taken)

    def _earn(self, now: float) -> None:
        if self._earned_at is not None and self.rate is not None:
            self._earned += (now - self._earned_at) * self.rate
        self._earned_at = now
        self._earned = min(self._earned, self.taken + self._burst)


class Pace:
    """The rate of one transfer: the slowest of its buckets."""

    def __init__(self, *buckets: TokenBucket) -> None:
        self._buckets = buckets
        self._marks = [0.0] * len(buckets)

    @property
    def is_limited(self) -> bool:
        """Whether any bucket has a rate."""
        return any(bucket.rate is not None for bucket in self._buckets)

    def take(self, size_bytes: int, now: float) -> None:
        """Takes `size_bytes` from every bucket."""
        for position, bucket in enumerate(self._buckets):
            bucket.take(size_bytes, now)
            self._marks[position] = bucket.taken

    def paid_at(self) -> float:
        """When this transfer has paid for all it took. Later if a limit is lowered in the
        meantime."""
        marked = zip(self._buckets, self._marks, strict=True)
        return max((bucket.paid_at(mark) for bucket, mark in marked), default=float("-inf"))


class Direction:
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
        self._all = TokenBucket(rate, _burst(rate))
        self._tasks: WeakValueDictionary[TaskId, TokenBucket] = WeakValueDictionary()

    def pace(self, task_id: TaskId) -> Pace:
        """The pace of a new transfer of `task_id`."""
        bucket = self._tasks.get(task_id)
        if bucket is None:
            rate = self.rate_of(task_id)
            bucket = self._tasks[task_id] = TokenBucket(rate, _burst(rate))
        return Pace(self._all, bucket)

    def set_rate(self, rate: int | None, now: float) -> None:
        """Sets the limit of all tasks together, also for running transfers."""
        self.rate = rate
        self._all.change(rate, _burst(rate), now)

    def set_default(self, task_rate: int | None, now: float) -> None:
        """Sets the limit of each task without its own one."""
        self.task_rate = task_rate
        for task_id in list(self._tasks):
            self._apply(task_id, now)

    def set_task_rate(self, task_id: TaskId, rate: int | None, now: float) -> None:
        """Sets the limit of one task; None: no limit."""
        self.task_rates[task_id] = rate
        self._apply(task_id, now)

    def forget_task_rate(self, task_id: TaskId, now: float) -> None:
        """Removes the limit of one task. The general one holds again."""
        self.task_rates.pop(task_id, None)
        self._apply(task_id, now)

    def rate_of(self, task_id: TaskId) -> int | None:
        """The limit of one task."""
        return self.task_rates.get(task_id, self.task_rate)

    def _apply(self, task_id: TaskId, now: float) -> None:
        bucket = self._tasks.get(task_id)
        if bucket is not None:
            rate = self.rate_of(task_id)
            bucket.change(rate, _burst(rate), now)


def _burst(rate: int | None) -> float:
    return 0.0 if rate is None else max(SLICE_BYTES, rate * BURST_S)


BURST_CHECKS = 8192
"""Enough for a push/pull of some thousand members at once."""
CHECKS_PER_S = 512.0
VOID_COST = 16
"""What an invalid signature costs: 512 of them at once, then 32 per second."""
STRANGERS = b"strangers"
"""All nodes that are no members share this budget."""
_FEW_DEBTORS = 4096


class SourceBudgets:
    """The budgets of all sources for one kind of work. Full ones are not stored."""

    def __init__(self, burst: int = BURST_CHECKS, per_s: float = CHECKS_PER_S) -> None:
        self._burst, self._per_s = burst, per_s
        self._debts: dict[Hashable, tuple[float, float]] = {}
        self._many = _FEW_DEBTORS

    @property
    def has_debtors(self) -> bool:
        """Whether any budget may be less than full."""
        return bool(self._debts)

    def is_spent(self, source: Hashable, now: float) -> bool:
        """Whether `source` must wait."""
        debt = self._debt(source, now)
        if not debt:
            self._debts.pop(source, None)
        return debt >= self._burst

    def charge(self, source: Hashable, checks: int, now: float) -> None:
        """Takes `checks` out of the budget of `source`."""
        self._debts[source] = (self._debt(source, now) + checks, now)
        if len(self._debts) > self._many:
            self._forget_paid(now)

    def blame(self, source: Hashable, voids: int, now: float) -> None:
        """Charges for invalid signatures."""
        self.charge(source, voids * VOID_COST, now)

    def _forget_paid(self, now: float) -> None:
        self._debts = {
            each: debt for each, debt in self._debts.items() if self._debt(each, now) > 0
        }
        # Twice as many as are left, so that the cost of this stays constant for each charge.
        self._many = max(_FEW_DEBTORS, 2 * len(self._debts))

    def _debt(self, source: Hashable, now: float) -> float:
        debt, at = self._debts.get(source, (0.0, now))
        return max(0.0, debt - (now - at) * self._per_s)
