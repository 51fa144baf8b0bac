"""The fast source of an export: the node completes its copy, and we compare and write from that.

It takes one request, and the node may give us the files that it has downloaded.
"""

import dataclasses
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path, PurePath

from msgspec.structs import replace

from gossipcache.client.commands.export.call import ExportCall
from gossipcache.client.commands.export.fetching import (
    FetchedContent,
    build_fetch_request,
    describe_disk,
    fetch_content,
    find_plain_device,
    locate_scratch,
    open_scratch_file_near,
)
from gossipcache.client.commands.export.setbacks import NoRoomToFetch, detect_corrupt_copy
from gossipcache.client.commands.export.writer import OpenContent, describe_export
from gossipcache.errors import NoSpace
from gossipcache.model.results import ExportResult, ResolveResult
from gossipcache.requests import ExportRequest
from gossipcache.system.disk import OsDisk
from gossipcache.system.os_errors import suppress_failed_call
from gossipcache.system.paths import is_dir
from gossipcache.system.thread_call import ThreadCall
lazy from gossipcache.files.materialize import ContentFile, OutputWriter


class CopySource:
    """The `Source` that fetches everything first.

    With `is_short_of_space`, it tells the node what the output may keep, and lets it download to
    the output's disk. Measuring the output is slow, so a first attempt does not.
    """

    def __init__(self, call: ExportCall, *, is_short_of_space: bool = False) -> None:
        self.call = call
        self._is_short_of_space = is_short_of_space

    def look_up(self) -> None:
        """Do nothing, because the fetch looks the name up."""

    def describe_paths(self) -> ResolveResult:
        return self.call.resolve(top_names=True)

    @contextmanager
    def open(self, token: str, *, suspects_cache: bool) -> Iterator[OpenContent]:
        request = self.call.request
        # Import these modules while we wait for the node.
        importing = ThreadCall(partial(_import_writers, is_directory=is_dir(request.path)))
        with closing(importing), ExitStack() as stack:
            fetched = self._fetch(token, stack, suspects_cache=suspects_cache)
            with detect_corrupt_copy(fetched.result):
                yield describe_copy(request, fetched)

    def add_totals(self, result: ExportResult) -> ExportResult:
        return result  # It describes our only download.

    def _fetch(self, token: str, stack: ExitStack, *, suspects_cache: bool) -> FetchedContent:
        request = self.call.request
        path = str(request.path)
        fetch = build_fetch_request(request, find_plain_device(path))
        fetch = replace(fetch, defer_verification=not suspects_cache)
        if not request.dry_run:
            fetch = describe_disk(fetch, path)
        if self._is_short_of_space:
            fetch = replace(fetch, existing_bytes=_measure_existing_bytes(request.path))
            scratch = open_scratch_file_near(OsDisk(), locate_scratch(request), token)
            return fetch_content(self.call, fetch, stack, stack.enter_context(scratch))
        try:
            return fetch_content(self.call, fetch, stack)
        except NoSpace as error:
            raise NoRoomToFetch from error


def describe_copy(request: ExportRequest, fetched: FetchedContent) -> OpenContent:
    """Describe a complete copy, which has whatever an output lacks. The simulator runs this too."""
    result = fetched.result

    def write_missing(writer: OutputWriter, file: ContentFile) -> ExportResult:
        method = writer.write(file, link=result.may_link)
        return describe_export(request, result, writer.changes, writer.list_warnings(), method)

    file = dataclasses.replace(
        ContentFile.from_fetch(result, fetched.file),
        is_temporary=fetched.is_scratch,
        wait_until_verified=fetched.wait_until_verified,
    )
    return OpenContent(result, file, write_missing)


def _import_writers(*, is_directory: bool) -> None:
    import_module("gossipcache.files.materialize")
    if is_directory:
        import_module("gossipcache.files.output_checker")
        import_module("gossipcache.files.tree_update")


def _measure_existing_bytes(path: PurePath) -> int:
    """Return the total size of the file at `path`, or of those below it."""
    total_bytes = 0
    for file in (Path(path), *Path(path).rglob("*")):
        with suppress_failed_call():
            total_bytes += file.lstat().st_size
    return total_bytes
