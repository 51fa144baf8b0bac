"""The parts of fsspec's base class that would leave files out, or take an error for absence.

Names are more liberal than paths. `out` can be a file and a folder at once, and `out//b` is the
child `/b` of `out`.
"""

import errno
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from glob import has_magic
from typing import Any

from fsspec.spec import AbstractFileSystem
from fsspec.utils import tokenize

from gossipcache.model.results import ClusterEntry, StatResult
from gossipcache.system.paths import make_os_error

FileInfo = dict[str, Any]
"""What fsspec's `info` returns: at least a `name`, a `size` and a `type`."""


def build_info(path: str, task: StatResult | ClusterEntry) -> FileInfo:
    # `datasets` keys its cache by the ETag. A path in a directory has that of the directory.
    info = {"name": path, "size": task.size, "type": "file"}
    if task.kind == "tree":
        info = build_prefix_info(path)
    info |= {"ETag": task.digest, "mtime": task.created_at}
    is_inner_path = isinstance(task, StatResult) and task.path
    return info if is_inner_path else info | {"digest": task.digest}


def build_prefix_info(path: str) -> FileInfo:
    return {"name": path, "size": 0, "type": "directory"}


class StrictFileSystem(AbstractFileSystem):  # type: ignore[misc]  # fsspec has no types
    """A file system for which only `FileNotFoundError` means that a path is absent."""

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
        return has_magic(path.replace("?tag=", "")) and not self.exists(path)

    def _find_type(self, path: str, **options: Any) -> str | None:
        with suppress(FileNotFoundError):
            return str(self.info(path, **options)["type"])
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
        except OSError as error:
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
        path = self._strip_protocol(path)
        found: dict[str, FileInfo] = {}
        if withdirs and path:
            with suppress(FileNotFoundError):
                found[path] = self.info(path)
        for _, directories, files in self.walk(path, maxdepth, detail=True, **options):
            infos = [*directories.values(), *files.values()] if withdirs else files.values()
            found |= {info["name"]: info for info in infos}
        if prefix:
            start = f"{path}/{prefix}" if path else prefix
            found = {name: info for name, info in found.items() if name.startswith(start)}
        return dict(sorted(found.items())) if detail else sorted(found)
