"""Add up the progress of the threads that work on a folder, and report it from the caller's."""

from collections.abc import Callable
from contextlib import closing
from contextvars import copy_context
from threading import Event, Lock

from gossipcache.client.transport.api import ControlClient
from gossipcache.model.results import ClusterEntry, Progress, ProgressCallback
from gossipcache.system.thread_call import ThreadCall

REPORT_INTERVAL_S = 0.1


class FolderProgress:
    """How much of `total_bytes` is done. Any thread may update it."""

    def __init__(self, phase: str, total_bytes: int) -> None:
        self._phase = phase
        self._total_bytes = total_bytes
        self._lock = Lock()
        self._done_bytes: dict[str, int] = {}
        self._wait_reasons: dict[str, str] = {}

    def update(self, entry: ClusterEntry, event: Progress) -> None:
        """Record an event of one entry. Its phases count from 0, but the total never falls."""
        with self._lock:
            done_bytes = max(self._done_bytes.get(entry.name, 0), event.done_bytes)
            self._done_bytes[entry.name] = min(done_bytes, entry.size)
            self._wait_reasons.pop(entry.name, None)
            if event.waits_for:
                self._wait_reasons[entry.name] = event.waits_for

    def finish(self, entry: ClusterEntry) -> None:
        self.update(entry, Progress(self._phase, entry.size, entry.size))

    def run[R](
        self, client: ControlClient, work: Callable[[], R], on_progress: ProgressCallback | None
    ) -> R:
        """Return the result of `work`. If `on_progress` raises, the calls of `client` are aborted.

        A callback need not be thread-safe, and that of `AsyncCache` works only in this thread.
        """
        if on_progress is None:
            return work()
        has_ended = Event()

        def run_work() -> R:
            try:
                return work()
            finally:
                has_ended.set()

        with closing(ThreadCall(copy_context().run, run_work)) as call:
            try:
                while not has_ended.wait(REPORT_INTERVAL_S):
                    on_progress(self._build_event())
            except BaseException:
                client.abort()
                raise
        result: R = call.result()
        on_progress(self._build_event())
        return result

    def _build_event(self) -> Progress:
        with self._lock:
            done_bytes = sum(self._done_bytes.values())
            waits_for = min(self._wait_reasons.values(), default="")
        return Progress(self._phase, done_bytes, self._total_bytes, waits_for=waits_for)
