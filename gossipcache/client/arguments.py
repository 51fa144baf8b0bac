"""The arguments of the library, for one file or many, and the results of many."""

from __future__ import annotations

import io
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import IO, TYPE_CHECKING, Any, Generic, TypeVar, Union

from gossipcache.client.exports import get_umask
from gossipcache.errors import GossipcacheError, UsageError, WrongType
from gossipcache.home.directory import Home, absolute_path, can_create_directory
from gossipcache.home.directory import resolve_home as chosen_home
from gossipcache.model.results import ExportResult, ImportResult
from gossipcache.requests import ExportRequest, ImportRequest, TaskQuery

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

AnyPath = str | os.PathLike[str]
AnyContent = Union["ReadableBuffer", IO[bytes], Iterable["ReadableBuffer"]]
"""Content that is no file on disk: `bytes` or any other buffer, an open binary file, or buffers."""
CHUNK_BYTES = 2**20
"""What is read of a file at once, and how much of small parts is sent at once."""
COALESCE_BELOW_BYTES = 64 * 1024
MAX_PENDING_REQUESTS = 10_000
"""How many files are asked for in one exchange with the node; more are never in memory."""

T = TypeVar("T")
R = TypeVar("R", ImportResult, ExportResult)
Importable = AnyPath | tuple[AnyPath, str] | ImportRequest
"""A path, a path with a cid, or a request with all options of `import`."""
Exportable = tuple[str, AnyPath] | ExportRequest
"""A cid with the output path, or a request with all options of `export`."""


def home_of(home: AnyPath | None) -> Home:
    """The home given, that of `GOSSIPCACHE_HOME`, or this user's own."""
    return chosen_home(None if home is None else os.fspath(home))


def find_checkout_root(home: Home) -> Path:
    """Where `Cache.get` keeps its outputs. If the user chose the home, they are on the disk of the
    home, so that they can be hard links."""
    # Hosts must not share outputs, because each node prunes them according to its own store.
    if home.is_default and not home.is_per_host:
        import platformdirs

        with suppress(RuntimeError):  # neither HOME nor an entry in the list of users
            directory = platformdirs.user_cache_dir("gossipcache", appauthor=False)
            if can_create_directory(directory):
                return Path(directory)
    return home.checkouts_path


def to_absolute_path(path: AnyPath) -> PurePath:
    """`path` from the root on; `~` is the user's folder, and links are kept. Raises `WrongType`."""
    if not isinstance(path, str | os.PathLike):
        raise WrongType(
            f"the path is of type {type(path).__name__}", "give a path; import_bytes takes content"
        )
    return PurePath(absolute_path(os.path.expanduser(path)))


def iter_content_chunks(content: AnyContent) -> Iterator[ReadableBuffer]:
    """`content` as buffers of bytes, of which small ones are put together. A file is read from its
    present place on. Raises `WrongType`, for an item of an iterable only when its turn comes."""
    if isinstance(content, str):
        raise WrongType("the content is a str", "encode the text; import_file takes a path")
    if isinstance(content, os.PathLike):
        raise WrongType("the content is a path", "give the path to import_file")
    if isinstance(content, io.TextIOBase):
        raise WrongType("the content is a file in text mode", 'open the file with mode "rb"')
    view = _as_byte_view(content)
    if view is not None:
        return iter((view,))
    read = getattr(content, "read", None)
    if callable(read):
        return _coalesce_chunks(_iter_file_chunks(content, read))
    if isinstance(content, Iterable) and not isinstance(content, Mapping):
        return _coalesce_chunks(map(_require_byte_view, content))
    raise WrongType(
        f"the content is of type {type(content).__name__}",
        "give bytes, as from pickle.dumps, or another buffer, a file, or an iterable of buffers",
    )


def _as_byte_view(value: object) -> memoryview | None:
    """The bytes of a buffer in the order of its items, copied only if they do not stand in one
    piece; None for what is no buffer."""
    try:
        view = memoryview(value)  # type: ignore[arg-type]
    except TypeError:
        return None
    except (ValueError, BufferError) as error:  # as numpy does for dates
        raise WrongType(
            f"the {type(value).__name__} does not give its bytes ({error})",
            "convert it to bytes first",
        ) from error
    if "O" in "".join(view.format.split(":")[::2]):  # names of fields stand between colons
        raise WrongType(
            f"the {type(value).__name__} holds Python objects", "pickle it, or choose a plain type"
        )
    if not view.c_contiguous:
        return memoryview(view.tobytes())
    with suppress(TypeError, ValueError):
        return view.cast("B")
    from pickle import PickleBuffer  # it knows items of any format, which `cast` does not

    # Not from `view`: CPython can crash when it collects an exported memoryview in a cycle.
    return PickleBuffer(value).raw()  # type: ignore[arg-type]


def _require_byte_view(chunk: object) -> memoryview:
    view = _as_byte_view(chunk)
    if view is None:
        raise WrongType(
            f"the content has a part of type {type(chunk).__name__}",
            "give bytes or parts that are bytes, as from pickle.dumps",
        )
    return view


def _iter_file_chunks(file: Any, read: Callable[[int], object]) -> Iterator[memoryview]:
    is_first = True
    while True:
        chunk = read(CHUNK_BYTES)
        if isinstance(chunk, str):
            raise WrongType("the file gives text", 'open the file with mode "rb"')
        if chunk is None:
            raise WrongType("the file has no bytes yet", "open the file in blocking mode")
        view = _require_byte_view(chunk)
        if not view:
            if is_first:
                _check_not_at_end(file)
            return
        is_first = False
        yield view


def _check_not_at_end(file: Any) -> None:
    """Raise `UsageError` if `file` returned no bytes only because it is positioned at its end."""
    # We do not seek to find the size, because a compressed stream would be read twice.
    with suppress(AttributeError, OSError):
        if file.seekable() and (offset := file.tell()):
            raise UsageError(
                f"cannot import the stream: it is positioned at its end (offset {offset})",
                "call seek(0) on it first",
            )


def _coalesce_chunks(chunks: Iterable[memoryview]) -> Iterator[ReadableBuffer]:
    """`parts` in order, the small ones put together: one message for each line would be slow."""
    pending = bytearray()
    for chunk in chunks:
        is_small = len(chunk) < COALESCE_BELOW_BYTES
        if is_small:
            pending += chunk
        if len(pending) >= CHUNK_BYTES or (pending and not is_small):
            yield pending
            pending = bytearray()
        if not is_small:
            yield chunk
    yield pending


@dataclass(frozen=True, slots=True)
class BatchResult(Generic[R]):
    """The result or the error of one of many imports or exports."""

    path: PurePath
    """Its file, as an absolute path."""
    result: R | None
    error: GossipcacheError | None

    def get(self) -> R:
        """The result. Raises the error."""
        if self.error is not None:
            raise self.error
        assert self.result is not None
        return self.result


def to_import_requests(files: Iterable[Importable]) -> Iterator[ImportRequest]:
    """What each of `files` asks for."""
    for file in files:
        if isinstance(file, ImportRequest):
            yield file
        elif isinstance(file, tuple):
            yield ImportRequest(to_absolute_path(file[0]), file[1])
        else:
            yield ImportRequest(to_absolute_path(file))


def build_export_request(task: TaskQuery, path: AnyPath, **options: Any) -> ExportRequest:
    """The request of this process to export `task` to `path`. `options` are fields of
    `ExportRequest`."""
    absolute, umask = to_absolute_path(path), get_umask()
    requires_directory = os.fspath(path).endswith("/")
    return ExportRequest(
        task, absolute, umask=umask, requires_directory=requires_directory, **options
    )


def to_export_requests(
    tasks: Iterable[Exportable], *, overwrite: bool, sync: bool
) -> Iterator[ExportRequest]:
    """What each of `tasks` asks for."""
    for task in tasks:
        if isinstance(task, ExportRequest):
            yield task
        else:
            yield build_export_request(TaskQuery(task[0]), task[1], overwrite=overwrite, sync=sync)


def split_into_batches(items: Iterable[T]) -> Iterator[list[T]]:
    """Cuts `items` into batches, in order. Items are read only when they are needed."""
    batch: list[T] = []
    for item in items:
        batch.append(item)
        if len(batch) == MAX_PENDING_REQUESTS:
            yield batch
            batch = []
    if batch:
        yield batch
