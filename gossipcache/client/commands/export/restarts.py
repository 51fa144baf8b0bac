"""Repeat an export that a restart of its own node has interrupted."""

import math
import time
from collections.abc import Callable

from msgspec.structs import replace

from gossipcache.client.commands.export.call import ExportCall
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import ConnectionLost, Interrupted, NodeUnreachable
from gossipcache.model.results import ExportResult, Progress

RESTART_TIMEOUT_S = 30.0


def retry_after_restart(
    attempt: Callable[[ExportCall], ExportResult], call: ExportCall
) -> ExportResult:
    """Call `attempt`, and again if it has made progress and the node comes back.

    This never starts the node, because the user may have stopped it.
    """
    client = call.client
    # Only a new peak in a phase extends the wait, or a node that keeps crashing would hold us.
    peak_bytes: dict[str, int] = {}
    has_advanced, retry_until = False, -math.inf

    def report(progress: Progress) -> None:
        nonlocal has_advanced
        if progress.done_bytes > peak_bytes.get(progress.phase, 0):
            peak_bytes[progress.phase], has_advanced = progress.done_bytes, True
        if call.on_progress is not None:
            call.on_progress(progress)

    while True:
        try:
            return attempt(replace(call, on_progress=report))
        except (Interrupted, NodeUnreachable) as error:
            if has_advanced:
                retry_until = time.monotonic() + min(client.deadline.remaining_s, RESTART_TIMEOUT_S)
            has_advanced = False
            if client.is_aborted or time.monotonic() >= retry_until:
                raise
            if not isinstance(error, Interrupted | ConnectionLost) and client.is_node_listening():
                raise  # It is the holders that are unreachable.
            report(Progress("export", 0, 0, waits_for="this machine's node to restart"))
            if not _wait_for_node(client, retry_until):
                raise


def _wait_for_node(client: ControlClient, deadline: float) -> bool:
    used_system_node = client.uses_system_node
    while time.monotonic() < deadline:
        client.back_off("wait for the node to restart")
        if client.is_node_listening():
            # The other of the two nodes may be in another cluster.
            return client.uses_system_node == used_system_node
    return False
