"""Export a task: check the destination, take its turn, and run `OutputUpdate` on it.

Every command imports this module, so those that do the work are imported only when needed.
"""

import os
import shlex
import stat
import time
from contextlib import closing, suppress
from functools import partial
from pathlib import Path, PurePath
from typing import Any
lazy import tempfile

from msgspec.structs import replace

from gossipcache.client.commands.export.call import ExportCall
from gossipcache.client.commands.export.destination import (
    check_destination,
    has_files,
    is_mounted_file,
    is_regular_destination,
    is_stream,
)
from gossipcache.client.commands.export.plan import (
    MIN_COMPARED_BYTES,
    Facts,
)
from gossipcache.client.commands.export.restarts import retry_after_restart
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import (
    Conflict,
    NoSpace,
    UsageError,
    advise_option,
    from_os_error,
)
from gossipcache.home.directory import absolute_path
from gossipcache.home.host import get_umask
from gossipcache.model.results import ExportResult, ProgressCallback, ResolveResult
from gossipcache.requests import ExportRequest, TaskQuery
from gossipcache.system.os_errors import failed_call, mark_errors, suppress_failed_call
from gossipcache.system.paths import find_status, is_dir, is_present, probe_type
lazy from gossipcache.client.commands.export.output_cache import OutputStatCache
lazy from gossipcache.client.commands.export.output_identity import OutputIdentity, OutputReplaced
lazy from gossipcache.client.commands.export.streams import export_in_place, export_to_stream
lazy from gossipcache.client.commands.export.turns import take_turn
lazy from gossipcache.client.commands.export.update import OutputUpdate
lazy from gossipcache.files.atomic_write import check_not_directory
lazy from gossipcache.files.dir_handles import DirectoryMoved
lazy from gossipcache.files.old_files import REMOVE_FIRST_HINT
lazy from gossipcache.files.rename_transaction import make_file_exists_error
lazy from gossipcache.home.user_home import check_spares_user_home
lazy from gossipcache.system.disk import OsDisk

MAX_OUTPUT_MOVES = 3
"""How often an export starts afresh because another process has moved its output."""


def export(
    client: ControlClient, request: ExportRequest, on_progress: ProgressCallback | None = None
) -> ExportResult:
    """Write a task to `request.path` (`-` for stdout).

    Raises the node's errors, and `Conflict`, `UsageError`, `NotPermitted` or `NoSpace` if the
    destination is unusable. Only the deadline of `client` covers the whole export.
    """
    started = time.monotonic()
    request = replace(
        request, overwrite=request.overwrite or request.delete or request.remove_first
    )
    on_progress = mark_errors(on_progress)
    target = str(request.path)
    if request.dry_run and is_stream(target):
        raise UsageError(f"cannot compare with {target}: it is a stream", "omit `dry_run`")
    try:
        if request.delete and target != "-":
            _check_no_foreign_links(request.path)
            check_spares_home(request)
        if is_stream(target):
            result = export_to_stream(ExportCall(client, request, on_progress))
        else:
            path = PurePath(_make_output_path(target, delete=request.delete))
            result = _export_in_turn(client, replace(request, path=path), on_progress)
    except BrokenPipeError:
        raise
    except failed_call() as error:
        raise from_os_error(error) from error
    return replace(result, seconds=time.monotonic() - started)


def build_export_request(task: TaskQuery, target: str, **options: Any) -> ExportRequest:
    """Build a request to export `task` to `target` with this process's umask.

    `options` are further fields of `ExportRequest`.
    """
    return resolve_output(ExportRequest(task, PurePath(target), **options), target)


def resolve_output(request: ExportRequest, target: str) -> ExportRequest:
    """Return `request` with the path that `target` means to this process, and with its umask.

    A trailing slash means "inside this directory", which the export creates if necessary.
    """
    try:
        if target.endswith("/"):
            request = replace(request, create_parents=True)
            target += _derive_file_name(request.task.cid)
            _check_not_redirected(target)
        # Compare before normalizing, because `./-` is an ordinary file.
        path = "-" if target == "-" else _make_output_path(target, delete=request.delete)
    except failed_call() as error:
        raise from_os_error(error) from error
    return replace(request, path=PurePath(path), umask=get_umask())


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
    status = find_status(path, follow_symlinks=False)
    if status is None or not stat.S_ISLNK(status.st_mode):
        return
    if is_dir(path) or not is_regular_destination(path):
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


def check_spares_home(request: ExportRequest) -> None:
    """Raise `UsageError` if `delete` would clear the user's home, which is `.` on a host."""
    if request.delete and not request.force:
        home = shlex.quote(os.path.expanduser("~/"))
        hint = f"export to {home} to write a directory inside your home, or omit `delete`"
        check_spares_user_home(request.path, hint)


def _check_no_foreign_links(path: PurePath) -> None:
    """Raise `NotPermitted` before the download if `path` leads through another user's symlink.

    The check is repeated whenever the directory is opened for writing or deleting.
    """
    with suppress_failed_call():  # The destination may be missing, or a file.
        OsDisk().open_dir(path, refuse_foreign_links=True).close()


def _export_in_turn(
    client: ControlClient, request: ExportRequest, on_progress: ProgressCallback | None
) -> ExportResult:
    with (
        closing(OutputIdentity(request.path)) as identity,
        take_turn(client, request, on_progress),
    ):
        if not identity.is_directory:  # The export before ours may have created or replaced it.
            identity.record()
        call = ExportCall(client, request, on_progress, identity.check)
        return retry_after_restart(partial(_export_to_path, identity), call)


def _export_to_path(identity: OutputIdentity, call: ExportCall) -> ExportResult:
    """Export, and start afresh if the output is moved. Unlike a stream, a path allows that.

    Raises `OutputReplaced` rather than change the files that have taken its place.
    """
    for _ in range(MAX_OUTPUT_MOVES):
        with suppress(DirectoryMoved):
            return _attempt_export(call)
        try:
            identity.check()
        except OutputReplaced:
            # Machines that share a file system take no turns. Another may have written the same
            # content, or another selection of a new directory.
            dry_run = replace(call.request, dry_run=True, force=True)
            preview = _attempt_export(ExportCall(call.client, dry_run, call.on_progress))
            allowed_actions = {"added"} if identity.is_missing else set()
            if any(change.action not in allowed_actions for change in preview.changes):
                raise
            identity.record()
    return _attempt_export(call)


def _attempt_export(call: ExportCall) -> ExportResult:
    call.check_output()
    request = call.request
    path = request.path
    if request.create_parents and not is_present(path.parent, follow_symlinks=False):
        if request.dry_run:
            with tempfile.TemporaryDirectory() as empty:
                elsewhere = replace(request, path=PurePath(empty, path.name))
                result = _attempt_export(replace(call, request=elsewhere))
                return replace(result, path=str(path))
        call.resolve()  # A mistyped name must not leave a directory behind.
        if probe_type(path.parent) != stat.S_IFDIR:
            os.makedirs(path.parent, exist_ok=True)
    if request.overwrite and not request.dry_run and is_mounted_file(str(path)):
        return export_in_place(call)
    facts = _gather_facts(call)
    try:
        return OutputUpdate(call, facts).run()
    except NoSpace as error:
        has_old_files = facts.has_files and facts.size is not None
        if has_old_files and not (request.remove_first or request.dry_run):
            advise_option(error, REMOVE_FIRST_HINT)
        raise


def _gather_facts(call: ExportCall) -> Facts:
    """Examine the output, and raise before the download if it is unusable."""
    request = call.request
    path = str(request.path)
    facts = Facts(has_files=has_files(path), is_selection=request.path_filter.has_patterns)
    if not facts.has_files:  # An output that is up to date need not be writable.
        check_destination(path, overwrite=True)
    if not (request.dry_run or is_dir(path)):
        if not facts.has_files:
            return facts
        if request.overwrite and os.lstat(path).st_size < MIN_COMPARED_BYTES:
            return facts
    resolved = call.resolve()
    _check_existing_output(request, resolved)
    if resolved.kind == "file" and resolved.size >= MIN_COMPARED_BYTES:
        stat_cache = OutputStatCache(call.client.home, request, is_tree=False)
        facts = replace(facts, is_known_file=stat_cache.has_blob(resolved.blob_id))
    is_selection = facts.is_selection or bool(resolved.path)
    return replace(facts, is_selection=is_selection, size=resolved.size, origin=resolved.origin)


def _check_existing_output(request: ExportRequest, resolved: ResolveResult) -> None:
    """Raise `Conflict` if the type or the size of the output shows that it is wrong."""
    path = request.path
    if resolved.kind == "file":
        check_not_directory(OsDisk(), path)
    if request.overwrite or request.dry_run or is_dir(path):
        return
    if resolved.kind != "file" or resolved.size != os.lstat(path).st_size:
        raise make_file_exists_error(path)
