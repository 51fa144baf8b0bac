"""Pair the paths of one bulk call, and find out what each refers to. Nothing is changed here."""

import errno
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Literal, NamedTuple

from fsspec.utils import other_paths, stringify_path

from gossipcache.client.commands.entry_listing import ListedEntries, list_entries
from gossipcache.client.fsspec.contents import ContentFileSystem
from gossipcache.client.fsspec.errors import translate_errors
from gossipcache.client.fsspec.listing import StrictFileSystem
from gossipcache.client.fsspec.mixed_reads import note_version
from gossipcache.client.fsspec.paths import FileInfo, join_tag, move_slash_behind_tag, remove_tags
from gossipcache.model.ids import list_parent_names
from gossipcache.model.results import ClusterEntry, ResolveResult
from gossipcache.requests import ResolveRequest, TaskQuery
from gossipcache.system.paths import make_os_error

Pair = tuple[str, str]
"""The path of a source, and that of its target."""


class Source(NamedTuple):
    """What a path refers to."""

    kind: Literal["file", "tree", "folder", "inner"]
    """An inner path lies in an imported directory. It may be a file, a directory or missing."""
    entry: ClusterEntry | None = None
    """The entry, if a listing has found it. Only then can it be part of a batch."""


class Selection(StrictFileSystem):
    """A view for one call, which remembers what it has listed.

    fsspec's rules ask about each path in turn. Here, that takes no request.
    """

    cachable = False

    def __init__(self, owner: ContentFileSystem, **options: Any) -> None:
        super().__init__(owner._cache, owner._footers, **options)
        self.owner = owner
        self.put_pairs: list[Pair] = []
        self.listed = ListedEntries()
        self._files: dict[tuple[str, str], FileInfo] = {}
        self._directories: dict[tuple[str, str], FileInfo] = {}
        self._resolved: dict[tuple[str, str], ResolveResult] = {}
        self._reachable: set[tuple[str, str]] = set()

    def _list_infos(self, path: str, depth: int) -> list[FileInfo]:
        key = self._split(path)
        if key in self._files and key not in self._directories:
            return [self.info(path)]
        infos = super()._list_infos(path, depth)
        for info in infos:
            known = self._files if info["type"] == "file" else self._directories
            known[self._split(info["name"])] = info
        return infos

    def _describe(self, path: str, **options: Any) -> FileInfo:
        key = self._split(path)
        known = self._files.get(key) or self._directories.get(key)
        if known is None:
            return super()._describe(path, **options)
        return known | {"name": self._strip_protocol(path)}

    def put_file(self, lpath: str, rpath: str, **_options: Any) -> None:
        """Only collect the pairs that fsspec's `put` has made."""
        self.put_pairs.append((lpath, rpath))

    def pair_paths(
        self,
        source: Any,
        target: Any,
        recursive: bool,
        maxdepth: int | None,
        is_directory: Callable[[str], bool],
    ) -> list[Pair]:
        """Return the paths that `source` matches, each with its destination.

        These are the rules of the base class's `copy` and `get`, which misplace files if the source
        has no parent directory, or has a `?tag=` that they take for a pattern.
        """
        source, target = (move_slash_behind_tag(stringify_path(path)) for path in (source, target))
        if isinstance(source, list) and isinstance(target, list):
            return list(zip(source, target, strict=True))
        paths = selected = self.expand_path(source, recursive, maxdepth)
        if not isinstance(source, str):
            targets = other_paths(remove_tags(paths), target, flatten=True)
            return list(zip(paths, targets, strict=True))
        if not recursive or maxdepth is not None:
            selected = [path for path in paths if not self.isdir(path)]
        if not selected:
            return []
        if isinstance(target, list):
            return list(zip(selected, target, strict=True))
        if self.is_pattern(source):
            paths, keeps_name = selected, len(selected) == 1
        else:
            keeps_name = not source.endswith("/") and (target.endswith("/") or is_directory(target))
        targets = other_paths(remove_tags(paths), target, exists=keeps_name)
        target_by_path = dict(zip(paths, targets, strict=True))
        return [(path, target_by_path[path]) for path in selected]

    def list_sources(self, pairs: Iterable[Pair]) -> None:
        """Prepare `find_source`. One name is looked up instead, which needs no complete listing."""
        sources = [self._split(source) for source, _ in pairs]
        if len(sources) == 1:
            with suppress(FileNotFoundError):
                self.resolve(*sources[0])
                return
        self.listed = list_entries(self._connect(), (name for name, _ in sources))

    def find_source(self, name: str, tag: str) -> Source:
        """Describe a source, or raise `FileNotFoundError`. An unlisted one must be reachable."""
        if entry := self.listed.find(name, tag):
            return Source("tree" if entry.kind == "tree" else "file", entry)
        if not name or self.listed.list_below(name, tag):
            return Source("folder")
        if has_parent_in(self._reachable, name, tag):
            return Source("inner")
        self.check_reachable(name, tag)
        found = self.resolve(name, tag)
        if found.path:
            return Source("inner")
        return Source("tree" if found.kind == "tree" else "file")

    def check_reachable(self, name: str, tag: str) -> None:
        """Raise `NodeUnreachable` where an export would wait for a lost holder to return."""
        found = self.resolve(name, tag)
        entry = _get_entry_name(name, found), tag
        # The files of a spread directory are on different machines.
        if found.origin != "cache" and (found.is_spread or entry not in self._reachable):
            self._stat(name, tag)
        self._reachable.add(entry)

    def resolve(self, name: str, tag: str) -> ResolveResult:
        """Look up a name or an inner path, or raise `FileNotFoundError`."""
        if not name:
            raise make_os_error(errno.ENOENT, name)
        if (name, tag) not in self._resolved:
            task = TaskQuery(name, tag)
            request = ResolveRequest(task, top_names=True, linger=False, fails_fast=True)
            with translate_errors(join_tag(name, tag)):
                self._resolved[name, tag] = found = self._connect().send(request)
            if found.path or found.kind == "tree":
                note_version(_get_entry_name(name, found), tag, found.version)
        return self._resolved[name, tag]


def has_parent_in(directories: set[tuple[str, str]], name: str, tag: str) -> bool:
    return any((parent, tag) in directories for parent in list_parent_names(name))


def _get_entry_name(path: str, found: ResolveResult) -> str:
    return path.removesuffix(f"/{found.path}") if found.path else path
