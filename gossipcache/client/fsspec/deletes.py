"""Plan which entries fsspec's `rm` deletes. Nothing is changed here."""

import errno
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Any

from fsspec.utils import stringify_path

from gossipcache.client.commands.folder_listing import require_complete
from gossipcache.client.fsspec.errors import make_member_error, translate_errors
from gossipcache.client.fsspec.listing import StrictFileSystem
from gossipcache.client.fsspec.paths import join_tag, split_tag
from gossipcache.client.transport.api import ControlClient
from gossipcache.model.ids import list_parent_names
from gossipcache.model.results import ClusterEntry
from gossipcache.requests import FilesRequest, ResolveRequest, TaskQuery
from gossipcache.system.paths import make_os_error


@dataclass
class DeletePlanner:
    """Selects entries, and raises if a path is missing or cannot be deleted."""

    files: StrictFileSystem
    connect: Callable[[], ControlClient]

    def plan(self, path: Any, *, recursive: bool, maxdepth: int | None) -> list[ClusterEntry]:
        """Return the entries to delete for the arguments of `rm`. One may occur several times."""
        if maxdepth is not None and maxdepth < 1:
            raise ValueError(f"invalid maxdepth: {maxdepth}")
        tasks: list[ClusterEntry] = []
        literals: list[str] = []
        is_whole = recursive and maxdepth is None  # Otherwise a pattern matches single files.
        for item in map(stringify_path, [path] if isinstance(path, str | os.PathLike) else path):
            if not self.files.is_pattern(item):
                tasks += self.select_tasks(item, recursive=recursive, maxdepth=maxdepth)
                literals.append(item)
                continue
            for match in self._expand_pattern(
                item, recursive=recursive, maxdepth=maxdepth, is_whole=is_whole
            ):
                tasks += self.select_tasks(match, recursive=is_whole, maxdepth=None)
                literals.append(match)
        self._check_paths_vanish(tasks, literals)
        return tasks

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
        expanded = self.files.expand_path(pattern, recursive, maxdepth)
        return [path for path in expanded if not self.files.isdir(path)]

    def select_tasks(
        self, path: str, *, recursive: bool, maxdepth: int | None
    ) -> list[ClusterEntry]:
        """Return the entries that `rm` deletes for a literal path."""
        name, tag = split_tag(self.files._strip_protocol(path))
        if not name:  # Most likely an unset variable.
            raise PermissionError(errno.EPERM, "cannot delete the root directory", path)
        listed = require_complete(self.connect().list_cluster_tasks(name), name)
        tasks = [
            task for task in listed if task.tag == tag and f"{task.name}/".startswith(f"{name}/")
        ]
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
