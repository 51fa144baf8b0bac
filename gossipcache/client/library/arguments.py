"""Validate the library's arguments and convert them to requests and byte streams."""

import io
import os
from collections.abc import Buffer, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import PurePath
from typing import IO, Any
lazy from pickle import PickleBuffer

from gossipcache.client.commands.export.command import build_export_request
from gossipcache.client.commands.import_.sources import check_unique_names, choose_name
from gossipcache.errors import UsageError, WrongType
from gossipcache.home.directory import absolute_path
from gossipcache.requests import ExportRequest, ImportRequest, TaskQuery
from gossipcache.system.os_errors import suppress_failed_call

AnyPath = str | os.PathLike[str]
AnyContent = Buffer | IO[bytes] | Iterable[Buffer]
"""Any buffer such as `bytes`, a binary file object, or an iterable of buffers."""
CHUNK_BYTES = 2**20
"""The size of file reads, and the target size when coalescing small chunks."""
COALESCE_BELOW_BYTES = 64 * 1024

_BINARY_MODE_HINT = 'open the file with mode "rb"'

Importable = AnyPath | tuple[AnyPath, str]
"""A path, or a (path, name) pair."""
Exportable = tuple[str, AnyPath]
"""A (name, output path) pair."""


def to_absolute_path(path: AnyPath) -> PurePath:
    """Expand `~` and make `path` absolute, without resolving symlinks.

    Raises `WrongType` if the argument is not a path.
    """
    return PurePath(absolute_path(_expand_user(path)))


def to_output_path(path: AnyPath) -> str:
    """Expand `~`, and keep "-" from meaning stdout. Raises `WrongType` if it is not a path."""
    text = _expand_user(path)
    return "./-" if text == "-" else text


def _expand_user(path: AnyPath) -> str:
    if not isinstance(path, str | os.PathLike):
        raise WrongType(
            f"invalid path: expected str or os.PathLike, not {type(path).__name__}",
            "pass a path, or use import_bytes() for content in memory",
        )
    return os.path.expanduser(path)


def iter_content_chunks(content: AnyContent) -> Iterator[Buffer]:
    """Return an iterator over `content` as byte buffers, coalescing small ones.

    A file is read from its current position. Raises `WrongType` immediately for unsupported
    content, and during iteration for an unsupported item.
    """
    if isinstance(content, str):
        raise WrongType("invalid content: expected bytes, not str", "encode the text first")
    if isinstance(content, io.TextIOBase):
        raise WrongType("invalid content: the file is in text mode", _BINARY_MODE_HINT)
    view = _as_byte_view(content)
    if view is not None:
        return iter((view,))
    read = getattr(content, "read", None)
    if callable(read):
        return _coalesce_chunks(_iter_file_chunks(content, read))
    if isinstance(content, Iterable) and not isinstance(content, Mapping):
        return _coalesce_chunks(map(require_byte_view, content))
    raise WrongType(
        f"invalid content: expected bytes, not {type(content).__name__}",
        "pass a buffer, a binary file or an iterable of buffers",
    )


def _as_byte_view(value: object) -> memoryview | None:
    """Return a flat byte view of `value`, or None if it does not support the buffer protocol.

    The data is copied only if it is not C-contiguous.
    """
    try:
        view = memoryview(value)  # type: ignore[arg-type]
    except TypeError:
        return None
    except (ValueError, BufferError) as error:  # NumPy raises this for datetime arrays.
        raise WrongType(
            f"cannot convert {type(value).__name__} to bytes: {error}",
            "serialize it first, or convert it to a numeric type",
        ) from error
    if "O" in "".join(view.format.split(":")[::2]):  # Skip field names, which colons enclose.
        raise WrongType(
            f"cannot import an array of Python objects ({type(value).__name__})",
            "serialize it first, for example with pickle.dumps()",
        )
    if not view.c_contiguous:
        return memoryview(view.tobytes())
    with suppress(TypeError, ValueError):
        return view.cast("B")
    # Wrap `value`, not `view`: CPython can crash collecting an exported memoryview in a cycle.
    return PickleBuffer(value).raw()  # type: ignore[arg-type]


def require_byte_view(chunk: object) -> memoryview:
    """Return a flat byte view of `chunk`, or raise `WrongType`."""
    view = _as_byte_view(chunk)
    if view is None:
        raise WrongType(
            f"invalid chunk: expected bytes, not {type(chunk).__name__}",
            "pass buffers, and encode text first",
        )
    return view


def _iter_file_chunks(file: Any, read: Callable[[int], object]) -> Iterator[memoryview]:
    is_first = True
    while True:
        try:
            chunk = read(CHUNK_BYTES)
        except ValueError as error:  # Includes `io.UnsupportedOperation`.
            _raise_if_unreadable(file, error)
            raise
        if isinstance(chunk, str):
            raise WrongType("invalid content: the file is in text mode", _BINARY_MODE_HINT)
        if chunk is None:
            raise WrongType(
                "invalid content: the file is non-blocking", "open the file in blocking mode"
            )
        view = require_byte_view(chunk)
        if not view:
            if is_first:
                _check_not_at_eof(file)
            return
        is_first = False
        yield view


def _raise_if_unreadable(file: Any, cause: ValueError) -> None:
    """Raise `UsageError` if reading `file` failed because it is closed or write-only."""
    if getattr(file, "closed", False):
        raise UsageError("cannot import the file: it is closed", _BINARY_MODE_HINT) from cause
    if isinstance(cause, io.UnsupportedOperation):
        raise UsageError(
            "cannot import the file: it is not open for reading", _BINARY_MODE_HINT
        ) from cause


def _check_not_at_eof(file: Any) -> None:
    """Reject a file that produced no data only because it was already positioned at EOF."""
    # We do not seek to find the size, because a compressed stream would be read twice.
    with suppress_failed_call(AttributeError):
        offset = file.tell() if file.seekable() else 0
        if offset:
            raise UsageError(
                f"cannot import the file: it is already at EOF (offset {offset})",
                "call seek(0) on it first",
            )


def _coalesce_chunks(chunks: Iterable[memoryview]) -> Iterator[Buffer]:
    """Join consecutive small chunks, because sending each one separately would be slow."""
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


def to_import_requests(
    files: Iterable[Importable], *, by_digest: bool, **options: Any
) -> list[ImportRequest]:
    """Convert the items passed to `Cache.import_files` to requests with `options`."""
    _check_is_list(files)
    imports = []
    for file in files:
        if isinstance(file, tuple):
            path = to_absolute_path(file[0])
            name = None if file[1] is None else choose_name(path, file[1], by_digest=False)
        else:
            path = to_absolute_path(file)
            name = choose_name(path, None, by_digest=by_digest)
        imports.append(ImportRequest(path, name, **options))
    if options["replace"]:
        distinct_imports = dict.fromkeys(imports)  # A file may be listed twice.
        check_unique_names(distinct_imports, "pass (path, name) pairs whose names differ")
    return imports


def to_export_requests(
    entries: Iterable[Exportable], tag: str, **options: Any
) -> list[ExportRequest]:
    """Convert the items passed to `Cache.export_files` to requests with `options`."""
    _check_is_list(entries)
    return [
        build_export_request(TaskQuery(name, tag), to_output_path(path), **options)
        for name, path in entries
    ]


def _check_is_list(items: object) -> None:
    # The first item of "/data" would be "/", and a mapping would lose its values.
    if isinstance(items, str | os.PathLike | Mapping):
        raise WrongType(f"invalid batch: expected a list, not {type(items).__name__}")


def check_ttl(ttl_s: float | None) -> None:
    """Raise `UsageError` for 0, which the node would take for "never"."""
    if ttl_s == 0:
        raise UsageError("invalid ttl_s: 0", "pass more than 0, or None to keep the entry")
