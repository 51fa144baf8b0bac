"""Export to pipes, devices, descriptors and mounted files, which are never replaced."""

import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import BinaryIO

from gossipcache.client.commands.export.call import ExportCall
from gossipcache.client.commands.export.destination import is_stream, resolve_fd_path
from gossipcache.client.commands.export.fetching import (
    FetchedContent,
    build_fetch_request_without_link,
    fetch_content,
    open_scratch_file,
)
from gossipcache.client.transport.deadline import Deadline
from gossipcache.client.transport.responses import COPY_BUFFER_BYTES, ContentStream
from gossipcache.errors import (
    Conflict,
    NodeUnreachable,
    NoSpace,
    ScratchFileRequired,
    TimedOut,
    UsageError,
)
from gossipcache.model.results import (
    ContentResult,
    ExportResult,
    FetchResult,
    FileChange,
)
from gossipcache.requests import (
    ContentRequest,
)
from gossipcache.system.os_errors import failed_call
lazy from gossipcache.client.commands.export.ranges import RangeFetcher
lazy from gossipcache.files.materialize import check_unmodified
lazy from gossipcache.files.rename_transaction import overwrite_in_place
lazy from gossipcache.protocol.listing import decode_listing
lazy from gossipcache.protocol.tar import build_tar
lazy from gossipcache.system.disk import OsFile
lazy from gossipcache.system.filesystem import DiskFile


def open_output_stream(target: str, *, overwrite: bool) -> int | None:
    """Open `target` for writing if it is a pipe, a device, a descriptor or `-` for stdout.

    Returns:
        A new descriptor, or None if `target` is a regular destination.

    Raises:
        UsageError: For a socket or a closed descriptor.
        Conflict: For a block device, unless `overwrite` is set.
    """
    if not is_stream(target):
        return None
    descriptor = 1 if target == "-" else resolve_fd_path(target)
    if descriptor is not None:
        try:
            # Reopening the path would lose the file offset and overwrite earlier output.
            return os.dup(descriptor)
        except failed_call() as error:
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
            "add `overwrite=True` to replace its contents",
        )
    return _open_and_verify_type(target, os.O_WRONLY, stat.S_IFMT(mode))


def export_to_stream(call: ExportCall) -> ExportResult:
    """Write the content to the stream at `request.path`. A directory becomes a tar archive."""
    request = call.request
    target = str(request.path)
    descriptor = open_output_stream(target, overwrite=request.overwrite)
    if descriptor is None:
        raise _make_replaced_error(target)
    try:
        with open(descriptor, "wb") as file:
            download = _write_content(call, file)
            if request.sync and stat.S_ISBLK(os.fstat(descriptor).st_mode):
                file.flush()
                os.fsync(descriptor)
    except failed_call() as error:
        if not error.filename:
            error.filename = "stdout" if target == "-" else target
        raise
    return ExportResult.from_download(download, target, [FileChange("added", target)])


def _write_content(call: ExportCall, file: BinaryIO) -> FetchResult | ContentResult:
    client, request = call.client, call.request
    if not request.path_filter.has_patterns:
        read = ContentRequest(request.task, local=request.local, outlasts_outage=True)
        try:
            stream = client.stream_content(read, on_progress=call.on_progress)
        except NoSpace:
            pass  # The node streams only what it can store, so we buffer the content instead.
        else:
            with stream:
                return _copy_stream(stream, file, client.deadline)
    with _open_verified_content(call) as content:
        file.writelines(_iter_content(content.file, content.result))
    return content.result


def _copy_stream(stream: ContentStream, file: BinaryIO, deadline: Deadline) -> ContentResult:
    has_expired_in_write = False
    try:
        for part in stream:
            had_time = deadline.remaining_s > 0
            file.write(part)
            has_expired_in_write |= had_time and deadline.remaining_s <= 0
        return stream.finish()
    except NodeUnreachable, TimedOut:
        if has_expired_in_write:  # The node gave up while we could not read from it.
            deadline.check("write the output, which is read too slowly")
        raise


@contextmanager
def _open_verified_content(call: ExportCall) -> Iterator[FetchedContent]:
    """Provide the whole content. Raises `IntegrityError` if it is modified during the block."""
    with ExitStack() as stack:
        content = _fetch_verified(call, stack)
        yield content
        check_unmodified(content.file, content.result.verified_mtime_ns)


def _fetch_verified(call: ExportCall, stack: ExitStack) -> FetchedContent:
    if not call.request.path_filter.has_patterns:
        fetch = build_fetch_request_without_link(call.request)
        with suppress(ScratchFileRequired):  # The name is a path inside a directory.
            with suppress(NoSpace):
                return fetch_content(call, fetch, stack)
            scratch = stack.enter_context(open_scratch_file())
            return fetch_content(call, fetch, stack, scratch)
    scratch = stack.enter_context(open_scratch_file())
    result = RangeFetcher(call).copy_selection(scratch)
    return FetchedContent(result, scratch, is_scratch=True)


def _iter_content(file: DiskFile, result: FetchResult) -> Iterator[bytes]:
    """Yield the fetched content in chunks, as a tar archive for a directory."""
    if not result.listing_size:
        yield from _iter_range(file, 0, result.size)
        return
    listing = decode_listing(file.read_at(0, result.listing_size))
    archive = build_tar(listing, listing.list_offsets(result.listing_size, result.leaf_size))
    for part in archive.iter_range(0, archive.size):
        if isinstance(part, bytes):
            yield part
        else:
            yield from _iter_range(file, part.offset, part.size)


def _iter_range(file: DiskFile, start: int, size: int) -> Iterator[bytes]:
    end = start + size
    for offset in range(start, end, COPY_BUFFER_BYTES):
        yield file.read_at(offset, min(COPY_BUFFER_BYTES, end - offset))


def _open_and_verify_type(path: str, flags: int, file_type: int) -> int:
    """Open `path`, and raise `Conflict` if it no longer has the expected `file_type`."""
    descriptor = os.open(path, flags | os.O_CLOEXEC | os.O_NOCTTY)
    if stat.S_IFMT(os.fstat(descriptor).st_mode) != file_type:
        os.close(descriptor)
        raise _make_replaced_error(path)
    return descriptor


def _make_replaced_error(path: str) -> Conflict:
    return Conflict(f"cannot write to {path}: it was replaced during the export", "try again")


def export_in_place(call: ExportCall) -> ExportResult:
    """Overwrite the file at `request.path`.

    This cannot be undone, so all content is fetched and verified first.
    """
    request = call.request
    path = request.path
    # We hold it open throughout, because the directory's owner could replace it with a symlink.
    descriptor = _open_and_verify_type(str(path), os.O_RDWR | os.O_NOFOLLOW, stat.S_IFREG)
    with (
        closing(OsFile(descriptor, path)) as output,
        _open_verified_content(call) as content,
    ):
        if content.result.listing_size:
            raise Conflict(
                f"cannot export a directory to {path}: it is a file",
                "choose a different output path",
            )
        overwrite_in_place(content.file, output, sync=request.sync)
    changes = [FileChange("updated", path.name)]
    return ExportResult.from_download(content.result, str(path), changes, verbose=request.verbose)
