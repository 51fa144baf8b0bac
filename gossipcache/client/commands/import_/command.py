"""Import a path, choosing how its content gets to the node."""

import os
import time

from msgspec.structs import replace

from gossipcache.client.commands.import_.source_modes import add_mask, read_stream_mask
from gossipcache.client.commands.import_.sources import (
    ImportSource,
    add_file_attributes,
    read_small_file,
)
from gossipcache.client.commands.import_.space_advice import advise_for_file
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import NoSpace
from gossipcache.model.path_filter import ALL_PATHS, PathFilter
from gossipcache.model.results import ImportResult, ProgressCallback
from gossipcache.requests import MAX_SMALL_IMPORT_BYTES, ImportRequest
from gossipcache.system.os_errors import mark_errors
lazy from gossipcache.client.commands.import_.tree import import_tree


def import_path(
    client: ControlClient,
    request: ImportRequest,
    on_progress: ProgressCallback | None = None,
    path_filter: PathFilter = ALL_PATHS,
    *,
    may_open: bool = True,
) -> ImportResult:
    """Import the file or directory at `request.path`, resolving the path in this process.

    A regular file is passed as a descriptor unless it is small, and anything else is streamed.
    With `may_open`, a regular file that replaces an entry has only its own mask.
    Raises `UsageError` if the path does not exist.
    """
    started = time.monotonic()
    source = ImportSource.from_path(str(request.path))
    is_replacing = request.replace or request.if_digest not in (None, "none")
    if may_open and is_replacing and source.has_own_mode:
        request = replace(request, may_open=True)
    result = _send_path(client, request, source, mark_errors(on_progress), path_filter)
    # The node's time leaves out our scan, which is most of the work for many small files.
    return replace(result, seconds=time.monotonic() - started)


def _send_path(
    client: ControlClient,
    request: ImportRequest,
    source: ImportSource,
    on_progress: ProgressCallback | None,
    path_filter: PathFilter,
) -> ImportResult:
    path_filter.check_applicable(source.path, is_directory=source.is_directory)
    if source.is_directory:
        return import_tree(client, request, path_filter, on_progress)
    small_file = None if request.link else read_small_file(request, MAX_SMALL_IMPORT_BYTES)
    if small_file is not None:
        return client.import_small(*small_file, on_progress)
    if not source.is_regular_file:
        request = add_mask(request, read_stream_mask(source.path))
        return client.upload(request, source.iter_chunks(), on_progress)
    with source.open() as file:
        status = os.fstat(file.fileno())
        request = add_file_attributes(request, file.fileno(), status)
        try:
            return client.send(request, on_progress, fds=[file.fileno()])
        except NoSpace as error:
            advise_for_file(error, client, request, status.st_size)
            raise
