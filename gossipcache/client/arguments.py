"""The arguments of the library, for one file or many, and the results of many."""

from __future__ import annotations

import io
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import IO, TYPE_CHECKING, Any, Generic, TypeVar, Union

from gossipcache.client.exports import own_umask
from gossipcache.errors import GossipcacheError, UsageError, WrongType
from gossipcache.home.directory import Home, absolute_path, can_be_made
from gossipcache.home.directory import home_of as chosen_home
from gossipcache.model.results import ExportResult, ImportResult
from gossipcache.requests import ExportRequest, ImportRequest, TaskQuery

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

AnyPath = str | os.PathLike[str]
AnyContent = Union["ReadableBuffer", IO[bytes], Iterable["ReadableBuffer"]]
"""Content that is no file on disk: `bytes` or any other buffer, an open binary file, or buffers."""
PART_BYTES = 2**20
"""What is read of a file at once, and how much of small parts is sent at once."""
SMALL_PART_BYTES = 64 * 1024
BATCH_ENTRIES = 10_000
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


def outputs_of(home: Home) -> Path:
    """Where `Cache.get` keeps its outputs. If the user chose the home, they are on the disk of the
    home, so that they can be hard links."""
    # Hosts must not share outputs, because each node prunes them according to its own store.
    if home.is_default and not home.is_per_host:
        import platformdirs

        with suppress(RuntimeError):  # neither HOME nor an entry in the list of users
            folder = platformdirs.user_cache_dir("gossipcache", appauthor=False)
            if can_be_made(folder):
                return Path(folder)
    return home.outputs_path


def absolute(path: AnyPath) -> PurePath:
    """`path` from the root on; `~` is the user's folder, and links are kept. Raises `WrongType`."""
    if not isinstance(path, str | os.PathLike):
        raise WrongType(
            f"the path is of type {type(path).__name__}", "give a path; import_bytes takes content"
        )
    return PurePath(absolute_path(os.path.expanduser(path)))


def content_parts(content: AnyContent) -> Iterator[ReadableBuffer]:
    """`content` as buffers of bytes, of which small ones are put together. A file is read from its
    present place on. Raises `WrongType`, for an item of an iterable only when its turn comes."""
    if isinstance(content, str):
        raise WrongType("the content is a str", "encode the text; import_file takes a path")
    if isinstance(content, os.PathLike):
        raise WrongType("the content is a path", "give the path to import_file")
    if isinstance(content, io.TextIOBase):
        raise WrongType("the content is a file in text mode", 'open the file with mode "rb"')
    whole = _buffer(content)
    if whole is not None:
        return iter((whole,))
    read = getattr(content, "read", None)
    if callable(read):
        return _gathered(_file_parts(content, read))
    if isinstance(content, Iterable) and not isinstance(content, Mapping):
        return _gathered(map(_part, content))
    raise WrongType(
        f"the content is of type {type(content).__name__}",
        "give bytes, as from pickle.dumps, or another buffer, a file, or an iterable of buffers",
    )


def _buffer(value: object) -> memoryview | None:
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


def _part(part: object) -> memoryview:
    found = _buffer(part)
    if found is None:
        raise WrongType(
            f"the content has a part of type {type(part).__name__}",
            "give bytes or parts that are bytes, as from pickle.dumps",
        )
    return found


def _file_parts(file: Any, read: Callable[[int], object]) -> Iterator[memoryview]:
    is_first = True
    while True:
        part = read(PART_BYTES)
        if isinstance(part, str):
            raise WrongType("the file gives text", 'open the file with mode "rb"')
        if part is None:
            raise WrongType("the file has no bytes yet", "open the file in blocking mode")
        found = _part(part)
        if not found:
            if is_first:
                _check_not_at_end(file)
            return
        is_first = False
        yield found


def _check_not_at_end(file: Any) -> None:
    """Raise `UsageError` if `file` returned no bytes only because it is positioned at its end."""
    # We do not seek to find the size, because a compressed stream would be read twice.
    with suppress(AttributeError, OSError):
        if file.seekable() and (offset := file.tell()):
            raise UsageError(
                f"cannot import the stream: it is positioned at its end (offset {offset})",
                "call seek(0) on it first",
            )


def _gathered(parts: Iterable[memoryview]) -> Iterator[ReadableBuffer]:
    """`parts` in order, the small ones put together: one message for each line would be slow."""
    small = bytearray()
    for part in parts:
        is_small = len(part) < SMALL_PART_BYTES
        if is_small:
            small += part
        if len(small) >= PART_BYTES or (small and not is_small):
            yield small
            small = bytearray()
        if not is_small:
            yield part
    yield small


@dataclass(frozen=True, slots=True)
class Ended(Generic[R]):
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


def import_requests(files: Iterable[Importable]) -> Iterator[ImportRequest]:
    """What each of `files` asks for."""
    for file in files:
        if isinstance(file, ImportRequest):
            yield file
        elif isinstance(file, tuple):
            yield ImportRequest(absolute(file[0]), file[1])
        else:
            yield ImportRequest(absolute(file))


def export_request(task: TaskQuery, path: AnyPath, **options: Any) -> ExportRequest:
    """The request of this process to export `task` to `path`. `options` are fields of
    `ExportRequest`."""
    whole, umask = absolute(path), own_umask()
    for_folder = os.fspath(path).endswith("/")
    return ExportRequest(task, whole, umask=umask, for_folder=for_folder, **options)


def export_requests(
    tasks: Iterable[Exportable], *, overwrite: bool, sync: bool
) -> Iterator[ExportRequest]:
    """What each of `tasks` asks for."""
    for task in tasks:
        if isinstance(task, ExportRequest):
            yield task
        else:
            yield export_request(TaskQuery(task[0]), task[1], overwrite=overwrite, sync=sync)


def cut(items: Iterable[T]) -> Iterator[list[T]]:
    """Cuts `items` into batches, in order. Items are read only when they are needed."""
    batch: list[T] = []
    for item in items:
        batch.append(item)
        if len(batch) == BATCH_ENTRIES:
            yield batch
            batch = []
    if batch:
        yield batch
