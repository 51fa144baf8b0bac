"""Present the node's listing as fsspec's, which must not take an error for absence.

Names are more liberal than paths. `out` can be a file and a folder at once, and `out//b` is the
child `/b` of `out`.
"""

import errno
import os
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from glob import has_magic
from typing import Any

from fsspec.spec import AbstractFileSystem
from fsspec.utils import tokenize
from msgspec.structs import replace

from gossipcache.client.fsspec.errors import translate_errors
from gossipcache.client.fsspec.globs import match_pattern
from gossipcache.client.fsspec.mixed_reads import ParquetFooters, note_directory, note_version
from gossipcache.client.fsspec.paths import (
    TAG_MARK_PATTERN,
    FileInfo,
    ParentPath,
    join_tag,
    refuse_tag,
    split_tag,
)
from gossipcache.client.library.cache import Cache
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import GossipcacheError
from gossipcache.model.results import ListedPath, PathPage, StatResult
from gossipcache.requests import (
    MAX_LISTING_DEPTH,
    ListPathsRequest,
    ResolveRequest,
    StatRequest,
    TaskQuery,
)
from gossipcache.system.os_errors import failed_call
from gossipcache.system.paths import make_os_error

_COMPONENT_PATTERN = re.compile("/*[^/]+")


def build_info(path: str, task: StatResult) -> FileInfo:
    # `datasets` keys its cache by the ETag. A path in a directory has that of the directory.
    info = {"name": path, "size": task.size, "type": "file"}
    if task.kind == "tree":
        info = build_prefix_info(path)
    info |= {"ETag": task.digest, "mtime": task.created_at}
    return info if task.path else info | {"digest": task.digest}


def build_prefix_info(path: str) -> FileInfo:
    return {"name": path, "size": 0, "type": "directory"}


class StrictFileSystem(AbstractFileSystem):  # type: ignore[misc]  # fsspec has no types
    """A file system for which only `FileNotFoundError` means that a path is absent."""

    protocol = "gossipcache"
    root_marker = ""

    def __init__(self, cache: Cache, footers: ParquetFooters, **options: Any) -> None:
        super().__init__(**options)
        self._cache, self._footers = cache, footers

    def _connect(self) -> ControlClient:
        return self._cache._start_call(None)

    def _connect_alone(self) -> ControlClient:
        """Return a client for a command that aborts it when it is interrupted."""
        return self._cache._clone()._start_call(None)

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        """Strip leading slashes too, because some libraries add one."""
        stripped = super()._strip_protocol(path)
        return stripped.lstrip("/") if isinstance(stripped, str) else stripped

    @classmethod
    def _parent(cls, path: str) -> str:
        name, tag = split_tag(cls._strip_protocol(path))
        return ParentPath(join_tag(name.rpartition("/")[0], tag))

    def _split(self, path: str) -> tuple[str, str]:
        return split_tag(self._strip_protocol(path))

    def info(self, path: str, **options: Any) -> FileInfo:
        """Return the size, type, digest, ETag and mtime of `path`, or raise `FileNotFoundError`."""
        try:
            return self._describe(path, **options)
        except FileNotFoundError:
            self._raise_explained_miss(*self._split(path))
            raise

    def _raise_explained_miss(self, name: str, tag: str) -> None:
        """Raise the error of a read, which names other tags or an expiry, unlike a lookup's.

        Return if there is no such error, because another failure must not replace a certain miss.
        """
        request = ResolveRequest(TaskQuery(name, tag), linger=False, fails_fast=True)
        with suppress(GossipcacheError), translate_errors(join_tag(name, tag)):
            self._connect().send(request)

    def _describe(self, path: str, **options: Any) -> FileInfo:
        """Do what `info` does, for a caller that expects a miss and discards its error."""
        refuse_tag(options)
        path = self._strip_protocol(path)
        name, tag = split_tag(path)
        try:
            task = self._look_up(name, tag)
        except FileNotFoundError:
            if name and not self._has_children(name, tag):
                raise
            return build_prefix_info(path)
        self._footers.note_info(task)
        return build_info(path, task)

    def isfile(self, path: str) -> bool:
        """Return whether `path` is a file, or raise if we cannot find out."""
        with suppress(FileNotFoundError):
            return self._look_up(*self._split(path)).kind != "tree"
        return False

    def _look_up(self, name: str, tag: str) -> StatResult:
        return self._stat(name, tag, holders=False)

    def _stat(self, name: str, tag: str, *, holders: bool = True) -> StatResult:
        """Describe an entry or a path inside one, or raise `FileNotFoundError`.

        With `holders`, raise `NodeUnreachable` unless one of them responds.
        """
        if not name:
            raise make_os_error(errno.ENOENT, name)
        with translate_errors(join_tag(name, tag)):
            found = self._connect().send(StatRequest(TaskQuery(name, tag), holders=holders))
        note_directory(found, tag)
        return found

    def _has_children(self, name: str, tag: str) -> bool:
        request = ListPathsRequest(f"{name}/", tag, depth=1, limit=1)
        with translate_errors(join_tag(name, tag)):
            return bool(self._connect().send(request).paths)

    def ls(self, path: str, detail: bool = True, **options: Any) -> list[Any]:
        """List the children of `path`, which is a directory entry or a prefix of names.

        A name that is both a file and a folder is listed twice. So if `path` is a file, the result
        has that file, and the children of the folder if there is one.

        Raises:
            OSError: EINVAL if no path can name a child, or ELOOP if `path` has a loop of symlinks.
        """
        refuse_tag(options)
        path = self._strip_protocol(path)
        infos = self._list_infos(path, depth=1)
        infos = [info for info in infos if (info["name"], info["type"]) != (path, "directory")]
        return infos if detail else [info["name"] for info in infos]

    def _list_infos(self, path: str, depth: int) -> list[FileInfo]:
        """Describe `path` and what is below it, sorted by name. A `depth` of 0 has no limit."""
        base, tag = split_tag(path)
        parent, prefix = path and f"{path}/", base and f"{base}/"
        own = self._find_own_entry(base, tag)
        items = list(self._iter_paths(prefix, tag, depth))
        if base and not items and (own is None or own.kind == "tree"):
            raise make_os_error(errno.ENOENT if own is None else errno.ELOOP, path)
        infos: dict[tuple[str, str], FileInfo] = {}
        if path and (items or not base):
            infos["", "directory"] = build_prefix_info(path)
        if own is not None:
            info = build_info(path, own)
            infos["", info["type"]] = info
        for item in items:
            _check_nameable(item, path)
            child = item.path[len(prefix) :]
            for match in _COMPONENT_PATTERN.finditer(child):
                name = child[: match.end()]
                kind = "file" if name == child else "directory"
                if (name, kind) not in infos:
                    is_own = child in (name, f"{name}/")
                    infos[name, kind] = _describe_path(parent + name, kind, item, is_own=is_own)
        return [infos[key] for key in sorted(infos)]

    def _find_own_entry(self, name: str, tag: str) -> StatResult | None:
        with suppress(FileNotFoundError):
            return self._stat(name, tag)
        return None

    def _iter_paths(self, prefix: str, tag: str, depth: int) -> Iterator[ListedPath]:
        for page in self._iter_pages(ListPathsRequest(prefix, tag, depth)):
            for item in page.paths:
                yield item
                rest = item.path[len(prefix) :]
                # To the node, each of two slashes in a row is a level of its own.
                if depth and rest.count("/") == depth:
                    levels_left = depth - len(_COMPONENT_PATTERN.findall(rest))
                    if levels_left:
                        yield from self._iter_paths(item.path, tag, levels_left)

    def _iter_pages(self, request: ListPathsRequest) -> Iterator[PathPage]:
        while True:
            with translate_errors(request.prefix):
                page = self._connect().send(request)
            for directory in page.directories:
                note_version(directory.name, directory.tag, directory.version)
                self._footers.note_listing(directory)
            yield page
            if page.next is None:
                return
            request = replace(request, after=page.next[0], directory_digest=page.next[1])

    def du(
        self,
        path: str,
        total: bool = True,
        maxdepth: int | None = None,
        withdirs: bool = False,
        **options: Any,
    ) -> Any:
        """Return the size of the files below `path`, or without `total` that of each."""
        refuse_tag(options)
        if not total or maxdepth is not None:
            infos = self.find(path, maxdepth, withdirs, detail=True, **options)
            sizes = {name: info["size"] for name, info in infos.items()}
            return sum(sizes.values()) if total else sizes
        name, tag = self._split(path)
        own = self._find_own_entry(name, tag)
        pages = self._iter_pages(ListPathsRequest(name and f"{name}/", tag, sums=True))
        return sum(page.size for page in pages) + (own.size if own and own.kind != "tree" else 0)

    def exists(self, path: str, **options: Any) -> bool:
        """Return whether `path` exists, or raise if we cannot find out."""
        return self._find_type(path, **options) is not None

    def isdir(self, path: str) -> bool:
        """Return whether `path` is a directory, or raise if we cannot find out."""
        return self._find_type(path) == "directory"

    def modified(self, path: str, **options: Any) -> datetime:
        """Return when `path` was published, to the second. A folder raises `IsADirectoryError`."""
        info = self.info(path, **options)
        if "mtime" not in info:
            raise make_os_error(errno.EISDIR, path)
        return datetime.fromtimestamp(info["mtime"], UTC)

    def created(self, path: str) -> datetime:
        """Return what `modified` does, because each write creates a file anew."""
        return self.modified(path)

    def checksum(self, path: str, **options: Any) -> int:
        """Return a number that changes with the content. Copies of an entry have the same one."""
        info = self.info(path, **options)
        if "digest" not in info:
            return int(tokenize(info), 16)
        return int(info["digest"].partition(":")[2], 16)

    def is_pattern(self, path: str) -> bool:
        """Return whether `path` has wildcards other than `?tag=`, and is not an existing name."""
        return has_magic(re.sub(TAG_MARK_PATTERN, "", path)) and not self.exists(path)

    def _find_type(self, path: str, **options: Any) -> str | None:
        with suppress(FileNotFoundError):
            return str(self._describe(path, **options)["type"])
        return None

    def walk(
        self,
        path: str,
        maxdepth: int | None = None,
        topdown: bool = True,
        on_error: str | Callable[[OSError], object] = "omit",
        detail: bool = False,
        **options: Any,
    ) -> Iterator[tuple[str, Any, Any]]:
        """Walk as `os.walk` does. By default, only a directory that is missing is omitted."""
        if maxdepth is not None and maxdepth < 1:
            raise ValueError(f"invalid maxdepth: {maxdepth}")
        path = self._strip_protocol(path)
        try:
            listing = self.ls(path, detail=True, **options)
        except failed_call() as error:
            if callable(on_error):
                on_error(error)
            elif on_error == "raise" or not isinstance(error, FileNotFoundError):
                raise
            return
        directories: dict[str, FileInfo] = {}
        files: dict[str, FileInfo] = {}
        for info in listing:
            child = info["name"].removeprefix(path).removeprefix("/")
            (directories if info["type"] == "directory" else files)[child] = info
        # The caller may prune the directories that we yield.
        yielded = (directories, files) if detail else (list(directories), list(files))
        if topdown:
            yield path, *yielded
        if maxdepth != 1:
            depth = maxdepth and maxdepth - 1
            for child in yielded[0]:
                below = self.walk(
                    directories[child]["name"], depth, topdown, on_error, detail, **options
                )
                yield from below
        if not topdown:
            yield path, *yielded

    def find(
        self,
        path: str,
        maxdepth: int | None = None,
        withdirs: bool = False,
        detail: bool = False,
        prefix: str = "",
        **options: Any,
    ) -> Any:
        """List the files below `path`. A file stands in for a directory with the same path.

        As in s3fs, `prefix` selects those whose path below `path` starts with it.
        """
        refuse_tag(options)
        if maxdepth is not None and maxdepth < 1:
            raise ValueError(f"invalid maxdepth: {maxdepth}")
        path = self._strip_protocol(path)
        found: dict[str, FileInfo] = {}
        ignored = () if options.get("on_error") == "raise" else (FileNotFoundError,)
        with suppress(*ignored):
            infos = self._list_infos(path, min(maxdepth or 0, MAX_LISTING_DEPTH))
            found = {info["name"]: info for info in infos if withdirs or info["type"] == "file"}
        if prefix:
            start = f"{path}/{prefix}" if path else prefix
            found = {name: info for name, info in found.items() if name.startswith(start)}
        return dict(sorted(found.items())) if detail else sorted(found)

    def expand_path(
        self, path: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any
    ) -> list[str]:
        """Expand globs and directories. See `is_pattern` for which paths are globs."""
        items = [path] if isinstance(path, str | os.PathLike) else path
        paths = [self._strip_protocol(item) for item in items]
        literals = {item for item in paths if has_magic(item) and not self.is_pattern(item)}
        expanded = {self.info(item)["name"] for item in literals}
        if recursive:
            for item in literals:
                expanded |= set(self.find(item, maxdepth=maxdepth, withdirs=True))
        others = [item for item in paths if item not in literals]
        if others:
            expanded |= set(super().expand_path(others, recursive, maxdepth, **options))
        # A tag can stand after any component, so one file may have several spellings.
        spellings = {split_tag(path): path for path in sorted(expanded)}
        return [spellings[key] for key in sorted(spellings)]

    def glob(self, path: str, maxdepth: int | None = None, **options: Any) -> Any:
        """Return the paths that match the pattern `path`, among the names that have its tag."""
        return match_pattern(self, path, maxdepth, **options)


def _describe_path(name: str, kind: str, item: ListedPath, *, is_own: bool) -> FileInfo:
    """Return the info of `item`, or without `is_own` that of a directory above it."""
    info = {"name": name, "size": item.size if kind == "file" else 0, "type": kind}
    is_entry = item.kind == "tree" or (kind == "file" and not item.directory_digest)
    if is_own and is_entry:
        return info | {"ETag": item.digest, "mtime": item.created_at, "digest": item.digest}
    if item.directory_digest and item.kind != "tree":
        return info | {"ETag": item.directory_digest, "mtime": item.created_at}
    return info


def _check_nameable(item: ListedPath, path: str) -> None:
    """Raise `OSError` if no path leads to `item`, which is in the listing of `path`."""
    has_tag = re.search(TAG_MARK_PATTERN, item.path)
    is_absolute = item.path.startswith("/") and item.path.strip("/")
    if has_tag or is_absolute or (item.path.endswith("/") and item.size):
        message = f"cannot list {item.path!r}: no path can name it\nhint: rename it with Cache.move"
        raise OSError(errno.EINVAL, message, path)
