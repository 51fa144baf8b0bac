"""List the paths of the WebDAV and S3 front ends: names, and the files of imported directories.

Names arrive in pages, and each directory has a sorted list of files. A listing merges them, and
opens a directory only when it gets there. So a page costs the same wherever it starts.
"""

from bisect import bisect_left, bisect_right
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from heapq import heappop, heappush
from operator import attrgetter

from cachetools import LRUCache

from gossipcache.errors import Busy, Conflict, EntryNotFound, NotFound, NotPermitted
from gossipcache.gateway.auth import current_token
from gossipcache.gateway.objects import ObjectStore, check_name, format_etag, is_permitted
from gossipcache.gateway.paths import MAX_CODE_POINT, PathInfo
from gossipcache.model.ids import is_internal, list_parent_names
from gossipcache.model.results import ClusterEntry, DirectoryFile
from gossipcache.requests import TaskQuery

MAX_CACHED_FILES = 500_000
MAX_CACHED_DIRECTORIES = 5000
_get_path = attrgetter("path")


@dataclass
class _Directory:
    """One version of an imported directory."""

    name: str
    digest: str
    created_at: int
    files: Sequence[DirectoryFile] | None = None
    """Sorted by path, or None until the directory is opened."""


@dataclass(order=True)
class _Candidate:
    """The next path that a name or a directory contributes."""

    path: str
    source: PathInfo | _Directory = field(compare=False)
    index: int = field(default=0, compare=False)
    """The position among the files of an open directory."""


@dataclass
class _Merge:
    """The state of one listing. See `PathLister.iter_entries` for the first three attributes."""

    prefix: str
    after: str
    delimiter: str

    def __post_init__(self) -> None:
        self._heap: list[_Candidate] = []
        self._names: set[str] = set()
        self._directories: set[str] = set()
        self.last = self.after
        """The path of the latest entry."""

    def add_task(self, task: ClusterEntry) -> None:
        if task.tag or is_internal(task.name):
            return
        self._names.add(task.name)
        if task.kind == "tree" and _is_listed(task):
            self.add_directory(_Directory(task.name, task.digest, task.created_at))
        elif _is_listed(task):
            heappush(self._heap, _Candidate(task.name, PathInfo.from_task(task)))

    def add_directory(self, directory: _Directory) -> None:
        self._directories.add(directory.name)
        heappush(self._heap, _Candidate(f"{directory.name}/", directory))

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
            heappush(self._heap, _Candidate(base + files[start].path, directory, start))

    def pop(self, until: str | None) -> _Candidate | None:
        """Remove the first candidate, unless names after `until` could precede or hide it."""
        if self._heap and (until is None or self._heap[0].path <= until):
            return heappop(self._heap)
        return None

    def find_group(self, path: str) -> str | None:
        """Return the common prefix that stands for `path`, if any."""
        end = path.find(self.delimiter, len(self.prefix)) if self.delimiter else -1
        return None if end < 0 else path[: end + len(self.delimiter)]

    def is_hidden(self, path: str, directory: _Directory) -> bool:
        """Return whether a path in `directory` is a name, or lies in a longer directory."""
        parents = (name for name in list_parent_names(path) if name in self._directories)
        return path in self._names or next(parents) != directory.name

    def accept(self, info: PathInfo) -> PathInfo | None:
        """Return the entry for a path, or None if the listing has had it."""
        group = self.find_group(info.path)
        if group is not None:
            info = PathInfo(group, info.created_at, directory_digest=info.directory_digest)
        if info.path == self.last:
            return None
        self.last = info.path
        return info


class PathLister:
    """Lists paths completely, or fails."""

    def __init__(self, objects: ObjectStore) -> None:
        self._objects = objects
        self._files = LRUCache[tuple[str, str], Sequence[DirectoryFile]](MAX_CACHED_FILES, _weigh)
        """By the name and the digest of a directory."""

    async def check_listable(self, prefix: str) -> None:
        """Raise `NotPermitted` if the token may see only some paths that start with `prefix`.

        A sync tool would delete its copies of the others.
        """
        check_name(prefix)
        granted = current_token.get().prefix.removesuffix("/")
        if not granted:
            return
        resolver = self._objects.node.services.resolver
        if await resolver.find_directory(TaskQuery(granted), lambda name: not is_permitted(name)):
            raise NotPermitted(
                f"cannot list {prefix!r}: it is part of an imported directory, and the token is"
                " confined to that part",
                "use a token for the whole directory",
            )

    async def has_folder(self, name: str) -> bool:
        """Return whether `name` is the root, a directory, or a folder with a marker or an entry."""
        if not name or await self._objects.find(TaskQuery(f"{name}/")) is not None:
            return True
        return await self.has_entries(f"{name}/") or await self._is_directory(name)

    async def _is_directory(self, path: str) -> bool:
        """Return whether `path` is an imported directory or one inside it. Either may be empty."""
        query = TaskQuery(path)
        signed = await self._objects.find(query, is_path=True)
        if signed is None or signed.manifest.kind != "tree":
            return False
        try:
            async with self._objects.open(query, prefetch=False, resolved=signed) as reader:
                return reader.kind == "tree"
        except NotFound:
            return False

    async def has_entries(self, prefix: str) -> bool:
        """Return whether any path starts with `prefix`."""
        # A single task is proof, even if some schedulers did not respond.
        page = await self._objects.list_available(prefix)
        if any(map(_is_listed, page.entries)):
            return True
        async with aclosing(self.iter_entries(prefix, delimiter="/")) as entries:
            return await anext(entries, None) is not None

    async def iter_entries(
        self, prefix: str, *, after: str = "", delimiter: str = "", directory_digest: str = ""
    ) -> AsyncGenerator[PathInfo]:
        """Yield the paths that start with `prefix` and sort after `after`, in order.

        Paths that contain `delimiter` after the prefix are grouped into one directory.
        `directory_digest` is that of the entry `after`, if this continues a listing.

        Raises:
            Conflict: That directory has been replaced, or a path cannot be represented.
            Busy, NodeUnreachable, TimedOut: Some names or a directory are unavailable.
        """
        merge = _Merge(prefix, after, delimiter)
        earlier = await self._find_earlier_directories(prefix, after)
        if directory_digest and directory_digest not in (item.digest for item in earlier):
            raise Conflict(
                f"cannot list the paths after {after!r}: their directory has been replaced",
                "list them again from the start",
            )
        for directory in earlier:
            merge.add_directory(directory)
        cursor = (after, MAX_CODE_POINT) if after else None
        while True:
            tasks, cursor = await self._objects.list_page(prefix, cursor)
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

    async def _advance(self, merge: _Merge, candidate: _Candidate) -> PathInfo | None:
        """Return the entry that a candidate adds, if any, and queue its successor."""
        path, source = candidate.path, candidate.source
        if isinstance(source, PathInfo):
            return merge.accept(source)
        if source.files is None:
            group = merge.find_group(path)
            if group is not None and (path > merge.after or group == merge.last):
                # One common prefix stands for all of its files.
                return merge.accept(PathInfo(path, source.created_at))
            merge.add_files(await self._open(source))
            return None
        entry, file = None, source.files[candidate.index]
        if not merge.is_hidden(path, source):
            etag = format_etag(file.digest)
            entry = merge.accept(
                PathInfo(path, source.created_at, file.size, etag, directory_digest=source.digest)
            )
        if entry is not None:
            _check_encodable(entry.path)
        merge.add_files(source, candidate.index + 1)
        return entry

    async def _find_earlier_directories(self, prefix: str, after: str) -> list[_Directory]:
        """Return the directories that have paths in a listing, but whose names precede it."""
        if after > prefix and not after.startswith(prefix):
            return []
        enclosing = [prefix[:end] for end, char in enumerate(prefix) if char == "/"]
        # The files of "a" sort after "a-b", as well as after "a" and "a/b".
        ends = [end for end in range(len(prefix), len(after) + 1) if after[end : end + 1] <= "/"]
        passed = [after[:end] for end in ends if after.startswith(prefix)]
        manifests = [item.manifest for item in await self._objects.find_many(enclosing + passed)]
        found = [
            _Directory(manifest.cid, manifest.digest, manifest.created_at)
            for manifest in manifests
            if manifest.kind == "tree" and not is_internal(manifest.cid)
        ]
        # Only the longest of the enclosing directories is searched.
        outer = [item for item in found if len(item.name) < len(prefix)]
        return outer[-1:] + found[len(outer) :]

    async def _open(self, directory: _Directory) -> _Directory:
        """Return a directory with its files. If it has just been replaced, that is the new one."""
        name = directory.name
        files = self._files.get((name, directory.digest))
        if files is not None:
            return _Directory(name, directory.digest, directory.created_at, files)
        try:
            async with self._objects.open(
                TaskQuery(name), prefetch=False, may_evict=False
            ) as reader:
                if reader.kind != "tree":
                    raise Busy(f"cannot list {name!r}: it has just been replaced", "try again")
                manifest, files = reader.signed.manifest, await reader.list_readable_files()
        except EntryNotFound:  # It has just been deleted.
            return _Directory(name, directory.digest, directory.created_at, ())
        self._files[name, manifest.digest] = files
        return _Directory(name, manifest.digest, manifest.created_at, files)


def _weigh(files: Sequence[DirectoryFile]) -> int:
    """Return a size with which any directory fits, and at most `MAX_CACHED_DIRECTORIES`."""
    return min(max(len(files), MAX_CACHED_FILES // MAX_CACHED_DIRECTORIES), MAX_CACHED_FILES)


def _is_listed(task: ClusterEntry) -> bool:
    # A listing has the size of an entire image, which sync tools would expect of its manifest.
    if task.kind == "index":
        return False
    is_evicted = task.retention == "cache" and not task.copies
    return not (task.tag or is_evicted or is_internal(task.name))


def _check_encodable(path: str) -> None:
    try:
        path.encode()
    except UnicodeEncodeError:
        raise Conflict(
            f"cannot list {path!a}: the name is not valid UTF-8",
            "rename the file and import its directory again, or export the directory instead",
        ) from None
