"""Get the content of an export from the node, as a file.

The node normally passes the descriptors of its stored copy. If it has none to pass, it writes to a
scratch file that the client provides.
"""

import errno
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import PurePath
lazy import tempfile

from msgspec import Struct
from msgspec.structs import replace

from gossipcache.client.commands.export.call import ExportCall
from gossipcache.model.results import FetchResult
from gossipcache.requests import (
    ExportRequest,
    FetchRequest,
)
from gossipcache.system.os_errors import suppress_failed_call
from gossipcache.system.paths import is_dir, make_os_error
lazy from gossipcache.files.atomic_write import StagedOutput, is_directory
lazy from gossipcache.files.output_options import OutputOptions
lazy from gossipcache.system.disk import OsFile
lazy from gossipcache.system.filesystem import Disk, DiskFile
lazy from gossipcache.system.segmented_file import SegmentedFile


class FetchedContent(Struct, frozen=True):
    """The file that a node has provided.

    Attributes:
        is_scratch: Whether it is the caller's scratch file, rather than the node's copy.
        wait_until_verified: Raises `IntegrityError`; see `FetchRequest.defer_verification`.
    """

    result: FetchResult
    file: "DiskFile"
    is_scratch: bool
    wait_until_verified: Callable[[], None] = lambda: None


def fetch_content(
    call: ExportCall, request: FetchRequest, stack: ExitStack, scratch: DiskFile | None = None
) -> FetchedContent:
    """Open the node's copy until `stack` closes. Errors name the path of the output.

    Raises:
        NoSpace: The store is full, or the output would not fit beside it. Given the empty file
            `scratch`, the node tries to write to that instead.
        ScratchFileRequired: The name is a path inside a directory; see `ranges`.
    """
    fetching = call.client.open_fetch(
        request, call.on_progress, None if scratch is None else scratch.fileno()
    )
    result, fds, wait = stack.enter_context(fetching)
    # If the node has not filled `scratch` either, the kernel has dropped the descriptors.
    if scratch is not None and not fds and scratch.size() >= result.size:
        return FetchedContent(result, scratch, is_scratch=True, wait_until_verified=wait)

    output = call.request.path
    files = [stack.enter_context(closing(OsFile(fd, output))) for fd in fds]
    if len(files) != 1 + len(result.segments):  # The kernel drops those that exceed RLIMIT_NOFILE.
        raise make_os_error(errno.EMFILE, str(output))
    base, *segments = files
    file: DiskFile = base
    if segments:
        file = SegmentedFile(base, result.size, result.segments, segments.__getitem__)
    result = _forbid_sharing_foreign_files(result, os.fstat(fds[0]))
    return FetchedContent(result, file, is_scratch=False, wait_until_verified=wait)


def _forbid_sharing_foreign_files(result: FetchResult, status: os.stat_result) -> FetchResult:
    """If another user owned a linked or moved file, they could modify the output later."""
    if status.st_uid != os.geteuid():
        return replace(result, may_link=False, movable_paths=())
    if status.st_gid != os.getegid():
        return replace(result, movable_paths=())
    return result


def build_fetch_request(request: ExportRequest, output_device: int | None) -> FetchRequest:
    """Return the node's part of an export.

    If the output is on `output_device`, the node lets us take its new files, and copies all of them
    once more.
    """
    if request.dry_run:
        return build_fetch_request_without_link(request)
    if request.link:
        return request.fetch_request
    return replace(request.fetch_request, output_device=output_device)


def describe_disk(fetch: FetchRequest, path: str) -> FetchRequest:
    """Let the node check that the output at `path` fits, and link it if a copy would not."""
    directory = path if is_dir(path) else os.path.dirname(path)
    space = os.statvfs(directory)
    if not space.f_blocks:  # Some FUSE file systems report no size.
        return fetch
    return replace(
        fetch,
        disk_device=os.stat(directory).st_dev,
        disk_free_bytes=space.f_bavail * space.f_frsize,
        link_if_full=True,
    )


def find_plain_device(path: str) -> int | None:
    """Return the device of a destination, unless new files inherit a group, an ACL or a label."""
    directory = path if is_dir(path) else os.path.dirname(path)
    with suppress_failed_call():
        status = os.stat(directory)
        if not (status.st_mode & stat.S_ISGID or os.listxattr(directory)):
            return status.st_dev
    return None


def build_fetch_request_without_link(request: ExportRequest) -> FetchRequest:
    return replace(request.fetch_request, link=False, sync=False)


@contextmanager
def open_scratch_file_near(disk: Disk, target: PurePath, token: str) -> Iterator[DiskFile]:
    """Provide a temporary file on the disk of `target`, for the node to download to."""
    directory = target if is_directory(disk, target) else target.parent
    with (
        closing(StagedOutput(disk, directory, OutputOptions(), token=f"{token}-scratch")) as output,
        closing(output.staging_dirs.create_scratch_file()) as file,
    ):
        yield file


@contextmanager
def open_scratch_file() -> Iterator[OsFile]:
    """Provide an anonymous temporary file for content that does not fit in the store."""
    directory = get_scratch_directory()
    with (
        tempfile.TemporaryFile(dir=directory, buffering=0) as temporary,
        closing(OsFile(os.dup(temporary.fileno()), PurePath(directory))) as file,
    ):
        yield file


def get_scratch_directory() -> str:
    """Return the directory for large temporary files. /tmp is often backed by memory."""
    return os.environ.get("TMPDIR") or "/var/tmp"


def locate_scratch(request: ExportRequest) -> PurePath:
    """Return the path near which an export keeps its temporary files."""
    return PurePath(get_scratch_directory()) if request.dry_run else request.path
