"""Find the mask of a single file that is imported; see `model.modes`."""

import os
import stat
from functools import cache
from pathlib import Path

from msgspec.structs import replace

from gossipcache.client.transport.warnings import warning_handler
from gossipcache.model.modes import (
    UNKNOWN_ACL,
    Acl,
    derive_entry_mask,
    derive_mask,
    get_mask,
    split_mask,
)
from gossipcache.model.results import ContentResult
from gossipcache.model.warnings import UNKNOWN_ACL_WARNING
from gossipcache.requests import ImportRequest
from gossipcache.system.acls import read_acl
from gossipcache.system.os_errors import failed_call


def add_mask(request: ImportRequest, mask: int) -> ImportRequest:
    return replace(request, **split_mask(get_mask(request) | mask))


def read_source_acl(file: str | int) -> Acl:
    acl = read_acl(file)
    if acl == UNKNOWN_ACL:
        _warn_of_unknown_acl()
    return acl


@cache  # A program may import a million such files, one by one.
def _warn_of_unknown_acl() -> None:
    warning_handler.get()(UNKNOWN_ACL_WARNING)


def read_stream_mask(file: str | int) -> int:
    """Return the mask of a path or descriptor that is read as a stream, such as stdin.

    The user has not chosen the mode of a pipe or a terminal. The same goes for a file without a
    name, in which a shell may keep a here-document.
    """
    try:
        status = os.stat(file)
    except failed_call():  # The read reports the cause.
        return 0
    is_stored = stat.S_ISREG(status.st_mode) or stat.S_ISBLK(status.st_mode)
    return (
        derive_mask(status.st_mode, read_source_acl(file)) if is_stored and status.st_nlink else 0
    )


def read_content_mask(content: object) -> int:
    """Return the mask of the file that a file object reads, or 0 for any other content."""
    found = getattr(getattr(content, "raw", content), "found", None)
    if isinstance(found, ContentResult):  # It reads an entry.
        return found.mask
    # Asking a `SpooledTemporaryFile`, which has no name, for its descriptor would write it to disk.
    if getattr(content, "name", None) is None:
        return 0
    try:
        descriptor = content.fileno()  # type: ignore[attr-defined]
    except AttributeError, NotImplementedError, ValueError:  # It has none, or is closed.
        return 0
    except failed_call():
        return 0
    return read_stream_mask(descriptor)


def find_inherited_mask(path: Path, root: Path) -> int:
    """Return the mask that `path` takes from the directories above it, up to `root`."""
    mask = 0
    for parent in path.parents:
        if parent.is_relative_to(root):
            mask |= derive_mask(
                parent.stat().st_mode, read_source_acl(str(parent)), is_directory=True
            )
    return derive_entry_mask(mask)
