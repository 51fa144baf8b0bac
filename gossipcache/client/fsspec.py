"""An fsspec file system, for `gossipcache://NAME?tag=TAG` URLs in pandas, pyarrow, zarr and others.

It is registered through an entry point in `pyproject.toml`. `gossipcache://dataset/part-1` is the
task with that name or, failing that, the file `part-1` in the directory task `dataset`.
"""

from __future__ import annotations

import errno
import io
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from fsspec.callbacks import DEFAULT_CALLBACK, Callback
from fsspec.spec import AbstractFileSystem

from gossipcache.client.cache import Cache
from gossipcache.client.file import TaskWriter
from gossipcache.client.prefix_delete import list_all_or_fail
from gossipcache.errors import Conflict, NoSpace, NotPermitted, TaskNotFound
from gossipcache.model.results import ClusterTask, StatResult

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

BUFFER_BYTES = 2**20


class CacheFileSystem(AbstractFileSystem):  # type: ignore[misc]  # fsspec has no types
    """An fsspec file system backed by the cluster's tasks.

    Writing a file replaces the task with that name. See `Cache` for the `home` and `start`
    arguments, and `Cache.open` for `whole`.
    """

    protocol = "gossipcache"
    root_marker = ""

    def __init__(
        self, home: str | None = None, *, start: bool = True, whole: bool = False, **options: Any
    ) -> None:
        super().__init__(**options)
        self._cache = Cache(home, start=start)
        self._whole = whole
        self._known_directories: set[tuple[str, str]] = set()
        """The (cid, tag) of the directory tasks seen so far, which `_resolve` tries first."""

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        """Strip leading slashes too, because some libraries add one."""
        stripped = super()._strip_protocol(path)
        return stripped.lstrip("/") if isinstance(stripped, str) else stripped

    def ls(self, path: str, detail: bool = True, **_options: Any) -> list[Any]:
        """List the children of `path`, which is a directory task or a prefix of task names."""
        path = self._strip_protocol(path)
        base, tag = _split_tag(path)
        sizes: dict[str, int] = {}
        with suppress(FileNotFoundError):
            task, member = self._resolve_path(base, tag)
            sizes = self._get_file_sizes(task, member)
            if "" in sizes:
                return [_build_file_info(path, task, sizes[""]) if detail else path]
        sizes = self._get_task_sizes_under(base, tag) | sizes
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
        """Return the size, type and digest of `path`, or raise `FileNotFoundError`."""
        path = self._strip_protocol(path)
        name, tag = _split_tag(path)
        directory = {"name": path, "size": 0, "type": "directory"}
        try:
            task, member = self._resolve_path(name, tag)
        except FileNotFoundError:
            if name and not self._get_task_sizes_under(name, tag):
                raise
            return directory
        sizes = self._get_file_sizes(task, member)
        if "" in sizes:
            return _build_file_info(path, task, sizes[""])
        if member and not sizes:
            raise FileNotFoundError(path)
        return directory | {"digest": task.digest}

    def exists(self, path: str, **_options: Any) -> bool:
        """Return whether `path` exists. Unlike the base class, raise if we cannot find out."""
        try:
            self.info(path)
        except FileNotFoundError:
            return False
        return True

    def ukey(self, path: str) -> str:
        """Return a key for fsspec's file cache that changes whenever the containing task does."""
        name, tag = _split_tag(self._strip_protocol(path))
        try:
            task, member = self._resolve_path(name, tag)
        except FileNotFoundError:
            return str(self.info(path))
        return f"{task.digest}/{member}"

    def cat_file(
        self, path: str, start: int | None = None, end: int | None = None, **_options: Any
    ) -> bytes:
        """Return the bytes `[start, end)`. Negative offsets count from the end."""
        if (start or 0) < 0 or (end or 0) < 0:
            # Use a single open file, so that the size and the data come from the same version.
            with self._open(self._strip_protocol(path)) as file, _translate_errors(path):
                start, end, _step = slice(start, end).indices(file.seek(0, os.SEEK_END))
                file.seek(start)
                return file.read(max(0, end - start))
        name, tag = _split_tag(self._strip_protocol(path))
        task, member = self._resolve_file(name, tag)
        first = start or 0
        count = None if end is None else max(0, end - first)
        with _translate_errors(path):
            return self._cache.read(task.cid, tag, path=member or None, offset=first, count=count)

    def pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **options: Any) -> None:
        """Write `value` to `path`. Of concurrent calls with `mode="create"`, only one succeeds."""
        with self.open(path, _to_open_mode(mode), **options) as file:
            file.write(value)

    def put_file(
        self,
        lpath: str,
        rpath: str,
        callback: Callback = DEFAULT_CALLBACK,
        mode: str = "overwrite",
        **_options: Any,
    ) -> None:
        """Import the local file `lpath` as `rpath`. See `pipe_file` for `mode`."""
        if os.path.isdir(lpath):
            return  # fsspec calls us again for each file in it.
        open_mode, size = _to_open_mode(mode), os.path.getsize(lpath)
        callback.set_size(size)
        if open_mode == "xb" or self._intrans:
            with open(lpath, "rb") as file, self.open(rpath, open_mode) as copy:
                shutil.copyfileobj(file, copy, BUFFER_BYTES)
        else:
            name, tag = _split_tag(self._strip_protocol(rpath))
            with _translate_errors(rpath):
                self._cache.import_file(lpath, name, tag, replace=True)
        callback.relative_update(size)

    def cp_file(self, path1: str, path2: str, **_options: Any) -> None:
        """Copy the file `path1` to the name `path2`. Only a file in a directory task is read."""
        if self.isdir(path1):
            return  # fsspec calls us again for each file in it.
        source, member = self._resolve_path(*_split_tag(self._strip_protocol(path1)))
        if member:
            with self.open(path1) as file, self.open(path2, "wb") as copy:
                shutil.copyfileobj(file, copy, BUFFER_BYTES)
            return
        name, tag = _split_tag(self._strip_protocol(path2))
        with _translate_errors(path1):
            self._cache.copy(source.cid, name, source.tag, to_tag=tag, replace=True)

    def mv(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        **options: Any,
    ) -> None:
        """Rename a task, or copy and then delete whatever else `path1` matches."""
        if isinstance(path1, str) and isinstance(path2, str) and maxdepth is None:
            source, tag = _split_tag(self._strip_protocol(path1))
            name, to_tag = _split_tag(self._strip_protocol(path2))
            if (source, tag) == (name, to_tag):
                return
            is_rename = not path2.endswith("/") and not self.isdir(path2)
            if is_rename and source and self._cache.exists(source, tag):
                with _translate_errors(path1):
                    self._cache.move(source, name, tag, to_tag=to_tag, replace=True)
                return
        super().mv(path1, path2, recursive, maxdepth, **options)

    def mkdir(self, path: str, create_parents: bool = True, **_options: Any) -> None:
        """Do nothing, because directories exist implicitly, as in an object store."""

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        """Do nothing; see `mkdir`."""

    def rmdir(self, path: str) -> None:
        """Do nothing; see `mkdir`."""

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        """Delete tasks on all nodes, including those under `path` if `recursive`.

        A single file in a directory task cannot be deleted. Raises `FileNotFoundError` if no task
        matches.
        """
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
        """Delete one task on all nodes."""
        self.rm(path)

    def expand_path(
        self, path: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any
    ) -> list[str]:
        """Expand globs and directories, without treating the `?` of `?tag=` as a wildcard."""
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
            is_exclusive = mode == "xb"
            # This only fails early. The node checks again, atomically, when the file is closed.
            if is_exclusive and self.exists(path):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
            return self._cache._open_writer(
                name, tag, is_exclusive=is_exclusive, autocommit=autocommit, writer_type=_FileWriter
            )
        if mode != "rb":
            raise NotImplementedError(f"invalid mode: {mode!r}\nhint: use 'rb', 'wb' or 'xb'")
        task, member = self._resolve_file(name, tag)
        with _translate_errors(path):
            file = self._cache.open(task.cid, tag=tag, path=member or None, whole=self._whole)
        file.size = file.seek(0, os.SEEK_END)  # type: ignore[attr-defined]  # fsspec reads it
        file.seek(0)
        return file

    def _resolve_file(self, name: str, tag: str) -> tuple[StatResult, str]:
        """Resolve a path for reading, and reject a directory, which the node would send as tar."""
        task, member = self._resolve_path(name, tag)
        if task.kind == "tree" and not member:
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), name)
        return task, member

    def _resolve_path(self, name: str, tag: str) -> tuple[StatResult, str]:
        """Split `name` into a task and the path within it, or raise `FileNotFoundError`."""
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
        raise FileNotFoundError(errno.ENOENT, str(cause or os.strerror(errno.ENOENT)), path)

    def _get_file_sizes(self, task: StatResult, member: str) -> dict[str, int]:
        """Return the sizes of the files under `member`, by relative path.

        If `member` is itself a file, its key is the empty string.
        """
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
        return list_all_or_fail(self._cache._ensure_node(), prefix)

    def _get_task_sizes_under(self, name: str, tag: str) -> dict[str, int]:
        """Return the sizes of the tasks whose names start with `name/`, by relative name."""
        prefix = f"{name}/" if name else ""
        tasks = self._list_tasks(prefix)
        return {task.cid.removeprefix(prefix): task.size for task in tasks if task.tag == tag}


class _FileWriter(TaskWriter):
    """A `TaskWriter` that raises the built-in exceptions."""

    def write(self, buffer: ReadableBuffer, /) -> int:
        with self._translate_errors():
            return super().write(buffer)

    def commit(self) -> None:
        with self._translate_errors():
            super().commit()

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            with _translate_errors(str(self.name)):
                yield
        except Conflict as error:
            if self._request.replace or error.code != Conflict.code:
                raise
            raise FileExistsError(errno.EEXIST, error.message, self.name) from error


def _to_open_mode(mode: str) -> str:
    """Translate the `mode` of `pipe_file` and `put_file` to that of `open`."""
    if mode not in ("create", "overwrite"):
        raise ValueError(f"invalid mode: {mode!r}\nhint: use 'create' or 'overwrite'")
    return "xb" if mode == "create" else "wb"


def _build_file_info(path: str, task: StatResult, size: int) -> dict[str, Any]:
    info = {"name": path, "size": size, "type": "file"}
    return info | {"digest": task.digest} if task.kind == "file" else info


@contextmanager
def _translate_errors(path: str) -> Iterator[None]:
    """Translate our errors to the `OSError` subclasses that libraries expect.

    Timeouts and connection errors are left alone, because fsspec's `walk` and `isdir` would treat
    an `OSError` as a missing path.
    """
    try:
        yield
    except TaskNotFound as error:
        raise FileNotFoundError(errno.ENOENT, error.message, path) from error
    except NotPermitted as error:
        raise PermissionError(errno.EACCES, str(error), path) from error
    except NoSpace as error:
        raise OSError(errno.ENOSPC, str(error), path) from error


def _split_tag(path: str) -> tuple[str, str]:
    """Split `NAME?tag=TAG/MEMBER` into `NAME/MEMBER` and the tag."""
    name, separator, rest = path.partition("?tag=")
    tag, _, member = rest.partition("/")
    return (f"{name}/{member}" if member else name), unquote(tag) if separator else ""
