"""Keep the status of one host current, for `send` and for an export to hosts."""

import logging
import os
from collections.abc import Callable

import trio
from msgspec.structs import replace

from gossipcache.model.results import FileChange, HostStatus
from gossipcache.ssh.destinations import Destination
from gossipcache.ssh.messages.common import Done
from gossipcache.system.filesystem import decode_path

StatusCallback = Callable[[HostStatus], None]

_log = logging.getLogger(__name__)


class HostRow:
    """The status of one destination.

    Attributes:
        progressed_at: The Trio time at which its state or its bytes last changed.
    """

    def __init__(self, index: int, destination: Destination, on_change: StatusCallback) -> None:
        self.destination = destination
        self.status = HostStatus(index, *destination)
        self.finished = trio.Event()
        self._on_change = on_change
        self._started_at = self.progressed_at = trio.current_time()

    def update(self, **changes: object) -> None:
        if self.finished.is_set():  # Its output is complete, whatever happens to it now.
            return
        old, now = self.status, trio.current_time()
        self.status = replace(old, seconds=now - self._started_at, **changes)
        if (old.state, old.done_bytes) != (self.status.state, self.status.done_bytes):
            self.progressed_at = now
        self._on_change(self.status)
        fields = {"done_bytes": self.status.done_bytes, "total_bytes": self.status.total_bytes}
        _log.debug("%s: %s", self.status.host, self.status.state, extra={"fields": fields})
        if self.status.is_final:
            self.finished.set()

    def report_upload(self, sent_bytes: int, size_bytes: int) -> None:
        self.update(state="installing", done_bytes=sent_bytes, total_bytes=size_bytes)

    def complete(self, done: Done, *, network_bytes: int, wire_bytes: int) -> None:
        self.update(
            state="done",
            done_bytes=self.status.total_bytes,
            path=os.fsdecode(done.path),
            added=done.added,
            updated=done.updated,
            deleted=done.deleted,
            skipped=done.skipped,
            growing=len(done.growing),
            undeleted=done.undeleted,
            changes=tuple(FileChange(action, decode_path(path)) for action, path in done.changes),
            network_bytes=network_bytes,
            wire_bytes=wire_bytes,
            is_resumed=done.is_resumed,
            is_tunneled=done.is_tunneled,
        )
