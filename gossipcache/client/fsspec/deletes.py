"""Select and delete the entries of fsspec's `rm`."""

import errno
import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any

from fsspec.utils import stringify_path

from gossipcache.client.commands.entry_listing import list_entries
from gossipcache.client.commands.prefix_delete import delete_entries
from gossipcache.client.fsspec.errors import make_member_error, translate_errors
from gossipcache.client.fsspec.listing import StrictFileSystem
from gossipcache.client.fsspec.paths import check_not_root, join_tag
from gossipcache.client.fsspec.selection import Selection, has_parent_in
from gossipcache.errors import EntryNotFound
from gossipcache.model.results import ClusterEntry, PrefixDeleteResult
from gossipcache.requests import DeleteRequest, TaskQuery
from gossipcache.system.paths import make_os_error

Scope = tuple[str, int | None]
"""A literal path, and how many levels below it are deleted. None also deletes directories."""


def expand_scopes(
    files: Selection, path: Any, recursive: bool, maxdepth: int | None
) -> list[Scope]:
    """Return what the arguments of `rm` select. Raises if a pattern matches nothing."""
    if maxdepth is not None and maxdepth < 1:
        raise ValueError(f"invalid maxdepth: {maxdepth}")
    depth = maxdepth if recursive else 0
    scopes: list[Scope] = []
    for item in map(stringify_path, [path] if isinstance(path, str | os.PathLike) else path):
        if not files.is_pattern(item):
            scopes.append((item, depth))
        elif not (matches := files.glob(item, maxdepth, detail=True)):
            raise make_os_error(errno.ENOENT, item)
        elif depth is None:
            scopes += [(match, None) for match in matches if files._parent(match) not in matches]
        else:
            paths = files.expand_path(item, recursive, maxdepth) if recursive else matches
            scopes += [(match, 0) for match in paths if not files.isdir(match)]
    return scopes


def delete_scopes(files: Selection, scopes: Sequence[Scope]) -> None:
    """Delete the entries in `scopes`, or none if a path is missing or cannot be deleted."""
    names = [files._split(path) for path, _ in scopes]
    client = files._connect_alone()
    files.listed = list_entries(client, (name for name, _ in names))
    entries = tuple(dict.fromkeys(entry for scope in scopes for entry in _select(files, *scope)))
    _check_names_vanish(files, entries, names)
    if not entries:
        return
    plan = PrefixDeleteResult(entries, (), dry_run=True, degraded=files.listed.is_degraded)
    with translate_errors(entries[0].name):
        result = delete_entries(client, plan, files._cache._open_checkouts(), is_strict=True)
    # Nobody would see that these have stayed, because they were written since the listing.
    for entry in result.kept:
        delete_name(files, entry.name, entry.tag)


def delete_name(files: StrictFileSystem, name: str, tag: str) -> None:
    """Delete the current version of an entry, unless another client has been faster."""
    with translate_errors(join_tag(name, tag)), suppress(EntryNotFound):
        files._cache._delete(DeleteRequest(TaskQuery(name, tag), strict=True))


def _select(files: Selection, path: str, depth: int | None) -> list[ClusterEntry]:
    name, tag = files._split(path)
    check_not_root("delete", name, path)
    entries = [*filter(None, [files.listed.find(name, tag)]), *files.listed.list_below(name, tag)]
    if not entries:
        files.resolve(name, tag)  # Raises unless it is in an imported directory.
        raise make_member_error("delete", path)
    if depth is None:
        return entries
    within_depth = (entry for entry in entries if entry.name.count("/") <= name.count("/") + depth)
    selected = [entry for entry in within_depth if entry.kind != "tree"]
    if not selected and not depth:
        raise make_os_error(errno.EISDIR, path)
    return selected


def _check_names_vanish(
    files: Selection, entries: Sequence[ClusterEntry], names: Iterable[tuple[str, str]]
) -> None:
    """Raise `PermissionError` if one of the folders among `names` would outlast the `entries`.

    That happens if it is also a subdirectory of an imported directory.
    """
    deleted = {(entry.name, entry.tag) for entry in entries}
    deleted_trees = {(entry.name, entry.tag) for entry in entries if entry.kind == "tree"}
    find_kind = cache(partial(_find_kind, files))
    for name, tag in set(names) - deleted:
        if has_parent_in(deleted_trees, name, tag):
            continue
        # Many folders share their parent, so asking for that first saves a request for each.
        if find_kind(name.rpartition("/")[0], tag) == "tree" and find_kind(name, tag):
            raise make_member_error("delete", join_tag(name, tag))


def _find_kind(files: Selection, name: str, tag: str) -> str | None:
    with suppress(FileNotFoundError):
        return files.resolve(name, tag).kind
    return None
