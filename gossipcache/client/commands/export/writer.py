"""Have the node provide the complete content, and only then compare and write the output.

`write_output` also runs in the simulator, so it must not use `os` or a clock.
"""

from __future__ import annotations

import dataclasses
import errno
import os
import stat
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from importlib import import_module
from pathlib import Path, PurePath
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from gossipcache.client.commands.export.call import ExportCall
from gossipcache.client.commands.export.fetching import (
    FetchedContent,
    build_fetch_request_without_link,
    fetch_content,
    get_scratch_directory,
    open_scratch_file_near,
)
from gossipcache.client.commands.export.plan import MIN_COMPARED_BYTES
from gossipcache.errors import (
    IntegrityError,
    NoSpace,
)
from gossipcache.files.scratch import register_scratch
from gossipcache.model.results import (
    ExportResult,
    FetchResult,
    FileChange,
)
from gossipcache.requests import (
    ExportRequest,
    FetchRequest,
)
from gossipcache.system.disk import OsDisk
from gossipcache.system.paths import is_dir
from gossipcache.system.thread_call import ThreadCall

if TYPE_CHECKING:
    from gossipcache.files.known_files import KnownFiles
    from gossipcache.files.output_checker import OutputChecker
    from gossipcache.system.filesystem import Disk

LINKED_OUTPUT_WARNING = (
    "the disk has no room for a second copy, so large files are hard links to the cached ones;"
    " replace them instead of editing them"
)


class CorruptCopy(Struct, frozen=True):
    """The outcome of copying content that the node had not verified, and that was corrupt."""

    error: IntegrityError | OSError


def fetch_and_write(call: ExportCall) -> ExportResult:
    """Have the node fetch all of the content, and write it to `request.path`."""
    request = call.request
    path = str(request.path)
    fetch = build_fetch_request(request, find_plain_device(path))
    if not request.dry_run:
        fetch = describe_disk(fetch, path)
    # Import these modules while we wait for the node.
    with closing(ThreadCall(partial(_import_writers, is_directory=is_dir(path)))):
        unverified = replace(fetch, defer_verification=True)
        outcome = _fetch_and_write_once(call, unverified)
    if isinstance(outcome, CorruptCopy):
        # The node repairs its copy if it verifies that before it responds.
        outcome = _fetch_and_write_once(call, fetch)
    if isinstance(outcome, CorruptCopy):
        raise outcome.error
    return outcome


def _import_writers(*, is_directory: bool) -> None:
    import_module("gossipcache.files.materialize")
    if is_directory:
        import_module("gossipcache.files.output_checker")
        import_module("gossipcache.files.tree_update")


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


def _measure_existing_bytes(path: PurePath) -> int:
    """Return the total size of the file at `path`, or of those below it."""
    total_bytes = 0
    for file in (Path(path), *Path(path).rglob("*")):
        with suppress(OSError):
            total_bytes += file.lstat().st_size
    return total_bytes


def find_plain_device(path: str) -> int | None:
    """Return the device of a destination, unless new files inherit a group, an ACL or a label."""
    directory = path if is_dir(path) else os.path.dirname(path)
    with suppress(OSError):
        status = os.stat(directory)
        if not (status.st_mode & stat.S_ISGID or os.listxattr(directory)):
            return status.st_dev
    return None


def _fetch_and_write_once(call: ExportCall, fetch: FetchRequest) -> ExportResult | CorruptCopy:
    """Write to `request.path`, which stays as it was if the content is corrupt."""
    request = call.request
    near = PurePath(get_scratch_directory()) if request.dry_run else request.path
    with ExitStack() as stack:
        token = stack.enter_context(register_scratch(call.client.home, near))
        try:
            content = fetch_content(call, fetch, stack)
        except NoSpace:
            # An update may need less space. Measuring is slow, so the first attempt did not.
            fetch = replace(fetch, existing_bytes=_measure_existing_bytes(request.path))
            # Even if the store is full, the destination may be on another disk.
            scratch = stack.enter_context(open_scratch_file_near(OsDisk(), near, token))
            content = fetch_content(call, fetch, stack, scratch)
        try:
            return _write_content(call, content, token)
        except (IntegrityError, OSError) as error:
            if not is_repairable(content.result, error):
                raise
            return CorruptCopy(error)


def is_repairable(result: FetchResult, error: IntegrityError | OSError) -> bool:
    """Return whether a fetch that verifies the node's copy first may avoid `error`."""
    is_damage = isinstance(error, IntegrityError) or error.errno == errno.EIO
    was_verified = result.is_verified and not result.needs_check
    return is_damage and not was_verified


def _write_content(call: ExportCall, content: FetchedContent, token: str) -> ExportResult:
    """Write `content` with the help of the output's stat cache, unless it is a small file."""
    request, result = call.request, content.result
    write = partial(
        write_output, OsDisk(), request, content, token=token, check_output=call.check_output
    )
    is_tree = result.listing_size > 0
    if not is_tree and result.size < MIN_COMPARED_BYTES:
        return write()
    from gossipcache.client.commands.export.output_cache import OutputStatCache

    stat_cache, checker = OutputStatCache(call.client.home, request, is_tree=is_tree), None
    if is_tree:
        from gossipcache.files.output_checker import OutputChecker

        checker = OutputChecker(result)
    if request.dry_run:
        return write(checker=checker, known=stat_cache.known)
    try:
        with stat_cache.handle_leftovers(result):
            exported = write(
                checker=checker,
                known=stat_cache.known,
                before_commit=stat_cache.record_foreign_paths,
            )
        stat_cache.record_export()
    finally:
        stat_cache.save()  # Even after a failure, we need not read those files again.
    return exported


def write_output(
    disk: Disk,
    request: ExportRequest,
    fetched: FetchedContent,
    *,
    token: str,
    check_output: Callable[[], None] = lambda: None,
    before_commit: Callable[[], None] = lambda: None,
    checker: OutputChecker | None = None,
    known: KnownFiles | None = None,
) -> ExportResult:
    """Write a fetched file to `request.path`. The caller sets the result's `seconds`."""
    from gossipcache.files.materialize import ContentFile, compare_output
    from gossipcache.files.output_options import OutputOptions

    result = fetched.result
    content = dataclasses.replace(
        ContentFile.from_fetch(result, fetched.file),
        is_temporary=fetched.is_scratch,
        wait_until_verified=fetched.wait_until_verified,
        checker=checker,
        known=known,
    )
    options = OutputOptions.from_request(request, check_output, before_commit)
    link = result.may_link
    with compare_output(disk, content, request.path, options, token=token, link=link) as writer:
        method = "copy" if options.dry_run else writer.write(content, link=link)
        return describe_export(request, result, writer.changes, writer.list_warnings(), method)


def describe_export(
    request: ExportRequest,
    result: FetchResult,
    changes: Sequence[FileChange],
    warnings: Sequence[str],
    method: str = "copy",
) -> ExportResult:
    """Return the result of an export, with the `warnings` of the client after those of the node."""
    warnings = [*result.warnings, *warnings]
    if method == "link" and not request.link:
        warnings.append(LINKED_OUTPUT_WARNING)
    is_update = any(change.action == "updated" for change in changes)
    if request.dry_run and is_update and not request.overwrite:
        warnings.append("existing files are updated only with `overwrite=True`")
    return ExportResult.from_download(
        replace(result, warnings=tuple(warnings)),
        str(request.path),
        changes,
        method=method,
        verbose=request.verbose or request.dry_run,
    )
