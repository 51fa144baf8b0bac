"""The `import` command."""

import fcntl
import os
import select
import stat
import sys
import termios
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import PurePath
from typing import Any

import click
from msgspec.structs import replace

from gossipcache.cli.options import (
    GlobalOptions,
    check_digest_format,
    format_examples,
    global_options,
    no_start_option,
    path_filter_options,
    request_options,
)
from gossipcache.cli.output import (
    ProgressBar,
    format_task_name,
    print_error,
)
from gossipcache.client.commands.import_.command import import_path
from gossipcache.client.commands.import_.source_modes import add_mask, read_stream_mask
from gossipcache.client.commands.import_.sources import (
    IDLE_POLL_INTERVAL_MS,
    ImportSource,
    check_stdin_not_at_eof,
    check_unique_names,
    choose_name,
)
from gossipcache.client.transport.api import ControlClient
from gossipcache.client.transport.http import PipeChunk
from gossipcache.errors import (
    GossipcacheError,
    PartialFailure,
    UsageError,
    from_code,
)
from gossipcache.home.directory import absolute_path
from gossipcache.model.hints import format_command
from gossipcache.model.ids import encode_task_name
from gossipcache.model.path_filter import PathFilter
from gossipcache.model.results import ImportResult, Progress
from gossipcache.model.units import (
    format_count,
    format_size,
    format_truncated_list,
    format_utc,
)
from gossipcache.requests import (
    MAX_BATCHED_FILE_BYTES,
    ImportRequest,
)
lazy from gossipcache.client.commands.batches import import_files

STDIN_CHUNK_BYTES = 1024 * 1024
MAX_BATCH_FILES = 1000
MAX_PATHS_IN_WARNING = 3

_Import = tuple[str, ImportRequest]
"""A path as the user typed it, and its request."""


@click.command(
    "import",
    epilog=format_examples(
        "import weights.bin",
        "import -i model -t v2 weights.bin",
        "import --copies 3 dataset/",
        "import --spread dataset/",
        "import -i model --replace - < weights.bin",
    ),
)
@click.option("-I", "--input", "source", metavar="PATH", hidden=True, help="Same as PATH.")
@request_options(ImportRequest)
@click.option("--by-digest", is_flag=True, help="Name it after its content, as in sha256:HEX.")
@path_filter_options
@no_start_option
@global_options
@click.argument("path", nargs=-1, metavar="PATH...")
def import_command(
    options: GlobalOptions,
    /,
    source: str | None,
    path: tuple[str, ...],
    path_filter: PathFilter,
    by_digest: bool,
    **flags: Any,
) -> None:
    """Add a file or directory to the cache.

    The name is the last component of PATH, unless you pass -i. Use - as PATH to read from stdin.
    """
    request = ImportRequest(**flags)
    paths = path if source is None else (source, *path)
    if not paths or "" in paths:
        raise click.UsageError("missing argument 'PATH'")
    if request.if_digest not in (None, "none"):
        check_digest_format(request.if_digest)
    _check_import_paths(paths, request.cid, path_filter)
    requests = _build_import_requests(paths, request, by_digest=by_digest)
    client = options.connect()
    if len(paths) > 1:
        _import_multiple(options, client, list(zip(paths, requests, strict=True)), path_filter)
        return
    with options.create_progress_bar("import") as bar:
        if paths == ("-",):
            request = add_mask(requests[0], read_stream_mask(0))
            result = client.upload(request, _iter_stdin_chunks(bar), bar)
        else:
            result = import_path(client, requests[0], bar, path_filter)
    _print_import_result(options, paths[0], requests[0], result)


def _check_import_paths(paths: tuple[str, ...], cid: str | None, path_filter: PathFilter) -> None:
    """Raise `UsageError` for any invalid path, before a node is started or a file is imported."""
    if paths == ("-",):
        path_filter.check_applicable("stdin", is_directory=False)
        check_stdin_not_at_eof()
        return
    if cid is not None and len(paths) > 1:
        raise UsageError(
            f"cannot import {len(paths)} paths under one name",
            "omit -i, or import a directory that contains the files",
        )
    if "-" in paths:
        raise UsageError(
            "cannot import stdin together with other paths", "import stdin in a separate command"
        )
    for path in paths:
        try:
            source = ImportSource.from_path(absolute_path(path))
        except UsageError as error:
            # As in `cp SOURCE NAME`, one of two arguments may have been meant as the name.
            existing = list(filter(os.path.lexists, paths))
            if len(paths) == 2 and len(existing) == 1:
                command = format_command("import", *existing, options=("-i", path))
                error.hint = f"to use it as the name, run {command}"
            raise
        path_filter.check_applicable(path, is_directory=source.is_directory)


def _build_import_requests(
    paths: tuple[str, ...], template: ImportRequest, *, by_digest: bool
) -> list[ImportRequest]:
    """Return a request for each path. Raises `UsageError` if a name is invalid or not unique."""
    requests: list[ImportRequest] = []
    for path in paths:
        source = None if path == "-" else PurePath(absolute_path(path))
        name = choose_name(source, template.cid, by_digest=by_digest)
        requests.append(replace(template, path=source, cid=name))
        if name is not None:
            encode_task_name(name, template.tag)
    check_unique_names(requests, "import them separately, and choose their names with -i NAME")
    return requests


def _import_multiple(
    options: GlobalOptions, client: ControlClient, imports: list[_Import], path_filter: PathFilter
) -> None:
    """Import each path as a separate task, continuing after failures.

    Raises:
        PartialFailure: Some paths failed. If all did, their common error class is raised instead.
    """
    errors: list[GossipcacheError] = []
    for batch in _split_into_batches(imports):
        with options.create_progress_bar("import") as bar:
            results = _import_batch(client, [request for _, request in batch], path_filter, bar)
        for (path, request), result in zip(batch, results, strict=True):
            if isinstance(result, GossipcacheError):
                message = f"skipped {path}: {result.message}"
                error = from_code(result.code, message, result.hint)
                print_error(error, home=options.home_path, as_json=options.is_json)
                errors.append(result)
            else:
                _print_import_result(options, path, request, result, path=path)
    hint = "fix the errors above and import those paths again"
    if len(errors) == len(imports):
        codes = {error.code for error in errors}
        code = codes.pop() if len(codes) == 1 else GossipcacheError.code
        raise from_code(code, f"all {len(imports)} imports failed", hint)
    if errors:
        raise PartialFailure(f"{len(errors)} of {len(imports)} imports failed", hint)


def _split_into_batches(imports: list[_Import]) -> Iterator[list[_Import]]:
    """Group consecutive small files to save round trips.

    Any other path forms a batch of its own, so that it gets a progress bar.
    """
    batch: list[_Import] = []
    for path, request in imports:
        is_small = os.path.isfile(path) and os.path.getsize(path) <= MAX_BATCHED_FILE_BYTES
        if batch and (not is_small or len(batch) == MAX_BATCH_FILES):
            yield batch
            batch = []
        if is_small:
            batch.append((path, request))
        else:
            yield [(path, request)]
    if batch:
        yield batch


def _import_batch(
    client: ControlClient, requests: list[ImportRequest], path_filter: PathFilter, bar: ProgressBar
) -> list[ImportResult | GossipcacheError]:
    """Run `requests` together, and return a result or an error for each."""
    if len(requests) == 1:
        try:
            return [import_path(client, requests[0], bar, path_filter)]
        except GossipcacheError as error:
            return [error]
    return import_files(client, requests, has_all_options=True)


def _print_import_result(
    options: GlobalOptions, source: str, request: ImportRequest, result: ImportResult, **more: str
) -> None:
    print_import_warnings(options, result, request.ttl_s)
    is_named_by_digest = request.cid is None
    if options.quiet:
        # The caller knows every name, except one that is derived from the content.
        lines = [result.name] if is_named_by_digest else []
    else:
        lines = [_format_import_result(result, source if is_named_by_digest else None)]
    options.print_result(result, lines, **more)


def print_import_warnings(
    options: GlobalOptions, result: ImportResult, ttl_s: float | None
) -> None:
    """Print the warnings of an import that requested the TTL `ttl_s`."""
    if ttl_s is not None and result.already_present:
        expires_at = result.expires_at
        if expires_at is None:
            options.notify("note: the entry does not expire because an earlier import had no --ttl")
        elif expires_at > time.time() + ttl_s + 1:
            options.notify(f"note: keeping the later expiry time, {format_utc(expires_at)}")
    if result.skipped:
        options.warn(
            f"skipped {format_truncated_list(result.skipped, MAX_PATHS_IN_WARNING)}: special files,"
            " partial downloads and node home directories cannot be imported"
        )
    for warning in result.warnings:
        options.warn(warning)


def _iter_stdin_chunks(bar: ProgressBar) -> Iterator[bytes | PipeChunk]:
    """Yield stdin in chunks.

    While stdin is idle, yield empty chunks so that the caller can detect a closed connection.
    """
    sent_bytes = 0
    poller = select.poll()
    poller.register(0, select.POLLIN)
    try:
        is_pipe = stat.S_ISFIFO(os.fstat(0).st_mode)
        if is_pipe:
            with suppress(OSError):  # Linux caps the size at /proc/sys/fs/pipe-max-size.
                fcntl.fcntl(0, fcntl.F_SETPIPE_SZ, STDIN_CHUNK_BYTES)
        while True:
            if not poller.poll(IDLE_POLL_INTERVAL_MS):
                yield b""
                continue
            chunk = _peek_stdin_pipe() if is_pipe else os.read(0, STDIN_CHUNK_BYTES)
            size = chunk.size_bytes if isinstance(chunk, PipeChunk) else len(chunk)
            if not size:
                return
            yield chunk
            sent_bytes += size
            bar(Progress("sending", sent_bytes, 0))
    except OSError as error:
        raise UsageError(
            f"cannot read stdin: {error.strerror}", "pipe data to stdin, or specify a file"
        ) from error


def _peek_stdin_pipe() -> PipeChunk:
    """Describe the data buffered in the stdin pipe without consuming it.

    The result is empty at EOF.
    """
    size_bytes = fcntl.ioctl(0, termios.FIONREAD, bytes(4))
    return PipeChunk(0, int.from_bytes(size_bytes, sys.byteorder))


def _format_import_result(result: ImportResult, source: str | None) -> str:
    """Summarize an import. Pass its `source` if the name does not tell which file it was."""
    name, size = format_task_name(result), format_size(result.size)
    if source not in (None, "-"):
        name = f"{source} as {name}"
    if result.spread is not None:
        size += f" in {format_count(result.spread.files, 'file')}"
    if result.already_present and result.lifetime_changed:
        expiry = "never" if result.expires_at is None else format_utc(result.expires_at)
        summary = f"renewed {name}: {size}, expires {expiry}"
    elif result.already_present:
        summary = f"{name} is up to date: {size}"
    elif result.spread is not None:
        new = format_size(result.spread.imported_bytes)
        summary = f"spread {name}: {size}, of which {new} is new, in {result.seconds:.2f} s"
    else:
        summary = f"imported {name}: {size} in {result.seconds:.2f} s"
    # Without --copies the node does not count other holders, so 1 is only a lower bound.
    if result.copies > 1:
        summary += f", {result.copies} copies"
    if result.copied_bytes is not None:
        summary += f", {format_size(result.copied_bytes)} copied instead of linked"
    return summary
