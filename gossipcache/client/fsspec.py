"""`gossipcache://CID?tag=TAG` for pandas, pyarrow, dask, zarr and all others that use fsspec.

fsspec finds `CacheFileSystem` by the entry point in `pyproject.toml`. A path names a task, or a
file in a folder: `gossipcache://dataset/part-1` is the task of this name, or else the file `part-1`
of the folder `dataset`.
"""

from __future__ import annotations

import errno
import io
import logging
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any
from urllib.parse import unquote

from fsspec.spec import AbstractFileSystem

from gossipcache.client.cache import Cache
from gossipcache.errors import TaskNotFound, TimedOut, UsageError
from gossipcache.model.results import ClusterTask, StatResult

BUFFER_BYTES = 2**20

_log = logging.getLogger("gossipcache.fsspec")


class CacheFileSystem(AbstractFileSystem):  # type: ignore[misc]  # fsspec has no types
    """The tasks of the cluster as files. A new file replaces the task with the same name."""

    protocol = "gossipcache"
    root_marker = ""

    def __init__(
        self, home: str | None = None, *, start: bool = True, whole: bool = False, **options: Any
    ) -> None:
        """`home`, `start`: see `Cache`. `whole`: see `Cache.open`."""
        super().__init__(**options)
        self._cache = Cache(home, start=start)
        self._whole = whole
        self._known_directories: set[tuple[str, str]] = set()
        """The cids and tags of folders that were read. Their files are looked for there first."""

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        """Some libraries put a `/` before the name."""
        stripped = super()._strip_protocol(path)
        return stripped.lstrip("/") if isinstance(stripped, str) else stripped

    def ls(self, path: str, detail: bool = True, **_options: Any) -> list[Any]:
        """The files and folders in `path`, a folder or the beginning of names up to a `/`."""
        path = self._strip_protocol(path)
        base, tag = _split_tag(path)
        sizes: dict[str, int] = {}
        with suppress(FileNotFoundError):
            task, member = self._resolve(base, tag)
            sizes = self._file_sizes(task, member)
            if "" in sizes:
                return [_file_info(path, task, sizes[""]) if detail else path]
        sizes = self._task_sizes_under(base, tag) | sizes
        if not sizes and base:
            raise FileNotFoundError(path)
        entries: dict[str, dict[str, Any]] = {}
        for name, size in sizes.items():
            first, _, rest = name.partition("/")
            full = f"{path}/{first}" if path else first
            kind = "directory" if rest else "file"
            entries.setdefault(full, {"name": full, "size": 0 if rest else size, "type": kind})
        return [entries[name] if detail else name for name in sorted(entries)]

    def info(self, path: str, **_options: Any) -> dict[str, Any]:
        """The size and type of `path`, and for a task its digest. Raises `FileNotFoundError`."""
        path = self._strip_protocol(path)
        name, tag = _split_tag(path)
        directory = {"name": path, "size": 0, "type": "directory"}
        try:
            task, member = self._resolve(name, tag)
        except FileNotFoundError:
            if name and not self._task_sizes_under(name, tag):
                raise
            return directory
        sizes = self._file_sizes(task, member)
        if "" in sizes:
            return _file_info(path, task, sizes[""])
        if member and not sizes:
            raise FileNotFoundError(path)
        return directory | {"digest": task.digest}

    def ukey(self, path: str) -> str:
        """Changes with the content, and with that of the whole folder if `path` is in one. fsspec's
        file cache compares it."""
        name, tag = _split_tag(self._strip_protocol(path))
        try:
            task, member = self._resolve(name, tag)
        except FileNotFoundError:
            return str(self.info(path))
        return f"{task.digest}/{member}"

    def cat_file(
        self, path: str, start: int | None = None, end: int | None = None, **_options: Any
    ) -> bytes:
        """The bytes from `start` to before `end`. Negative places count from the end."""
        if (start or 0) < 0 or (end or 0) < 0:
            # One open file, so that the size and the bytes belong to the same version.
            with self._open(self._strip_protocol(path)) as file, _map_not_found(path):
                start, end, _step = slice(start, end).indices(file.seek(0, os.SEEK_END))
                file.seek(start)
                return file.read(max(0, end - start))
        name, tag = _split_tag(self._strip_protocol(path))
        task, member = self._resolve(name, tag)
        first = start or 0
        count = None if end is None else max(0, end - first)
        with _map_not_found(path):
            return self._cache.read(task.cid, tag, path=member or None, offset=first, count=count)

    def put_file(self, lpath: str, rpath: str, **_options: Any) -> None:
        """Imports a file."""
        if os.path.isdir(lpath):
            return  # fsspec puts the files in it one by one
        name, tag = _split_tag(self._strip_protocol(rpath))
        self._cache.import_file(lpath, name, tag, replace=True)

    def cp_file(self, path1: str, path2: str, **_options: Any) -> None:
        """Gives the content another name too."""
        if self.isdir(path1):
            return  # fsspec copies the files in it one by one
        with self.open(path1) as source, self.open(path2, "wb") as copy:
            while part := source.read(BUFFER_BYTES):
                copy.write(part)

    def mkdir(self, path: str, create_parents: bool = True, **_options: Any) -> None:
        """Nothing: a folder is there as long as something is in it."""

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        """Nothing; see `mkdir`."""

    def rmdir(self, path: str) -> None:
        """Nothing; see `mkdir`."""

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        """Deletes tasks on all nodes; with `recursive` also those below `path`. A file in a folder
        cannot be deleted alone. Raises `FileNotFoundError`."""
        paths = [path] if isinstance(path, str) else path
        for target in [match for pattern in paths for match in self._expand_glob(pattern)]:
            name, tag = _split_tag(self._strip_protocol(target))
            cids = [task.cid for task in self._list_tasks(name) if task.tag == tag]
            selected = [cid for cid in cids if cid == name or (recursive and cid[len(name)] == "/")]
            if not selected:
                raise FileNotFoundError(target)
            for cid in selected:
                self._cache.delete(cid, tag)

    def rm_file(self, path: str) -> None:
        """See `rm`."""
        self.rm(path)

    def expand_path(
        self, path: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any
    ) -> list[str]:
        """As in fsspec, which takes the `?` of a tag for a pattern."""
        paths = [path] if isinstance(path, str) else list(path)
        tagged = {
            self._strip_protocol(item) for item in paths if "?tag=" in item and "*" not in item
        }
        expanded = {self.info(item)["name"] for item in tagged}
        if recursive:
            for item in tagged:
                expanded |= set(self.find(item, maxdepth=maxdepth, withdirs=True))
        if others := [item for item in paths if self._strip_protocol(item) not in tagged]:
            expanded |= set(super().expand_path(others, recursive, maxdepth, **options))
        return sorted(expanded)

    def _expand_glob(self, path: str) -> list[str]:
        return list(self.glob(path)) if "*" in path else [path]

    def _open(
        self, path: str, mode: str = "rb", autocommit: bool = True, **_options: Any
    ) -> io.BufferedIOBase:
        name, tag = _split_tag(path)
        if mode in ("wb", "xb"):
            is_new = mode == "xb"
            return _StagedUpload(self._cache, name, tag, is_new=is_new, autocommit=autocommit)
        if mode != "rb":
            raise UsageError(f"the cache has no mode {mode!r}", "use rb, wb or xb")
        task, member = self._resolve(name, tag)
        with _map_not_found(path):
            return self._cache.open(task.cid, tag, path=member or None, whole=self._whole)

    def _resolve(self, name: str, tag: str) -> tuple[StatResult, str]:
        """Splits `whole` into a task and, for a folder, the path inside. Raises
        `FileNotFoundError`."""
        parts = name.split("/")
        cuts = sorted(
            range(len(parts), 0, -1),
            key=lambda cut: ("/".join(parts[:cut]), tag) not in self._known_directories,
        )
        cause = None
        for cut in cuts:
            cid, member = "/".join(parts[:cut]), "/".join(parts[cut:])
            if not cid:
                continue
            try:
                task = self._cache.stat(cid, tag)
            except TaskNotFound as error:
                if not member:
                    cause = error
                continue
            if task.kind != "file":
                self._known_directories.add((cid, tag))
                return task, member
            if not member:
                return task, member
        path = name if not tag else f"{name}?tag={tag}"
        raise FileNotFoundError(errno.ENOENT, str(cause or "no such task"), path)

    def _file_sizes(self, task: StatResult, member: str) -> dict[str, int]:
        """The sizes of the files at `inner` in a task, by their paths from there on. "" is the file
        that stands at `inner` itself."""
        if task.kind == "file":
            return {"": task.size}
        files = self._cache.files(task.cid, task.tag)
        start = f"{member}/" if member else ""
        return {
            file.path[len(start) :]: file.size
            for file in files
            if file.path == member or file.path.startswith(start)
        }

    def _list_tasks(self, prefix: str) -> tuple[ClusterTask, ...]:
        """List the tasks under `prefix`. Raises `TimedOut` if the list may be incomplete."""
        listing = self._cache.list_all(prefix)
        if listing.silent:
            names = ", ".join(node.name for node in listing.silent)
            raise TimedOut(
                f"cannot list {prefix!r}: the schedulers {names} do not respond",
                "see `gossipcache members`, and try again when they are back",
            )
        return listing.tasks

    def _task_sizes_under(self, name: str, tag: str) -> dict[str, int]:
        """The sizes of all tasks whose names begin with `whole` and a `/`, by the rest of them."""
        prefix = f"{name}/" if name else ""
        tasks = self._list_tasks(prefix)
        return {task.cid.removeprefix(prefix): task.size for task in tasks if task.tag == tag}


class _StagedUpload(io.BufferedRandom):
    """A file that is being written. `close` imports the content, unless a transaction does that."""

    def __init__(self, cache: Cache, cid: str, tag: str, *, is_new: bool, autocommit: bool) -> None:
        descriptor, self._path = tempfile.mkstemp(prefix="gossipcache-")
        super().__init__(io.FileIO(descriptor, "w+b"), BUFFER_BYTES)
        self._cache, self._cid, self._tag = cache, cid, tag
        self._if_digest = "none" if is_new else None
        self._autocommit = autocommit
        self._error_at_open = sys.exc_info()[1]

    def close(self) -> None:
        """Imports the content, or drops it if an error ends the `with` block: fsspec closes a file
        without a word about that. Raises the errors of `Cache.import_file`."""
        if self.closed:
            return
        error = sys.exc_info()[1]
        try:
            super().close()
        except BaseException:
            self.discard()
            raise
        if error is not None and error is not self._error_at_open:
            # A file that is closed in an `except` block looks the same. There the error goes no
            # further, so the user has to be told here.
            _log.warning("%r was not imported, since an error came: %r", self._cid, error)
            self.discard()
        elif self._autocommit:
            self.commit()

    def commit(self) -> None:
        """Imports the content, unless it was dropped. A transaction of fsspec calls this."""
        if not os.path.exists(self._path):
            return
        try:
            self._cache.import_file(
                self._path,
                self._cid,
                self._tag,
                link=True,
                replace=self._if_digest is None,
                if_digest=self._if_digest,
            )
        finally:
            self.discard()

    def discard(self) -> None:
        """Drops the content."""
        with suppress(FileNotFoundError):
            os.unlink(self._path)


def _file_info(path: str, task: StatResult, size: int) -> dict[str, Any]:
    info = {"name": path, "size": size, "type": "file"}
    return info | {"digest": task.digest} if task.kind == "file" else info


@contextmanager
def _map_not_found(path: str) -> Iterator[None]:
    """Libraries look for the missing files of their formats by `FileNotFoundError`."""
    try:
        yield
    except TaskNotFound as error:
        raise FileNotFoundError(errno.ENOENT, error.message, path) from error


def _split_tag(path: str) -> tuple[str, str]:
    """The name of the task, with the path in it if it is a folder, and the tag."""
    name, separator, rest = path.partition("?tag=")
    tag, _, member = rest.partition("/")
    return (f"{name}/{member}" if member else name), unquote(tag) if separator else ""
