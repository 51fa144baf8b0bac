"""Read the files that a node needs to start.

A node that went on without one of them would overwrite it, or delete what it lists. So a failed
read fails the start. Only the user can tell an outage of the disk from a bad sector.
"""

import errno
import shlex
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import PurePath

from gossipcache.errors import GossipcacheError
from gossipcache.system.filesystem import Disk
from gossipcache.system.os_errors import failed_call


def read_state_file(disk: Disk, path: PurePath, max_bytes: int, consequence: str) -> bytes | None:
    """Return up to `max_bytes` of a file, or None if it is absent. See `explain_read_error`."""
    with explain_read_error(path, consequence):
        if disk.stat(path) is None:
            return None
        with closing(disk.open(path, "read")) as file:
            return file.read_at(0, max_bytes)


@contextmanager
def explain_read_error(path: PurePath, consequence: str) -> Iterator[None]:
    """Turn EIO into an error whose hint says what happens without the file: `consequence`."""
    try:
        yield
    except failed_call() as error:
        if error.errno != errno.EIO:
            raise
        move = shlex.join(("mv", str(path), f"{path}.bad"))
        raise GossipcacheError(
            f"cannot read {path}: {error.strerror}",
            "try again once the disk works; if only this file stays unreadable,"
            f" run '{move}', and {consequence}",
        ) from error
