"""Write the content that a node has provided to the output of an export.

`write_output` also runs in the simulator, so it must not use `os` or a clock.
"""

from __future__ import annotations

import dataclasses
import errno
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from gossipcache.client.export.fetching import (
    FetchedContent,
)
from gossipcache.errors import (
    IntegrityError,
)
from gossipcache.home.directory import Home
from gossipcache.model.results import (
    ExportResult,
    FetchResult,
    FileChange,
)
from gossipcache.requests import (
    ExportRequest,
)

if TYPE_CHECKING:
    from gossipcache.files.known_files import KnownFiles
    from gossipcache.files.output_checker import OutputChecker
    from gossipcache.system.filesystem import Disk, DiskFile

LINKED_OUTPUT_WARNING = (
    "the disk has no room for a second copy, so large files are hard links to the cached ones;"
    " replace them instead of editing them"
)


class CorruptCopy(Struct, frozen=True):
    """The outcome of copying content that the node had not verified, and that was corrupt."""

    error: IntegrityError | OSError


def write_content(
    home: Home, request: ExportRequest, content: FetchedContent, token: str
) -> ExportResult | CorruptCopy:
    """Write `content` to `request.path`, which stays as it was if the content is corrupt."""
    from gossipcache.system.disk import OsDisk

    result = content.result
    write = partial(
        write_output,
        OsDisk(),
        request,
        result,
        content.file,
        token=token,
        is_scratch=content.is_scratch,
        wait_until_verified=content.wait_until_verified,
    )
    try:
        if result.listing_size:
            return _write_with_checks(home, request, result, write)
        return write()
    except (IntegrityError, OSError) as error:
        is_damage = isinstance(error, IntegrityError) or error.errno == errno.EIO
        was_verified = result.is_verified and not result.needs_check
        if was_verified or not is_damage:
            raise
        return CorruptCopy(error)


def _write_with_checks(
    home: Home, request: ExportRequest, result: FetchResult, write: Callable[..., ExportResult]
) -> ExportResult:
    """Write a directory with the help of its stat cache."""
    from gossipcache.files.output_checker import OutputChecker

    stat_cache = OutputStatCache(home, request)
    exported = write(checker=OutputChecker(result), known=stat_cache.known)
    if not request.dry_run:
        stat_cache.record_export()
        stat_cache.save()
    return exported


class OutputStatCache:
    """What we know about the files of the directory that `request` exports to."""

    def __init__(self, home: Home, request: ExportRequest) -> None:
        from gossipcache.files.known_files import KnownFiles
        from gossipcache.files.stat_cache import StatCache
        from gossipcache.files.stat_cache_files import StatCacheFile

        self._request = request
        self._file = StatCacheFile(home, "export", request.path)
        previous = self._file.load()
        self._cid, self._top_names = previous.cid, previous.top_names
        trusted = StatCache() if request.checksum else previous
        self.known = KnownFiles(trusted, time.time_ns, time.sleep)

    def record_export(self, other_paths: Iterable[bytes] = ()) -> None:
        """Note that the directory holds the exported name; see `delete_guard`."""
        from gossipcache.system.filesystem import list_top_names

        self._cid = self._request.task.cid
        self._top_names = list_top_names([*self.known.paths, *other_paths])

    def save(self) -> None:
        from gossipcache.system.disk import OsDisk

        self.known.sync(OsDisk(), self._request.path)
        self._file.save(replace(self.known.build_cache(), cid=self._cid, top_names=self._top_names))


def write_output(
    disk: Disk,
    request: ExportRequest,
    result: FetchResult,
    file: DiskFile,
    *,
    token: str,
    is_scratch: bool,
    wait_until_verified: Callable[[], None] = lambda: None,
    checker: OutputChecker | None = None,
    known: KnownFiles | None = None,
) -> ExportResult:
    """Write a fetched file to `request.path`. The caller sets the result's `seconds`."""
    from gossipcache.files.atomic_write import OutputOptions
    from gossipcache.files.materialize import ContentFile, materialize_content

    content = dataclasses.replace(
        ContentFile.from_fetch(result, file),
        is_temporary=is_scratch,
        wait_until_verified=wait_until_verified,
        checker=checker,
        known=known,
    )
    options = OutputOptions.from_request(request)
    warnings: list[str] = []
    changes: list[FileChange] = []
    method = materialize_content(
        disk,
        content,
        request.path,
        options,
        token=token,
        link=result.may_link,
        warn=warnings.append,
        report=changes.append,
    )
    if method == "link" and not request.link:
        warnings.append(LINKED_OUTPUT_WARNING)
    return describe_export(request, result, changes, warnings, method)


def describe_export(
    request: ExportRequest,
    result: FetchResult,
    changes: Sequence[FileChange],
    warnings: Sequence[str],
    method: str = "copy",
) -> ExportResult:
    """Return the result of an export, with the `warnings` of the client after those of the node."""
    warnings = [*result.warnings, *warnings]
    is_update = any(change.action == "updated" for change in changes)
    if request.dry_run and is_update and not request.overwrite:
        warnings.append("existing files are updated only with `overwrite`")
    return ExportResult.from_download(
        replace(result, warnings=tuple(warnings)),
        str(request.path),
        changes,
        method=method,
        verbose=request.verbose or request.dry_run,
    )
