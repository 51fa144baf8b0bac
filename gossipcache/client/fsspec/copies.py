"""Plan which file goes where in fsspec's `get`, `copy` and `mv`. Nothing is changed here."""

import errno
import os
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from fsspec.utils import other_paths, stringify_path

from gossipcache.client.fsspec.entries import ListedEntries, list_entries
from gossipcache.client.fsspec.errors import make_member_error
from gossipcache.client.fsspec.listing import StrictFileSystem
from gossipcache.client.fsspec.paths import join_tag, move_slash_behind_tag, remove_tags, split_tag
from gossipcache.client.transport.api import ControlClient
from gossipcache.model.ids import list_parent_names
from gossipcache.model.results import ClusterEntry, StatResult


class CopyStep(NamedTuple):
    """An entry, or a file in it, and the name and tag that it is copied to."""

    task: StatResult | ClusterEntry
    """What a listing has found can be copied in a batch."""
    target: tuple[str, str]

    @property
    def member(self) -> str:
        """The path inside the directory `task`, if any."""
        return self.task.path if isinstance(self.task, StatResult) else ""

    @property
    def is_marker(self) -> bool:
        """Whether the entry marks a folder. Its `target` is then the other folder."""
        return self.task.name.endswith("/")


class CopyPlan(NamedTuple):
    steps: list[CopyStep]
    is_degraded: bool
    """Whether the listing had no quorum."""


@dataclass
class CopyPlanner:
    """Pairs sources with targets, and refuses what would lose a file."""

    files: StrictFileSystem
    stat: Callable[[str, str], StatResult]
    """Describes a name with a tag, or raises `FileNotFoundError`."""
    connect: Callable[[], ControlClient]

    def plan_move(self, path1: Any, path2: Any, recursive: bool, maxdepth: int | None) -> CopyPlan:
        """Return the entries to rename for the arguments of `mv`."""
        if self.files._strip_protocol(path1) == self.files._strip_protocol(path2):
            return CopyPlan([], is_degraded=False)
        if not isinstance(path1, list):
            path1, path2 = [path1], [path2]
        elif not isinstance(path2, list):
            path2 = [f"{path2}/"] * len(path1)
        sources: list[str] = []
        targets: list[str] = []
        for source, target in zip(map(stringify_path, path1), path2, strict=True):
            if not self.files._strip_protocol(source):  # Most likely an unset variable.
                raise PermissionError(errno.EPERM, "cannot move the root directory", source)
            is_recursive = recursive or not (
                self.files.is_pattern(source) or self.files.isfile(source)
            )
            paths = self.pair_paths(source, target, is_recursive, maxdepth, self.files.isdir)
            sources += paths[0]
            targets += paths[1]
        plan = self.plan_copy(sources, targets, keep_directories=maxdepth is None)
        named_targets = {self.files._strip_protocol(path) for path in path2}
        in_use = {(step.task.name, step.task.tag) for step in plan.steps}
        for step in (step for step in plan.steps if not step.is_marker):
            self._check_untagged_target(step, named_targets)
            if step.member:
                raise make_member_error("move", f"{step.task.name}/{step.member}")
            if step.target in in_use:
                message = "cannot move onto another of the moved files"
                raise OSError(errno.EINVAL, message, join_tag(*step.target))
            in_use.add(step.target)
        return plan

    def _check_untagged_target(self, step: CopyStep, named_targets: set[str]) -> None:
        """Raise `FileExistsError` if a move would drop a tag, and replace an unnamed entry.

        Otherwise, moving each tag of a name into one directory would leave only the last.
        """
        task, (name, tag) = step
        if task.tag and not tag and name not in named_targets and self.files.exists(name):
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
        selected = paths if recursive and maxdepth is None else self._select_files(paths)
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

    def _select_files(self, paths: list[str]) -> list[str]:
        listed = self.list_paths(paths)

        def is_directory(path: str) -> bool:
            entry = listed.find(*split_tag(path))
            return self.files.isdir(path) if entry is None else entry.kind == "tree"

        return [path for path in paths if not is_directory(path)]

    def list_paths(self, paths: list[str]) -> ListedEntries:
        """List the entries at and below `paths`, unless a lookup is cheaper."""
        if len(paths) < 2:  # That also works while a listing would be incomplete.
            return ListedEntries()
        return list_entries(self.connect(), (self._split(path)[0] for path in paths))

    def _split(self, path: str) -> tuple[str, str]:
        return split_tag(self.files._strip_protocol(path))

    def plan_copy(
        self,
        sources: list[str],
        targets: list[str],
        *,
        keep_directories: bool,
        ignored: tuple[type[OSError], ...] = (),
    ) -> CopyPlan:
        """Resolve `sources`, in which each directory must precede its files.

        With `keep_directories`, a directory task is one step, unless its destination exists and
        the files have to be merged into it.
        """
        pairs = list(zip(map(self._split, sources), map(self._split, targets), strict=True))
        # Copies that read or replace each other's results must run one by one, in the given order.
        uses = Counter(name for old, new in pairs if old != new for name in (old, new))
        is_chain = any(uses[new] > 1 for _, new in pairs)
        listed = ListedEntries() if is_chain else self.list_paths(sources)
        steps: list[CopyStep] = []
        covered: set[tuple[str, str]] = set()
        for source, target, (old, new) in zip(sources, targets, pairs, strict=True):
            if any((parent, old[1]) in covered for parent in list_parent_names(old[0])):
                continue
            task = self._find_source(listed, source, ignored)
            if task is None or old == new or old in covered:
                continue
            step = CopyStep(task, new)
            if task.kind == "tree":
                if step.member or not keep_directories or self.files.exists(target):
                    continue
                covered.add(old)
            steps.append(step)
        return CopyPlan(steps, listed.is_degraded)

    def _find_source(
        self, listed: ListedEntries, path: str, ignored: tuple[type[OSError], ...]
    ) -> StatResult | ClusterEntry | None:
        """Return what has the name `path`. For a folder, that is its marker, if it has one."""
        name, tag = self._split(path)
        if entry := listed.find(name, tag):
            return entry
        if not listed.list_below(name, tag):
            with suppress(FileNotFoundError):
                return self.stat(name, tag)
            with suppress(*ignored):
                self.files.info(path)  # Raises unless it is a prefix of other names.
            with suppress(FileNotFoundError):
                found = self.stat(f"{name}/", tag) if name else None
                return found if found and not found.size else None
        marker = listed.find(f"{name}/", tag)
        return marker if marker and not marker.size else None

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
