"""Import and export many files, packing the small ones into batch requests."""

import os
import time
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, nullcontext, suppress
from contextvars import copy_context
from functools import cache, partial
from itertools import takewhile

from msgspec.structs import replace

from gossipcache.client.transport.api import ControlClient
from gossipcache.client.transport.responses import decode_result
from gossipcache.errors import (
    GossipcacheError,
    NodeUnreachable,
    PartialFailure,
    TimedOut,
    use_basic_hints,
)
from gossipcache.model.hints import LONGER_TIMEOUT_HINT
from gossipcache.model.modes import get_mask
from gossipcache.model.results import ExportResult, FetchResult, ImportResult
from gossipcache.model.warnings import NOT_PRIVATE_WARNING
from gossipcache.requests import (
    MAX_BATCH_ENTRIES,
    MAX_BATCHED_FILE_BYTES,
    MAX_SMALL_IMPORT_BYTES,
    BatchImportRequest,
    BatchReadRequest,
    ExportRequest,
    FetchRequest,
    FileRanges,
    ImportRequest,
    TaskQuery,
)
from gossipcache.system.os_errors import suppress_failed_call
from gossipcache.system.paths import seems_file
from gossipcache.system.thread_call import ThreadCall
lazy from gossipcache.client.commands.export.command import export
lazy from gossipcache.client.commands.export.destination import is_regular_destination
lazy from gossipcache.client.commands.import_.command import import_path
lazy from gossipcache.client.commands.import_.sources import read_small_file
lazy from gossipcache.files.batch import SmallFile, write_small_files
lazy from gossipcache.files.output_options import FileAttributes, OutputOptions
lazy from gossipcache.model.write_order import (
    get_folder,
    has_completion_name,
    iter_folders,
    plan_stages,
)
lazy from gossipcache.protocol.digests import has_digest
lazy from gossipcache.system.disk import OsDisk
lazy from gossipcache.system.filesystem import Disk

MAX_BATCH_BYTES = 16 * 2**20
MAX_CONCURRENT_REQUESTS = 4


def import_files(
    client: ControlClient,
    requests: Sequence[ImportRequest],
    *,
    has_all_options: bool = False,
    may_open: bool = True,
    is_whole: bool = False,
) -> list[ImportResult | GossipcacheError]:
    """Run the imports and return their outcomes, in the order of `requests`.

    The last request of each folder runs after the others; see `write_order`. It is left out after
    a failure in that folder if it has a completion name, or if the requests are one whole.
    With `has_all_options`, the hints may advise any option of `import`. For `may_open`, see
    `import_path`.
    """
    names = [request.cid if isinstance(request.cid, str) else "" for request in requests]
    outcomes: dict[int, ImportResult | GossipcacheError] = {}
    errors_by_folder: dict[str, GossipcacheError] = {}
    for stage in plan_stages(range(len(names)), lambda index: (names[index], index)):
        for index in stage:
            error = errors_by_folder.get(get_folder(names[index]))
            if error is not None and (is_whole or has_completion_name(names[index])):
                message = f"cannot import {names[index]!r}: another file of its folder has failed"
                outcomes[index] = PartialFailure(message, error.hint)
        due = [index for index in stage if index not in outcomes]
        done = _import_together(
            client,
            [requests[index] for index in due],
            may_open=may_open,
            has_all_options=has_all_options,
        )
        for index, outcome in zip(due, done, strict=True):
            outcomes[index] = outcome
            if isinstance(outcome, GossipcacheError):
                errors_by_folder |= dict.fromkeys(iter_folders(names[index]), outcome)
    return list_outcomes(outcomes, len(requests))


def _import_together(
    client: ControlClient,
    requests: Sequence[ImportRequest],
    *,
    may_open: bool,
    has_all_options: bool,
) -> list[ImportResult | GossipcacheError]:
    results: dict[int, ImportResult | GossipcacheError] = {}
    small_imports: dict[int, ImportRequest] = {}

    def read_small_files() -> Iterator[tuple[int, bytes]]:
        for index, request in enumerate(requests):
            if request.link or request.timeout_s or request.if_digest:
                continue
            if request.replace and may_open:  # `import_path` decides whether it does.
                continue
            # A batch creates no patch for a new version, which only a larger file would get.
            limit_bytes = MAX_SMALL_IMPORT_BYTES if request.replace else MAX_BATCHED_FILE_BYTES
            small_file = read_small_file(request, limit_bytes)
            if small_file is not None:
                small_imports[index], data = small_file
                yield index, data

    def run(batch: list[tuple[int, bytes]]) -> None:
        entries = [(small_imports.pop(index), data) for index, data in batch]
        with suppress(GossipcacheError):  # The entries are then retried individually.
            for position, outcome in client.run_batch(BatchImportRequest(), entries):
                results[batch[position][0]] = outcome

    def run_alone(request: ImportRequest) -> ImportResult:
        with nullcontext() if has_all_options else use_basic_hints():
            return import_path(client, request, may_open=may_open)

    run_concurrently(client, run, pack_batches(read_small_files(), lambda item: len(item[1])))
    return run_remaining(client, requests, results, run_alone)


def export_files(
    client: ControlClient, requests: Sequence[ExportRequest]
) -> list[ExportResult | GossipcacheError]:
    """Run the exports and return their outcomes, in the order of `requests`."""

    def run_alone(request: ExportRequest) -> ExportResult:
        with use_basic_hints():
            return export(client, request)

    results: dict[int, ExportResult | GossipcacheError] = {}
    export_small_files(client, requests, results.__setitem__, os.urandom(8).hex())
    return run_remaining(client, requests, results, run_alone)


def export_small_files(
    client: ControlClient,
    requests: Sequence[ExportRequest],
    on_outcome: Callable[[int, ExportResult | GossipcacheError], None],
    token: str,
    digests: Sequence[str] | None = None,
) -> None:
    """Run the exports that a batch can do, and report each by its index, from any thread.

    `token` names the temporary files. A batch reads current versions, so a caller that wants
    others left out passes the `digests` that it expects.
    """
    is_directory = cache(os.path.isdir)
    indexes_by_read = defaultdict[BatchReadRequest, list[int]](list)
    for index, request in enumerate(requests):
        if not (is_plain_export(request) and is_regular_destination(str(request.path))):
            continue
        if is_directory(request.path.parent):  # Only `export` creates a directory.
            # The export that gets what fails here waits for the holders, so a batch need not.
            task = request.task
            read = BatchReadRequest(task.tag, task.consistent, fails_fast=True, for_export=True)
            indexes_by_read[read].append(index)

    def is_expected(index: int, result: FetchResult) -> bool:
        return digests is None or result.digest == digests[index]

    def run(read: BatchReadRequest, batch: list[int]) -> None:
        started = time.monotonic()
        with closing(_fetch_small_files(client, read, {n: requests[n] for n in batch})) as files:
            wanted = (item for item in files if is_expected(item[0], item[1][1]))
            for group in map(dict, pack_batches(wanted, lambda item: len(item[1][0]))):
                outcomes = write_small_outputs(OsDisk(), requests, group, f"{token}-{min(group):x}")
                for index, outcome in outcomes.items():
                    if isinstance(outcome, ExportResult):
                        outcome = replace(outcome, seconds=time.monotonic() - started)
                    on_outcome(index, outcome)

    for read, indexes in indexes_by_read.items():
        run_concurrently(client, partial(run, read), pack_batches(indexes, lambda _: 0))


def is_plain_export(request: ExportRequest) -> bool:
    """Return whether an export asks for the current version, and for nothing that a batch lacks."""
    task = request.task
    if task != TaskQuery(task.cid, task.tag, consistent=task.consistent):
        return False
    has_options = request.local or request.link or request.timeout_s or request.dry_run
    return not (has_options or request.path_filter.has_patterns)


def _fetch_small_files(
    client: ControlClient,
    read: BatchReadRequest,
    requests: Mapping[int, ExportRequest],
    *,
    may_use_outputs: bool = True,
) -> Generator[tuple[int, tuple[bytes, FetchResult]]]:
    """Yield the content that a batch provides. An output that is up to date saves a download."""
    indexes, outdated = list(requests), {}
    files = [
        FileRanges(request.task.cid, has_output=may_use_outputs and seems_file(request.path))
        for request in requests.values()
    ]
    # Whatever fails is retried individually.
    with suppress(GossipcacheError), closing(client.read_batch(read, files)) as replies:
        for position, ranges, description in replies:
            if isinstance(ranges, GossipcacheError) or description is None:
                continue
            index, result = indexes[position], decode_result(FetchRequest, description)
            data = _read_output(requests[index], result) if result.withheld_digest else ranges[0]
            if data is None:
                outdated[index] = requests[index]
            else:
                yield index, (data, result)
    if outdated:
        yield from _fetch_small_files(client, read, outdated, may_use_outputs=False)


def _read_output(request: ExportRequest, result: FetchResult) -> bytes | None:
    """Return the content of the existing output, if it is what the node has withheld."""
    with suppress_failed_call(), open(request.path, "rb") as file:
        data = file.read(result.size + 1)
        if has_digest(data, result.withheld_digest):
            return data
    return None


def write_small_outputs(
    disk: Disk,
    requests: Sequence[ExportRequest],
    fetched: Mapping[int, tuple[bytes, FetchResult]],
    token: str,
) -> dict[int, ExportResult | GossipcacheError]:
    """Write the content that was fetched for each index of `requests`, and return the outcomes."""
    targets = {}
    for index, (data, result) in fetched.items():
        request = requests[index]
        options = OutputOptions.from_request(request)
        targets[index] = SmallFile(data, request.path, options, FileAttributes.from_entry(result))
    outcomes: dict[int, ExportResult | GossipcacheError] = {}
    for index, changes in write_small_files(disk, targets, token).items():
        request, (_, result) = requests[index], fetched[index]
        if isinstance(changes, GossipcacheError):
            outcomes[index] = changes
        else:
            mask = get_mask(result)
            found = mask and disk.stat(request.path)
            if found and found.mode & mask:
                result = replace(result, warnings=(*result.warnings, NOT_PRIVATE_WARNING))
            outcomes[index] = ExportResult.from_download(
                result, str(request.path), changes, verbose=request.verbose
            )
    return outcomes


def run_remaining[T, R](
    client: ControlClient,
    requests: Sequence[T],
    results: dict[int, R | GossipcacheError],
    work: Callable[[T], R],
) -> list[R | GossipcacheError]:
    """Run the requests that have no result yet individually, and return all results in order."""

    def run(index: int) -> None:
        try:
            results[index] = work(requests[index])
        except GossipcacheError as error:
            results[index] = error

    run_concurrently(client, run, [n for n in range(len(requests)) if n not in results])
    return list_outcomes(results, len(requests))


def list_outcomes[R](
    results: Mapping[int, R | GossipcacheError], count: int
) -> list[R | GossipcacheError]:
    """Return the results in order. Those that are missing were not started before the deadline."""
    not_reached = TimedOut("cannot start on the file: no time is left", LONGER_TIMEOUT_HINT)
    return [results.get(index, not_reached) for index in range(count)]


def run_until_failure[T, R](
    client: ControlClient, items: Sequence[T], work: Callable[[T], R]
) -> list[R]:
    """Return the result of `work` for each item, or raise the first error. No work starts after it.

    That suits the parts of one whole. Each of them could wait in turn for the same lost machine.
    """
    results: dict[int, R] = {}
    errors: list[GossipcacheError] = []

    def run(index: int) -> None:
        try:
            results[index] = work(items[index])
        except GossipcacheError as error:
            errors.append(error)

    run_concurrently(client, run, takewhile(lambda _: not errors, range(len(items))))
    if errors:
        raise errors[0]
    if len(results) < len(items):
        raise TimedOut("cannot start on the other files: no time is left", LONGER_TIMEOUT_HINT)
    return [results[index] for index in range(len(items))]


def run_concurrently[T](
    client: ControlClient,
    work: Callable[[T], None],
    items: Iterable[T],
    *,
    limit: int = MAX_CONCURRENT_REQUESTS,
) -> None:
    """Run `work` on each item in up to `limit` threads at a time, consuming `items` lazily.

    No work starts after the deadline. Any exception, including `KeyboardInterrupt`, aborts all
    calls of the client.
    """
    running: deque[ThreadCall[None]] = deque()
    try:
        for item in takewhile(lambda _: client.deadline.remaining_s > 0, items):
            if client.is_aborted:
                raise NodeUnreachable("the request was cancelled")
            # The context has the caller's handler for warnings.
            running.append(ThreadCall(copy_context().run, work, item))
            if len(running) == limit:
                running[0].result()
                running.popleft()
        for call in running:
            call.result()
    except BaseException:
        client.abort()
        for call in running:
            call.close()
        raise


def pack_batches[T](
    items: Iterable[T], get_size: Callable[[T], int], limit_bytes: int = MAX_BATCH_BYTES
) -> Iterator[list[T]]:
    """Group `items` into batches that fit in one request."""
    batch: list[T] = []
    size = 0
    for item in items:
        is_full = len(batch) == MAX_BATCH_ENTRIES or size + get_size(item) > limit_bytes
        if batch and is_full:
            yield batch
            batch, size = [], 0
        batch.append(item)
        size += get_size(item)
    if batch:
        yield batch


def require_success[B: (ImportResult, ExportResult, bytes)](
    verb: str, keys: Sequence[object], outcomes: Sequence[B | GossipcacheError]
) -> tuple[B, ...]:
    """Return the results, or raise `PartialFailure` with the `keys` of those that have failed."""
    results: list[B] = []
    failures: dict[str, GossipcacheError] = {}
    for key, outcome in zip(keys, outcomes, strict=True):
        if isinstance(outcome, GossipcacheError):
            failures.setdefault(str(key), outcome)
        else:
            results.append(outcome)
    if not failures:
        return tuple(results)
    first, count = next(iter(failures.values())), len(keys) - len(results)
    message = f"cannot {verb} {count} of {len(keys)} files: {first.message}"
    raise PartialFailure(message, first.hint, failures=failures, outcomes=outcomes)
