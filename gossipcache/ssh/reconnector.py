"""Decide whether and when to log in again after an outage. The next login resumes by itself."""

from collections.abc import Callable

import trio

from gossipcache.errors import GossipcacheError, NodeUnreachable, TimedOut
from gossipcache.model.backoff import Backoff
from gossipcache.ssh.connection import START_TIMEOUT_S, LoginRefused, ProxyClosed
from gossipcache.ssh.launcher import SshOptions

OUTAGE_TIMEOUT_S = 300.0
LOGIN_BACKOFF = Backoff(first_s=1.0, longest_s=8.0)
"""Firewalls such as ufw's block an address that connects six times in 30 seconds."""


class Stalled(TimedOut):
    """The user's `timeout_s` has passed without progress, so no time is left to reconnect."""


class Reconnector:
    """The patience with the machine `name`, which only new progress restores."""

    def __init__(self, name: str, options: SshOptions, warn: Callable[[str], None]) -> None:
        self._name = name
        self._options = options
        self._warn = warn
        self._timeout_s = options.timeout_s or OUTAGE_TIMEOUT_S
        self._peak_bytes = 0
        self._waited_s = 0.0
        self._counted_until = trio.current_time()
        self._attempt = 0
        self._first_error: GossipcacheError | None = None

    def record_progress(self, done_bytes: int) -> None:
        """Start afresh if the transfer has got further than ever. A rerun starts counting at 0."""
        if done_bytes > self._peak_bytes:
            self._peak_bytes = done_bytes
            self._waited_s, self._attempt = 0.0, 0
            self._counted_until = trio.current_time()
            self._first_error = None

    def is_outage(self, error: Exception) -> bool:
        """Return whether content has begun to move, and `error` may pass by itself."""
        # A Slurm step ends because its job does.
        if not self._peak_bytes or self._options.use_slurm:
            return False
        if isinstance(error, Stalled):
            return False
        if isinstance(error, LoginRefused):
            return isinstance(error, ProxyClosed)
        return isinstance(error, NodeUnreachable | TimedOut)

    async def wait(self, error: GossipcacheError) -> None:
        """Sleep until the next login is due. Raises `TimedOut` once the outage is too long."""
        now = trio.current_time()
        # No failing login takes longer. The rest went into hashing or syncing, on a working link.
        self._waited_s += min(now - self._counted_until, START_TIMEOUT_S + LOGIN_BACKOFF.longest_s)
        self._counted_until = now
        first = self._first_error or error  # The later ones may be only its consequences.
        if self._waited_s >= self._timeout_s:
            message = f"no progress for {self._timeout_s:g} s: {first.message}"
            raise TimedOut(message, first.hint) from error
        if self._first_error is None:
            self._first_error = error
            cause = error.message.rstrip(".")
            self._warn(f"{self._name}: {cause}; reconnecting for up to {self._timeout_s:g} s")
        delay_s = LOGIN_BACKOFF.compute_delay_s(self._attempt)
        await trio.sleep(min(delay_s, self._timeout_s - self._waited_s))
        self._attempt += 1
