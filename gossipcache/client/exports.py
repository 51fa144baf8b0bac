"""Exports a task to a path of the caller.

The node gives the content as an open file, whole and verified. The caller puts it at its place,
with the caller's own rights. So it does not matter which files the node sees.

Pipes, devices and open descriptors are never replaced: the content is written into them.
"""

from __future__ import annotations

import os
import stat
import time
from binascii import a2b_base64
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from importlib import import_module
from pathlib import PurePath
from threading import Thread
from typing import TYPE_CHECKING, Any, BinaryIO

from gossipcache.client.api import (
    COPY_BUFFER_BYTES,
    ControlClient,
    RawProgressCallback,
    task_path,
    task_query_fields,
)
from gossipcache.errors import Conflict, NoSpace, NotPermitted, UsageError, from_os_error
from gossipcache.home.directory import absolute_path
from gossipcache.requests import ExportRequest, FetchRequest

if TYPE_CHECKING:
    from gossipcache.system.filesystem import DiskFile

NO_TIMES_WARNING = (
    "the files have the present time, since their own one is not known: the content came from a"
    " stream, or has too many files"
)
_MAX_SYMLINK_DEPTH = 40


def export(
    client: ControlClient, request: ExportRequest, on_progress: RawProgressCallback | None = None
) -> dict[str, Any]:
    """Writes a task to the path of the request; `-` is stdout. Returns the fields of an
    `ExportResult`.

    Raises the errors of the node, `Conflict`, `UsageError`, `NotPermitted` and `NoSpace`.
    """
    started = time.monotonic()
    target = f"{request.path}/" if request.requires_directory else str(request.path)
    try:
        if (stream := open_output_stream(target, overwrite=request.overwrite)) is not None:
            with open(stream, "wb") as file:
                result, method = _export_to_stream(client, file, request, on_progress), "copy"
                if request.sync and stat.S_ISBLK(os.fstat(stream).st_mode):
                    file.flush()
                    os.fsync(stream)
        else:
            if request.requires_directory or os.path.isdir(target):
                _check_task_is_directory(client, target, request)
            target = absolute_path(target)
            result, method = _export_to_path(client, target, request, on_progress)
    except BrokenPipeError:
        raise
    except OSError as error:
        raise from_os_error(error) from error
    return {
        "path": target,
        "size": result["size"],
        "seconds": time.monotonic() - started,
        "bytes_by_source": {source["node"]: source["size_bytes"] for source in result["sources"]},
        "resumed_bytes": result["resumed_bytes"],
        "digest": result["digest"],
        "sources": result["sources"],
        "warnings": result.get("warnings", []),
        "method": method,
    }


def _export_to_path(
    client: ControlClient,
    path: str,
    request: ExportRequest,
    on_progress: RawProgressCallback | None,
) -> tuple[dict[str, Any], str]:
    """Puts the content at `path`. Returns what the node told, and how the output was made."""
    mounted = _open_for_in_place_overwrite(path, overwrite=request.overwrite)
    if mounted is not None:
        with mounted:
            return _overwrite_in_place(client, mounted, path, request, on_progress), "copy"
    check_destination(path, overwrite=request.overwrite)
    # These modules load while the node works.
    Thread(
        target=import_module, args=("gossipcache.transfer.files.materialize",), daemon=True
    ).start()
    try:
        result, fd = client.fetch(request.fetch_request, on_progress)
    except NoSpace:
        fd = None
    from gossipcache.system.disk import OsDisk, OsFile
    from gossipcache.transfer.files.atomic_write import OutputOptions
    from gossipcache.transfer.files.materialize import ContentFile, open_scratch_output, place

    disk, target, token = OsDisk(), PurePath(path), os.urandom(8).hex()
    with ExitStack() as stack:
        file: DiskFile
        if fd is None:  # The output may go to another disk than that of the store.
            output = stack.enter_context(
                closing(open_scratch_output(disk, target, f"{token}-room"))
            )
            file = stack.enter_context(closing(output.create_scratch_file()))
            result, fd = client.fetch(request.fetch_request, on_progress, file.fileno())
        if fd is not None:
            file = stack.enter_context(closing(OsFile(fd, target)))
        content = ContentFile(
            file,
            result["size"],
            result["listing_size"],
            is_tree=result["digest"].startswith("tree:"),
            is_temporary=fd is None,
            executable=result["executable"],
            times=a2b_base64(result["times"]),
            verified_mtime_ns=result["verified_mtime_ns"],
        )
        # The owner of a linked file could change the output later.
        is_owned = fd is None or os.fstat(fd).st_uid == os.geteuid()
        link, options = result["may_link"] and is_owned, OutputOptions.from_request(request)
        method = place(disk, content, target, options, token=token, link=link)
    if request.times and not content.times:
        result["warnings"] = [*result["warnings"], NO_TIMES_WARNING]
    return result, method


def _content_query(request: ExportRequest) -> dict[str, object]:
    """What the control API has to know to find and read the content."""
    limits = {"local": request.local, "timeout_s": request.timeout_s}
    return task_query_fields(request.task) | limits


def _check_task_is_directory(client: ControlClient, target: str, request: ExportRequest) -> None:
    """Raises `Conflict` if the task is a file, before its content is fetched. `target` is a folder,
    or ends with a slash: like `cp`, an export writes no file to `folder/`."""
    if (
        client.call("GET", task_path(request.task.cid), query=_content_query(request))["kind"]
        == "file"
    ):
        from gossipcache.system.disk import OsDisk
        from gossipcache.transfer.files.atomic_write import check_not_directory

        check_not_directory(OsDisk(), PurePath(absolute_path(target)))
        raise Conflict(
            f"there is no folder {target}, and the task is a file",
            f"make the folder first, or leave out the slash: -O {target.rstrip('/')}",
        )


def check_destination(path: str, *, overwrite: bool) -> None:
    """Raises errors that can be found before the content is fetched."""
    directory = path if os.path.isdir(path) else os.path.dirname(path)
    if not os.path.isdir(directory):
        if os.path.lexists(directory):
            raise UsageError(f"{directory} is not a folder", "name another output")
        raise UsageError(f"the folder {directory} does not exist", "make it first")
    if directory != path and os.path.lexists(path) and not overwrite:
        raise Conflict(
            f"{path} exists", "add --overwrite to replace this file, or name another output"
        )
    if not os.access(directory, os.W_OK | os.X_OK, effective_ids=True):
        raise NotPermitted(
            f"{directory} cannot be written to",
            "check the owner and mode of this folder, or name another output",
        )


def get_umask() -> int:
    """The umask of this process."""
    with suppress(OSError), open("/proc/self/status", encoding="ascii", errors="replace") as status:
        for line in status:
            if line.startswith("Umask:"):
                return int(line.split()[1], 8)
    umask = os.umask(0o077)  # other threads would see this umask for a moment
    os.umask(umask)
    return umask


def is_stdout(target: str) -> bool:
    """Whether what is written to `target` goes to this process's stdout."""
    try:
        return target == "-" or os.path.samestat(os.stat(target), os.fstat(1))
    except OSError:
        return False


def is_regular_destination(path: str) -> bool:
    """Whether `path` is a place for a file or folder: no pipe, device or open descriptor."""
    may_be_descriptor = path.startswith(("/dev/", "/proc/")) or os.path.islink(path)
    if may_be_descriptor and _resolve_fd_path(path) is not None:
        return False
    try:
        mode = os.stat(path).st_mode
    except OSError:
        return True
    return stat.S_ISREG(mode) or stat.S_ISDIR(mode)


def _export_to_stream(
    client: ControlClient,
    file: BinaryIO,
    request: ExportRequest,
    on_progress: RawProgressCallback | None,
) -> dict[str, Any]:
    """Writes the content, a folder as a tar archive. Returns what the node told."""
    path = task_path(request.task.cid, "content")
    try:
        content = client.stream_content(
            path, query=_content_query(request), on_progress=on_progress
        )
    except NoSpace:  # of the node's store; nothing has been written yet
        from gossipcache.system.disk import OsFile
        from gossipcache.transfer.files.materialize import check_unmodified

        result, fd = _fetch_to_file(client, _unlinked_fetch_request(request), on_progress)
        size = 0
        with closing(OsFile(fd, request.path)) as source:
            for part in _iter_content(source, result):
                file.write(part)
                size += len(part)
            check_unmodified(source, result["verified_mtime_ns"])
        return result | {"size": size}
    with content:
        file.writelines(content)
        return content.finish()


def _overwrite_in_place(
    client: ControlClient,
    file: BinaryIO,
    path: str,
    request: ExportRequest,
    on_progress: RawProgressCallback | None,
) -> dict[str, Any]:
    """Replaces the bytes of an open file. This cannot be taken back. So the node first gets and
    verifies all of the content."""
    from gossipcache.system.disk import OsFile
    from gossipcache.transfer.files.atomic_write import overwrite_in_place
    from gossipcache.transfer.files.materialize import check_unmodified

    result, fd = _fetch_to_file(client, _unlinked_fetch_request(request), on_progress)
    with closing(OsFile(fd, PurePath(path))) as content:
        if result["digest"].startswith("tree:"):
            raise Conflict(f"{path} is a file, and the task is a folder", "name another output")
        with closing(OsFile(os.dup(file.fileno()), PurePath(path))) as output:
            overwrite_in_place(content, output, sync=request.sync)
        check_unmodified(content, result["verified_mtime_ns"])
    return result


def _fetch_to_file(
    client: ControlClient, request: FetchRequest, on_progress: RawProgressCallback | None
) -> tuple[dict[str, Any], int]:
    """The whole content in an open file, which the caller closes, and what the node told."""
    try:
        result, fd = client.fetch(request, on_progress)
        assert fd is not None
    except NoSpace:
        with open_scratch_file() as scratch:
            result, fd = client.fetch(request, on_progress, scratch.fileno())
            if fd is None:
                fd = os.dup(scratch.fileno())
    return result, fd


def _unlinked_fetch_request(request: ExportRequest) -> FetchRequest:
    """Asks for the content, and for no link to it."""
    return FetchRequest(request.task, local=request.local, timeout_s=request.timeout_s)


def open_scratch_file() -> BinaryIO:
    """A temporary file without a name, for content that has no other place."""
    import tempfile

    # In /tmp, large content would often lie in memory.
    return tempfile.TemporaryFile(dir=os.environ.get("TMPDIR") or "/var/tmp", buffering=0)


def _iter_content(file: DiskFile, result: dict[str, Any]) -> Iterator[bytes]:
    """The content in `file` as a stream."""
    if not result["listing_size"]:
        yield from _iter_range(file, 0, result["size"])
        return
    from gossipcache.transfer.files.listing import decode_listing
    from gossipcache.transfer.files.tar import VirtualTar

    listing = decode_listing(file.read_at(0, result["listing_size"]))
    archive = VirtualTar(listing, result["listing_size"])
    for part in archive.iter_range(0, archive.size):
        if isinstance(part, bytes):
            yield part
        else:
            yield from _iter_range(file, part.offset, part.size)


def _iter_range(file: DiskFile, start: int, size: int) -> Iterator[bytes]:
    end = start + size
    for offset in range(start, end, COPY_BUFFER_BYTES):
        yield file.read_at(offset, min(COPY_BUFFER_BYTES, end - offset))


def open_output_stream(target: str, *, overwrite: bool) -> int | None:
    """A new descriptor that writes into `target`; `-` is stdout. None for a place for a file or
    folder. Raises `UsageError`, and `Conflict` for a disk without `overwrite`."""
    if target != "-" and is_regular_destination(target):
        return None
    descriptor = 1 if target == "-" else _resolve_fd_path(target)
    if descriptor is not None:
        try:
            # The same open file: what was written to it before stays.
            return os.dup(descriptor)
        except OSError as error:
            raise UsageError(f"{target} is not open", "name another output") from error
    mode = os.stat(target).st_mode
    if stat.S_ISSOCK(mode):
        raise UsageError(f"{target} is a socket", "name a file, a folder or a pipe")
    if stat.S_ISBLK(mode) and not overwrite:
        raise Conflict(f"{target} is a disk", "add --overwrite to replace what is on it")
    return _open_checking_type(target, os.O_WRONLY, stat.S_IFMT(mode))


def _resolve_fd_path(path: str) -> int | None:
    """The number of the open descriptor that `path` names, as /dev/stdout and /dev/fd/3 do."""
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


def _open_for_in_place_overwrite(path: str, *, overwrite: bool) -> BinaryIO | None:
    """The file at `path`, if it is to be overwritten in a folder that this user cannot write to.

    So a single file can be mounted into a container whose other files are read-only. The file stays
    open during the export: the owner of the folder could put a link to another file there.
    """
    directory = os.path.dirname(path)
    if not overwrite or os.access(directory, os.W_OK, effective_ids=True):
        return None
    if os.path.islink(path) or not os.path.isfile(path):
        return None
    return open(_open_checking_type(path, os.O_RDWR | os.O_NOFOLLOW, stat.S_IFREG), "r+b")


def _open_checking_type(path: str, flags: int, file_type: int) -> int:
    """A descriptor of what stands at `path`. Raises `Conflict` if that is of another `kind`."""
    descriptor = os.open(path, flags | os.O_CLOEXEC | os.O_NOCTTY)
    if stat.S_IFMT(os.fstat(descriptor).st_mode) != file_type:
        os.close(descriptor)
        raise Conflict(f"something else was put at {path} just now", "run it again")
    return descriptor
