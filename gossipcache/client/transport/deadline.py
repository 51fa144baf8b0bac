"""The time limit of a call, which all of its waits share."""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager

from gossipcache.errors import TimedOut, UsageError
from gossipcache.model.hints import LONGER_TIMEOUT_HINT
from gossipcache.requests import MAX_TIMEOUT_S

QUEUED_GRACE_S = 0.5
"""The most grace for a request that was queued. The node may not have counted all of that wait."""


class Deadline:
    """The time `timeout_s` from now. None means never, and 0 or less means now, as in Trio.

    Attributes:
        paused_s: The time that was left when `pause` lifted the limit, or else infinity.
    """

    def __init__(self, timeout_s: float | None = None) -> None:
        if timeout_s is None:
            timeout_s = math.inf
        elif math.isnan(timeout_s):
            raise UsageError("invalid timeout_s: nan", "pass a number of seconds, or None")
        # The node takes no longer timeouts. `float` also converts the scalars of NumPy.
        self._timeout_s = math.inf if timeout_s > MAX_TIMEOUT_S else float(timeout_s)
        self.paused_s = math.inf
        self.restart()

    def restart(self) -> None:
        """Allow the whole time again."""
        self._started_at = time.monotonic()

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._started_at

    @property
    def remaining_s(self) -> float:
        """The time that is left. It is negative after the deadline, and infinite without one."""
        return self._timeout_s - self.elapsed_s

    def check(self, action: str) -> None:
        """Raise `TimedOut` if no time is left for `action`, which is a verb phrase."""
        if self.remaining_s <= 0:
            message = f"cannot {action}: timed out after {self._timeout_s:g} s"
            raise TimedOut(message, LONGER_TIMEOUT_HINT)

    def sleep(self, duration_s: float, action: str) -> None:
        """Wait for somebody else. During a pause, raise `TimedOut` once that has spent the rest."""
        time.sleep(duration_s)
        self.paused_s -= duration_s
        if self.paused_s <= 0:
            raise TimedOut(f"cannot {action}: no time is left", LONGER_TIMEOUT_HINT)

    def delegate(self, action: str) -> float | None:
        """Return the `timeout_s` for another process that is to perform `action`, or raise."""
        # Its errors quote the value, so we count in whole tenths of a second.
        timeout_s = self._timeout_s - math.floor(10 * self.elapsed_s) / 10
        self.check(action)
        return None if timeout_s == math.inf else timeout_s

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Do not count the time of the block. Only `sleep` and a hung node spend the rest."""
        timeout_s, elapsed_s = self._timeout_s, self.elapsed_s
        self._timeout_s, self.paused_s = math.inf, timeout_s - elapsed_s
        try:
            yield
        finally:
            self._timeout_s, self.paused_s = timeout_s, math.inf
            self._started_at = time.monotonic() - elapsed_s


class ResponseDeadline:
    """The time by which the node must have finished its response to one request.

    Args:
        call: The deadline of the whole call.
        limit_s: The most time that a healthy node takes. Time in its queue does not count.
        grace_s: For how long after `call` the node may report the timeout itself.

    Attributes:
        was_queued: Whether the node has said that the request has to wait its turn.
        max_hang_s: For how long the node may hang, although the call's deadline is paused.
    """

    def __init__(self, call: Deadline, limit_s: float | None = None, grace_s: float = 0.0) -> None:
        self._call = call
        self._limit_s = limit_s
        self._grace_s = grace_s
        self._limit = Deadline(limit_s)
        self.was_queued = False
        self.max_hang_s = call.paused_s

    @property
    def remaining_s(self) -> float:
        return min(self._limit.remaining_s, self._call.remaining_s + self._grace_s)

    def record_queue_notice(self, *, is_waiting: bool) -> None:
        self.was_queued = True
        self._grace_s = min(self._grace_s, QUEUED_GRACE_S)
        self._limit = Deadline(None if is_waiting else self._limit_s)

    def record_hang(self) -> None:
        """Count the time again, because the queue of a node that hangs does not move."""
        self.was_queued = False
        self._limit = Deadline(self._limit_s)
