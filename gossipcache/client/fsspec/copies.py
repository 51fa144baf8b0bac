"""Plan which file goes where in fsspec's `get`, `copy` and `mv`. Nothing is changed here."""

import errno
import os
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from fsspec.utils import other_paths, stringify_path

from gossipcache.client.fsspec.errors import make_member_error
from gossipcache.client.fsspec.listing import StrictFileSystem
from gossipcache.client.fsspec.paths import join_tag, move_slash_behind_tag, remove_tags, split_tag
from gossipcache.model.results import StatResult


class CopyStep(NamedTuple):
    """An entry, or a file in it, and the name and tag that it is copied to."""

    task: StatResult
    target: tuple[str, str]

    @property
    def is_marker(self) -> bool:
        """Whether the entry marks a folder. Its `target` is then the other folder."""
        return self.task.name.endswith("/")


@dataclass
class CopyPlanner:
    """Pairs sources with targets, and refuses what would lose a file."""

    files: StrictFileSystem
    stat: Callable[[str, str], StatResult]
    """Describes a name with a tag, or raises `FileNotFoundError`."""
    look_up: Callable[[str, str], StatResult]
    """Like `stat`, but needs no reachable copy."""

    def plan_move(
        self, path1: Any, path2: Any, recursive: bool, maxdepth: int | None
    ) -> list[CopyStep]:
        """Return the entries to rename for the arguments of `mv`."""
        if self.files._strip_protocol(path1) == self.files._strip_protocol(path2):
            return []
        if not isinstance(path1, list):
            path1, path2 = [path1], [path2]
        elif not isinstance(path2, list):
            path2 = [f"{path2}/"] * len(path1)
        steps: list[CopyStep] = []
        for source, target in zip(map(stringify_path, path1), path2, strict=True):
            if not self.files._strip_protocol(source):  # Most likely an unset variable.
                raise PermissionError(errno.EPERM, "cannot move the root directory", source)
            is_recursive = recursive or not (
                self.files.is_pattern(source) or self.files.isfile(source)
            )
            paths = self.pair_paths(source, target, is_recursive, maxdepth, self.files.isdir)
            planned = self.plan_copy(*paths, keep_directories=maxdepth is None)
            for step in planned:
                self._check_untagged_target(step, target)
            steps += planned
        in_use = {(step.task.name, step.task.tag) for step in steps}
        for task, target in (step for step in steps if not step.is_marker):
            if task.path:
                raise make_member_error("move", f"{task.name}/{task.path}")
            if target in in_use:
                message = "cannot move onto another of the moved files"
                raise OSError(errno.EINVAL, message, join_tag(*target))
            in_use.add(target)
        return steps

    def _check_untagged_target(self, step: CopyStep, given_target: Any) -> None:
        """Raise `FileExistsError` if a move would drop a tag, and replace an unnamed entry.

        Otherwise, moving each tag of a name into one directory would leave only the last.
        """
        task, (name, tag) = step
        drops_tag = task.tag and not tag and not step.is_marker
        if (
            drops_tag
            and name != self.files._strip_protocol(given_target)
            and self.files.exists(name)
        ):
            message = "cannot move onto the entry without a tag; name it, or give the target a tag"
            raise FileExistsError(errno.EEXIST, message, name)

    def pair_paths(
        self,
        source: Any,
        target: Any,
        recursive: bool,
        maxdepth: int | None,
        is_directory: Callable[[str], bool],
    ) -> tuple[list[str], list[str]]:
        """Return the paths that `source` matches, and the destination of each.

        These are the rules of the base class's `copy` and `get`, which misplace files if the source
        has no parent directory, or has a `?tag=` that they take for a pattern.
        """
        source, target = (move_slash_behind_tag(stringify_path(path)) for path in (source, target))
        if isinstance(source, list) and isinstance(target, list):
            return source, target
        paths = self.files.expand_path(source, recursive, maxdepth)
        if not isinstance(source, str):
            return paths, other_paths(remove_tags(paths), target, flatten=True)
        skips_directories = not recursive or maxdepth is not None
        selected = [path for path in paths if not (skips_directories and self.files.isdir(path))]
        if not selected:
            return [], []
        if isinstance(target, list):
            return selected, target
        if self.files.is_pattern(source):
            paths, keeps_name = selected, len(selected) == 1
        else:
            keeps_name = not source.endswith("/") and (target.endswith("/") or is_directory(target))
        targets = other_paths(remove_tags(paths), target, exists=keeps_name)
        target_by_path = dict(zip(paths, targets, strict=True))
        return selected, [target_by_path[path] for path in selected]

    def plan_copy(
        self,
        sources: list[str],
        targets: list[str],
        *,
        keep_directories: bool,
        ignored: tuple[type[OSError], ...] = (),
    ) -> list[CopyStep]:
        """Resolve `sources`, in which each directory must precede its files.

        With `keep_directories`, a directory task is one step, unless its destination exists and
        the files have to be merged into it.
        """
        steps: list[CopyStep] = []
        covered: set[tuple[str, str]] = set()
        for source, target in zip(sources, targets, strict=True):
            old, new = (split_tag(self.files._strip_protocol(path)) for path in (source, target))
            try:
                task = self.stat(*old)
            except FileNotFoundError:
                with suppress(*ignored):
                    self.files.info(source)  # Raises unless it is a prefix of other names.
                steps += self._plan_marker(old, new)
                continue
            if old == new or (task.name, task.tag) in covered:
                continue
            if task.kind == "tree":
                if task.path or not keep_directories or self.files.exists(target):
                    continue
                covered.add(old)
            steps.append(CopyStep(task, new))
        return steps

    def _plan_marker(self, folder: tuple[str, str], target: tuple[str, str]) -> list[CopyStep]:
        """Return the step for the marker of `folder`, if it has one."""
        name, tag = folder
        if not name or folder == target:
            return []
        try:
            marker = self.look_up(f"{name}/", tag)
        except FileNotFoundError:
            return []
        return [] if marker.size else [CopyStep(marker, target)]

    def check_local_targets(self, root: str, sources: list[str], targets: list[str]) -> None:
        """Raise `ValueError` unless each file gets a path of its own below `root`."""
        paths = list(map(os.path.abspath, targets))
        counts, parents = Counter(paths), set(map(os.path.dirname, paths))
        for source, path in zip(sources, paths, strict=True):
            # Any peer can publish a name that contains "..".
            if os.path.commonpath([root, path]) != root:
                raise ValueError(f"cannot download {source!r}: it would be outside {root!r}")
            if (counts[path] > 1 or path in parents) and self.files.isfile(source):
                raise ValueError(
                    f"cannot download {source!r}: other files need the path {path!r} too"
                    "\nhint: rename it, or pass two lists to give each file a path"
                )
