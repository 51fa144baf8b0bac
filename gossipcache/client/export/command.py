"""Export a task to a path in the caller's file system.

The node passes a descriptor for the complete, verified content, and the caller writes the output
with its own permissions. The node therefore needs no access to the destination.

If the output exists, `export_update` compares it first. Pipes, devices and open descriptors are
left to `export_streams`.
"""

from __future__ import annotations

import os
import stat
import time
from contextlib import ExitStack, closing, suppress
from importlib import import_module
from pathlib import Path, PurePath
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from gossipcache.client.api import (
    ControlClient,
)
from gossipcache.client.export.fetching import (
    NeedsScratchFile,
    build_fetch_request_without_link,
    fetch_from_store,
    fetch_with_scratch_file,
    get_scratch_directory,
    open_scratch_file_near,
    shorten_timeout,
)
from gossipcache.client.export.streams import (
    export_in_place,
    export_to_stream,
    is_regular_destination,
    open_for_in_place_overwrite,
    open_output_stream,
)
from gossipcache.client.export.writer import CorruptCopy, write_content
from gossipcache.errors import (
    Conflict,
    NoSpace,
    NotPermitted,
    UsageError,
    from_os_error,
)
from gossipcache.files.scratch import register_scratch
from gossipcache.home.directory import absolute_path
from gossipcache.home.host import get_umask
from gossipcache.model.results import (
    ExportResult,
    ProgressCallback,
    ResolveResult,
)
from gossipcache.requests import (
    ExportRequest,
    FetchRequest,
    ResolveRequest,
    TaskQuery,
)
from gossipcache.system.thread_call import ThreadCall

if TYPE_CHECKING:
    pass

MIN_COMPARED_BYTES = 2**20
"""Smaller content costs no more than the piece that holds a listing."""


def export(
    client: ControlClient, request: ExportRequest, on_progress: ProgressCallback | None = None
) -> ExportResult:
    """Write a task to `request.path` (`-` for stdout).

    Raises the node's errors, and `Conflict`, `UsageError`, `NotPermitted` or `NoSpace` if the
    destination is unusable.
    """
    started = time.monotonic()
    request = replace(
        request, overwrite=request.overwrite or request.delete or request.remove_first
    )
    target = str(request.path)
    if request.dry_run and (target == "-" or not is_regular_destination(target)):
        raise UsageError(f"cannot compare with {target}: it is a stream", "omit `dry_run`")
    if request.delete and target != "-":
        _check_no_foreign_links(request.path)
    try:
        stream = open_output_stream(target, overwrite=request.overwrite)
        if stream is not None:
            result = export_to_stream(client, stream, request, on_progress)
        else:
            target = _make_output_path(target, delete=request.delete)
            write = _export_to_path
            if request.create_parents and not os.path.lexists(os.path.dirname(target)):
                write = _export_to_new_directory
            result = write(client, target, request, on_progress)
    except BrokenPipeError:
        raise
    except OSError as error:
        raise from_os_error(error) from error
    return replace(result, seconds=time.monotonic() - started)


def build_export_request(task: TaskQuery, target: str, **options: Any) -> ExportRequest:
    """Build and validate a request to export `task` to `target` with this process's umask.

    A trailing slash means "inside this directory", which the export creates if necessary.
    `options` are further fields of `ExportRequest`.
    """
    if target.endswith("/"):
        options["create_parents"] = True
        target += _derive_file_name(task.cid)
        _check_not_redirected(target)
    # Compare before normalizing, because `./-` is an ordinary file.
    path = "-" if target == "-" else _make_output_path(target, delete=options.get("delete", False))
    request = ExportRequest(task, PurePath(path), umask=get_umask(), **options)
    request.validate()
    return request


def _derive_file_name(cid: str) -> str:
    """Return the last component of `cid`, or raise `UsageError` if it is not a valid file name."""
    name = cid.rpartition("/")[2]
    if name in ("", os.curdir, os.pardir):
        raise UsageError(
            f"cannot derive a file name from {cid!r}",
            "specify an output path that does not end with a slash",
        )
    return name


def _check_not_redirected(path: str) -> None:
    """Raise `Conflict` if writing to `path`, which the user did not name, would follow a symlink.

    An earlier export may have created the link. One that leads to a file is replaced, not followed.
    """
    if not os.path.islink(path):
        return
    if os.path.isdir(path) or not is_regular_destination(path):
        raise Conflict(
            f"cannot write to {path}: it is a symlink to {os.readlink(path)}",
            "remove the symlink, or name it as the output path to follow it",
        )


def _make_output_path(path: str, *, delete: bool) -> str:
    """Make the destination of an export absolute."""
    if delete:
        # To remove a `..`, we would have to follow symlinks without checking their owners.
        return str(Path(path).absolute())
    return absolute_path(path)


def _check_no_foreign_links(path: PurePath) -> None:
    """Raise `NotPermitted` before the download if `path` leads through another user's symlink.

    The check is repeated whenever the directory is opened for writing or deleting.
    """
    from gossipcache.system.disk import OsDisk

    with suppress(OSError):  # The destination may be missing, or a file.
        OsDisk().open_dir(path, refuse_foreign_links=True).close()


def _export_to_new_directory(
    client: ControlClient,
    path: str,
    request: ExportRequest,
    on_progress: ProgressCallback | None,
) -> ExportResult:
    """Create the directory of `path`, unless this is a dry run, and write the content there."""
    import tempfile

    directory, name = os.path.split(path)
    if request.dry_run:
        with tempfile.TemporaryDirectory() as empty:
            result = _export_to_path(client, os.path.join(empty, name), request, on_progress)
        return replace(result, path=path)
    # A mistyped name must not leave a directory behind.
    client.send(ResolveRequest(request.task, request.local, request.timeout_s))
    os.makedirs(directory, exist_ok=True)
    return _export_to_path(client, path, request, on_progress)


def _export_to_path(
    client: ControlClient,
    path: str,
    request: ExportRequest,
    on_progress: ProgressCallback | None,
) -> ExportResult:
    """Write the content to `path`."""
    request = replace(request, path=PurePath(path))
    mounted = open_for_in_place_overwrite(path, overwrite=request.overwrite and not request.dry_run)
    if mounted is not None:
        with mounted:
            return export_in_place(client, mounted, request, on_progress)
    if not _has_files(path):  # An output that is up to date need not be writable.
        check_destination(path, overwrite=True)
    resolved = _check_existing_output(client, path, request)
    if resolved is None:
        return _export_whole_content(client, request, on_progress)
    try:
        if not _is_worth_comparing(request, resolved):
            _check_related(client, request)
            try:
                return _export_whole_content(client, request, on_progress)
            except NoSpace:
                if resolved.origin != "patch":  # Otherwise the files that differ may fit alone.
                    raise
        return _compare_and_export(client, request, resolved, on_progress)
    except NoSpace as error:
        if _has_files(path) and not (request.remove_first or request.dry_run):
            from gossipcache.files.old_files import REMOVE_FIRST_HINT

            error.hint = REMOVE_FIRST_HINT
        raise


def _compare_and_export(
    client: ControlClient,
    request: ExportRequest,
    resolved: ResolveResult,
    on_progress: ProgressCallback | None,
) -> ExportResult:
    from gossipcache.client.export.update import OutputUpdate

    update = OutputUpdate(client, request, on_progress, has_patch=resolved.origin == "patch")
    result = update.run()
    while result is None:
        may_move = not update.has_supplied_pieces
        try:
            result = _export_whole_content(
                client, update.remaining_request, on_progress, may_move=may_move
            )
        except NoSpace:
            if not update.can_assemble:
                raise
            result = update.run(may_download=False)
    return update.add_totals(result)


def _is_worth_comparing(request: ExportRequest, resolved: ResolveResult) -> bool:
    """Return whether a comparison before the download may save time, traffic or space."""
    if resolved.size < MIN_COMPARED_BYTES:
        return False
    if request.dry_run:
        return resolved.origin != "cache"
    if not _has_files(str(request.path)):
        return False
    if request.remove_first or request.path_filter.has_patterns or resolved.path:
        return True
    # A patch is often smaller than the listing that we would need for the comparison.
    return resolved.origin == "download" or (resolved.origin == "patch" and not request.overwrite)


def _has_files(path: str) -> bool:
    if not os.path.isdir(path):
        return os.path.lexists(path)
    with suppress(PermissionError), os.scandir(path) as entries:
        return any(True for _ in entries)
    return False


def _export_whole_content(
    client: ControlClient,
    request: ExportRequest,
    on_progress: ProgressCallback | None,
    *,
    may_move: bool = True,
) -> ExportResult:
    """Have the node fetch all of the content, and write it to `request.path`.

    With `may_move`, the node lets us take its new files, and copies all of them once more.
    """
    path = str(request.path)
    is_directory = os.path.isdir(path)
    fetch = build_fetch_request(request, _find_plain_device(path) if may_move else None)
    if not request.dry_run:
        fetch = _describe_disk(fetch, path if is_directory else os.path.dirname(path))
    started = time.monotonic()
    # Import these modules while we wait for the node.
    with closing(ThreadCall(_import_writers, is_directory)):
        unverified = replace(fetch, defer_verification=True)
        outcome = _fetch_and_write(client, request, unverified, on_progress)
    if isinstance(outcome, CorruptCopy):
        # The node repairs its copy if it verifies that before it responds.
        timeout_s = shorten_timeout(fetch.timeout_s, time.monotonic() - started)
        fetch = replace(fetch, timeout_s=timeout_s)
        outcome = _fetch_and_write(client, request, fetch, on_progress)
    if isinstance(outcome, CorruptCopy):
        raise outcome.error
    return outcome


def _import_writers(is_directory: bool) -> None:
    import_module("gossipcache.files.materialize")
    if is_directory:
        import_module("gossipcache.files.output_checker")
        import_module("gossipcache.files.tree_update")


def build_fetch_request(request: ExportRequest, output_device: int | None) -> FetchRequest:
    """Return the node's part of an export to a path on `output_device`."""
    if request.dry_run:
        return build_fetch_request_without_link(request)
    if request.link:
        return request.fetch_request
    return replace(request.fetch_request, output_device=output_device)


def _describe_disk(fetch: FetchRequest, directory: str) -> FetchRequest:
    """Let the node check that the output fits in `directory`, and link it if a copy would not."""
    space = os.statvfs(directory)
    if not space.f_blocks:  # Some FUSE file systems report no size.
        return fetch
    return replace(
        fetch,
        disk_device=os.stat(directory).st_dev,
        disk_free_bytes=space.f_bavail * space.f_frsize,
        link_if_full=True,
    )


def _measure_existing_bytes(path: PurePath) -> int:
    """Return the total size of the file at `path`, or of those below it."""
    total_bytes = 0
    for file in (Path(path), *Path(path).rglob("*")):
        with suppress(OSError):
            total_bytes += file.lstat().st_size
    return total_bytes


def _find_plain_device(path: str) -> int | None:
    """Return the device of a destination, unless new files inherit a group, an ACL or a label."""
    directory = path if os.path.isdir(path) else os.path.dirname(path)
    with suppress(OSError):
        status = os.stat(directory)
        if not (status.st_mode & stat.S_ISGID or os.listxattr(directory)):
            return status.st_dev
    return None


def _fetch_and_write(
    client: ControlClient,
    request: ExportRequest,
    fetch: FetchRequest,
    on_progress: ProgressCallback | None,
) -> ExportResult | CorruptCopy:
    with ExitStack() as stack:
        content = fetch_from_store(client, fetch, on_progress, request.path, stack)
        if content is NeedsScratchFile.NO_SPACE:
            # An update may need less space. Measuring is slow, so the first attempt did not.
            fetch = replace(fetch, existing_bytes=_measure_existing_bytes(request.path))
        from gossipcache.system.disk import OsDisk

        near = PurePath(get_scratch_directory()) if request.dry_run else request.path
        token = stack.enter_context(register_scratch(client.home, near))
        if isinstance(content, NeedsScratchFile):
            # Even if the store is full, the destination may be on another disk.
            scratch = stack.enter_context(open_scratch_file_near(OsDisk(), near, token))
            content = fetch_with_scratch_file(
                client, fetch, on_progress, request.path, stack, scratch
            )
        return write_content(client.home, request, content, token)


def _check_existing_output(
    client: ControlClient, path: str, request: ExportRequest
) -> ResolveResult | None:
    """Raise `Conflict` before the download if the type or size of `path` shows that it is wrong.

    Returns the content's description, or None if there is nothing to check or to compare.
    """
    is_directory = os.path.isdir(path)
    may_replace = request.overwrite or request.dry_run
    if not (request.dry_run or is_directory):
        if not os.path.lexists(path):
            return None
        if may_replace and os.lstat(path).st_size < MIN_COMPARED_BYTES:
            return None
    from gossipcache.files.atomic_write import check_not_directory, make_file_exists_error
    from gossipcache.system.disk import OsDisk

    resolved = client.send(ResolveRequest(request.task, request.local, request.timeout_s))
    if resolved.kind == "file":
        check_not_directory(OsDisk(), PurePath(path))
    if is_directory or may_replace:
        return resolved
    if resolved.kind != "file" or resolved.size != os.lstat(path).st_size:
        raise make_file_exists_error(PurePath(path))
    return resolved


def _check_related(client: ControlClient, request: ExportRequest) -> None:
    """Raise `UsageError` if `delete` would empty an unrelated directory."""
    if not request.delete:
        return
    from gossipcache.client.export.delete_guard import check_related, needs_related_check

    if needs_related_check(client.home, request):
        resolve = ResolveRequest(request.task, request.local, request.timeout_s, top_names=True)
        check_related(request, client.send(resolve).top_names)


def check_destination(path: str, *, overwrite: bool) -> None:
    """Check that `path` is a usable destination, so that errors surface before the download."""
    directory = path if os.path.isdir(path) else os.path.dirname(path)
    if not os.path.isdir(directory):
        if os.path.lexists(directory):
            raise UsageError(
                f"cannot write to {directory}: not a directory", "choose a different output path"
            )
        raise UsageError(
            f"cannot write to {directory}: the directory does not exist", "create it first"
        )
    if directory != path and os.path.lexists(path) and not overwrite:
        raise Conflict(
            f"{path} already exists", "add `overwrite` to replace it, or choose a different path"
        )
    if not os.access(directory, os.W_OK | os.X_OK, effective_ids=True):
        raise NotPermitted(
            f"cannot write to {directory}: permission denied",
            "check the directory's owner and mode, or choose a different output path",
        )
