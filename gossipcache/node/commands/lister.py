"""List the paths that can be read: names, and the files of imported directories.

Names arrive in pages, and each directory has a sorted list of files. A listing merges them, and
opens a directory only when it gets there. So a page costs the same wherever it starts.
"""

import re
from bisect import bisect_left, bisect_right
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from heapq import heappop, heappush
from operator import attrgetter
from typing import Literal

from cachetools import LRUCache

from gossipcache.errors import Busy, Conflict, EntryNotFound
from gossipcache.model.ids import is_internal, list_parent_names
from gossipcache.model.results import (
    ClusterEntry,
    DirectoryFile,
    ListedDirectory,
    ListedPath,
    PathPage,
)
from gossipcache.node.commands.lister_source import NameSource
from gossipcache.requests import ListPathsRequest, TaskQuery

MAX_CODE_POINT = "\U0010ffff"
"""Appended to a listing cursor to skip every name that starts with the cursor."""
PATHS_PER_PAGE = 10_000
MAX_CACHED_FILES = 500_000
MAX_CACHED_DIRECTORIES = 5000
_get_path = attrgetter("path")


@dataclass
class _Directory:
    """One version of an imported directory."""

    name: str
    digest: str
    created_at: int
    version: int
    files: Sequence[DirectoryFile] | None = None
    """Sorted by path, or None until the directory is opened."""


@dataclass(order=True)
class _Candidate:
    """The next path that a name or a directory contributes."""

    path: str
    is_name: bool
    """A directory precedes the marker that has its path."""
    source: ListedPath | _Directory = field(compare=False)
    index: int = field(default=0, compare=False)
    """The position among the files of an open directory."""


@dataclass
class PathMerge:
    """What one listing asks for, and how far it has got.

    Attributes:
        prefix: Only the paths that start with it are listed.
        after: Only the paths that sort after it are.
        delimiter: The paths that have it `depth` times after the prefix form one directory.
        has_directories: Whether to list imported directories, and the empty ones inside them.
    """

    prefix: str
    tag: str = ""
    after: str = ""
    delimiter: str = ""
    depth: int = 1
    has_directories: bool = False

    def __post_init__(self) -> None:
        self._heap: list[_Candidate] = []
        self._names: set[str] = set()
        self._directories: set[str] = set()
        self.opened: list[ListedDirectory] = []
        self.last = self.after
        """The path of the latest entry."""

    def add_task(self, task: ClusterEntry) -> None:
        if task.tag != self.tag or is_internal(task.name):
            return
        self._names.add(task.name)
        if not has_path(task):
            return
        if task.kind == "tree":
            self.add_directory(_Directory(task.name, task.digest, task.created_at, task.version))
        else:
            file = ListedPath(task.name, "file", task.created_at, task.size, task.digest, task.etag)
            heappush(self._heap, _Candidate(task.name, True, file))

    def add_directory(self, directory: _Directory) -> None:
        self._directories.add(directory.name)
        heappush(self._heap, _Candidate(f"{directory.name}/", False, directory))

    def add_files(self, directory: _Directory, start: int = 0) -> None:
        """Queue the first file of an open directory, from `start` on, that is yet to be listed."""
        files, base = directory.files, f"{directory.name}/"
        assert files is not None
        if self.prefix.startswith(base):
            start = bisect_left(files, self.prefix[len(base) :], start, key=_get_path)
        passed = (
            self.last + MAX_CODE_POINT if self.find_group(self.last) == self.last else self.last
        )
        if passed.startswith(base):
            start = bisect_right(files, passed[len(base) :], start, key=_get_path)
        if start < len(files) and (base + files[start].path).startswith(self.prefix):
            heappush(self._heap, _Candidate(base + files[start].path, False, directory, start))

    def pop(self, until: str | None) -> _Candidate | None:
        """Remove the first candidate, unless names after `until` could precede or hide it."""
        if self._heap and (until is None or self._heap[0].path <= until):
            return heappop(self._heap)
        return None

    def find_group(self, path: str) -> str | None:
        """Return the common prefix that stands for `path`, if any."""
        if not self.delimiter:
            return None
        *groups, rest = path[len(self.prefix) :].split(self.delimiter, self.depth)
        return path.removesuffix(rest) if len(groups) == self.depth else None

    def is_hidden(self, path: str, directory: _Directory) -> bool:
        """Return whether a path in `directory` is a name, or lies in a longer directory."""
        if path.endswith("/") and not self.has_directories:
            return True
        parents = filter(self._directories.__contains__, list_parent_names(path.removesuffix("/")))
        return path in self._names or next(parents) != directory.name

    def accept(self, info: ListedPath) -> ListedPath | None:
        """Return the entry for a path, or None if the listing has had it."""
        group = self.find_group(info.path)
        if group is not None and (group, "tree") != (info.path, info.kind):
            inside = "" if info.kind == "tree" else info.directory_digest
            info = ListedPath(group, "directory", info.created_at, directory_digest=inside)
        if info.path == self.last:
            return None
        self.last = info.path
        return info


class Lister:
    """Lists paths completely, or fails."""

    def __init__(self, source: NameSource) -> None:
        self._source = source
        self._opened = LRUCache[tuple[str, str, int], _Directory](MAX_CACHED_FILES, _weigh)
        """By name, tag and version."""

    async def list_page(self, request: ListPathsRequest) -> PathPage:
        """Return one page of what `iter_paths` yields, with the directories."""
        delimiter = "/" if request.depth > 0 else ""
        merge = PathMerge(
            request.prefix,
            request.tag,
            request.after,
            delimiter,
            request.depth,
            has_directories=True,
        )
        paths, cursor = [], None
        limit = min(request.limit or PATHS_PER_PAGE, PATHS_PER_PAGE)
        async with aclosing(self.iter_paths(merge, request.directory_digest)) as items:
            async for item in items:
                paths.append(item)
                # A cursor is sent to the schedulers, so it must be valid UTF-8.
                if len(paths) >= limit and is_encodable(item.path):
                    cursor = item.path, item.directory_digest
                    break
        size = sum(item.size for item in paths)
        return PathPage(() if request.sums else tuple(paths), size, tuple(merge.opened), cursor)

    async def iter_paths(
        self, merge: PathMerge, directory_digest: str = ""
    ) -> AsyncGenerator[ListedPath]:
        """Yield the paths that `merge` asks for, in order.

        `directory_digest` is that of the path `merge.after`, if this continues a listing.

        Raises:
            Conflict: That directory has been replaced.
            Busy, NodeUnreachable, TimedOut: Some names or a directory are unavailable.
        """
        prefix, after = merge.prefix, merge.after
        earlier = await self._find_earlier_directories(prefix, merge.tag, after)
        if directory_digest and directory_digest not in (item.digest for item in earlier):
            raise Conflict(
                f"cannot list the paths after {after!r}: their directory has been replaced",
                "list them again from the start",
            )
        for directory in earlier:
            merge.add_directory(directory)
        cursor = (after, MAX_CODE_POINT) if after else None
        while True:
            tasks, cursor = await self._source.list_page(prefix, cursor)
            for task in tasks:
                merge.add_task(task)
            listed_until = None if cursor is None else cursor[0]
            while candidate := merge.pop(listed_until):
                entry = await self._advance(merge, candidate)
                if entry is not None:
                    yield entry
            if cursor is None:
                return
            # Skip the other names under a common prefix that has already been yielded.
            if cursor[0] != merge.last and merge.find_group(cursor[0]) == merge.last:
                cursor = max(cursor, (merge.last + MAX_CODE_POINT, ""))

    async def _advance(self, merge: PathMerge, candidate: _Candidate) -> ListedPath | None:
        """Return the entry that a candidate adds, if any, and queue its successor."""
        path, source = candidate.path, candidate.source
        if isinstance(source, ListedPath):
            return merge.accept(source)
        if source.files is None:
            return await self._enter(merge, source)
        entry, file = None, source.files[candidate.index]
        if not merge.is_hidden(path, source):
            kind: Literal["file", "directory"] = "directory" if path.endswith("/") else "file"
            entry = merge.accept(
                ListedPath(path, kind, source.created_at, file.size, file.digest, "", source.digest)
            )
        merge.add_files(source, candidate.index + 1)
        return entry

    async def _enter(self, merge: PathMerge, directory: _Directory) -> ListedPath | None:
        """Queue the files of a directory if they are needed, and return its own entry, if any."""
        path = f"{directory.name}/"
        group = merge.find_group(path)
        if group is not None and (path > merge.after or group == merge.last):
            # One common prefix stands for all of its files.
            return merge.accept(ListedPath(path, "tree", directory.created_at, 0, directory.digest))
        opened = await self._open(directory, merge.tag)
        if opened is None:
            return None
        merge.opened.append(ListedDirectory(opened.name, merge.tag, opened.version))
        entry = None
        if merge.has_directories and path > merge.after and path.startswith(merge.prefix):
            digest = opened.digest
            entry = merge.accept(ListedPath(path, "tree", opened.created_at, 0, digest, "", digest))
        merge.add_files(opened)
        return entry

    async def _find_earlier_directories(
        self, prefix: str, tag: str, after: str
    ) -> list[_Directory]:
        """Return the directories that have paths in a listing, but whose names precede it."""
        if after > prefix and not after.startswith(prefix):
            return []
        enclosing = [prefix[:end] for end, char in enumerate(prefix) if char == "/"]
        # The files of "a" sort after "a-b", as well as after "a" and "a/b".
        ends = [end for end in range(len(prefix), len(after) + 1) if after[end : end + 1] <= "/"]
        passed = [after[:end] for end in ends if after.startswith(prefix)]
        heads = await self._source.find_many(enclosing + passed, tag)
        found = [
            _Directory(manifest.cid, manifest.digest, manifest.created_at, manifest.generation)
            for manifest in (head.manifest for head in heads)
            if manifest.kind == "tree" and not is_internal(manifest.cid)
        ]
        # Only the longest of the enclosing directories is searched.
        outer = [item for item in found if len(item.name) < len(prefix)]
        return outer[-1:] + found[len(outer) :]

    async def _open(self, directory: _Directory, tag: str) -> _Directory | None:
        """Return a directory with its files. If it has just been replaced, that is the new one."""
        name, key = directory.name, (directory.name, tag, directory.version)
        opened = self._opened.get(key)
        if opened is not None and opened.digest == directory.digest:
            return opened
        try:
            async with self._source.open_directory(TaskQuery(name, tag)) as reader:
                if reader.kind != "tree":
                    raise Busy(f"cannot list {name!r}: it has just been replaced", "try again")
                manifest, files = reader.signed.manifest, await reader.list_readable_files()
        except EntryNotFound:  # It has just been deleted.
            return None
        opened = _Directory(name, manifest.digest, manifest.created_at, manifest.generation, files)
        self._opened[key] = opened
        return opened


def _weigh(directory: _Directory) -> int:
    """Return a size with which any directory fits, and at most `MAX_CACHED_DIRECTORIES`."""
    count = len(directory.files or ())
    return min(max(count, MAX_CACHED_FILES // MAX_CACHED_DIRECTORIES), MAX_CACHED_FILES)


def has_path(task: ClusterEntry) -> bool:
    """Return whether a task can be read as a file or as a directory."""
    # A listing has the size of an entire image, which sync tools would expect of its manifest.
    if task.kind == "index":
        return False
    is_evicted = task.retention == "cache" and not task.copies
    return not (is_evicted or is_internal(task.name))


def is_encodable(path: str) -> bool:
    """Return whether a path is valid UTF-8, as a name always is."""
    return not re.search("[\ud800-\udfff]", path)
