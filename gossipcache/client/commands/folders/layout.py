"""Give each entry of a folder a path below an output. Nothing here does I/O.

A name is any text, so we refuse one that is no plain relative path, rather than guess a path.
"""

from collections import defaultdict
from collections.abc import Iterable
from itertools import accumulate
from pathlib import PurePath

from msgspec import Struct

from gossipcache.client.commands.folder_listing import Folder, is_marker
from gossipcache.errors import Conflict, NotFound, UsageError
from gossipcache.files.reserved_names import is_reserved_name
from gossipcache.model.hints import format_command
from gossipcache.model.modes import derive_folder_mask
from gossipcache.model.path_filter import ALL_PATHS, PathFilter
from gossipcache.model.results import ClusterEntry
from gossipcache.protocol.listing import MAX_NAME_BYTES


class Member(Struct, frozen=True):
    """A file or an imported directory, and its path relative to the output."""

    entry: ClusterEntry
    path: str
    path_filter: PathFilter = ALL_PATHS
    """Selects among the files of an imported directory."""


class Layout(Struct, frozen=True):
    members: list[Member]
    directories: list[str]
    """Those that the members and the markers need, parents first."""
    parents: set[str]
    """The directories that have something in them."""


def plan_layout(folder: Folder, path_filter: PathFilter) -> Layout:
    """Place the entries that `path_filter` selects.

    Raises `Conflict` if one of them has no path of its own, and `NotFound` if there are none.
    """
    members: list[Member] = []
    markers: list[str] = []
    for entry in folder.entries:
        path = folder.get_path(entry)
        if is_marker(entry):
            if path and path_filter.is_selected(path[:-1], is_directory=True):
                _check_path(entry, path[:-1])
                markers.append(path[:-1])
        elif (member := _select_member(entry, path, path_filter)) is not None:
            _check_path(entry, path)
            members.append(member)
    if path_filter.exclude:
        selected = dict.fromkeys(member.path for member in members)
        excluded = set(map(folder.get_path, folder.files)).difference(selected)
        path_filter.check_misses(PurePath(folder.task.cid), selected, excluded)
    if path_filter.has_patterns and not (members or markers):
        raise make_no_match_error(folder)
    parents = list_parents([*markers, *(member.path for member in members)])
    directories = parents.union(markers)
    for member in members:
        if member.path in (parents if member.entry.kind == "tree" else directories):
            raise _make_name_error(member.entry, "other names continue it with a slash")
    return Layout(members, sorted(directories), parents)


def derive_directory_masks(members: Iterable[Member]) -> dict[str, int]:
    """Return the mask of each directory that has members below it. The root's path is empty."""
    file_masks = defaultdict[str, set[int]](set)
    for member in members:
        path = member.path
        while path:
            path = path.rpartition("/")[0]
            file_masks[path].add(member.entry.mask)
    return {path: derive_folder_mask(masks) for path, masks in file_masks.items()}


def list_parents(paths: Iterable[str]) -> set[str]:
    """Return every start of one of `paths` that a slash follows."""
    nearest = {path.rpartition("/")[0] for path in paths if "/" in path}
    return {parent for path in nearest for parent in accumulate(path.split("/"), "{}/{}".format)}


def make_no_match_error(folder: Folder) -> NotFound:
    return NotFound(
        f"cannot select files in {folder.task.display_name}: no file matches",
        f"run {format_command('ls', folder.task.cid)} to list them",
    )


def _check_path(entry: ClusterEntry, path: str) -> None:
    for name in path.split("/"):
        is_special = name in ("", ".", "..") or "\0" in name or is_reserved_name(name)
        if is_special or len(name.encode()) > MAX_NAME_BYTES:
            raise _make_name_error(entry, f"{name!r} is not valid as a file name")


def _make_name_error(entry: ClusterEntry, cause: str) -> Conflict:
    return Conflict(
        f"cannot give {entry.name!r} a path: {cause}",
        "rename or delete that entry, or export the others with `include` or `exclude`",
    )


def _select_member(entry: ClusterEntry, path: str, path_filter: PathFilter) -> Member | None:
    if entry.kind != "tree":
        return Member(entry, path) if path_filter.is_selected(path, is_directory=False) else None
    if path_filter.is_excluded(path, is_directory=True):
        return None
    include: tuple[str, ...] = ()
    if not path_filter.is_selected(path, is_directory=True):
        include = _rebase_lines(path_filter.include, path)
        if not include:
            return None
    return Member(entry, path, PathFilter(include, _rebase_lines(path_filter.exclude, path)))


def _rebase_lines(lines: Iterable[str], directory: str) -> tuple[str, ...]:
    """Return the `.gitignore` lines that have the effect of `lines` from inside `directory`."""
    depth = directory.count("/") + 1
    rebased = []
    for line in lines:
        negation, glob = ("!", line[1:]) if line.startswith("!") else ("", line)
        parts = glob.removeprefix("/").split("/")
        if "/" not in glob.removeprefix("**/").rstrip("/"):  # It matches at any depth.
            rebased.append(line)
        elif "**" in parts[:depth]:
            raise UsageError(
                f"cannot apply the pattern {line!r} inside the imported directory {directory!r}",
                "spell out the path to that directory instead of **",
            )
        elif rest := "/".join(parts[depth:]):
            start = PathFilter(include=("/" + "/".join(parts[:depth]),))
            if start.is_selected(directory, is_directory=True):
                rebased.append(f"{negation}/{rest}")
    return tuple(rebased)
