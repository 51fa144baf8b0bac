"""Read and write the content of files: fsspec's `open`, `cat` and `pipe`."""

import errno
import io
import operator
import threading
from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import partial
from glob import has_magic
from typing import Any

from fsspec.compression import compr
from fsspec.core import get_compression

from gossipcache.client.fsspec.errors import translate_error, translate_errors
from gossipcache.client.fsspec.listing import StrictFileSystem
from gossipcache.client.fsspec.mixed_reads import (
    ParquetFooters,
    note_directory,
    require_same_directories,
)
from gossipcache.client.fsspec.paths import check_file_path, join_tag, refuse_tag, split_tag
from gossipcache.client.fsspec.readers import CacheableFile, FileReader
from gossipcache.client.fsspec.writers import (
    AppendWriter,
    CompressedWriter,
    FileWriter,
    hold_until_finalized,
)
from gossipcache.client.library.batch_reads import read_files
from gossipcache.client.library.cache import Cache
from gossipcache.client.library.file import read_range
from gossipcache.client.transport.deadline import Deadline
from gossipcache.model.results import ContentResult
from gossipcache.requests import BatchReadRequest, ContentRequest, FileRanges, TaskQuery
from gossipcache.system.paths import make_os_error

ByteRange = tuple[int | None, int | None]
_WHOLE_FILE: ByteRange = (None, None)
_WRITE_MODES = ("wb", "xb", "ab")


class ContentFileSystem(StrictFileSystem):
    """The part of `CacheFileSystem` through which a program reads and writes bytes."""

    def __init__(
        self, cache: Cache, *, whole: bool, copies: int | None, spread: bool, **options: Any
    ) -> None:
        super().__init__(cache, ParquetFooters(), **options)
        self._whole, self._copies, self._spread = whole, copies, spread
        self._thread_state = threading.local()

    def isfile(self, path: str) -> bool:
        """Also remember the path, because pyarrow asks this before each `open`."""
        self._thread_state.checked_path = self._strip_protocol(path)
        return super().isfile(path)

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
        for key, error in errors.items():
            if on_error not in ("raise", "return") or (recursive and self.isdir(key)):
                del contents[key]
            elif on_error == "raise":
                raise error
        return contents

    def _read_many(
        self, paths: Sequence[str], ranges: Sequence[ByteRange] | None = None
    ) -> list[bytes | Exception]:
        """Return the content of each path, or a range of it, using one request for each tag."""
        by_tag: defaultdict[str, dict[str, list[int]]] = defaultdict(dict)
        for position, path in enumerate(paths):
            name, tag = self._split(path)
            by_tag[tag].setdefault(name, []).append(position)
        results: dict[int, bytes | Exception] = {}
        for tag, groups in by_tag.items():
            files = [
                _select_ranges(name, [ranges[at] if ranges else _WHOLE_FILE for at in positions])
                for name, positions in groups.items()
            ]
            outcomes = read_files(self._connect(), BatchReadRequest(tag, fails_fast=True), files)
            for positions, outcome in zip(groups.values(), outcomes, strict=True):
                if isinstance(outcome, list):
                    results.update(zip(positions, outcome, strict=True))
                else:
                    results.update((at, translate_error(outcome, paths[at])) for at in positions)
        return [results[position] for position in range(len(paths))]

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
        name, tag = self._split(path)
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
        with self.open(path, to_open_mode(mode), **options) as file:
            file.write(value)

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
        if mode[:1] not in ("w", "x", "a"):
            return super().open(path, mode, block_size, cache_options, compression, **options)
        check_file_path(path)
        if "b" not in mode:
            text = super().open(path, mode, block_size, cache_options, compression, **options)
            hold_until_finalized(text, text.buffer)
            return text
        method = get_compression(path, compression)
        file = super().open(path, mode, **options)
        if method is None:
            return file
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
            spread=self._spread,
            autocommit=autocommit,
            writer_type=AppendWriter if mode == "ab" else FileWriter,
        )
        assert isinstance(file, FileWriter)
        file.attach(self, path, mode)
        return file


def _select_ranges(name: str, ranges: Sequence[ByteRange]) -> str | FileRanges:
    """Return an item of a batch. Offsets may be integers of NumPy, which JSON lacks."""
    if ranges == [_WHOLE_FILE]:
        return name
    return FileRanges(name, tuple((_to_offset(start), _to_offset(end)) for start, end in ranges))


def _to_offset(value: int | None) -> int | None:
    return None if value is None else operator.index(value)


def to_open_mode(mode: str) -> str:
    """Translate the `mode` of `pipe_file` and `put_file` to that of `open`."""
    if mode not in ("create", "overwrite"):
        raise ValueError(f"invalid mode: {mode!r}\nhint: use 'create' or 'overwrite'")
    return "xb" if mode == "create" else "wb"
