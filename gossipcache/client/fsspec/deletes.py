"""Plan which entries fsspec's `rm` deletes. Nothing is changed here."""

import errno
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Any, NamedTuple

from fsspec.utils import stringify_path

from gossipcache.client.fsspec.entries import ListedEntries, list_entries
from gossipcache.client.fsspec.errors import make_member_error, translate_errors
from gossipcache.client.fsspec.listing import StrictFileSystem
from gossipcache.client.fsspec.paths import join_tag, split_tag
from gossipcache.client.transport.api import ControlClient
from gossipcache.model.ids import list_parent_names
from gossipcache.model.results import ClusterEntry, PrefixDeleteResult
from gossipcache.requests import FilesRequest, ResolveRequest, TaskQuery
from gossipcache.system.paths import make_os_error


class _Selection(NamedTuple):
    path: str
    is_recursive: bool
    maxdepth: int | None


@dataclass
class DeletePlanner:
    """Selects entries, and raises if a path is missing or cannot be deleted."""

    files: StrictFileSystem
    connect: Callable[[], ControlClient]

    def plan(self, path: Any, *, recursive: bool, maxdepth: int | None) -> PrefixDeleteResult:
        """Return the entries to delete for the arguments of `rm`."""
        if maxdepth is not None and maxdepth < 1:
            raise ValueError(f"invalid maxdepth: {maxdepth}")
        selections: list[_Selection] = []
        is_whole = recursive and maxdepth is None  # Otherwise a pattern matches single files.
        for item in map(stringify_path, [path] if isinstance(path, str | os.PathLike) else path):
            if self.files.is_pattern(item):
                matches = self._expand_pattern(
                    item, recursive=recursive, maxdepth=maxdepth, is_whole=is_whole
                )
                selections += [_Selection(match, is_whole, None) for match in matches]
            else:
                selections.append(_Selection(item, recursive, maxdepth))
        plan = self._select_all(selections)
        self._check_paths_vanish(plan.deleted, [selection.path for selection in selections])
        return plan

    def plan_file(self, path: str) -> PrefixDeleteResult:
        """Return the entry to delete for the argument of `rm_file`."""
        return self._select_all([_Selection(path, is_recursive=False, maxdepth=None)])

    def _select_all(self, selections: Sequence[_Selection]) -> PrefixDeleteResult:
        names = (split_tag(self.files._strip_protocol(item.path))[0] for item in selections)
        listed = list_entries(self.connect(), names)
        tasks = dict.fromkeys(task for item in selections for task in self._select(listed, item))
        return PrefixDeleteResult(tuple(tasks), (), dry_run=True, degraded=listed.is_degraded)

    def _check_paths_vanish(self, tasks: Sequence[ClusterEntry], paths: Sequence[str]) -> None:
        """Raise `PermissionError` if one of the folders among `paths` would outlast the `tasks`.

        That happens if it is also a subdirectory of a directory task.
        """
        removed = {(task.name, task.tag) for task in tasks}
        removed_trees = {(task.name, task.tag) for task in tasks if task.kind == "tree"}
        names = {split_tag(self.files._strip_protocol(path)) for path in paths} - removed
        list_children = cache(self._list_imported_children)
        for name, tag in names:
            if any((parent, tag) in removed_trees for parent in list_parent_names(name)):
                continue
            parent, _, child = name.rpartition("/")
            if parent and child in list_children(parent, tag):
                raise make_member_error("delete", join_tag(name, tag))

    def _list_imported_children(self, name: str, tag: str) -> set[str]:
        """Return the children that a directory task gives the path `name`, if any does."""
        with suppress(FileNotFoundError), translate_errors(name):
            # Unlike `stat` and `files`, this needs no reachable copy of a single file.
            resolved = self.connect().send(ResolveRequest(TaskQuery(name, tag)))
            if resolved.kind == "tree":
                files = self.connect().send(FilesRequest(TaskQuery(name, tag)))
                return {file.path.partition("/")[0] for file in files}
        return set()

    def _expand_pattern(
        self, pattern: str, *, recursive: bool, maxdepth: int | None, is_whole: bool
    ) -> list[str]:
        """Return the paths that `rm` deletes for a glob pattern."""
        matches = self.files.glob(pattern, maxdepth=maxdepth, detail=True)
        if not matches:
            raise make_os_error(errno.ENOENT, pattern)
        if is_whole:
            return [path for path in matches if self.files._parent(path) not in matches]
        if not recursive:
            return [path for path, info in matches.items() if info["type"] != "directory"]
        expanded = self.files.expand_path(pattern, recursive, maxdepth)
        return [path for path in expanded if not self.files.isdir(path)]

    def _select(self, listed: ListedEntries, selection: _Selection) -> list[ClusterEntry]:
        """Return the entries that `rm` deletes for a literal path."""
        path, recursive, maxdepth = selection
        name, tag = split_tag(self.files._strip_protocol(path))
        if not name:  # Most likely an unset variable.
            raise PermissionError(errno.EPERM, "cannot delete the root directory", path)
        tasks = [*filter(None, [listed.find(name, tag)]), *listed.list_below(name, tag)]
        if not tasks:
            self.files.info(path)  # Raises unless it is in a directory task.
            raise make_member_error("delete", path)
        if recursive and maxdepth is None:
            return tasks
        depth = name.count("/") + (maxdepth if recursive and maxdepth else 0)
        within_depth = [task for task in tasks if task.name.count("/") <= depth]
        files = [task for task in within_depth if task.kind != "tree"]
        if not files and not recursive:
            raise make_os_error(errno.EISDIR, path)
        return files
