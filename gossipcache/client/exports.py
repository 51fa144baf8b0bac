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

from gossipcache.client.api import COPY_BYTES, ControlClient, OnProgress, naming, task_path
from gossipcache.errors import Conflict, NoSpace, NotPermitted, UsageError, from_os_error
from gossipcache.home.directory import absolute_path
from gossipcache.requests import ExportRequest, FetchRequest

if TYPE_CHECKING:
    from gossipcache.system.filesystem import DiskFile

NO_TIMES = (
    "the files have the present time, since their own one is not known: the content came from a"
    " stream, or has too many files"
)
_MAX_LINKS = 40


def export(
    client: ControlClient, request: ExportRequest, on_progress: OnProgress | None = None
) -> dict[str, Any]:
    """Writes a task to the path of the request; `-` is stdout. Returns the fields of an
    `ExportResult`.

    Raises the errors of the node, `Conflict`, `UsageError`, `NotPermitted` and `NoSpace`.
    """
    started = time.monotonic()
    target = f"{request.path}/" if request.for_folder else str(request.path)
    try:
        if (stream := open_stream(target, overwrite=request.overwrite)) is not None:
            with open(stream, "wb") as file:
                told, method = _write_stream(client, file, request, on_progress), "copy"
                if request.sync and stat.S_ISBLK(os.fstat(stream).st_mode):
                    file.flush()
                    os.fsync(stream)
        else:
            if request.for_folder or os.path.isdir(target):
                _check_is_folder(client, target, request)
            target = absolute_path(target)
            told, method = _write_path(client, target, request, on_progress)
    except BrokenPipeError:
        raise
    except OSError as error:
        raise from_os_error(error) from error
    return {
        "path": target,
        "size": told["size"],
        "seconds": time.monotonic() - started,
        "bytes_by_source": {one["node"]: one["size_bytes"] for one in told["sources"]},
        "resumed_bytes": told["resumed_bytes"],
        "digest": told["digest"],
        "sources": told["sources"],
        "warnings": told.get("warnings", []),
        "method": method,
    }


def _write_path(
    client: ControlClient, path: str, request: ExportRequest, on_progress: OnProgress | None
) -> tuple[dict[str, Any], str]:
    """Puts the content at `path`. Returns what the node told, and how the output was made."""
    mounted = _only_writable_file(path, overwrite=request.overwrite)
    if mounted is not None:
        with mounted:
            return _write_into(client, mounted, path, request, on_progress), "copy"
    check_place(path, overwrite=request.overwrite)
    # These modules load while the node works.
    Thread(
        target=import_module, args=("gossipcache.transfer.files.materialize",), daemon=True
    ).start()
    try:
        told, number = client.fetch(request.fetch, on_progress)
    except NoSpace:
        number = None
    from gossipcache.system.disk import OsDisk, OsFile
    from gossipcache.transfer.files.atomic_write import OutputOptions
    from gossipcache.transfer.files.materialize import OpenContent, output_beside, place

    disk, target, token = OsDisk(), PurePath(path), os.urandom(8).hex()
    with ExitStack() as stack:
        file: DiskFile
        if number is None:  # The output may go to another disk than that of the store.
            beside = stack.enter_context(closing(output_beside(disk, target, f"{token}-room")))
            file = stack.enter_context(closing(beside.spare_file()))
            told, number = client.fetch(request.fetch, on_progress, file.fileno())
        if number is not None:
            file = stack.enter_context(closing(OsFile(number, target)))
        content = OpenContent(
            file,
            told["size"],
            told["listing_size"],
            is_tree=told["digest"].startswith("tree:"),
            is_own=number is None,
            executable=told["executable"],
            times=a2b_base64(told["times"]),
            verified_mtime_ns=told["verified_mtime_ns"],
        )
        # The owner of a linked file could change the output later.
        is_mine = number is None or os.fstat(number).st_uid == os.geteuid()
        link, how = told["may_link"] and is_mine, OutputOptions.of(request)
        method = place(disk, content, target, how, token=token, link=link)
    if request.times and not content.times:
        told["warnings"] = [*told["warnings"], NO_TIMES]
    return told, method


def _reading(request: ExportRequest) -> dict[str, object]:
    """What the control API has to know to find and read the content."""
    limits = {"local": request.local, "timeout_s": request.timeout_s}
    return naming(request.task) | limits


def _check_is_folder(client: ControlClient, target: str, request: ExportRequest) -> None:
    """Raises `Conflict` if the task is a file, before its content is fetched. `target` is a folder,
    or ends with a slash: like `cp`, an export writes no file to `folder/`."""
    if client.call("GET", task_path(request.task.cid), query=_reading(request))["kind"] == "file":
        from gossipcache.system.disk import OsDisk
        from gossipcache.transfer.files.atomic_write import check_is_no_folder

        check_is_no_folder(OsDisk(), PurePath(absolute_path(target)))
        raise Conflict(
            f"there is no folder {target}, and the task is a file",
            f"make the folder first, or leave out the slash: -O {target.rstrip('/')}",
        )


def check_place(path: str, *, overwrite: bool) -> None:
    """Raises errors that can be found before the content is fetched."""
    folder = path if os.path.isdir(path) else os.path.dirname(path)
    if not os.path.isdir(folder):
        if os.path.lexists(folder):
            raise UsageError(f"{folder} is not a folder", "name another output")
        raise UsageError(f"the folder {folder} does not exist", "make it first")
    if folder != path and os.path.lexists(path) and not overwrite:
        raise Conflict(
            f"{path} exists", "add --overwrite to replace this file, or name another output"
        )
    if not os.access(folder, os.W_OK | os.X_OK, effective_ids=True):
        raise NotPermitted(
            f"{folder} cannot be written to",
            "check the owner and mode of this folder, or name another output",
        )


def own_umask() -> int:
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


def is_ordinary(path: str) -> bool:
    """Whether `path` is a place for a file or folder: no pipe, device or open descriptor."""
    may_be_descriptor = path.startswith(("/dev/", "/proc/")) or os.path.islink(path)
    if may_be_descriptor and _descriptor(path) is not None:
        return False
    try:
        mode = os.stat(path).st_mode
    except OSError:
        return True
    return stat.S_ISREG(mode) or stat.S_ISDIR(mode)


def _write_stream(
    client: ControlClient, file: BinaryIO, request: ExportRequest, on_progress: OnProgress | None
) -> dict[str, Any]:
    """Writes the content, a folder as a tar archive. Returns what the node told."""
    path = task_path(request.task.cid, "content")
    try:
        content = client.content(path, query=_reading(request), on_progress=on_progress)
    except NoSpace:  # of the node's store; nothing has been written yet
        from gossipcache.system.disk import OsFile
        from gossipcache.transfer.files.materialize import check_unmodified

        told, number = _fetch(client, _plain(request), on_progress)
        size = 0
        with closing(OsFile(number, request.path)) as whole:
            for part in _parts(whole, told):
                file.write(part)
                size += len(part)
            check_unmodified(whole, told["verified_mtime_ns"])
        return told | {"size": size}
    with content:
        file.writelines(content)
        return content.finish()


def _write_into(
    client: ControlClient,
    file: BinaryIO,
    path: str,
    request: ExportRequest,
    on_progress: OnProgress | None,
) -> dict[str, Any]:
    """Replaces the bytes of an open file. This cannot be taken back. So the node first gets and
    verifies all of the content."""
    from gossipcache.system.disk import OsFile
    from gossipcache.transfer.files.atomic_write import write_into
    from gossipcache.transfer.files.materialize import check_unmodified

    told, number = _fetch(client, _plain(request), on_progress)
    with closing(OsFile(number, PurePath(path))) as content:
        if told["digest"].startswith("tree:"):
            raise Conflict(f"{path} is a file, and the task is a folder", "name another output")
        with closing(OsFile(os.dup(file.fileno()), PurePath(path))) as output:
            write_into(content, output, sync=request.sync)
        check_unmodified(content, told["verified_mtime_ns"])
    return told


def _fetch(
    client: ControlClient, wanted: FetchRequest, on_progress: OnProgress | None
) -> tuple[dict[str, Any], int]:
    """The whole content in an open file, which the caller closes, and what the node told."""
    try:
        told, number = client.fetch(wanted, on_progress)
        assert number is not None
    except NoSpace:
        with spare_file() as room:
            told, number = client.fetch(wanted, on_progress, room.fileno())
            if number is None:
                number = os.dup(room.fileno())
    return told, number


def _plain(request: ExportRequest) -> FetchRequest:
    """Asks for the content, and for no link to it."""
    return FetchRequest(request.task, local=request.local, timeout_s=request.timeout_s)


def spare_file() -> BinaryIO:
    """A temporary file without a name, for content that has no other place."""
    import tempfile

    # In /tmp, large content would often lie in memory.
    return tempfile.TemporaryFile(dir=os.environ.get("TMPDIR") or "/var/tmp", buffering=0)


def _parts(file: DiskFile, told: dict[str, Any]) -> Iterator[bytes]:
    """The content in `file` as a stream."""
    if not told["listing_size"]:
        yield from _read(file, 0, told["size"])
        return
    from gossipcache.transfer.files.listing import decode_listing
    from gossipcache.transfer.files.tar import Archive

    listing = decode_listing(file.read_at(0, told["listing_size"]))
    archive = Archive(listing, told["listing_size"])
    for part in archive.parts(0, archive.size):
        if isinstance(part, bytes):
            yield part
        else:
            yield from _read(file, part.offset, part.size)


def _read(file: DiskFile, start: int, size: int) -> Iterator[bytes]:
    end = start + size
    for offset in range(start, end, COPY_BYTES):
        yield file.read_at(offset, min(COPY_BYTES, end - offset))


def open_stream(target: str, *, overwrite: bool) -> int | None:
    """A new descriptor that writes into `target`; `-` is stdout. None for a place for a file or
    folder. Raises `UsageError`, and `Conflict` for a disk without `overwrite`."""
    if target != "-" and is_ordinary(target):
        return None
    descriptor = 1 if target == "-" else _descriptor(target)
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
    return _opened_as(target, os.O_WRONLY, stat.S_IFMT(mode))


def _descriptor(path: str) -> int | None:
    """The number of the open descriptor that `path` names, as /dev/stdout and /dev/fd/3 do."""
    own = f"/proc/{os.getpid()}/fd"
    for _ in range(_MAX_LINKS):
        folder, name = os.path.split(path)
        folder = os.path.realpath(folder)
        if folder == own and name.isdigit():
            return int(name)
        path = os.path.join(folder, name)
        if not os.path.islink(path):
            return None
        path = os.path.join(folder, os.readlink(path))
    return None


def _only_writable_file(path: str, *, overwrite: bool) -> BinaryIO | None:
    """The file at `path`, if it is to be overwritten in a folder that this user cannot write to.

    So a single file can be mounted into a container whose other files are read-only. The file stays
    open during the export: the owner of the folder could put a link to another file there.
    """
    folder = os.path.dirname(path)
    if not overwrite or os.access(folder, os.W_OK, effective_ids=True):
        return None
    if os.path.islink(path) or not os.path.isfile(path):
        return None
    return open(_opened_as(path, os.O_RDWR | os.O_NOFOLLOW, stat.S_IFREG), "r+b")


def _opened_as(path: str, flags: int, kind: int) -> int:
    """A descriptor of what stands at `path`. Raises `Conflict` if that is of another `kind`."""
    descriptor = os.open(path, flags | os.O_CLOEXEC | os.O_NOCTTY)
    if stat.S_IFMT(os.fstat(descriptor).st_mode) != kind:
        os.close(descriptor)
        raise Conflict(f"something else was put at {path} just now", "run it again")
    return descriptor
