"""An fsspec file system, for `gossipcache://NAME?tag=TAG` URLs in pandas, pyarrow, zarr and others.

It is registered through an entry point in `pyproject.toml`. The node decides whether
`gossipcache://dataset/part-1` is a task, or the file `part-1` in the directory task `dataset`.
"""

import errno
import io
import os
import shutil
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from glob import has_magic
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from fsspec.callbacks import DEFAULT_CALLBACK, Callback
from fsspec.compression import compr
from fsspec.core import get_compression
from fsspec.implementations.local import make_path_posix
from fsspec.utils import stringify_path

from gossipcache.client.commands.batches import import_files
from gossipcache.client.commands.export.command import build_export_request
from gossipcache.client.commands.export.fetching import get_scratch_directory
from gossipcache.client.commands.folder_listing import is_marker, require_complete
from gossipcache.client.commands.import_.source_modes import find_inherited_mask, read_stream_mask
from gossipcache.client.commands.new_directories import make_directory
from gossipcache.client.commands.prefix_delete import delete_entries
from gossipcache.client.fsspec.batches import ByteRange, read_paths
from gossipcache.client.fsspec.copies import CopyPlan, CopyPlanner, CopyStep
from gossipcache.client.fsspec.deletes import DeletePlanner
from gossipcache.client.fsspec.entries import list_entries
from gossipcache.client.fsspec.errors import (
    translate_errors,
    translate_write_errors,
)
from gossipcache.client.fsspec.folders import FolderMarkers, ParentPath
from gossipcache.client.fsspec.globs import match_pattern
from gossipcache.client.fsspec.listing import (
    FileInfo,
    StrictFileSystem,
    build_info,
    build_prefix_info,
)
from gossipcache.client.fsspec.mixed_reads import (
    ParquetFooters,
    note_directory,
    note_version,
    require_same_directories,
)
from gossipcache.client.fsspec.paths import (
    check_file_path,
    join_tag,
    move_slash_behind_tag,
    refuse_tag,
    split_tag,
)
from gossipcache.client.fsspec.readers import CacheableFile, FileReader
from gossipcache.client.fsspec.writers import (
    AppendWriter,
    CompressedWriter,
    FileWriter,
    log_warnings,
)
from gossipcache.client.library.arguments import to_absolute_path
from gossipcache.client.library.cache import Cache
from gossipcache.client.library.file import read_range
from gossipcache.client.transport.api import ControlClient
from gossipcache.client.transport.deadline import Deadline
from gossipcache.errors import EntryNotFound, GossipcacheError, PartialFailure
from gossipcache.model.modes import derive_folder_mask, split_mask
from gossipcache.model.results import (
    ClusterEntry,
    ContentResult,
    PrefixDeleteResult,
    ResolveResult,
    StatResult,
)
from gossipcache.model.write_order import has_completion_name
from gossipcache.requests import (
    ContentRequest,
    CopyRequest,
    DeleteRequest,
    ExportRequest,
    ImportRequest,
    ResolveRequest,
    StatRequest,
    TaskQuery,
)
from gossipcache.system.paths import is_dir, make_os_error
lazy from gossipcache.client.commands.folders.copy import EntryCopy, copy_entries
lazy from gossipcache.client.commands.folders.entry_exports import EntryExporter
lazy from gossipcache.client.commands.folders.stat import check_available

BUFFER_BYTES = 2**20
_WRITE_MODES = ("wb", "xb", "ab")


class CacheFileSystem(StrictFileSystem):
    """An fsspec file system backed by the cluster's entries.

    Writing a file replaces the file with that name. See `Cache` for the `home` and `start`
    arguments, `Cache.open` for `whole`, and `Cache.import_file` for `copies`, which applies to
    every file that is written.
    """

    protocol = "gossipcache"
    root_marker = ""

    def __init__(
        self,
        home: str | None = None,
        *,
        start: bool = True,
        whole: bool = False,
        copies: int | None = None,
        **options: Any,
    ) -> None:
        refuse_tag(options)
        super().__init__(**options)
        self._cache = Cache(home, start=start)
        self._whole = whole
        # fsspec passes the value of $FSSPEC_GOSSIPCACHE_COPIES as a string.
        self._copies = None if copies is None else int(copies)
        self._copy_planner = CopyPlanner(self, self._stat, self._connect)
        self._markers = FolderMarkers(self, self._cache, self._copies)
        self._delete_planner = DeletePlanner(self, self._connect)
        self._footers = ParquetFooters()
        self._thread_state = threading.local()

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        """Strip leading slashes too, because some libraries add one."""
        stripped = super()._strip_protocol(path)
        return stripped.lstrip("/") if isinstance(stripped, str) else stripped

    @classmethod
    def _parent(cls, path: str) -> str:
        name, tag = split_tag(cls._strip_protocol(path))
        return ParentPath(join_tag(name.rpartition("/")[0], tag))

    def info(self, path: str, **options: Any) -> FileInfo:
        """Return the size, type, digest, ETag and mtime of `path`, or raise `FileNotFoundError`."""
        refuse_tag(options)
        path = self._strip_protocol(path)
        name, tag = split_tag(path)
        try:
            task = self._look_up(name, tag)
        except FileNotFoundError:
            if name and not self._has_tasks_under(name, tag):
                raise
            return build_prefix_info(path)
        self._footers.note_info(task)
        return build_info(path, task)

    def isfile(self, path: str) -> bool:
        """Return whether `path` is a file, or raise if we cannot find out."""
        path = self._strip_protocol(path)
        self._thread_state.checked_path = path  # pyarrow asks this before each `open`.
        try:
            return self._look_up(*split_tag(path)).kind != "tree"
        except FileNotFoundError:
            return False

    def cat(
        self, path: Any, recursive: bool = False, on_error: str = "raise", **options: Any
    ) -> Any:
        """Return the content of a file, or that of several by path."""
        if isinstance(path, str) and not (has_magic(path) or recursive):
            return super().cat(path, **options)
        with require_same_directories(self._look_up):
            if options:  # A range of each file.
                return super().cat(path, recursive, on_error, **options)
            paths = self.expand_path(path, recursive=recursive)
            if not isinstance(path, list) and paths == [self._strip_protocol(path)]:
                return self.cat_file(paths[0])
            contents = dict(zip(paths, self._read_many(paths), strict=True))
        errors = {key: item for key, item in contents.items() if isinstance(item, Exception)}
        if errors and on_error == "raise":
            raise next(iter(errors.values()))
        if on_error != "return":
            paths = [key for key in paths if key not in errors]
        return {key: contents[key] for key in paths}

    def _read_many(
        self, paths: Sequence[str], ranges: Sequence[ByteRange] | None = None
    ) -> list[bytes | Exception]:
        return read_paths(self._connect(), self._strip_protocol(list(paths)), ranges)

    def cat_ranges(
        self,
        paths: list[str],
        starts: Any,
        ends: Any,
        max_gap: int | None = None,
        on_error: str = "return",
        **options: Any,
    ) -> list[bytes | Exception]:
        """Return a range of each path. All ranges of a file or directory are from one version."""
        refuse_tag(options)
        if max_gap is not None or not isinstance(paths, list):
            return list(super().cat_ranges(paths, starts, ends, max_gap))  # It refuses these.
        if not isinstance(starts, Iterable):
            starts = [starts] * len(paths)
        if not isinstance(ends, Iterable):
            ends = [ends] * len(paths)
        bounds = zip(paths, starts, ends, strict=True)
        results = self._read_many(paths, [(start or None, end) for _, start, end in bounds])
        for result in results:
            if isinstance(result, Exception) and on_error != "return":
                raise result
        return results

    def cat_file(
        self, path: str, start: int | None = None, end: int | None = None, **options: Any
    ) -> bytes:
        """Return the bytes `[start, end)`. Negative offsets count from the end."""
        refuse_tag(options)
        name, tag = split_tag(self._strip_protocol(path))
        first, buffer = start or 0, io.BytesIO()
        is_forward_range = first >= 0 and (end is None or end > first)
        if not name or not is_forward_range:
            # The size and the data must come from the same version.
            with self._open_version(TaskQuery(name, tag)) as file, translate_errors(path):
                return file.read_slice(start, end)
        with translate_errors(path):
            task = TaskQuery(name, tag)
            request = ContentRequest(task, sparse=True, only_if_file=True, fails_fast=True)
            note_directory(read_range(self._connect(), request, buffer.write, first, end), tag)
        return buffer.getvalue()

    def pipe(self, path: Any, value: bytes | None = None, **options: Any) -> None:
        """Write `value` to `path`, or each value of a dict to its key."""
        for target in path if isinstance(path, dict) else [path]:
            check_file_path(target)
        super().pipe(path, value, **options)

    def pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **options: Any) -> None:
        """Write `value` to `path`. Of concurrent calls with `mode="create"`, only one succeeds."""
        with self.open(path, _to_open_mode(mode), **options) as file:
            file.write(value)

    def put(
        self,
        lpath: Any,
        rpath: Any,
        recursive: bool = False,
        callback: Callback = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        mode: str = "overwrite",
        **options: Any,
    ) -> None:
        """Import local files, each under a name of its own. A folder's newest file comes last.

        Folders have no modes, so each file is closed as far as its directories up to `lpath` are.
        """
        refuse_tag(options)
        pairs: list[tuple[str, str]] = []
        target = move_slash_behind_tag(rpath)
        super().put(lpath, target, recursive, maxdepth=maxdepth, on_pair=pairs.append, **options)
        is_single = isinstance(lpath, str | os.PathLike)
        self._put_paths(pairs, mode, make_path_posix(stringify_path(lpath)) if is_single else None)
        _report_transfers(callback, [(*pair, pair[0]) for pair in pairs])

    def put_file(
        self,
        lpath: str,
        rpath: str,
        callback: Callback = DEFAULT_CALLBACK,
        mode: str = "overwrite",
        on_pair: Callable[[tuple[str, str]], None] | None = None,
        **options: Any,
    ) -> None:
        """Import the local file `lpath` as `rpath`. See `pipe_file` for `mode`.

        `put` passes `on_pair`, which gets the two paths instead.
        """
        refuse_tag(options)
        if on_pair is not None:
            on_pair((lpath, rpath))
            return
        self._put_paths([(lpath, rpath)], mode, None)
        _report_size(callback, lpath)

    def _put_paths(self, pairs: Sequence[tuple[str, str]], mode: str, root: str | None) -> None:
        directories = {lpath for lpath, _ in pairs if is_dir(lpath)}
        files = [pair for pair in pairs if pair[0] not in directories]
        for _, rpath in files:
            check_file_path(rpath)
        self._put_files(files, _to_open_mode(mode), root)
        for lpath, rpath in pairs:  # Before the files, this would mark the parents too.
            if lpath in directories and not os.listdir(lpath):
                self.makedirs(rpath)

    def _put_files(self, files: list[tuple[str, str]], open_mode: str, root: str | None) -> None:
        files.sort(key=lambda pair: (has_completion_name(pair[1]), os.stat(pair[0]).st_mtime_ns))
        imports: list[ImportRequest] = []
        masks: dict[str, int] = {}
        for lpath, rpath in files:
            if (directory := os.path.dirname(lpath)) not in masks:
                masks[directory] = find_inherited_mask(Path(lpath), Path(root or lpath))
            mask = masks[directory]
            if open_mode == "xb" or self._intrans:
                self._stream_file(lpath, rpath, open_mode, mask)
            else:
                imports.append(self._build_import(lpath, rpath, mask))
        client = self._connect_alone()
        outcomes = import_files(client, imports, may_open=False, is_whole=True)
        results = list(zip(imports, outcomes, strict=True))
        # A last file that was left out is not the cause.
        results.sort(key=lambda item: isinstance(item[1], PartialFailure))
        for request, outcome in results:
            if isinstance(outcome, GossipcacheError):
                task = TaskQuery(str(request.cid), request.tag)
                with translate_write_errors(self._connect, task):
                    raise outcome
            log_warnings(outcome)

    def _stream_file(self, lpath: str, rpath: str, open_mode: str, mask: int) -> None:
        with open(lpath, "rb") as file, self.open(rpath, open_mode) as copy:
            mask |= read_stream_mask(file.fileno())
            copy.record_mode(os.fstat(file.fileno()).st_mode, mask=mask)
            shutil.copyfileobj(file, copy, BUFFER_BYTES)

    def _build_import(self, lpath: str, rpath: str, mask: int) -> ImportRequest:
        name, tag = split_tag(self._strip_protocol(rpath))
        return ImportRequest(
            to_absolute_path(lpath),
            name,
            tag,
            copies=self._copies,
            replace=True,
            strict=True,
            spares_directory=True,
            **split_mask(mask),
        )

    def get_file(
        self, rpath: str, lpath: Any = None, callback: Callback = DEFAULT_CALLBACK, **options: Any
    ) -> None:
        """Download the file `rpath`. If `lpath` is a path, this is an export."""
        refuse_tag(options)
        if not isinstance(lpath, str | os.PathLike):
            super().get_file(rpath, lpath, callback, **options)
            return
        name, tag = split_tag(self._strip_protocol(rpath))
        found = self._resolve_for_get(name, tag)
        if found is None:
            _make_folder_directory(lpath, self._list_tasks_under(name, tag).values())
            return
        if found.kind == "tree":
            make_directory(os.fspath(lpath), found.mask)
            return
        if found.origin != "cache":  # An export would wait for a lost holder to return.
            self._stat(name, tag)
        os.makedirs(os.path.dirname(os.path.abspath(lpath)), exist_ok=True)
        with translate_errors(rpath):
            size = self._cache.export(name, lpath, tag, overwrite=True).size
        callback.set_size(size)
        callback.relative_update(size)

    def _resolve_for_get(self, name: str, tag: str) -> ResolveResult | None:
        """Return None for a prefix of other names, or raise `FileNotFoundError`."""
        if not name:
            return None
        request = ResolveRequest(
            TaskQuery(name, tag), top_names=True, linger=False, fails_fast=True
        )
        try:
            with translate_errors(join_tag(name, tag)):
                found = self._connect().send(request)
        except FileNotFoundError:
            if not self._has_tasks_under(name, tag):
                raise
            return None
        if found.path or found.kind == "tree":
            directory = name.removesuffix(f"/{found.path}") if found.path else name
            note_version(directory, tag, found.version)
        return found

    def get(
        self,
        rpath: Any,
        lpath: Any,
        recursive: bool = False,
        callback: Callback = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **options: Any,
    ) -> None:
        """Download the files that `rpath` matches to `lpath`.

        Raises:
            ValueError: If they do not fit below `lpath`, each at a path of its own.
            Conflict: If a directory entry is replaced meanwhile, so that its files may be mixed.
        """
        refuse_tag(options)
        lpath = lpath if isinstance(lpath, list) else make_path_posix(stringify_path(lpath))
        with require_same_directories(self._look_up):
            sources, targets = self._copy_planner.pair_paths(
                rpath, lpath, recursive, maxdepth, is_dir
            )
            if isinstance(lpath, str):
                self._copy_planner.check_local_targets(os.path.abspath(lpath), sources, targets)
            self._get_files(sources, targets, callback)

    def _get_files(self, sources: list[str], targets: list[Any], callback: Callback) -> None:
        """Export the listed files together, after the directories and the files inside them."""
        listed = self._copy_planner.list_paths(sources)
        counts = Counter(targets)
        requests: dict[ClusterEntry, ExportRequest] = {}
        others = []
        for source, target in zip(sources, targets, strict=True):
            name, tag = split_tag(self._strip_protocol(source))
            entry = listed.find(name, tag)
            if not isinstance(target, str | os.PathLike) or counts[target] > 1 or entry in requests:
                others.append((source, target))
            elif entry is not None and entry.kind != "tree":
                output = os.fspath(target)
                requests[entry] = build_export_request(TaskQuery(name, tag), output, overwrite=True)
            elif entry is None and (entries := listed.list_below(name, tag)):
                _make_folder_directory(target, entries)
            else:
                others.append((source, target))
        for source, target in sorted(others, key=lambda pair: has_completion_name(pair[0])):
            self.get_file(source, target)
        if requests:
            for directory in {request.path.parent for request in requests.values()}:
                os.makedirs(directory, exist_ok=True)
            client = self._connect_alone()
            with translate_errors(sources[0]):
                check_available(client, list(requests))  # An export would wait for a lost holder.
                EntryExporter(client, os.urandom(8).hex()).export(requests)
        _report_transfers(callback, list(zip(sources, targets, targets, strict=True)))

    def cp_file(self, path1: str, path2: str, **options: Any) -> None:
        """Copy the file `path1` to the name `path2`."""
        refuse_tag(options)
        check_file_path(path2)
        self.copy([path1], [path2])

    def copy(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        on_error: str | None = None,
        **options: Any,
    ) -> None:
        """Copy what `path1` matches. Only files that are copied out of a directory are read.

        Files that have disappeared are skipped if `on_error` is "ignore", which is the default for
        a recursive copy.
        """
        refuse_tag(options)
        on_error = on_error or ("ignore" if recursive else "raise")
        ignored = () if on_error == "raise" else (FileNotFoundError,)
        with require_same_directories(self._look_up):
            paths = self._copy_planner.pair_paths(path1, path2, recursive, maxdepth, self.isdir)
            keep_directories = recursive and maxdepth is None
            plan = self._copy_planner.plan_copy(
                *paths, keep_directories=keep_directories, ignored=ignored
            )
            self._run_copies(plan, move=False, ignored=ignored)

    def mv(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        **options: Any,
    ) -> None:
        """Rename the entries that `path1` matches. Only a pattern needs `recursive`.

        The base class copies and then deletes `path1`, including anything that it did not copy.
        """
        refuse_tag(options)
        self._run_copies(self._copy_planner.plan_move(path1, path2, recursive, maxdepth), move=True)

    def _run_copies(
        self, plan: CopyPlan, *, move: bool, ignored: tuple[type[OSError], ...] = ()
    ) -> None:
        copies = []
        for step in plan.steps:
            request = _build_copy_request(step, move=move)
            if isinstance(step.task, ClusterEntry) and step.target[0]:
                copies.append(EntryCopy(step.task, request))
                continue
            with suppress(*ignored), translate_errors(step.task.name):
                self._copy_alone(step, request)
        if not copies:
            return
        client = self._connect_alone()
        existing = list_entries(client, (copy.request.to_name for copy in copies))
        for source, request in copies:
            found = existing.find(request.to_name, request.destination.tag)
            if found is not None and found.kind == "tree" != source.kind:
                raise make_os_error(errno.EISDIR, request.to_name)
        with translate_errors(copies[0].source.name):
            copy_entries(
                client,
                copies,
                existing.entries,
                self._cache._open_checkouts(),
                is_degraded=plan.is_degraded,
            )

    def _copy_alone(self, step: CopyStep, request: CopyRequest) -> None:
        if step.member:
            # Only an export has the file's permissions, without which the copy could be more open.
            with TemporaryDirectory(dir=get_scratch_directory()) as directory:
                path = os.path.join(directory, "file")
                self.get_file(join_tag(f"{step.task.name}/{step.member}", step.task.tag), path)
                self.put_file(path, join_tag(*step.target))
        elif step.target[0] or not step.is_marker:
            with translate_write_errors(self._connect, request.destination):
                self._connect().send(request)
        elif request.move:  # The root has no marker.
            self._markers.delete(step.task.name.removesuffix("/"), step.task.tag)

    def _connect(self) -> ControlClient:
        return self._cache._start_call(None)

    def _connect_alone(self) -> ControlClient:
        """Return a client for a command that aborts it when it is interrupted."""
        return self._cache._clone()._start_call(None)

    def mkdir(self, path: str, create_parents: bool = True, **options: Any) -> None:
        """Do what `makedirs` does. As in S3, a folder needs no parent."""
        refuse_tag(options)
        self.makedirs(path)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        """Create a folder and its parents. As in S3, it is no error if it exists."""
        if not isinstance(path, ParentPath):
            self._markers.make_folders(self._strip_protocol(path))

    def rmdir(self, path: str) -> None:
        """Delete an empty folder."""
        self._markers.remove_folder(self._strip_protocol(path))

    def rm(
        self, path: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any
    ) -> None:
        """Delete entries on all nodes, including those under `path` if `recursive`.

        A directory task can only be deleted as a whole, so `maxdepth` spares it. Nothing is deleted
        if one of the paths is missing or cannot be deleted.
        """
        refuse_tag(options)
        self._delete(self._delete_planner.plan(path, recursive=recursive, maxdepth=maxdepth))

    def rm_file(self, path: str) -> None:
        """Delete one file on all nodes. `path` is not a pattern."""
        self._delete(self._delete_planner.plan_file(path))

    def _delete(self, plan: PrefixDeleteResult) -> None:
        if not plan.deleted:
            return
        with translate_errors(plan.deleted[0].name):
            result = delete_entries(
                self._connect_alone(), plan, self._cache._open_checkouts(), is_strict=True
            )
            # Nobody would see that these have stayed, because they were written since the listing.
            for entry in result.kept:
                with suppress(EntryNotFound):  # Another client may have been faster.
                    self._cache._delete(
                        DeleteRequest(TaskQuery(entry.name, entry.tag), strict=True)
                    )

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

    def open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: Any = None,
        compression: str | None = None,
        **options: Any,
    ) -> Any:
        """Open a file as fsspec does, except that closing a compressed one publishes it."""
        if mode[:1] in ("w", "x", "a"):
            check_file_path(path)
        method = get_compression(path, compression)
        if method is None or mode not in _WRITE_MODES:
            return super().open(path, mode, block_size, cache_options, method, **options)
        file = super().open(path, mode, **options)
        return CompressedWriter(compr[method](file, mode="a" if mode == "ab" else "w"), file)

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        autocommit: bool = True,
        **options: Any,
    ) -> io.BufferedIOBase:
        refuse_tag(options)
        if mode in _WRITE_MODES:
            return self._open_writer(path, mode, autocommit=autocommit)
        if mode != "rb":
            raise NotImplementedError(f"invalid mode: {mode!r}\nhint: use 'rb', 'wb', 'xb' or 'ab'")
        is_checked = vars(self._thread_state).pop("checked_path", None) == path
        file = self._open_version(TaskQuery(*split_tag(path)))
        return FileReader(
            self, path, file, self._footers, block_size=block_size, may_reuse_footer=is_checked
        )

    def _reopen(
        self, path: str, found: ContentResult, position: int, block_size: int
    ) -> FileReader:
        """Open a file that was pickled. Footers that others have read here do not concern it."""
        _, tag = split_tag(path)
        task = TaskQuery(found.name, tag, blob_id=found.blob_id)
        file = self._open_version(task, found.path or None)
        file.seek(position)
        return FileReader(
            self, path, file, ParquetFooters(), block_size=block_size, may_reuse_footer=False
        )

    def _open_version(self, task: TaskQuery, member: str | None = None) -> CacheableFile:
        if not task.cid:
            raise make_os_error(errno.ENOENT, task.cid)
        deadline = Deadline()
        request = ContentRequest(
            task, member, sparse=not self._whole, only_if_file=True, fails_fast=True
        )
        with translate_errors(join_tag(task.cid, task.tag)):
            file = CacheableFile(partial(self._cache._connect, deadline), deadline, request)
        note_directory(file.found, task.tag)
        return file

    def _open_writer(self, path: str, mode: str, *, autocommit: bool) -> FileWriter:
        is_exclusive = mode == "xb"
        # This only fails early. The node checks again, atomically, when the file is closed.
        if is_exclusive and self.exists(path):
            raise make_os_error(errno.EEXIST, path)
        file = self._cache._open_writer(
            *split_tag(path),
            Deadline(),
            is_exclusive=is_exclusive,
            copies=self._copies,
            autocommit=autocommit,
            writer_type=AppendWriter if mode == "ab" else FileWriter,
        )
        assert isinstance(file, FileWriter)
        file.attach(self, path, mode)
        return file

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

    def _has_tasks_under(self, name: str, tag: str) -> bool:
        """Return whether any name starts with `name/`, without listing the others."""
        prefix = f"{name}/"
        for page in self._connect().iter_cluster_task_pages(prefix):
            if any(task.tag == tag for task in page.entries):
                return True
            require_complete(page, prefix)
        return False

    def _list_tasks_under(self, name: str, tag: str) -> dict[str, ClusterEntry]:
        """Return the entries whose names start with `name/`, by relative name."""
        prefix = f"{name}/" if name else ""
        tasks = require_complete(self._connect().list_cluster_tasks(prefix), prefix)
        return {task.name.removeprefix(prefix): task for task in tasks if task.tag == tag}


def _build_copy_request(step: CopyStep, *, move: bool) -> CopyRequest:
    task, (name, tag) = step
    return CopyRequest(
        TaskQuery(task.name, task.tag),
        f"{name}/" if step.is_marker else name,
        tag,
        replace=True,
        move=move,
        strict=True,
        spares_directory=True,
    )


def _make_folder_directory(path: Any, entries: Iterable[ClusterEntry]) -> None:
    masks = (entry.mask for entry in entries if not is_marker(entry))
    make_directory(os.fspath(path), derive_folder_mask(masks))


def _report_transfers(callback: Callback, transfers: Sequence[tuple[str, Any, Any]]) -> None:
    """Report finished transfers. Each has a source, a target, and the local one of the two."""
    if callback is DEFAULT_CALLBACK:
        return
    callback.set_size(len(transfers))
    for source, target, local_path in callback.wrap(transfers):
        with callback.branched(source, target) as child:
            _report_size(child, local_path)


def _report_size(callback: Callback, path: Any) -> None:
    if isinstance(path, str | os.PathLike) and os.path.isfile(path):
        callback.set_size(size := os.path.getsize(path))
        callback.relative_update(size)


def _to_open_mode(mode: str) -> str:
    """Translate the `mode` of `pipe_file` and `put_file` to that of `open`."""
    if mode not in ("create", "overwrite"):
        raise ValueError(f"invalid mode: {mode!r}\nhint: use 'create' or 'overwrite'")
    return "xb" if mode == "create" else "wb"
