"""Let the processes of one user take turns if they export to the same path.

An export compares its output before the download, and would miss what another one writes meanwhile.
The two would leave a mix. The ranks of a job gain too: the first writes, and the others find the
output up to date, instead of staging a copy each.

If we cannot create the lock, we export without it. The home may be read-only, or its disk full.
"""

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from blake3 import blake3

from gossipcache.client.commands.export.output_identity import OutputReplaced, make_replaced_error
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import GossipcacheError
from gossipcache.home.default_home import find_checkout_root
from gossipcache.home.file_lock import FileLock
from gossipcache.model.results import Progress, ProgressCallback
from gossipcache.requests import ExportRequest
from gossipcache.system.os_errors import suppress_failed_call
from gossipcache.system.paths import find_real_path

REPORT_INTERVAL_S = 0.5


@contextmanager
def take_turn(
    client: ControlClient, request: ExportRequest, on_progress: ProgressCallback | None
) -> Iterator[None]:
    """Wait for other exports to the path, and keep them out during the block.

    Raises `TimedOut`, or `Interrupted` if the client is aborted. If the block raises
    `OutputReplaced`, so does each export that is waiting.
    """
    key = blake3(os.fsencode(find_real_path(request.path))).hexdigest(16)
    path = find_checkout_root(client.home) / "stat-cache" / f"lock-{key}"
    # An export that waits cannot tell a file that the user has put back from one that its rival has
    # written. So the rival touches this marker, which expires like the stat caches beside it.
    marker = path.with_name(f"replaced-{key}")
    marked_at_ns = _find_mtime_ns(marker)
    rival, reported_at = f"another export to {request.path}", time.monotonic()
    with ExitStack() as stack:
        while not (request.dry_run or _try_lock(path, stack)):
            client.back_off(f"wait for {rival}")
            if on_progress is not None and time.monotonic() > reported_at + REPORT_INTERVAL_S:
                on_progress(Progress("export", 0, 0, waits_for=rival))
                reported_at = time.monotonic()
        if _find_mtime_ns(marker) > marked_at_ns:
            raise make_replaced_error(request.path)
        try:
            yield
        except OutputReplaced:
            with suppress_failed_call():
                marker.touch()
            raise


def _find_mtime_ns(path: Path) -> int:
    with suppress_failed_call():
        return path.stat().st_mtime_ns
    return 0


def _try_lock(path: Path, stack: ExitStack) -> bool:
    """Hold the lock until `stack` closes. Return False if another process has it."""
    with suppress_failed_call(GossipcacheError), ExitStack() as attempt:
        lock = attempt.enter_context(FileLock(path))
        # A holder removes the file before it lets go, so we may have locked one without a name.
        if not (lock.acquire(0) and lock.refers_to(path)):
            return False
        attempt.callback(lock.unlink)
        stack.enter_context(attempt.pop_all())
    return True
