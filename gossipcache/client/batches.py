"""Imports and exports of many files. The contents of small ones travel together, which costs a
fraction of one request for each."""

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

from gossipcache.client.api import ControlClient, error_of, fields_of
from gossipcache.client.arguments import Ended
from gossipcache.client.exports import export, is_ordinary
from gossipcache.client.sources import small_content
from gossipcache.errors import GossipcacheError, NodeUnreachable
from gossipcache.model.results import ExportResult, FetchResult, ImportResult
from gossipcache.requests import (
    MAX_SMALL_BYTES,
    MAX_TOGETHER,
    ExportRequest,
    ImportRequest,
)

T = TypeVar("T")
Q = TypeVar("Q", ImportRequest, ExportRequest)
B = TypeVar("B", ImportResult, ExportResult)
BATCH_BYTES = 16 * 2**20
AT_ONCE = 4
"""Requests that run side by side."""


def import_files(
    client: ControlClient, requests: Sequence[ImportRequest]
) -> list[Ended[ImportResult]]:
    """Imports the paths of the requests. Returns how each import ended, in the same order."""
    ended: dict[int, Ended[ImportResult]] = {}
    kept: dict[int, dict[str, object]] = {}

    def small() -> Iterator[tuple[int, bytes]]:
        for number, request in enumerate(requests):
            if request.link or request.timeout_s or request.replace or request.if_digest:
                continue
            found = small_content(str(request.path), MAX_SMALL_BYTES)
            if found is not None:
                data, kept[number] = found
                yield number, data

    def run(batch: list[tuple[int, bytes]]) -> None:
        entries = [
            (fields_of(requests[number]) | kept.pop(number) | {"bytes": len(data)}, data)
            for number, data in batch
        ]
        with suppress(GossipcacheError):  # `_with_others` finds the entry that is to blame.
            for line, _ in client.run_batch("/v1/imports", entries):
                number = batch[line["entry"]][0]
                ended[number] = _ended(requests[number].path, line)

    def import_alone(request: ImportRequest) -> ImportResult:
        return msgspec.convert(client.import_path(request), ImportResult)

    _side_by_side(client, run, _batches(small()))
    return _with_others(client, requests, ended, import_alone)


def export_files(
    client: ControlClient, requests: Sequence[ExportRequest]
) -> list[Ended[ExportResult]]:
    """The same for exports."""
    from gossipcache.system.disk import OsDisk
    from gossipcache.transfer.files.atomic_write import OutputOptions
    from gossipcache.transfer.files.batch import Target, place_small

    ended: dict[int, Ended[ExportResult]] = {}
    numbers = (
        number
        for number, request in enumerate(requests)
        if is_ordinary(str(request.path)) and not request.for_folder
    )

    def run(batch: list[tuple[int, bytes]]) -> None:
        started = time.monotonic()
        wanted = [requests[number].fetch for number, _ in batch]
        entries = [(fields_of(one) | {"cid": one.task.cid}, b"") for one in wanted]
        targets, told = {}, {}
        with suppress(GossipcacheError):
            for line, data in client.run_batch("/v1/contents", entries):
                number = batch[line["entry"]][0]
                found = told[number] = msgspec.convert(line["result"], FetchResult)
                request = requests[number]
                options = OutputOptions.of(request)
                targets[number] = Target(
                    data, request.path, options, executable=found.executable, times=found.times
                )
        failed = place_small(OsDisk(), targets, os.urandom(8).hex())
        for number, found in told.items():
            path = requests[number].path
            if number in failed:
                ended[number] = Ended(path, None, failed[number])
            else:
                result = found.exported(str(path), time.monotonic() - started)
                ended[number] = Ended(path, result, None)

    def export_alone(request: ExportRequest) -> ExportResult:
        return msgspec.convert(export(client, request), ExportResult)

    _side_by_side(client, run, _batches((number, b"") for number in numbers))
    return _with_others(client, requests, ended, export_alone)


def _with_others(
    client: ControlClient, requests: Sequence[Q], ended: dict[int, Ended[B]], work: Callable[[Q], B]
) -> list[Ended[B]]:
    """Also runs, one by one, the requests that have not ended."""

    def run(number: int) -> None:
        path = requests[number].path
        assert path is not None
        try:
            ended[number] = Ended(path, work(requests[number]), None)
        except GossipcacheError as error:
            ended[number] = Ended(path, None, error)

    _side_by_side(client, run, [n for n in range(len(requests)) if n not in ended])
    return [ended[number] for number in range(len(requests))]


def _side_by_side(client: ControlClient, work: Callable[[T], None], items: Iterable[T]) -> None:
    """Runs `work` for each item, a few at the same time. Items are drawn when they are needed. An
    error, or Ctrl-C, ends all calls of the client."""
    running: deque[Future[None]] = deque()
    with ThreadPoolExecutor(AT_ONCE) as threads:
        try:
            for item in items:
                if client.is_aborted:  # Nobody waits for the rest.
                    raise NodeUnreachable("the call was broken off")
                running.append(threads.submit(work, item))
                if len(running) == AT_ONCE:
                    running.popleft().result()
            for one in running:
                one.result()
        except BaseException:
            client.abort()
            raise


def _batches(items: Iterable[tuple[int, bytes]]) -> Iterator[list[tuple[int, bytes]]]:
    """Cuts numbered contents into batches that one request can carry."""
    batch: list[tuple[int, bytes]] = []
    size = 0
    for number, data in items:
        if len(batch) == MAX_TOGETHER or size + len(data) > BATCH_BYTES:
            yield batch
            batch, size = [], 0
        batch.append((number, data))
        size += len(data)
    if batch:
        yield batch


def _ended(path: PurePath | None, line: dict[str, Any]) -> Ended[ImportResult]:
    assert path is not None
    if "error" in line:
        return Ended(path, None, error_of(line["error"]))
    return Ended(path, msgspec.convert(line["result"], ImportResult), None)
