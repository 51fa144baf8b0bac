"""Open the source of an import in the caller's process.

The node may have different mounts and permissions than the caller, so it never opens the path
itself. It receives a descriptor for a regular file, and a stream for anything else.
"""

import os
import select
import stat
from collections.abc import Iterable, Iterator
from pathlib import PurePath
from typing import BinaryIO, NamedTuple

from msgspec.structs import replace

from gossipcache.client.commands.import_.source_modes import (
    add_mask,
    read_source_acl,
    read_stream_mask,
)
from gossipcache.errors import NotPermitted, UsageError, from_os_error
from gossipcache.model.modes import derive_mask
from gossipcache.model.units import clamp_mtime
from gossipcache.requests import ImportRequest
from gossipcache.system.accelerators import open_nonblocking
from gossipcache.system.os_errors import failed_call, suppress_failed_call
from gossipcache.system.paths import seems_file, seems_symlink

READ_CHUNK_BYTES = 1024 * 1024
IDLE_POLL_INTERVAL_MS = 500
_DESCRIPTOR_PATHS = ("/dev/stdin", "/dev/fd/", "/proc/self/fd/")
"""Shells pass such paths for pipes, as in `<(command)`."""


class ImportSource(NamedTuple):
    """A file or directory to import, with symlinks resolved in the calling process."""

    path: str
    is_directory: bool
    is_regular_file: bool
    """False for files in /proc and /sys, because stat(2) reports the wrong size for them."""

    @classmethod
    def from_path(cls, path: str) -> ImportSource:
        """Create an import source by inspecting `path`.

        Raises `UsageError` if the path does not exist or is a socket, and `NotPermitted` if it is
        not accessible.
        """
        try:
            status = os.stat(path)
            if stat.S_ISSOCK(status.st_mode):
                raise UsageError(
                    f"cannot import {path}: it is a socket",
                    "pass a file, a directory, or '-' for stdin",
                )
            is_directory = stat.S_ISDIR(status.st_mode)
            is_regular_file = stat.S_ISREG(status.st_mode) and _has_accurate_size(path, status)
        except (FileNotFoundError, NotADirectoryError) as error:
            problem = "is a broken symlink" if seems_symlink(path) else "does not exist"
            raise UsageError(f"cannot import {path}: it {problem}", "check the path") from error
        except failed_call() as error:
            raise from_os_error(error) from error
        return cls(path, is_directory, is_regular_file)

    @property
    def has_own_mode(self) -> bool:
        """Whether this is a file whose mode the user has chosen, unlike that of a here-document."""
        return self.is_regular_file and not self.path.startswith(_DESCRIPTOR_PATHS)

    def open(self) -> BinaryIO:
        """Open the file for reading, or raise `NotPermitted`."""
        opener = None if self.is_regular_file else open_nonblocking
        try:
            return open(self.path, "rb", buffering=0, opener=opener)
        except PermissionError as error:
            raise NotPermitted(
                f"cannot read {self.path}: {error.strerror}", "check its owner and mode"
            ) from error
        except failed_call() as error:
            raise from_os_error(error) from error

    def iter_chunks(self) -> Iterator[bytes]:
        """Yield the content of a file, a pipe or a device.

        While it is idle, yield empty chunks so that the caller can notice a timeout.
        """
        with self.open() as file:
            poller = select.poll()
            poller.register(file, select.POLLIN)
            try:
                while True:
                    is_ready = poller.poll(IDLE_POLL_INTERVAL_MS)
                    chunk = file.read(READ_CHUNK_BYTES) if is_ready else None
                    if chunk == b"":
                        return
                    yield chunk or b""
            except failed_call() as error:
                error.filename = str(self.path)
                raise from_os_error(error) from error


def choose_name(path: PurePath | None, cid: str | None, *, by_digest: bool) -> str | None:
    """Return the name for an import, or None if the node is to name it by its digest.

    `path` is absolute, or None for a stream. As with `cp`, a file goes into the folder `cid` if
    that ends with a slash. Raises `UsageError` unless exactly one name applies.
    """
    if cid is not None and by_digest:
        raise UsageError(f"cannot import {cid!r} by its digest", "omit the name or `by_digest`")
    if by_digest:
        return None
    if path is None or not path.name or str(path).startswith(_DESCRIPTOR_PATHS):
        if cid is None:
            raise UsageError(
                f"cannot import {path or 'a stream'}: it has no name",
                "pass `name` or `by_digest=True`",
            )
        return cid
    if cid is None:
        return path.name
    is_folder = isinstance(cid, str) and cid.endswith("/")  # Another type is reported later.
    return cid + path.name if is_folder and seems_file(path) else cid


def check_unique_names(requests: Iterable[ImportRequest], hint: str) -> None:
    """Raise `UsageError` with `hint` if two of the imports have the same name."""
    paths_by_name: dict[str | None, PurePath | None] = {}
    for request in requests:
        if request.cid and request.cid in paths_by_name:
            raise UsageError(
                f"cannot import {paths_by_name[request.cid]} and {request.path}:"
                f" both would be named {request.cid!r}",
                hint,
            )
        paths_by_name[request.cid] = request.path


def check_stdin_not_at_eof() -> None:
    """Raise `UsageError` if stdin is a non-empty file that is positioned at its end."""
    with suppress_failed_call():  # A pipe has no position, and the read reports a closed stdin.
        status = os.fstat(0)
        if stat.S_ISREG(status.st_mode) and 0 < status.st_size <= os.lseek(0, 0, os.SEEK_CUR):
            raise UsageError(
                "cannot read stdin: it is already at EOF",
                "pass the file's path instead of '-', or rewind it first",
            )


def add_file_attributes(
    request: ImportRequest, descriptor: int, status: os.stat_result
) -> ImportRequest:
    """Return `request` with a file's executable bit and its mask, and with `times` its mtime."""
    if str(request.path).startswith(_DESCRIPTOR_PATHS):
        mask = read_stream_mask(descriptor)
    else:
        mask = derive_mask(status.st_mode, read_source_acl(descriptor))
    return add_attributes(request, mode=status.st_mode, mask=mask, mtime_ns=status.st_mtime_ns)


def add_attributes(request: ImportRequest, *, mode: int, mask: int, mtime_ns: int) -> ImportRequest:
    """Like `add_file_attributes`, for a file whose attributes have been read."""
    is_executable = bool(mode & stat.S_IXUSR)
    kept_mtime_ns = clamp_mtime(mtime_ns) if request.times else None
    return replace(add_mask(request, mask), executable=is_executable, mtime_ns=kept_mtime_ns)


def read_small_file(request: ImportRequest, limit_bytes: int) -> tuple[ImportRequest, bytes] | None:
    """Read a regular file of at most `limit_bytes`, and add its attributes to the request.

    Returns None for anything else, and if the file changes or cannot be read. The caller then falls
    back to `ImportSource`, which reports the error.
    """
    path = str(request.path)
    try:
        before = os.stat(path)
        if not stat.S_ISREG(before.st_mode) or before.st_size > limit_bytes:
            return None  # Even opening a FIFO has a side effect: it unblocks the writer.
        with open(path, "rb", buffering=0) as file:
            data = file.read(before.st_size + 1)
            after = os.fstat(file.fileno())
            request = add_file_attributes(request, file.fileno(), after)
    except failed_call():
        return None
    is_same = (before.st_size, before.st_mtime_ns) == (after.st_size, after.st_mtime_ns)
    if not is_same or len(data) != before.st_size:
        return None
    return request, data


def _has_accurate_size(path: str, status: os.stat_result) -> bool:
    """Return whether a regular file has the size that stat(2) reports."""
    if status.st_blocks or status.st_size > READ_CHUNK_BYTES:
        return True
    try:
        with open(path, "rb", buffering=0) as file:
            return len(file.read(status.st_size + 1)) == status.st_size
    except failed_call():
        return True  # The import will report why it is unreadable.
