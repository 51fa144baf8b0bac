"""Export to pipes, devices, descriptors and mounted files, which are never replaced."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import TYPE_CHECKING, BinaryIO

from gossipcache.client.api import (
    COPY_BUFFER_BYTES,
    ContentStream,
    ControlClient,
)
from gossipcache.client.export.fetching import (
    FetchedContent,
    NeedsScratchFile,
    build_fetch_request_without_link,
    fetch_from_store,
    fetch_with_scratch_file,
    open_scratch_file,
)
from gossipcache.errors import (
    Conflict,
    NoSpace,
    UsageError,
)
from gossipcache.model.results import (
    ContentResult,
    ExportResult,
    FetchResult,
    FileChange,
    ProgressCallback,
)
from gossipcache.requests import (
    ContentRequest,
    ExportRequest,
)

if TYPE_CHECKING:
    from gossipcache.system.filesystem import DiskFile

_MAX_SYMLINK_DEPTH = 40


def is_stdout(target: str) -> bool:
    """Return whether writing to `target` writes to this process's stdout."""
    try:
        return target == "-" or os.path.samestat(os.stat(target), os.fstat(1))
    except OSError:
        return False


def is_regular_destination(path: str) -> bool:
    """Return whether `path` is missing, a file or a directory, rather than a stream."""
    may_be_descriptor = path.startswith(("/dev/", "/proc/")) or os.path.islink(path)
    if may_be_descriptor and _resolve_fd_path(path) is not None:
        return False
    try:
        mode = os.stat(path).st_mode
    except OSError:
        return True
    return stat.S_ISREG(mode) or stat.S_ISDIR(mode)


def open_output_stream(target: str, *, overwrite: bool) -> int | None:
    """Open `target` for writing if it is a pipe, a device, a descriptor or `-` for stdout.

    Returns:
        A new descriptor, or None if `target` is a regular destination.

    Raises:
        UsageError: For a socket or a closed descriptor.
        Conflict: For a block device, unless `overwrite` is set.
    """
    if target != "-" and is_regular_destination(target):
        return None
    descriptor = 1 if target == "-" else _resolve_fd_path(target)
    if descriptor is not None:
        try:
            # Reopening the path would lose the file offset and overwrite earlier output.
            return os.dup(descriptor)
        except OSError as error:
            raise UsageError(
                f"cannot write to {target}: the descriptor is not open",
                "choose a different output path",
            ) from error
    mode = os.stat(target).st_mode
    if stat.S_ISSOCK(mode):
        raise UsageError(
            f"cannot write to {target}: it is a socket", "choose a file, a directory or a pipe"
        )
    if stat.S_ISBLK(mode) and not overwrite:
        raise Conflict(
            f"cannot write to {target}: it is a block device",
            "add `overwrite` to replace its contents",
        )
    return _open_and_verify_type(target, os.O_WRONLY, stat.S_IFMT(mode))


def _resolve_fd_path(path: str) -> int | None:
    """Return the descriptor that a path such as /dev/stdout or /dev/fd/3 refers to, or None."""
    fd_directory = f"/proc/{os.getpid()}/fd"
    for _ in range(_MAX_SYMLINK_DEPTH):
        directory, name = os.path.split(path)
        directory = os.path.realpath(directory)
        if directory == fd_directory and name.isdigit():
            return int(name)
        path = os.path.join(directory, name)
        if not os.path.islink(path):
            return None
        path = os.path.join(directory, os.readlink(path))
    return None


def export_to_stream(
    client: ControlClient,
    descriptor: int,
    request: ExportRequest,
    on_progress: ProgressCallback | None,
) -> ExportResult:
    """Write the content to `descriptor` and close that. A directory becomes a tar archive."""
    with open(descriptor, "wb") as file:
        download = _write_content(client, file, request, on_progress)
        if request.sync and stat.S_ISBLK(os.fstat(descriptor).st_mode):
            file.flush()
            os.fsync(descriptor)
    target = str(request.path)
    return ExportResult.from_download(download, target, [FileChange("added", target)])


def _write_content(
    client: ControlClient,
    file: BinaryIO,
    request: ExportRequest,
    on_progress: ProgressCallback | None,
) -> FetchResult | ContentResult:
    stream = _start_streaming(client, request, on_progress)
    if not isinstance(stream, NeedsScratchFile):
        with stream:
            file.writelines(stream)
            return stream.finish()
    with _open_verified_content(client, request, on_progress) as content:
        file.writelines(_iter_content(content.file, content.result))
    return content.result


def _start_streaming(
    client: ControlClient, request: ExportRequest, on_progress: ProgressCallback | None
) -> ContentStream | NeedsScratchFile:
    """Ask the node to send the content while it downloads it."""
    if request.path_filter.has_patterns:
        return NeedsScratchFile.SELECTION
    read = ContentRequest(request.task, local=request.local, timeout_s=request.timeout_s)
    try:
        return client.stream_content(read, on_progress=on_progress)
    except NoSpace:
        return NeedsScratchFile.NO_SPACE


@contextmanager
def _open_verified_content(
    client: ControlClient, request: ExportRequest, on_progress: ProgressCallback | None
) -> Iterator[FetchedContent]:
    """Provide the whole content. Raises `IntegrityError` if it is modified during the block."""
    from gossipcache.files.materialize import check_unmodified

    fetch = build_fetch_request_without_link(request)
    with ExitStack() as stack:
        content = fetch_from_store(client, fetch, on_progress, request.path, stack)
        if isinstance(content, NeedsScratchFile):
            scratch = stack.enter_context(open_scratch_file())
            content = fetch_with_scratch_file(
                client, fetch, on_progress, request.path, stack, scratch
            )
        yield content
        check_unmodified(content.file, content.result.verified_mtime_ns)


def _iter_content(file: DiskFile, result: FetchResult) -> Iterator[bytes]:
    """Yield the fetched content in chunks, as a tar archive for a directory."""
    if not result.listing_size:
        yield from _iter_range(file, 0, result.size)
        return
    from gossipcache.protocol.listing import decode_listing
    from gossipcache.protocol.tar import VirtualTar

    listing = decode_listing(file.read_at(0, result.listing_size))
    archive = VirtualTar(listing, result.listing_size, result.leaf_size)
    for part in archive.iter_range(0, archive.size):
        if isinstance(part, bytes):
            yield part
        else:
            yield from _iter_range(file, part.offset, part.size)


def _iter_range(file: DiskFile, start: int, size: int) -> Iterator[bytes]:
    end = start + size
    for offset in range(start, end, COPY_BUFFER_BYTES):
        yield file.read_at(offset, min(COPY_BUFFER_BYTES, end - offset))


def open_for_in_place_overwrite(path: str, *, overwrite: bool) -> BinaryIO | None:
    """Open `path` for overwriting in place if its parent directory is not writable.

    This supports a single file mounted into a read-only container. We hold it open throughout the
    export, because the directory's owner could replace it with a symlink.
    """
    directory = os.path.dirname(path)
    if not overwrite or os.access(directory, os.W_OK, effective_ids=True):
        return None
    if os.path.islink(path) or not os.path.isfile(path):
        return None
    return open(_open_and_verify_type(path, os.O_RDWR | os.O_NOFOLLOW, stat.S_IFREG), "r+b")


def _open_and_verify_type(path: str, flags: int, file_type: int) -> int:
    """Open `path`, and raise `Conflict` if it no longer has the expected `file_type`."""
    descriptor = os.open(path, flags | os.O_CLOEXEC | os.O_NOCTTY)
    if stat.S_IFMT(os.fstat(descriptor).st_mode) != file_type:
        os.close(descriptor)
        raise Conflict(f"cannot write to {path}: it was replaced during the export", "try again")
    return descriptor


def export_in_place(
    client: ControlClient,
    file: BinaryIO,
    request: ExportRequest,
    on_progress: ProgressCallback | None,
) -> ExportResult:
    """Overwrite `file`, which is open at `request.path`.

    This cannot be undone, so all content is fetched and verified first.
    """
    from gossipcache.files.atomic_write import overwrite_in_place
    from gossipcache.system.disk import OsFile

    path = request.path
    with _open_verified_content(client, request, on_progress) as content:
        if content.result.listing_size:
            raise Conflict(
                f"cannot export a directory to {path}: it is a file",
                "choose a different output path",
            )
        with closing(OsFile(os.dup(file.fileno()), path)) as output:
            overwrite_in_place(content.file, output, sync=request.sync)
    changes = [FileChange("updated", path.name)]
    return ExportResult.from_download(content.result, str(path), changes, verbose=request.verbose)
