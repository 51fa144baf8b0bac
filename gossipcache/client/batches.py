"""Import and export many files, packing the small ones into batch requests."""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import PurePath
from typing import Any, TypeVar

import msgspec

from gossipcache.client.api import ControlClient, decode_error, request_fields
from gossipcache.client.arguments import BatchResult
from gossipcache.client.exports import export, is_regular_destination
from gossipcache.client.sources import read_small_file
from gossipcache.errors import GossipcacheError, NodeUnreachable
from gossipcache.model.results import ExportResult, FetchResult, ImportResult
from gossipcache.requests import (
    MAX_BATCH_ENTRIES,
    MAX_BATCHED_FILE_BYTES,
    ExportRequest,
    ImportRequest,
)

T = TypeVar("T")
Q = TypeVar("Q", ImportRequest, ExportRequest)
B = TypeVar("B", ImportResult, ExportResult)
MAX_BATCH_BYTES = 16 * 2**20
MAX_CONCURRENT_REQUESTS = 4


def import_files(
    client: ControlClient, requests: Sequence[ImportRequest]
) -> list[BatchResult[ImportResult]]:
    """Run the imports and return their outcomes, in the order of `requests`."""
    results: dict[int, BatchResult[ImportResult]] = {}
    attributes: dict[int, dict[str, object]] = {}

    def read_small_files() -> Iterator[tuple[int, bytes]]:
        for index, request in enumerate(requests):
            if request.link or request.timeout_s or request.replace or request.if_digest:
                continue
            small_file = read_small_file(str(request.path), MAX_BATCHED_FILE_BYTES)
            if small_file is not None:
                data, attributes[index] = small_file
                yield index, data

    def run(batch: list[tuple[int, bytes]]) -> None:
        entries = [
            (request_fields(requests[index]) | attributes.pop(index) | {"bytes": len(data)}, data)
            for index, data in batch
        ]
        with suppress(GossipcacheError):  # The entries are then retried individually.
            for line, _ in client.run_batch("/v1/imports", entries):
                index = batch[line["entry"]][0]
                results[index] = _parse_import_result(requests[index].path, line)

    def import_one(request: ImportRequest) -> ImportResult:
        return msgspec.convert(client.import_path(request), ImportResult)

    _run_concurrently(client, run, _pack_batches(read_small_files()))
    return _run_unbatched_requests(client, requests, results, import_one)


def export_files(
    client: ControlClient, requests: Sequence[ExportRequest]
) -> list[BatchResult[ExportResult]]:
    """Run the exports and return their outcomes, in the order of `requests`."""
    from gossipcache.system.disk import OsDisk
    from gossipcache.transfer.files.atomic_write import OutputOptions
    from gossipcache.transfer.files.batch import SmallFile, write_small_files

    results: dict[int, BatchResult[ExportResult]] = {}
    indexes = (
        index
        for index, request in enumerate(requests)
        if is_regular_destination(str(request.path))
        and not request.requires_directory
        and not request.path_filter.has_patterns
    )

    def run(batch: list[tuple[int, bytes]]) -> None:
        started = time.monotonic()
        fetches = [requests[index].fetch_request for index, _ in batch]
        entries = [(request_fields(fetch) | {"cid": fetch.task.cid}, b"") for fetch in fetches]
        targets, fetched = {}, {}
        with suppress(GossipcacheError):
            for line, data in client.run_batch("/v1/contents", entries):
                index = batch[line["entry"]][0]
                fetch_result = fetched[index] = msgspec.convert(line["result"], FetchResult)
                request = requests[index]
                options = OutputOptions.from_request(request)
                targets[index] = SmallFile(
                    data,
                    request.path,
                    options,
                    executable=fetch_result.executable,
                    times=fetch_result.times,
                )
        failed = write_small_files(OsDisk(), targets, os.urandom(8).hex())
        for index, fetch_result in fetched.items():
            path = requests[index].path
            if index in failed:
                results[index] = BatchResult(path, None, failed[index])
            else:
                result = fetch_result.to_export_result(str(path), time.monotonic() - started)
                results[index] = BatchResult(path, result, None)

    def export_one(request: ExportRequest) -> ExportResult:
        return msgspec.convert(export(client, request), ExportResult)

    _run_concurrently(client, run, _pack_batches((index, b"") for index in indexes))
    return _run_unbatched_requests(client, requests, results, export_one)


def _run_unbatched_requests(
    client: ControlClient,
    requests: Sequence[Q],
    results: dict[int, BatchResult[B]],
    work: Callable[[Q], B],
) -> list[BatchResult[B]]:
    """Run the requests that have no result yet individually, and return all results in order."""

    def run(index: int) -> None:
        path = requests[index].path
        assert path is not None
        try:
            results[index] = BatchResult(path, work(requests[index]), None)
        except GossipcacheError as error:
            results[index] = BatchResult(path, None, error)

    _run_concurrently(client, run, [n for n in range(len(requests)) if n not in results])
    return [results[index] for index in range(len(requests))]


def _run_concurrently(client: ControlClient, work: Callable[[T], None], items: Iterable[T]) -> None:
    """Run `work` on each item in a small thread pool, consuming `items` lazily.

    Any exception, including `KeyboardInterrupt`, aborts all calls of the client.
    """
    running: deque[Future[None]] = deque()
    with ThreadPoolExecutor(MAX_CONCURRENT_REQUESTS) as threads:
        try:
            for item in items:
                if client.is_aborted:
                    raise NodeUnreachable("the request was cancelled")
                running.append(threads.submit(work, item))
                if len(running) == MAX_CONCURRENT_REQUESTS:
                    running.popleft().result()
            for future in running:
                future.result()
        except BaseException:
            client.abort()
            raise


def _pack_batches(items: Iterable[tuple[int, bytes]]) -> Iterator[list[tuple[int, bytes]]]:
    """Group (index, content) pairs into batches that fit in one request."""
    batch: list[tuple[int, bytes]] = []
    size = 0
    for index, data in items:
        if len(batch) == MAX_BATCH_ENTRIES or size + len(data) > MAX_BATCH_BYTES:
            yield batch
            batch, size = [], 0
        batch.append((index, data))
        size += len(data)
    if batch:
        yield batch


def _parse_import_result(path: PurePath | None, line: dict[str, Any]) -> BatchResult[ImportResult]:
    assert path is not None
    if "error" in line:
        return BatchResult(path, None, decode_error(line["error"]))
    return BatchResult(path, msgspec.convert(line["result"], ImportResult), None)
