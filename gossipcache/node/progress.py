"""The progress of a command. Worker threads update it, and the event loop reports it."""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import trio

from gossipcache.errors import (
    Interrupted,
)
from gossipcache.model.ids import NodeId
from gossipcache.model.results import (
    Progress,
    ProgressCallback,
)
from gossipcache.system.concurrency import run_with_background
from gossipcache.system.env import Env
from gossipcache.transfer.download.progress import DownloadTraffic

PROGRESS_REPORT_INTERVAL_S = 0.25
STALLED_REPORT_INTERVAL_S = 1.0
"""Hundreds of commands can wait for one lost machine. A caller may still cancel from a report."""
MAX_REPORT_INTERVAL_S = 5.0
INTERVAL_PER_LATENESS = 50
MIN_REPORTED_STALL_S = 2.0
"""Shorter stalls are not shown to the user."""


class ProgressTracker:
    """The progress of a command through its phases. Worker threads may set `done_bytes`."""

    def __init__(self, phase: str = "", total_bytes: int = 0) -> None:
        self.start_phase(phase, total_bytes)
        self.sources: dict[str, int] = {}
        self._downloads: dict[DownloadTraffic, None] = {}
        self._direct_bytes = Counter[NodeId]()
        self.waits_for = ""
        """See `Progress.waits_for`. Use `set_waiting_for` to change it."""
        self._stalled_since = 0.0
        self.active_at = 0.0
        """When the command's download last advanced, or was waiting for its turn."""
        self.parent: ProgressTracker | None = None
        """The tracker of a command that is stalled whenever this one is, and has its traffic."""

    @property
    def bytes_by_source(self) -> Counter[NodeId]:
        """What each node has sent for the command so far."""
        total = self._direct_bytes.copy()
        for download in self._downloads:
            total.update(download.bytes_by_source)
        return total

    @property
    def saved_by_source(self) -> Counter[NodeId]:
        total = Counter[NodeId]()
        for download in self._downloads:
            total.update(download.saved_by_source)
        return total

    def add_download(self, download: DownloadTraffic) -> None:
        """Count all that a download receives, once, however often the command joins it."""
        self._downloads[download] = None
        if self.parent is not None:
            self.parent.add_download(download)

    def add_direct(self, source: NodeId, size_bytes: int) -> None:
        """Count bytes that have arrived without a download."""
        self._direct_bytes[source] += size_bytes
        if self.parent is not None:
            self.parent.add_direct(source, size_bytes)

    def copy_traffic(self, other: ProgressTracker) -> None:
        self._downloads |= other._downloads
        self._direct_bytes += other._direct_bytes

    def start_phase(self, phase: str, total_bytes: int) -> None:
        self.phase, self.done_bytes, self.total_bytes = phase, 0, total_bytes

    @contextmanager
    def enter_phase(self, phase: str, total_bytes: int) -> Iterator[None]:
        """Report `phase` for the duration of the block, and then restart the current one."""
        outer = self.phase, self.total_bytes
        self.start_phase(phase, total_bytes)
        try:
            yield
        finally:
            self.start_phase(*outer)

    def set_waiting_for(self, waits_for: str) -> None:
        """Record which nodes the command is waiting for. Pass "" when it is no longer stalled."""
        if not self.waits_for:
            self._stalled_since = trio.current_time()
        self.waits_for = waits_for
        if self.parent is not None:
            self.parent.set_waiting_for(waits_for)

    def describe_wait(self) -> str:
        """Return the clause that ends the message of a timeout. It is empty without a stall."""
        if not self.waits_for:
            return ""
        return f" while waiting for {self.waits_for}"

    def snapshot(self) -> Progress:
        """Return the current progress, hiding stalls shorter than `MIN_REPORTED_STALL_S`."""
        is_long = trio.current_time() >= self._stalled_since + MIN_REPORTED_STALL_S
        waits_for = self.waits_for if is_long else ""
        # A download also counts the listing and the padding of a directory, which the total omits.
        done_bytes = min(self.done_bytes, self.total_bytes or self.done_bytes)
        return Progress(self.phase, done_bytes, self.total_bytes, dict(self.sources), waits_for)


async def run_with_progress[R](
    report: ProgressCallback | None, work: Callable[[ProgressTracker], Awaitable[R]]
) -> R:
    """Run `work`, and pass its progress to `report` periodically.

    Reports begin with the first phase. A final one follows if `work` succeeds.
    """
    tracker = ProgressTracker()
    if report is None:
        return await work(tracker)

    async def report_periodically() -> None:
        previous, late_s = None, 0.0
        while True:
            progress = tracker.snapshot()
            if progress.phase:
                report(progress)
            due_at = trio.current_time() + _choose_interval_s(progress, previous, late_s)
            await trio.sleep_until(due_at)
            previous, late_s = progress, trio.current_time() - due_at

    result = await run_with_background(report_periodically, lambda: work(tracker))
    report(tracker.snapshot())
    return result


def _choose_interval_s(progress: Progress, previous: Progress | None, late_s: float) -> float:
    """Return the time until the next report, given how late the event loop ran this one."""
    interval_s = STALLED_REPORT_INTERVAL_S if progress.waits_for else PROGRESS_REPORT_INTERVAL_S
    if progress != previous:
        return interval_s
    # On a busy node, the reports of waiting commands would starve the work that they wait for.
    return min(max(interval_s, INTERVAL_PER_LATENESS * late_s), MAX_REPORT_INTERVAL_S)


async def run_cancellable_in_thread[R](
    env: Env, work: Callable[[Callable[[int], None]], R], tracker: ProgressTracker | None = None
) -> R:
    """Run `work(progress)` in a worker thread, with cooperative cancellation.

    `progress(done_bytes)` updates `tracker`, and raises `Interrupted` once the caller has been
    cancelled.
    """
    abandoned = False

    def progress(done_bytes: int) -> None:
        if abandoned:
            raise Interrupted("operation cancelled")
        if tracker is not None:
            tracker.done_bytes = done_bytes

    async def watch_cancellation() -> None:
        nonlocal abandoned
        try:
            await trio.sleep_forever()
        finally:
            abandoned = True

    return await run_with_background(
        watch_cancellation, lambda: env.workers.run(lambda: work(progress))
    )
