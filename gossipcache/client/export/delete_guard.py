"""Keep an export with `delete` from emptying a directory that holds something else.

To `rsync` and `send`, the same words would mean the parent of the output.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable

from gossipcache.errors import UsageError
from gossipcache.files.reserved_names import is_reserved_name
from gossipcache.files.stat_cache_files import StatCacheFile
from gossipcache.home.directory import Home
from gossipcache.requests import ExportRequest

_COMMON_NAME_PREFIXES = (b".", b"README", b"LICENSE")
"""Even unrelated directories have such names in common."""


def needs_related_check(home: Home, request: ExportRequest) -> bool:
    """Return whether only the content's names can tell if the output is an earlier version."""
    if not request.delete or request.force or not os.path.isdir(request.path):
        return False
    existing = _list_names(request)
    # The directory may have been reused since our export, so some of that must still be there.
    previous = StatCacheFile(home, "export", request.path).load()
    exported = previous.top_names if previous.cid == request.task.cid else ()
    return not existing.issubset(exported) and _select_distinctive(existing).isdisjoint(exported)


def check_related(request: ExportRequest, top_names: Iterable[bytes]) -> None:
    """Raise `UsageError` unless the output has one of the content's `top_names`."""
    if _select_distinctive(_list_names(request)).isdisjoint(top_names):
        path = request.path
        raise UsageError(
            f"cannot delete the files in {path}: they seem unrelated to {request.task.cid!r}",
            f"export to {shlex.quote(os.path.join(path, ''))} to write a directory inside it,"
            " or add `force` to delete them",
        )


def _list_names(request: ExportRequest) -> set[bytes]:
    names = os.listdir(request.path)
    return {os.fsencode(name) for name in names if not is_reserved_name(name)}


def _select_distinctive(names: Iterable[bytes]) -> set[bytes]:
    return {name for name in names if not name.startswith(_COMMON_NAME_PREFIXES)}
